//! What an engine is asked and what it answers. `millrace-model` has the model engine, and the `checksum` one for tests.

mod adapters;
mod group;
mod images;
mod masks;
mod released;
mod step;

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::device::{DeviceReport, Prefetch};
use crate::ids::{AttemptId, Slot, TokenId};
use crate::layout::{HeadPages, Windows};
use crate::message::{Options, Ranks};
use crate::speculate::Speculation;
pub use adapters::{AdapterCache, AdapterJob, AdapterLoader};
pub use group::{GroupState, RankGroup, RoundLoad};
pub use images::{ImageEmbeddings, ImageEncoder, ImageJob, RowImages, RowSpan};
pub use masks::{LateMasks, MaskJob, Masker, TokenMask};
pub use released::{Row, RowResult, Sampled, Step, step_by_execute};
pub use step::{OnLayer, RowOutput, SampledToken, StepInput, StepOutput, StepRow};

/// What an engine's memory allows. The default leaves the node's flags as they are.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
pub struct MemoryLimits {
    /// The largest token budget of a step.
    pub step_tokens: Option<u32>,
    /// Most sequences in a step.
    pub sequences: Option<u32>,
    /// No prompt may exceed the budget.
    pub bounds_prompts: bool,
    /// See [`NodeDetails::image_pixels_max`](crate::message::NodeDetails::image_pixels_max).
    pub image_pixels_max: u64,
    /// See [`NodeDetails::context_flags`](crate::message::NodeDetails::context_flags).
    pub context_flags: Vec<String>,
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
#[non_exhaustive]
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

/// The KV of an engine's draft head. `on_layer` hears of its pages after the model's.
#[derive(Clone)]
#[non_exhaustive]
pub struct HeadKv {
    /// Of each block.
    pub pages: HeadPages,
    /// Where they are: a `Vec<Arc<KvSlab>>`, which this crate cannot name, in their order.
    pub memory: Arc<dyn core::any::Any + Send + Sync>,
}

impl HeadKv {
    /// See the fields.
    #[must_use]
    pub fn new(pages: HeadPages, memory: Arc<dyn core::any::Any + Send + Sync>) -> Self {
        Self { pages, memory }
    }
}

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

    #[doc(hidden)]
    pub fn other_rows() -> Self {
        Self("answered for other rows than asked".into())
    }
}

/// Ends the node, from any thread and without blocking: the engine can compute no more.
pub type FailureHandler = Arc<dyn Fn(EngineError) + Send + Sync>;

/// Computes steps. Without a [pipeline](Self::pipeline_depth), a node calls only [`Self::execute`] for that. An engine that implements it gets [`Self::step`] and
/// [`Self::step_with`] from [`step_by_execute`].
pub trait Engine: Send {
    /// Computes one step. `on_layer` lets the KV transfer of one layer overlap the next layer's compute.
    ///
    /// After a `Break` the engine calls `on_layer` no more, returns [`EngineError::cancelled`] as soon as it can, and remains
    /// usable. Until it returns it may still write the KV of the rows' own tokens. By default this calls [`Self::prefetch`],
    /// [`Self::step_with`] and [`Self::device_report`], and a cancelled step runs to its end.
    fn execute(&mut self, step: StepInput, on_layer: &mut OnLayer) -> Result<StepOutput, EngineError> {
        released::execute_by_step(self, step, on_layer)
    }

    /// Steps that it takes at once, one for each pipeline stage. With more than 1 a node calls [`Self::submit`] and [`Self::collect`]
    /// instead of [`Self::execute`], from one thread, and submits what it can before each collect.
    fn pipeline_depth(&self) -> usize {
        1
    }

    /// Starts a step, and may block for its first stage. Steps in flight have disjoint sequences, but may read the same blocks.
    /// A step that fails here is not collected.
    fn submit(&mut self, _step: StepInput) -> Result<(), EngineError> {
        Err(EngineError("this engine has no pipeline".into()))
    }

    /// Waits for the oldest submitted step. `on_layer` is for that step, and never cancels it.
    fn collect(&mut self, _on_layer: &mut OnLayer) -> Result<StepOutput, EngineError> {
        Err(EngineError("this engine has no pipeline".into()))
    }

    /// Whether the node plans a decode step while the one before computes ([`StepRow::follows`]). The engine gets such a step as it
    /// is only if it [`Self::can_launch`] both; otherwise the node fills the tokens in first. Not with a pipeline.
    fn schedules_async(&self) -> bool {
        false
    }

    /// With async scheduling: whether it takes rows with [`RowOptions::is_ahead`].
    fn takes_options_ahead(&self) -> bool {
        false
    }

    /// With async scheduling: whether it takes rows with [`RowOptions::awaits_mask`]. It must be able to compute such a row again,
    /// because the token of a row whose mask comes too late is dropped.
    fn takes_late_masks(&self) -> bool {
        false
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

    /// Computes [`RowOptions::masks`] outside the step. `None` for an engine that handles grammars in the step, or not at all.
    fn masker(&self) -> Option<Masker> {
        None
    }

    /// Its cache of LoRA adapters. A row may name an adapter only while that is loaded. `None` for an engine without adapters.
    fn adapters(&self) -> Option<AdapterCache> {
        None
    }

    /// Computes the embeddings of [`StepRow::images`] outside the step. `None` for an engine that takes no images.
    fn image_encoder(&self) -> Option<ImageEncoder> {
        None
    }

    /// Before a step: blocks to upload to the device beside it.
    fn prefetch(&mut self, _prefetches: Vec<Prefetch>) {}

    /// Before the first step: the state of the device's pool. `None` for an engine that computes in the host's.
    fn device_report(&mut self) -> Option<DeviceReport> {
        None
    }

    /// Whether a step touches the pages of layer `l + 1` only after `on_layer(l)` has returned. A step can then wait in `on_layer` for KV
    /// that is still arriving. If it is cancelled there and runs on, those pages may hold anything; its results are dropped.
    fn reads_by_layer(&self) -> bool {
        false
    }

    /// Where a layer has several pages, `on_layer` hears of each. [`Self::reads_by_layer`] then promises only that a step touches no
    /// more than so many pages beyond those that it has reported.
    fn layer_pages_max(&self) -> u16 {
        1
    }

    /// After a step that failed or panicked: whether the failure is fatal. The node then exits, and its requests migrate.
    fn is_lost(&self) -> bool {
        false
    }

    /// Before the first step: how to report a fatal failure that no step returns, such as the death of another process.
    fn set_failure_handler(&mut self, _handler: FailureHandler) {}

    /// The layers that read only a sliding window. Their cells before it may hold anything.
    fn windows(&self) -> Option<Windows> {
        None
    }

    /// Whether its caches differ in size, so that its layout states only the size of a page. No release has stored such blocks.
    fn has_mixed_pages(&self) -> bool {
        false
    }

    /// `None` without a draft head.
    fn head_kv(&self) -> Option<HeadKv> {
        None
    }

    /// How the model is split, for operators. `None` on one rank.
    fn ranks(&self) -> Option<Ranks> {
        None
    }

    /// `None` unless it is a rank of a data-parallel group.
    fn group(&self) -> Option<Arc<dyn RankGroup>> {
        None
    }

    /// Between steps: computes its experts for the round that other ranks [wait in](GroupState::is_awaited). An error is fatal.
    fn join_round(&mut self) -> Result<(), EngineError> {
        Ok(())
    }

    /// The GPU and its fast paths, for operators. `None` on CPUs.
    fn gpu(&self) -> Option<crate::message::GpuDetails> {
        None
    }

    /// For [`NodeDetails::warnings`](crate::message::NodeDetails::warnings).
    fn warnings(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    /// The limits that it has fitted to its GPUs' memory.
    #[doc(hidden)]
    fn memory_limits(&self) -> MemoryLimits {
        MemoryLimits::default()
    }

    /// Names what changes the numbers in its KV although the fingerprint omits it: the type of the activations, and any conversion of
    /// the weights at load. Storage keeps the KV of different formats apart, and uses the name as a file's, so it must not change.
    fn weight_format(&self) -> Option<String> {
        None
    }

    /// A digest of the tokenizer and its chat templates that does not depend on how their files were saved.
    #[doc(hidden)]
    fn tokenizer_content(&self) -> Option<[u8; 32]> {
        None
    }

    /// A digest of the chat templates alone, by which a refusal names the part that differs.
    #[doc(hidden)]
    fn template_digest(&self) -> Option<[u8; 32]> {
        None
    }

    /// The sampling defaults in the model's files, as a JSON object. Empty if they are not known.
    #[doc(hidden)]
    fn sampling_defaults(&self) -> String {
        String::new()
    }

    /// The digest of the model's config alone. A coordinator without the weights admits only nodes that report its own.
    fn config_digest(&self) -> Option<[u8; 32]> {
        None
    }
}
