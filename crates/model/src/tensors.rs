//! The crossing between slices and tensors, sizes checked: LibTorch itself would read past the end of a short slice.

use half::bf16;
use millrace_checkpoint::TensorView;
use millrace_ggml::GgmlType;
use millrace_kernels::cuda::OnDevice;
use millrace_simd::convert;
use tch::{Device, Kind, Tensor};

use crate::ModelError;
use millrace_types::layout::Dtype;

/// Bytes of a file's floats that are copied to a tensor at a time.
const PIECE_BYTES: usize = 4 << 20;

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
    let all = Tensor::f_empty([views.iter().map(TensorView::len).sum::<usize>() as i64], (kind(dtype), device))?;
    let mut filled = 0;
    for piece in views.iter().flat_map(pieces) {
        let piece = piece?;
        all.f_narrow(0, filled, piece.numel() as i64)?.f_copy_(&piece)?;
        filled += piece.numel() as i64;
    }
    let row = views.iter().take(1).flat_map(|view| view.shape.iter().skip(1)).map(|&side| side as i64);
    Ok(all.f_reshape([-1].into_iter().chain(row).collect::<Vec<_>>())?)
}

/// Floats in the type that the file has them in; quantised blocks as f32.
fn pieces<'a>(view: &'a TensorView<'_>) -> Box<dyn Iterator<Item = Result<Tensor, ModelError>> + 'a> {
    let kind = match view.dtype {
        GgmlType::F32 => Kind::Float,
        GgmlType::F16 => Kind::Half,
        GgmlType::BF16 => Kind::BFloat16,
        _ => return Box::new(view.pieces().map(|piece| Ok(Tensor::f_from_slice(&piece)?))),
    };
    let piece = move |bytes: &[u8]| from_bytes(bytes, &[(bytes.len() / kind.elt_size_in_bytes()) as i64], kind, Device::Cpu);
    Box::new(view.bytes.chunks(PIECE_BYTES).map(piece))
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

/// The RMS norm of the last side of `x`, or its LayerNorm if there is a bias.
pub(crate) fn norm(x: &Tensor, weight: &Tensor, bias: Option<&Tensor>, eps: f64) -> Result<Tensor, ModelError> {
    Ok(match bias {
        None => x.f_rms_norm(weight.size(), Some(weight), eps)?,
        bias => x.f_layer_norm(weight.size(), Some(weight), bias, eps, false)?,
    })
}

/// The RMS norm of the last side, without weights.
pub(crate) fn unweighted_norm(x: &Tensor, eps: f64) -> Result<Tensor, ModelError> {
    Ok(x.f_rms_norm([x.size()[x.dim() - 1]], None::<&Tensor>, eps)?)
}

/// A contiguous tensor as the kernels take it, in numbers of `T`.
pub(crate) fn on_device<T>(tensor: &Tensor) -> OnDevice<T> {
    assert!(tensor.is_contiguous(), "a kernel does not know strides: {tensor:?}");
    let bytes = tensor.numel() * tensor.kind().elt_size_in_bytes();
    OnDevice::new(tensor.data_ptr() as u64, bytes / size_of::<T>())
}

/// Elements that are added to each head for its sink: one would do, but LibTorch's kernels want multiples of eight.
const SINK_ELEMENTS: i64 = 8;

/// Scores that attention with a soft cap has in memory at a time.
const CAPPED_SCORES_MAX: i64 = 1 << 24;

/// How LibTorch's scaled dot product attention is called. Causal where there is no mask.
pub(crate) struct Sdpa<'a> {
    /// `[tokens, context]`: booleans, or scores to add.
    pub(crate) mask: Option<&'a Tensor>,
    pub(crate) scale: f64,
    /// Query heads share keys and values.
    pub(crate) grouped: bool,
}

impl Sdpa<'_> {
    /// As [`Self::attend`] without sinks, and with scores that become `cap * tanh(score / cap)`. LibTorch has no such operator, so the
    /// scores are computed in f32, for a few queries at a time.
    pub(crate) fn attend_capped(&self, [query, keys, values]: [&Tensor; 3], cap: f64) -> Result<Tensor, ModelError> {
        let ((batch, heads, tokens, _), context) = (query.size4()?, keys.size()[2]);
        let (keys, values) = (keys.f_to_kind(Kind::Float)?.f_transpose(2, 3)?, values.f_to_kind(Kind::Float)?);
        let step = (CAPPED_SCORES_MAX / (batch * heads * context)).max(1);
        let mut attended = Vec::new();
        for first in (0..tokens).step_by(step as usize) {
            let some = query.f_slice(2, first, first + step, 1)?.f_to_kind(Kind::Float)?;
            let scores = some.f_matmul(&keys)?.f_mul_scalar_(self.scale / cap)?.f_tanh_()?.f_mul_scalar_(cap)?;
            let mask = match self.mask {
                Some(mask) => mask.f_slice(0, first, first + step, 1)?,
                None => Tensor::f_ones([some.size()[2], context], (Kind::Bool, query.device()))?.f_tril(first)?,
            };
            let scores = match mask.kind() {
                Kind::Bool => scores.f_masked_fill(&mask.f_logical_not()?, f64::NEG_INFINITY)?,
                _ => scores.f_add(&mask)?,
            };
            attended.push(scores.f_softmax(3, Kind::Float)?.f_matmul(&values)?);
        }
        Ok(Tensor::f_cat(&attended, 2)?.f_to_kind(query.kind())?)
    }

    /// All three are `[batch, heads, tokens, head_dim]`. `sinks`, `[batch * heads]`, are scores that join each head's softmax and have no value.
    ///
    /// LibTorch has no sinks, so they become a token before the first. Its key is 1 in an added element where all other keys are 0, and
    /// there each query has its head's sink.
    pub(crate) fn attend(&self, [query, keys, values]: [&Tensor; 3], sinks: Option<&Tensor>) -> Result<Tensor, ModelError> {
        let Self { mask, scale, grouped } = *self;
        let Some(sinks) = sinks else {
            return Ok(Tensor::f_scaled_dot_product_attention(query, keys, values, mask, 0.0, mask.is_none(), scale, grouped)?);
        };
        let (key_dim, value_dim, tokens) = (keys.size()[3], values.size()[3], query.size()[2]);
        // Causal attention wants a query for each key.
        let added_queries = i64::from(mask.is_none());
        let padded = |heads: &Tensor, tokens: i64| heads.f_constant_pad_nd([0, SINK_ELEMENTS, tokens, 0]);
        let (query, keys, values) = (padded(query, added_queries)?, padded(keys, 1)?, padded(values, 1)?);
        query.f_select(3, key_dim)?.f_copy_(&sinks.f_div_scalar(scale)?.f_reshape([query.size()[0], -1, 1])?)?;
        let _ = keys.f_select(3, key_dim)?.f_select(2, 0)?.f_fill_(1.0)?;
        let seen = |mask: &Tensor| mask.f_pad([1, 0], "constant", if mask.kind() == Kind::Bool { 1.0 } else { 0.0 });
        let mask = mask.map(seen).transpose()?;
        let attended = Sdpa { mask: mask.as_ref(), scale, grouped }.attend([&query, &keys, &values], None)?;
        Ok(attended.f_narrow(2, added_queries, tokens)?.f_narrow(3, 0, value_dim)?)
    }
}
