//! Tries a GPU before the model is loaded: which fast paths are right there (`compare`), and what the largest step takes (`measure`).
//!
//! Both run on an excerpt of the model, one layer of each kind with its real weights. Layers reuse each other's activations, so that
//! needs as much for a step as the whole model does. Each rank tries its own part alone, and the KV pools do not exist yet.

mod all_reduce;
mod compare;
mod measure;
mod ranks;
mod sampling;
mod steps;

use std::ops::ControlFlow;
use std::sync::Arc;

use millrace_c10d::memory::release_cached;
use millrace_checkpoint::spec::KvShard;
use millrace_checkpoint::{Checkpoint, ModelSpec};
use millrace_kernels::{KvSlab, cuda};
use millrace_options::defaults;
use millrace_types::engine::{EngineError, StepRow};
use millrace_types::layout::KvLayout;
use millrace_types::message::GpuDetails;
use rkyv::{Archive, Deserialize, Serialize};
use tch::Device;

pub(crate) use self::all_reduce::{check_all_reduce, check_exchange, first_collective, slow_link};
use self::compare::Verdict;
pub(crate) use self::ranks::{RankCheck, WRONG_STEP_AHEAD};
pub(crate) use self::steps::relative_error;
use crate::backend::Row;
use crate::cuda::{Cuda, CudaSetup, Loader};
use crate::fast_paths::{FastPath, FastPaths, Used};
use crate::forward::{Decoder, Forward, StepState};
use crate::pool_size::PoolError;
use crate::sampler::Output;
use crate::startup::{self, Phase};
use crate::{ModelError, Settings};
use millrace_checkpoint::spec::GpuStep;

/// Tokens of the excerpt's vocabulary.
pub(super) const VOCAB: usize = 2048;

/// What a rank has found out about its device.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub(crate) struct Probed {
    pub(crate) name: String,
    /// `None` on the mock driver.
    pub(crate) gpu: Option<Gpu>,
    /// Those that were asked for and are right.
    pub(crate) paths: FastPaths,
    /// The names of those that its layers take. Empty without the check.
    pub(crate) used: Vec<String>,
    /// The name of each fast path that is wrong, and how.
    pub(crate) failed: Vec<(String, String)>,
    /// How a large step was wrong, if it then was right on every path.
    pub(crate) unrepeated: Option<String>,
}

/// A rank's GPU, before anything is loaded.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq)]
pub(crate) struct Gpu {
    pub(crate) free_bytes: u64,
    pub(crate) total_bytes: u64,
    /// What the largest step takes beside weights and KV pool, with short contexts. 0 if it was not measured.
    pub(crate) step_bytes: u64,
    /// What each token of the longest context adds to that.
    pub(crate) context_token_bytes: u64,
}

/// A node's largest step.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq)]
pub(crate) struct ProbeStep {
    pub(crate) tokens: u32,
    pub(crate) rows: u32,
    /// Whether the pool is sized by what that takes.
    pub(crate) is_measured: bool,
}

/// A model, or one rank's part of it, and the device that it is meant for.
#[derive(Clone, Copy)]
pub(crate) struct Probe<'a> {
    pub(crate) checkpoint: &'a Checkpoint,
    pub(crate) spec: &'a ModelSpec,
    pub(crate) settings: Settings,
}

/// An excerpt on the device.
pub(crate) struct Loaded {
    pub(crate) decoder: Decoder<Cuda>,
    slab: Arc<KvSlab>,
}

impl Probe<'_> {
    /// Compares the fast paths if `check` is set, up to `step` or else the device's default. `None` for a device without a driver.
    pub(crate) fn run(self, asked: FastPaths, check: bool, step: Option<ProbeStep>) -> Result<Option<Probed>, PoolError> {
        let device = self.settings.device;
        let Some(ordinal) = asked.driver_of(device) else { return Ok(None) };
        crate::cuda::refuse(&self.settings)?;
        let asked = crate::cuda::available(asked, device);
        let (name, mut gpu) = describe(ordinal)?;
        let default = if device.is_cuda() { defaults::gpu_step(&name, gpu.total_bytes) } else { defaults::CPU_STEP };
        let mut steps = GpuStep::new(default.tokens, default.sequences);
        if let Some(step) = step {
            steps.tokens = step.tokens as usize;
            steps.rows = step.rows as usize;
        }
        let Verdict { paths, used, failed, unrepeated } =
            if check { self.compare(asked, steps).map_err(PoolError::FastPathCheck)? } else { Verdict::unchecked(asked) };
        for (path, reason) in &failed {
            tracing::error!(%path, %reason, "a fast path failed its check and is off; please report this with `millctl gpu-check`");
        }
        if step.is_some_and(|step| step.is_measured) {
            startup::enter(Phase::Measure);
            self.measure(paths, steps, &mut gpu).map_err(|error| step_failure(device, paths, error.into()))?;
        }
        release_cached(device).map_err(ModelError::from)?;
        Ok(Some(Probed { name, gpu: device.is_cuda().then_some(gpu), paths, used, failed, unrepeated }))
    }

    /// Only the measurement of [`Self::run`], for steps of these `limits`.
    pub(crate) fn measured(self, paths: FastPaths, limits: GpuStep) -> Result<Gpu, ModelError> {
        let (_, mut gpu) = describe(paths.driver_of(self.settings.device).expect("only a device with a driver is measured"))?;
        self.measure(paths, limits, &mut gpu)?;
        release_cached(self.settings.device)?;
        Ok(gpu)
    }

    /// Of a pool for `spec` as a whole model, with the blocks and, if they are plain, the pages that this rank has.
    pub(super) fn layout(&self, spec: &ModelSpec) -> KvLayout {
        let shard = KvShard::new(self.spec, self.whole_layout());
        let (own, versions) = (shard.layout(), 1 + usize::from(spec.long_rope().is_some()));
        let layout = match shard.map().is_plain() {
            true => {
                KvLayout { layers: (versions * spec.layers.iter().map(|layer| layer.caches.len()).sum::<usize>()) as u16, ..own }
            }
            false => spec.kv_layout(own.dtype, own.block_tokens),
        };
        KvLayout { layers: layout.layers.max(1), ..layout }
    }

    /// Of the node's host pool.
    fn whole_layout(&self) -> KvLayout {
        let Settings { compute, dtype, block_tokens, .. } = self.settings;
        self.checkpoint.kv_layout(compute.cached_as(dtype), block_tokens)
    }

    fn load(&self, excerpt: &ModelSpec, slots: usize, paths: FastPaths) -> Result<Loaded, ModelError> {
        Loaded::new(Some(self.checkpoint), (excerpt, self.layout(excerpt)), Settings { slots, ..self.settings }, paths)
    }
}

impl Loaded {
    /// Without a checkpoint the weights are random.
    pub(super) fn new(
        checkpoint: Option<&Checkpoint>,
        (excerpt, layout): (&ModelSpec, KvLayout),
        settings: Settings,
        paths: FastPaths,
    ) -> Result<Self, ModelError> {
        let (Settings { device, dtype, slots, .. }, _no_grad) = (settings, tch::no_grad_guard());
        let slab = KvSlab::new(layout.cell_bytes(), layout.layers.into(), slots)?;
        let open = |layout, slab: &Arc<KvSlab>| Cuda::new(excerpt, CudaSetup { layout, slab, settings, blocks: slots, paths });
        Ok(Self { decoder: Decoder::load(excerpt, &Loader { checkpoint, dtype, device, paths }, (layout, &slab), open)?, slab })
    }

    pub(super) fn step(&mut self, rows: &[StepRow], needs_logits: bool) -> Result<Output, ModelError> {
        let rows: Vec<Row> = rows.iter().map(|row| Row::new(row, needs_logits)).collect();
        self.forward(&rows)
    }

    fn forward(&mut self, rows: &[Row]) -> Result<Output, ModelError> {
        startup::advance();
        let mut state = StepState { prefetches: Vec::new(), backup: None };
        Ok(self.decoder.forward(rows, &mut state, &mut |_| ControlFlow::Continue(()))?.expect("nothing cancels the step"))
    }
}

impl Probed {
    /// The fast paths of a node. Its ranks must use the same, because graphs pad what they add up.
    pub(crate) fn common_paths(ranks: &[Self], asked: FastPaths) -> FastPaths {
        let is_off = |path: &FastPath| ranks.iter().any(|rank| !rank.paths.has(*path));
        FastPaths::each().filter(is_off).fold(asked, FastPaths::without)
    }

    /// A warning with its cure, if a rank has had a failure that did not repeat.
    pub(crate) fn warning(ranks: &[Self]) -> Option<(String, String)> {
        let error = ranks.iter().find_map(|rank| rank.unrepeated.as_ref())?;
        let what = format!("a large step failed the startup check once, and passed when it was repeated: {error}");
        let cure = "a race or a faulty GPU may give wrong tokens; attach the report of `millctl gpu-check` to an issue";
        Some((what, cure.to_owned()))
    }

    /// A warning with its cure, if only some ranks of a stage take a fast path. Those ranks wait for the others in every layer.
    pub(crate) fn unequal_paths(ranks: &[Self], stage_ranks: usize) -> Option<(String, String)> {
        let common = Self::common_paths(ranks, FastPaths::ALL);
        let is_unequal = |name: &String| {
            ranks.chunks(stage_ranks).any(|stage| stage.iter().any(|rank| rank.used.contains(name) != stage[0].used.contains(name)))
        };
        let allowed = FastPaths::each().filter(|path| common.has(*path));
        let names: Vec<String> = allowed.map(|path| path.to_string()).filter(is_unequal).collect();

        let what = format!("only some tensor-parallel ranks use {}, so they wait for the others", names.join(" and "));
        let cure = "their slices may cut quantisation groups: use --enable-expert-parallel for a MoE model, or another \
                    --tensor-parallel-size";
        (!names.is_empty()).then(|| (what, cure.to_owned()))
    }

    /// What operators see of a node with these ranks, of which rank 0 has loaded `own`. Later stages may take other paths.
    pub(crate) fn details(ranks: &[Self], own: &Used) -> Option<GpuDetails> {
        let mut details = GpuDetails::default();
        details.name.clone_from(&ranks.first()?.name);
        let common = Self::common_paths(ranks, ranks[0].paths);
        let is_used_by_a_rank = |path: FastPath| common.has(path) && ranks.iter().any(|rank| rank.used.contains(&path.to_string()));
        let used = FastPaths::each().filter(|path| own.paths.contains(path) || is_used_by_a_rank(*path));
        details.fast_paths = used.map(|path| path.to_string()).collect();
        tracing::info!(fast_paths = ?details.fast_paths, matmuls = ?own.matmuls, "computing with");
        details.failed = ranks.iter().flat_map(|rank| rank.failed.clone()).collect();
        details.failed.sort();
        details.failed.dedup_by(|a, b| a.0 == b.0);
        Some(details)
    }
}

/// Whether the device refuses everything. The driver is asked too, because on the mock driver tensors are the CPU's.
pub(crate) fn is_lost(device: Device, paths: FastPaths) -> bool {
    super::is_lost(device) || paths.driver_of(device).is_some_and(|ordinal| cuda::device_memory(ordinal).is_err())
}

/// Why a start ends when a step of the measurement or of the warm-up has failed.
pub(crate) fn step_failure(device: Device, paths: FastPaths, error: EngineError) -> PoolError {
    if !is_lost(device, paths) {
        return PoolError::WarmUp(error);
    }
    let reason = ModelError::other(error.0).summary();
    PoolError::Model(ModelError::other(format!(
        "a warm-up step made the GPU unusable for this process ({reason}); run `millctl gpu-check`, and start again with \
         --enforce-eager or --disable-fast-paths"
    )))
}

fn describe(ordinal: usize) -> Result<(String, Gpu), ModelError> {
    let (mut free_bytes, total_bytes) = cuda::device_memory(ordinal)?;
    if cuda::device_is_integrated(ordinal)? {
        // CUDA counts cached files as used there, though the kernel drops them when the GPU allocates.
        let available = millrace_host::Limit::machine().map_or(0, |limit| limit.free_bytes);
        free_bytes = free_bytes.max(available).min(total_bytes);
    }
    Ok((cuda::device_name(ordinal)?, Gpu { free_bytes, total_bytes, step_bytes: 0, context_token_bytes: 0 }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_of_one_stage_that_take_different_paths_are_warned_of() {
        let rank = |used: &[FastPath]| Probed {
            name: String::new(),
            gpu: None,
            paths: FastPaths::ALL,
            used: used.iter().map(FastPath::to_string).collect(),
            failed: Vec::new(),
            unrepeated: None,
        };
        let ranks = [rank(&[FastPath::Kernels, FastPath::MarlinMoe]), rank(&[FastPath::Kernels])];
        let (what, cure) = Probed::unequal_paths(&ranks, 2).unwrap();
        assert!(what.contains("use marlin-moe,") && cure.contains("--enable-expert-parallel"), "{what}; {cure}");
        assert_eq!(Probed::unequal_paths(&ranks, 1), None, "stages may have different layers");
    }
}
