//! Sizes the two KV pools of a GPU node before anything is allocated: the device's from its memory, and the host's from the device's.
//!
//! What a model needs besides its pool is in [`GpuNeeds`]: its weights, and the largest step, both as estimated and as `probe` has
//! measured it. The larger step counts, so that a node has the pool that `millctl model show` gave unless that is unsafe.

use bytesize::ByteSize;
use millrace_checkpoint::gpu::{GpuWeights, default_host_blocks};
use millrace_checkpoint::spec::GpuNeeds;
use millrace_checkpoint::{Checkpoint, ModelSpec};
use millrace_options::GpuMemoryFlags;
use millrace_options::defaults::GPU_MEMORY_UTILIZATION;
use millrace_types::device::KvOffload;
use millrace_types::layout::KvLayout;

use super::{AUTO_PERCENT, BLOCKS_MIN, Budget, PoolError};
use crate::fast_paths::{FastPath, FastPaths};
use millrace_options::PoolSize;
use millrace_types::layout::Dtype;

pub(crate) const CUDA_BYTES: u64 = GpuNeeds::CUDA_BYTES;
/// The share of a machine's memory that its nodes may take. The system cannot reclaim page-locked memory, and needs some itself.
const MACHINE_PERCENT_MAX: u64 = 95;
/// The share of the driver's page-locking limit that a default host pool takes. Staging buffers are page-locked later.
const LOCK_LIMIT_PERCENT: usize = 90;
/// On a large machine, the default pool of a CPU node grows until it holds so many of the model's contexts.
const DEFAULT_CONTEXTS_MAX: u64 = 16;

/// Sizes a GPU node's pools by its flags.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DeviceSize {
    gpu_memory_utilization: Option<f64>,
    kv_host_size: Option<ByteSize>,
    nodes_per_host: Option<u16>,
    /// Blocks of the model's context.
    context_blocks: u64,
    /// With `--kv-offload`: the fewest layers on a GPU.
    offload_layers: Option<u16>,
}

impl From<GpuMemoryFlags> for DeviceSize {
    fn from(GpuMemoryFlags { gpu_memory_utilization, kv_host_size, nodes_per_host, .. }: GpuMemoryFlags) -> Self {
        Self { gpu_memory_utilization, kv_host_size, nodes_per_host, context_blocks: 0, offload_layers: None }
    }
}

/// Blocks of the scheduler's pool, and how many of them the device holds. On a CPU they are one pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pools {
    pub(crate) host: usize,
    pub(crate) device: usize,
    /// What both have beyond those. See [`super::slab_shape`].
    pub(crate) extra_pages: Option<usize>,
    /// The blocks that the device would hold if the host pool were large enough.
    pub(crate) device_max: usize,
}

/// A GPU's memory, and what has to fit in it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeviceBudget {
    pub(crate) free_bytes: u64,
    pub(crate) total_bytes: u64,
    /// How many nodes like this one the machine's GPUs could hold.
    pub(crate) devices: u64,
    /// Of the part of each block that this GPU holds.
    pub(crate) layout: KvLayout,
    /// With the step that was measured.
    pub(crate) needs: GpuNeeds,
    /// With the step that was estimated. It never keeps a node from starting.
    pub(crate) estimate: Option<GpuNeeds>,
    /// How many times more blocks it holds without their recurrent states.
    pub(crate) stateless_factor: f64,
    /// Its memory is the host's, so the host pool takes from it too.
    pub(crate) is_integrated: bool,
}

impl Pools {
    /// The one pool of a CPU, or a device's of the host's size.
    pub(crate) const fn alike(blocks: usize) -> Self {
        Self { host: blocks, device: blocks, extra_pages: None, device_max: blocks }
    }
}

/// How a device with these fast paths keeps the checkpoint's weights.
pub(crate) fn gpu_weights(checkpoint: &Checkpoint, dtype: Dtype, paths: FastPaths) -> GpuWeights<'_> {
    match paths.has(FastPath::Kernels) && paths.has(FastPath::PackedMatmul) {
        true => GpuWeights::stored(checkpoint, dtype).with_marlin(paths.has(FastPath::MarlinMoe)),
        false => GpuWeights::new(dtype, |_| None),
    }
}

/// The weights of `spec`, which is the checkpoint's or a part of it, on a device with these fast paths.
pub(crate) fn weight_bytes(checkpoint: &Checkpoint, spec: &ModelSpec, dtype: Dtype, paths: FastPaths) -> u64 {
    gpu_weights(checkpoint, dtype, paths).bytes(spec)
}

impl DeviceSize {
    pub(crate) fn utilization(&self) -> f64 {
        self.gpu_memory_utilization.unwrap_or(GPU_MEMORY_UTILIZATION)
    }

    /// With `offload_layers`, the default host pool has room for the longest context beside a copy of the device's pool.
    pub(crate) const fn for_context(self, context_blocks: u64, offload_layers: Option<u16>) -> Self {
        Self { context_blocks, offload_layers, ..self }
    }

    /// The pool of a CPU node, which refuses these flags.
    pub(crate) fn one_pool(&self, host: &Budget, size: PoolSize, flag_blocks: u64) -> Result<Pools, PoolError> {
        match self {
            Self { kv_host_size: Some(_), .. } => Err(PoolError::NeedsDevice("--kv-host-size")),
            Self { gpu_memory_utilization: Some(_), .. } => Err(PoolError::NeedsDevice("--gpu-memory-utilization")),
            _ => {
                let blocks_max = self.context_blocks.saturating_mul(DEFAULT_CONTEXTS_MAX);
                let host = host.growing(self.nodes_per_host.map_or(1, u64::from), blocks_max);
                host.blocks(size, flag_blocks).map(|blocks| Pools::alike(blocks as usize))
            }
        }
    }

    /// Both pools. `flag_blocks` is the value of `--kv-blocks`, or its default. All `devices` get as many blocks as the
    /// smallest holds. There are none for the CUDA decoder on a CPU.
    pub(crate) fn pools(
        &self,
        host: &Budget,
        devices: &[DeviceBudget],
        size: PoolSize,
        flag_blocks: u64,
    ) -> Result<Pools, PoolError> {
        let (utilization, layout) = (self.utilization(), &host.layout);
        let stated = match size {
            PoolSize::Blocks => Some(flag_blocks),
            PoolSize::Bytes(bytes) => Some(host.blocks_in(bytes)?),
            _ => None,
        };
        let fit = |device: &DeviceBudget| stated.map_or_else(|| device.blocks(utilization), |blocks| device.check(blocks));
        let each = devices.iter().map(fit).collect::<Result<Vec<_>, _>>()?;
        let wanted = each.into_iter().min().or(stated).unwrap_or(flag_blocks);
        let least = stated.unwrap_or(BLOCKS_MIN);
        let own = host.divided(self.nodes_per_host.map_or(1, usize::from));
        let mut blocks_fit = own.locked_blocks_fit();
        let shared = devices.first().filter(|device| device.is_integrated);
        if let Some(device) = shared {
            // Both pools must fit where the device's alone would.
            let room = if stated.is_some() { device.free_blocks() } else { wanted };
            blocks_fit = blocks_fit.min(room.saturating_sub(least));
        }
        let host_blocks = match self.kv_host_size {
            Some(size) => size.0 / layout.block_bytes() as u64,
            // A host pool beyond the copy of the device's would only take the same memory from that.
            None if shared.is_some() => stated.unwrap_or_else(|| (wanted / 2).min(own.pinned_blocks_max(1.0)).max(least)),
            None => {
                let share = devices.first().map_or(1.0, |device| utilization / device.devices.max(1) as f64);
                // The host has every block of the device, each with its states.
                let factors = devices.iter().filter(|_| stated.is_none()).map(|device| device.stateless_factor);
                let stateless_factor = factors.reduce(f64::min).unwrap_or(1.0);
                let longest = |layers| (KvOffload::new(wanted as u32, layers, 0).longest_blocks() as u64).min(self.context_blocks);
                // Without a container, `share` divides the machine already.
                let mut most = if host.contained { own.pinned_blocks_max(share) } else { host.pinned_blocks_max(share) };
                if self.nodes_per_host.is_some() {
                    // No other node will start, so the share of idle GPUs need not cut the context.
                    let needed = self.offload_layers.map_or(wanted, longest).min(self.context_blocks);
                    most = most.max(needed.min(own.pinned_blocks_max(1.0)));
                }
                let blocks = default_host_blocks(wanted, stateless_factor, self.offload_layers.map_or(0, longest));
                blocks.min(most).min(blocks_fit).max(least)
            }
        };
        if !(least..=blocks_fit).contains(&host_blocks) {
            let bytes = |blocks: u64| ByteSize(blocks.saturating_mul(layout.block_bytes() as u64));
            return Err(PoolError::HostPool { size: bytes(host_blocks), least: bytes(least), most: bytes(blocks_fit) });
        }
        let wanted = if shared.is_some() && stated.is_none() { (wanted - host_blocks).min(host_blocks) } else { wanted };
        let device_max = wanted.min(own.blocks_max()) as usize;
        let pools = Pools { host: host_blocks as usize, device: wanted.min(host_blocks) as usize, extra_pages: None, device_max };
        tracing::info!(device_blocks = pools.device, host_blocks, block_bytes = layout.block_bytes(), "KV pools sized");
        Ok(pools)
    }

    /// Smaller pools, after the driver has refused to page-lock so many blocks of the host's. `None` if a stated size forbids them.
    pub(crate) fn shrunk(&self, pools: Pools, size: PoolSize, refused_blocks: usize) -> Option<Pools> {
        let is_device_stated = matches!(size, PoolSize::Blocks | PoolSize::Bytes(_) | PoolSize::RankBytes(_));
        let least = if is_device_stated { pools.device } else { BLOCKS_MIN as usize };
        let host = pools.host.saturating_sub(refused_blocks) * LOCK_LIMIT_PERCENT / 100;
        if self.kv_host_size.is_some() || host < least {
            return None;
        }
        Some(Pools { host, device: pools.device.min(host), ..pools })
    }

    /// The same pools for a model with sliding windows, which can use what a stated size leaves of a block.
    pub(crate) fn paged(&self, pools: Pools, layout: KvLayout, size: PoolSize) -> Pools {
        let left = |bytes: u64| bytes as usize % layout.block_bytes() / layout.cell_bytes();
        let wanted = if let PoolSize::Bytes(bytes) = size { left(bytes) } else { 0 };
        match self.kv_host_size.map(|size| left(size.0)).filter(|on_host| *on_host < wanted) {
            None => Pools { extra_pages: Some(wanted), ..pools },
            Some(_) if pools.host > pools.device => Pools { host: pools.host - 1, extra_pages: Some(wanted), ..pools },
            on_host => Pools { extra_pages: on_host, ..pools },
        }
    }
}

impl Budget {
    /// The most that a host pool of a stated size takes.
    fn locked_blocks_fit(&self) -> u64 {
        let limit_bytes = if self.contained { self.limit_bytes } else { self.limit_bytes / 100 * MACHINE_PERCENT_MAX };
        Self { limit_bytes, ..*self }.blocks_fit().min(self.blocks_max())
    }

    /// The most that a default host pool takes. Page-locked memory cannot be reclaimed, so the nodes of a machine share half of it
    /// as they share its GPUs.
    fn pinned_blocks_max(&self, share: f64) -> u64 {
        let bytes = match self.contained {
            true => self.limit_bytes.saturating_sub(CUDA_BYTES) / 100 * AUTO_PERCENT,
            false => (self.limit_bytes as f64 * share / 2.0) as u64,
        };
        (bytes / self.block_cost_bytes()).min(self.blocks_max())
    }
}

impl DeviceBudget {
    /// The blocks that fit in a share of the device.
    fn blocks(&self, utilization: f64) -> Result<u64, PoolError> {
        let GpuNeeds { weight_bytes, step_bytes, .. } = self.needs;
        let share = (self.total_bytes as f64 * utilization) as u64;
        let usable = share.saturating_sub(CUDA_BYTES);
        if usable > self.free_bytes {
            return Err(PoolError::DeviceTaken { free: ByteSize(self.free_bytes), total: ByteSize(self.total_bytes), utilization });
        }
        let blocks = self.needs.blocks(self.layout, share);
        if blocks < BLOCKS_MIN {
            let [weights, runtime, share] = [weight_bytes, step_bytes + CUDA_BYTES, share].map(ByteSize);
            return Err(PoolError::DeviceShare { weights, runtime, share, utilization });
        }
        let estimated = self.estimate.map(|needs| needs.blocks(self.layout, share)).filter(|estimated| *estimated >= BLOCKS_MIN);
        Ok(estimated.map_or(blocks, |estimated| estimated.min(blocks)))
    }

    /// The blocks that fit in its free memory beside the weights.
    fn free_blocks(&self) -> u64 {
        self.free_bytes.saturating_sub(self.needs.weight_bytes) / self.layout.block_bytes() as u64
    }

    /// A stated size only has to fit beside the weights. The warm-up finds out whether a step does too.
    fn check(&self, blocks: u64) -> Result<u64, PoolError> {
        let pool_bytes = blocks.saturating_mul(self.layout.block_bytes() as u64);
        if pool_bytes.saturating_add(self.needs.weight_bytes) > self.free_bytes {
            let [weights, pool, free] = [self.needs.weight_bytes, pool_bytes, self.free_bytes].map(ByteSize);
            return Err(PoolError::DevicePool { weights, pool, free });
        }
        Ok(blocks)
    }
}

#[cfg(test)]
mod tests {
    use bytesize::{GIB, MIB};
    use millrace_types::layout::{KvDtype, KvParts};

    use super::*;

    /// Llama-3.1-8B: blocks of 2 MiB.
    const LAYOUT: KvLayout =
        KvLayout { layers: 32, parts: KvParts::KeysValues, kv_heads: 8, head_dim: 128, block_tokens: 16, dtype: KvDtype::Bf16 };

    fn gpu(total_gib: u64) -> DeviceBudget {
        let mut needs = GpuNeeds::default();
        (needs.weight_bytes, needs.step_bytes, needs.context_token_bytes, needs.positions) = (15 * GIB, GIB, 8192, 131_072);
        DeviceBudget {
            free_bytes: total_gib * GIB - 500 * MIB,
            total_bytes: total_gib * GIB,
            devices: 1,
            layout: LAYOUT,
            needs,
            estimate: None,
            stateless_factor: 1.0,
            is_integrated: false,
        }
    }

    fn host(limit_gib: u64, contained: bool) -> Budget {
        Budget {
            limit_name: "the cgroup memory limit",
            grown_blocks: 0,
            layout: LAYOUT,
            weight_bytes: None,
            limit_bytes: limit_gib * GIB,
            contained,
            block_growth: 1,
            locking_ranks: 0,
            ring_bytes: 0,
        }
    }

    fn flags(gpu_memory_utilization: Option<f64>, host_gib: Option<u64>) -> DeviceSize {
        DeviceSize { gpu_memory_utilization, kv_host_size: host_gib.map(ByteSize::gib), ..DeviceSize::default() }
    }

    /// Device and host blocks on a large machine.
    fn pools(flags: DeviceSize, gpu: DeviceBudget, size: PoolSize) -> Result<(usize, usize), String> {
        let pools = flags.pools(&host(1024, false), &[gpu], size, 2048);
        pools.map(|pools| (pools.device, pools.host)).map_err(|error| error.to_string())
    }

    #[test]
    fn the_device_pool_takes_what_its_share_leaves() {
        // 72 GiB, less 15 of weights and one each for CUDA, a step and the longest context.
        for size in [PoolSize::Unstated, PoolSize::Auto] {
            assert_eq!(pools(flags(None, None), gpu(80), size), Ok((54 * 512, 108 * 512)));
        }
        assert_eq!(pools(flags(Some(0.5), Some(300)), gpu(80), PoolSize::Unstated), Ok((22 * 512, 300 * 512)));
        // 4.6 GiB are left. The pool bounds the context here, so attention needs a sixteenth of it, not 1 GiB.
        assert_eq!(pools(flags(None, None), gpu(24), PoolSize::Unstated), Ok((2216, 4432)));
    }

    #[test]
    fn both_pools_of_an_integrated_gpu_fit_in_its_share() {
        // As above, the share leaves 54 GiB.
        let gib = |flags: DeviceSize, size| {
            let pools = flags.pools(&host(80, false), &[DeviceBudget { is_integrated: true, ..gpu(80) }], size, 2048)?;
            assert_eq!(pools.device, pools.device_max, "more host memory is no cure");
            Ok::<_, PoolError>((pools.device / 512, pools.host / 512))
        };
        assert_eq!(gib(flags(None, None), PoolSize::Unstated).unwrap(), (27, 27));
        assert_eq!(gib(flags(None, Some(40)), PoolSize::Unstated).unwrap(), (14, 40));
        assert_eq!(gib(flags(None, None), PoolSize::Bytes(30 * GIB)).unwrap(), (30, 30));
        for (host_gib, size) in [(Some(60), PoolSize::Unstated), (None, PoolSize::Bytes(40 * GIB))] {
            assert!(matches!(gib(flags(None, host_gib), size), Err(PoolError::HostPool { .. })), "{host_gib:?}");
        }
    }

    #[test]
    fn the_larger_step_counts_but_only_a_measured_one_refuses() {
        let device_gib = |estimated_gib: u64| {
            let mut estimate = gpu(80).needs;
            estimate.step_bytes = estimated_gib * GIB;
            pools(flags(None, None), DeviceBudget { estimate: Some(estimate), ..gpu(80) }, PoolSize::Unstated).unwrap().0 / 512
        };
        assert_eq!([0, 3, 60].map(device_gib), [54, 52, 54]);
    }

    #[test]
    fn ranks_hold_their_part_of_each_block_and_the_smallest_decides() {
        let rank = |total_gib| DeviceBudget { layout: KvLayout { kv_heads: 4, ..LAYOUT }, ..gpu(total_gib) };
        let blocks =
            |ranks: &[DeviceBudget]| flags(None, None).pools(&host(1024, false), ranks, PoolSize::Unstated, 0).unwrap().device;
        assert_eq!([blocks(&[rank(80), rank(80)]), blocks(&[rank(80), rank(40)])], [54 * 1024, 18 * 1024]);
    }

    #[test]
    fn the_host_has_all_blocks_that_the_device_holds_without_their_states() {
        let hybrid = DeviceBudget { stateless_factor: 4.0, ..gpu(80) };
        assert_eq!(pools(flags(None, None), hybrid, PoolSize::Unstated), Ok((54 * 512, 216 * 512)));
        assert_eq!(pools(flags(None, None), hybrid, PoolSize::Blocks), Ok((2048, 4096)));
    }

    #[test]
    fn a_stated_size_wins() {
        assert_eq!(pools(flags(Some(0.1), None), gpu(80), PoolSize::Blocks), Ok((2048, 4096)));
        assert_eq!(pools(flags(None, Some(60)), gpu(80), PoolSize::Bytes(60 * GIB)), Ok((60 * 512, 60 * 512)));
    }

    #[test]
    fn paged_pools_take_the_rest_of_a_block_within_both_stated_sizes() {
        let paged = |host_bytes: Option<u64>| {
            let (flags, size) =
                (DeviceSize { kv_host_size: host_bytes.map(ByteSize), ..flags(None, None) }, PoolSize::Bytes(9 * MIB));
            let pools = flags.paged(flags.pools(&host(1024, false), &[gpu(80)], size, 0).unwrap(), LAYOUT, size);
            (pools.device, pools.host, pools.extra_pages.unwrap())
        };
        let sizes = [None, Some(9 * MIB), Some(12 * MIB), Some(8 * MIB)];
        assert_eq!(sizes.map(paged), [(4, 8, 16), (4, 4, 16), (4, 5, 16), (4, 4, 0)]);
    }

    #[test]
    fn host_memory_bounds_both_pools() {
        let sized = |host: Budget, devices| {
            let pools = flags(None, None).pools(&host, &[DeviceBudget { devices, ..gpu(80) }], PoolSize::Unstated, 2048).unwrap();
            (pools.device / 512, pools.host / 512)
        };
        assert_eq!([sized(host(102, true), 8), sized(host(52, true), 8)], [(54, 80), (40, 40)]);
        assert_eq!([sized(host(1024, false), 1), sized(host(1024, false), 8)], [(54, 108), (54, 57)]);
        assert_eq!(pools(flags(None, Some(10)), gpu(80), PoolSize::Unstated), Ok((5120, 5120)));
    }

    #[test]
    fn only_default_sizes_shrink_to_what_the_driver_page_locks() {
        let shrunk = |host_gib, size, refused_blocks| {
            let pools = Pools { host: 2000, device: 1000, extra_pages: None, device_max: 1000 };
            flags(None, host_gib).shrunk(pools, size, refused_blocks).map(|pools| (pools.device, pools.host))
        };
        assert_eq!(shrunk(None, PoolSize::Unstated, 500), Some((1000, 1350)));
        assert_eq!(shrunk(None, PoolSize::Unstated, 1500), Some((450, 450)));
        assert_eq!(shrunk(None, PoolSize::Unstated, 2000), None);
        assert_eq!(shrunk(None, PoolSize::Blocks, 500), Some((1000, 1350)));
        assert_eq!(shrunk(None, PoolSize::Blocks, 1500), None);
        assert_eq!(shrunk(Some(4), PoolSize::Unstated, 500), None);
    }

    #[test]
    fn each_rank_adds_the_drivers_overhead() {
        let fits = |gib, ranks| {
            flags(None, Some(gib)).pools(&host(1024, false).locked_by(ranks), &[gpu(80)], PoolSize::Unstated, 0).is_ok()
        };
        // 931 GiB are a terabyte.
        assert_eq!([fits(931, 1), fits(931, 8), fits(900, 8), fits(980, 1)], [true, false, true, false]);
    }

    #[test]
    fn the_nodes_of_a_host_divide_its_memory() {
        let host_gib = |stated_gib, host: Budget| {
            let flags = DeviceSize { nodes_per_host: Some(2), ..flags(None, stated_gib) };
            let pools = flags.pools(&host, &[DeviceBudget { devices: 2, ..gpu(80) }], PoolSize::Unstated, 0);
            pools.ok().map(|pools| pools.host / 512)
        };
        assert_eq!([480, 500].map(|gib| host_gib(Some(gib), host(1024, false))), [Some(480), None]);
        assert_eq!([host_gib(None, host(204, true)), host_gib(None, host(400, false))], [Some(80), Some(89)]);
    }

    #[test]
    fn a_node_that_is_alone_takes_the_share_of_idle_gpus_for_its_context() {
        let host_gib = |nodes_per_host, context_gib: u64| {
            let flags = DeviceSize { nodes_per_host, ..flags(None, None) }.for_context(context_gib * 512, None);
            flags.pools(&host(80, false), &[DeviceBudget { devices: 8, ..gpu(80) }], PoolSize::Unstated, 0).unwrap().host / 512
        };
        assert_eq!([host_gib(None, 16), host_gib(Some(1), 16), host_gib(Some(1), 100)], [4, 16, 39]);
    }

    #[test]
    fn what_does_not_fit_is_refused_with_the_figures() {
        let taken = DeviceBudget { free_bytes: 30 * GIB, ..gpu(80) };
        for (flags, gpu, size, words) in [
            (flags(None, None), taken, PoolSize::Unstated, "only 30.0 GiB of the GPU's 80.0 GiB"),
            (flags(Some(0.5), None), gpu(24), PoolSize::Unstated, "weights (15.0 GiB)"),
            (flags(None, None), gpu(24), PoolSize::Bytes(10 * GIB), "KV pool (10.0 GiB)"),
            (flags(None, Some(1)), gpu(80), PoolSize::Blocks, "at least 4.0 GiB"),
            (flags(None, Some(2000)), gpu(80), PoolSize::Unstated, "--kv-host-size"),
        ] {
            let error = pools(flags, gpu, size).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }
}
