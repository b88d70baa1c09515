//! Released constructors that wrap [`ModelEngine::new`], and the released form of a benchmark row.
#![allow(deprecated)]

use millrace_checkpoint::Checkpoint;
use millrace_types::engine::{Row, StepRow};
use millrace_types::ids::TokenId;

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
        Self::new(Source::Checkpoint(checkpoint), &checkpoint.spec(), settings, BackendChoice::cuda(blocks))
    }
}

/// `tokens` from position `start` on, of a sequence that has these physical blocks. It samples greedily.
#[must_use]
pub fn row(tokens: &[TokenId], start: usize, slots: impl IntoIterator<Item = usize>) -> Row {
    let StepRow { attempt, tokens, start, table, sample, .. } = crate::bench::greedy_row(tokens, start, slots);
    Row { attempt, tokens, start, table, sample }
}
