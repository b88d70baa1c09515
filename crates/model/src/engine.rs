//! The engine: checks a step, has the decoder compute it, and samples the tokens.

use std::ops::ControlFlow;
use std::sync::Arc;

use millrace_checkpoint::{Checkpoint, Extras, ModelConfig, ModelSpec};
use millrace_core::device::{DeviceReport, Prefetch};
use millrace_core::engine::{
    Engine, EngineError, Masker, OnLayer, RowOptions, RowOutput, RowResult, Sampled, Step, StepInput, StepOutput, StepRow,
    step_by_execute,
};
use millrace_core::layout::{KvLayout, Windows};
use millrace_core::speculate::Speculation;
use millrace_kernels::{KvSlab, heap};
use tch::Device;

use crate::backend::Row;
use crate::check::{self, Limits};
use crate::cpu::{self, Cpu};
use crate::cuda::{self, Cuda};
use crate::forward::{Decoder, Forward, StateBackup, StepState};
use crate::sampler::Output;
use crate::sampling::draft::DraftModel;
use crate::sampling::grammar;
use crate::sampling::options::{Sampler, needs_logits, score_prompt, with_options};
use crate::sampling::processors::{Processors, Vocabulary};
use crate::{Compute, Dtype, ModelError};

/// A model with its KV memory.
pub struct ModelEngine {
    decoder: Box<dyn Forward>,
    slab: Arc<KvSlab>,
    layout: KvLayout,
    windows: Option<Windows>,
    limits: Limits,
    config_digest: [u8; 32],
    sampler: Sampler,
    speculation: Speculation,
    draft_model: Option<Box<DraftModel>>,
    /// From [`Engine::prefetch`], until [`Engine::device_report`]. A [`StepInput`] carries its own.
    prefetches: Vec<Prefetch>,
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

/// Where the weights come from.
#[derive(Clone, Copy)]
pub(crate) enum Source<'a> {
    Checkpoint(&'a Checkpoint),
    /// Only the CUDA backend makes these.
    Random(&'a ModelConfig, KvLayout),
}

/// Which backend computes, and over what KV memory.
#[derive(Clone, Copy)]
pub(crate) enum BackendChoice {
    /// With `paged`, a model with sliding windows gets a [paged](KvSlab::paged) slab, whose pages the caller must map.
    Cpu { paged: bool },
    /// The device holds so many of the host's blocks. It computes the addresses of host pages, so its slab is never paged.
    Cuda { device_blocks: usize },
}

impl ModelEngine {
    /// Loads the weights, and makes the KV memory: on a CUDA device one more there.
    ///
    /// # Errors
    /// [`ModelError`] when the model file is unsound, settings do not fit one another, the layout or the device, or memory is over its limits.
    pub fn load(checkpoint: &Checkpoint, settings: Settings) -> Result<Self, ModelError> {
        let backend = match settings.device.is_cuda() {
            true => BackendChoice::Cuda { device_blocks: settings.slots },
            false => BackendChoice::Cpu { paged: false },
        };
        Self::new(Source::Checkpoint(checkpoint), &checkpoint.spec(), settings, backend)
    }

    /// The CUDA backend with random weights that are made on the device: for measurements.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn random(config: &ModelConfig, layout: KvLayout, settings: Settings) -> Result<Self, ModelError> {
        let (spec, backend) = (ModelSpec::new(config, &Extras::default()), BackendChoice::Cuda { device_blocks: settings.slots });
        Self::new(Source::Random(config, layout), &spec, settings, backend)
    }

    pub(crate) fn new(
        source: Source<'_>,
        spec: &ModelSpec,
        settings: Settings,
        backend: BackendChoice,
    ) -> Result<Self, ModelError> {
        match backend {
            BackendChoice::Cpu { .. } => settings.compute.check(settings.dtype)?,
            BackendChoice::Cuda { .. } => cuda::refuse(&settings)?,
        }
        let (checkpoint, config, layout) = match source {
            Source::Checkpoint(checkpoint) => (Some(checkpoint), &checkpoint.config, settings.layout(checkpoint)?),
            Source::Random(config, layout) => (None, config, layout),
        };
        // Logits of each step, some megabytes.
        heap::keep_freed();
        let (windows, slots) = (Windows::new(&layout, &spec.windows(), spec.max_positions), settings.slots);
        let slab = match (&windows, backend) {
            (Some(windows), BackendChoice::Cpu { paged: true }) => {
                KvSlab::paged(layout.cell_bytes(), layout.layers.into(), slots, windows.slots(slots))?
            }
            _ => KvSlab::new(layout.cell_bytes(), layout.layers.into(), slots)?,
        };
        let decoder = backend.load(checkpoint, spec, (layout, &slab), settings)?;
        let vocabulary = Vocabulary {
            grammars: checkpoint.and_then(Checkpoint::grammars),
            text: checkpoint.and_then(|checkpoint| checkpoint.text.clone()),
            eos: config.eos.clone(),
        };
        Ok(Self {
            limits: Limits { vocab: spec.vocab_size, positions: spec.max_positions, slots: slab.slots() },
            config_digest: checkpoint.map_or_else(|| config.weightless_digest(), Checkpoint::weightless_digest),
            sampler: Sampler { vocabulary, processors: Processors::default() },
            speculation: Speculation::new(0, decoder.draft_rows_max()),
            draft_model: None,
            prefetches: Vec::new(),
            decoder,
            slab,
            layout,
            windows,
        })
    }

    /// Allows drafts of up to `tokens_max` tokens.
    pub(crate) fn speculate(&mut self, tokens_max: usize, draft_model: Option<DraftModel>) {
        (self.speculation.tokens_max, self.speculation.draft_model) = (tokens_max, draft_model.is_some());
        self.draft_model = draft_model.map(Box::new);
    }

    /// Computes a step and gives the logits themselves, `[rows that have `sample`, vocab]`.
    ///
    /// # Errors
    /// As [`Engine::step`].
    pub fn logits(&mut self, step: &Step, on_layer: &mut dyn FnMut(u16)) -> Result<Vec<f32>, EngineError> {
        let step = StepInput::from(step.clone());
        let rows: Vec<Row> = step.rows.iter().map(|row| Row::new(row, true)).collect();
        self.logits_of(&rows, on_layer)
    }

    /// As [`Self::logits`], for rows whose logits the host needs.
    pub(crate) fn logits_of(&mut self, rows: &[Row], on_layer: &mut dyn FnMut(u16)) -> Result<Vec<f32>, EngineError> {
        check::step(rows, &self.layout, self.limits)?;
        let mut state = StepState { prefetches: self.prefetches.clone(), backup: None };
        let on_layer = &mut |layer| {
            on_layer(layer);
            ControlFlow::Continue(())
        };
        Ok(self.forward(rows, &mut state, on_layer)?.logits)
    }

    /// One forward pass over rows that have been checked.
    fn forward(&mut self, rows: &[Row], state: &mut StepState, on_layer: &mut OnLayer) -> Result<Output, EngineError> {
        if rows.is_empty() {
            return Ok(Output::default());
        }
        self.decoder.forward(rows, state, on_layer)?.ok_or_else(EngineError::cancelled)
    }

    /// All forward passes of a step. They change only the KV memory, so nothing else has to be undone if the step ends here.
    fn compute(
        &mut self,
        rows: &mut [StepRow],
        outputs: &mut [RowOutput],
        state: &mut StepState,
        on_layer: &mut OnLayer,
    ) -> Result<Output, EngineError> {
        check::step(&rows.iter().map(|row| Row::new(row, true)).collect::<Vec<_>>(), &self.layout, self.limits)?;
        // Scored positions are computed first, so that `on_layer` below holds for them too.
        for (row, output) in rows.iter_mut().zip(outputs) {
            output.prompt_logprobs =
                score_prompt(row, |rows| Ok(self.forward(rows, state, &mut |_| ControlFlow::Continue(()))?.logits))?;
        }
        let left = with_options(rows).filter(|(row, _)| !row.tokens.is_empty());
        let rows: Vec<Row> = left.map(|(row, options)| Row::new(row, options.is_some_and(needs_logits))).collect();
        self.forward(&rows, state, on_layer)
    }

    /// Adds the drafts that rows ask for to their outputs. A draft model that fails costs speed, not the step.
    fn draft(&mut self, rows: &[StepRow], outputs: &mut [RowOutput]) {
        let outputs = outputs.chunk_by_mut(|a, b| a.attempt == b.attempt);
        for (rows, outputs) in rows.chunk_by(|a, b| a.attempt == b.attempt).zip(outputs) {
            let request = rows[0].options.as_ref().and_then(|options| options.draft.as_ref());
            let (Some(model), Some(request)) = (&mut self.draft_model, request) else { continue };
            match model.draft(request, rows, outputs) {
                Ok(draft) => outputs[0].draft = draft,
                Err(error) => {
                    tracing::error!(%error, "the draft model failed and is not used any more");
                    self.draft_model = None;
                }
            }
        }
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
    fn execute(&mut self, mut step: StepInput, on_layer: &mut OnLayer) -> Result<StepOutput, EngineError> {
        self.sampler.processors.prune();
        let mut output = StepOutput::for_step(&step);
        step.prefetches.extend_from_slice(&self.prefetches);
        let mut state = StepState { prefetches: step.prefetches, backup: step.repeatable.then(StateBackup::default) };
        let computed = self.compute(&mut step.rows, &mut output.rows, &mut state, on_layer);
        if let (Err(_), Some(backup)) = (&computed, state.backup) {
            self.decoder.restore(backup);
        }
        self.sampler.sample(&step.rows, computed?, &mut output.rows, self.decoder.team());
        self.draft(&step.rows, &mut output.rows);
        output.device = self.decoder.device_report(&state.prefetches);
        Ok(output)
    }

    fn step(&mut self, step: &Step, on_layer: &mut dyn FnMut(u16)) -> Result<Vec<Sampled>, EngineError> {
        Ok(step_by_execute(self, step, &[], on_layer)?.0)
    }

    fn step_with(
        &mut self,
        step: &Step,
        options: &[RowOptions],
        on_layer: &mut dyn FnMut(u16),
    ) -> Result<(Vec<Sampled>, Vec<RowResult>), EngineError> {
        step_by_execute(self, step, options, on_layer)
    }

    fn speculation(&self) -> Speculation {
        self.speculation
    }

    fn masker(&self) -> Option<Masker> {
        Some(grammar::masker(self.sampler.vocabulary.clone()))
    }

    fn prefetch(&mut self, prefetches: Vec<Prefetch>) {
        self.prefetches = prefetches;
    }

    fn device_report(&mut self) -> Option<DeviceReport> {
        self.decoder.device_report(&std::mem::take(&mut self.prefetches))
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

impl Settings {
    fn layout(&self, checkpoint: &Checkpoint) -> Result<KvLayout, ModelError> {
        match self.block_tokens.is_power_of_two() {
            true => Ok(checkpoint.kv_layout(self.compute.cached_as(self.dtype), self.block_tokens)),
            false => Err(ModelError::BlockTokens(self.block_tokens)),
        }
    }
}

impl BackendChoice {
    fn load(
        self,
        checkpoint: Option<&Checkpoint>,
        spec: &ModelSpec,
        kv: (KvLayout, &Arc<KvSlab>),
        settings: Settings,
    ) -> Result<Box<dyn Forward>, ModelError> {
        let Settings { device, dtype, compute, slots, .. } = settings;
        Ok(match self {
            Self::Cpu { .. } => {
                tch::set_num_threads(i32::try_from(compute.threads.max(1)).unwrap_or(i32::MAX));
                let loader = cpu::Loader::new(checkpoint.expect("the CPU backend loads a checkpoint"), dtype, compute);
                Box::new(Decoder::load(spec, &loader, kv, |layout, slab| Ok(Cpu::new(spec, layout, slab, settings)))?)
            }
            Self::Cuda { device_blocks } => {
                let _no_grad = tch::no_grad_guard();
                let (loader, blocks) = (cuda::Loader { checkpoint, dtype, device }, device_blocks.clamp(1, slots.max(1)));
                Box::new(Decoder::load(spec, &loader, kv, |layout, slab| Cuda::new(spec, (layout, slab), settings, blocks))?)
            }
        })
    }
}
