//! What an engine is asked and what it answers. Two exist: the LibTorch one (`millrace-model`) and the `checksum` one for tests.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::device::{DeviceReport, Prefetch};
use crate::ids::{AttemptId, Slot, TokenId};
use crate::layout::Windows;
use crate::message::{Logprobs, Options, Scores};
use crate::planted::{Bug, planted};
use crate::sampling::Sampling;
use crate::speculate::Speculation;

/// One sequence's share of a step: compute `tokens` at positions `start..`, reading the KV of all earlier positions
/// through `table` and writing its own.
#[derive(Clone, Debug)]
pub struct Row {
    /// Whose row it is.
    pub attempt: AttemptId,
    /// The tokens to compute; not empty. One for a decoding sequence, a chunk for a prompt.
    pub tokens: Vec<TokenId>,
    /// Position of the first of them.
    pub start: u32,
    /// The block table: slot of block `i` of the sequence, long enough for `start + tokens.len()`.
    pub table: Vec<Slot>,
    /// Draw a token after the last row token; `None` while a prompt is unfinished.
    pub sample: Option<Sampling>,
}

impl Row {
    /// Position after the last token of this row: the position that a sampled token would take.
    #[must_use]
    pub fn end(&self) -> u32 {
        self.start + self.tokens.len() as u32
    }

    /// What counts a seeded draw ([`crate::sampling::uniform`]): the position that the token takes, however the sequence came to be here.
    #[must_use]
    pub fn draw_position(&self) -> u32 {
        if planted(Bug::DrawByStep) { self.tokens.len() as u32 } else { self.end() }
    }
}

/// One step over many sequences.
#[derive(Clone, Debug, Default)]
pub struct Step {
    /// The rows, in the order of the batch.
    pub rows: Vec<Row>,
}

/// A token that a step drew.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sampled {
    /// For whom.
    pub attempt: AttemptId,
    /// The token, which takes position `Row::end`.
    pub token: TokenId,
    /// Natural log of its probability under the unmodified distribution.
    pub logprob: f32,
}

/// What a row needs beyond plain sampling.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RowOptions {
    /// Whose row it is.
    pub attempt: AttemptId,
    /// The scheduler holds this as long as the sequence lives, so an engine can drop its own state when it is the last holder.
    pub options: Arc<Options>,
    /// How many of the sequence's tokens are the prompt.
    pub prompt_tokens: usize,
    /// The sequence's tokens since it last sampled on this node; all of them the first time. Empty if the row does not sample.
    pub new_tokens: Vec<TokenId>,
    /// Prompt tokens to score: `targets[i]` follows `Row::tokens[i]`.
    pub targets: Vec<TokenId>,
    /// Asks the draft model for the next step's draft.
    pub draft: Option<DraftRequest>,
}

/// What a draft model is asked.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DraftRequest {
    /// The last tokens of the sequence. Those that this step adds follow them, and then the draft.
    pub context: Vec<TokenId>,
    /// Most tokens to draft.
    pub tokens: usize,
}

/// What came of a row's [`RowOptions`].
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct RowResult {
    /// Whose row it is.
    pub attempt: AttemptId,
    /// Of the sampled token, and of [`RowOptions::targets`].
    pub scores: Scores,
    /// Why the options allow no token. This is the request's fault, so no other node is tried.
    pub error: Option<String>,
    /// Of the token after each accepted draft token.
    pub draft_scores: Vec<Logprobs>,
    /// The answer to [`RowOptions::draft`].
    pub draft: Vec<TokenId>,
}

impl RowResult {
    /// A result without scores or error.
    #[must_use]
    pub fn new(attempt: AttemptId) -> Self {
        Self { attempt, ..Self::default() }
    }
}

/// A step could not be computed. The sequences of the step are lost; the engine lives on.
#[derive(Debug, thiserror::Error)]
#[error("engine: {0}")]
pub struct EngineError(pub String);

/// Computes steps. `on_layer(l)` is called when the KV of layer `l` of every row stands in its cells, before layer `l + 1` begins,
/// so that the hand-over of one layer runs beside the computing of the next.
pub trait Engine: Send {
    /// Computes one step; one answer for each row that has `sample`, in row order. A row whose logits are not numbers has none: only its
    /// sequence is lost.
    fn step(&mut self, step: &Step, on_layer: &mut dyn FnMut(u16)) -> Result<Vec<Sampled>, EngineError>;

    /// [`Self::step`] where some rows have options; adds a result for each of those. By default these rows are refused.
    fn step_with(
        &mut self,
        step: &Step,
        options: &[RowOptions],
        on_layer: &mut dyn FnMut(u16),
    ) -> Result<(Vec<Sampled>, Vec<RowResult>), EngineError> {
        let error = || Some("this engine has no logits processors or log probabilities".into());
        let refused = options.iter().map(|row| RowResult { error: error(), ..RowResult::new(row.attempt) });
        Ok((self.step(step, on_layer)?, refused.collect()))
    }

    /// How far it may be asked to speculate. A sequence's draft tokens then follow its row as one-token rows that sample, and a later
    /// step may compute their positions again. The engine must answer a leading run of one sequence's rows, with no gap, and its
    /// logits processors must see a draft token only if the row before sampled it.
    fn speculation(&self) -> Speculation {
        Speculation::default()
    }

    /// Before a step: blocks to upload to the device beside it.
    fn prefetch(&mut self, _prefetches: Vec<Prefetch>) {}

    /// Before the first step and after each: the state of the device's pool. `None` for an engine that computes in the host's.
    fn device_report(&mut self) -> Option<DeviceReport> {
        None
    }

    /// Whether a step touches the pages of layer `l + 1` only after `on_layer(l)` has returned, and the engine survives unwinding from
    /// there. A step can then wait in `on_layer` for KV that is still arriving.
    fn reads_by_layer(&self) -> bool {
        false
    }

    /// After a step that failed: whether every later one will, too, until another process computes.
    fn is_lost(&self) -> bool {
        false
    }

    /// The layers that read only a sliding window. Their cells before it may hold anything.
    fn windows(&self) -> Option<Windows> {
        None
    }

    /// The digest of the model's config alone. A coordinator without the weights admits only nodes that report its own.
    fn config_digest(&self) -> Option<[u8; 32]> {
        None
    }
}
