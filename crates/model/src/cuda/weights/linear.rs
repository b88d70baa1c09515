//! A linear layer on the device, and how each of its matrices is kept there: for Marlin or one of LibTorch's quantised operators,
//! else packed for our kernels, else in the engine's type.

use millrace_checkpoint::spec::{self, Shard, Weight};
use millrace_checkpoint::{Checkpoint, Code, QuantizedMatrix, TensorView};
use millrace_ggml::GgmlType;
use millrace_simd::convert;
use tch::{Kind, Tensor};

use super::marlin::{Marlin, MarlinForm};
use super::operators::{Int4Pack, ScaledMm};
use super::packed::{Packed, Target};
use super::{Loader, side_by_side};
use crate::backend::weights::Bytes;
use crate::cuda::vllm::{Kernels, MarlinGemm};
use crate::{ModelError, tensors};
use millrace_types::layout::Dtype;

/// Weights that are dequantised in host memory at a time.
const HOST_PIECE_NUMBERS: usize = 1 << 20;

/// The [name](Matrix::name) of the matmul in the engine's type.
pub(in crate::cuda) const UNQUANTIZED: &str = "unquantised";
/// That of the one which rounds its activations to FP8.
pub(in crate::cuda) const SCALED_MM: &str = "_scaled_mm";
pub(in crate::cuda) const MARLIN: &str = "Marlin";
pub(in crate::cuda) const MARLIN_EXPERTS: &str = "Marlin experts";

/// Some of a linear layer's rows, `[out, in]`.
pub(in crate::cuda) enum Matrix {
    /// In the engine's type.
    Plain(Tensor),
    Packed(Packed),
    Fp8(ScaledMm),
    Int4(Int4Pack),
    Marlin(Marlin, &'static MarlinGemm),
}

impl Bytes for Matrix {
    fn bytes(&self) -> usize {
        match self {
            Self::Plain(weight) => weight.bytes(),
            Self::Packed(packed) => packed.bytes(),
            Self::Fp8(fp8) => fp8.bytes(),
            Self::Int4(int4) => int4.bytes(),
            Self::Marlin(marlin, _) => marlin.bytes(),
        }
    }
}

impl Matrix {
    /// Of its matmul, for the log and reports.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Plain(_) => UNQUANTIZED,
            Self::Packed(_) => "packed",
            Self::Fp8(_) => SCALED_MM,
            Self::Int4(_) => "_weight_int4pack_mm",
            Self::Marlin(..) => MARLIN,
        }
    }

    /// `x W^T`, for `[rows, in]`.
    fn apply(&self, x: &Tensor) -> Result<Tensor, ModelError> {
        match self {
            Self::Plain(weight) => Ok(x.f_linear(weight, None::<&Tensor>)?),
            Self::Packed(packed) => packed.apply(x),
            Self::Fp8(fp8) => fp8.apply(x),
            Self::Int4(int4) => int4.apply(x),
            Self::Marlin(marlin, gemm) => Ok(gemm.apply(&marlin.weights, &marlin.input(x)?)?.f_narrow(1, 0, marlin.outputs)?),
        }
    }

    /// Repacked for Marlin, if that takes it.
    fn for_marlin(self, gemm: &'static MarlinGemm) -> Result<Vec<Self>, ModelError> {
        let Self::Packed(packed @ Packed { marlin: Some(form), .. }) = &self else { return Ok(vec![self]) };
        Ok(Marlin::of(packed, form)?.into_iter().map(|marlin| Self::Marlin(marlin, gemm)).collect())
    }

    /// Its rows, then those of `other`, if one matmul can take both.
    fn joined(&self, other: &Self) -> Result<Option<Self>, ModelError> {
        Ok(match (self, other) {
            (Self::Plain(first), Self::Plain(second)) => Some(Self::Plain(Tensor::f_cat(&[first, second], 0)?)),
            (Self::Packed(first), Self::Packed(second)) => first.joined(second)?.map(Self::Packed),
            (Self::Fp8(first), Self::Fp8(second)) => first.joined(second)?.map(Self::Fp8),
            _ => None,
        })
    }
}

/// `x W^T + bias`, where `W` is `parts`, rows after rows. Launches do not depend on the rows of `x`, but for the choice of a kernel.
pub(super) fn apply(parts: &[Matrix], bias: Option<&Tensor>, x: &Tensor) -> Result<Tensor, ModelError> {
    if let [Matrix::Plain(weight)] = parts {
        return Ok(x.f_linear(weight, bias)?);
    }
    let mut sides = x.size();
    let rows = x.f_reshape([-1, sides.pop().unwrap_or(1)])?;
    let out = side_by_side(parts.iter().map(|part| part.apply(&rows)))?;
    let out = bias.map_or_else(|| out.f_contiguous(), |bias| out.f_add(bias))?;
    Ok(out.f_view([sides, vec![out.size()[1]]].concat().as_slice())?)
}

impl Loader<'_> {
    /// The matrices of a linear layer; neighbours that are kept alike are joined.
    pub(super) fn matrices(&self, linear: &spec::Linear) -> Result<Vec<Matrix>, ModelError> {
        let stays_packed = |checkpoint: &&Checkpoint| linear.weights.iter().any(|weight| checkpoint.packed_bytes(weight).is_some());
        let Some(checkpoint) = self.checkpoint.filter(stays_packed) else {
            return Ok(vec![Matrix::Plain(self.joined(&linear.weights)?)]);
        };
        let Some(target) = self.packed_target()? else { return Ok(vec![Matrix::Plain(self.joined(&linear.weights)?)]) };
        // Experts are stacked, and an embedding's rows are looked up.
        let is_plain_matmul = !matches!(linear.weights[0].shard, Shard::Expert(_)) && linear.rows() != checkpoint.config.vocab_size;
        let has_operators = is_plain_matmul && target.kind == Kind::BFloat16;
        let parts = self.packed_matrices((checkpoint, &linear.weights), &target, has_operators.then(|| target.ops.capability()))?;
        let Some(gemm) = self.marlin().filter(|_| is_plain_matmul) else { return Ok(parts) };
        Ok(parts.into_iter().map(|part| part.for_marlin(gemm)).collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect())
    }

    fn marlin(&self) -> Option<&'static MarlinGemm> {
        MarlinGemm::on(self.device, tensors::kind(self.dtype), self.paths)
    }

    /// With a `capability`, LibTorch's operators get what they take on such a GPU.
    pub(super) fn packed_matrices(
        &self,
        (checkpoint, weights): (&Checkpoint, &[Weight]),
        target: &Target,
        capability: Option<(i32, i32)>,
    ) -> Result<Vec<Matrix>, ModelError> {
        let read = |weight: &Weight| checkpoint.packed_bytes(weight).map_or(Ok(None), |_| checkpoint.quantized_weight(weight));
        let mut codes = weights.iter().map(read).collect::<Result<Vec<_>, _>>()?;
        // Marlin comes before LibTorch's operator for 4 bits, and after that for FP8, which also has the activations in FP8.
        let is_for_marlin = |codes: &QuantizedMatrix| codes.code != Code::Fp8 && MarlinForm::of(codes).is_some();
        let capability = capability.filter(|_| self.marlin().is_none() || !codes.iter().flatten().any(is_for_marlin));
        if let Some(capability) = capability.filter(|_| codes.iter().all(Option::is_some)) {
            let all: Vec<QuantizedMatrix> = codes.into_iter().flatten().collect();
            match Int4Pack::of(&all, capability, target.device)? {
                Some(int4) => return Ok(vec![Matrix::Int4(int4)]),
                None => codes = all.into_iter().map(Some).collect(),
            }
        }
        let mut parts: Vec<Matrix> = Vec::new();
        for (weight, codes) in weights.iter().zip(codes) {
            let part = match codes {
                Some(codes) => kept(codes, target, capability)?,
                None if checkpoint.packed_bytes(weight).is_some() => Matrix::Packed(match checkpoint.codebook_weight(weight) {
                    Some(blocks) => Packed::of_codebook(&blocks, target)?,
                    None => Packed::of_blocks(&checkpoint.weight(weight)?, target)?,
                }),
                None => Matrix::Plain(self.tensor(weight, self.dtype)?),
            };
            match parts.last().map(|last| last.joined(&part)).transpose()?.flatten() {
                Some(both) => *parts.last_mut().expect("it was joined") = both,
                None => parts.push(part),
            }
        }
        Ok(parts)
    }

    /// A weight of the checkpoint in `dtype`. A quantised one passes through f32 a few rows at a time.
    pub(super) fn dequantized(&self, checkpoint: &Checkpoint, weight: &Weight, dtype: Dtype) -> Result<Tensor, ModelError> {
        let Some(codes) = checkpoint.quantized_weight(weight)? else {
            let view = checkpoint.weight_reblocked(weight, &|rows| if dtype == Dtype::Bf16 { in_bf16(&rows) } else { rows })?;
            return tensors::from_file(&[view], dtype, self.device);
        };
        let (rows, columns) = ((0..codes.rows).collect::<Vec<_>>(), codes.groups.len());
        let all = Tensor::f_empty([codes.rows as i64, columns as i64], (tensors::kind(dtype), self.device))?;
        for rows in rows.chunks((HOST_PIECE_NUMBERS / columns).max(1)) {
            let shape = [rows.len() as i64, columns as i64];
            let piece = tensors::from_bytes(&codes.select_rows(rows).to_f32_bytes(), &shape, Kind::Float, tch::Device::Cpu)?;
            all.f_narrow(0, rows[0] as i64, shape[0])?.f_copy_(&piece)?;
        }
        Ok(all)
    }
}

fn kept(codes: QuantizedMatrix, target: &Target, capability: Option<(i32, i32)>) -> Result<Matrix, ModelError> {
    if let Some(capability) = capability {
        if let Some(fp8) = ScaledMm::of(&codes, capability, target)? {
            return Ok(Matrix::Fp8(fp8));
        }
        if let Some(int4) = Int4Pack::of(std::slice::from_ref(&codes), capability, target.device)? {
            return Ok(Matrix::Int4(int4));
        }
    }
    Packed::of_codes(&codes, target).map(Matrix::Packed)
}

/// For rows whose blocks a rank's slice goes through.
fn in_bf16(rows: &TensorView<'_>) -> TensorView<'static> {
    let bytes: Vec<u8> = bytemuck::cast_slice(&rows.converted(convert::rounded)).to_vec();
    TensorView { dtype: GgmlType::BF16, shape: rows.shape.clone(), bytes: bytes.into() }
}
