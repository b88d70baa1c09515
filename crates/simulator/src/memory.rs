//! The sizes of a node's KV pools, and what a sequence takes of them. The rules are those of `millrace_model::memory`.
//!
//! A pool is sized in whole blocks. A model with sliding windows or recurrent states keeps those pages for few blocks, so the same
//! memory holds more blocks than that (`docs/design/kv-cache.md`).

use millrace_checkpoint::spec::{GpuNeeds, GpuStep, KvShard, Layer, Parallel};
use millrace_core::device::{DeviceMemory, KvOffload};
use millrace_core::layout::Windows;
use millrace_options::defaults;

use crate::storage::RecordBytes;
use crate::{Pool, Setup, SetupError};

/// Blocks of all pools together. The simulator needs about 100 bytes for each.
pub(crate) const BLOCKS_MAX: u64 = 100_000_000;
/// The tokens and sequences of the steps that an error may advise, and the KV that such a step must leave.
const SMALLER_STEPS: [(u32, u32); 3] = [(2048, 128), (1024, 64), (512, 32)];
const ADVISED_TOKENS_MIN: u64 = 4096;

/// The KV pools of one node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Blocks {
    /// Whole blocks that the GPUs' memory holds.
    pub device: u32,
    /// Whole blocks that the host's memory holds.
    pub host: u32,
    /// Physical blocks of the host pool.
    pub slots: u32,
    pub offload: Option<KvOffload>,
}

/// The memory of one node's KV pools.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PoolBytes {
    /// On all its GPUs, without the copies of KV heads that several ranks hold.
    pub device: u64,
    /// In host memory. It includes a copy of the GPUs' pool.
    pub host: u64,
}

impl Setup {
    /// Tokens that the GPUs of one node of `pool` hold, as one sequence with its windows or states.
    ///
    /// # Errors
    /// The model cannot be divided so, or leaves no memory for KV.
    pub fn device_tokens(&self, pool: &Pool) -> Result<u64, SetupError> {
        let blocks = self.blocks(pool)?;
        let block_tokens = u64::from(self.model.layout.block_tokens);
        let Some(windows) = self.windows() else { return Ok(u64::from(blocks.device) * block_tokens) };
        let kept = windows.kept_blocks_max().min(blocks.device as usize);
        let mut longest = windows.longest_in(blocks.host as usize * windows.layers().len(), blocks.slots as usize);
        for memory in self.device_memories(pool, blocks.device)? {
            let beside_windows = memory.total_bytes - kept * memory.window_bytes;
            let fitting = beside_windows.checked_div(memory.block_bytes).unwrap_or(usize::MAX);
            longest = longest.min(fitting);
        }
        Ok(longest as u64 * block_tokens)
    }

    /// The KV memory of one node of `pool`.
    ///
    /// # Errors
    /// As [`Self::device_tokens`].
    pub fn pool_bytes(&self, pool: &Pool) -> Result<PoolBytes, SetupError> {
        let blocks = self.blocks(pool)?;
        let device = u64::from(blocks.device) * self.block_bytes();
        let host = self.host_bytes.unwrap_or(u64::from(blocks.host) * self.block_bytes());
        Ok(PoolBytes { device, host: host.max(device) })
    }

    /// Bytes of a KV block without its windows or states, which is what most blocks of a long history take.
    #[must_use]
    pub fn bare_block_bytes(&self) -> u64 {
        RecordBytes::new(self, self.model.layout).bare
    }

    /// What an idle history takes of a host pool or a disk: its blocks, and the windows or states at its end and on the grid.
    #[must_use]
    pub fn history_bytes(&self, tokens: u64) -> u64 {
        let blocks = self.model.layout.blocks(tokens as usize);
        let Some(windows) = self.windows() else { return blocks as u64 * self.block_bytes() };
        let before_end = blocks.saturating_sub(windows.kept_blocks_max());
        let kept = blocks - before_end + (0..before_end).filter(|block| windows.is_on_grid(*block)).count();
        let left_out_bytes = (blocks - kept) * windows.window_pages() * self.model.layout.cell_bytes();
        blocks as u64 * self.block_bytes() - left_out_bytes as u64
    }

    /// The pages of a block that a node keeps only where a prefix may end: the sliding windows, or else the recurrent states.
    pub(crate) fn windows(&self) -> Option<Windows> {
        self.model.spec.kv_windows_or_states(self.model.layout)
    }

    /// How each GPU of a node divides the memory of `blocks` whole blocks. Empty for a model without windows or states.
    pub(crate) fn device_memories(&self, pool: &Pool, blocks: u32) -> Result<Vec<DeviceMemory>, SetupError> {
        let mut memories = Vec::new();
        if self.windows().is_none() {
            return Ok(memories);
        }
        for rank in pool.parallel.ranks_of(0) {
            let spec = self.model.spec.for_rank(rank).map_err(setup_error)?;
            let shard = KvShard::on_device(&spec, self.model.layout);
            let mut memory = DeviceMemory::default();
            memory.total_bytes = blocks as usize * shard.slot_bytes();
            memory.block_bytes = shard.slot_bytes() - shard.window_bytes();
            memory.window_bytes = shard.window_bytes();
            memory.has_states = spec.layers.iter().any(Layer::is_recurrent);
            memories.push(memory);
        }
        memories.dedup();
        Ok(memories)
    }

    pub(crate) fn blocks(&self, pool: &Pool) -> Result<Blocks, SetupError> {
        let device = self.whole_device_blocks(pool)?.min(BLOCKS_MAX) as u32;
        let offload = self.kv_offload.then(|| self.model.kv_offload(pool.parallel, device, &self.device.datasheet));
        let offload = offload.transpose().map_err(setup_error)?;
        if offload.is_some() && self.drafts.is_some() {
            return Err(SetupError("--kv-offload does not support a draft head".into()));
        }
        let host = match self.host_bytes {
            Some(bytes) => bytes / self.block_bytes(),
            None => self.default_host_blocks(pool, device, offload)?,
        };
        let host = host.clamp(device.into(), BLOCKS_MAX + 1);
        let slots = self.windows().map_or(host, |windows| windows.slots(host as usize) as u64);
        Ok(Blocks { device, host: host as u32, slots: slots.min(BLOCKS_MAX + 1) as u32, offload })
    }

    fn whole_device_blocks(&self, pool: &Pool) -> Result<u64, SetupError> {
        let fitting = self.fitting_blocks(pool, GpuStep::new(pool.step_tokens, self.sequences_max))?;
        let blocks = self.device_blocks.map_or(fitting, u64::from);
        if blocks < GpuNeeds::BLOCKS_MIN {
            let gpus = format!("{} x {}", pool.parallel.world(), self.device.name);
            return Err(SetupError(format!(
                "{} leaves no memory for KV on {gpus}; {}",
                self.model.name,
                self.memory_advice(pool)?
            )));
        }
        Ok(blocks)
    }

    /// The flags that leave memory for KV.
    fn memory_advice(&self, pool: &Pool) -> Result<String, SetupError> {
        if self.device_blocks.is_some() {
            return Ok("raise --kv-blocks".into());
        }
        let more_gpus = if pool.parallel.data > 1 {
            "raise --data-parallel-size or --tensor-parallel-size"
        } else {
            "raise --tensor-parallel-size"
        };
        for (tokens, sequences) in SMALLER_STEPS {
            let tokens = tokens.min(pool.step_tokens);
            let sequences = sequences.min(self.sequences_max);
            let kv_tokens = self.fitting_blocks(pool, GpuStep::new(tokens, sequences))? * u64::from(self.model.layout.block_tokens);
            if kv_tokens >= ADVISED_TOKENS_MIN {
                let flags = format!("--max-num-batched-tokens {tokens} --max-num-seqs {sequences}");
                return Ok(format!("give {flags}, which leaves {kv_tokens} tokens, or {more_gpus}"));
            }
        }
        Ok(more_gpus.into())
    }

    /// The whole blocks that fit beside the weights and such a step.
    fn fitting_blocks(&self, pool: &Pool, step: GpuStep) -> Result<u64, SetupError> {
        let mut fitting = self
            .model
            .device_blocks(pool.parallel, step, &self.device.datasheet, self.gpu_memory_utilization)
            .map_err(setup_error)?;
        if let Some(head) = self.draft_head(&Pool { parallel: Parallel::SINGLE.with_data(pool.parallel.data), ..*pool }) {
            fitting = fitting.saturating_sub(head.weight_bytes() / self.model.layout.block_bytes() as u64);
            // The head has a page for every physical block, also for those without their windows.
            let pages = u64::from(self.model.layout.layers);
            let head_pages = self.windows().map_or(1, |windows| (windows.slots(pages as usize) as u64).div_ceil(pages));
            fitting = fitting * pages / (pages + head_pages);
        }
        Ok(fitting)
    }

    fn default_host_blocks(&self, pool: &Pool, device: u32, offload: Option<KvOffload>) -> Result<u64, SetupError> {
        let mut blocks = defaults::HOST_POOL_RATIO * u64::from(device);
        if let Some(offload) = offload {
            let longest = offload.longest_blocks().min(self.model.layout.blocks(self.model.spec.max_positions));
            blocks = blocks.max(u64::from(device) + longest as u64);
        }
        if self.device_blocks.is_none() {
            // The host has room for the states of every block that the device holds without them.
            let stateless =
                |memory: DeviceMemory| if memory.has_states { memory.total_bytes / memory.block_bytes.max(1) } else { 0 };
            let fewest = self.device_memories(pool, device)?.into_iter().map(stateless).min();
            blocks = blocks.max(fewest.unwrap_or(0) as u64);
        }
        Ok(blocks)
    }
}

fn setup_error(error: impl std::error::Error) -> SetupError {
    SetupError(error.to_string())
}
