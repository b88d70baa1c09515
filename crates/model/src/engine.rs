//! The engine: checks a step, has a decoder compute it, draws the tokens.

use std::sync::Arc;

use millrace_checkpoint::{Checkpoint, Extras, ModelConfig, ModelSpec};
use millrace_core::device::{DeviceReport, Prefetch};
use millrace_core::engine::{Engine, EngineError, Row, RowOptions, RowResult, Sampled, Step};
use millrace_core::layout::{KvLayout, Windows};
use millrace_core::speculate::Speculation;
use millrace_kernels::{KvSlab, Team, heap};
use tch::Device;

use crate::check::{self, Limits};
use crate::cpu::Cpu;
use crate::cuda::{self, Cuda, Loader};
use crate::forward::long_rope::BothRopes;
use crate::sampler::Output;
use crate::sampling::draft::DraftModel;
use crate::sampling::options::{Sampler, score_prompt};
use crate::sampling::processors::{Processors, Vocabulary};
use crate::{Compute, Dtype, ModelError, sampler};

/// A model with its KV memory.
pub struct ModelEngine {
    decoder: Box<dyn Decodes>,
    slab: Arc<KvSlab>,
    layout: KvLayout,
    windows: Option<Windows>,
    limits: Limits,
    config_digest: [u8; 32],
    sampler: Sampler,
    speculation: Speculation,
    draft_model: Option<Box<DraftModel>>,
}

/// Rows of a step with drafts on a GPU, where a step is bound by memory up to about this many.
const DEVICE_DRAFT_ROWS: usize = 64;

/// What computes a model: `decoder` on processors, `tensor` on CUDA devices.
pub(crate) trait Decodes: Send {
    /// Computes a step that has been checked. The decoder may itself sample the rows whose logits the host does not need: all of them or none.
    fn forward(
        &mut self,
        step: &Step,
        needs_logits: &dyn Fn(&Row) -> bool,
        on_layer: &mut dyn FnMut(u16),
    ) -> Result<Output, ModelError>;
    /// Bytes of weights that a decode step of one row reads.
    fn weight_bytes(&self) -> usize;
    /// The threads.
    fn team(&self) -> &Team;
    /// Most rows that a step with drafts may have.
    fn draft_rows_max(&self) -> usize {
        DEVICE_DRAFT_ROWS
    }
    /// The pool on the device, if it has its own.
    fn device_pool(&mut self) -> Option<&mut cuda::Pool> {
        None
    }

    /// As [`Engine::reads_by_layer`].
    fn reads_by_layer(&self) -> bool {
        false
    }
    /// As [`Engine::is_lost`].
    fn is_lost(&self) -> bool {
        false
    }
}

/// How an engine is made.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Where it computes.
    pub device: Device,
    /// Type of activations, and of KV where `compute` does not say otherwise.
    pub dtype: Dtype,
    /// Blocks of the KV memory.
    pub slots: usize,
    /// Tokens of one block, a power of two. A model with recurrent layers raises it ([`Checkpoint::kv_layout`]).
    pub block_tokens: u16,
    /// How it computes. The threads are for all of LibTorch in this process too.
    pub compute: Compute,
}

impl Settings {
    fn layout(&self, checkpoint: &Checkpoint) -> Result<KvLayout, ModelError> {
        match self.block_tokens.is_power_of_two() {
            true => Ok(checkpoint.kv_layout(self.compute.cached_as(self.dtype), self.block_tokens)),
            false => Err(ModelError::BlockTokens(self.block_tokens)),
        }
    }
}

impl ModelEngine {
    /// Loads the weights, and makes the KV memory: on a CUDA device one more there.
    ///
    /// # Errors
    /// [`ModelError`] when the model file is unsound, settings do not fit one another, the layout or the device, or memory is over its limits.
    pub fn load(checkpoint: &Checkpoint, settings: Settings) -> Result<Self, ModelError> {
        Self::load_with(checkpoint, settings, false)
    }

    /// With `paged`, a model with sliding windows gets a [paged](KvSlab::paged) slab, whose cells its caller must map. A CUDA device
    /// computes the addresses of cells, so it never does.
    pub(crate) fn load_with(checkpoint: &Checkpoint, settings: Settings, paged: bool) -> Result<Self, ModelError> {
        if settings.device.is_cuda() {
            return Self::in_tensors(checkpoint, settings);
        }
        settings.compute.check(settings.dtype)?;
        let layout = settings.layout(checkpoint)?;
        heap::keep_freed();
        tch::set_num_threads(i32::try_from(settings.compute.threads.max(1)).unwrap_or(i32::MAX));
        Self::new(&checkpoint.config, Some(checkpoint), layout, (settings.slots, paged), |layout, slab| {
            Ok(Box::new(Cpu::load(checkpoint, &checkpoint.spec(), layout, slab, settings)?))
        })
    }

    /// As [`Self::load`], with what computes on CUDA devices, wherever it is to: on the processor that is slow, and for tests.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn in_tensors(checkpoint: &Checkpoint, settings: Settings) -> Result<Self, ModelError> {
        Self::with_device_blocks(checkpoint, settings, settings.slots)
    }

    /// As [`Self::in_tensors`], where the device holds only `blocks` of the `settings.slots` blocks in host memory. No step may need more.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn with_device_blocks(checkpoint: &Checkpoint, settings: Settings, blocks: usize) -> Result<Self, ModelError> {
        let pool = (settings.layout(checkpoint)?, blocks.clamp(1, settings.slots.max(1)));
        Self::of_tensors(&checkpoint.config, Some(checkpoint), pool, settings)
    }

    /// As [`Self::in_tensors`], of random weights that are made on the device: for measurements.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn random(config: &ModelConfig, layout: KvLayout, settings: Settings) -> Result<Self, ModelError> {
        Self::of_tensors(config, None, (layout, settings.slots), settings)
    }

    fn of_tensors(
        config: &ModelConfig,
        checkpoint: Option<&Checkpoint>,
        (layout, blocks): (KvLayout, usize),
        settings: Settings,
    ) -> Result<Self, ModelError> {
        cuda::refuse(&settings)?;
        let spec = checkpoint.map_or_else(|| ModelSpec::new(config, &Extras::default()), Checkpoint::spec);
        let loader = Loader { checkpoint, dtype: settings.dtype, device: settings.device };
        Self::new(config, checkpoint, layout, (settings.slots, false), |layout, slab| {
            Ok(Box::new(Cuda::load(&loader, &spec, layout, (slab, blocks), settings.compute.threads)?))
        })
    }

    fn new(
        config: &ModelConfig,
        checkpoint: Option<&Checkpoint>,
        layout: KvLayout,
        (slots, paged): (usize, bool),
        decoder: impl FnOnce(KvLayout, &Arc<KvSlab>) -> Result<Box<dyn Decodes>, ModelError>,
    ) -> Result<Self, ModelError> {
        let windows = Windows::new(&layout, &config.attention.windows, config.max_positions);
        let slab = match windows.as_ref().filter(|_| paged) {
            Some(windows) => KvSlab::paged(layout.cell_bytes(), layout.layers.into(), slots, windows.slots(slots))?,
            None => KvSlab::new(layout.cell_bytes(), layout.layers.into(), slots)?,
        };
        let limits = Limits { vocab: config.vocab_size, positions: config.max_positions, slots: slab.slots() };
        let decoder = match checkpoint.and_then(|checkpoint| checkpoint.extras().long_rope.as_ref()) {
            None => decoder(layout, &slab)?,
            Some(long) => {
                let (layers, short_tokens) = (layout.layers / 2, long.short_tokens as u32);
                Box::new(BothRopes { decoder: decoder(KvLayout { layers, ..layout }, &slab.halved())?, short_tokens, layers })
            }
        };
        let config_digest = checkpoint.map_or_else(|| config.weightless_digest(), Checkpoint::weightless_digest);
        let vocabulary = Vocabulary { grammars: checkpoint.and_then(Checkpoint::grammars), eos: config.eos.clone() };
        let sampler = Sampler { vocabulary, processors: Processors::default() };
        let is_recurrent = checkpoint.is_some_and(|checkpoint| checkpoint.extras().delta_net.is_some());
        let speculation = Speculation::new(0, if is_recurrent { 0 } else { decoder.draft_rows_max() });
        Ok(Self { decoder, slab, layout, windows, limits, config_digest, sampler, speculation, draft_model: None })
    }

    /// Allows drafts of up to `tokens_max` tokens.
    pub(crate) fn speculate(&mut self, tokens_max: usize, draft_model: Option<DraftModel>) {
        (self.speculation.tokens_max, self.speculation.draft_model) = (tokens_max, draft_model.is_some());
        self.draft_model = draft_model.map(Box::new);
    }

    /// Adds the drafts that `options` ask for to `results`. A draft model that fails costs speed, not the step.
    fn draft(&mut self, step: &Step, sampled: &[Sampled], options: &[RowOptions], results: &mut [RowResult]) {
        for (options, result) in options.iter().zip(results) {
            let (Some(model), Some(request)) = (&mut self.draft_model, &options.draft) else { continue };
            let rows: Vec<_> = step.rows.iter().filter(|row| row.attempt == options.attempt).collect();
            let sampled: Vec<_> = sampled.iter().filter(|sampled| sampled.attempt == options.attempt).collect();
            match model.draft(request, &rows, &sampled) {
                Ok(draft) => result.draft = draft,
                Err(error) => {
                    tracing::error!(%error, "the draft model failed and is not used any more");
                    self.draft_model = None;
                }
            }
        }
    }

    /// Computes a step and gives the logits themselves, `[rows that have `sample`, vocab]`.
    ///
    /// # Errors
    /// As [`Engine::step`].
    pub fn logits(&mut self, step: &Step, on_layer: &mut dyn FnMut(u16)) -> Result<Vec<f32>, EngineError> {
        Ok(self.forward(step, &|_| true, on_layer)?.logits)
    }

    fn forward(
        &mut self,
        step: &Step,
        needs_logits: &dyn Fn(&Row) -> bool,
        on_layer: &mut dyn FnMut(u16),
    ) -> Result<Output, EngineError> {
        check::step(step, &self.layout, self.limits)?;
        if step.rows.is_empty() {
            return Ok(Output::default());
        }
        Ok(self.decoder.forward(step, needs_logits, on_layer)?)
    }

    /// Bytes of weights that a decode step of one row reads.
    #[must_use]
    pub fn weight_bytes(&self) -> usize {
        self.decoder.weight_bytes()
    }

    /// How this engine keeps KV.
    #[must_use]
    pub fn layout(&self) -> KvLayout {
        self.layout
    }

    /// Its KV memory, for the hand-over tasks.
    #[must_use]
    pub fn slab(&self) -> &Arc<KvSlab> {
        &self.slab
    }

    /// Token ids are below this.
    #[must_use]
    pub fn vocab(&self) -> usize {
        self.limits.vocab
    }
}

impl Engine for ModelEngine {
    fn step(&mut self, step: &Step, on_layer: &mut dyn FnMut(u16)) -> Result<Vec<Sampled>, EngineError> {
        let output = self.forward(step, &|_| false, on_layer)?;
        Ok(sampler::draw_rows(step, &output, self.limits.vocab, self.decoder.team()))
    }

    fn step_with(
        &mut self,
        step: &Step,
        options: &[RowOptions],
        on_layer: &mut dyn FnMut(u16),
    ) -> Result<(Vec<Sampled>, Vec<RowResult>), EngineError> {
        self.sampler.processors.prune();
        if options.is_empty() {
            return Ok((self.step(step, on_layer)?, Vec::new()));
        }
        let mut results: Vec<RowResult> = options.iter().map(|row| RowResult::new(row.attempt)).collect();
        // Scored positions are computed first, so that `on_layer` below holds for them too.
        let mut rest = Step::default();
        for row in &step.rows {
            let Some(at) = options.iter().position(|options| options.attempt == row.attempt && !options.targets.is_empty()) else {
                rest.rows.push(row.clone());
                continue;
            };
            let (scores, left) = score_prompt(row, &options[at], |step| self.logits(step, &mut |_| ()))?;
            results[at].scores.prompt = scores;
            rest.rows.extend(left);
        }
        let needs_logits = |row: &Row| options.iter().any(|own| own.attempt == row.attempt && !own.options.logits.is_plain());
        let mut output = self.forward(&rest, &needs_logits, on_layer)?;
        let sampled = self.sampler.sample((&rest, &mut output), (options, &mut results), self.limits.vocab, self.decoder.team());
        self.draft(step, &sampled, options, &mut results);
        Ok((sampled, results))
    }

    fn speculation(&self) -> Speculation {
        self.speculation
    }

    fn prefetch(&mut self, prefetches: Vec<Prefetch>) {
        if let Some(pool) = self.decoder.device_pool() {
            pool.prefetch(prefetches);
        }
    }

    fn device_report(&mut self) -> Option<DeviceReport> {
        self.decoder.device_pool().map(cuda::Pool::report)
    }

    fn is_lost(&self) -> bool {
        self.decoder.is_lost()
    }

    fn windows(&self) -> Option<Windows> {
        self.windows.clone()
    }

    fn reads_by_layer(&self) -> bool {
        self.decoder.reads_by_layer()
    }

    fn config_digest(&self) -> Option<[u8; 32]> {
        Some(self.config_digest)
    }
}
