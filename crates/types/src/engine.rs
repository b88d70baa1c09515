//! What an engine is asked and what it answers. `millrace-model` has the model engine, and the `checksum` one for tests.

mod adapters;
mod group;
mod images;
mod info;
mod masks;
mod step;

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::device::DeviceReport;
use crate::ids::{AttemptId, Slot, TokenId};
use crate::message::Options;
pub use adapters::{AdapterCache, AdapterJob, AdapterLoader};
pub use group::{GroupState, RankGroup, RoundLoad};
pub use images::{ImageEmbeddings, ImageEncoder, ImageJob, RowImages, RowSpan};
pub use info::{EngineInfo, HeadKv, MemoryLimits, TOKENIZER_PARTS};
pub use masks::{LateMasks, MaskError, MaskJob, Masker, TokenMask};
pub use step::{OnLayer, RowOutput, SampledToken, StepInput, StepOutput, StepRow};

/// What a row needs beyond plain sampling.
#[derive(Clone, Debug)]
pub struct RowOptions {
    /// Whose row it is.
    pub attempt: AttemptId,
    /// The scheduler holds this as long as the sequence lives, so an engine can drop its own state when it is the last holder.
    pub options: Arc<Options>,
    /// How many of the sequence's tokens are the prompt.
    pub prompt_tokens: usize,
    /// The sequence's tokens since it last sampled on this node; all of them the first time. Empty if the row does not sample.
    pub new_tokens: Vec<TokenId>,
    /// Prompt tokens to score: `targets[i]` follows `StepRow::tokens[i]`.
    pub targets: Vec<TokenId>,
    /// Asks the draft model or the head for the next step's draft.
    pub draft: Option<DraftRequest>,
    /// What the grammar allows in this row and in each of its draft rows. Empty if the engine is to compute that in the step.
    pub masks: Vec<TokenMask>,
    /// The row was planned [ahead](StepRow::follows), so `new_tokens` lack its own token. They have it in the sequence's next step.
    pub is_ahead: bool,
    /// The row was planned ahead of its grammar's mask, which [`Engine::give_masks`] brings.
    pub awaits_mask: bool,
}

impl RowOptions {
    /// For a row that scores nothing and has no draft or masks.
    #[must_use]
    pub const fn new(attempt: AttemptId, options: Arc<Options>, prompt_tokens: usize) -> Self {
        Self {
            attempt,
            options,
            prompt_tokens,
            new_tokens: Vec::new(),
            targets: Vec::new(),
            draft: None,
            masks: Vec::new(),
            is_ahead: false,
            awaits_mask: false,
        }
    }
}

/// What a draft model or a head is asked.
#[derive(Clone, Debug)]
pub struct DraftRequest {
    /// The last tokens of the sequence. Those that this step adds follow them, and then the draft. Empty for a head.
    pub context: Vec<TokenId>,
    /// Most tokens to draft.
    pub tokens: usize,
    /// For a head: the sequence's block table, with room for the draft if blocks are spare. It drafts only as far as this reaches.
    pub table: Vec<Slot>,
}

impl DraftRequest {
    /// Asks a draft model for `tokens` after `context`.
    #[must_use]
    pub const fn of_model(tokens: usize, context: Vec<TokenId>) -> Self {
        Self { context, tokens, table: Vec::new() }
    }

    /// For a head. See the fields.
    #[must_use]
    pub const fn of_head(tokens: usize, table: Vec<Slot>) -> Self {
        Self { context: Vec::new(), tokens, table }
    }
}

/// Why a request fails whose logits have a NaN or an infinity.
pub const LOGITS_NOT_FINITE: &str = "the model's logits for this request are not finite (NaN or infinite)";

/// A step could not be computed. The sequences of the step are lost; the engine lives on.
#[derive(Debug, thiserror::Error)]
#[error("engine: {0}")]
pub struct EngineError(pub String);

impl EngineError {
    /// The error of a step whose `on_layer` returned `Break`.
    #[must_use]
    pub fn cancelled() -> Self {
        Self("the step was cancelled".into())
    }

    pub fn other_rows() -> Self {
        Self("answered for other rows than asked".into())
    }
}

/// Ends the node, from any thread and without blocking: the engine can compute no more.
pub type FailureHandler = Arc<dyn Fn(EngineError) + Send + Sync>;

/// Computes steps. Without a [pipeline](EngineInfo::pipeline_depth), a node calls only [`Self::execute`] for that.
pub trait Engine: Send {
    /// What stays the same while it serves. A node asks once, because the digests may take a pass over the whole vocabulary.
    fn info(&self) -> EngineInfo {
        EngineInfo::default()
    }

    /// Computes one step. `on_layer` lets the KV transfer of one layer overlap the next layer's compute.
    ///
    /// After a `Break` the engine calls `on_layer` no more, returns [`EngineError::cancelled`] as soon as it can, and remains
    /// usable. Until it returns it may still write the KV of the rows' own tokens.
    fn execute(&mut self, step: StepInput, on_layer: &mut OnLayer) -> Result<StepOutput, EngineError>;

    /// Starts a step, and may block for its first stage. Steps in flight have disjoint sequences, but may read the same blocks.
    /// A step that fails here is not collected.
    fn submit(&mut self, _step: StepInput) -> Result<(), EngineError> {
        Err(EngineError("this engine has no pipeline".into()))
    }

    /// Waits for the oldest submitted step. `on_layer` is for that step, and never cancels it.
    fn collect(&mut self, _on_layer: &mut OnLayer) -> Result<StepOutput, EngineError> {
        Err(EngineError("this engine has no pipeline".into()))
    }

    /// Lets the newest launched step sample, which [awaits masks](StepInput::awaits_masks). The node calls this before it collects
    /// that step or submits another. A step that fails here is not collected.
    fn give_masks(&mut self, _masks: &LateMasks) -> Result<(), EngineError> {
        Err(EngineError("this engine takes no late masks".into()))
    }

    /// With async scheduling: whether [`Self::submit`] starts this step without waiting for the device. The node then calls
    /// [`Self::collect`] and [`Self::settle`] for it, and may submit one step ahead before them.
    fn can_launch(&self, _step: &StepInput) -> bool {
        false
    }

    /// After the results of a launched step have been passed on: waits until its KV is in host memory, and unlocks that.
    fn settle(&mut self) -> Result<(), EngineError> {
        Ok(())
    }

    /// Before the first step: the state of the device's pool. `None` for an engine that computes in the host's.
    fn device_report(&mut self) -> Option<DeviceReport> {
        None
    }

    /// After a step that failed or panicked: whether the failure is fatal. The node then exits, and its requests migrate.
    fn is_lost(&self) -> bool {
        false
    }

    /// Before the first step: how to report a fatal failure that no step returns, such as the death of another process.
    fn set_failure_handler(&mut self, _handler: FailureHandler) {}

    /// Between steps: computes its experts for the round that other ranks [wait in](GroupState::is_awaited). An error is fatal.
    fn join_round(&mut self) -> Result<(), EngineError> {
        Ok(())
    }

    /// The GPU and its fast paths, for operators. `None` on CPUs.
    fn gpu(&self) -> Option<crate::message::GpuDetails> {
        None
    }
}
