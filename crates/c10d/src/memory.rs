//! What LibTorch's allocator holds of a GPU, which `tch` cannot ask.

use std::ffi::c_int;

use tch::{Device, TchError};

// See cpp/memory.cpp.
unsafe extern "C" {
    safe fn millrace_release_cached(device: c_int) -> bool;
    safe fn millrace_reserved_peak(device: c_int, bytes: &mut i64) -> bool;
}

/// Returns the memory of freed tensors to the driver, and restarts [`reserved_peak`]. Does nothing for the CPU.
///
/// # Errors
/// The device has failed.
pub fn release_cached(device: Device) -> Result<(), TchError> {
    match device {
        Device::Cuda(ordinal) if !millrace_release_cached(ordinal as c_int) => Err(failed("release its cache")),
        _ => Ok(()),
    }
}

/// The most bytes that the allocator has had from the driver, with what it caches.
///
/// # Errors
/// LibTorch has not used this GPU.
pub fn reserved_peak(ordinal: usize) -> Result<u64, TchError> {
    let mut bytes = 0;
    millrace_reserved_peak(ordinal as c_int, &mut bytes).then_some(bytes.unsigned_abs()).ok_or_else(|| failed("report its memory"))
}

fn failed(what: &str) -> TchError {
    TchError::Torch(format!("the CUDA allocator cannot {what}"))
}
