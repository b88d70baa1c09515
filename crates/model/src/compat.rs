//! Released constructors that wrap [`ModelEngine::new`].
#![allow(deprecated)]

use millrace_checkpoint::Checkpoint;

use crate::engine::{BackendChoice, Source};
use crate::{ModelEngine, ModelError, Settings};

impl ModelEngine {
    /// As [`Self::load`], with the CUDA backend on any device. On the CPU that is slow, and for tests.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn in_tensors(checkpoint: &Checkpoint, settings: Settings) -> Result<Self, ModelError> {
        Self::with_device_blocks(checkpoint, settings, settings.slots)
    }

    /// As [`Self::in_tensors`], where the device holds only `blocks` of the `settings.slots` blocks in host memory. No step may need more.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn with_device_blocks(checkpoint: &Checkpoint, settings: Settings, blocks: usize) -> Result<Self, ModelError> {
        Self::new(Source::Checkpoint(checkpoint), &checkpoint.spec(), settings, BackendChoice::Cuda { device_blocks: blocks })
    }
}
