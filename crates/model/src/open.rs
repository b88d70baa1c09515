//! Opens a model file as an engine with its KV memory: what a node's process does first.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use millrace_checkpoint::hub::{self, Files};
use millrace_checkpoint::{Checkpoint, CheckpointError};
use millrace_core::engine::Engine;
use millrace_core::message::ModelIdentity;
use millrace_kernels::{KvSlab, cuda};

use crate::checksum::{ChecksumConfig, ChecksumEngine};
use crate::engine::{BackendChoice, Source};
use crate::pool_size::{Budget, DeviceBudget, DeviceSize, Needs, PoolError, PoolSize, Pools, StepLimits};
use crate::sampling::draft::DraftModel;
use crate::warm_up::warm_up;
use crate::{Compute, DeviceChoice, Dtype, ModelEngine, ModelError, Settings, cpu};

/// Which engine computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EngineKind<'a> {
    /// The model, with drafts of at most so many tokens.
    Model { draft_tokens: usize, draft_model: Option<&'a Path> },
    /// Arithmetic over the KV bytes actually read; for tests of everything around the engine.
    Checksum {
        /// Time spent on each computed token.
        token_delay: Duration,
    },
}

/// Where it computes, and how its pools are sized.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Placement {
    pub(crate) device: DeviceChoice,
    /// Use the CUDA backend and its two pools on a CPU too.
    pub(crate) libtorch_decoder: bool,
    /// `None`: [`ModelOptions::slots`] blocks, unchecked, and no warm-up.
    pub(crate) sizing: Option<(PoolSize, DeviceSize, StepLimits)>,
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
    let path = hub::resolve(model, Files::All, &|line| tracing::info!("{line}")).map_err(CheckpointError::from)?;
    Ok(Checkpoint::open(&path)?)
}

/// Opens a model, with as many blocks as `placement` chooses for the memory there is.
///
/// # Errors
/// The file is unsound or unsupported, memory is over its limits, or the device cannot be used.
pub(crate) fn open(
    model: &ModelOptions<'_>,
    compute: Compute,
    placement: Placement,
    engine: EngineKind<'_>,
) -> Result<Opened, PoolError> {
    let ModelOptions { path, name, dtype, block_tokens, .. } = *model;
    let device = placement.device.open().map_err(ModelError::from)?;
    let checkpoint = checkpoint(path)?;
    let has_device_pool = (device.is_cuda() || placement.libtorch_decoder) && matches!(engine, EngineKind::Model { .. });
    let spec = checkpoint.spec();
    let gpu = match device {
        tch::Device::Cuda(ordinal) if has_device_pool => Some((
            cuda::device_memory(ordinal).map_err(ModelError::from)?,
            cuda::device_capability(ordinal).map_err(ModelError::from)?,
        )),
        _ => None,
    };
    // First, so that the KV pool is sized from the memory that it leaves.
    let draft_model = match engine {
        EngineKind::Model { draft_tokens: 1.., draft_model: Some(draft) } => {
            let settings = Settings { device, dtype, slots: 0, block_tokens, compute };
            Some(DraftModel::load(&self::checkpoint(draft)?, &checkpoint, settings)?)
        }
        _ => None,
    };
    let draft_bytes = draft_model.as_ref().map_or(0, |model| model.bytes);
    let weight_bytes = match engine {
        EngineKind::Model { .. } => {
            (!device.is_cuda()).then(|| cpu::resident_bytes(&checkpoint, &spec, compute, dtype) + draft_bytes)
        }
        EngineKind::Checksum { .. } => Some(0),
    };
    let layout = checkpoint.kv_layout(compute.cached_as(dtype), block_tokens);
    let host = Budget::of_process(layout, block_tokens, weight_bytes);
    let Pools { host: slots, device: device_blocks } = match placement.sizing {
        None => Pools { host: model.slots, device: model.slots },
        Some((size, device_size, steps)) if has_device_pool => {
            let devices = tch::Cuda::device_count().unsigned_abs();
            let device = gpu.map(|((free_bytes, total_bytes), capability)| {
                let needs = Needs::of(&spec, layout, steps, capability).beside(draft_bytes);
                DeviceBudget { free_bytes, total_bytes, devices, needs }
            });
            device_size.pools(&host, device.as_ref(), size, model.slots as u64)?
        }
        Some((size, device_size, _)) => device_size.one_pool(&host, size, model.slots as u64)?,
    };
    let name = name.map_or_else(|| checkpoint.default_name(), str::to_owned);
    let identity = checkpoint.identity(&name, compute.cached_as(dtype), block_tokens);
    let positions = spec.max_positions;
    let (engine, slab): (Box<dyn Engine>, _) = match engine {
        EngineKind::Model { draft_tokens, .. } => {
            let settings = Settings { device, dtype, slots, block_tokens, compute };
            tch::set_num_threads(i32::try_from(compute.threads.max(1)).unwrap_or(i32::MAX));
            let backend = match has_device_pool {
                true => BackendChoice::Cuda { device_blocks },
                false => BackendChoice::Cpu { paged: placement.sizing.is_some() },
            };
            let mut engine = ModelEngine::new(Source::Checkpoint(&checkpoint), &spec, settings, backend)?;
            if let Some((_, _, steps)) = placement.sizing.filter(|_| has_device_pool) {
                warm_up(&mut engine, steps, device_blocks, positions).map_err(PoolError::WarmUp)?;
            }
            engine.speculate(draft_tokens, draft_model);
            let slab = engine.slab().clone();
            (Box::new(engine), slab)
        }
        EngineKind::Checksum { token_delay } => {
            let vocab = spec.vocab_size as u32;
            let config = ChecksumConfig { layout: identity.layout, vocab, max_positions: positions, token_delay };
            let (mut engine, slab) = ChecksumEngine::new(config, slots).map_err(ModelError::from)?;
            engine.config_digest = Some(checkpoint.weightless_digest());
            (Box::new(engine), slab)
        }
    };
    Ok(Opened { engine, slab, identity, positions })
}
