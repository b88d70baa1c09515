//! A matrix that stays quantised on the device, with the codes and scales that its file has, for our own kernels.
//!
//! A few rows are multiplied straight from the codes. For more, the matrix is dequantised piece by piece for LibTorch's matmul, so
//! that a step never holds more than [`PIECE_BYTES`] of it in the engine's type.

use std::ops::Range;
use std::sync::Arc;

use millrace_checkpoint::{Code, CodebookFormat, CodebookMatrix, QuantizedMatrix, TensorView};
use millrace_kernels::cuda::{PackedFormat, PackedMatrix, PackedOps, PackedRows};
use tch::{Device, Kind, Tensor};

use super::marlin::MarlinForm;
use crate::ModelError;
use crate::backend::weights::Bytes;
use crate::tensors::{self, on_device};

/// Weights in the engine's type that are dequantised at a time.
pub(in crate::cuda) const PIECE_BYTES: usize = 256 << 20;
/// Rows up to which the kernel multiplies. It reads the codes once for every eight, and dequantising moves about as many bytes as
/// two to four such reads do. An estimate.
const MATVEC_ROWS_MAX: i64 = 16;

/// Where packed weights go, and what computes with them.
#[derive(Clone)]
pub(in crate::cuda) struct Target {
    pub(in crate::cuda) ops: Arc<PackedOps>,
    /// The engine's type.
    pub(in crate::cuda) kind: Kind,
    pub(in crate::cuda) device: Device,
}

/// How the rows of a matrix are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Form {
    format: PackedFormat,
    columns: usize,
    groups: usize,
    /// `None` where a table has the group of each column.
    group_columns: Option<usize>,
}

/// One matrix, or that of each expert.
pub(in crate::cuda) struct Packed {
    form: Form,
    /// `[matrices, outputs, bytes]`.
    codes: Tensor,
    /// Likewise. GGUF's blocks have no bytes here.
    scales: Tensor,
    /// `[matrices, columns]` in 16 bits; no columns where groups are equal runs.
    table: Tensor,
    target: Target,
    /// `None` if Marlin does not take it.
    pub(super) marlin: Option<MarlinForm>,
}

impl Bytes for Packed {
    fn bytes(&self) -> usize {
        self.codes.bytes() + self.scales.bytes() + self.table.bytes()
    }
}

impl Packed {
    pub(super) fn of_codes(matrix: &QuantizedMatrix, target: &Target) -> Result<Self, ModelError> {
        let (format, scales) = scale_bytes(matrix);
        let (columns, group_columns) = (matrix.groups.len(), equal_groups(&matrix.groups));
        let form = Form { format, columns, groups: matrix.scales.len() / matrix.rows, group_columns };
        let table = if group_columns.is_some() { &[][..] } else { &matrix.groups[..] };
        let packed = Self::new(form, matrix.rows, [&matrix.codes, &scales, bytemuck::cast_slice(table)], target)?;
        Ok(Self { marlin: MarlinForm::of(matrix), ..packed })
    }

    /// `view` must be of one of GGUF's block types.
    pub(super) fn of_blocks(view: &TensorView<'_>, target: &Target) -> Result<Self, ModelError> {
        assert!(view.dtype.block().0 > 1, "{:?} has no blocks", view.dtype);
        let format = PackedFormat::Ggml(view.dtype);
        let form = Form { format, columns: view.shape[1], groups: 1, group_columns: Some(view.shape[1]) };
        Self::new(form, view.shape[0], [&view.bytes, &[], &[]], target)
    }

    pub(super) fn of_codebook(matrix: &CodebookMatrix, target: &Target) -> Result<Self, ModelError> {
        // Each row has LUT4's table, so that matrices of different types can be joined.
        let (format, tables) = match matrix.format {
            CodebookFormat::Ggml(dtype) => (PackedFormat::Ggml(dtype), Vec::new()),
            CodebookFormat::Lut4(table) => (PackedFormat::Lut4, table.map(i8::cast_unsigned).repeat(matrix.rows)),
        };
        let form = Form { format, columns: matrix.columns, groups: 1, group_columns: Some(matrix.columns) };
        Self::new(form, matrix.rows, [&matrix.bytes, &tables, &[]], target)
    }

    fn new(form: Form, rows: usize, [codes, scales, table]: [&[u8]; 3], target: &Target) -> Result<Self, ModelError> {
        let by_rows = |bytes: &[u8]| target.bytes(bytes, &[1, rows as i64, (bytes.len() / rows) as i64]);
        let table = target.bytes(table, &[1, table.len() as i64])?;
        Ok(Self { form, codes: by_rows(codes)?, scales: by_rows(scales)?, table, target: target.clone(), marlin: None })
    }

    /// Its rows, then those of `other`, if both are read in the same way.
    pub(super) fn joined(&self, other: &Self) -> Result<Option<Self>, ModelError> {
        if self.form != other.form || self.form.group_columns.is_none() {
            return Ok(None);
        }
        let (codes, scales) = (Tensor::f_cat(&[&self.codes, &other.codes], 1)?, Tensor::f_cat(&[&self.scales, &other.scales], 1)?);
        let marlin = self.marlin.as_ref().zip(other.marlin.as_ref()).map(|(first, second)| first.joined(self.outputs(), second));
        Ok(Some(Self { form: self.form, codes, scales, table: self.table.shallow_clone(), target: self.target.clone(), marlin }))
    }

    /// Uninitialised, for `count` matrices like this one.
    pub(in crate::cuda) fn empty_stack(&self, count: usize) -> Result<Self, ModelError> {
        let stack = |one: &Tensor| Tensor::f_empty([&[count as i64], &one.size()[1..]].concat(), (one.kind(), one.device()));
        let (codes, scales, table) = (stack(&self.codes)?, stack(&self.scales)?, stack(&self.table)?);
        Ok(Self { form: self.form, codes, scales, table, target: self.target.clone(), marlin: self.marlin.clone() })
    }

    /// Copies `one` into the stack. False if it is read in another way.
    pub(in crate::cuda) fn set(&mut self, index: i64, one: &Self) -> Result<bool, ModelError> {
        if self.form != one.form || self.outputs() != one.outputs() {
            return Ok(false);
        }
        for (all, one) in [(&self.codes, &one.codes), (&self.scales, &one.scales), (&self.table, &one.table)] {
            all.f_narrow(0, index, 1)?.f_copy_(one)?;
        }
        self.marlin = self.marlin.take().zip(one.marlin.as_ref()).map(|(all, one)| all.stacked(one));
        Ok(true)
    }

    /// Its codes, scales and table.
    pub(super) fn tensors(&self) -> ([&Tensor; 3], &Target) {
        ([&self.codes, &self.scales, &self.table], &self.target)
    }

    /// Rows of one matrix.
    pub(in crate::cuda) fn outputs(&self) -> i64 {
        self.codes.size()[1]
    }

    pub(in crate::cuda) fn columns(&self) -> i64 {
        self.form.columns as i64
    }

    /// `x W^T`, for `[rows, columns]`.
    pub(super) fn apply(&self, x: &Tensor) -> Result<Tensor, ModelError> {
        self.apply_in_pieces(x, PIECE_BYTES)
    }

    pub(super) fn apply_in_pieces(&self, x: &Tensor, piece_bytes: usize) -> Result<Tensor, ModelError> {
        if x.size()[0] <= MATVEC_ROWS_MAX {
            return self.matvec(x, None);
        }
        // Whole tiles for cuBLAS.
        let each = (piece_bytes / (self.form.columns * self.target.kind.elt_size_in_bytes()) / 128 * 128).max(8);
        let piece =
            |first: i64| Ok(x.f_linear(&self.dequantized(first..self.outputs().min(first + each as i64))?, None::<&Tensor>)?);
        super::side_by_side((0..self.outputs()).step_by(each).map(piece))
    }

    /// Each row of `x` by the matrix that `experts` names. The output of a negative one has no meaning.
    pub(in crate::cuda) fn matvec(&self, x: &Tensor, experts: Option<&Tensor>) -> Result<Tensor, ModelError> {
        let (x, rows) = (self.target.aligned(x)?, x.size()[0]);
        let out = Tensor::f_empty([rows, self.outputs()], (self.target.kind, self.target.device))?;
        self.target.ops.matvec(&self.matrix(), (on_device(&x), rows as usize), experts.map(on_device), on_device(&out))?;
        Ok(out)
    }

    /// Rows, counted through all matrices, in the engine's type.
    pub(in crate::cuda) fn dequantized(&self, rows: Range<i64>) -> Result<Tensor, ModelError> {
        self.dequantize(PackedRows::Range(rows.start as usize..rows.end as usize), rows.end - rows.start)
    }

    /// The rows that `indices` names, in the engine's type.
    pub(super) fn rows(&self, indices: &Tensor) -> Result<Tensor, ModelError> {
        let indices = indices.f_to_kind(Kind::Int64)?.f_contiguous()?;
        self.dequantize(PackedRows::Chosen(on_device(&indices), indices.numel()), indices.numel() as i64)
    }

    /// `[matrices, some outputs, columns]` in the engine's type, for all outputs in turn. A piece has up to `piece_bytes`.
    pub(super) fn pieces_of_outputs(&self, piece_bytes: usize) -> impl Iterator<Item = Result<Tensor, ModelError>> {
        let (count, outputs, longs) = (self.codes.size()[0], self.outputs(), (Kind::Int64, self.target.device));
        let output_bytes = count as usize * self.form.columns * self.target.kind.elt_size_in_bytes();
        let each = 1usize << (piece_bytes / output_bytes).max(8).ilog2();
        (0..outputs).step_by(each).map(move |first| {
            let own = Tensor::f_arange_start(first, outputs.min(first + each as i64), longs)?;
            let rows = Tensor::f_arange_start_step(0, count * outputs, outputs, longs)?.f_unsqueeze(1)?.f_add(&own)?;
            Ok(self.rows(&rows)?.f_view([count, -1, self.columns()])?)
        })
    }

    fn dequantize(&self, rows: PackedRows, count: i64) -> Result<Tensor, ModelError> {
        let out = Tensor::f_empty([count, self.columns()], (self.target.kind, self.target.device))?;
        self.target.ops.dequantize(&self.matrix(), rows, on_device(&out))?;
        Ok(out)
    }

    fn matrix(&self) -> PackedMatrix {
        let Form { format, columns, groups, group_columns } = self.form;
        let shape = [self.codes.size()[0] as usize, self.outputs() as usize, columns];
        let mut matrix = PackedMatrix::new(format, shape, on_device(&self.codes));
        (matrix.scales, matrix.groups) = (on_device(&self.scales), groups);
        match group_columns {
            Some(columns) => matrix.group_columns = columns,
            None => matrix.table = Some(on_device(&self.table)),
        }
        matrix
    }
}

impl Target {
    pub(super) fn bytes(&self, bytes: &[u8], shape: &[i64]) -> Result<Tensor, ModelError> {
        if bytes.is_empty() {
            return Ok(Tensor::f_empty(shape, (Kind::Uint8, self.device))?);
        }
        tensors::from_bytes(bytes, shape, Kind::Uint8, self.device)
    }

    /// Activations as the kernels load them: contiguous, from a multiple of 16 bytes on.
    pub(super) fn aligned(&self, x: &Tensor) -> Result<Tensor, ModelError> {
        assert_eq!(x.kind(), self.kind, "activations are in the engine's type");
        if x.is_contiguous() && (x.data_ptr() as usize).is_multiple_of(16) {
            return Ok(x.shallow_clone());
        }
        let mut copy = Tensor::f_empty(x.size(), (self.kind, self.device))?;
        copy.f_copy_(x)?;
        Ok(copy)
    }
}

/// The columns of each group, if groups are runs of one length that the kernels can read. The last may be shorter.
pub(super) fn equal_groups(groups: &[u16]) -> Option<usize> {
    let run = groups.iter().take_while(|group| **group == 0).count();
    let is_equal =
        || (0..).zip(groups.chunks(run)).all(|(index, run): (usize, _)| run.iter().all(|group| usize::from(*group) == index));
    (run > 0 && run.is_multiple_of(PackedFormat::UNIT) && is_equal()).then_some(run)
}

/// The scales as [`PackedFormat`] describes them.
fn scale_bytes(matrix: &QuantizedMatrix) -> (PackedFormat, Vec<u8>) {
    let QuantizedMatrix { code, scales, zeros, scale_codes, row_scales, rows, .. } = matrix;
    match code {
        Code::Fp8 => (PackedFormat::Fp8, bytemuck::cast_slice(scales).to_vec()),
        // Scales that came from f16 or bf16 have none of their lowest bits set.
        Code::Int4 => {
            let words: Vec<u32> = scales.iter().zip(zeros).map(|(scale, zero)| scale.to_bits() & !15 | u32::from(*zero)).collect();
            (PackedFormat::Int4, bytemuck::cast_slice(&words).to_vec())
        }
        Code::Fp4 => (PackedFormat::Mxfp4, scales.iter().map(|scale| (scale.to_bits() >> 23) as u8).collect()),
        Code::Nvfp4 => {
            let mut bytes = Vec::new();
            for (codes, scale) in scale_codes.chunks_exact(scale_codes.len() / rows).zip(row_scales) {
                bytes.extend(scale.to_le_bytes());
                bytes.extend_from_slice(codes);
                bytes.resize(bytes.len().next_multiple_of(4), 0);
            }
            (PackedFormat::Nvfp4, bytes)
        }
    }
}
