//! The input and the output of [`Engine::execute`](super::Engine::execute).

use alloc::string::String;
use alloc::vec::Vec;
use core::ops::ControlFlow;

use super::{RowImages, RowOptions};
use crate::device::{DeviceReport, Prefetch};
use crate::ids::{AttemptId, Slot, TokenId};
use crate::message::Logprobs;
use crate::planted::{Bug, planted};
use crate::sampling::Sampling;

/// Called with each layer whose KV is complete for every row, before the next layer begins. `Break` cancels the step.
pub type OnLayer<'a> = dyn FnMut(u16) -> ControlFlow<()> + 'a;

/// One step over many sequences.
#[derive(Clone, Debug, Default)]
pub struct StepInput {
    /// A sequence's draft tokens follow its row as one-token rows that sample.
    pub rows: Vec<StepRow>,
    /// Blocks to upload to the device during the step.
    pub prefetches: Vec<Prefetch>,
    /// The step may be cancelled and its rows computed again. Otherwise the sequences of a cancelled step are lost.
    pub repeatable: bool,
}

impl StepInput {
    /// A step without prefetches.
    #[must_use]
    pub const fn new(rows: Vec<StepRow>) -> Self {
        Self { rows, prefetches: Vec::new(), repeatable: false }
    }

    /// Whether it was planned before the tokens of the step before were known.
    #[must_use]
    pub fn is_ahead(&self) -> bool {
        self.rows.iter().any(|row| row.follows.is_some())
    }

    /// Whether a row cannot sample before [`Engine::give_masks`](super::Engine::give_masks).
    #[must_use]
    pub fn awaits_masks(&self) -> bool {
        self.rows.iter().any(StepRow::awaits_mask)
    }

    /// Makes a step ahead an ordinary one, with the [tokens](StepOutput::token_ids) of the step before.
    pub fn fill_in(&mut self, before: &[TokenId]) {
        for row in &mut self.rows {
            if let Some(token) = row.follows.take().and_then(|index| before.get(index as usize)) {
                row.tokens[0] = *token;
            }
        }
    }
}

/// Computes `tokens` at positions `start..`, reading the KV of all earlier positions through `table` and writing its own.
#[derive(Clone, Debug)]
pub struct StepRow {
    /// Whose row it is.
    pub attempt: AttemptId,
    /// Not empty: one token of a decoding sequence, or a chunk of a prompt.
    pub tokens: Vec<TokenId>,
    /// Position of the first token.
    pub start: u32,
    /// The block table, long enough for `start + tokens.len()`.
    pub table: Vec<Slot>,
    /// How to sample after the last token; `None` while a prompt is unfinished.
    pub sample: Option<Sampling>,
    /// What the sequence needs beyond plain sampling. Set on its first row only; it also holds for its draft rows.
    pub options: Option<RowOptions>,
    /// Only this engine reads the row's last block until that is full, so a device may keep its recurrent states to itself.
    pub defers_state: bool,
    /// Set if it has image tokens, or if earlier ones have moved its rotary positions.
    pub images: Option<RowImages>,
    /// In a step ahead: its one token is a placeholder for what the row of this index samples in the step before. Set for all rows
    /// of a step or for none.
    pub follows: Option<u32>,
}

impl StepRow {
    /// A row that neither samples nor has options.
    #[must_use]
    pub const fn new(attempt: AttemptId, tokens: Vec<TokenId>, start: u32, table: Vec<Slot>) -> Self {
        Self { attempt, tokens, start, table, sample: None, options: None, defers_state: false, images: None, follows: None }
    }

    /// See [`RowOptions::awaits_mask`].
    #[must_use]
    pub fn awaits_mask(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.awaits_mask)
    }

    /// Takes its mask from `masks`, if it awaits one.
    pub fn take_mask(&mut self, masks: &super::LateMasks) {
        let Some(options) = self.options.as_mut().filter(|options| options.awaits_mask) else { return };
        let own = masks.iter().find(|(attempt, _)| *attempt == self.attempt);
        options.masks = alloc::vec![own.map_or(super::TokenMask::Any, |(_, mask)| mask.clone())];
        options.awaits_mask = false;
    }

    /// The position after the last token, which a sampled token takes.
    #[must_use]
    pub fn end(&self) -> u32 {
        self.start + self.tokens.len() as u32
    }

    /// The counter of seeded sampling ([`crate::sampling::uniform`]). It is the token's position, so it survives migration.
    #[must_use]
    pub fn sample_position(&self) -> u32 {
        if planted(Bug::DrawByStep) { self.tokens.len() as u32 } else { self.end() }
    }
}

/// All results of one step.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StepOutput {
    /// One for each of [`StepInput::rows`], in the same order.
    pub rows: Vec<RowOutput>,
    /// The device's pool after the step. `None` for an engine that computes in host memory.
    pub device: Option<DeviceReport>,
}

impl StepOutput {
    /// An empty result for each row of `step`, for the engine to fill in.
    #[must_use]
    pub fn for_step(step: &StepInput) -> Self {
        Self { rows: step.rows.iter().map(|row| RowOutput::new(row.attempt)).collect(), device: None }
    }

    /// The token of each row; 0 where there is none.
    #[must_use]
    pub fn token_ids(&self) -> Vec<TokenId> {
        self.rows.iter().map(|row| row.token.as_ref().map_or(0, |token| token.id)).collect()
    }
}

/// The results of one row.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RowOutput {
    /// Whose row it is.
    pub attempt: AttemptId,
    /// `None` if the row does not sample, has an `error` or non-finite logits, or follows a rejected draft token.
    pub token: Option<SampledToken>,
    /// Of [`RowOptions::targets`].
    pub prompt_logprobs: Vec<Logprobs>,
    /// Why the options allow no token. This is the request's fault, so no other node is tried.
    pub error: Option<String>,
    /// The answer to [`RowOptions::draft`], on the row that asked.
    pub draft: Vec<TokenId>,
    /// With [pooling](crate::message::Options::pooling): the row's weighted hidden states, combined. Empty if none of them counts.
    pub pooled: Vec<f32>,
}

impl RowOutput {
    /// No results.
    #[must_use]
    pub fn new(attempt: AttemptId) -> Self {
        Self { attempt, ..Self::default() }
    }
}

/// A sampled token with its scores.
#[derive(Clone, Debug, PartialEq)]
pub struct SampledToken {
    /// The token, which takes position [`StepRow::end`].
    pub id: TokenId,
    /// Natural log of its probability under the unmodified distribution.
    pub logprob: f32,
    /// Its rank and alternatives, if the options ask for them.
    pub logprobs: Option<Logprobs>,
}

impl SampledToken {
    /// A token without rank and alternatives.
    #[must_use]
    pub const fn new(id: TokenId, logprob: f32) -> Self {
        Self { id, logprob, logprobs: None }
    }
}
