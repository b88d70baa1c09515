//! Scores every cached entry with the indexer's keys, and chooses the best for each token.

use millrace_checkpoint::spec;
use tch::{Kind, Tensor};

use super::Scope;
use super::compressor::Compressor;
use super::sequences::{Cache, Piece};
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
            other => unreachable!("the decoder has no such keys: {other:?}"),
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

    pub(super) fn bytes(&self) -> usize {
        let keys = match &self.keys {
            Keys::PerToken(input, _) => input.bytes(),
            Keys::Compressed(compressor) => compressor.bytes(),
        };
        self.query.bytes() + self.head_weights.bytes() + keys
    }
}

impl<B: TensorOps> Indexer<B> {
    pub(super) fn write_cache(&self, scope: &mut Scope<'_, B>, normed: &Tensor) -> Result<(), ModelError> {
        match &self.keys {
            Keys::Compressed(compressor) => compressor.write_cache(scope, normed),
            Keys::PerToken(input, norm) => {
                let keys = B::norm(norm, &scope.backend.matmul(input, normed)?)?.f_unsqueeze(1)?;
                scope.angles.rotate(&keys, self.rotation)?;
                scope.write_all(self.cache.index, &keys)
            }
        }
    }

    /// `[tokens, top_k]`: the best entries of each token, and incomplete ones if it has fewer. `None` if no token has more.
    pub(super) fn choose(
        &self,
        scope: &mut Scope<'_, B>,
        [normed, latent]: [&Tensor; 2],
        top_k: i64,
    ) -> Result<Option<Tensor>, ModelError> {
        let ratio = self.cache.ratio;
        if scope.sequences.longest() / ratio <= top_k {
            return Ok(None);
        }
        let queries = scope.backend.matmul(&self.query, latent)?.f_view([-1, self.heads, self.head_dim])?;
        scope.angles.rotate(&queries, self.rotation)?;
        let (queries, weights) = (queries.f_to_kind(self.kind)?, scope.backend.matmul(&self.head_weights, normed)?);
        let best = |piece: Piece| match piece.context / ratio <= top_k {
            true => piece.of(&scope.sequences.first_entries(top_k)?),
            false => Ok(self.scores(scope, &piece, [&queries, &weights])?.f_topk(top_k, 1, true, false)?.1),
        };
        scope.sequences.by_piece(|context| context / ratio * (2 * self.heads + self.head_dim), best).map(Some)
    }

    /// `[tokens, entries]`.
    fn scores(&self, scope: &Scope<'_, B>, piece: &Piece, [queries, weights]: [&Tensor; 2]) -> Result<Tensor, ModelError> {
        let (entries, own) = (scope.sequences.all(piece, self.cache.ratio)?, [piece.of(queries)?, piece.of(weights)?]);
        let (id, places) = scope.places(self.cache, &entries)?;
        Ok(scope.backend.index_scores(id, &places, &own)?.f_masked_fill_(&entries.hidden, f64::NEG_INFINITY)?)
    }
}
