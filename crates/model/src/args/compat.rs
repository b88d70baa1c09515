//! Released methods of [`ComputeArgs`].
#![allow(deprecated)]

use super::ComputeArgs;
use crate::ModelError;
use crate::open::{ModelOptions, Opened};
use crate::pool_size::PoolError;

impl ComputeArgs {
    /// [`Self::default_step`] as `(step tokens, sequences)`.
    #[must_use]
    pub fn gpu_step_defaults(&self) -> Option<(u32, u32)> {
        self.default_step().map(|step| (step.tokens, step.sequences))
    }

    /// As [`Self::open_sized`], with exactly [`ModelOptions::slots`] blocks, no check against the memory limit and no warm-up.
    ///
    /// # Errors
    /// [`ModelError`]: the file is unsound or unsupported, memory is over its limits, or the device cannot be used.
    pub fn open(&self, model: &ModelOptions<'_>, threads: usize) -> Result<Opened, ModelError> {
        self.request(model, threads, None).open().map_err(|error| match error {
            PoolError::Model(error) => error,
            // Only ranks fail in other ways here, and the released enum has no variant for that.
            other => ModelError::Bench(other.to_string()),
        })
    }
}
