//! Opens a model file as an engine with its KV memory: what a node's process does first.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use millrace_checkpoint::hub::{self, Files};
use millrace_checkpoint::{Checkpoint, CheckpointError};
use millrace_core::engine::Engine;
use millrace_core::message::ModelIdentity;
use millrace_kernels::KvSlab;

use crate::checksum::{ChecksumConfig, ChecksumEngine};
use crate::draft::DraftModel;
use crate::pool_size::Budget;
use crate::{Compute, DeviceChoice, Dtype, ModelEngine, ModelError, Settings, linear};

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

/// Opens a model, with as many blocks as `slots` chooses for the memory there is.
///
/// # Errors
/// [`ModelError`]: the file is unsound or unsupported, memory is over its limits, or the device cannot be used.
pub(crate) fn open<E: From<ModelError>>(
    model: &ModelOptions<'_>,
    compute: Compute,
    device: DeviceChoice,
    engine: EngineKind<'_>,
    slots: impl FnOnce(Budget) -> Result<usize, E>,
) -> Result<Opened, E> {
    let ModelOptions { path, name, dtype, block_tokens, .. } = *model;
    let device = device.open().map_err(ModelError::from)?;
    let checkpoint = checkpoint(path)?;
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
        EngineKind::Model { .. } => (!device.is_cuda()).then(|| linear::resident_bytes(&checkpoint, compute, dtype) + draft_bytes),
        EngineKind::Checksum { .. } => Some(0),
    };
    let slots =
        slots(Budget::of_process(checkpoint.kv_layout(compute.cached_as(dtype), block_tokens), block_tokens, weight_bytes))?;
    let name = name.map_or_else(|| checkpoint.default_name(), str::to_owned);
    let identity = checkpoint.identity(&name, compute.cached_as(dtype), block_tokens);
    let positions = checkpoint.config.max_positions;
    let (engine, slab): (Box<dyn Engine>, _) = match engine {
        EngineKind::Model { draft_tokens, .. } => {
            let mut engine = ModelEngine::load(&checkpoint, Settings { device, dtype, slots, block_tokens, compute })?;
            engine.speculate(draft_tokens, draft_model);
            let slab = engine.slab().clone();
            (Box::new(engine), slab)
        }
        EngineKind::Checksum { token_delay } => {
            let vocab = checkpoint.config.vocab_size as u32;
            let config = ChecksumConfig { layout: identity.layout, vocab, max_positions: positions, token_delay };
            let (mut engine, slab) = ChecksumEngine::new(config, slots).map_err(ModelError::from)?;
            engine.config_digest = Some(checkpoint.weightless_digest());
            (Box::new(engine), slab)
        }
    };
    Ok(Opened { engine, slab, identity, positions })
}
