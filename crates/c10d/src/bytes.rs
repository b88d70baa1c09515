//! A new tensor whose bytes Rust code writes in place. `tch` can only copy them in.

use tch::{Device, Kind, TchError, Tensor};

/// A contiguous tensor in host memory. `fill` must write all of its bytes, which are aligned for `kind` and hold anything before.
///
/// # Errors
/// A side is negative, or there is no memory.
pub fn filled(shape: &[i64], kind: Kind, fill: impl FnOnce(&mut [u8])) -> Result<Tensor, TchError> {
    let tensor = Tensor::f_empty(shape, (kind, Device::Cpu))?;
    let len = tensor.numel() * kind.elt_size_in_bytes();
    if len > 0 {
        // SAFETY: LibTorch has allocated `len` bytes for this tensor, to which nothing else refers until it is returned.
        fill(unsafe { std::slice::from_raw_parts_mut(tensor.data_ptr().cast(), len) });
    }
    Ok(tensor)
}
