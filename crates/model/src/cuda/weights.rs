//! Loads weights as tensors on a device: from a checkpoint, or random.
//!
//! Quantised matrices stay quantised (`linear`), unless packed matmuls or our kernels are off. All else is in the engine's dtype.

mod linear;
mod marlin;
mod operators;
mod packed;
mod repack;
mod stacked;
#[cfg(test)]
mod tests;
mod tiles;

use std::sync::{Arc, Mutex, PoisonError};

use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::spec::{self, Weight};
use millrace_kernels::cuda::PackedOps;
use millrace_simd::element::Element;
use tch::{Device, Kind, Tensor};

use self::linear::Matrix;
pub(super) use self::linear::{MARLIN, MARLIN_EXPERTS, SCALED_MM, UNQUANTIZED};
use self::packed::Target;
pub(super) use self::stacked::{Matmul, Stacked};
pub(super) use self::tiles::Tiles;
use crate::backend::weights::{Bytes, GatedMlp, Norm};
use crate::cuda::Cuda;
use crate::cuda::experts::Experts;
use crate::cuda::layer::{Absorbed, HeadNorms};
use crate::fast_paths::{FastPath, FastPaths};
use crate::ngrams::NgramTable;
use crate::{ModelError, backend, tensors};
use millrace_types::layout::Dtype;

/// Deviation of random weights: near those of trained ones, so that numbers stay in range through many layers.
const RANDOM_DEVIATION: f64 = 0.02;

/// Layers that load at once. A few threads fill the bus, and each has a tensor in host memory.
const LAYERS_AT_ONCE_MAX: usize = 4;

/// Where weights come from and what they become.
pub(crate) struct Loader<'a> {
    /// `None` for random weights.
    pub(crate) checkpoint: Option<&'a Checkpoint>,
    pub(crate) dtype: Dtype,
    pub(crate) device: Device,
    pub(crate) paths: FastPaths,
}

/// `[out, in]`.
pub(crate) struct Linear {
    /// Rows after rows; more than one where they are kept in different ways.
    parts: Vec<Matrix>,
    pub(super) bias: Option<Tensor>,
    /// [`spec::Linear::key`].
    pub(super) key: u64,
    /// Its columns.
    pub(super) inputs: usize,
}

impl Linear {
    /// `x W^T + bias`, in the engine's type.
    pub(super) fn apply(&self, x: &Tensor) -> Result<Tensor, ModelError> {
        linear::apply(&self.parts, self.bias.as_ref(), x)
    }

    /// What multiplies each of its parts.
    pub(super) fn matmul_names(&self) -> impl Iterator<Item = &'static str> {
        self.parts.iter().map(Matrix::name)
    }

    /// The rows of an embedding that `ids` names, in the engine's type.
    pub(super) fn rows(&self, ids: &Tensor) -> Result<Tensor, ModelError> {
        match &self.parts[..] {
            [Matrix::Plain(weight)] => Ok(weight.f_index_select(0, ids)?),
            [Matrix::Packed(packed)] => packed.rows(ids),
            _ => unreachable!("an embedding is one matrix, and not for an operator"),
        }
    }
}

impl Bytes for Linear {
    fn bytes(&self) -> usize {
        self.parts.iter().map(Matrix::bytes).sum::<usize>() + self.bias.as_ref().map_or(0, Tensor::bytes)
    }
}

impl Bytes for Tensor {
    fn bytes(&self) -> usize {
        self.numel() * self.kind().elt_size_in_bytes()
    }
}

impl Norm<Cuda> {
    /// The norm of the last side of `x`, computed in f32.
    pub(super) fn apply(&self, x: &Tensor) -> Result<Tensor, ModelError> {
        tensors::norm(&x.f_to_kind(Kind::Float)?, &self.weight, self.bias.as_ref(), self.eps)
    }
}

impl backend::Loader<Cuda> for Loader<'_> {
    fn linear(&self, linear: &spec::Linear) -> Result<Linear, ModelError> {
        let parts = self.matrices(linear)?;
        Ok(Linear {
            parts,
            key: linear.key(),
            inputs: linear.weights[0].shape[1],
            bias: (!linear.biases.is_empty()).then(|| self.joined(&linear.biases)).transpose()?,
        })
    }

    fn floats(&self, weight: &Weight) -> Result<Tensor, ModelError> {
        self.tensor(weight, Dtype::F32)
    }

    fn norm_scale(&self, weight: &Weight) -> Result<Tensor, ModelError> {
        let mut scale = self.floats(weight)?;
        Ok(if self.checkpoint.is_some() { scale } else { scale.f_fill_(1.0)? })
    }

    fn f32_tensor(&self, weight: &Weight) -> Result<Tensor, ModelError> {
        self.floats(weight)
    }

    fn tensor_options(&self) -> (Kind, Device) {
        (tensors::kind(self.dtype), self.device)
    }

    fn router(&self, weight: &Weight) -> Result<Tensor, ModelError> {
        self.floats(weight)
    }

    fn qk_norms(&self, [query, key]: [Norm<Cuda>; 2]) -> Result<HeadNorms, ModelError> {
        assert_eq!(query.eps, key.eps, "the fused kernel has one epsilon");
        Ok(HeadNorms { weights: Tensor::f_stack(&[query.weight, key.weight], 0)?, eps: query.eps })
    }

    fn absorbed(&self, mla: &spec::Mla) -> Result<Absorbed, ModelError> {
        let [heads, plain, value, rank] = [mla.heads, mla.shape.plain_dim, mla.shape.value_dim, mla.shape.rank].map(|n| n as i64);
        let both = self.tensor(&mla.kv_up, self.dtype)?.f_reshape([heads, plain + value, rank])?;
        Ok(Absorbed {
            to_latent: both.f_narrow(1, 0, plain)?.f_contiguous()?,
            from_latent: both.f_narrow(1, plain, value)?.f_transpose(1, 2)?.f_contiguous()?,
        })
    }

    /// `[channels, taps]`.
    fn conv(&self, weight: &Weight) -> Result<Tensor, ModelError> {
        Ok(self.floats(weight)?.f_squeeze_dim(1)?)
    }

    /// `-exp(A_log)`.
    fn decay_rates(&self, a_log: &Weight) -> Result<Tensor, ModelError> {
        Ok(self.floats(a_log)?.f_exp()?.f_neg()?)
    }

    fn ngram_table(&self, input: &spec::NgramInput) -> Result<NgramTable, ModelError> {
        let mut table = NgramTable::load(self.checkpoint, input, self.device)?;
        if let Some(ordinal) = self.paths.kernels_on(self.device) {
            table.map_for(ordinal, self.element())?;
        }
        Ok(table)
    }

    fn experts(
        &self,
        count: usize,
        expert: impl Fn(usize) -> Result<GatedMlp<Cuda>, ModelError> + Sync,
    ) -> Result<Experts, ModelError> {
        Experts::stack((count, tensors::kind(self.dtype), self.device), self.paths, expert)
    }

    fn finish(&self, backend: &mut Cuda, model: &mut crate::backend::weights::Model<Cuda>) -> Result<(), ModelError> {
        super::StepStream::of(self.device, self.paths).wait_for_weights()?;
        // The allocator still has the memory of weights that were repacked.
        millrace_c10d::memory::release_cached(self.device)?;
        if self.paths.is_checked { backend.check_last_slots(model) } else { Ok(()) }
    }

    /// Random weights come from one generator, in order.
    fn layers_at_once(&self) -> usize {
        if self.checkpoint.is_some() { (tch::get_num_threads() as usize).clamp(1, LAYERS_AT_ONCE_MAX) } else { 1 }
    }
}

impl Loader<'_> {
    fn element(&self) -> Element {
        if self.dtype == Dtype::F32 { Element::F32 } else { Element::Bf16 }
    }

    /// `None` where quantised weights are dequantised as they load.
    fn packed_target(&self) -> Result<Option<Target>, ModelError> {
        // A process loads layers several times as it starts, on several threads, and compiling takes seconds.
        type Compiled = ((usize, Dtype), Arc<PackedOps>);
        static COMPILED: Mutex<Vec<Compiled>> = Mutex::new(Vec::new());
        let Some(ordinal) = self.paths.kernels_on(self.device).filter(|_| self.paths.has(FastPath::PackedMatmul)) else {
            return Ok(None);
        };
        let (mut compiled, key) = (COMPILED.lock().unwrap_or_else(PoisonError::into_inner), (ordinal, self.dtype));
        if compiled.iter().all(|(other, _)| *other != key) {
            compiled.push((key, Arc::new(PackedOps::open(ordinal, self.element())?)));
        }
        let ops = compiled.iter().find(|(other, _)| *other == key).map(|(_, ops)| ops.clone());
        Ok(ops.map(|ops| Target { ops, kind: tensors::kind(self.dtype), device: self.device }))
    }

    /// Several weights as one, rows after rows.
    fn joined(&self, weights: &[Weight]) -> Result<Tensor, ModelError> {
        let mut parts = weights.iter().map(|weight| self.tensor(weight, self.dtype)).collect::<Result<Vec<_>, _>>()?;
        Ok(if parts.len() == 1 { parts.remove(0) } else { Tensor::f_cat(&parts, 0)? })
    }

    fn tensor(&self, weight: &Weight, dtype: Dtype) -> Result<Tensor, ModelError> {
        let Some(checkpoint) = self.checkpoint else {
            let shape: Vec<i64> = weight.shape.iter().map(|side| *side as i64).collect();
            return Ok(Tensor::f_empty(shape, (tensors::kind(dtype), self.device))?.f_normal_(0.0, RANDOM_DEVIATION)?);
        };
        self.dequantized(checkpoint, weight, dtype)
    }
}

/// The outputs of a matrix's parts, `[rows, some outputs]` each, as one.
fn side_by_side(parts: impl Iterator<Item = Result<Tensor, ModelError>>) -> Result<Tensor, ModelError> {
    let mut parts = parts.collect::<Result<Vec<_>, _>>()?;
    Ok(if parts.len() == 1 { parts.remove(0) } else { Tensor::f_cat(&parts, 1)? })
}
