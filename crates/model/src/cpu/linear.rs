//! Loads weights for the CPU: packed for the own kernels, and for LibTorch where it multiplies too.

use std::borrow::Cow;

use half::f16;
use millrace_checkpoint::spec::{self, Shard, Weight};
use millrace_checkpoint::{Checkpoint, CodebookFormat, CodebookMatrix, ModelSpec, TensorView};
use millrace_ggml::GgmlType;
use millrace_simd::isa::Isa;
use millrace_simd::matrix::BLOCK;
use millrace_simd::matrix::{Format, Matrix, Packer, Source};
use millrace_simd::{Norm, convert};
use tch::{Device, Kind, Tensor};

use crate::backend::weights::{self, Bytes, GatedMlp, Model};
use crate::compute::Compute;
use crate::cpu::latent::Absorbed;
use crate::cpu::matmul::Choice;
use crate::cpu::{Cpu, quantized};
use crate::ngrams::NgramTable;
use crate::{ModelError, backend, tensors};
use millrace_options::{Switch, Weights};
use millrace_types::layout::Dtype;

/// `[out, in]`.
pub(crate) struct Linear {
    pub(crate) matrix: Matrix,
    /// The same numbers in the engine's type where LibTorch multiplies, and for which row counts it does.
    pub(crate) torch: Option<(Tensor, Choice)>,
    /// `[out]`.
    pub(crate) bias: Option<Vec<f32>>,
    /// The tensors it was made of.
    pub(crate) weights: Vec<Weight>,
    /// [`spec::Linear::key`].
    pub(crate) key: u64,
}

impl Linear {
    /// Whether the own kernels multiply `rows` rows.
    pub(crate) fn own(&self, rows: usize) -> bool {
        self.torch.as_ref().is_none_or(|(_, choice)| !choice.libtorch(rows))
    }
}

impl Bytes for Linear {
    fn bytes(&self) -> usize {
        self.matrix.bytes()
    }
}

impl Bytes for Matrix {
    fn bytes(&self) -> usize {
        Self::bytes(self)
    }
}

impl weights::Norm<Cpu> {
    /// As the kernels take it.
    pub(crate) fn get(&self) -> Norm<'_> {
        Norm { weight: &self.weight, bias: self.bias.as_deref(), eps: self.eps }
    }
}

/// Where weights come from and what they become.
pub(crate) struct Loader<'a> {
    pub(crate) checkpoint: &'a Checkpoint,
    pub(crate) dtype: Dtype,
    pub(crate) compute: Compute,
    pub(crate) packer: Packer,
}

impl backend::Loader<Cpu> for Loader<'_> {
    fn linear(&self, linear: &spec::Linear) -> Result<Linear, ModelError> {
        let matrix = self.matrix(&linear.weights)?;
        let biases = linear.biases.iter().map(|bias| self.floats(bias)).collect::<Result<Vec<_>, _>>()?;
        Ok(Linear {
            matrix,
            torch: None,
            bias: (!biases.is_empty()).then(|| biases.concat()),
            weights: linear.weights.clone(),
            key: linear.key(),
        })
    }

    fn floats(&self, weight: &Weight) -> Result<Vec<f32>, ModelError> {
        Ok(self.checkpoint.weight(weight)?.to_f32())
    }

    fn f32_tensor(&self, weight: &Weight) -> Result<Tensor, ModelError> {
        tensors::from_file(&[self.checkpoint.weight(weight)?], Dtype::F32, Device::Cpu)
    }

    /// Most CPUs have no instruction that LibTorch multiplies bf16 with.
    fn tensor_options(&self) -> (Kind, Device) {
        (Kind::Float, Device::Cpu)
    }

    fn router(&self, weight: &Weight) -> Result<Matrix, ModelError> {
        self.packed(Dtype::F32, weight.shape[1], &self.floats(weight)?)
    }

    fn qk_norms(&self, norms: [weights::Norm<Cpu>; 2]) -> Result<[weights::Norm<Cpu>; 2], ModelError> {
        Ok(norms)
    }

    fn absorbed(&self, mla: &spec::Mla) -> Result<Absorbed, ModelError> {
        Absorbed::new(self, &mla.shape, &self.floats(&mla.kv_up)?)
    }

    /// `[taps, channels]`, the oldest input's first.
    fn conv(&self, weight: &Weight) -> Result<Vec<f32>, ModelError> {
        let (by_channel, taps) = (self.floats(weight)?, weight.shape[2]);
        Ok((0..taps).flat_map(|tap| by_channel.iter().skip(tap).step_by(taps)).copied().collect())
    }

    /// `exp(A_log)`.
    fn decay_rates(&self, a_log: &Weight) -> Result<Vec<f32>, ModelError> {
        Ok(self.floats(a_log)?.into_iter().map(f32::exp).collect())
    }

    fn ngram_table(&self, input: &spec::NgramInput) -> Result<NgramTable, ModelError> {
        NgramTable::load(Some(self.checkpoint), input, Device::Cpu)
    }

    /// Experts are most of a model's weights, in small matrices, so each thread packs whole ones.
    fn experts(
        &self,
        count: usize,
        expert: impl Fn(usize) -> Result<GatedMlp<Cpu>, ModelError> + Sync,
    ) -> Result<Vec<GatedMlp<Cpu>>, ModelError> {
        let mut experts: Vec<_> = (0..count).map(|_| None).collect();
        self.packer.team().chunks(&mut experts, 1, 1, |index, slot| slot[0] = Some(expert(index)));
        experts.into_iter().flatten().collect()
    }

    fn finish(&self, cpu: &mut Cpu, model: &mut Model<Cpu>) -> Result<(), ModelError> {
        cpu.choose_matmuls(self, model)
    }
}

impl<'a> Loader<'a> {
    pub(crate) fn new(checkpoint: &'a Checkpoint, dtype: Dtype, compute: Compute) -> Self {
        Self { checkpoint, dtype, compute, packer: Packer::new(compute.threads) }
    }

    /// Packs these tensors, rows after rows.
    fn matrix(&self, weights: &[Weight]) -> Result<Matrix, ModelError> {
        let read = |weight| if self.compute.weights == Weights::Kept { self.checkpoint.quantized_weight(weight) } else { Ok(None) };
        let parts = weights.iter().map(read).collect::<Result<Vec<_>, _>>()?;
        let order = quantized::shared_order(&parts);
        let mut matrices = weights.iter().zip(parts).map(|(weight, part)| match part {
            Some(part) => quantized::pack(&self.packer, part, order.as_deref()),
            None => self.pack_weight(weight),
        });
        let mut matrix = matrices.next().expect("a linear layer has weights")?;
        matrices.try_for_each(|part| part.map(|part| matrix.append(part)))?;
        if let Some(order) = order {
            matrix.set_column_order(order);
        }
        Ok(matrix)
    }

    fn pack_weight(&self, weight: &Weight) -> Result<Matrix, ModelError> {
        let is_kept = self.compute.weights == Weights::Kept;
        let Some(CodebookMatrix { format, columns, bytes, .. }) =
            is_kept.then(|| self.checkpoint.codebook_weight(weight)).flatten()
        else {
            return self.pack(&self.checkpoint.weight_reblocked(weight, &|rows| self.reblocked(rows))?);
        };
        Ok(match format {
            CodebookFormat::Ggml(dtype) => self.packer.pack_blocks(columns, dtype, &bytes)?,
            CodebookFormat::Lut4(table) => self.packer.pack_lut(columns, table, &bytes)?,
        })
    }

    fn pack(&self, view: &TensorView<'_>) -> Result<Matrix, ModelError> {
        let columns = view.shape.last().copied().unwrap_or(0);
        if keeps_blocks(view.dtype, self.compute.weights) {
            return Ok(self.packer.pack_blocks(columns, view.dtype, &view.bytes)?);
        }
        let (format, bytes) = self.kept(view);
        Ok(self.packer.pack(columns, &[Source { format, bytes: &bytes }])?)
    }

    /// Whether the kernels keep any weights in the form of a quantised safetensors checkpoint, or as codes into a table.
    pub(crate) fn keeps_quantized(&self) -> bool {
        self.compute.weights == Weights::Kept
            && self.checkpoint.tensor_names().any(|name| self.checkpoint.quantized_bytes(name).is_some())
    }

    /// Rows in blocks of 32, for a rank whose slice cuts through blocks of 256.
    fn reblocked<'v>(&self, rows: TensorView<'v>) -> TensorView<'v> {
        let dtype = match kept_format(rows.dtype, &rows.shape, self.compute.weights, self.dtype) {
            Format::Q8_0 if rows.dtype != GgmlType::Q8_0 => GgmlType::Q8_0,
            Format::Q4_1 if rows.dtype != GgmlType::Q4_1 => GgmlType::Q4_1,
            _ => return rows,
        };
        let bytes = self.kept(&rows).1.into_owned();
        TensorView { dtype, shape: rows.shape.clone(), bytes: bytes.into() }
    }

    /// What the own kernels keep: bits of the file where they can multiply them, else the engine's type or eight bits.
    fn kept<'v>(&self, view: &'v TensorView<'_>) -> (Format, Cow<'v, [u8]>) {
        let format = kept_format(view.dtype, &view.shape, self.compute.weights, self.dtype);
        let bytes = match (view.dtype, format) {
            (GgmlType::F32, Format::F32)
            | (GgmlType::BF16, Format::Bf16 | Format::Int16)
            | (GgmlType::Q8_0, Format::Q8_0)
            | (GgmlType::Q4_1, Format::Q4_1)
            | (_, Format::Q4_0) => return (format, Cow::Borrowed(&*view.bytes)),
            (_, Format::F32) => view.converted(|numbers| bytemuck::cast_slice(numbers).to_vec()),
            (_, Format::Bf16 | Format::Int16) => view.converted(rounded),
            (_, Format::Q8_0) => view.converted(quantised),
            (_, Format::Q4_1) => view.as_q4_1(),
        };
        (format, Cow::Owned(bytes))
    }

    /// The same for LibTorch, in the engine's type.
    pub(crate) fn torch(&self, weights: &[Weight]) -> Result<Tensor, ModelError> {
        let views = weights.iter().map(|weight| self.checkpoint.weight(weight)).collect::<Result<Vec<_>, _>>()?;
        tensors::from_file(&views, self.dtype, Device::Cpu)
    }

    /// Rows of `columns` numbers, kept in `dtype`.
    pub(crate) fn packed(&self, dtype: Dtype, columns: usize, numbers: &[f32]) -> Result<Matrix, ModelError> {
        let bytes = match dtype {
            Dtype::F32 => Cow::Borrowed(bytemuck::cast_slice(numbers)),
            Dtype::Bf16 => Cow::Owned(rounded(numbers)),
        };
        Ok(self.packer.pack(columns, &[Source { format: format(dtype), bytes: &bytes }])?)
    }
}

/// Estimates the memory that the weights of a model or of one rank take on a CPU, without reading them. N-gram tables are left out.
pub(crate) fn resident_bytes(checkpoint: &Checkpoint, spec: &ModelSpec, compute: Compute, dtype: Dtype) -> u64 {
    // `Switch::Measured` makes LibTorch's copy only if there is memory to spare.
    let copied = matches!(compute.switch, Switch::Above(_)) && !compute.batch_invariant;
    let is_table = |weight: &Weight| spec.embedding.weights.iter().chain(&spec.positions).any(|table| table.name == weight.name);
    let bytes = |weight: &Weight| {
        let dequantised = weight.cut.as_ref().is_some_and(|cut| cut.splits_blocks(BLOCK));
        let stored = checkpoint.tensor_type(&weight.name)?;
        let stored = if dequantised && stored.block().0 > 1 { GgmlType::F32 } else { stored };
        let kept = kept_format(stored, &weight.shape, compute.weights, dtype);
        let is_layer_table = spec.layer_embeddings.iter().any(|embeddings| embeddings.table.weights[0].name == weight.name);
        let never_copied = matches!(weight.shard, Shard::Expert(_)) || is_layer_table || spec.head.is_some() && is_table(weight);
        let copy = if copied && !never_copied { format(dtype).block_bytes() } else { 0 };
        let blocks = weight.elements().div_ceil(BLOCK);
        let quantized = checkpoint.quantized_weight_bytes(weight).filter(|_| compute.weights == Weights::Kept);
        let whole_blocks = weight.cut.as_ref().is_none_or(|cut| !cut.splits_blocks(stored.block().0));
        let in_blocks = stored.bytes_for(&weight.shape).filter(|_| whole_blocks && keeps_blocks(stored, compute.weights));
        Some((quantized.or(in_blocks).unwrap_or(blocks * kept.block_bytes()) + blocks * copy) as u64)
    };
    spec.weights().into_iter().filter(|weight| !weight.is_ngram_table()).filter_map(bytes).sum()
}

/// Whether `weights` keeps any matrix in another form than [`Weights::Kept`] does.
pub(crate) fn converts_weights(checkpoint: &Checkpoint, weights: Weights, dtype: Dtype) -> bool {
    let is_converted = |weight: &Weight| {
        if checkpoint.quantized_weight_bytes(weight).is_some() {
            return true;
        }
        let Some(stored) = checkpoint.tensor_type(&weight.name) else { return false };
        let format = |weights| kept_format(stored, &weight.shape, weights, dtype);
        keeps_blocks(stored, Weights::Kept) || format(weights) != format(Weights::Kept)
    };
    let spec = checkpoint.spec();
    weights != Weights::Kept && spec.weights().into_iter().any(|weight| weight.shape.len() > 1 && is_converted(weight))
}

/// Whether a tensor has 5-bit or K-quant blocks that stay as the file has them.
fn keeps_blocks(stored: GgmlType, weights: Weights) -> bool {
    weights == Weights::Kept && matches!(stored, GgmlType::Q5_0 | GgmlType::Q5_1 | GgmlType::Q4_K | GgmlType::Q5_K | GgmlType::Q6_K)
}

/// The format in memory of a tensor that the file has as `stored`, where [`keeps_blocks`] does not apply.
fn kept_format(stored: GgmlType, shape: &[usize], weights: Weights, dtype: Dtype) -> Format {
    let whole_blocks = shape.last().is_some_and(|columns| columns.is_multiple_of(BLOCK));
    match (stored, dtype) {
        _ if weights == Weights::Bf16 && stored != GgmlType::BF16 => format(Dtype::Bf16),
        _ if weights == Weights::Q8_0 && whole_blocks => Format::Q8_0,
        (GgmlType::Q8_0, _) => Format::Q8_0,
        (GgmlType::Q4_0, _) => Format::Q4_0,
        (GgmlType::Q4_1, _) => Format::Q4_1,
        (GgmlType::BF16, Dtype::F32) => Format::Bf16,
        (_, Dtype::F32) => Format::F32,
        (GgmlType::BF16 | GgmlType::F32 | GgmlType::F16, Dtype::Bf16) => format(Dtype::Bf16),
        // The same four bits, with scales and minima in half precision: a ninth more bytes than in the file.
        (GgmlType::Q4_K, Dtype::Bf16) => Format::Q4_1,
        // Half the bytes of bfloat16, and steps that are a quarter of those of the six bits: some 3 % more error than they have already.
        (GgmlType::Q5_0 | GgmlType::Q5_1 | GgmlType::Q5_K | GgmlType::Q6_K, Dtype::Bf16) => Format::Q8_0,
        (_, Dtype::Bf16) => unreachable!("a checkpoint gives {stored:?} as F32"),
    }
}

/// What weights of the type of the activations are kept as on this processor.
fn format(dtype: Dtype) -> Format {
    match dtype {
        Dtype::F32 => Format::F32,
        Dtype::Bf16 => Format::for_bf16(Isa::best()),
    }
}

/// Bytes of bfloat16.
fn rounded(numbers: &[f32]) -> Vec<u8> {
    bytemuck::cast_slice(&convert::rounded(numbers)).to_vec()
}

/// Whole blocks of Q8_0, as ggml's `quantize_row_q8_0` makes them.
fn quantised(numbers: &[f32]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(numbers.len() / BLOCK * Format::Q8_0.block_bytes());
    for block in numbers.as_chunks::<BLOCK>().0 {
        let scale = block.iter().fold(0.0f32, |largest, x| largest.max(x.abs())) / 127.0;
        let inverse = if scale > 0.0 { 1.0 / scale } else { 0.0 };
        bytes.extend(f16::from_f32(scale).to_le_bytes());
        bytes.extend(block.iter().map(|x| (x * inverse).round() as i8 as u8));
    }
    bytes
}

#[cfg(test)]
mod block_tests;

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn blocks_of_256_become_floats_or_blocks_of_32() {
        let model = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/tiny-llama-gqa-tied");
        let checkpoint = Checkpoint::open(&model).unwrap();
        // Where the halves stand that all scales (and minima) are multiplied by.
        let types =
            [(GgmlType::Q4_K, 0..4, Format::Q4_1), (GgmlType::Q5_K, 0..4, Format::Q8_0), (GgmlType::Q6_K, 208..210, Format::Q8_0)];
        for (from, halves, small) in types {
            let mut bytes: Vec<u8> = (0..from.block().1).map(|i| (i * 37) as u8).collect();
            bytes[halves]
                .as_chunks_mut::<2>()
                .0
                .iter_mut()
                .for_each(|half| half.copy_from_slice(&f16::from_f32(0.5).to_le_bytes()));
            let view = TensorView { dtype: from, shape: vec![1, 256], bytes: bytes.into() };
            let numbers = view.to_f32();
            let step = numbers.iter().fold(0.0f32, |largest, x| largest.max(x.abs())) / 127.0;
            for (dtype, format, room) in [(Dtype::F32, Format::F32, 0.0), (Dtype::Bf16, small, step)] {
                let loader = Loader::new(&checkpoint, dtype, Compute::fixed(1));
                let (kept, bytes) = loader.kept(&view);
                assert_eq!(kept, format);
                let mut row = [0.0; 256];
                Packer::new(1).pack(256, &[Source { format, bytes: &bytes }]).unwrap().row(0, &mut row);
                assert!(row.iter().zip(&numbers).all(|(a, b)| (a - b).abs() <= room), "{from:?} {dtype:?}: {row:?}");
                // A rank that cuts the block gets the same numbers.
                let cut = loader.reblocked(view.clone());
                assert_eq!(cut.dtype.block().0, if dtype == Dtype::F32 { 256 } else { BLOCK });
                assert!(loader.kept(&cut) == (kept, bytes));
            }
        }
    }

    #[test]
    fn quantised_numbers_are_near() {
        let numbers: Vec<f32> = (0..64).map(|i| (i as f32 * 0.9).sin() * if i < 32 { 3.0 } else { 0.0 }).collect();
        let matrix = Packer::new(1).pack(64, &[Source { format: Format::Q8_0, bytes: &quantised(&numbers) }]).unwrap();
        let mut row = [0.0; 64];
        matrix.row(0, &mut row);
        assert!(row.iter().zip(&numbers).all(|(a, b)| (a - b).abs() < 0.015), "{row:?}");
    }
}
