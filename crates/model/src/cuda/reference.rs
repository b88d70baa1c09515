//! The portable reference of the CUDA kernels: the same copies and the same attention with LibTorch's operations, on any device that it
//! computes on. Slow, plain, and what the decoder is tested with where there is no CUDA device.
//!
//! Cells of bytes hold FP8. A layer's cells are `[slots, parts, kv_heads, block_tokens, head_dim]`; tables and places are as `kernels/cuda/*.cu` says.

use std::ops::Range;

use millrace_checkpoint::spec::PageRun;
use millrace_simd::attention::DecodeShape;
use tch::{Kind, Tensor};

use crate::ModelError;
use crate::backend::rope::Angles;
use crate::cuda::layer::HeadNorms;
use crate::cuda::plan::SingleTokens;

/// The largest number of E4M3. LibTorch would turn larger ones into NaN.
pub(super) const FP8_MAX: f64 = 448.0;

/// Queries, and keys and values in a cell's order, of a layer's product: `[tokens, heads, head_dim]` and `[tokens, 2 * kv_heads, head_dim]`.
pub(super) fn split(
    product: &Tensor,
    norms: Option<&HeadNorms>,
    angles: Option<&Angles>,
    shape: &DecodeShape,
) -> Result<[Tensor; 2], ModelError> {
    let [heads, kv_heads, head_dim] = [shape.heads, shape.kv_heads, shape.head_dim].map(|side| side as i64);
    let mut turned = product.f_narrow(1, 0, heads + kv_heads)?.f_to_kind(Kind::Float)?;
    if let Some(HeadNorms { weights, eps }) = norms {
        let part = |which, first, count| {
            turned.f_narrow(1, first, count)?.f_rms_norm([head_dim], Some(&weights.f_select(0, which)?), *eps)
        };
        turned = Tensor::f_cat(&[part(0, 0, heads)?, part(1, heads, kv_heads)?], 1)?;
    }
    if let Some(angles) = angles {
        turned = angles.turn(&turned)?;
    }
    let turned = turned.f_to_kind(product.kind())?;
    let (keys, values) = (turned.f_narrow(1, heads, kv_heads)?, product.f_narrow(1, heads + kv_heads, kv_heads)?);
    Ok([turned.f_narrow(1, 0, heads)?, Tensor::f_cat(&[keys, values], 1)?])
}

/// What is cached of new tokens, `[tokens, parts * kv_heads, head_dim]`, to its places.
pub(super) fn scatter(cells: &Tensor, new: &Tensor, places: &Tensor) -> Result<(), ModelError> {
    let sides = cells.size();
    let [_, parts, kv_heads, block, dim] = sides[..] else { return Err(shape_error(&sides)) };
    let places = places.f_to_kind(Kind::Int64)?;
    let slots = places.f_divide_scalar_mode(block, "floor")?;
    let offsets = places.f_remainder(block)?;
    let mut new = new.f_reshape([-1, parts, kv_heads, dim])?;
    if cells.kind() == Kind::Uint8 {
        new = new.f_clamp(-FP8_MAX, FP8_MAX)?.f_to_kind(Kind::Float8e4m3fn)?.f_view_dtype(Kind::Uint8)?;
    }
    let _ = cells.f_permute([0, 3, 1, 2, 4])?.f_index_put_(&[Some(slots), Some(offsets)], &new, false)?;
    Ok(())
}

/// What a sequence has cached, dense: `[parts, kv_heads, tokens, head_dim]`.
pub(super) fn gather(cells: &Tensor, table: &Tensor, tokens: i64) -> Result<Tensor, ModelError> {
    let sides = cells.size();
    let [_, parts, kv_heads, _, dim] = sides[..] else { return Err(shape_error(&sides)) };
    let blocks = numbers(cells.f_index_select(0, &table.f_to_kind(Kind::Int64)?)?)?;
    Ok(blocks.f_permute([1, 2, 0, 3, 4])?.f_reshape([parts, kv_heads, -1, dim])?.f_narrow(2, 0, tokens)?)
}

/// What was read of cells, with FP8 widened.
pub(super) fn numbers(read: Tensor) -> Result<Tensor, ModelError> {
    Ok(if read.kind() == Kind::Uint8 { read.f_view_dtype(Kind::Float8e4m3fn)?.f_to_kind(Kind::BFloat16)? } else { read })
}

/// What `tokens` changed of a run of the cache at `offset` of a slot's bytes, to its place in the host's cell `to`.
pub(super) fn spill(
    slot: &Tensor,
    (offset, run): (usize, &PageRun),
    tokens: &Range<usize>,
    to: &mut [u8],
) -> Result<(), ModelError> {
    let (host, local) = run.of_tokens(tokens);
    if !host.is_empty() {
        slot.f_narrow(0, (offset + local) as i64, host.len() as i64)?.f_copy_data_u8(&mut to[host.clone()], host.len())?;
    }
    Ok(())
}

/// The reverse, for all of a run.
pub(super) fn load(slot: &Tensor, (offset, run): (usize, &PageRun), from: &[u8]) -> Result<(), ModelError> {
    let own = Tensor::f_from_slice(&from[run.host.clone()])?;
    Ok(slot.f_narrow(0, (offset + run.local) as i64, run.host.len() as i64)?.f_copy_(&own)?)
}

/// Attention of single tokens over their contexts, in f32, one after the other. `queries`: `[singles, heads, head_dim]`.
pub(super) fn attend(cells: &Tensor, queries: &Tensor, singles: &SingleTokens, shape: &DecodeShape) -> Result<Tensor, ModelError> {
    let mut attended = Vec::new();
    let no_mask: Option<&Tensor> = None;
    for index in 0..queries.size()[0] {
        let context = singles.contexts.f_select(0, index)?;
        let (begin, end) = (context.f_int64_value(&[0])?, context.f_int64_value(&[1])?);
        let blocks = (end as usize).div_ceil(shape.block_tokens) as i64;
        let table = singles.tables.f_select(0, index)?.f_narrow(0, 0, blocks)?;
        let seen = gather(cells, &table, end)?.f_narrow(2, begin, end - begin)?.f_to_kind(Kind::Float)?;
        let query = queries.f_narrow(0, index, 1)?.f_unsqueeze(2)?.f_to_kind(Kind::Float)?;
        let (keys, values) = (seen.f_narrow(0, 0, 1)?, seen.f_narrow(0, -1, 1)?.f_narrow(3, 0, shape.value_dim() as i64)?);
        let (scale, grouped) = (f64::from(shape.scale), shape.heads > shape.kv_heads);
        let out = Tensor::f_scaled_dot_product_attention(&query, &keys, &values, no_mask, 0.0, false, scale, grouped)?;
        attended.push(out.f_squeeze_dim(2)?);
    }
    Ok(Tensor::f_cat(&attended, 0)?.f_to_kind(queries.kind())?)
}

fn shape_error(sides: &[i64]) -> ModelError {
    ModelError::Numbers { got: sides.len(), shape: sides.to_vec() }
}
