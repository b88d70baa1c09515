//! Scores every cached entry with the indexer's keys, and chooses the best for each token.

use millrace_checkpoint::spec;
use tch::{Kind, Tensor};

use super::Scope;
use super::compressor::Compressor;
use super::gated_pool::GatedPool;
use super::ops::{Finish, HeadNorm, Pooling};
use super::sequences::Cache;
use crate::ModelError;
use crate::backend::rope::Rotation;
use crate::backend::weights::{Bytes, Norm};
use crate::backend::{Backend, Loader, TensorOps};

/// See [`spec::Indexer`]. Its positive factors are left out, since they change no choice.
pub(super) struct Indexer<B: Backend> {
    query: B::Linear,
    head_weights: B::Linear,
    keys: Keys<B>,
    cache: Cache,
    rotation: Rotation,
    heads: i64,
    head_dim: i64,
    /// Of its matmuls.
    kind: Kind,
}

enum Keys<B: Backend> {
    PerToken(B::Linear, Norm<B>),
    Compressed(Compressor<B>),
    Pooled(GatedPool<B>),
}

impl<B: Backend> Indexer<B> {
    /// Its caches are the layer's from `first_cache` on.
    pub(super) fn load(loader: &impl Loader<B>, spec: &spec::Indexer, first_cache: usize) -> Result<Self, ModelError> {
        let (keys, cache) = match &spec.keys {
            spec::IndexKeys::PerToken(input, norm) => {
                (Keys::PerToken(loader.linear(input)?, loader.norm(norm)?), Cache { index: first_cache, ratio: 1 })
            }
            spec::IndexKeys::Compressed(compressor) => {
                let compressor = Compressor::load(loader, compressor, first_cache)?;
                let cache = compressor.entries;
                (Keys::Compressed(compressor), cache)
            }
            spec::IndexKeys::Pooled(pool) => {
                let pool = GatedPool::load(loader, pool, first_cache)?;
                let cache = pool.entries;
                (Keys::Pooled(pool), cache)
            }
        };
        Ok(Self {
            query: loader.linear(&spec.query)?,
            head_weights: loader.linear(&spec.head_weights)?,
            rotation: Rotation { leading: matches!(keys, Keys::PerToken(..)), pairs: spec.shape.pairs },
            keys,
            cache,
            heads: spec.shape.heads as i64,
            head_dim: spec.shape.head_dim as i64,
            kind: loader.tensor_options().0,
        })
    }

    /// Its keys, then its heads and their elements.
    pub(super) fn shape(&self) -> (Cache, [i64; 2]) {
        (self.cache, [self.heads, self.head_dim])
    }

    pub(super) fn pooling(&self) -> Option<Pooling<'_, B>> {
        match &self.keys {
            Keys::PerToken(..) => None,
            Keys::Compressed(compressor) => Some(compressor.pooling()),
            Keys::Pooled(pool) => Some(pool.pooling()),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        let keys = match &self.keys {
            Keys::PerToken(input, _) => input.bytes(),
            Keys::Compressed(compressor) => compressor.bytes(),
            Keys::Pooled(pool) => pool.bytes(),
        };
        self.query.bytes() + self.head_weights.bytes() + keys
    }
}

impl<B: TensorOps> Indexer<B> {
    pub(super) fn write_cache(&self, scope: &mut Scope<'_, B>, normed: &Tensor) -> Result<(), ModelError> {
        match &self.keys {
            Keys::Compressed(compressor) => compressor.write_cache(scope, normed),
            Keys::Pooled(pool) => pool.write_cache(scope, normed),
            Keys::PerToken(input, norm) => {
                let keys = scope.backend.matmul_rounded(input, normed)?;
                let finish = Finish::new(Some(HeadNorm::Weighted(norm, self.head_dim)), Some(self.rotation));
                scope.write_finished(self.cache.index, &keys, &finish)
            }
        }
    }

    /// See [`Scope::best_entries`].
    pub(super) fn choose(
        &self,
        scope: &mut Scope<'_, B>,
        [normed, latent]: [&Tensor; 2],
        top_k: i64,
    ) -> Result<Option<Tensor>, ModelError> {
        if !scope.has_more_entries(self.cache, top_k) {
            return Ok(None);
        }
        let queries = scope.backend.matmul_rounded(&self.query, latent)?.f_view([-1, self.heads, self.head_dim])?;
        let queries = scope.finished(&queries, &Finish::new(None, Some(self.rotation)))?;
        let weights = scope.backend.matmul(&self.head_weights, normed)?;
        scope.best_entries(self.cache, [&queries.f_to_kind(self.kind)?, &weights], top_k)
    }
}
