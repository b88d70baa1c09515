//! Released items that product code has replaced by more general ones.
#![allow(deprecated)]

use millrace_checkpoint::gpu::GpuLimits;
use millrace_checkpoint::spec::{GpuStep, Parallel};

use crate::{Datasheet, Model, TimingError};

impl Model {
    /// Blocks of a node's device pool, with an estimate of the step that real nodes measure. 0 if the weights do not fit.
    ///
    /// # Errors
    /// The model cannot be divided so.
    pub fn device_blocks(&self, parallel: Parallel, step: GpuStep, gpu: &Datasheet, utilization: f64) -> Result<u64, TimingError> {
        let (step_tokens, sequences) = step.flags();
        let share_bytes = (gpu.usable_bytes() as f64 * utilization) as u64;
        Ok(self.footprint(parallel, false)?.blocks(&GpuLimits::new(step_tokens, sequences), share_bytes))
    }
}
