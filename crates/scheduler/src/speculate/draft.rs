//! One sequence's drafts, and how likely each of their tokens is to be accepted.
//!
//! Every draft is compared with the tokens that follow, whether or not a step verified it. A sequence that has backed off therefore
//! notices at no cost when it begins to repeat itself.

use alloc::vec::Vec;

use millrace_types::ids::TokenId;
use millrace_types::speculate::Speculation;

/// Matches of this length or more count as equally good.
const MATCH_MAX: usize = 16;
/// The acceptance rate that is assumed at first, by the shortest match that it holds for.
const PRIORS: [(usize, f32); 6] = [(1, 0.15), (2, 0.35), (3, 0.5), (4, 0.65), (8, 0.8), (MATCH_MAX, 0.92)];
/// The same for a draft model or a head.
const MODEL_PRIOR: f32 = 0.7;
/// Weight of a new observation.
const WEIGHT: f32 = 0.08;
/// The same in the rates of a node's head, which all its sequences move.
const HEAD_WEIGHT: f32 = 0.04;
/// With each token that a draft model did not draft, its rates move this far back to the prior, so that it is tried again.
const MODEL_RECOVERY: f32 = 0.005;
/// Of so many steps, one asks a head for a token more than pays.
const RETRY_STEPS: u32 = 48;
/// A head with a lower acceptance rate gets only those steps. Each pass reads the LM head, so finding its price again is dear.
const HEAD_RATE_MIN: f32 = 0.2;

/// Acceptance rates of a draft's first token and of its later ones. Many heads are trained only for the first.
type ModelRates = [f32; 2];

/// How a node's head has done lately. Sequences start from this, or each would pay to find out that a head is useless.
#[derive(Debug)]
pub(crate) struct HeadRates {
    rates: ModelRates,
    steps: u32,
}

impl Default for HeadRates {
    fn default() -> Self {
        Self { rates: [MODEL_PRIOR; 2], steps: 0 }
    }
}

impl HeadRates {
    /// Counts a step. Returns whether the head is tried again in it, for all its sequences in one pass.
    pub fn retries(&mut self) -> bool {
        self.steps = (self.steps + 1) % RETRY_STEPS;
        self.steps == 0
    }
}

#[derive(Debug)]
pub(crate) struct Drafts {
    /// Acceptance rates, parallel to [`PRIORS`].
    rates: [f32; PRIORS.len()],
    model_rates: ModelRates,
    /// What is left of the draft from the context, and the length of the match that leads to its first token.
    lookup: Vec<TokenId>,
    matched: usize,
    /// What is left of the draft of the draft model or head, and how many tokens came before that.
    model: Vec<TokenId>,
    model_position: usize,
    /// Whether the head has drafted for this sequence, and whether its last first token was right.
    head_was_right: Option<bool>,
}

impl Default for Drafts {
    fn default() -> Self {
        Self {
            rates: PRIORS.map(|(_, rate)| rate),
            model_rates: [MODEL_PRIOR; 2],
            lookup: Vec::new(),
            matched: 0,
            model: Vec::new(),
            model_position: 0,
            head_was_right: None,
        }
    }
}

impl Drafts {
    /// The better draft for what follows `tokens`: at most `most` tokens, each with the probability that it and all before it are accepted.
    pub fn propose(&mut self, tokens: &[TokenId], most: usize, limits: &Speculation) -> Vec<(TokenId, f32)> {
        let policy = limits.policy;
        if !policy.prefers_model {
            let found = Some(lookup(tokens, most, policy.lookup_max)).filter(|(matched, _)| *matched >= policy.lookup_min);
            (self.matched, self.lookup) = found.unwrap_or_default();
        }
        let from_context = with_chances(&self.lookup, |index| self.rates[class(self.matched + index)]);
        let from_model =
            with_chances(&self.model[..self.model.len().min(most)], |index| self.model_rate(self.model_position + index));
        let gain = |draft: &[(TokenId, f32)]| draft.iter().map(|(_, chance)| chance).sum::<f32>();
        if from_context.is_empty() || gain(&from_model) > gain(&from_context) { from_model } else { from_context }
    }

    /// The chances that `most` tokens from the draft model or head would have.
    pub fn model_chances(&self, most: usize) -> Vec<f32> {
        chances(|index| self.model_rate(index)).take(most).collect()
    }

    /// Takes the node's rates, until the head has drafted for this sequence.
    pub fn start_from(&mut self, head: &HeadRates) {
        if self.head_was_right.is_none() {
            self.model_rates = head.rates;
        }
    }

    /// Whether the head is wrong too often to pay at any price.
    pub fn head_is_useless(&self) -> bool {
        self.model_rates[0] < HEAD_RATE_MIN
    }

    /// Whether a head that had been given up was just right. It is then asked again at once.
    pub fn head_recovers(&self) -> bool {
        self.head_was_right == Some(true) && self.model_rates[0] < MODEL_PRIOR
    }

    /// Takes the engine's draft for what follows the sequence's last token.
    pub fn set_model_draft(&mut self, draft: Vec<TokenId>) {
        (self.model, self.model_position) = (draft, 0);
    }

    /// Scores both drafts by the sequence's next token, and the node's `head` if the model's draft is from that.
    pub fn observe(&mut self, token: TokenId, head: Option<&mut HeadRates>) {
        let kind = self.model_position.min(1);
        match (self.model.first().map(|first| *first == token), head) {
            (Some(right), Some(head)) => {
                head.rates[kind] += HEAD_WEIGHT * (f32::from(right) - head.rates[kind]);
                self.head_was_right = Some(right || kind > 0);
            }
            (None, None) => self.model_rates.iter_mut().for_each(|rate| *rate += MODEL_RECOVERY * (MODEL_PRIOR - *rate)),
            _ => {}
        }
        score(&mut self.model, &mut self.model_rates[kind], token);
        score(&mut self.lookup, &mut self.rates[class(self.matched)], token);
        (self.matched, self.model_position) = (self.matched + 1, self.model_position + 1);
    }

    fn model_rate(&self, position: usize) -> f32 {
        self.model_rates[position.min(1)]
    }
}

/// Moves `rate` by whether `draft` begins with `token`, and leaves what can still be right.
fn score(draft: &mut Vec<TokenId>, rate: &mut f32, token: TokenId) {
    let Some(right) = draft.first().map(|first| *first == token) else { return };
    *rate += WEIGHT * (f32::from(right) - *rate);
    draft.drain(..if right { 1 } else { draft.len() });
}

/// The index in [`PRIORS`] of a match length.
fn class(matched: usize) -> usize {
    PRIORS.iter().rposition(|(least, _)| matched >= *least).unwrap_or(0)
}

fn with_chances(draft: &[TokenId], rate: impl Fn(usize) -> f32) -> Vec<(TokenId, f32)> {
    draft.iter().copied().zip(chances(rate)).collect()
}

fn chances(rate: impl Fn(usize) -> f32) -> impl Iterator<Item = f32> {
    (0..).scan(1.0, move |chance, index| {
        *chance *= rate(index);
        Some(*chance)
    })
}

/// Finds the longest suffix of `tokens` that also occurs earlier, and the latest such occurrence. Returns its length and the `most`
/// tokens that followed it. A continuation that reaches the end of `tokens` repeats.
///
/// A scan needs no index, and reads four bytes for each token whose KV the step reads anyway.
fn lookup(tokens: &[TokenId], most: usize, compared_max: usize) -> (usize, Vec<TokenId>) {
    let (mut matched, mut next) = (0, tokens.len());
    for end in (1..tokens.len()).rev().filter(|end| Some(&tokens[end - 1]) == tokens.last()) {
        let pairs = tokens[..end].iter().rev().zip(tokens.iter().rev());
        let length = pairs.take(compared_max).take_while(|(earlier, own)| earlier == own).count();
        if length > matched {
            (matched, next) = (length, end);
        }
        if matched == compared_max {
            break;
        }
    }
    (matched, tokens[next..].iter().copied().cycle().take(most).collect())
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    #[test]
    fn the_longest_match_wins_and_then_the_latest() {
        assert_eq!(lookup(&[1, 2, 3, 4, 9, 2, 5, 6, 1, 2], 2, 64), (2, vec![3, 4]));
        assert_eq!(lookup(&[2, 3, 8, 2, 4, 9, 2], 2, 64), (1, vec![4, 9]));
        assert_eq!(lookup(&[7, 1, 2, 1, 2], 5, 64), (2, vec![1, 2, 1, 2, 1]));
        for tokens in [&[][..], &[1], &[1, 2, 3]] {
            assert_eq!(lookup(tokens, 4, 64), (0, vec![]));
        }
    }

    #[test]
    fn a_lookup_keeps_to_its_bounds() {
        let draft = |lookup_min, lookup_max| {
            let mut limits = Speculation::default();
            (limits.policy.lookup_min, limits.policy.lookup_max) = (lookup_min, lookup_max);
            Drafts::default().propose(&[1, 2, 3, 9, 2, 5, 1, 2], 1, &limits).first().map(|(token, _)| *token)
        };
        assert_eq!([draft(1, 1), draft(1, 2), draft(3, 3)], [Some(5), Some(3), None]);
    }

    #[test]
    fn chances_follow_what_happened_to_earlier_drafts() {
        let (mut drafts, tokens) = (Drafts::default(), [1, 2, 3, 1, 2]);
        let mut chance_after = |token, times| {
            for _ in 0..times {
                drafts.propose(&tokens, 1, &Speculation::default());
                drafts.observe(token, None);
            }
            drafts.propose(&tokens, 1, &Speculation::default())[0].1
        };
        assert!(chance_after(9, 30) < 0.05);
        assert!(chance_after(3, 30) > 0.9);
    }

    #[test]
    fn the_draft_that_promises_more_is_used() {
        let mut drafts = Drafts::default();
        let ids = |draft: Vec<(TokenId, f32)>| draft.into_iter().map(|(token, _)| token).collect::<Vec<_>>();
        drafts.set_model_draft(vec![7, 8]);
        assert_eq!(ids(drafts.propose(&[1, 2, 1], 2, &Speculation::default())), [7, 8]);
        assert_eq!(ids(drafts.propose(&[5; 20], 2, &Speculation::default())), [5, 5]);
        drafts.observe(5, None);
        assert_eq!(ids(drafts.propose(&[1, 2, 1], 2, &Speculation::default())), [2, 1], "a draft that was wrong is dropped");
    }
}
