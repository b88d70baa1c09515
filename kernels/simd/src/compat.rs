//! Released functions that wrap more general ones.
#![allow(deprecated)]

use crate::attention::{AttentionError, DecodeShape, merge_with_sinks};
use crate::chunk::{Chunk, ChunkAttention};
use crate::isa::Isa;
use crate::slab::CellRef;
use crate::team::Team;

/// [`merge_with_sinks`] without sinks.
///
/// # Errors
/// As [`merge_with_sinks`].
pub fn merge_parts(isa: Isa, shape: &DecodeShape, parts: &[f32], out: &mut [f32]) -> Result<(), AttentionError> {
    merge_with_sinks(isa, shape, parts, None, out)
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
