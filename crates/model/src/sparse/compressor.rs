//! Pools runs of tokens into compressed entries.

use millrace_checkpoint::spec;
use tch::Tensor;

use super::Scope;
use super::ops::Pooling;
use super::sequences::Cache;
use crate::ModelError;
use crate::backend::rope::Rotation;
use crate::backend::weights::{Bytes, Norm};
use crate::backend::{Backend, Loader, TensorOps};

/// Of the vectors that are both key and value, and of their queries.
pub(super) const ROTATION: Rotation = Rotation { leading: false, pairs: true };

/// See [`spec::Compressor`].
pub(super) struct Compressor<B: Backend> {
    input: B::Linear,
    /// `[runs * ratio, dim]`, for the tokens of an entry in order.
    position_bias: Tensor,
    norm: Norm<B>,
    /// Elements of an entry.
    dim: i64,
    runs: i64,
    /// Of the tokens' values and gates.
    inputs: Cache,
    pub(super) entries: Cache,
}

impl<B: Backend> Compressor<B> {
    /// It has the layer's cache `first_cache` and the next.
    pub(super) fn load(loader: &impl Loader<B>, spec: &spec::Compressor, first_cache: usize) -> Result<Self, ModelError> {
        let (ratio, runs) = (spec.shape.ratio as i64, spec.shape.runs() as i64);
        Ok(Self {
            input: loader.linear(&spec.input)?,
            position_bias: loader.f32_tensor(&spec.position_bias)?.f_view([ratio, runs, -1])?.f_transpose(0, 1)?.f_flatten(0, 1)?,
            norm: loader.norm(&spec.norm)?,
            dim: spec.norm.weight.elements() as i64,
            runs,
            inputs: Cache { index: first_cache, ratio: 1 },
            entries: Cache { index: first_cache + 1, ratio },
        })
    }

    pub(super) fn pooling(&self) -> Pooling<'_, B> {
        let Self { inputs, entries, runs, dim, .. } = *self;
        let (position_bias, norm) = (Some(&self.position_bias), Some(&self.norm));
        Pooling { inputs, entries, runs, dim, position_bias, norm, rotation: Some(ROTATION) }
    }

    pub(super) fn bytes(&self) -> usize {
        self.input.bytes()
    }
}

impl<B: TensorOps> Compressor<B> {
    /// Caches the inputs of the pass's tokens, and the entries that they complete.
    pub(super) fn write_cache(&self, scope: &mut Scope<'_, B>, normed: &Tensor) -> Result<(), ModelError> {
        let inputs = scope.backend.matmul_rounded(&self.input, normed)?;
        scope.write_all(self.inputs.index, &inputs)?;
        scope.write_pooled(&self.pooling())
    }
}
