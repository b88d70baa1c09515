//! One sequence's drafts, and how likely each of their tokens is to be accepted.
//!
//! Every draft is compared with the tokens that follow, whether or not a step verified it. A sequence that has backed off therefore
//! notices at no cost when it begins to repeat itself.

use alloc::vec::Vec;

use crate::ids::TokenId;

/// Matches of this length or more count as equally good.
const MATCH_MAX: usize = 16;
/// The acceptance rate that is assumed at first, by the shortest match that it holds for.
const PRIORS: [(usize, f32); 6] = [(1, 0.15), (2, 0.35), (3, 0.5), (4, 0.65), (8, 0.8), (MATCH_MAX, 0.92)];
/// The same for a draft model.
const MODEL_PRIOR: f32 = 0.7;
/// Weight of a new observation.
const WEIGHT: f32 = 0.08;
/// With each token that a draft model did not draft, its rate moves this far back to the prior, so that it is tried again.
const MODEL_RECOVERY: f32 = 0.005;

#[derive(Debug)]
pub(crate) struct Drafts {
    /// Acceptance rates, parallel to [`PRIORS`].
    rates: [f32; PRIORS.len()],
    model_rate: f32,
    /// What is left of the draft from the context, and the length of the match that leads to its first token.
    lookup: Vec<TokenId>,
    matched: usize,
    /// What is left of the draft model's draft.
    model: Vec<TokenId>,
}

impl Default for Drafts {
    fn default() -> Self {
        Self { rates: PRIORS.map(|(_, rate)| rate), model_rate: MODEL_PRIOR, lookup: Vec::new(), matched: 0, model: Vec::new() }
    }
}

impl Drafts {
    /// The better draft for what follows `tokens`: at most `most` tokens, each with the probability that it and all before it are accepted.
    pub fn propose(&mut self, tokens: &[TokenId], most: usize) -> Vec<(TokenId, f32)> {
        (self.matched, self.lookup) = lookup(tokens, most);
        let from_context = with_chances(&self.lookup, |index| self.rates[class(self.matched + index)]);
        let from_model = with_chances(&self.model[..self.model.len().min(most)], |_| self.model_rate);
        let gain = |draft: &[(TokenId, f32)]| draft.iter().map(|(_, chance)| chance).sum::<f32>();
        if gain(&from_model) > gain(&from_context) { from_model } else { from_context }
    }

    /// The chances that `most` tokens from the draft model would have.
    pub fn model_chances(&self, most: usize) -> Vec<f32> {
        core::iter::successors(Some(self.model_rate), |chance| Some(chance * self.model_rate)).take(most).collect()
    }

    /// Takes the draft model's draft for what follows the sequence's last token.
    pub fn set_model_draft(&mut self, draft: Vec<TokenId>) {
        self.model = draft;
    }

    /// Scores both drafts by the sequence's next token.
    pub fn observe(&mut self, token: TokenId) {
        if self.model.is_empty() {
            self.model_rate += MODEL_RECOVERY * (MODEL_PRIOR - self.model_rate);
        }
        score(&mut self.model, &mut self.model_rate, token);
        score(&mut self.lookup, &mut self.rates[class(self.matched)], token);
        self.matched += 1;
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
    let chances = (0..).scan(1.0, |chance, index| {
        *chance *= rate(index);
        Some(*chance)
    });
    draft.iter().copied().zip(chances).collect()
}

/// Finds the longest suffix of `tokens` that also occurs earlier, and the latest such occurrence. Returns its length and the `most`
/// tokens that followed it. A continuation that reaches the end of `tokens` repeats.
///
/// A scan needs no index, and reads four bytes for each token whose KV the step reads anyway.
fn lookup(tokens: &[TokenId], most: usize) -> (usize, Vec<TokenId>) {
    // Longer than `MATCH_MAX`, to tell apart the places of code that has many similar lines.
    const COMPARED_MAX: usize = 4 * MATCH_MAX;
    let (mut matched, mut next) = (0, tokens.len());
    for end in (1..tokens.len()).rev().filter(|end| Some(&tokens[end - 1]) == tokens.last()) {
        let pairs = tokens[..end].iter().rev().zip(tokens.iter().rev());
        let length = pairs.take(COMPARED_MAX).take_while(|(earlier, own)| earlier == own).count();
        if length > matched {
            (matched, next) = (length, end);
        }
        if matched == COMPARED_MAX {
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
        assert_eq!(lookup(&[1, 2, 3, 4, 9, 2, 5, 6, 1, 2], 2), (2, vec![3, 4]));
        assert_eq!(lookup(&[2, 3, 8, 2, 4, 9, 2], 2), (1, vec![4, 9]));
        assert_eq!(lookup(&[7, 1, 2, 1, 2], 5), (2, vec![1, 2, 1, 2, 1]));
        for tokens in [&[][..], &[1], &[1, 2, 3]] {
            assert_eq!(lookup(tokens, 4), (0, vec![]));
        }
    }

    #[test]
    fn chances_follow_what_happened_to_earlier_drafts() {
        let (mut drafts, tokens) = (Drafts::default(), [1, 2, 3, 1, 2]);
        let mut chance_after = |token, times| {
            for _ in 0..times {
                drafts.propose(&tokens, 1);
                drafts.observe(token);
            }
            drafts.propose(&tokens, 1)[0].1
        };
        assert!(chance_after(9, 30) < 0.05);
        assert!(chance_after(3, 30) > 0.9);
    }

    #[test]
    fn the_draft_that_promises_more_is_used() {
        let mut drafts = Drafts::default();
        let ids = |draft: Vec<(TokenId, f32)>| draft.into_iter().map(|(token, _)| token).collect::<Vec<_>>();
        drafts.set_model_draft(vec![7, 8]);
        assert_eq!(ids(drafts.propose(&[1, 2, 1], 2)), [7, 8]);
        assert_eq!(ids(drafts.propose(&[5; 20], 2)), [5, 5]);
        drafts.observe(5);
        assert_eq!(ids(drafts.propose(&[1, 2, 1], 2)), [2, 1], "a draft that was wrong is dropped");
    }
}
