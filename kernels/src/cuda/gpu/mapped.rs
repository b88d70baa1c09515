//! Host memory that is page-locked and mapped for a device.
//!
//! Driver 580 refuses to register 512 GiB in one call, and on Linux 6.11 already 2 GiB. So the memory is registered in pieces, which
//! get smaller after each refusal. Kernels address it as one range. The driver's own copies must each stay within one piece.

use std::ffi::{c_uint, c_void};
use std::ops::Range;
use std::sync::Arc;

use cudarc::driver::{CudaContext, CudaStream, DriverError, sys};

use super::{GpuError, doing};
use crate::cuda::long_call::LongCall;
use millrace_simd::piece::Piece;

/// The most that one call registers. It is a multiple of every page size.
const REGISTERED_BYTES_MAX: usize = 64 << 30;
/// A refusal of a piece of this size, a huge page, is final.
const REGISTERED_BYTES_MIN: usize = 2 << 20;
const PAGE_LOCK_LIMIT: &str =
    "the driver page-locks no more host memory, even in pieces of 2 MiB; lower --kv-host-size. Page-locked bytes";

impl GpuError {
    /// The bytes that were left over, if this error is the driver's limit of page-locked memory.
    #[must_use]
    pub fn unlocked_bytes(&self) -> Option<usize> {
        match self {
            Self::Shape { what: PAGE_LOCK_LIMIT, got, expected } => Some(expected - got),
            _ => None,
        }
    }
}

/// The memory stays page-locked as long as this lives.
pub(super) struct Mapped {
    pub(super) piece: Arc<Piece>,
    /// Where the device sees it.
    pub(super) address: u64,
    /// Consecutive ranges from byte 0 on. They cover the piece, unless [`Self::new`] fails.
    registrations: Vec<Range<usize>>,
    context: Arc<CudaContext>,
}

impl Mapped {
    pub(super) fn new(piece: &Arc<Piece>, context: &Arc<CudaContext>) -> Result<Self, GpuError> {
        doing("choosing the device", context.bind_to_thread())?;
        let _long_call = LongCall::begin();
        let mut mapped = Self { piece: Arc::clone(piece), address: 0, registrations: Vec::new(), context: Arc::clone(context) };
        let mut call_bytes_max = REGISTERED_BYTES_MAX;
        while mapped.registered_bytes() < piece.bytes() {
            let start = mapped.registered_bytes();
            let bytes = start..piece.bytes().min(start + call_bytes_max);
            match mapped.register(&bytes) {
                Err(error) if is_about_size(error) && bytes.len() > REGISTERED_BYTES_MIN => {
                    call_bytes_max = bytes.len().next_power_of_two() / 2;
                    continue;
                }
                Err(error) if is_about_size(error) => {
                    return Err(GpuError::Shape { what: PAGE_LOCK_LIMIT, got: start, expected: piece.bytes() });
                }
                registered => doing("page-locking the KV memory", registered)?,
            }
            let address = mapped.device_address(start)?;
            if bytes.start == 0 {
                mapped.address = address;
            }
            let (got, expected) = (address as usize, mapped.address as usize + bytes.start);
            if got != expected {
                return Err(GpuError::Shape {
                    what: "the host pool is not contiguous on the device; address of a piece",
                    got,
                    expected,
                });
            }
        }
        Ok(mapped)
    }

    /// Starts to copy these bytes to the device address `to`.
    ///
    /// # Safety
    /// So many bytes from `to` on are the caller's to write.
    pub(super) unsafe fn upload(&self, bytes: Range<usize>, to: u64, stream: &CudaStream) -> Result<(), GpuError> {
        assert!(bytes.end <= self.registered_bytes(), "an upload reads page-locked memory");
        doing("choosing the device", self.context.bind_to_thread())?;
        self.cut(bytes.clone()).try_for_each(|part| {
            let to = to + (part.start - bytes.start) as u64;
            // SAFETY: the source is checked above, and stays page-locked until the device is idle. The caller answers for `to`.
            let copy = unsafe { sys::cuMemcpyHtoDAsync_v2(to, self.at(part.start), part.len(), stream.cu_stream()) };
            doing("copying a block to the device", copy.result())
        })
    }

    fn registered_bytes(&self) -> usize {
        self.registrations.last().map_or(0, |last| last.end)
    }

    /// `bytes`, cut where one registration ends and the next begins.
    fn cut(&self, bytes: Range<usize>) -> impl Iterator<Item = Range<usize>> {
        let Range { start, end } = bytes;
        let first = self.registrations.partition_point(|registered| registered.end <= start);
        let touched = self.registrations[first..].iter().take_while(move |registered| registered.start < end);
        touched.map(move |registered| start.max(registered.start)..end.min(registered.end))
    }

    /// Page-locks the next bytes.
    fn register(&mut self, bytes: &Range<usize>) -> Result<(), DriverError> {
        let (memory, flags) = (self.at(bytes.start), sys::CU_MEMHOSTREGISTER_DEVICEMAP | sys::CU_MEMHOSTREGISTER_PORTABLE);
        // SAFETY: the bytes are within the piece, which lives as long as this.
        unsafe { sys::cuMemHostRegister_v2(memory, bytes.len(), flags as c_uint) }.result()?;
        self.registrations.push(bytes.clone());
        Ok(())
    }

    /// Where the device sees a registered byte.
    fn device_address(&self, offset: usize) -> Result<u64, GpuError> {
        let memory = self.at(offset);
        let mut address = 0;
        // SAFETY: the driver only looks the address up, and refuses one that is not registered.
        doing("mapping the KV memory", unsafe { sys::cuMemHostGetDevicePointer_v2(&raw mut address, memory, 0) }.result())?;
        Ok(address)
    }

    fn at(&self, offset: usize) -> *mut c_void {
        self.piece.start().as_ptr().wrapping_add(offset).cast()
    }
}

impl Drop for Mapped {
    fn drop(&mut self) {
        let _ = self.context.synchronize();
        for bytes in &self.registrations {
            // SAFETY: `register` registered it, and nothing runs on the device any more.
            let _ = unsafe { sys::cuMemHostUnregister(self.at(bytes.start)) };
        }
    }
}

/// Whether a smaller registration may succeed after this error.
fn is_about_size(error: DriverError) -> bool {
    use sys::CUresult::{CUDA_ERROR_INVALID_VALUE, CUDA_ERROR_OPERATING_SYSTEM, CUDA_ERROR_OUT_OF_MEMORY};
    matches!(error.0, CUDA_ERROR_INVALID_VALUE | CUDA_ERROR_OUT_OF_MEMORY | CUDA_ERROR_OPERATING_SYSTEM)
}
