//! Quantised matrices for LibTorch's own operators, which use tensor cores: `_scaled_mm` for FP8, `_weight_int4pack_mm` for 4-bit
//! integers. Both compute in bf16. What they take is checked in PyTorch's `ScaledBlas.cpp` and `int4mm.cu`.
//!
//! On the CPU device, which only tests choose for them, LibTorch has other forms of both.

use millrace_checkpoint::{Code, QuantizedMatrix};
use millrace_kernels::cuda::PackedOps;
use tch::{Device, Kind, Tensor};

use super::packed::{Target, equal_groups};
use crate::ModelError;
use crate::backend::weights::Bytes;
use crate::tensors::{self, on_device};

/// Both sides of a matrix of `_scaled_mm` are multiples of this.
const FP8_ALIGN: usize = 16;
/// With block scales, cuBLAS takes rows of activations in multiples of this.
const BLOCK_ROWS_ALIGN: usize = 4;
const INT4_GROUPS: [usize; 4] = [32, 64, 128, 256];
/// `_weight_int4pack_mm` takes outputs in multiples of 8 on a GPU, and of this on a CPU.
const INT4_ROWS_ALIGN: usize = 16;
/// Columns of one of its tiles.
const INT4_TILE: usize = 16;

/// FP8 weights with a scale for each row, or for each row and 128 columns. Activations are quantised likewise at each call, as
/// vLLM's dynamic scheme does.
pub(in crate::cuda) struct ScaledMm {
    /// `[outputs, columns]`, as bytes.
    codes: Tensor,
    /// `[groups, outputs]`.
    scales: Tensor,
    target: Target,
}

impl Bytes for ScaledMm {
    fn bytes(&self) -> usize {
        self.codes.bytes() + self.scales.bytes()
    }
}

impl ScaledMm {
    /// `None` if the operator does not take this matrix on a GPU of this compute capability.
    pub(super) fn of(matrix: &QuantizedMatrix, capability: (i32, i32), target: &Target) -> Result<Option<Self>, ModelError> {
        let (rows, columns) = (matrix.rows, matrix.groups.len());
        let has_kernel = match equal_groups(&matrix.groups) {
            // On other cards, LibTorch 2.11 clears this operator's workspace on the default stream (PyTorch issue 177651).
            Some(group) if group == columns => matches!(capability.0, 9 | 10),
            Some(PackedOps::FP8_GROUP) => capability.0 == 9 && columns.is_multiple_of(PackedOps::FP8_GROUP),
            _ => false,
        };
        if matrix.code != Code::Fp8 || !has_kernel || !rows.is_multiple_of(FP8_ALIGN) || !columns.is_multiple_of(FP8_ALIGN) {
            return Ok(None);
        }
        let (rows, groups) = (rows as i64, (matrix.scales.len() / rows) as i64);
        let mut scales = Tensor::f_empty([groups, rows], (Kind::Float, target.device))?;
        scales.f_copy_(&tensors::from_f32(&matrix.scales, &[rows, groups], Kind::Float, target.device)?.f_transpose(0, 1)?)?;
        Ok(Some(Self { codes: target.bytes(&matrix.codes, &[rows, columns as i64])?, scales, target: target.clone() }))
    }

    /// Its rows, then those of `other`, if their groups are alike.
    pub(super) fn joined(&self, other: &Self) -> Result<Option<Self>, ModelError> {
        if self.scales.size()[0] != other.scales.size()[0] {
            return Ok(None);
        }
        let (codes, scales) = (Tensor::f_cat(&[&self.codes, &other.codes], 0)?, Tensor::f_cat(&[&self.scales, &other.scales], 1)?);
        Ok(Some(Self { codes, scales, target: self.target.clone() }))
    }

    pub(super) fn apply(&self, x: &Tensor) -> Result<Tensor, ModelError> {
        let ((rows, columns), groups, device) = (x.size2()?, self.scales.size()[0], self.target.device);
        let padded = if groups == 1 { rows } else { (rows as usize).next_multiple_of(BLOCK_ROWS_ALIGN) as i64 };
        let (x, shape) = (self.target.aligned(x)?, [rows as usize, columns as usize]);
        let codes = Tensor::f_empty([padded, columns], (Kind::Float8e4m3fn, device))?;
        let scales = Tensor::f_empty([groups, padded], (Kind::Float, device))?;
        let (to_codes, to_scales) = ((on_device(&codes), padded as usize), (on_device(&scales), groups as usize));
        self.target.ops.quantize_fp8((on_device(&x), shape), to_codes, to_scales)?;
        let scales = if groups == 1 { scales.f_view([padded, 1])? } else { scales.f_transpose(0, 1)? };
        let weights = self.codes.f_view_dtype(Kind::Float8e4m3fn)?.f_transpose(0, 1)?;
        Ok(scaled_mm([&codes, &scales], [&weights, &self.scales])?.f_narrow(0, 0, rows)?)
    }
}

/// Codes and scales of `[rows, columns]` and of `[columns, outputs]`. The CPU's operator has only one scale for each tensor.
fn scaled_mm([x, x_scales]: [&Tensor; 2], [weights, scales]: [&Tensor; 2]) -> Result<Tensor, ModelError> {
    if x.device().is_cuda() {
        return Ok(x.f_internal_scaled_mm(weights, x_scales, scales, None::<&Tensor>, None, Kind::BFloat16, false)?);
    }
    let scaled = |codes: &Tensor, scales: &Tensor, side: usize| {
        let each = codes.size()[side] / scales.size()[side];
        codes.f_to_kind(Kind::Float)?.f_mul(&scales.f_repeat_interleave_self_int(each, side as i64, None)?)
    };
    Ok(scaled(x, x_scales, 1)?.f_matmul(&scaled(weights, scales, 0)?)?.f_to_kind(Kind::BFloat16)?)
}

/// 4-bit integers in the operator's own order, which only it reads.
pub(in crate::cuda) struct Int4Pack {
    codes: Tensor,
    /// `[groups, outputs, 2]`: a weight is `(code - 8) * first + second`.
    scales: Tensor,
    group_columns: i64,
    /// With activation order, the columns sorted by group.
    order: Option<Tensor>,
}

impl Bytes for Int4Pack {
    fn bytes(&self) -> usize {
        self.codes.bytes() + self.scales.bytes() + self.order.as_ref().map_or(0, Tensor::bytes)
    }
}

impl Int4Pack {
    /// `parts`, rows after rows. `None` if the operator does not take them on a GPU of this compute capability.
    pub(super) fn of(parts: &[QuantizedMatrix], capability: (i32, i32), device: Device) -> Result<Option<Self>, ModelError> {
        let Some(QuantizedMatrix { groups, .. }) = parts.first() else { return Ok(None) };
        let fits =
            |part: &QuantizedMatrix| part.code == Code::Int4 && part.groups == *groups && part.rows.is_multiple_of(INT4_ROWS_ALIGN);
        if capability.0 < 8 || !parts.iter().all(fits) {
            return Ok(None);
        }
        let mut order: Vec<i64> = (0..groups.len() as i64).collect();
        order.sort_by_key(|column| groups[*column as usize]);
        let stored = equal_groups(&order.iter().map(|column| groups[*column as usize]).collect::<Vec<_>>());
        // A wider group, such as a whole row, would have its scale repeated, and take more memory than the node has counted.
        let Some(group) = stored.filter(|group| INT4_GROUPS.contains(group) && groups.len().is_multiple_of(*group)) else {
            return Ok(None);
        };
        let order = (!groups.is_sorted()).then(|| Tensor::f_from_slice(&order)?.f_to_device(device)).transpose()?;
        let each =
            |make: &dyn Fn(&QuantizedMatrix) -> Result<Tensor, ModelError>| parts.iter().map(make).collect::<Result<Vec<_>, _>>();
        let codes = Tensor::f_cat(&each(&|part| nibbles(part, order.as_ref(), device))?, 0)?;
        let scales = Tensor::f_cat(&each(&|part| scales_and_offsets(part, device))?, 1)?.f_contiguous()?;
        let tiles = [8, 4, 2].into_iter().find(|tiles| groups.len().is_multiple_of(tiles * INT4_TILE)).unwrap_or(2);
        Ok(Some(Self { codes: repacked(&codes, tiles as i64)?, scales, group_columns: group as i64, order }))
    }

    pub(super) fn apply(&self, x: &Tensor) -> Result<Tensor, ModelError> {
        let x = self.order.as_ref().map_or_else(|| x.f_contiguous(), |order| x.f_index_select(1, order))?;
        Ok(match x.device().is_cuda() {
            true => x.f_internal_weight_int4pack_mm(&self.codes, self.group_columns, &self.scales)?,
            false => x.f_internal_weight_int4pack_mm_for_cpu(&self.codes, self.group_columns, &self.scales)?,
        })
    }
}

/// `[rows, columns]`, a code in each byte, with the columns in `order`.
fn nibbles(part: &QuantizedMatrix, order: Option<&Tensor>, device: Device) -> Result<Tensor, ModelError> {
    let pairs = tensors::from_bytes(&part.codes, &[part.rows as i64, part.groups.len() as i64 / 2], Kind::Uint8, device)?;
    let codes = Tensor::f_stack(&[pairs.f_bitwise_and(15)?, pairs.f_bitwise_right_shift_tensor_scalar(4)?], 2)?.f_flatten(1, 2)?;
    Ok(order.map_or_else(|| Ok(codes.shallow_clone()), |order| codes.f_index_select(1, order))?)
}

fn repacked(codes: &Tensor, tiles: i64) -> Result<Tensor, ModelError> {
    if !codes.device().is_cuda() {
        return Ok(codes.f_to_kind(Kind::Int)?.f_internal_convert_weight_to_int4pack_for_cpu(tiles)?);
    }
    Ok(paired(codes)?.f_internal_convert_weight_to_int4pack(tiles)?)
}

/// A GPU takes two codes in a byte, the first in the high nibble (`matrix_to_m16n8k16_Bint4_layout` in `int4mm.cu`).
fn paired(codes: &Tensor) -> Result<Tensor, ModelError> {
    let (first, second) = (codes.f_slice(1, 0, None, 2)?, codes.f_slice(1, 1, None, 2)?);
    Ok(first.f_bitwise_left_shift_tensor_scalar(4)?.f_bitwise_or_tensor(&second)?.f_contiguous()?)
}

fn scales_and_offsets(part: &QuantizedMatrix, device: Device) -> Result<Tensor, ModelError> {
    let shape = [part.rows as i64, (part.scales.len() / part.rows) as i64];
    let scales = tensors::from_f32(&part.scales, &shape, Kind::Float, device)?;
    let zeros = tensors::from_bytes(&part.zeros, &shape, Kind::Uint8, device)?.f_to_kind(Kind::Float)?;
    let offsets = zeros.f_neg()?.f_add_scalar(8)?.f_mul(&scales)?;
    Ok(Tensor::f_stack(&[scales, offsets], 2)?.f_transpose(0, 1)?.f_to_kind(Kind::BFloat16)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// PyTorch 2.11's own tests pack them so, in `_group_quantize_tensor`.
    #[test]
    fn a_gpu_gets_the_even_column_in_the_high_nibble() {
        let pairs = paired(&Tensor::from_slice(&[1u8, 2, 15, 0, 3, 4, 0, 9]).view([2, 4])).unwrap();
        assert_eq!(Vec::<u8>::try_from(pairs.view([-1])).unwrap(), [0x12, 0xf0, 0x34, 0x09]);
    }
}
