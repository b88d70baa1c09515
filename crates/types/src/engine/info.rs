//! What an engine states once, before its first step. A node sets up its scheduler, its storage and its reports from this.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::{AdapterCache, ImageEncoder, Masker, RankGroup};
use crate::layout::{HeadPages, Windows};
use crate::message::Ranks;
use crate::speculate::Speculation;

/// What can differ between two tokenizers beside their vocabulary.
pub const TOKENIZER_PARTS: [&str; 7] = [
    "chat template",
    "the tokenizer's normalizer",
    "the tokenizer's pre-tokenizer",
    "the tokenizer's decoder",
    "the list of added tokens",
    "the tokenizer's post-processor",
    "bos_token or eos_token",
];

/// All that stays the same while an [`Engine`](super::Engine) serves. The default describes one that only executes steps.
#[derive(Clone)]
pub struct EngineInfo {
    /// Steps that the engine takes at once, one for each pipeline stage. With more than 1 a node calls
    /// [`submit`](super::Engine::submit) and [`collect`](super::Engine::collect) instead of [`execute`](super::Engine::execute), from
    /// one thread, and submits what it can before each collect.
    pub pipeline_depth: usize,
    /// Whether the node plans a decode step while the one before computes ([`StepRow::follows`](super::StepRow::follows)). The engine
    /// gets such a step as it is only if it [can launch](super::Engine::can_launch) both; otherwise the node fills the tokens in
    /// first. Its rows may have [`RowOptions::is_ahead`](super::RowOptions::is_ahead). Not with a pipeline.
    pub schedules_async: bool,
    /// With async scheduling: whether the engine takes rows with [`RowOptions::awaits_mask`](super::RowOptions::awaits_mask). It must
    /// be able to compute such a row again, because the token of a row whose mask comes too late is dropped.
    pub takes_late_masks: bool,
    /// How far the engine may be asked to speculate. A sequence's draft tokens then follow its row as one-token rows that sample, and
    /// a later step may compute their positions again. The engine must answer a leading run of one sequence's rows, with no gap, and
    /// its logits processors must see a draft token only if the row before sampled it.
    pub speculation: Speculation,
    /// The limits that the engine has fitted to its GPUs' memory.
    pub memory_limits: MemoryLimits,

    /// Whether a step touches the pages of layer `l + 1` only after `on_layer(l)` has returned. A step can then wait in `on_layer` for
    /// KV that is still arriving. If it is cancelled there and runs on, those pages may hold anything; its results are dropped.
    pub reads_by_layer: bool,
    /// Where a layer has several pages, `on_layer` hears of each. [`Self::reads_by_layer`] then promises only that a step touches no
    /// more than so many pages beyond those that it has reported.
    pub layer_pages_max: u16,
    /// The layers that read only a sliding window. Their pages before it may hold anything.
    pub windows: Option<Windows>,
    /// Whether the model's caches differ in size, so that its layout states only the size of a page.
    pub has_mixed_pages: bool,
    /// The KV of the draft head; `None` without one.
    pub head_kv: Option<HeadKv>,
    /// Names what changes the numbers in the KV although the fingerprint omits it: the type of the activations, and any conversion of
    /// the weights at load. Storage keeps the KV of different formats apart, and uses the name as a file's, so it must not change.
    pub weight_format: Option<String>,

    /// Computes [`RowOptions::masks`](super::RowOptions::masks) outside the step. `None` for an engine that handles grammars in the
    /// step, or not at all.
    pub masker: Option<Masker>,
    /// The cache of LoRA adapters. A row may name an adapter only while that is loaded. `None` for an engine without adapters.
    pub adapters: Option<AdapterCache>,
    /// Computes the embeddings of [`StepRow::images`](super::StepRow::images) outside the step. `None` for an engine that takes no
    /// images.
    pub image_encoder: Option<ImageEncoder>,
    /// The data-parallel group of which the engine is a rank.
    pub group: Option<Arc<dyn RankGroup>>,

    /// How the model is split, for operators. `None` on one rank.
    pub ranks: Option<Ranks>,
    /// For [`NodeDetails::warnings`](crate::message::NodeDetails::warnings).
    pub warnings: Vec<(String, String)>,
    /// A digest of the tokenizer and its chat templates that does not depend on how their files were saved.
    pub tokenizer_content: Option<[u8; 32]>,
    /// Four bytes of a digest for each of [`TOKENIZER_PARTS`], by which a refusal names the part that differs.
    pub tokenizer_parts: Option<[u8; 32]>,
    /// The digest of the model's config alone. A coordinator without the weights admits only nodes that report its own.
    pub config_digest: Option<[u8; 32]>,
    /// The sampling defaults in the model's files, as a JSON object. Empty if they are not known.
    pub sampling_defaults: String,
}

impl Default for EngineInfo {
    fn default() -> Self {
        Self {
            pipeline_depth: 1,
            schedules_async: false,
            takes_late_masks: false,
            speculation: Speculation::default(),
            memory_limits: MemoryLimits::default(),
            reads_by_layer: false,
            layer_pages_max: 1,
            windows: None,
            has_mixed_pages: false,
            head_kv: None,
            weight_format: None,
            masker: None,
            adapters: None,
            image_encoder: None,
            group: None,
            ranks: None,
            warnings: Vec::new(),
            tokenizer_content: None,
            tokenizer_parts: None,
            config_digest: None,
            sampling_defaults: String::new(),
        }
    }
}

/// What an engine's memory allows. The default leaves the node's flags as they are.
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

/// The KV of an engine's draft head. `on_layer` hears of its pages after the model's.
#[derive(Clone)]
pub struct HeadKv {
    /// Of each block.
    pub pages: HeadPages,
    /// Where they are: a `Vec<Arc<KvSlab>>`, which this crate cannot name, in their order.
    pub memory: Arc<dyn core::any::Any + Send + Sync>,
}
