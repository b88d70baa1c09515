//! Fits a GPU node's limits to its memory before any rank starts, by the estimate that `millctl model show` gives too.

use millrace_checkpoint::gpu::{Fit, Footprint, GpuLimits, Kernels, LimitRange, Target, TowerNeeds, fullest_ranks};
use millrace_checkpoint::spec::{GpuNeeds, Parallel};
use millrace_checkpoint::vision::Processor;
use millrace_checkpoint::{Checkpoint, ModelSpec};
use millrace_kernels::cuda;
use millrace_types::engine::MemoryLimits;
use tch::Device;

use super::{Chosen, EngineKind, Request, sizing};
use crate::ModelError;
use crate::device::probe::Gpu;
use crate::fast_paths::{FastPath, FastPaths};
use crate::pool_size::{DeviceBudget, PoolError, gpu_weights, weight_bytes};
use millrace_checkpoint::spec::GpuStep;
use millrace_options::PoolSize;

/// What a node's flags ask of its memory, beside the size of the pool.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Wanted {
    /// `None` if the caller cannot lower its steps.
    pub(crate) range: Option<LimitRange>,
    /// `--max-model-len`.
    pub(crate) context_tokens: Option<usize>,
    /// `--max-image-pixels`.
    pub(crate) image_pixels: Option<u64>,
}

/// The limits of a node on GPUs. All ranks of a data-parallel group come to the same.
pub(super) struct Plan {
    pub(super) target: Target,
    /// Of the fullest ranks.
    pub(super) footprint: Footprint,
    pub(super) fit: Fit,
    /// The largest step within the limits of `fit`.
    pub(super) step: GpuStep,
    /// Those that the GPU has, before their check.
    paths: FastPaths,
    capability: i32,
    is_integrated: bool,
}

/// The node's own ranks, after they have measured their largest step.
pub(super) struct Measured {
    footprint: Footprint,
    gpus: Vec<Gpu>,
    limits: GpuLimits,
    /// Whether the estimate bounds the pool. It does not where it would cut a context that a flag states.
    is_bounded: bool,
    /// How many such nodes the machine's GPUs could hold.
    nodes: u64,
    is_integrated: bool,
}

impl Plan {
    /// `None` unless a model is sized for a GPU.
    pub(super) fn new(
        request: &Request<'_>,
        checkpoint: &Checkpoint,
        device: Device,
        head: Option<&Chosen>,
    ) -> Result<Option<Self>, PoolError> {
        let (Device::Cuda(ordinal), Some((size, device_size, steps)), true) =
            (device, request.placement.sizing, request.has_device_pool())
        else {
            return Ok(None);
        };
        let (_, memory_bytes) = cuda::device_memory(ordinal).map_err(ModelError::from)?;
        let (capability, _) = cuda::device_capability(ordinal).map_err(ModelError::from)?;
        let is_integrated = cuda::device_is_integrated(ordinal).map_err(ModelError::from)?;
        let paths = crate::cuda::available(request.placement.paths, device);
        let specs = fullest_ranks(&checkpoint.spec(), request.parallel())?;
        let mut footprint = footprint(request, checkpoint, &specs, (paths, capability));
        add_head(&mut footprint, &specs, head);
        if let Some(draft) = request.draft_checkpoint()? {
            footprint.draft_model_bytes = weight_bytes(&draft, &draft.spec(), request.model.dtype, paths);
        }

        let layout = request.layout(checkpoint);
        let mut target = Target::new(memory_bytes, range(request, steps));
        target.utilization = device_size.utilization();
        target.context_tokens = request.wanted.context_tokens.map(|tokens| tokens as u64);
        target.blocks = match sizing::of_whole_node(size, &specs, layout) {
            PoolSize::Blocks => Some(request.model.slots as u64),
            PoolSize::Bytes(bytes) => Some(bytes / layout.block_bytes() as u64),
            _ => None,
        };
        let fit = footprint.fit(&target);
        let step = if request.wanted.range.is_some() { fit.limits.step(layout.block_tokens) } else { steps };
        Ok(Some(Self { target, footprint, fit, step, paths, capability, is_integrated }))
    }

    /// The longest sequence that the same flags would leave with other ranks; 0 if the model does not fit them.
    pub(super) fn tokens_with(&self, request: &Request<'_>, checkpoint: &Checkpoint, parallel: Parallel) -> u64 {
        let Ok(specs) = fullest_ranks(&checkpoint.spec(), parallel) else { return 0 };
        let mut footprint = footprint(request, checkpoint, &specs, (self.paths, self.capability));
        footprint.draft_model_bytes = self.footprint.draft_model_bytes;
        if self.footprint.ranks[0].head.is_some() {
            footprint.add_mtp_head(&specs, &gpu_weights(checkpoint, request.model.dtype, self.paths));
        }
        footprint.fit(&Target { blocks: None, ..self.target }).tokens
    }

    /// `gpus` has one entry for each rank of the node, and `paths` are those that have passed their check.
    pub(super) fn measured(
        &self,
        request: &Request<'_>,
        checkpoint: &Checkpoint,
        (gpus, paths): (&[Gpu], FastPaths),
        (head, draft_model_bytes): (Option<&Chosen>, u64),
    ) -> Result<Measured, PoolError> {
        let specs = sizing::rank_specs(request, checkpoint)?;
        let mut footprint = footprint(request, checkpoint, &specs, (paths, self.capability));
        add_head(&mut footprint, &specs, head);
        footprint.draft_model_bytes = draft_model_bytes;
        let ranks = request.topology.as_ref().map_or(1, |topology| topology.ranks_per_host() * topology.nodes_per_host());
        let measured = Measured {
            footprint,
            gpus: gpus.to_vec(),
            limits: self.fit.limits,
            is_bounded: self.target.context_tokens.is_none_or(|tokens| tokens <= self.fit.tokens),
            nodes: tch::Cuda::device_count().unsigned_abs() / ranks as u64,
            is_integrated: self.is_integrated,
        };
        if self.target.blocks.is_none() {
            measured.log_step();
        }
        Ok(measured)
    }

    /// What the scheduler must keep to.
    pub(super) fn memory_limits(&self) -> MemoryLimits {
        let GpuLimits { step_tokens, sequences, long_prompts, .. } = self.fit.limits;
        MemoryLimits {
            step_tokens: Some(step_tokens),
            sequences: Some(sequences),
            bounds_prompts: !long_prompts,
            ..Default::default()
        }
    }
}

impl Measured {
    /// One for each rank.
    pub(super) fn budgets(&self, has_head: bool) -> Vec<DeviceBudget> {
        let limits = GpuLimits { drops_head: !has_head, ..self.limits };
        let budget = |(index, gpu): (usize, &Gpu)| DeviceBudget {
            free_bytes: gpu.free_bytes,
            total_bytes: gpu.total_bytes,
            devices: self.nodes,
            layout: self.footprint.layout(index, &limits),
            needs: self.footprint.needs_with_step(index, &limits, [gpu.step_bytes, gpu.context_token_bytes]),
            estimate: self.is_bounded.then(|| self.footprint.needs(index, &limits)),
            stateless_factor: self.footprint.ranks[index].stateless_factor(),
            is_integrated: self.is_integrated,
        };
        self.gpus.iter().enumerate().map(budget).collect()
    }

    /// Logs rank 0's largest step at the model's longest context.
    fn log_step(&self) {
        let bytes = |needs: GpuNeeds| needs.step_bytes + needs.positions * needs.context_token_bytes;
        let estimated_bytes = bytes(self.footprint.needs(0, &self.limits));
        let measured_bytes = self.budgets(false).first().map(|budget| bytes(budget.needs));
        tracing::info!(estimated_bytes, measured_bytes, "memory of the largest step");
    }
}

/// Refuses `--max-image-pixels` where it would change nothing.
pub(super) fn check_image_pixels(request: &Request<'_>, checkpoint: &Checkpoint) -> Result<(), PoolError> {
    let is_scalable = matches!(checkpoint.vision(), Ok(Some(vision)) if matches!(vision.processor, Processor::Area { .. }));
    match request.wanted.image_pixels {
        Some(_) if !(is_scalable && takes_images(request)) => Err(PoolError::ImagePixels),
        _ => Ok(()),
    }
}

fn takes_images(request: &Request<'_>) -> bool {
    matches!(request.engine, EngineKind::Model { images: true, .. })
}

fn range(request: &Request<'_>, steps: GpuStep) -> LimitRange {
    let mut range = request.wanted.range.unwrap_or_else(|| {
        let (step_tokens, sequences) = steps.flags();
        LimitRange::stated(GpuLimits::new(step_tokens, sequences))
    });
    range.least.drops_head &= request.has_automatic_head();
    if let Some(pixels) = request.wanted.image_pixels {
        range.state_image_pixels(pixels);
    }
    range
}

/// Without a draft model or head.
fn footprint(
    request: &Request<'_>,
    checkpoint: &Checkpoint,
    specs: &[ModelSpec],
    (paths, capability): (FastPaths, i32),
) -> Footprint {
    let dtype = request.model.dtype;
    let mut kernels = Kernels::of(checkpoint, capability);
    kernels.has_paged_flash &= paths.has(FastPath::PagedFlash);
    let weights = gpu_weights(checkpoint, dtype, paths);
    let mut footprint = Footprint::new(&checkpoint.spec(), specs, request.layout(checkpoint), &weights, kernels);
    footprint.tower = TowerNeeds::of(checkpoint, dtype).filter(|_| takes_images(request));
    footprint.kv_offload = paths.kv_offload;
    for (rank, bytes) in footprint.ranks.iter_mut().zip(request.lora.reserved_bytes(checkpoint, specs, dtype)) {
        // A device has a stacked copy too.
        rank.adapter_bytes = 2 * bytes;
    }
    footprint
}

/// A head's parts are on the first ranks of the first stage.
fn add_head(footprint: &mut Footprint, specs: &[ModelSpec], head: Option<&Chosen>) {
    let Some(head) = head else { return };
    for (rank, spec) in footprint.ranks.iter_mut().zip(specs).filter(|(_, spec)| spec.placement.rank.stage == 0) {
        rank.head = head.parts.get(spec.placement.rank.tensor).map(|part| part.needs);
    }
}
