//! Gathers rows of a host table by indices that are on the device, so that CUDA graphs and steps ahead can read the table.

use cudarc::driver::{CudaFunction, PushKernelArg};

use super::{COPY_BLOCKS_MAX, GpuError, Mapped, OnDevice, config, doing, open_context};
use crate::cuda::compile::load_module;
use crate::cuda::stream::Compute;
use crate::cuda::text::{THREADS, ops_text};
use crate::host_rows::HostRows;
use millrace_simd::element::Element;

/// [`HostRows`] that are page-locked and mapped for one device.
pub struct MappedRows {
    mapped: Mapped,
    rows: usize,
    row_words: usize,
    stream: Compute,
    gather: CudaFunction,
}

impl MappedRows {
    /// `element` is the engine's, whose kernels are compiled already.
    ///
    /// # Errors
    /// [`GpuError`] when there is no such device, or the driver refuses.
    pub fn new(table: &HostRows, ordinal: usize, element: Element) -> Result<Self, GpuError> {
        let context = open_context(ordinal)?;
        let module = load_module(&context, &ops_text(element).ok_or(GpuError::Element)?)?;
        Ok(Self {
            mapped: Mapped::new(&table.piece, &context)?,
            rows: table.rows,
            row_words: table.row_bytes / size_of::<u32>(),
            stream: Compute::of(&context),
            gather: doing("finding a kernel", module.load_function("gather_rows"))?,
        })
    }

    /// Copies the row of each index to `out`, on the compute stream.
    ///
    /// # Errors
    /// [`GpuError`] when `out` is too small, or the driver refuses.
    pub fn gather(&self, indices: OnDevice<i64>, out: OnDevice<u32>) -> Result<(), GpuError> {
        let words = indices.len * self.row_words;
        let out = out.at_least("words for the gathered rows", words)?;
        let [rows, row_words, count] = [self.rows, self.row_words, indices.len].map(|number| number as u64);
        let blocks = words.div_ceil(THREADS).clamp(1, COPY_BLOCKS_MAX);

        let mut launch = self.stream.launch_builder(&self.gather);
        launch.arg(&self.mapped.address).arg(&rows).arg(&row_words).arg(&indices.address).arg(&count).arg(&out);
        // SAFETY: the arguments are those of `gather_rows` in host_rows.cu. `out` is long enough, and the kernel checks each index.
        doing("gather_rows", unsafe { launch.launch(config([blocks, 1, 1])) }).map(drop)
    }
}
