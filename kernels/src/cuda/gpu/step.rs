//! The copies around a decode step that runs as a CUDA graph: its plan to the device, and what it wrote of all layers to the host.

use cudarc::driver::{PushKernelArg, sys};

use super::{COPY_BLOCKS_MAX, Gpu, GpuError, Landing, Mapped, OnDevice, config, doing};
use crate::cuda::text::SPAN_NUMBERS;
use crate::slab::SeizedCell;
use millrace_simd::piece::{Part, Piece};

/// Blocks of threads that share a span, where spans may be whole pages.
const PAGE_BLOCKS: usize = 8;

/// Page-locked numbers, which are uploaded or downloaded without waiting.
pub struct Staging {
    mapped: Mapped,
    numbers: Part,
}

impl Staging {
    /// A change while an upload is under way may or may not reach the device.
    pub fn numbers(&mut self) -> &mut [i32] {
        bytemuck::cast_slice_mut(&mut self.numbers)
    }
}

impl Gpu {
    /// A buffer of `len` numbers.
    ///
    /// # Errors
    /// [`GpuError`] when the memory cannot be had or page-locked.
    pub fn staging(&self, len: usize) -> Result<Staging, GpuError> {
        let bytes = len.max(1) * size_of::<i32>();
        let no_memory = |_| GpuError::Shape { what: "bytes for a step's plan", got: 0, expected: bytes };
        let (piece, mut parts) = Piece::zeroed(bytes, bytes, 1).map_err(no_memory)?;
        Ok(Staging { numbers: parts.next().expect("one part was asked for"), mapped: Mapped::new(&piece, self.compute.context())? })
    }

    /// Starts to copy the first `len` numbers, before anything that is launched later.
    ///
    /// # Errors
    /// As [`Gpu::scatter`].
    pub fn upload_staged(&self, staging: &Staging, len: usize, to: OnDevice<i32>) -> Result<(), GpuError> {
        let (to, bytes) = (to.at_least("numbers for a step's plan", len)?, len * size_of::<i32>());
        if staging.numbers.len() < bytes {
            return Err(GpuError::Shape { what: "bytes of a step's plan", got: staging.numbers.len(), expected: bytes });
        }
        doing("choosing the device", self.compute.context().bind_to_thread())?;
        let from = staging.mapped.piece.start().as_ptr().cast();
        // SAFETY: both ranges are long enough, and the host's stays page-locked until the device is idle (`Mapped`).
        doing("uploading a step's plan", unsafe { sys::cuMemcpyHtoDAsync_v2(to, from, bytes, self.compute.cu_stream()) }.result())
    }

    /// Starts to copy `len` numbers to the start of `staging`, after all that was launched so far. They are there once the result has landed.
    ///
    /// # Errors
    /// As [`Gpu::scatter`].
    pub fn download_staged(&self, from: OnDevice<i32>, len: usize, staging: &mut Staging) -> Result<Landing, GpuError> {
        let (from, bytes) = (from.at_least("numbers to download", len)?, len * size_of::<i32>());
        if staging.numbers.len() < bytes {
            return Err(GpuError::Shape { what: "bytes for a download", got: staging.numbers.len(), expected: bytes });
        }
        doing("choosing the device", self.compute.context().bind_to_thread())?;
        let to = staging.mapped.piece.start().as_ptr().cast();
        // SAFETY: both ranges are long enough, any bytes are numbers, and the host's stay page-locked until the device is idle (`Mapped`).
        doing("downloading", unsafe { sys::cuMemcpyDtoHAsync_v2(to, from, bytes, self.compute.cu_stream()) }.result())?;
        self.landing(Vec::new())
    }

    /// As [`Gpu::spill`] for all layers in one launch, after all that was launched so far. Returns when the device is idle, and only then
    /// gives up `cells`. `has_pages` says that some spans are whole pages, which takes more threads.
    ///
    /// # Errors
    /// As [`Gpu::scatter`].
    pub fn spill_step(&self, spans: (OnDevice<i32>, usize), has_pages: bool, cells: Vec<SeizedCell>) -> Result<(), GpuError> {
        self.launch_spill_step(spans, has_pages)?;
        self.wait()?;
        drop(cells);
        Ok(())
    }

    /// As [`Gpu::spill_step`], without waiting. The result holds `cells`.
    ///
    /// # Errors
    /// As [`Gpu::scatter`].
    pub fn start_spill_step(
        &self,
        spans: (OnDevice<i32>, usize),
        has_pages: bool,
        cells: Vec<SeizedCell>,
    ) -> Result<Landing, GpuError> {
        self.launch_spill_step(spans, has_pages)?;
        self.landing(cells)
    }

    /// The end of all that was launched so far.
    fn landing(&self, cells: Vec<SeizedCell>) -> Result<Landing, GpuError> {
        let event = doing("recording an event", self.compute.record_event(None)).inspect_err(|_| drop(self.wait()))?;
        Ok(Landing { event, _written: cells, _read: Vec::new() })
    }

    /// The caller holds the locks of the spans' cells until the device is through.
    fn launch_spill_step(&self, (spans, count): (OnDevice<i32>, usize), has_pages: bool) -> Result<(), GpuError> {
        let (spans, blocks) = (spans.at_least("numbers of spans", count * SPAN_NUMBERS)?, count.max(1));
        if let Some(table) = &self.runs {
            self.spill_runs(table, 0..self.pool.layers, (spans, count as u32), (&self.compute, COPY_BLOCKS_MAX))?;
        } else {
            let ((from, slot_bytes), count, homes) = (self.slots(), count as u32, self.homes.table.address());
            let mut launch = self.compute.launch_builder(&self.kinds[0].spill);
            launch.arg(&from).arg(&self.mapped.address).arg(&slot_bytes).arg(&spans).arg(&count).arg(&homes);
            let grid = config([blocks, self.pool.layers, if has_pages { PAGE_BLOCKS } else { 1 }]);
            // SAFETY: as in `spill_cells`, for each layer of the pool; the caller holds the locks.
            doing("spill", unsafe { launch.launch(grid) })?;
        }
        Ok(())
    }
}
