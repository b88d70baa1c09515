//! Adds up what a host and each GPU must hold for a request, and has `memory` size the KV pools from that.

use millrace_checkpoint::gpu::widen;
use millrace_checkpoint::spec::KvShard;
use millrace_checkpoint::{Checkpoint, ModelSpec};
use millrace_host::Limit;
use millrace_types::layout::KvLayout;

use super::{Chosen, EngineKind, Request};
use crate::fast_paths::FastPaths;
use crate::memory::page_lock;
use crate::pool_size::{Budget, CUDA_BYTES, DeviceBudget, PoolError, Pools, RUNTIME_BYTES, weight_bytes};
use crate::ranks::Topology;
use crate::{DeviceChoice, ModelError, cpu};
use millrace_options::PoolSize;

/// What the first ranks have beside their part of the model.
#[derive(Clone, Copy, Default)]
pub(super) struct Beside<'a> {
    /// Of rank 0's draft model and vision encoder.
    bytes: u64,
    head: Option<&'a Chosen>,
}

impl<'a> Beside<'a> {
    pub(super) const fn of(bytes: u64, head: Option<&'a Chosen>) -> Self {
        Self { bytes, head }
    }

    pub(super) const fn without(self, bytes: u64) -> Self {
        Self { bytes: self.bytes - bytes, ..self }
    }

    const fn with(self, bytes: u64) -> Self {
        Self { bytes: self.bytes + bytes, ..self }
    }

    fn host_bytes(self, step_tokens: usize) -> u64 {
        self.bytes + self.head.iter().flat_map(|chosen| &chosen.parts).map(|part| part.needs.bytes(step_tokens)).sum::<u64>()
    }

    /// With room for the head's pages.
    pub(super) fn host_layout(self, whole: KvLayout) -> KvLayout {
        widen(whole, self.head.map_or(0, |chosen| usize::from(chosen.layout.pages()) * chosen.blocks_factor) * whole.cell_bytes())
    }
}

/// `devices` has one entry for each rank of the node, or none.
pub(super) fn pools(
    request: &Request<'_>,
    checkpoint: &Checkpoint,
    devices: &[DeviceBudget],
    beside: Beside<'_>,
) -> Result<Pools, PoolError> {
    let flag_blocks = request.model.slots;
    let Some((size, device_size, _)) = request.placement.sizing else {
        return Ok(Pools::alike(flag_blocks));
    };
    let specs = rank_specs(request, checkpoint)?;
    let adapter_bytes = request.lora.reserved_bytes(checkpoint, &specs, request.model.dtype);
    let host = host_budget(request, checkpoint, &specs, beside.with(adapter_bytes.iter().sum()));
    let layout = request.layout(checkpoint);
    let size = of_whole_node(size, &specs, layout);
    let is_paged = match request.placement.pages_device_pool {
        true => checkpoint.spec().kv_windows_or_states(layout).is_some(),
        false => !request.has_device_pool() && checkpoint.spec().kv_windows(layout).is_some(),
    };
    let offload_layers = specs.iter().map(|spec| spec.layers.len() as u16).min().filter(|_| request.placement.paths.kv_offload);
    let device_size = device_size.for_context(layout.blocks(checkpoint.config.max_positions) as u64, offload_layers);
    let paged = |pools| if is_paged { device_size.paged(pools, layout, size) } else { pools };
    if !request.has_device_pool() {
        // The checksum engine has no weights whose KV is worth a larger pool.
        let device_size =
            if matches!(request.engine, EngineKind::Checksum { .. }) { device_size.for_context(0, None) } else { device_size };
        return device_size.one_pool(&host, size, flag_blocks as u64).map(paged);
    }
    device_size.pools(&host, devices, size, flag_blocks as u64).map(paged)
}

/// The pools to try next, if `error` is the driver's limit of page-locked memory and the flags allow smaller ones.
pub(super) fn within_lock_limit(request: &Request<'_>, checkpoint: &Checkpoint, pools: Pools, error: &PoolError) -> Option<Pools> {
    let PoolError::Model(ModelError::Gpu(error)) = error else { return None };
    let (size, device_size, _) = request.placement.sizing?;
    let refused_blocks = error.unlocked_bytes()?.div_ceil(request.layout(checkpoint).block_bytes());
    device_size.shrunk(pools, size, refused_blocks)
}

/// Refuses `--kv-offload` where it cannot work.
pub(super) fn check_kv_offload(request: &Request<'_>, checkpoint: &Checkpoint) -> Result<(), PoolError> {
    if !request.placement.paths.kv_offload {
        return Ok(());
    }
    if !request.has_device_pool() {
        return Err(PoolError::NeedsDevice("--kv-offload"));
    }
    let obstacle = rank_specs(request, checkpoint)?.iter().find_map(ModelSpec::kv_offload_obstacle);
    obstacle.map_or(Ok(()), |obstacle| Err(PoolError::KvOffload(format!("it has {obstacle}"))))
}

/// A size for each rank as that of the node's pool. The rank with the largest share of a block decides.
pub(super) fn of_whole_node(size: PoolSize, ranks: &[ModelSpec], layout: KvLayout) -> PoolSize {
    let PoolSize::RankBytes(bytes) = size else { return size };
    let share = ranks.iter().map(|rank| KvShard::new(rank, layout).layout().block_bytes()).max().unwrap_or(0).max(1);
    PoolSize::Bytes((u128::from(bytes) * layout.block_bytes() as u128 / share as u128).try_into().unwrap_or(u64::MAX))
}

/// What the host's memory limit leaves once a pool of `blocks` is full. Until then, the kernel would count the unused pool as free.
pub(super) fn beside_pool(
    request: &Request<'_>,
    checkpoint: &Checkpoint,
    beside: Beside<'_>,
    blocks: usize,
) -> Result<Limit, PoolError> {
    let specs = rank_specs(request, checkpoint)?;
    let adapter_bytes: u64 = request.lora.reserved_bytes(checkpoint, &specs, request.model.dtype).iter().sum();
    Ok(host_budget(request, checkpoint, &specs, beside.with(adapter_bytes)).beside_pool(blocks as u64))
}

/// Whether another host has room for its ranks and its copy of the leader's pool.
pub(crate) fn check_follower(request: &Request<'_>, checkpoint: &Checkpoint, blocks: u32) -> Result<(), PoolError> {
    host_budget(request, checkpoint, &rank_specs(request, checkpoint)?, Beside::default())
        .blocks(PoolSize::Blocks, blocks.into())
        .map(drop)
}

/// Of the weights of the rank with this `spec`, on its device.
pub(crate) fn resident_bytes(request: &Request<'_>, checkpoint: &Checkpoint, spec: &ModelSpec, paths: FastPaths) -> u64 {
    match request.has_device_pool() {
        true => weight_bytes(checkpoint, spec, request.model.dtype, paths),
        false => cpu::resident_bytes(checkpoint, spec, request.compute, request.model.dtype),
    }
}

pub(super) fn rank_specs(request: &Request<'_>, checkpoint: &Checkpoint) -> Result<Vec<ModelSpec>, PoolError> {
    let spec = checkpoint.spec();
    match &request.topology {
        Some(topology) => Ok(topology.ranks().map(|rank| spec.for_rank(rank)).collect::<Result<_, _>>()?),
        None => Ok(vec![spec]),
    }
}

fn host_budget(request: &Request<'_>, checkpoint: &Checkpoint, specs: &[ModelSpec], beside: Beside<'_>) -> Budget {
    let local = &specs[request.topology.as_ref().map_or(0..1, Topology::local_ranks)];
    let weights = |spec| cpu::resident_bytes(checkpoint, spec, request.compute, request.model.dtype);
    let (weight_bytes, process_bytes) = match (&request.engine, request.placement.device) {
        (EngineKind::Checksum { .. }, _) => (0, 0),
        (_, DeviceChoice::Cpu) => {
            (local.iter().map(weights).sum::<u64>() + beside.host_bytes(request.step_tokens()), RUNTIME_BYTES)
        }
        (_, DeviceChoice::Cuda(_)) => (0, RUNTIME_BYTES + CUDA_BYTES),
    };
    // The budget itself allows for the runtime of one process.
    let process_bytes = (process_bytes * local.len() as u64).saturating_sub(RUNTIME_BYTES);
    let layout = request.layout(checkpoint);
    let nodes = request.topology.as_ref().map_or(1, Topology::nodes_per_host);
    let has_tables = !matches!(request.engine, EngineKind::Checksum { .. }) && !page_lock::is_lazy();
    // The ranks and nodes of a host share its n-gram tables.
    let table_bytes = if has_tables { checkpoint.ngram_table_bytes(local) / nodes as u64 } else { 0 };
    // A GPU node page-locks its host pool, which must not take the memory of a GPU that appears as a NUMA node.
    let machine = if request.has_device_pool() { Limit::beside_cpus() } else { Limit::machine() };
    let resident_bytes = weight_bytes + table_bytes + process_bytes;
    Budget::of_process(machine, beside.host_layout(layout), request.model.block_tokens, Some(resident_bytes))
        .divided(nodes)
        .with_rings(local.len())
        .locked_by(if request.placement.device == DeviceChoice::Cpu { 0 } else { local.len() })
}
