//! Released functions that wrap more general ones.
#![allow(deprecated)]

use crate::attention::merge_with_sinks;
use crate::cuda::{Gpu, GpuError, Scores, Singles};
use crate::{AttentionError, CellRef, Chunk, ChunkAttention, DecodeShape, Isa, Team};

/// [`merge_with_sinks`] without sinks.
///
/// # Errors
/// As [`merge_with_sinks`].
pub fn merge_parts(isa: Isa, shape: &DecodeShape, parts: &[f32], out: &mut [f32]) -> Result<(), AttentionError> {
    merge_with_sinks(isa, shape, parts, None, out)
}

impl Gpu {
    /// [`Self::attend_with`] without sinks or a soft cap.
    ///
    /// # Errors
    /// As [`Self::attend_with`].
    pub fn attend(&self, layer: usize, singles: &Singles) -> Result<(), GpuError> {
        self.attend_with(layer, singles, Scores::default())
    }
}

impl ChunkAttention {
    /// [`Self::attend_with_sinks`] without sinks.
    ///
    /// # Errors
    /// As [`Self::attend_with_sinks`].
    pub fn attend<'a>(
        &mut self,
        compute: (&Team, Isa),
        shape: &DecodeShape,
        chunk: &Chunk<'_>,
        cell: &(dyn Fn(usize) -> CellRef<'a> + Sync),
        out: &mut [f32],
    ) -> Result<(), AttentionError> {
        self.attend_with_sinks(compute, shape, (chunk, None), cell, out)
    }
}
