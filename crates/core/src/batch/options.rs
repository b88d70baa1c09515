//! Sequences with [`Options`]: what the engine is told about them, and the log probabilities that it returns.

use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::sequence::Sequence;
use super::{Batch, Flight};
use crate::engine::{RowOptions, RowResult};
use crate::ids::Time;
use crate::message::{Logprobs, Options, Scores, Ticket, TokenOut};

/// A sequence's options, and its exchange with the engine about them.
#[derive(Debug)]
pub(super) struct Extras {
    pub options: Arc<Options>,
    /// Tokens that the engine's logits processors have been given.
    synced: usize,
    /// Prompt tokens to score, until the scores leave with the first token.
    to_score: usize,
    scores: Scores,
    /// Of the tokens after accepted draft tokens.
    draft_scores: VecDeque<Logprobs>,
    /// Why the options allow no next token.
    pub error: Option<String>,
}

impl Extras {
    /// `None` for default options. A sequence whose prompt is computed elsewhere (`receives`) scores no prompt.
    pub fn of(options: Options, ticket: &Ticket, receives: bool) -> Option<Self> {
        let scored = options.logits.prompt_logprobs.is_some() && !receives && ticket.delivered() == 0;
        let to_score = if scored { (ticket.prompt_tokens as usize).saturating_sub(1) } else { 0 };
        (options != Options::default()).then(|| Self {
            options: Arc::new(options),
            synced: 0,
            to_score,
            scores: Scores::default(),
            draft_scores: VecDeque::new(),
            error: None,
        })
    }

    /// Moves on to the token after an accepted draft token.
    pub fn confirm_draft_token(&mut self) {
        self.synced += 1;
        self.scores.token = self.draft_scores.pop_front();
    }

    /// Leading tokens whose logits are not needed, so that the prefix cache may supply their KV.
    pub fn cacheable_tokens(&self) -> usize {
        if self.scores.prompt.len() < self.to_score { self.scores.prompt.len() } else { usize::MAX }
    }
}

impl Batch {
    /// [`Input::Add`](super::Input::Add) with options.
    pub fn add(&mut self, now: Time, ticket: Ticket, options: Options) {
        self.take(now, ticket, options, false, None);
    }

    /// [`Input::Reserve`](super::Input::Reserve) with options.
    pub fn reserve(&mut self, now: Time, ticket: Ticket, options: Options) {
        self.reserve_window(now, ticket, options, 0);
    }

    /// The options of an attempt, unless they are the default.
    #[must_use]
    pub fn options(&self, attempt: crate::ids::AttemptId) -> Option<&Options> {
        Some(&self.sequences[self.ranks.get(&attempt)?].extras.as_ref()?.options)
    }

    /// The options of the step in flight, in row order. Call it once for each step: it hands over each token only once.
    pub fn row_options(&mut self) -> Vec<RowOptions> {
        let rows = self.flight.iter().flat_map(|(_, rows)| rows);
        rows.filter_map(|row| row_options(self.sequences.get_mut(&row.rank)?, row)).collect()
    }

    /// Takes the engine's results for those options, before the step's [`Input::Stepped`](super::Input::Stepped).
    pub fn row_results(&mut self, results: Vec<RowResult>) {
        for result in results {
            let Some(sequence) = self.ranks.get(&result.attempt).and_then(|rank| self.sequences.get_mut(rank)) else { continue };
            sequence.model_draft = result.draft;
            let Some(extras) = &mut sequence.extras else { continue };
            extras.draft_scores = result.draft_scores.into();
            if !result.scores.prompt.is_empty() {
                extras.scores.prompt.truncate(sequence.computed);
                extras.scores.prompt.extend(result.scores.prompt);
            }
            (extras.scores.token, extras.error) = (result.scores.token, result.error);
        }
    }

    /// The scores that go with an [`Output::Token`](super::Output::Token) that was just polled.
    pub fn take_scores(&mut self, token: &TokenOut) -> Option<Scores> {
        self.scores
            .pop_front_if(|(attempt, index, _)| (*attempt, *index) == (token.attempt, token.index))
            .map(|(.., scores)| scores)
    }

    /// Queues the scores of the token that a sequence has just sampled.
    pub(super) fn queue_scores(&mut self, rank: super::Rank, index: u32) {
        let sequence = self.sequence(rank);
        let (attempt, Some(extras)) = (sequence.attempt, &mut sequence.extras) else { return };
        extras.to_score = 0;
        let scores = core::mem::take(&mut extras.scores);
        if scores != Scores::default() {
            self.scores.push_back((attempt, index, scores));
        }
    }
}

fn row_options(sequence: &mut Sequence, row: &Flight) -> Option<RowOptions> {
    let (attempt, prompt_tokens) = (row.attempt, sequence.prompt_tokens);
    let draft = (row.wanted_draft > 0).then(|| sequence.draft_request(row.wanted_draft));
    let Some(extras) = sequence.extras.as_mut().filter(|extras| !extras.options.logits.is_plain()) else {
        let (new_tokens, targets) = (Vec::new(), Vec::new());
        return draft.is_some().then(|| RowOptions { attempt, options: Arc::default(), prompt_tokens, new_tokens, targets, draft });
    };
    let (start, synced) = (sequence.computed, extras.synced);
    let scored_end = (start + row.tokens).min(extras.to_score).max(start);
    if row.sample {
        extras.synced = sequence.tokens.len();
    }
    Some(RowOptions {
        attempt,
        options: extras.options.clone(),
        prompt_tokens,
        new_tokens: sequence.tokens[synced..extras.synced].to_vec(),
        targets: sequence.tokens[start + 1..scored_end + 1].to_vec(),
        draft,
    })
}
