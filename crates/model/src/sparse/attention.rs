//! One layer's attention over some entries of its caches: MLA's latents, or a window of tokens and compressed entries.

use millrace_checkpoint::spec;
use tch::{Kind, Tensor};

use super::Scope;
use super::check::Outline;
use super::compressor::{self, Compressor};
use super::indexer::Indexer;
use super::ops::{Finish, HeadNorm, Recent, Seen};
use super::sequences::Cache;
use crate::ModelError;
use crate::backend::rope::Rotation;
use crate::backend::weights::{Bytes, Norm};
use crate::backend::{Backend, Loader, TensorOps};
use crate::lora::absorbed;

/// The layer's first cache: a vector for each token.
const TOKENS: Cache = Cache { index: 0, ratio: 1 };
/// MLA's weights are put into this order as they load.
const MLA_ROTATION: Rotation = Rotation { leading: false, pairs: false };

/// See [`spec::SparseAttention`].
pub(crate) struct SparseAttention<B: Backend> {
    down: B::Linear,
    query_norm: Norm<B>,
    /// Width of the queries' latent.
    query_rank: i64,
    query_up: B::Linear,
    kv_norm: Norm<B>,
    /// Leading elements of an entry that `kv_norm` spans. They are its value.
    value_dim: i64,
    /// Elements of an entry, all of which are its key.
    key_dim: i64,
    top_k: Option<i64>,
    /// Entries that each chosen index stands for.
    group: i64,
    indexer: Option<Indexer<B>>,
    keys: Keys<B>,
    heads: i64,
    scale: f64,
    /// Of its matmuls with entries.
    kind: Kind,
}

enum Keys<B: Backend> {
    /// The up projection is absorbed: `[heads, plain_dim, rank]` and `[heads, rank, value_dim]`.
    Latent {
        to_latent: Tensor,
        from_latent: Tensor,
        /// By which adapters name it.
        key: u64,
    },
    Compressed {
        window: i64,
        compressor: Option<Compressor<B>>,
        sinks: Tensor,
        group_outputs: Vec<B::Linear>,
    },
}

/// What the second half of a layer needs of the first.
pub(super) struct Queries {
    normed: Tensor,
    latent: Tensor,
}

impl<B: Backend> SparseAttention<B> {
    /// Scores are multiplied by `scale`.
    pub(crate) fn load(loader: &impl Loader<B>, spec: &spec::SparseAttention, scale: f64) -> Result<Self, ModelError> {
        let keys = Keys::load(loader, spec)?;
        let caches = keys.far().map_or(TOKENS.index, |cache| cache.index) + 1;
        Ok(Self {
            down: loader.linear(&spec.down)?,
            query_norm: loader.norm(&spec.query_norm)?,
            query_rank: spec.query_norm.weight.elements() as i64,
            query_up: loader.linear(&spec.query_up)?,
            kv_norm: loader.norm(&spec.kv_norm)?,
            value_dim: spec.kv_norm.weight.elements() as i64,
            key_dim: (spec.shape.rank + spec.shape.turned_dim) as i64,
            top_k: spec.top_k.map(|top_k| top_k as i64),
            group: spec.group as i64,
            indexer: spec.indexer.as_ref().map(|indexer| Indexer::load(loader, indexer, caches)).transpose()?,
            keys,
            heads: spec.heads as i64,
            scale,
            kind: loader.tensor_options().0,
        })
    }

    /// Its down projection and that of its queries.
    pub(crate) fn projections(&self) -> [&B::Linear; 2] {
        [&self.down, &self.query_up]
    }

    pub(super) fn outline(&self) -> Outline<'_, B> {
        let mut poolings = Vec::from_iter(self.indexer.as_ref().and_then(Indexer::pooling));
        if let Keys::Compressed { compressor: Some(compressor), .. } = &self.keys {
            poolings.push(compressor.pooling());
        }
        let index = self.indexer.as_ref().map(Indexer::shape);
        Outline { queries: [self.heads, self.key_dim], seen: self.seen(), index, poolings, rotation: self.keys.rotation() }
    }

    fn seen(&self) -> Seen<'_> {
        let (recent, sinks) = match &self.keys {
            Keys::Latent { .. } => ((self.group > 1).then_some((TOKENS, Recent::Tail(self.group))), None),
            Keys::Compressed { window, sinks, .. } => (Some((TOKENS, Recent::Window(*window))), Some(sinks)),
        };
        Seen { recent, far: self.keys.far(), group: self.group, top_k: self.top_k, values: 0..self.value_dim, sinks }
    }
}

impl<B: Backend> Keys<B> {
    fn load(loader: &impl Loader<B>, spec: &spec::SparseAttention) -> Result<Self, ModelError> {
        Ok(match &spec.keys {
            spec::SparseKeys::Latent(up) => {
                let [heads, plain, rank] = [spec.heads, spec.shape.plain_dim, spec.shape.rank].map(|n| n as i64);
                let both = loader.f32_tensor(up)?.f_to_kind(loader.tensor_options().0)?.f_view([heads, -1, rank])?;
                Self::Latent {
                    to_latent: both.f_narrow(1, 0, plain)?,
                    from_latent: both.f_slice(1, plain, None, 1)?.f_transpose(1, 2)?,
                    key: up.key(),
                }
            }
            spec::SparseKeys::Compressed(keys) => Self::Compressed {
                window: keys.window as i64,
                compressor: keys.compressor.as_ref().map(|own| Compressor::load(loader, own, TOKENS.index + 1)).transpose()?,
                sinks: loader.f32_tensor(&keys.sinks)?.f_view([1, -1, 1])?,
                group_outputs: keys.group_outputs().iter().map(|group| loader.linear(group)).collect::<Result<_, _>>()?,
            },
        })
    }

    /// The cache whose entries reach back to the start of a sequence.
    fn far(&self) -> Option<Cache> {
        match self {
            Self::Latent { .. } => Some(TOKENS),
            Self::Compressed { compressor, .. } => compressor.as_ref().map(|compressor| compressor.entries),
        }
    }

    fn rotation(&self) -> Rotation {
        if let Self::Latent { .. } = self { MLA_ROTATION } else { compressor::ROTATION }
    }
}

impl<B: TensorOps> SparseAttention<B> {
    /// Caches all that the pass's tokens add. `normed` is the layer's input.
    pub(super) fn write_cache(&self, scope: &mut Scope<'_, B>, normed: &Tensor) -> Result<Queries, ModelError> {
        let normed = &scope.backend.rounded(normed)?;
        let (down, query_rank) = (scope.backend.matmul_rounded(&self.down, normed)?, self.query_rank);
        let finish = Finish::new(Some(HeadNorm::Weighted(&self.kv_norm, self.value_dim)), Some(self.keys.rotation()));
        scope.write_finished(TOKENS.index, &down.f_slice(1, query_rank, None, 1)?, &finish)?;
        if let Keys::Compressed { compressor: Some(compressor), .. } = &self.keys {
            compressor.write_cache(scope, normed)?;
        }
        self.indexer.as_ref().map_or(Ok(()), |indexer| indexer.write_cache(scope, normed))?;
        let finish = Finish::new(Some(HeadNorm::Weighted(&self.query_norm, query_rank)), None);
        let latent = scope.finished(&down.f_narrow(1, 0, query_rank)?.f_unsqueeze(1)?, &finish)?.f_squeeze_dim(1)?;
        Ok(Queries { normed: normed.shallow_clone(), latent: scope.backend.rounded(&latent)? })
    }

    /// The input of the output projection. An indexer replaces `chosen`.
    pub(super) fn attend(
        &self,
        scope: &mut Scope<'_, B>,
        from: &Queries,
        chosen: &mut Option<Tensor>,
    ) -> Result<Tensor, ModelError> {
        if let Some((indexer, top_k)) = self.indexer.as_ref().zip(self.top_k) {
            *chosen = indexer.choose(scope, [&from.normed, &from.latent], top_k)?;
        }
        let queries = self.queries(scope, &from.latent)?;
        let attended = scope.attend(&queries, &self.seen(), chosen.as_ref())?;
        self.values(scope, &attended)
    }

    /// `[tokens, heads, dim]`, in the space of the entries and times the scale.
    fn queries(&self, scope: &mut Scope<'_, B>, latent: &Tensor) -> Result<Tensor, ModelError> {
        let queries = scope.backend.matmul_rounded(&self.query_up, latent)?.f_view([latent.size()[0], self.heads, -1])?;
        let norm = matches!(self.keys, Keys::Compressed { .. }).then_some(HeadNorm::Unweighted(self.query_norm.eps));
        let finish = Finish { scale: self.scale, ..Finish::new(norm, Some(self.keys.rotation())) };
        let queries = scope.finished(&queries, &finish)?.f_to_kind(self.kind)?;
        let Keys::Latent { to_latent, key, .. } = &self.keys else { return Ok(queries) };
        absorbed::absorb(&queries, to_latent, scope.backend.absorbed_deltas(*key, self.heads)?.as_ref())
    }

    /// From sums of entries, `[tokens, heads, dim]`, to `[tokens, width]`.
    fn values(&self, scope: &mut Scope<'_, B>, attended: &Tensor) -> Result<Tensor, ModelError> {
        match &self.keys {
            Keys::Latent { from_latent, key, .. } => {
                let deltas = scope.backend.absorbed_deltas(*key, self.heads)?;
                Ok(absorbed::values(attended, from_latent, deltas.as_ref())?.f_flatten(1, 2)?)
            }
            Keys::Compressed { group_outputs, .. } => {
                let back = Finish { is_reversed: true, ..Finish::new(None, Some(compressor::ROTATION)) };
                let attended = scope.finished(attended, &back)?;
                let groups = attended.f_view([attended.size()[0], group_outputs.len() as i64, -1])?.f_transpose(0, 1)?;
                let groups = scope.backend.rounded(&groups)?.f_unbind(0)?;
                let outputs = group_outputs.iter().zip(&groups).map(|(linear, group)| scope.backend.matmul_rounded(linear, group));
                Ok(Tensor::f_cat(&outputs.collect::<Result<Vec<_>, _>>()?, 1)?)
            }
        }
    }
}

impl<B: Backend> Bytes for SparseAttention<B> {
    fn bytes(&self) -> usize {
        let keys = match &self.keys {
            Keys::Latent { to_latent, from_latent, .. } => to_latent.bytes() + from_latent.bytes(),
            Keys::Compressed { compressor, group_outputs, .. } => {
                compressor.as_ref().map_or(0, Compressor::bytes) + group_outputs.iter().map(Bytes::bytes).sum::<usize>()
            }
        };
        self.down.bytes() + self.query_up.bytes() + self.indexer.as_ref().map_or(0, Indexer::bytes) + keys
    }
}
