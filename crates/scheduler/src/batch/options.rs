//! Sequences with [`Options`]: what the engine is told about them, and the log probabilities that it returns.

use alloc::sync::Arc;
use alloc::vec::Vec;

use millrace_types::engine::RowOptions;
use millrace_types::message::{Logprobs, Options, Pooling, Scores, Ticket};

use super::masks::Grammar;
use super::sequence::Sequence;
use super::{Batch, Flight};

/// A sequence's options, and its exchange with the engine about them.
#[derive(Debug)]
pub(super) struct Extras {
    pub options: Arc<Options>,
    /// Set if its token masks are computed outside the step.
    pub grammar: Option<Grammar>,
    /// Tokens that the engine's logits processors have been given.
    synced: usize,
    /// Prompt tokens to score, until the scores leave with the first token.
    to_score: usize,
    prompt_logprobs: Vec<Logprobs>,
    /// The embedding of the tokens that are computed.
    pooled: Vec<f32>,
}

impl Extras {
    /// `None` for default options. A sequence whose prompt is computed elsewhere (`receives`) scores no prompt.
    pub fn of(options: Options, ticket: &Ticket, receives: bool) -> Option<Self> {
        let scored = options.logits.prompt_logprobs.is_some() && !receives && ticket.delivered() == 0;
        let to_score = if scored { (ticket.prompt_tokens as usize).saturating_sub(1) } else { 0 };
        (options != Options::default()).then(|| Self {
            options: Arc::new(options),
            grammar: None,
            synced: 0,
            to_score,
            prompt_logprobs: Vec::new(),
            pooled: Vec::new(),
        })
    }

    /// Moves on to the token after an accepted draft token.
    pub fn confirm_draft_token(&mut self) {
        self.synced += 1;
    }

    /// Takes the scores of a chunk that starts at position `start`. After a preemption they replace earlier ones.
    pub fn add_prompt_logprobs(&mut self, start: usize, logprobs: Vec<Logprobs>) {
        if !logprobs.is_empty() {
            self.prompt_logprobs.truncate(start);
            self.prompt_logprobs.extend(logprobs);
        }
    }

    /// Takes the pooled states of a chunk that starts at position `start`. After a preemption it begins again at 0.
    pub fn add_pooled(&mut self, start: usize, pooled: Vec<f32>) {
        if start == 0 {
            self.pooled.clear();
        }
        if let Some(pooling) = self.options.pooling {
            pooling.combine(&mut self.pooled, pooled);
        }
    }

    /// What goes with a token: its own scores and, with the first, the prompt's.
    pub fn scores(&mut self, token: Option<Logprobs>) -> Scores {
        self.to_score = 0;
        Scores { token, prompt: core::mem::take(&mut self.prompt_logprobs), embedding: core::mem::take(&mut self.pooled) }
    }

    /// Leading tokens whose logits are not needed, so that the prefix cache may supply their KV.
    pub fn cacheable_tokens(&self) -> usize {
        if self.options.pooling.is_some_and(|pooling| pooling != Pooling::Last) {
            return 0;
        }
        if self.prompt_logprobs.len() < self.to_score { self.prompt_logprobs.len() } else { usize::MAX }
    }
}

impl Batch {
    /// The options of an attempt, unless they are the default.
    #[must_use]
    pub fn options(&self, attempt: millrace_types::ids::AttemptId) -> Option<&Options> {
        Some(&self.sequences[self.ranks.get(&attempt)?].extras.as_ref()?.options)
    }
}

/// Hands each token to the engine only once, so it is called once for each step.
pub(super) fn row_options(sequence: &mut Sequence, row: &Flight) -> Option<RowOptions> {
    let (attempt, prompt_tokens) = (row.attempt, sequence.prompt_tokens);
    let draft = (row.wanted_draft > 0).then(|| sequence.draft_request(row.wanted_draft));
    let Some(extras) = sequence.extras.as_mut().filter(|extras| !extras.options.logits.is_plain() || extras.options.needs_engine())
    else {
        let draft = draft?;
        let mut options = RowOptions::new(attempt, Arc::default(), prompt_tokens);
        options.draft = Some(draft);
        return Some(options);
    };
    let (start, synced) = (sequence.computed, extras.synced);
    let scored_end = (start + row.tokens).min(extras.to_score).max(start);
    if row.sample {
        extras.synced = sequence.tokens.len();
    }
    let mut options = RowOptions::new(attempt, extras.options.clone(), prompt_tokens);
    options.new_tokens = sequence.tokens[synced..extras.synced].to_vec();
    options.targets = sequence.tokens[start + 1..scored_end + 1].to_vec();
    options.draft = draft;
    options.masks =
        extras.grammar.as_ref().filter(|_| row.sample).map(|grammar| grammar.masks(row.draft.len())).unwrap_or_default();
    Some(options)
}
