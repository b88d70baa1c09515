//! Opens a model file as an engine with its KV memory: what a node's process does first.

mod advice;
mod head;
mod plan;
pub(crate) mod sizing;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use millrace_c10d::memory::release_cached;
use millrace_checkpoint::hub::{Files, Hub, Requirements};
use millrace_checkpoint::spec::Parallel;
use millrace_checkpoint::{Checkpoint, CheckpointError, ModelSpec, WeightFiles};
use millrace_kernels::KvSlab;
use millrace_options::{SpeculativeConfig, SpeculativeMethod, Weights};
use millrace_types::engine::Engine;
use millrace_types::layout::{KvDtype, KvLayout};
use millrace_types::message::ModelIdentity;
use tch::Device;

pub(crate) use self::head::Chosen;
use self::plan::Plan;
pub(crate) use self::plan::Wanted;
use self::sizing::Beside;
use crate::checksum::{ChecksumConfig, ChecksumEngine};
use crate::device::probe::{Probe, ProbeStep, Probed, RankCheck, is_lost};
use crate::engine::{BackendChoice, Source};
use crate::fast_paths::FastPaths;
use crate::pool_size::{DeviceSize, PoolError, Pools};
use crate::ranks::{Gathered, Topology, child_rank};
use crate::sampling::draft::DraftModel;
use crate::startup::{self, Phase};
use crate::vision::VisionEncoder;
use crate::warm_up::WarmUp;
use crate::{Compute, DeviceChoice, ModelEngine, ModelError, Settings};
use millrace_checkpoint::spec::GpuStep;
use millrace_options::PoolSize;
use millrace_types::layout::Dtype;

/// Which engine computes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum EngineKind {
    /// The model, with or without its vision encoder.
    Model { images: bool, speculative: SpeculativeConfig },
    /// Arithmetic over the KV bytes actually read; for tests of everything around the engine.
    Checksum {
        /// Time spent on each computed token.
        token_delay: Duration,
        speculative: SpeculativeConfig,
    },
}

/// Where it computes, and how its pools are sized.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Placement {
    pub(crate) device: DeviceChoice,
    /// Use the CUDA backend and its two pools on a CPU too.
    pub(crate) libtorch_decoder: bool,
    /// Those that the flags allow.
    pub(crate) paths: FastPaths,
    /// Whether they are compared with the plain path first.
    pub(crate) checks_paths: bool,
    /// Whether the caller maps pages for the CUDA backend too.
    pub(crate) pages_device_pool: bool,
    /// `None`: [`ModelOptions::slots`] blocks, unchecked, and no warm-up.
    pub(crate) sizing: Option<(PoolSize, DeviceSize, GpuStep)>,
}

/// All that the flags say about one process's engine.
pub(crate) struct Request<'a> {
    pub(crate) model: &'a ModelOptions<'a>,
    /// What is asked of the model before its weights are downloaded, and the changes to its config.
    pub(crate) requirements: Requirements,
    pub(crate) compute: Compute,
    pub(crate) placement: Placement,
    pub(crate) engine: EngineKind,
    pub(crate) wanted: Wanted,
    /// `None`: where the CUDA backend computes.
    pub(crate) async_scheduling: Option<bool>,
    pub(crate) lora: crate::lora::LoraArgs,
    /// `None` for a single rank.
    pub(crate) topology: Option<Topology>,
}

/// What to open.
#[derive(Clone, Debug)]
pub struct ModelOptions<'a> {
    /// Model directory, GGUF file or Hugging Face id.
    pub path: &'a Path,
    /// The model's public name; from the path if absent.
    pub name: Option<&'a str>,
    /// Type of weights and activations, and of KV where the operator does not say otherwise.
    pub dtype: Dtype,
    /// Tokens of one block.
    pub block_tokens: u16,
    /// Blocks of the KV memory.
    pub slots: usize,
}

/// An engine, ready.
pub struct Opened {
    /// The engine.
    pub engine: Box<dyn Engine>,
    /// Its KV memory, for the hand-over tasks.
    pub slab: Arc<KvSlab>,
    /// What the cluster compares.
    pub identity: ModelIdentity,
    /// Tokens of context.
    pub positions: usize,
}

/// Opens a model's files, after downloading them if it is named by its Hugging Face id.
pub(crate) fn checkpoint(model: &Path) -> Result<Checkpoint, ModelError> {
    checkpoint_meeting(model, &Requirements::default())
}

fn checkpoint_meeting(model: &Path, requirements: &Requirements) -> Result<Checkpoint, ModelError> {
    let hub = Hub::from_env().requiring(requirements.clone());
    startup::locate(model);
    let path = hub.resolve(model, Files::All, &|line| tracing::info!("{line}")).map_err(CheckpointError::from)?;
    startup::enter(Phase::Files);
    Ok(Checkpoint::open_with(&path, WeightFiles::Required, &requirements.overrides)?)
}

/// A pool of a stated size needs no measurement.
fn is_measured(size: PoolSize) -> bool {
    matches!(size, PoolSize::Auto | PoolSize::Unstated)
}

impl Request<'_> {
    /// Opens the model, with as many blocks as the placement chooses for the memory there is.
    ///
    /// # Errors
    /// The file is unsound or unsupported, memory is over its limits, the device cannot be used, or a rank fails.
    pub(crate) fn open(mut self) -> Result<Opened, PoolError> {
        if self.kv_dtype() == KvDtype::Fp8 && matches!(self.engine, EngineKind::Model { .. }) && !self.has_device_pool() {
            return Err(PoolError::Fp8OnCpu);
        }
        if child_rank().is_some() {
            return Err(PoolError::Ranks("this program was started as a rank, but does not call ComputeArgs::follow".into()));
        }
        let first = self.placement.device;
        let device = self.device(self.topology.as_ref().map_or(first, |topology| topology.device(first, 0)))?;
        let checkpoint = self.checkpoint(self.model.path)?;
        self.check_ranks(&checkpoint)?;
        sizing::check_kv_offload(&self, &checkpoint)?;
        plan::check_image_pixels(&self, &checkpoint)?;
        let head = self.allowed_head(&checkpoint)?;
        let plan = Plan::new(&self, &checkpoint, device, head.as_ref())?;
        if let Some((plan, (.., steps))) = plan.as_ref().zip(self.placement.sizing.as_mut()) {
            *steps = plan.step;
        }
        let schedules_async = self.async_scheduling.unwrap_or(self.has_device_pool());
        let (engine, slab): (Box<dyn Engine>, _) = match &self.engine {
            EngineKind::Model { speculative, .. } => {
                if let Some(note) = checkpoint.repacking_note().filter(|_| self.compute.weights == Weights::Kept) {
                    tracing::info!("{note}");
                }
                let declared = self.lora.declared(&checkpoint, &sizing::rank_specs(&self, &checkpoint)?[0])?;
                let (mut engine, draft_model) = self.load(&checkpoint, device, head, plan.as_ref())?;
                engine.speculate(speculative, draft_model);
                if let Some((.., steps)) = self.placement.sizing {
                    engine.allow_draft_rows(steps.rows);
                }
                engine.schedules_async = schedules_async;
                engine.weight_format = Some(self.weight_format(&checkpoint));
                engine.offer_adapters(&self.lora, declared);
                let slab = engine.slab().clone();
                (Box::new(engine), slab)
            }
            EngineKind::Checksum { token_delay, speculative } => {
                let (mut engine, slab) = self.mock(&checkpoint, *token_delay)?;
                engine.speculate(speculative);
                engine.schedules_async = schedules_async;
                (Box::new(engine), slab)
            }
        };
        let name = self.model.name.map_or_else(|| checkpoint.default_name(), str::to_owned);
        startup::enter(Phase::Hash);
        let identity = checkpoint.identity(&name, self.kv_dtype(), self.model.block_tokens);
        startup::enter(Phase::Storage);
        Ok(Opened { engine, slab, identity, positions: checkpoint.spec().max_positions })
    }

    /// See [`millrace_types::engine::EngineInfo::weight_format`]. A `--weights` that changes no weight is left out.
    fn weight_format(&self, checkpoint: &Checkpoint) -> String {
        let activations = match self.model.dtype {
            Dtype::Bf16 => "bf16",
            Dtype::F32 => "f32",
        };
        let converts = crate::cpu::converts_weights(checkpoint, self.compute.weights, self.model.dtype);
        let weights = match self.compute.weights {
            Weights::Bf16 if converts => "bf16",
            Weights::Q8_0 if converts => "q8_0",
            Weights::Kept | Weights::Bf16 | Weights::Q8_0 => "file",
        };
        format!("{activations}-{weights}")
    }

    /// Opens a rank's device.
    pub(crate) fn device(&self, choice: DeviceChoice) -> Result<Device, ModelError> {
        startup::enter(Phase::Device);
        let device = choice.open()?;
        crate::device::check_mock_driver(device, self.placement.paths)?;
        Ok(device)
    }

    /// Checks the fast paths of the rank with this `spec`, and its largest step. `None` on a CPU.
    pub(crate) fn probe(
        &self,
        checkpoint: &Checkpoint,
        spec: &ModelSpec,
        device: Device,
        step: Option<ProbeStep>,
    ) -> Result<Option<Probed>, PoolError> {
        tch::set_num_threads(i32::try_from(self.compute.threads.max(1)).unwrap_or(i32::MAX));
        let probe = Probe { checkpoint, spec, settings: self.settings(device, 0) };
        probe.run(self.placement.paths, self.placement.checks_paths, step)
    }

    /// Opens the served model from `path`.
    pub(crate) fn checkpoint(&self, path: &Path) -> Result<Checkpoint, ModelError> {
        let checkpoint = checkpoint_meeting(path, &self.requirements)?;
        self.requirements.check_bundled_adapter(&checkpoint)?;
        Ok(checkpoint)
    }

    /// Refuses a split that the model or the hosts do not allow.
    pub(crate) fn check_ranks(&self, checkpoint: &Checkpoint) -> Result<(), PoolError> {
        let Some(topology) = &self.topology else { return Ok(()) };
        if let EngineKind::Checksum { .. } = self.engine {
            return Err(PoolError::Ranks("--checksum-engine runs on one rank only".into()));
        }
        topology.check().map_err(PoolError::Ranks)?;
        // A collective adds three or more parts in an order that depends on their place in the batch.
        if self.compute.batch_invariant && topology.parallel.data > 2 {
            return Err(PoolError::Ranks("--batch-invariant allows a --data-parallel-size of at most 2".into()));
        }
        Ok(checkpoint.spec().check_parallel(topology.parallel)?)
    }

    /// Whether the CUDA backend computes, with a pool on its device beside the host's.
    pub(crate) fn has_device_pool(&self) -> bool {
        let Placement { device, libtorch_decoder, .. } = self.placement;
        (device != DeviceChoice::Cpu || libtorch_decoder) && matches!(self.engine, EngineKind::Model { .. })
    }

    fn parallel(&self) -> Parallel {
        self.topology.as_ref().map_or(Parallel::SINGLE, |topology| topology.parallel)
    }

    /// The tokens of the largest step; 0 if the caller has named none.
    fn step_tokens(&self) -> usize {
        self.placement.sizing.map_or(0, |(.., steps)| steps.tokens)
    }

    fn draft_checkpoint(&self) -> Result<Option<Checkpoint>, ModelError> {
        let EngineKind::Model { speculative, .. } = &self.engine else { return Ok(None) };
        let has_draft_model = speculative.method == SpeculativeMethod::DraftModel && speculative.tokens_max > 0;
        let path = speculative.model.as_deref().filter(|_| has_draft_model);
        path.map(checkpoint).transpose()
    }

    pub(crate) fn kv_dtype(&self) -> KvDtype {
        self.compute.cached_as(self.model.dtype)
    }

    pub(crate) fn layout(&self, checkpoint: &Checkpoint) -> KvLayout {
        checkpoint.kv_layout(self.kv_dtype(), self.model.block_tokens)
    }

    pub(crate) fn settings(&self, device: Device, slots: usize) -> Settings {
        Settings { device, dtype: self.model.dtype, slots, block_tokens: self.model.block_tokens, compute: self.compute }
    }

    pub(crate) fn backend(&self, device_blocks: usize, paths: FastPaths) -> BackendChoice {
        match self.has_device_pool() {
            true => BackendChoice::Cuda { device_blocks, paths },
            false => BackendChoice::Cpu { cascade: paths.cascade },
        }
    }

    /// Tries the devices, sizes the pools, and starts the engine.
    fn load(
        &self,
        checkpoint: &Checkpoint,
        device: Device,
        head: Option<Chosen>,
        plan: Option<&Plan>,
    ) -> Result<(ModelEngine, Option<DraftModel>), PoolError> {
        let gathered = self.topology.as_ref().map(|topology| Gathered::new(self, topology, checkpoint, device));
        let (gathered, spec) = (gathered.transpose().map_err(PoolError::Ranks)?, checkpoint.spec());
        let step = self.placement.sizing.map(|(size, _, steps)| ProbeStep {
            tokens: steps.tokens as u32,
            rows: steps.rows as u32,
            is_measured: is_measured(size),
        });
        let probed = match &gathered {
            Some(ranks) => ranks.probe(step).map_err(PoolError::Ranks)?,
            None => self.probe(checkpoint, &spec, device, step)?.into_iter().collect(),
        };
        let paths = Probed::common_paths(&probed, self.placement.paths).checked(self.placement.checks_paths && !probed.is_empty());
        startup::enter(Phase::Load);
        // Before the KV pool, which is sized from the memory that it leaves.
        let load = |draft: Checkpoint| DraftModel::load(&draft, checkpoint, self.settings(device, 0), paths);
        let draft_model = self.draft_checkpoint()?.map(load).transpose()?;
        let gpus: Vec<_> = probed.iter().filter_map(|rank| rank.gpu).collect();
        let image_pixels = plan.map_or(self.wanted.image_pixels, |plan| plan.fit.limits.image_pixels);
        let vision = match self.engine {
            EngineKind::Model { images: true, .. } => VisionEncoder::load(checkpoint, self.settings(device, 0), image_pixels),
            _ => VisionEncoder::absent("it runs with --language-model-only"),
        };
        let draft_model_bytes = draft_model.as_ref().map_or(0, |model| model.bytes);
        let other_bytes = draft_model_bytes + vision.bytes;
        let mut head = head.filter(|_| plan.is_none_or(|plan| !plan.fit.limits.drops_head));
        let measured =
            plan.map(|plan| plan.measured(self, checkpoint, (&gpus, paths), (head.as_ref(), draft_model_bytes))).transpose()?;
        let size = |head: Option<&Chosen>| {
            let devices = measured.as_ref().map_or_else(Vec::new, |measured| measured.budgets(head.is_some()));
            sizing::pools(self, checkpoint, &devices, Beside::of(other_bytes, head))
        };
        head = head.map(|head| self.affordable(head, size)).transpose()?.flatten();
        // The ranks of a data-parallel group run a head's passes together.
        if !gathered.as_ref().map_or(Ok(true), |ranks| ranks.holds_for_group(head.is_some())).map_err(PoolError::Ranks)? {
            head = None;
        }
        let may_retry = gathered.is_none() && head.is_some() && self.has_automatic_head();
        let start = |gathered, head: Option<&Chosen>| {
            let pools = size(head).map_err(|error| advice::with_flags(error, self, checkpoint, plan))?;
            let (engine, locked) = self.start_within_lock_limit(checkpoint, gathered, (device, pools, paths), head)?;
            Ok::<_, PoolError>((engine, locked, locked != pools))
        };
        let (mut engine, pools, is_shrunk) = match start(gathered, head.as_ref()) {
            Err(error) if may_retry && !is_lost(device, paths) => {
                tracing::warn!(%error, "the model did not start with its MTP head; trying without it");
                head = None;
                release_cached(device).map_err(ModelError::from)?;
                start(None, None)?
            }
            started => started?,
        };
        let beside = Beside::of(other_bytes, head.as_ref()).without(vision.activation_bytes);
        engine.take_images(vision.within(sizing::beside_pool(self, checkpoint, beside, pools.host)?));
        engine.gpu = Probed::details(&probed, &engine.used());
        engine.memory_limits = plan.map(Plan::memory_limits).unwrap_or_default();
        engine.memory_limits.image_pixels_max = image_pixels.unwrap_or(0);
        engine.memory_limits.context_flags = advice::context_flags(self, checkpoint, plan, (pools, head.as_ref()))?;
        engine.warnings.extend(plan.and_then(advice::lowered_limits));
        if is_shrunk {
            engine.warnings.push(advice::lock_limit(self, checkpoint, pools));
        } else {
            engine.warnings.extend(advice::small_host_pool(self, checkpoint, pools, head.as_ref()));
        }
        engine.warnings.extend(Probed::warning(&probed));
        engine.warnings.extend(Probed::unequal_paths(&probed, self.parallel().tensor));
        engine.warnings.extend(crate::cuda::missing_kernels(self.placement.paths, device, checkpoint.spec().is_sparse()));
        engine.warnings.iter().for_each(|(what, cure)| tracing::warn!("{what}; {cure}"));
        engine.await_group().map_err(|error| PoolError::Ranks(error.0))?;
        Ok((engine, draft_model))
    }

    /// As [`Self::start`], with smaller pools for as long as the driver refuses to page-lock them. Only a single rank tries again,
    /// because a failure ends all ranks.
    fn start_within_lock_limit(
        &self,
        checkpoint: &Checkpoint,
        mut gathered: Option<Gathered<'_>>,
        (device, mut pools, paths): (Device, Pools, FastPaths),
        head: Option<&Chosen>,
    ) -> Result<(ModelEngine, Pools), PoolError> {
        let has_ranks = gathered.is_some();
        loop {
            let error = match self.start(checkpoint, gathered.take(), (device, pools, paths), head) {
                Ok(engine) => return Ok((engine, pools)),
                Err(error) => error,
            };
            match sizing::within_lock_limit(self, checkpoint, pools, &error) {
                Some(smaller) if !has_ranks => pools = smaller,
                _ => return Err(error),
            }
            tracing::info!(host_blocks = pools.host, "the driver refused to page-lock the host KV pool; trying a smaller one");
            release_cached(device).map_err(ModelError::from)?;
        }
    }

    /// Loads the weights on all ranks, and warms a device up.
    fn start(
        &self,
        checkpoint: &Checkpoint,
        gathered: Option<Gathered<'_>>,
        (device, pools, paths): (Device, Pools, FastPaths),
        head: Option<&Chosen>,
    ) -> Result<ModelEngine, PoolError> {
        let (spec, settings, backend) = (checkpoint.spec(), self.settings(device, pools.host), self.backend(pools.device, paths));
        startup::enter(Phase::Load);
        let mut engine = match gathered {
            Some(ranks) => ModelEngine::on_ranks(checkpoint, &spec, ranks.load(pools, paths, head).map_err(PoolError::Ranks)?)?,
            None => ModelEngine::paged(Source::Checkpoint(checkpoint), &spec, (settings, pools.extra_pages), backend)?,
        };
        engine.tap(head.map_or(&[][..], |chosen| &chosen.head.spec.taps), device)?;
        if let Some(Chosen { head, layout, parts, .. }) = head {
            engine.add_head((head, &parts[0].spec, *layout), settings, backend)?;
        }
        release_cached(device).map_err(ModelError::from)?;
        if let Some((size, _, limits)) = self.placement.sizing.filter(|_| self.has_device_pool()) {
            // Emulated kernels are slow, so the mock driver takes a GPU's whole start only with a pool of the default size.
            let captures = device.is_cuda() || paths.driver_of(device).is_some() && is_measured(size);
            let warm_up = WarmUp { device, paths, limits, blocks: pools.device, positions: spec.max_positions, captures };
            if let Some(error) = warm_up.run(&mut engine)? {
                tracing::warn!(%error, "prompts near the longest context will fail; lower --step-tokens or the KV pool's size");
            }
            let (has_driver, schedules_async) = (paths.driver_of(device).is_some(), self.async_scheduling != Some(false));
            let check = RankCheck { spec: &spec, paths, has_driver, schedules_async, blocks: pools.device, rows: limits.rows };
            check.run(&mut engine).map_err(|error| PoolError::Ranks(format!("checking decode steps across ranks: {}", error.0)))?;
        }
        Ok(engine)
    }

    fn mock(&self, checkpoint: &Checkpoint, token_delay: Duration) -> Result<(ChecksumEngine, Arc<KvSlab>), PoolError> {
        let (Pools { host: slots, extra_pages, .. }, spec) =
            (sizing::pools(self, checkpoint, &[], Beside::default())?, checkpoint.spec());
        let (layout, vocab) = (self.layout(checkpoint), spec.vocab_size as u32);
        let config = ChecksumConfig { layout, vocab, max_positions: spec.max_positions, token_delay };
        let shape = crate::pool_size::slab_shape(&spec, layout, slots, extra_pages);
        let (mut engine, slab) =
            ChecksumEngine::over(config, shape, spec.kv_windows_or_states(layout)).map_err(ModelError::from)?;
        engine.config_digest = Some(checkpoint.weightless_digest());
        engine.sampling_defaults = checkpoint.generation().to_json();
        engine.tokenizer_content = checkpoint.text.as_ref().and_then(millrace_checkpoint::TextCodec::content_digest);
        engine.tokenizer_parts = checkpoint.text.as_ref().map(millrace_checkpoint::TextCodec::tokenizer_parts);
        Ok((engine, slab))
    }
}
