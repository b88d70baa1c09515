//! What a GPU node tells its operator when memory is short. It names only flags that work for the model.

use bytesize::GIB;
use millrace_checkpoint::gpu::{HOST_POOL_RATIO, Target};
use millrace_checkpoint::{Checkpoint, ModelSpec};

use super::sizing::{self, Beside};
use super::{Chosen, Plan, Request, Weights};
use crate::cpu::converts_weights;
use crate::pool_size::{PoolError, Pools};

/// What is wrong, and its cure.
type Warning = (String, String);

/// Adds the flags that would let the model start to an error that says that its GPUs are too small.
pub(super) fn with_flags(error: PoolError, request: &Request<'_>, checkpoint: &Checkpoint, plan: Option<&Plan>) -> PoolError {
    let (PoolError::DeviceShare { .. } | PoolError::DevicePool { .. }, Some(plan)) = (&error, plan) else { return error };
    let default_pool = Target { blocks: None, ..plan.target };
    let advice = if plan.target.blocks.is_some() && plan.footprint.fit(&default_pool).blocks > 0 {
        "lower --kv-cache-size or --kv-blocks".into()
    } else {
        let current = request.parallel();
        // The measurement has ruled the node's own layout out, whatever the estimate says.
        let tokens = |parallel| if parallel == current { 0 } else { plan.tokens_with(request, checkpoint, parallel) };
        let mut cures = plan.footprint.advice(&default_pool);
        if request.compute.weights == Weights::Bf16 && converts_weights(checkpoint, Weights::Bf16, request.model.dtype) {
            cures.insert(0, "--weights file instead of --weights bf16, which dequantises the weights".into());
        }
        cures.extend(checkpoint.layout_advice(current.world(), tokens));
        cures.push("a smaller or quantised model".into());
        format!("use {}", cures.join(", or "))
    };
    PoolError::DeviceMemory { shortage: Box::new(error), advice }
}

/// The flags that would each lengthen the context. Empty if the pools hold all of it.
pub(super) fn context_flags(
    request: &Request<'_>,
    checkpoint: &Checkpoint,
    plan: Option<&Plan>,
    (pools, head): (Pools, Option<&Chosen>),
) -> Result<Vec<String>, PoolError> {
    let layout = request.layout(checkpoint);
    let context_tokens = request.wanted.context_tokens.unwrap_or(checkpoint.config.max_positions);
    let context_blocks = layout.blocks(context_tokens);
    let (device, host) = (pools.device as u64, pools.host as u64);
    let held_tokens = plan.map_or(device * u64::from(layout.block_tokens), |plan| plan.footprint.tokens(device, host));
    if !request.has_device_pool() || held_tokens >= context_tokens as u64 {
        return Ok(Vec::new());
    }
    let host_flag = |blocks: usize| format!("--kv-host-size {}GiB", host_gib(request, checkpoint, head, blocks));
    if pools.device < pools.device_max {
        return Ok(vec![host_flag(pools.device_max)]);
    }
    let streamed_blocks = plan.map_or(context_blocks, |plan| context_blocks.min(plan.footprint.streamed_blocks(device) as usize));
    let may_stream = || -> Result<bool, PoolError> {
        let obstacle = sizing::rank_specs(request, checkpoint)?.iter().find_map(ModelSpec::kv_offload_obstacle);
        Ok(obstacle.is_none() && (head.is_none() || request.has_automatic_head()))
    };
    let mut flags = Vec::new();
    if request.placement.paths.kv_offload {
        if pools.host < streamed_blocks {
            return Ok(vec![host_flag(streamed_blocks)]);
        }
    } else if may_stream()? {
        let larger_host = if pools.host > pools.device { String::new() } else { format!(" {}", host_flag(streamed_blocks)) };
        flags.push(format!("--kv-offload{larger_host}"));
    }
    if let Some(plan) = plan.filter(|plan| plan.target.blocks.is_none()) {
        flags.extend(plan.footprint.advice(&plan.target));
    }
    Ok(flags)
}

/// Says which defaults the plan has lowered.
pub(super) fn lowered_limits(plan: &Plan) -> Option<Warning> {
    let flags = Some(plan.fit.limits.flags(&plan.target.range.most)).filter(|flags| !flags.is_empty())?;
    let head = if plan.fit.limits.drops_head { " (the MTP head would leave too few KV blocks)" } else { "" };
    let what = format!("default limits are lowered to leave GPU memory for KV, as by {flags}{head}");
    Some((what, "give these flags to accept that, or higher values for a shorter context".into()))
}

/// Says so if the GPUs have memory for more KV than the host pool holds a copy of.
pub(super) fn small_host_pool(
    request: &Request<'_>,
    checkpoint: &Checkpoint,
    pools: Pools,
    head: Option<&Chosen>,
) -> Option<Warning> {
    if pools.device >= pools.device_max {
        return None;
    }
    let what = format!("host memory limits the GPU's KV pool to {} of {} blocks", pools.device, pools.device_max);
    let needed_gib = host_gib(request, checkpoint, head, pools.device_max);
    let cure = format!(
        "set --kv-host-size {needed_gib}GiB (kvHostSize in the Helm chart), or {}GiB for a cache beyond the GPUs, within the \
         memory limit of the node's host or container",
        HOST_POOL_RATIO * needed_gib
    );
    Some((what, cure))
}

/// For pools that have shrunk to what the driver page-locks.
pub(super) fn lock_limit(request: &Request<'_>, checkpoint: &Checkpoint, pools: Pools) -> Warning {
    let bytes = bytesize::ByteSize((pools.host * request.layout(checkpoint).block_bytes()) as u64);
    let what = format!(
        "the driver's limit of page-locked memory has cut the host KV pool to {bytes}, and the GPU's has {} of {} blocks",
        pools.device, pools.device_max
    );
    let cure = "set --kv-host-size (kvHostSize in the Helm chart) to that size, so that the node starts at its first try";
    (what, cure.to_owned())
}

/// The size of a host pool of so many blocks, rounded up.
fn host_gib(request: &Request<'_>, checkpoint: &Checkpoint, head: Option<&Chosen>, blocks: usize) -> u64 {
    let layout = Beside::of(0, head).host_layout(request.layout(checkpoint));
    ((blocks * layout.block_bytes()) as u64).div_ceil(GIB)
}
