//! The keys of GLM-5.3-Flash's indexer: one for each group of tokens. Source: transformers' `modeling_glm5_next.py`.

use millrace_checkpoint::spec;
use tch::Tensor;

use super::Scope;
use super::ops::{Finish, HeadNorm, Pooling};
use super::sequences::Cache;
use crate::ModelError;
use crate::backend::weights::{Bytes, Norm};
use crate::backend::{Backend, Loader, TensorOps};

/// See [`spec::GatedPool`].
pub(super) struct GatedPool<B: Backend> {
    input: B::Linear,
    norm: Norm<B>,
    position_bias: Tensor,
    /// Elements of a key.
    dim: i64,
    /// Of the tokens' keys and gates.
    inputs: Cache,
    pub(super) entries: Cache,
}

impl<B: Backend> GatedPool<B> {
    /// It has the layer's cache `first_cache` and the next.
    pub(super) fn load(loader: &impl Loader<B>, spec: &spec::GatedPool, first_cache: usize) -> Result<Self, ModelError> {
        let position_bias = loader.f32_tensor(&spec.position_bias)?;
        let (ratio, dim) = position_bias.size2()?;
        Ok(Self {
            input: loader.linear(&spec.input)?,
            norm: loader.norm(&spec.norm)?,
            position_bias,
            dim,
            inputs: Cache { index: first_cache, ratio: 1 },
            entries: Cache { index: first_cache + 1, ratio },
        })
    }

    pub(super) fn bytes(&self) -> usize {
        self.input.bytes()
    }

    pub(super) fn pooling(&self) -> Pooling<'_, B> {
        let Self { inputs, entries, dim, .. } = *self;
        Pooling { inputs, entries, runs: 1, dim, position_bias: Some(&self.position_bias), norm: None, rotation: None }
    }
}

impl<B: TensorOps> GatedPool<B> {
    /// Caches the inputs of the pass's tokens, and the keys of the groups that they complete.
    pub(super) fn write_cache(&self, scope: &mut Scope<'_, B>, normed: &Tensor) -> Result<(), ModelError> {
        let inputs = scope.backend.matmul(&self.input, normed)?;
        scope.write_finished(self.inputs.index, &inputs, &Finish::new(Some(HeadNorm::Weighted(&self.norm, self.dim)), None))?;
        scope.write_pooled(&self.pooling())
    }
}
