//! Sizes the KV pool, and checks that it fits in memory beside the weights before either is allocated.
//!
//! The pool's pages are committed on first use. Without this check an oversized pool starts normally and is OOM-killed under load.

mod device;

use bytesize::{ByteSize, GIB, MIB};
use millrace_checkpoint::ModelSpec;
use millrace_checkpoint::spec::ParallelError;
use millrace_host::Limit;
use millrace_kernels::slab::{CELL_ALIGN, SLAB_CELLS_MAX, SlabShape};
use millrace_options::PoolSize;
use millrace_types::engine::EngineError;
use millrace_types::layout::KvLayout;

pub(crate) use self::device::{CUDA_BYTES, DeviceBudget, DeviceSize, Pools, gpu_weights, weight_bytes};
use crate::ModelError;

/// Memory of an idle node besides weights and pool.
pub(crate) const RUNTIME_BYTES: u64 = 200 * MIB;
/// The part of that which is mapped libraries or idle buffers, and so is there for images even beside the largest pool.
const SPARE_BYTES_MIN: u64 = 128 * MIB;
/// An automatic pool leaves room for the rings of so many links to nodes of the same host. A ring has a window for each data
/// connection, up to a limit.
const RING_LINKS: u64 = 8;
const RING_WINDOW_BYTES: u64 = 8 * MIB;
const RING_WINDOWS_MAX: usize = 4;
/// The share of the remaining memory that `auto` takes. The rest is for activations, images and network buffers.
const AUTO_PERCENT: u64 = 80;
/// The default pool of a CPU node grows by this share of the memory that the weights and [`UNTOUCHED_BYTES`] leave. The rest of a
/// large machine is for other programs and the page cache, which the disk tier uses.
const GROWTH_PERCENT: u64 = 25;
const UNTOUCHED_BYTES: u64 = 32 * GIB;
/// Bookkeeping for each layer of a block: its lock, and a share of the block's hash table entries.
const PAGE_OVERHEAD_BYTES: u64 = 128;
/// For each 4 KiB that a rank page-locks, NVIDIA's driver keeps 32 bytes, and the rank's page tables 8.
const LOCKED_PAGE_BYTES: u64 = 4096;
const LOCKED_PAGE_OVERHEAD_BYTES: u64 = 40;
/// The range of `--kv-blocks`.
const BLOCKS_MIN: u64 = millrace_checkpoint::spec::GpuNeeds::BLOCKS_MIN;
const BLOCKS_MAX: u64 = 1 << 24;

/// Why a model cannot be opened with the requested pool.
#[derive(Debug, thiserror::Error)]
pub enum PoolError {
    /// The model cannot be loaded.
    #[error(transparent)]
    Model(#[from] ModelError),
    /// The size is too few or too many blocks.
    #[error("--kv-cache-size {size} is out of range: the pool needs {BLOCKS_MIN} to {blocks_max} blocks of {block} each")]
    Range {
        /// The requested size.
        size: ByteSize,
        /// The size of one block.
        block: ByteSize,
        /// The most blocks that a pool of this model can have.
        blocks_max: u64,
    },
    /// Weights and pool exceed the limit.
    #[error(
        "not enough memory: weights ({weights}), KV pool ({pool}, {blocks} blocks) and runtime ({}) exceed {limit_name} of {limit}; {}",
        ByteSize(RUNTIME_BYTES), advice(*.blocks_fit)
    )]
    Memory {
        /// The weights, as loaded.
        weights: ByteSize,
        /// The pool, with its bookkeeping.
        pool: ByteSize,
        /// Blocks of the pool.
        blocks: u64,
        /// Blocks that would fit.
        blocks_fit: u64,
        /// The limit.
        limit: ByteSize,
        /// Where the limit comes from.
        limit_name: &'static str,
    },
    /// Other processes hold part of the node's share of the GPU.
    #[error(
        "only {free} of the GPU's {total} are free, less than --gpu-memory-utilization {utilization} asks for; \
         give this node another --device, or lower the flag for all nodes on this one"
    )]
    DeviceTaken {
        /// Free memory.
        free: ByteSize,
        /// All of it.
        total: ByteSize,
        /// The node's share.
        utilization: f64,
    },
    /// The node's share of the GPU leaves no room for a pool.
    #[error(
        "not enough GPU memory: weights ({weights}) and activations and runtime ({runtime}) leave no KV pool in {share} \
         (--gpu-memory-utilization {utilization})"
    )]
    DeviceShare {
        /// The weights on the device.
        weights: ByteSize,
        /// The largest step, and CUDA's own.
        runtime: ByteSize,
        /// What the node may use.
        share: ByteSize,
        /// That as a fraction of the device.
        utilization: f64,
    },
    /// Weights and a pool of a stated size exceed the GPU.
    #[error("not enough GPU memory: weights ({weights}) and KV pool ({pool}) exceed the free {free}")]
    DevicePool {
        /// The weights on the device.
        weights: ByteSize,
        /// The pool.
        pool: ByteSize,
        /// Free memory of the device.
        free: ByteSize,
    },
    /// [`Self::DeviceShare`] or [`Self::DevicePool`], with the flags that would let this model start.
    #[error("{shortage}; {advice}")]
    DeviceMemory {
        /// What does not fit.
        shortage: Box<PoolError>,
        /// What would.
        advice: String,
    },
    /// `--max-image-pixels` for a node that has no images to scale.
    #[error("--max-image-pixels needs a vision encoder that takes images of any size, and this node has none")]
    ImagePixels,
    /// The host pool is smaller than the device's, or exceeds the host's memory.
    #[error(
        "a host KV pool of {size} (--kv-host-size) is out of range: it holds a copy of the GPU's pool, so it needs at least {least}, \
         and the host's memory limit allows at most {most}, after the driver's 1% for each rank and the shares of other nodes"
    )]
    HostPool {
        /// Its size.
        size: ByteSize,
        /// The smallest size.
        least: ByteSize,
        /// The largest.
        most: ByteSize,
    },
    /// The model's KV cannot be streamed from host memory.
    #[error("--kv-offload does not support this model or these flags: {0}")]
    KvOffload(String),
    /// A flag for GPUs on a CPU node.
    #[error("{0} needs --device cuda:N; on a CPU, --kv-cache-size sizes the one KV pool")]
    NeedsDevice(&'static str),
    /// The CPU backend has no FP8 KV.
    #[error("--kv-cache-dtype fp8 needs a GPU; on a CPU use int8, which also halves the KV cache")]
    Fp8OnCpu,
    /// The largest step failed.
    #[error(
        "the warm-up step failed; if the GPU is out of memory, lower --step-tokens, --gpu-memory-utilization or the KV pool's size"
    )]
    WarmUp(#[source] EngineError),
    /// The fast paths could not be compared with the plain path.
    #[error("checking the GPU's fast paths failed (`millctl gpu-check` tells more, and --skip-fast-path-check starts without it)")]
    FastPathCheck(#[source] ModelError),
    /// The model cannot be split as asked.
    #[error(transparent)]
    Parallel(#[from] ParallelError),
    /// A rank could not be started, or has failed.
    #[error("{0}")]
    Ranks(String),
}

fn advice(blocks_fit: u64) -> String {
    match blocks_fit {
        ..BLOCKS_MIN => "give the node more memory or use a smaller model".into(),
        _ => format!("at most {blocks_fit} blocks fit: lower --kv-cache-size or --kv-blocks, or give the node more memory"),
    }
}

/// The KV memory for `blocks` whole blocks. With `extra_pages`, a model with sliding windows has that many more pages, and the
/// caller must [map](millrace_kernels::KvSlab::set_mapped) them.
pub(crate) fn slab_shape(spec: &ModelSpec, layout: KvLayout, blocks: usize, extra_pages: Option<usize>) -> SlabShape {
    let (shape, layers) = (|slots| SlabShape::new(layout.cell_bytes(), layout.layers.into(), slots), usize::from(layout.layers));
    match spec.kv_windows_or_states(layout).zip(extra_pages) {
        Some((windows, extra)) => {
            // A slab with no more slots than whole blocks counts as one that keeps every state, and could not receive from a paged one.
            let least = if windows.are_states() { blocks + extra / layers + 1 } else { 0 };
            shape(windows.slots(blocks + extra.div_ceil(layers)).max(least)).paged(blocks * layers + extra)
        }
        None => shape(blocks),
    }
}

/// Host memory, and what has to fit in it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    layout: KvLayout,
    /// `None` when the weights are on a GPU.
    weight_bytes: Option<u64>,
    limit_bytes: u64,
    /// Whether the limit is the process's own, not the machine's.
    contained: bool,
    /// Where the limit comes from, for messages.
    limit_name: &'static str,
    /// The size that a default pool grows to, if that is more than the default of `--kv-blocks`.
    grown_blocks: u64,
    /// How many times larger a block is than `--block-tokens` asked for.
    block_growth: u64,
    /// The ranks that each page-lock the whole pool; 0 on a CPU.
    locking_ranks: u64,
    /// For KV that passes through shared memory.
    ring_bytes: u64,
}

impl Budget {
    /// `machine` is the part of the machine's memory that the pool may take, where the system tells it.
    pub(crate) fn of_process(machine: Option<Limit>, layout: KvLayout, asked_block_tokens: u16, weight_bytes: Option<u64>) -> Self {
        let machine = machine.unwrap_or(Limit::new("the machine's memory", u64::MAX));
        let cgroup = Limit::cgroup().filter(|limit| limit.bytes <= machine.bytes);
        let block_growth = (layout.block_tokens / asked_block_tokens.max(1)).max(1).into();
        let limit = cgroup.unwrap_or(machine);
        // A resource limit also counts the libraries and stacks that the process has mapped by now.
        let resource = Limit::resource().filter(|own| own.free_bytes < limit.bytes);
        Self {
            layout,
            weight_bytes,
            limit_bytes: resource.map_or(limit.bytes, |own| own.free_bytes),
            contained: cgroup.is_some() || resource.is_some(),
            limit_name: resource.unwrap_or(limit).name,
            grown_blocks: 0,
            block_growth,
            locking_ranks: 0,
            ring_bytes: 0,
        }
    }

    /// For a CPU node whose default pool grows with the memory, to at most `blocks_max`. So many `nodes` share the limit.
    fn growing(self, nodes: u64, blocks_max: u64) -> Self {
        let own_bytes = self.limit_bytes.saturating_sub(UNTOUCHED_BYTES) / nodes;
        let spare_bytes = own_bytes.saturating_sub(self.weight_bytes.unwrap_or(0));
        let blocks = spare_bytes / 100 * GROWTH_PERCENT / self.block_cost_bytes();
        Self { grown_blocks: blocks.min(blocks_max).min(self.blocks_max()), ..self }
    }

    /// For a pool that so many ranks page-lock.
    pub(crate) const fn locked_by(self, ranks: usize) -> Self {
        Self { locking_ranks: ranks as u64, ..self }
    }

    /// For a node of so many ranks, whose links have the default number of data connections.
    pub(crate) fn with_rings(self, ranks: usize) -> Self {
        let cores = millrace_host::topology::Topology::of_process().parallelism();
        let windows = millrace_options::defaults::data_connections(cores, ranks).min(RING_WINDOWS_MAX);
        Self { ring_bytes: RING_LINKS * windows as u64 * RING_WINDOW_BYTES, ..self }
    }

    /// The share of one of so many nodes or data-parallel ranks on the host.
    pub(crate) fn divided(self, nodes: usize) -> Self {
        Self { limit_bytes: self.limit_bytes / nodes as u64, ..self }
    }

    /// Blocks of the pool. `flag_blocks` is the value of `--kv-blocks`, or its default.
    pub(crate) fn blocks(&self, size: PoolSize, flag_blocks: u64) -> Result<u64, PoolError> {
        let blocks_fit = self.blocks_fit();
        // A stated size may take the rings' memory, since the node may have no peer on its host.
        let blocks_beside_rings = blocks_fit.saturating_sub(self.ring_bytes.div_ceil(self.block_cost_bytes()));
        let auto = (blocks_fit * AUTO_PERCENT / 100).min(blocks_beside_rings).min(self.blocks_max()).max(BLOCKS_MIN);
        // The default pool holds as many tokens when recurrent layers enlarge its blocks.
        let default_blocks = (flag_blocks / self.block_growth).max(self.grown_blocks).max(BLOCKS_MIN);
        let blocks = match size {
            PoolSize::Blocks => flag_blocks,
            PoolSize::Bytes(bytes) => self.blocks_in(bytes)?,
            PoolSize::Auto if self.contained => auto,
            PoolSize::Auto => {
                tracing::warn!("--kv-cache-size auto needs a cgroup memory limit; using the default size");
                return self.blocks(PoolSize::Unstated, flag_blocks);
            }
            _ if default_blocks <= blocks_beside_rings => default_blocks,
            _ => {
                tracing::warn!(default_blocks, blocks_fit, "the default KV pool does not fit in memory; shrinking it");
                auto
            }
        };
        let (weights, limit) = (ByteSize(self.weight_bytes.unwrap_or(0)), ByteSize(self.limit_bytes));
        let pool = ByteSize(blocks.saturating_mul(self.block_cost_bytes()));
        if blocks > blocks_fit {
            return Err(PoolError::Memory { weights, pool, blocks, blocks_fit, limit, limit_name: self.limit_name });
        }
        tracing::info!(blocks, pool_bytes = pool.0, weight_bytes = weights.0, limit_bytes = limit.0, "KV pool sized");
        Ok(blocks)
    }

    /// What the limit leaves once a pool of `blocks` is full.
    pub(crate) fn beside_pool(&self, blocks: u64) -> Limit {
        let taken = self.weight_bytes.unwrap_or(0) + RUNTIME_BYTES + blocks * self.block_cost_bytes();
        Limit::new(self.limit_name, self.limit_bytes).less(taken.min(self.limit_bytes.saturating_sub(SPARE_BYTES_MIN)))
    }

    fn blocks_in(&self, bytes: u64) -> Result<u64, PoolError> {
        let (block, blocks_max) = (ByteSize(self.layout.block_bytes() as u64), self.blocks_max());
        let blocks = bytes / block.0;
        // A size that also exceeds the memory gets that error instead.
        if blocks < BLOCKS_MIN || (blocks > blocks_max && blocks <= self.blocks_fit()) {
            return Err(PoolError::Range { size: ByteSize(bytes), block, blocks_max });
        }
        Ok(blocks)
    }

    fn blocks_fit(&self) -> u64 {
        self.limit_bytes.saturating_sub(self.weight_bytes.unwrap_or(0) + RUNTIME_BYTES) / self.block_cost_bytes()
    }

    fn blocks_max(&self) -> u64 {
        BLOCKS_MAX.min(SLAB_CELLS_MAX as u64 / u64::from(self.layout.layers))
    }

    fn block_cost_bytes(&self) -> u64 {
        let layers = u64::from(self.layout.layers);
        let bytes = self.layout.cell_bytes().next_multiple_of(CELL_ALIGN) as u64 * layers;
        let locking_bytes = (bytes * self.locking_ranks * LOCKED_PAGE_OVERHEAD_BYTES).div_ceil(LOCKED_PAGE_BYTES);
        bytes + layers * PAGE_OVERHEAD_BYTES + locking_bytes
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::layout::{KvDtype, KvParts};

    use super::*;

    /// Blocks of 1 MiB, and 300 MiB of weights.
    fn budget(limit_mib: u64) -> Budget {
        let layout =
            KvLayout { layers: 16, parts: KvParts::KeysValues, kv_heads: 8, head_dim: 128, block_tokens: 16, dtype: KvDtype::Bf16 };
        Budget {
            layout,
            weight_bytes: Some(300 * MIB),
            limit_bytes: limit_mib * MIB,
            contained: true,
            limit_name: "the cgroup memory limit",
            grown_blocks: 0,
            block_growth: 1,
            locking_ranks: 0,
            ring_bytes: 0,
        }
    }

    #[test]
    fn only_an_unstated_size_shrinks() {
        assert_eq!(budget(2600).blocks(PoolSize::Unstated, 2048).unwrap(), 2048);
        assert_eq!(budget(1502).blocks(PoolSize::Unstated, 2048).unwrap(), 800);
        assert_eq!(budget(1502).blocks(PoolSize::Bytes(1001 * MIB - 1), 2048).unwrap(), 1000);
        for size in [PoolSize::Blocks, PoolSize::Bytes(1001 * MIB), PoolSize::Bytes(u64::MAX)] {
            assert!(matches!(budget(1502).blocks(size, 2048), Err(PoolError::Memory { blocks_fit: 1000, .. })));
        }
    }

    #[test]
    fn the_default_pool_grows_with_a_large_machine() {
        let gib = |limit_gib: u64, nodes, size| {
            let budget = Budget { contained: false, ..budget(limit_gib << 10) }.growing(nodes, 100 << 10);
            (budget.blocks(size, 2048).unwrap() + 512) >> 10
        };
        assert_eq!([16, 32, 64, 256, 1024].map(|limit| gib(limit, 1, PoolSize::Unstated)), [2, 2, 8, 56, 100]);
        assert_eq!([gib(256, 2, PoolSize::Unstated), gib(256, 1, PoolSize::Blocks)], [28, 2]);
    }

    #[test]
    fn only_an_automatic_size_leaves_room_for_rings() {
        let tight = Budget { ring_bytes: 256 * MIB, ..budget(1502) };
        let sizes = [PoolSize::Auto, PoolSize::Unstated, PoolSize::Blocks];
        assert_eq!(sizes.map(|size| tight.blocks(size, 1000).unwrap()), [744, 744, 1000]);
    }

    #[test]
    fn larger_blocks_make_the_default_pool_no_larger() {
        let grown = Budget { block_growth: 34, ..budget(10_520) };
        assert_eq!([PoolSize::Unstated, PoolSize::Blocks].map(|size| grown.blocks(size, 2048).unwrap()), [60, 2048]);
    }

    #[test]
    fn auto_fills_a_container_but_not_a_machine() {
        let auto = |budget: Budget| budget.blocks(PoolSize::Auto, 2048).unwrap();
        assert_eq!(auto(budget(10_520)), 8000);
        assert_eq!(auto(Budget { contained: false, ..budget(10_520) }), 2048);
    }

    #[test]
    fn images_get_what_the_full_pool_leaves() {
        let left = |blocks| budget(1502).beside_pool(blocks).free_bytes / MIB;
        assert_eq!([left(0), left(800), left(1000)], [1002, 200, 128]);
    }

    #[test]
    fn weights_over_the_limit_are_refused_with_the_figures() {
        for size in [PoolSize::Auto, PoolSize::Unstated] {
            let error = budget(256).blocks(size, 2048).unwrap_err().to_string();
            assert!(error.contains("weights (300.0 MiB)") && error.contains("cgroup memory limit of 256.0 MiB"), "{error}");
        }
    }
}
