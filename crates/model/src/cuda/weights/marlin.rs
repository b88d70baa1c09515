//! Turns a packed matrix, or those of all experts, into Marlin's, on the device.
//!
//! Outputs and columns are padded to whole tiles with scales of zero, so a matmul may pad its input and cut its output.

use std::ops::Range;

use millrace_c10d::memory::release_cached;
use millrace_checkpoint::gpu::{MARLIN_TILE_COLUMNS as TILE_COLUMNS, MARLIN_TILE_OUTPUTS as TILE_OUTPUTS};
use millrace_checkpoint::{Code, QuantizedMatrix};
use tch::{Kind, Tensor};

use super::packed::{Packed, Target, equal_groups};
use super::repack;
use crate::ModelError;
use crate::backend::weights::Bytes;
use crate::cuda::vllm::{MarlinType, MarlinWeights};

/// Four for each multiprocessor, of which no GPU has so many.
const LOCKS: i64 = 4 * 256;
/// Codes that are repacked at a time, but at least those of one matrix. Each takes up to three bytes meanwhile.
const PIECE_CODES: i64 = 64 << 20;

/// What the host knows of matrices that Marlin takes.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct MarlinForm {
    kind: MarlinType,
    /// `None` for one scale in a row.
    group_columns: Option<usize>,
    /// Whether the columns must first be sorted by group: GPTQ's activation order.
    pub(super) is_reordered: bool,
    /// The rows at which NVFP4's scale of a tensor changes, and the new one. Marlin has one for a matrix.
    tensor_scales: Vec<(i64, f32)>,
}

/// Some outputs of a matrix or of all experts.
pub(in crate::cuda) struct Marlin {
    pub(super) weights: MarlinWeights,
    /// Without the padding.
    pub(super) outputs: i64,
    /// The columns in the order of the weights.
    order: Option<Tensor>,
    target: Target,
}

impl MarlinForm {
    /// `None` if Marlin has no kernel for its groups.
    pub(super) fn of(matrix: &QuantizedMatrix) -> Option<Self> {
        let mut sorted = matrix.groups.clone();
        sorted.sort_unstable();
        let (kind, groups): (_, &[usize]) = match matrix.code {
            Code::Int4 => (MarlinType::Int4, &[32, 64, 128]),
            Code::Fp8 => (MarlinType::Fp8, &[128]),
            Code::Fp4 => (MarlinType::Mxfp4, &[32]),
            Code::Nvfp4 => (MarlinType::Nvfp4, &[16]),
        };
        let group_columns = match (matrix.scales.len() == matrix.rows, kind) {
            (true, MarlinType::Int4 | MarlinType::Fp8) => None,
            _ => Some(equal_groups(&sorted).filter(|columns| groups.contains(columns))?),
        };
        let mut tensor_scales: Vec<(i64, f32)> = (0..).zip(matrix.row_scales.iter().copied()).collect();
        tensor_scales.dedup_by_key(|(_, scale)| *scale);
        Some(Self { kind, group_columns, is_reordered: sorted != matrix.groups, tensor_scales })
    }

    /// Of its `rows` rows and then those of `other`, which is read in the same way.
    pub(super) fn joined(&self, rows: i64, other: &Self) -> Self {
        let mut both = self.clone();
        both.tensor_scales.extend(other.tensor_scales.iter().map(|(row, scale)| (rows + row, *scale)));
        both.tensor_scales.dedup_by_key(|(_, scale)| *scale);
        both
    }

    /// Of a stack that also has `other`.
    pub(super) fn stacked(mut self, other: &Self) -> Self {
        self.is_reordered |= other.is_reordered;
        self.tensor_scales.extend(&other.tensor_scales);
        self.tensor_scales.sort_by_key(|(row, _)| *row);
        self.tensor_scales.dedup_by_key(|(row, _)| *row);
        self
    }

    /// Outputs and columns with their padding.
    fn padded(&self, [outputs, columns]: [i64; 2]) -> [i64; 2] {
        let tile_columns = self.group_columns.unwrap_or(0).max(TILE_COLUMNS);
        [(outputs as usize).next_multiple_of(TILE_OUTPUTS) as i64, (columns as usize).next_multiple_of(tile_columns) as i64]
    }
}

impl Bytes for Marlin {
    fn bytes(&self) -> usize {
        let MarlinWeights { codes, scales, zeros, global_scales, bias, .. } = &self.weights;
        [zeros, global_scales, bias, &self.order].into_iter().flatten().chain([codes, scales]).map(Tensor::bytes).sum()
    }
}

impl Marlin {
    /// The matrices of all experts, outputs after outputs, with their `bias`, `[experts, outputs]`.
    pub(super) fn of_stack(packed: &Packed, form: &MarlinForm, bias: Option<&Tensor>) -> Result<Vec<Self>, ModelError> {
        // LibTorch's allocator would put the repacked weights into larger cached segments, whose unused rest it cannot free.
        release_cached(packed.tensors().1.device)?;
        let mut bounds: Vec<i64> = form.tensor_scales.iter().map(|(row, _)| *row).collect();
        bounds.splice(..bounds.len().min(1), [0]);
        bounds.push(packed.outputs());
        bounds.windows(2).map(|rows| Self::of_rows(packed, form, rows[0]..rows[1], bias)).collect()
    }

    /// One matrix, outputs after outputs.
    pub(super) fn of(packed: &Packed, form: &MarlinForm) -> Result<Vec<Self>, ModelError> {
        let mut parts = Self::of_stack(packed, form, None)?;
        for Self { weights: MarlinWeights { codes, scales, zeros, .. }, .. } in &mut parts {
            for tensor in [codes, scales].into_iter().chain(zeros) {
                *tensor = tensor.f_squeeze_dim(0)?;
            }
        }
        Ok(parts)
    }

    fn of_rows(packed: &Packed, form: &MarlinForm, rows: Range<i64>, bias: Option<&Tensor>) -> Result<Self, ModelError> {
        let ([codes, scales, table], target) = packed.tensors();
        let (outputs, own) = (rows.end - rows.start, |all: &Tensor| all.f_slice(1, rows.start, rows.end, 1));
        let by_group = || table.f_view_dtype(Kind::Int16)?.f_view([-1])?.f_argsort_stable(true, 0, false);
        let (order, padded) = (form.is_reordered.then(by_group).transpose()?, form.padded([outputs, packed.columns()]));
        let repacking = Repacking { form, shape: [outputs, packed.columns()], padded, kind: target.kind };
        let (scales, zeros, global_scales) = repacking.scales(&own(scales)?)?;
        let weights = MarlinWeights {
            kind: form.kind,
            codes: repacking.codes(&own(codes)?, order.as_ref())?,
            scales,
            zeros,
            global_scales,
            bias: bias.map(|bias| repack::bias(&own(bias)?.f_constant_pad_nd([0, padded[0] - outputs])?)).transpose()?,
            locks: Tensor::f_zeros([LOCKS], (Kind::Int, target.device))?,
        };
        Ok(Self { weights, outputs, order, target: target.clone() })
    }

    /// `[rows, columns]` as the kernels take it.
    pub(super) fn input(&self, x: &Tensor) -> Result<Tensor, ModelError> {
        let x = self.order.as_ref().map_or_else(|| Ok(x.shallow_clone()), |order| x.f_index_select(1, order))?;
        match 16 * self.weights.codes.size()[self.weights.codes.dim() - 2] - x.size()[1] {
            0 => self.target.aligned(&x),
            padding => Ok(x.f_constant_pad_nd([0, padding])?.f_contiguous()?),
        }
    }
}

/// From the layout of [`Packed`], `[matrices, outputs, bytes]`.
struct Repacking<'a> {
    form: &'a MarlinForm,
    /// Outputs and columns.
    shape: [i64; 2],
    padded: [i64; 2],
    /// The engine's type.
    kind: Kind,
}

impl Repacking<'_> {
    fn codes(&self, bytes: &Tensor, order: Option<&Tensor>) -> Result<Tensor, ModelError> {
        let ([outputs, columns], bits) = (self.padded, if self.form.kind == MarlinType::Fp8 { 8 } else { 4 });
        let all = Tensor::f_empty([bytes.size()[0], columns / 16, outputs * bits / 2], (Kind::Int, bytes.device()))?;
        let at_once = (PIECE_CODES / (outputs * columns)).max(1);
        for (mut codes, mut to) in bytes.f_split(at_once, 0)?.into_iter().zip(all.f_split(at_once, 0)?) {
            if bits == 4 {
                codes = Tensor::f_stack(&[codes.f_bitwise_and(15)?, codes.f_bitwise_right_shift_tensor_scalar(4)?], 3)?;
                codes = codes.f_flatten(2, 3)?.f_narrow(2, 0, self.shape[1])?;
            }
            if let Some(order) = order {
                codes = codes.f_index_select(2, order)?;
            }
            let padded = codes.f_constant_pad_nd([0, columns - self.shape[1], 0, outputs - self.shape[0]])?;
            to.f_copy_(&repack::codes(&padded.f_contiguous()?, bits)?)?;
        }
        Ok(all)
    }

    /// The scales, the zero points and the scale of each matrix, from what [`millrace_kernels::cuda::PackedFormat`] describes.
    fn scales(&self, bytes: &Tensor) -> Result<(Tensor, Option<Tensor>, Option<Tensor>), ModelError> {
        let floats = |words: &Tensor| self.by_group(&words.f_view_dtype(Kind::Float)?.f_to_kind(self.kind)?);
        Ok(match self.form.kind {
            MarlinType::Fp8 => (repack::fp8_scales(&floats(bytes)?)?, None, None),
            MarlinType::Int4 => {
                let words = bytes.f_view_dtype(Kind::Int)?;
                let zeros = self.by_group(&words.f_bitwise_and(15)?.f_to_kind(Kind::Uint8)?)?;
                (repack::scales(&floats(&words.f_bitwise_and(!15)?)?)?, Some(repack::zeros(&zeros)?), None)
            }
            MarlinType::Mxfp4 => (repack::fp4_scales(&self.by_group(bytes)?)?, None, None),
            MarlinType::Nvfp4 => {
                let global = bytes.f_view_dtype(Kind::Float)?.f_select(2, 0)?.f_select(1, 0)?;
                let codes = self.by_group(&bytes.f_narrow(2, 4, (self.shape[1] + 15) / 16)?)?;
                let [scales, global] = repack::nvfp4_scales(&codes, &global)?;
                (scales, None, Some(global))
            }
        })
    }

    /// `[matrices, outputs, groups]` to `[matrices, groups, outputs]` with the padding.
    fn by_group(&self, scales: &Tensor) -> Result<Tensor, ModelError> {
        let groups = self.form.group_columns.map_or(1, |columns| self.padded[1] / columns as i64);
        let padded = scales.f_constant_pad_nd([0, groups - scales.size()[2], 0, self.padded[0] - self.shape[0]])?;
        Ok(padded.f_transpose(1, 2)?.f_contiguous()?)
    }
}
