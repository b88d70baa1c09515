//! Measures what the largest steps take of a GPU besides weights and KV pool, as LibTorch's allocator counts it. The mock driver runs
//! the same steps, and has nothing to count.

use millrace_c10d::memory::{release_cached, reserved_peak};
use tch::Device;

use super::{Gpu, Probe};
use crate::ModelError;
use crate::fast_paths::FastPaths;
use crate::pool_size;
use crate::warm_up::WorstSteps;
use millrace_checkpoint::spec::GpuStep;

/// Prompt scoring and speculation have up to so many rows of logits, whatever `--max-num-seqs` says.
const LOGIT_ROWS_MIN: usize = 64;

impl Probe<'_> {
    /// Sets the bytes of a step in `gpu`.
    pub(super) fn measure(&self, paths: FastPaths, mut limits: GpuStep, gpu: &mut Gpu) -> Result<(), ModelError> {
        // Only the leader has the LM head.
        let excerpt = self.spec.excerpt(if self.spec.placement.rank.is_leader() { usize::MAX } else { super::VOCAB });
        let (layout, blocks_max) = (self.layout(&excerpt), gpu.total_bytes as usize / self.layout(self.spec).block_bytes());
        // No pool on this GPU holds more.
        let mut context = self.spec.max_positions.min(blocks_max.max(1) * usize::from(layout.block_tokens));
        limits.rows = limits.rows.min(blocks_max).max(LOGIT_ROWS_MIN);
        let worst = WorstSteps { limits, layout, blocks: layout.blocks(limits.tokens) + limits.rows };
        let held = pool_size::weight_bytes(self.checkpoint, &excerpt, self.settings.dtype, paths)
            + (worst.blocks * layout.block_bytes()) as u64;
        let mut loaded = self.load(&excerpt, worst.blocks, paths)?;
        release_cached(self.settings.device)?;
        let mut run = |steps: Vec<Vec<_>>| -> Result<u64, ModelError> {
            steps.iter().try_for_each(|rows| loaded.step(rows, false).map(drop))?;
            match self.settings.device {
                Device::Cuda(ordinal) => Ok(reserved_peak(ordinal)?),
                _ => Ok(0),
            }
        };
        let short = run(worst.short(context))?;
        // A context that does not fit beside the excerpt is longer than the pool will be. Half of it shows the cost of a token too.
        let long = loop {
            match run(worst.long(context)) {
                Err(error) if context > 2 * limits.tokens && error.to_string().contains("out of memory") => context /= 2,
                peak => break peak?,
            }
        };
        (gpu.step_bytes, gpu.context_token_bytes) = (short.saturating_sub(held), (long - short).div_ceil(context as u64));
        let (step_tokens, sequences) = (limits.tokens, limits.rows);
        tracing::info!(step_tokens, sequences, context, gpu.step_bytes, gpu.context_token_bytes, "largest step measured");
        Ok(())
    }
}
