//! The sizes of a node's KV pools, and what a sequence takes of them. The estimate is that of real nodes (`millrace_checkpoint::gpu`).

use millrace_checkpoint::gpu::{Footprint, GpuLimits, Target, default_host_blocks, layout_advice};
use millrace_checkpoint::spec::{GpuNeeds, Parallel};
use millrace_types::device::{DeviceMemory, KvOffload};
use millrace_types::layout::Windows;

use crate::storage::RecordBytes;
use crate::{Pool, Setup, SetupError};

/// Blocks of all pools together. The simulator needs about 100 bytes for each.
pub(crate) const BLOCKS_MAX: u64 = 100_000_000;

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
    /// The limits of a step that leave these pools.
    pub limits: GpuLimits,
    /// The longest sequence that they hold without offloading.
    pub tokens: u64,
}

/// The memory of one node's KV pools.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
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
        Ok(self.blocks(pool)?.tokens)
    }

    /// The limits of the steps of one node of `pool`. As on a real node, defaults are lowered where they would leave too little KV.
    ///
    /// # Errors
    /// As [`Self::device_tokens`].
    pub fn limits(&self, pool: &Pool) -> Result<GpuLimits, SetupError> {
        Ok(self.blocks(pool)?.limits)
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
        if self.windows().is_none() {
            return Ok(Vec::new());
        }
        Ok(self.footprint(pool.parallel)?.memories(blocks.into()))
    }

    pub(crate) fn blocks(&self, pool: &Pool) -> Result<Blocks, SetupError> {
        let footprint = self.footprint(pool.parallel)?;
        let target = self.target(pool);
        let (gpu, stated_blocks) = (self.device_of(pool), self.stated_blocks(pool));
        let (limits, device) = match stated_blocks {
            // A stated pool also stands for weights in a format that the simulator does not have, so it is not checked.
            Some(blocks) => (target.range.most, blocks.into()),
            None => {
                let fit = footprint.fit(&target);
                (fit.limits, fit.blocks.min(BLOCKS_MAX))
            }
        };
        if device < GpuNeeds::BLOCKS_MIN {
            let gpus = format!("{} x {}", pool.parallel.world(), gpu.name);
            let advice = self.memory_advice(pool, &footprint);
            return Err(SetupError(format!("{} leaves no memory for KV on {gpus}; {advice}", self.model.name)));
        }
        let device = device.min(BLOCKS_MAX);
        let offload = self.kv_offload.then(|| self.model.kv_offload(pool.parallel, device as u32, &gpu.datasheet));
        let offload = offload.transpose().map_err(setup_error)?;
        if offload.is_some() && self.drafts.is_some() {
            return Err(SetupError("--kv-offload does not support a draft head".into()));
        }
        let stateless_factor = if stated_blocks.is_none() { footprint.stateless_factor() } else { 1.0 };
        let streamed_blocks = if self.kv_offload { footprint.streamed_blocks(device) } else { 0 };
        let default_host = default_host_blocks(device, stateless_factor, streamed_blocks);
        let host = self.host_bytes.map_or(default_host, |bytes| bytes / self.block_bytes()).clamp(device, BLOCKS_MAX + 1);
        let slots = self.windows().map_or(host, |windows| windows.slots(host as usize) as u64).min(BLOCKS_MAX + 1);
        let tokens = footprint.tokens(device, host);
        Ok(Blocks { device: device as u32, host: host as u32, slots: slots as u32, offload, limits, tokens })
    }

    fn stated_blocks(&self, pool: &Pool) -> Option<u32> {
        pool.device_blocks.or(self.device_blocks)
    }

    fn footprint(&self, parallel: Parallel) -> Result<Footprint, SetupError> {
        let mut footprint = self.model.footprint(parallel, self.drafts.is_some()).map_err(setup_error)?;
        footprint.kv_offload = self.kv_offload;
        Ok(footprint)
    }

    fn target(&self, pool: &Pool) -> Target {
        let mut range = self.step_flags.range((pool.step_tokens, self.sequences_of(pool)).into());
        // A simulated node has a head only if the user asks for one.
        range.least.drops_head = false;
        Target { utilization: self.gpu_memory_utilization, ..Target::new(self.device_of(pool).datasheet.usable_bytes(), range) }
    }

    /// The flags that leave memory for KV.
    fn memory_advice(&self, pool: &Pool, footprint: &Footprint) -> String {
        if self.stated_blocks(pool).is_some() {
            return "raise --kv-blocks".into();
        }
        let target = self.target(pool);
        let tokens = |parallel| self.footprint(parallel).map_or(0, |other| other.fit(&target).tokens);
        let mut cures = footprint.advice(&target);
        // The planner lacks these flags of a node.
        cures.retain(|flags| {
            !["--language-model-only", "--prompt-step-ms", "--speculative-tokens"].iter().any(|flag| flags.contains(flag))
        });
        let mut cures: Vec<String> = cures.iter().map(|flags| format!("give {flags}")).collect();
        // The planner's data-parallel ranks always share their experts.
        let layouts = layout_advice(&self.model.spec, pool.parallel.world(), tokens).join(" or ");
        match layouts.replace(" --enable-expert-parallel", "") {
            layouts if layouts.is_empty() => cures.push("choose a larger GPU".into()),
            layouts => cures.push(format!("raise --tensor-parallel-size or another parallel size, as in {layouts}")),
        }
        cures.join(", or ")
    }
}

fn setup_error(error: impl std::error::Error) -> SetupError {
    SetupError(error.to_string())
}
