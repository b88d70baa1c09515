//! The engine: checks a step, has the decoder compute it, and samples the tokens.

mod confirm;
mod group;
mod head;
mod launch;
mod passes;
mod pooling;
mod scoring;
#[cfg(test)]
mod section_tests;

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use millrace_checkpoint::spec::PageMap;
use millrace_checkpoint::{Checkpoint, CheckpointError, ModelConfig, ModelSpec};
use millrace_kernels::{KvSlab, heap};
use millrace_types::device::DeviceReport;
use millrace_types::engine::{
    AdapterCache, AdapterLoader, Engine, EngineError, EngineInfo, FailureHandler, ImageEncoder, LateMasks, MemoryLimits, OnLayer,
    RankGroup, RowOptions, RowOutput, StepInput, StepOutput, StepRow,
};
use millrace_types::layout::{KvDtype, KvLayout, Windows};
use millrace_types::message::{Adapter, GpuDetails};
use millrace_types::speculate::Speculation;
use tch::Device;

use self::head::Head;
use self::passes::Passes;
use self::pooling::FinalNorm;
use crate::backend::{Row, recurrent};
use crate::check::{self, Limits};
use crate::cpu::{self, Cpu};
use crate::cuda::{self, Cuda, CudaSetup};
use crate::fast_paths::{FastPath, FastPaths};
use crate::forward::{Decoder, Forward, StateBackup, StepState};
use crate::lora::{LoraArgs, RankLoader};
use crate::pool_size::slab_shape;
use crate::ranks::Leader;
use crate::sampler::Output;
use crate::sampling::draft::DraftModel;
use crate::sampling::grammar;
use crate::sampling::options::{Sampler, StepEdits, with_options};
use crate::sampling::processors::{Processors, Vocabulary};
use crate::vision::VisionEncoder;
use crate::{Compute, ModelError};
use millrace_types::layout::Dtype;

/// A model with its KV memory.
pub struct ModelEngine {
    decoder: Passes,
    slab: Arc<KvSlab>,
    layout: KvLayout,
    pub(crate) windows: Option<Windows>,
    pages: PageMap,
    is_recurrent: bool,
    limits: Limits,
    config_digest: [u8; 32],
    sampling_defaults: String,
    sampler: Sampler,
    pub(crate) speculation: Speculation,
    pub(crate) gpu: Option<GpuDetails>,
    pub(crate) warnings: Vec<(String, String)>,
    pub(crate) memory_limits: MemoryLimits,
    pub(crate) schedules_async: bool,
    pub(crate) weight_format: Option<String>,
    draft_model: Option<Box<DraftModel>>,
    head: Option<Box<Head>>,
    image_encoder: Option<ImageEncoder>,
    /// Loads an adapter on every rank. This and the next two are `None` with random weights.
    adapter_loader: Option<Arc<dyn AdapterLoader>>,
    adapters: Option<AdapterCache>,
    final_norm: Option<FinalNorm>,
    has_lm_head: bool,
    /// Steps between [`Engine::submit`] and [`Engine::collect`], oldest first, each with its pass unless it has only scored prompts.
    in_flight: VecDeque<(OpenStep, Option<u64>)>,
    /// A launched step after those, until [`Engine::give_masks`].
    unmasked: Option<OpenStep>,
}

/// A step whose tokens are not sampled yet.
struct OpenStep {
    rows: Vec<StepRow>,
    output: StepOutput,
    state: StepState,
    /// Empty until its prompts are scored.
    edits: StepEdits,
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

/// Which backend computes.
#[derive(Clone, Copy)]
pub(crate) enum BackendChoice {
    Cpu {
        cascade: bool,
    },
    /// The device has the memory of so many of the host's blocks.
    Cuda {
        device_blocks: usize,
        paths: FastPaths,
    },
}

impl ModelEngine {
    /// Loads the weights, and makes the KV memory: on a CUDA device one more there.
    ///
    /// # Errors
    /// [`ModelError`] when the model file is unsound, settings do not fit one another, the layout or the device, or memory is over its limits.
    pub fn load(checkpoint: &Checkpoint, settings: Settings) -> Result<Self, ModelError> {
        let backend = match settings.device.is_cuda() {
            true => BackendChoice::cuda(settings.slots),
            false => BackendChoice::CPU,
        };
        Self::new(Source::Checkpoint(checkpoint), &checkpoint.spec(), settings, backend)
    }

    /// As [`Self::load`], with the CUDA backend on any device; on the CPU that is slow, and for tests. The device holds `device_blocks`
    /// of the `settings.slots` blocks in host memory, and no step may need more.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn with_cuda_backend(checkpoint: &Checkpoint, settings: Settings, device_blocks: usize) -> Result<Self, ModelError> {
        Self::new(Source::Checkpoint(checkpoint), &checkpoint.spec(), settings, BackendChoice::cuda(device_blocks))
    }

    /// The CUDA backend with random weights that are made on the device: for measurements.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn random(config: &ModelConfig, layout: KvLayout, settings: Settings) -> Result<Self, ModelError> {
        let (spec, backend) = (ModelSpec::new(config), BackendChoice::cuda(settings.slots));
        Self::new(Source::Random(config, layout), &spec, settings, backend)
    }

    /// Every block has all its pages.
    pub(crate) fn new(
        source: Source<'_>,
        spec: &ModelSpec,
        settings: Settings,
        backend: BackendChoice,
    ) -> Result<Self, ModelError> {
        Self::paged(source, spec, (settings, None), backend)
    }

    /// See [`slab_shape`] for `extra_pages`.
    pub(crate) fn paged(
        source: Source<'_>,
        spec: &ModelSpec,
        (settings, extra_pages): (Settings, Option<usize>),
        backend: BackendChoice,
    ) -> Result<Self, ModelError> {
        match backend {
            BackendChoice::Cpu { .. } => settings.compute.check(settings.dtype)?,
            BackendChoice::Cuda { .. } => cuda::refuse(&settings)?,
        }
        let (checkpoint, layout) = match source {
            Source::Checkpoint(checkpoint) => (Some(checkpoint), settings.layout(checkpoint)?),
            Source::Random(_, layout) => (None, layout),
        };
        if matches!(backend, BackendChoice::Cpu { .. }) && layout.dtype == KvDtype::Fp8 {
            let file = checkpoint.map(|checkpoint| checkpoint.path().to_owned()).unwrap_or_default();
            return Err(CheckpointError::Malformed { file, field: "KV dtype".into(), reason: "fp8 needs a GPU".into() }.into());
        }
        // Logits of each step, some megabytes.
        heap::keep_freed();
        let slab = KvSlab::of(slab_shape(spec, layout, settings.slots, extra_pages))?;
        let decoder = backend.load(checkpoint, spec, (layout, &slab), settings)?;
        Self::over(Passes::Alone(decoder), source, spec, (layout, slab))
    }

    /// The engine of rank 0, whose ranks have loaded.
    pub(crate) fn on_ranks(checkpoint: &Checkpoint, spec: &ModelSpec, leader: Leader) -> Result<Self, ModelError> {
        let (kv, warnings) = ((leader.layout, leader.slab.clone()), leader.warnings().to_vec());
        Ok(Self { warnings, ..Self::over(Passes::Ranks(Box::new(leader)), Source::Checkpoint(checkpoint), spec, kv)? })
    }

    fn over(
        decoder: Passes,
        source: Source<'_>,
        spec: &ModelSpec,
        (layout, slab): (KvLayout, Arc<KvSlab>),
    ) -> Result<Self, ModelError> {
        let (checkpoint, config) = match source {
            Source::Checkpoint(checkpoint) => (Some(checkpoint), &checkpoint.config),
            Source::Random(config, _) => (None, config),
        };
        // The recurrent layers may all be on other ranks.
        let draft_rows_max = if recurrent::allows_drafts(spec) { decoder.own().draft_rows_max() } else { 0 };
        let vocabulary = Vocabulary {
            grammars: checkpoint.and_then(Checkpoint::grammars),
            text: checkpoint.and_then(|checkpoint| checkpoint.text.clone()),
            eos: checkpoint.map_or_else(|| config.eos.clone(), Checkpoint::chat_end_tokens),
        };
        let adapter_loader = checkpoint.map(|checkpoint| match &decoder {
            Passes::Alone(own) => Arc::new(RankLoader { base: checkpoint.lora_base(spec), store: own.adapters() }),
            Passes::Ranks(leader) => leader.adapter_loader(),
        });
        Ok(Self {
            adapters: adapter_loader.clone().map(|loader| LoraArgs::default().cache(Vec::new(), loader)),
            adapter_loader,
            final_norm: checkpoint.map(|checkpoint| FinalNorm::load(checkpoint, spec)).transpose()?,
            has_lm_head: checkpoint.is_none_or(Checkpoint::has_lm_head),
            limits: Limits { vocab: spec.vocab_size, positions: spec.max_positions, slots: slab.slots() },
            config_digest: checkpoint.map_or_else(|| config.weightless_digest(), Checkpoint::weightless_digest),
            sampling_defaults: checkpoint.map(|checkpoint| checkpoint.generation().to_json()).unwrap_or_default(),
            sampler: Sampler { vocabulary, processors: Processors::default() },
            speculation: Speculation::new(0, draft_rows_max),
            weight_format: None,
            draft_model: None,
            head: None,
            image_encoder: None,
            gpu: None,
            warnings: Vec::new(),
            memory_limits: MemoryLimits::default(),
            schedules_async: false,
            in_flight: VecDeque::new(),
            unmasked: None,
            windows: if slab.whole_slots() < slab.slots() { spec.kv_windows_or_states(layout) } else { spec.kv_windows(layout) },
            pages: spec.page_map(layout),
            is_recurrent: recurrent::is_recurrent(spec),
            decoder,
            slab,
            layout,
        })
    }

    /// Sets the limits of its adapter cache, and the adapters that the node declares.
    pub(crate) fn offer_adapters(&mut self, args: &LoraArgs, declared: Vec<Adapter>) {
        self.adapters = self.adapter_loader.clone().map(|loader| args.cache(declared, loader));
    }

    /// Allows drafts as `config` says.
    pub(crate) fn speculate(&mut self, config: &millrace_options::SpeculativeConfig, draft_model: Option<DraftModel>) {
        self.speculation.policy = config.policy;
        (self.speculation.tokens_max, self.speculation.draft_model) = (config.tokens_max, draft_model.is_some());
        self.draft_model = draft_model.map(Box::new);
    }

    /// Lets a step with drafts have so many rows. Recurrent layers keep draft tokens' inputs in a buffer that does not grow.
    pub(crate) fn allow_draft_rows(&mut self, rows: usize) {
        if !self.is_recurrent && self.speculation.rows_max > 0 {
            self.speculation.rows_max = self.speculation.rows_max.max(rows);
        }
    }

    pub(crate) fn take_images(&mut self, encoder: VisionEncoder) {
        self.image_encoder = encoder.is_loaded().then(|| encoder.into_encoder());
    }

    /// Computes a step and gives the logits themselves, `[rows that have `sample`, vocab]`.
    ///
    /// # Errors
    /// As [`Engine::execute`].
    pub fn logits(&mut self, step: &StepInput, on_layer: &mut dyn FnMut(u16)) -> Result<Vec<f32>, EngineError> {
        let rows: Vec<Row> = step.rows.iter().map(|row| Row::new(row, true)).collect();
        self.logits_in(&rows, StepState { prefetches: step.prefetches.clone(), backup: None }, on_layer)
    }

    /// As [`Self::logits`], for rows whose logits the host needs.
    pub(crate) fn logits_of(&mut self, rows: &[Row], on_layer: &mut dyn FnMut(u16)) -> Result<Vec<f32>, EngineError> {
        self.logits_in(rows, StepState { prefetches: Vec::new(), backup: None }, on_layer)
    }

    fn logits_in(&mut self, rows: &[Row], mut state: StepState, on_layer: &mut dyn FnMut(u16)) -> Result<Vec<f32>, EngineError> {
        check::step(rows, &self.layout, self.limits)?;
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
        self.await_turn(rows)?;
        self.decoder.forward(rows, state, on_layer)
    }

    /// A pass before a step's main one. Gives its pooled states.
    fn side_pass(&mut self, rows: &[Row], state: &mut StepState) -> Result<Vec<f32>, EngineError> {
        let output = self.forward(rows, state, &mut |_| ControlFlow::Continue(()))?;
        self.extend_head(rows);
        Ok(output.logits)
    }

    fn open_step(&mut self, mut step: StepInput) -> OpenStep {
        self.sampler.processors.prune();
        // A step is undone from the host's copy of its states.
        step.rows.iter_mut().for_each(|row| row.defers_state &= !step.repeatable);
        let output = StepOutput::for_step(&step);
        let state = StepState { prefetches: step.prefetches, backup: step.repeatable.then(StateBackup::default) };
        OpenStep { rows: step.rows, output, state, edits: StepEdits::default() }
    }

    /// Comes before a step's main pass.
    fn prepare_sampling(&mut self, step: &mut OpenStep) {
        step.edits = self.sampler.prepare(&step.rows, step.state.backup.is_some(), self.decoder.own().team());
    }

    /// Samples and drafts, or undoes a repeatable step that has failed.
    fn close_step(&mut self, step: OpenStep, computed: Result<Output, EngineError>) -> Result<StepOutput, EngineError> {
        let OpenStep { rows, mut output, state, edits } = step;
        let computed = match computed {
            Ok(computed) => computed,
            Err(error) => {
                state.backup.into_iter().for_each(|backup| self.decoder.restore(backup));
                self.sampler.undo(edits);
                return Err(error);
            }
        };
        self.sampler.sample((&rows, &edits), computed, &mut output.rows, self.decoder.own().team());
        self.confirm_drafts(&rows, &output.rows)?;
        self.draft(&rows, &mut output.rows);
        output.device = self.decoder.device_report(&state.prefetches);
        Ok(output)
    }

    /// Adds the drafts that rows ask for to their outputs. A draft model that fails costs speed, not the step.
    fn draft(&mut self, rows: &[StepRow], outputs: &mut [RowOutput]) {
        self.draft_with_head(rows, outputs);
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

    fn pipeline_depth(&self) -> usize {
        self.decoder.ranks().map_or(1, |ranks| ranks.pipeline.into())
    }

    fn group(&self) -> Option<Arc<dyn RankGroup>> {
        if let Passes::Ranks(leader) = &self.decoder { leader.group() } else { None }
    }

    /// Why it captures no more CUDA graphs.
    pub(crate) fn graph_fault(&self) -> Option<String> {
        let across_ranks = if let Passes::Ranks(leader) = &self.decoder { leader.graph_fault.clone() } else { None };
        across_ranks.or_else(|| self.decoder.own().graph_fault().map(str::to_owned))
    }

    /// The fast paths that this process takes.
    pub(crate) fn used(&self) -> crate::fast_paths::Used {
        self.decoder.own().used()
    }

    /// Bytes of weights that a decode step of one row reads.
    #[must_use]
    pub fn weight_bytes(&self) -> usize {
        self.decoder.own().weight_bytes()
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
    fn info(&self) -> EngineInfo {
        let text = self.sampler.vocabulary.text.as_ref();
        let ranks = self.decoder.ranks();
        // The other ranks may be one layer further than the one that waits in `on_layer`.
        let layers_ahead = if ranks.is_some() { 2 } else { 1 };

        EngineInfo {
            pipeline_depth: self.pipeline_depth(),
            schedules_async: self.schedules_async,
            // A recurrent state cannot take a token twice.
            takes_late_masks: !self.is_recurrent && self.launches_steps(),
            speculation: self.speculation,
            memory_limits: self.memory_limits.clone(),
            reads_by_layer: self.decoder.reads_by_layer(),
            layer_pages_max: self.pages.layer_pages_max() as u16 * layers_ahead,
            windows: self.windows.clone(),
            has_mixed_pages: !self.pages.is_plain(),
            head_kv: self.head.as_deref().map(Head::kv),
            weight_format: self.weight_format.clone(),
            masker: Some(grammar::masker(self.sampler.vocabulary.clone())),
            adapters: self.adapters.clone(),
            image_encoder: self.image_encoder.clone(),
            group: self.group(),
            ranks,
            warnings: self.warnings.clone(),
            tokenizer_content: text.and_then(|text| text.content_digest()),
            tokenizer_parts: text.map(|text| text.tokenizer_parts()),
            config_digest: Some(self.config_digest),
            sampling_defaults: self.sampling_defaults.clone(),
        }
    }

    fn execute(&mut self, step: StepInput, on_layer: &mut OnLayer) -> Result<StepOutput, EngineError> {
        let mut step = self.open_step(step);
        let computed = self.score(&mut step).and_then(|()| self.pool(&mut step)).and_then(|()| {
            self.prepare_sampling(&mut step);
            self.forward(&main_pass(&step.rows, &step.edits), &mut step.state, on_layer)
        });
        self.close_step(step, computed).inspect(|_| self.report_head(on_layer))
    }

    fn give_masks(&mut self, masks: &LateMasks) -> Result<(), EngineError> {
        self.sample_with(masks)
    }

    fn can_launch(&self, step: &StepInput) -> bool {
        self.is_launchable(step)
    }

    fn settle(&mut self) -> Result<(), EngineError> {
        Ok(self.decoder.launcher().map_or(Ok(()), |launcher| launcher.settle())?)
    }

    fn submit(&mut self, step: StepInput) -> Result<(), EngineError> {
        if self.pipeline_depth() == 1 {
            return self.launch(step);
        }
        let mut step = self.open_step(step);
        self.score(&mut step)?;
        self.pool(&mut step)?;
        self.prepare_sampling(&mut step);
        let (rows, leader) = (main_pass(&step.rows, &step.edits), self.decoder.leader().expect("only a pipeline is submitted to"));
        let pass =
            (!rows.is_empty()).then(|| leader.start(&rows, &mut step.state, &mut |_| ControlFlow::Continue(()))).transpose()?;
        drop(rows);
        self.in_flight.push_back((step, pass));
        Ok(())
    }

    fn collect(&mut self, on_layer: &mut OnLayer) -> Result<StepOutput, EngineError> {
        let (step, pass) = self.in_flight.pop_front().expect("a step is collected after it was submitted");
        let computed = match pass.zip(self.decoder.leader()) {
            Some((pass, leader)) => leader.finish(pass, &main_pass(&step.rows, &step.edits), on_layer),
            None => self.launched_output(),
        };
        self.close_step(step, computed).inspect(|_| self.report_head(on_layer))
    }

    fn device_report(&mut self) -> Option<DeviceReport> {
        self.decoder.device_report(&[])
    }

    fn is_lost(&self) -> bool {
        self.decoder.is_lost()
    }

    fn set_failure_handler(&mut self, handler: FailureHandler) {
        crate::startup::end();
        if let Some(leader) = self.decoder.leader() {
            leader.begin_serving(handler);
        }
    }

    fn join_round(&mut self) -> Result<(), EngineError> {
        if self.is_awaited() { self.idle_round().map(drop) } else { Ok(()) }
    }

    fn gpu(&self) -> Option<GpuDetails> {
        let mut gpu = self.gpu.clone()?;
        let of_draft_model = || Some(format!("the draft model: {}", self.draft_model.as_ref()?.engine.graph_fault()?));
        gpu.failed.extend(
            self.graph_fault()
                .or_else(of_draft_model)
                .or_else(|| self.head.as_ref()?.graph_fault())
                .map(|fault| (FastPath::Graphs.to_string(), fault)),
        );
        Some(gpu)
    }
}

/// What is left of a step's rows once their prompts are scored.
fn main_pass<'a>(rows: &'a [StepRow], edits: &'a StepEdits) -> Vec<Row<'a>> {
    let left = with_options(rows).enumerate().filter(|(_, (row, _))| !row.tokens.is_empty());
    // A draft row has its adapter from the sequence's first row.
    let adapter = |options: &RowOptions| Some(options.options.adapter.as_ref()?.digest);
    left.map(|(index, (row, options))| Row { adapter: options.and_then(adapter), ..Row::new(row, false) }.edited(edits.of(index)))
        .flat_map(Row::split_at_images)
        .fold(Vec::new(), confirm::push_marked)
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
    pub(crate) const CPU: Self = Self::Cpu { cascade: true };

    /// The CUDA backend with all of its fast paths.
    pub(crate) const fn cuda(device_blocks: usize) -> Self {
        Self::Cuda { device_blocks, paths: FastPaths::ALL }
    }

    fn load(
        self,
        checkpoint: Option<&Checkpoint>,
        spec: &ModelSpec,
        kv: (KvLayout, &Arc<KvSlab>),
        settings: Settings,
    ) -> Result<Box<dyn Forward>, ModelError> {
        let Settings { device, dtype, compute, slots, .. } = settings;
        Ok(match self {
            Self::Cpu { cascade } => {
                tch::set_num_threads(i32::try_from(compute.threads.max(1)).unwrap_or(i32::MAX));
                let loader = cpu::Loader::new(checkpoint.expect("the CPU backend loads a checkpoint"), dtype, compute);
                let open = |layout, slab: &Arc<KvSlab>| Ok(Cpu::new(spec, layout, slab, settings).with_cascade_attention(cascade));
                Box::new(Decoder::load(spec, &loader, kv, open)?)
            }
            Self::Cuda { device_blocks, paths } => {
                let _no_grad = tch::no_grad_guard();
                let (loader, blocks) = (cuda::Loader { checkpoint, dtype, device, paths }, device_blocks.clamp(1, slots.max(1)));
                Box::new(Decoder::load(spec, &loader, kv, |layout, slab| {
                    Cuda::new(spec, CudaSetup { layout, slab, settings, blocks, paths })
                })?)
            }
        })
    }
}
