//! Tables that the host writes and kernels read in place, so that a change needs no upload.

use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use bytemuck::Pod;
use cudarc::driver::CudaContext;

use super::{GpuError, Mapped};
use millrace_simd::piece::{Part, Piece};

/// A slice in page-locked memory.
pub(super) struct Numbers<T> {
    mapped: Mapped,
    bytes: Part,
    len: usize,
    numbers: PhantomData<T>,
}

impl<T> Numbers<T> {
    pub(super) fn zeroed(len: usize, context: &Arc<CudaContext>) -> Result<Self, GpuError> {
        let bytes = len.max(1) * size_of::<T>();
        let no_memory = |_| GpuError::Shape { what: "bytes for a table of slots", got: 0, expected: bytes };
        let (piece, mut parts) = Piece::zeroed(bytes, bytes, 1).map_err(no_memory)?;
        let bytes = parts.next().expect("one part was asked for");
        Ok(Self { mapped: Mapped::new(&piece, context)?, bytes, len, numbers: PhantomData })
    }

    /// Where the device sees it.
    pub(super) fn address(&self) -> u64 {
        self.mapped.address
    }
}

impl<T: Pod> Deref for Numbers<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &bytemuck::cast_slice(&self.bytes)[..self.len]
    }
}

impl<T: Pod> DerefMut for Numbers<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        &mut bytemuck::cast_slice_mut(&mut self.bytes)[..self.len]
    }
}
