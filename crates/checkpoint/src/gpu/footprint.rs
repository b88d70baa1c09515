//! What each rank of a node needs of its GPU, and what a pool of so many blocks holds.
//!
//! A pool is sized in whole blocks. A model with sliding windows or recurrent states keeps those for few blocks, so the same memory
//! holds a longer sequence than that (`docs/design/kv-cache.md`).

use millrace_types::device::{DeviceMemory, KvOffload};
use millrace_types::layout::{KvLayout, Windows};

use super::{GpuLimits, GpuWeights, Kernels, StepCost, TowerNeeds};
use crate::ModelSpec;
use crate::spec::{Cache, GpuNeeds, HeadLayout, HeadSpec, KvShard, Layer, Parallel, ParallelError};

/// The default host pool, as a multiple of the GPU's. SGLang's hierarchical cache has the same.
pub const HOST_POOL_RATIO: u64 = 2;
/// Copies of a token's hidden state that a draft head has at a time, beside the taps.
const HEAD_STATE_COPIES: usize = 8;

/// A model on the GPUs of one node.
#[derive(Clone, Debug)]
pub struct Footprint {
    /// Rank 0 is the first.
    pub ranks: Vec<RankNeeds>,
    /// `None` for text only.
    pub tower: Option<TowerNeeds>,
    /// What a draft model takes of rank 0's GPU.
    pub draft_model_bytes: u64,
    /// Whether the node has `--kv-offload`.
    pub kv_offload: bool,
    whole: KvLayout,
    positions: usize,
    windows: Option<Windows>,
}

/// One rank of a [`Footprint`].
#[derive(Clone, Debug)]
pub struct RankNeeds {
    /// Its part of a draft head.
    pub head: Option<HeadNeeds>,
    /// What it reserves for LoRA adapters.
    pub adapter_bytes: u64,
    /// The weights and the buffers of collectives.
    base: GpuNeeds,
    step: StepCost,
    /// Of its part of each block.
    layout: KvLayout,
    /// The memory of one whole block.
    block: DeviceMemory,
    layers: usize,
}

/// One rank's part of a draft head.
#[derive(Clone, Copy, Debug)]
pub struct HeadNeeds {
    weight_bytes: u64,
    /// Activations for each token of a step.
    token_bytes: u64,
    /// Its KV in one block.
    block_bytes: usize,
}

/// The specs of the ranks that need the most memory, rank 0 first: the first and last of each stage, in the last data-parallel rank.
///
/// # Errors
/// The model cannot be divided so.
pub fn fullest_ranks(spec: &ModelSpec, parallel: Parallel) -> Result<Vec<ModelSpec>, ParallelError> {
    spec.check_parallel(parallel)?;
    let ranks = parallel.ranks_of(parallel.data - 1).filter(|rank| rank.tensor == 0 || rank.tensor + 1 == parallel.tensor);
    ranks.map(|rank| spec.for_rank(rank)).collect()
}

/// The default host pool beside a device pool of `blocks`. It has the recurrent states of every block that the device holds without
/// them, and room for the longest sequence that is streamed.
pub fn default_host_blocks(blocks: u64, stateless_factor: f64, streamed_blocks: u64) -> u64 {
    (HOST_POOL_RATIO * blocks).max((stateless_factor * blocks as f64) as u64).max(blocks + streamed_blocks)
}

/// `layout` with at least so many more bytes in a block.
pub fn widen(layout: KvLayout, bytes: usize) -> KvLayout {
    let more = bytes.div_ceil(layout.cell_bytes());
    KvLayout { layers: layout.layers.saturating_add(more.try_into().unwrap_or(u16::MAX)), ..layout }
}

impl Footprint {
    /// For these `ranks` of the model `spec`, whose KV has the layout `whole`.
    pub fn new(spec: &ModelSpec, ranks: &[ModelSpec], whole: KvLayout, weights: &GpuWeights<'_>, kernels: Kernels) -> Self {
        Self {
            ranks: ranks.iter().map(|rank| RankNeeds::new(rank, whole, weights, kernels)).collect(),
            tower: None,
            draft_model_bytes: 0,
            kv_offload: false,
            whole,
            positions: spec.max_positions,
            windows: spec.kv_windows_or_states(whole),
        }
    }

    /// Adds an MTP head whose files are not read: the first stage's last attention layer again, and a projection.
    pub fn add_mtp_head(&mut self, ranks: &[ModelSpec], weights: &GpuWeights<'_>) {
        for (rank, spec) in self.ranks.iter_mut().zip(ranks).filter(|(_, spec)| spec.placement.rank.stage == 0) {
            let attends = |layer: &&Layer| layer.caches.iter().any(|cache| cache.entries().is_some());
            let Some(layer) = spec.layers.iter().rfind(attends) else { continue };
            let layer_bytes: u64 = layer.weights().into_iter().map(|weight| weights.weight_bytes(weight)).sum();
            let kv_bytes = |cache: &Cache| cache.block_bytes(self.whole.block_tokens.into(), self.whole.dtype);
            rank.head = Some(HeadNeeds {
                weight_bytes: layer_bytes + weights.omitted_bytes(layer) + weights.plain_bytes(2 * spec.hidden_size.pow(2)),
                token_bytes: head_token_bytes(1, spec.streams() * spec.hidden_size),
                block_bytes: layer.caches.iter().map(kv_bytes).sum(),
            });
        }
    }

    /// The most bytes of the model's weights on one GPU.
    pub fn weight_bytes(&self) -> u64 {
        self.ranks.iter().map(|rank| rank.base.weight_bytes).max().unwrap_or(0)
    }

    /// What the rank with this index needs beside its pool.
    pub fn needs(&self, index: usize, limits: &GpuLimits) -> GpuNeeds {
        self.needs_with_step(index, limits, self.ranks[index].step.bytes(limits.step(self.whole.block_tokens)))
    }

    /// The same with a step that was measured.
    pub fn needs_with_step(&self, index: usize, limits: &GpuLimits, [step_bytes, context_token_bytes]: [u64; 2]) -> GpuNeeds {
        let rank = &self.ranks[index];
        let mut needs = if self.kv_offload { rank.base.with_kv_offload(rank.layers) } else { rank.base };
        needs.weight_bytes += rank.adapter_bytes;
        needs.step_bytes += step_bytes;
        needs.context_token_bytes = context_token_bytes;
        if index == 0 {
            needs.weight_bytes += self.draft_model_bytes + self.tower.map_or(0, |tower| tower.bytes(limits.image_pixels));
        }
        if let Some(head) = rank.head.filter(|_| !limits.drops_head) {
            needs.weight_bytes += head.bytes(limits.step(self.whole.block_tokens).tokens);
        }
        needs
    }

    /// The layout of a whole block on the GPU of the rank with this index, with its draft head's pages.
    pub fn layout(&self, index: usize, limits: &GpuLimits) -> KvLayout {
        let rank = &self.ranks[index];
        let Some(head) = rank.head.filter(|_| !limits.drops_head) else { return rank.layout };
        // Blocks without their windows or states have the head's pages too.
        let blocks = match &self.windows {
            _ if rank.block.has_states => rank.stateless_factor(),
            Some(windows) => (windows.slots(1) + 1) as f64,
            None => 1.0,
        };
        widen(rank.layout, (head.block_bytes as f64 * blocks) as usize)
    }

    /// The whole blocks that fit in `share_bytes` of each GPU; 0 if they are too few for a pool.
    pub fn blocks(&self, limits: &GpuLimits, share_bytes: u64) -> u64 {
        let of_rank = |index| self.needs(index, limits).blocks(self.layout(index, limits), share_bytes);
        (0..self.ranks.len()).map(of_rank).min().filter(|blocks| *blocks >= GpuNeeds::BLOCKS_MIN).unwrap_or(0)
    }

    /// How each kind of GPU divides the memory of so many whole blocks. Empty for a model without windows or states.
    pub fn memories(&self, blocks: u64) -> Vec<DeviceMemory> {
        let mut memories = Vec::new();
        for rank in self.ranks.iter().filter(|_| self.windows.is_some()) {
            let mut memory = rank.block;
            memory.total_bytes *= blocks as usize;
            memories.push(memory);
        }
        memories.dedup();
        memories
    }

    /// How many times more blocks the GPUs hold without their recurrent states.
    pub fn stateless_factor(&self) -> f64 {
        self.ranks.iter().map(RankNeeds::stateless_factor).reduce(f64::min).unwrap_or(1.0)
    }

    /// The blocks of the longest sequence that `--kv-offload` streams through a device pool of `blocks`.
    pub fn streamed_blocks(&self, blocks: u64) -> u64 {
        let layers = self.ranks.iter().map(|rank| rank.layers).min().unwrap_or(0);
        let offload = KvOffload::new(blocks.try_into().unwrap_or(u32::MAX), layers as u16, 0);
        offload.longest_blocks().min(self.whole.blocks(self.positions)) as u64
    }

    /// The tokens of the longest sequence that these pools hold without offloading. The model's context may be shorter.
    pub fn tokens(&self, blocks: u64, host_blocks: u64) -> u64 {
        let block_tokens = u64::from(self.whole.block_tokens);
        let Some(windows) = &self.windows else { return blocks * block_tokens };
        let mut longest = windows.longest_in(host_blocks as usize * windows.layers().len(), windows.slots(host_blocks as usize));
        for memory in self.memories(blocks) {
            longest = longest.min(memory.longest_blocks(windows.kept_blocks_max()));
        }
        longest as u64 * block_tokens
    }
}

impl RankNeeds {
    fn new(spec: &ModelSpec, whole: KvLayout, weights: &GpuWeights<'_>, kernels: Kernels) -> Self {
        let shard = KvShard::on_device(spec, whole);
        let block = DeviceMemory {
            total_bytes: shard.slot_bytes(),
            block_bytes: shard.slot_bytes() - shard.window_bytes(),
            window_bytes: shard.window_bytes(),
            has_states: spec.layers.iter().any(Layer::is_recurrent),
        };
        Self {
            head: None,
            adapter_bytes: 0,
            base: GpuNeeds::new(spec, weights.bytes(spec), [0; 2]),
            step: StepCost::new(spec, whole, kernels),
            layout: KvShard::new(spec, whole).layout(),
            block,
            layers: spec.layers.len(),
        }
    }

    /// How many times more blocks its GPU holds without their recurrent states.
    pub fn stateless_factor(&self) -> f64 {
        if self.block.has_states { self.block.total_bytes as f64 / self.block.block_bytes.max(1) as f64 } else { 1.0 }
    }
}

impl HeadNeeds {
    /// For a rank's `spec` of a head.
    pub fn new(spec: &HeadSpec, layout: HeadLayout, weights: &GpuWeights<'_>) -> Self {
        Self {
            weight_bytes: spec.weights().into_iter().map(|weight| weights.weight_bytes(weight)).sum(),
            token_bytes: head_token_bytes(spec.taps.len(), spec.state_width()),
            block_bytes: KvShard::new(&spec.decoder, layout.kv).slot_bytes(),
        }
    }

    /// Its weights, and its activations in a step of so many tokens.
    pub const fn bytes(&self, step_tokens: usize) -> u64 {
        self.weight_bytes + step_tokens as u64 * self.token_bytes
    }
}

const fn head_token_bytes(taps: usize, state_width: usize) -> u64 {
    ((taps + HEAD_STATE_COPIES) * state_width * size_of::<f32>()) as u64
}
