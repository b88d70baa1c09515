//! The crossing between slices and tensors, sizes checked: LibTorch itself would read past the end of a short slice.

use half::bf16;
use millrace_checkpoint::TensorView;
use millrace_kernels::convert;
use tch::{Device, Kind, Tensor};

use crate::{Dtype, ModelError};

/// LibTorch's name of a type.
pub(crate) fn kind(dtype: Dtype) -> Kind {
    match dtype {
        Dtype::F32 => Kind::Float,
        Dtype::Bf16 => Kind::BFloat16,
    }
}

/// Has what LibTorch does for this thread keep to the number of threads that was set. Each thread takes it over only when it asks for it, and products
/// do not ask: the first ones of a thread would run on all processors of the machine, whatever this process may use of them.
pub(crate) fn keep_to_threads() {
    tch::get_num_threads();
}

/// A tensor of `shape` from the bytes of numbers of `kind`.
pub(crate) fn from_bytes(bytes: &[u8], shape: &[i64], kind: Kind, device: Device) -> Result<Tensor, ModelError> {
    let numbers = shape.iter().try_fold(1usize, |product, &side| product.checked_mul(usize::try_from(side).ok()?));
    if numbers.and_then(|n| n.checked_mul(kind.elt_size_in_bytes())) != Some(bytes.len()) {
        return Err(ModelError::Numbers { got: bytes.len() / kind.elt_size_in_bytes(), shape: shape.to_vec() });
    }
    Ok(Tensor::f_from_data_size(bytes, shape, kind)?.f_to_device(device)?)
}

/// A tensor of `shape` and `kind` from floats.
pub(crate) fn from_f32(values: &[f32], shape: &[i64], kind: Kind, device: Device) -> Result<Tensor, ModelError> {
    if kind != Kind::BFloat16 {
        return Ok(from_bytes(bytemuck::cast_slice(values), shape, Kind::Float, device)?.f_to_kind(kind)?);
    }
    from_bytes(bytemuck::cast_slice(&convert::rounded(values)), shape, kind, device)
}

/// Tensors of a model file as one, rows after rows, in `dtype`. It is filled piece by piece: a second copy of a head would be the peak of a node's memory.
pub(crate) fn from_file(views: &[TensorView<'_>], dtype: Dtype, device: Device) -> Result<Tensor, ModelError> {
    let all = Tensor::f_empty([views.iter().map(TensorView::len).sum::<usize>() as i64], (kind(dtype), Device::Cpu))?;
    let mut filled = 0;
    for piece in views.iter().flat_map(TensorView::pieces) {
        all.f_narrow(0, filled, piece.len() as i64)?.f_copy_(&Tensor::f_from_slice(&piece)?)?;
        filled += piece.len() as i64;
    }
    let row = views.iter().take(1).flat_map(|view| view.shape.iter().skip(1)).map(|&side| side as i64);
    Ok(all.f_reshape([-1].into_iter().chain(row).collect::<Vec<_>>())?.f_to_device(device)?)
}

/// The numbers of a tensor in row-major order.
pub(crate) fn to_f32(tensor: &Tensor) -> Result<Vec<f32>, ModelError> {
    let plain = tensor.f_contiguous()?;
    let count = plain.numel();
    if plain.f_kind()? == Kind::BFloat16 {
        let mut halves = vec![bf16::ZERO; count];
        plain.f_copy_data_u8(bytemuck::cast_slice_mut(&mut halves), count)?;
        return Ok(convert::widened(&halves));
    }
    let mut values = vec![0.0f32; count];
    plain.f_to_kind(Kind::Float)?.f_copy_data(&mut values, count)?;
    Ok(values)
}
