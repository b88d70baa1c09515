//! Qwen4's sparse attention: gated GQA over the groups of tokens that an indexer chooses, and over the unfinished group.
//!
//! Each KV head has a cache of its own, whose vectors are a key and then its value. Source: transformers' `modeling_qwen4.py`.

use millrace_checkpoint::spec;
use tch::{Kind, Tensor};

use super::check::Outline;
use super::ops::{Finish, HeadNorm, Pooling, Recent, Seen};
use super::sequences::Cache;
use super::{Scope, SparsePass};
use crate::ModelError;
use crate::backend::rope::Rotation;
use crate::backend::weights::{Layer, Norm};
use crate::backend::{Backend, Loader, TensorOps};

/// Of all heads, the indexer's included.
const ROTATION: Rotation = Rotation { leading: true, pairs: false };

/// See [`spec::SparseHeads`].
pub(crate) struct SparseHeads<B: Backend> {
    qkv: B::Linear,
    query_norm: Norm<B>,
    key_norm: Norm<B>,
    heads: i64,
    kv_heads: i64,
    head_dim: i64,
    top_k: i64,
    indexer: MeanIndexer<B>,
    scale: f64,
    /// Of its matmuls with entries.
    kind: Kind,
}

/// See [`spec::MeanIndexer`].
struct MeanIndexer<B: Backend> {
    input: B::Linear,
    query_norm: Norm<B>,
    key_norm: Norm<B>,
    heads: i64,
    head_dim: i64,
    token_keys: Cache,
    group_keys: Cache,
}

/// What the second half of a layer needs of the first. All are before their norms.
pub(crate) struct HeadQueries {
    /// `[tokens, heads, 2 * head_dim]`: each query, then its output's gate.
    gated: Tensor,
    /// `[tokens, the indexer's heads, their elements]`.
    index: Tensor,
}

impl<B: Backend> SparseHeads<B> {
    /// Scores are multiplied by `scale`.
    pub(crate) fn load(loader: &impl Loader<B>, spec: &spec::SparseHeads, scale: f64) -> Result<Self, ModelError> {
        let (attention, indexer) = (&spec.attention, &spec.indexer);
        let [query_norm, key_norm] = attention.qk_norms.as_ref().expect("sparse heads have norms");
        Ok(Self {
            qkv: loader.linear(&attention.qkv)?,
            query_norm: loader.norm(query_norm)?,
            key_norm: loader.norm(key_norm)?,
            heads: attention.heads as i64,
            kv_heads: attention.kv_heads as i64,
            head_dim: attention.head_dim as i64,
            top_k: spec.top_k as i64,
            indexer: MeanIndexer {
                input: loader.linear(&indexer.input)?,
                query_norm: loader.norm(&indexer.query_norm)?,
                key_norm: loader.norm(&indexer.key_norm)?,
                heads: indexer.shape.heads as i64,
                head_dim: indexer.shape.head_dim as i64,
                token_keys: Cache { index: attention.kv_heads, ratio: 1 },
                group_keys: Cache { index: attention.kv_heads + 1, ratio: indexer.group as i64 },
            },
            scale,
            kind: loader.tensor_options().0,
        })
    }

    /// That of attention and that of the indexer.
    pub(crate) fn projections(&self) -> [&B::Linear; 2] {
        [&self.qkv, &self.indexer.input]
    }

    /// Of its last KV head.
    pub(super) fn outline(&self) -> Outline<'_, B> {
        let indexer = &self.indexer;
        Outline {
            queries: [self.heads / self.kv_heads, self.head_dim],
            seen: self.seen(self.kv_heads as usize - 1),
            index: Some((indexer.group_keys, [indexer.heads, indexer.head_dim])),
            poolings: vec![indexer.pooling()],
            rotation: ROTATION,
        }
    }

    fn seen(&self, kv_head: usize) -> Seen<'_> {
        let (cache, group) = (Cache { index: kv_head, ratio: 1 }, self.indexer.group_keys.ratio);
        Seen {
            recent: Some((cache, Recent::Tail(group))),
            far: Some(cache),
            group,
            top_k: Some(self.top_k),
            values: self.head_dim..2 * self.head_dim,
            sinks: None,
        }
    }
}

impl<B: TensorOps> SparseHeads<B> {
    /// Caches keys and values, and gives [`HeadQueries::gated`].
    fn write_cache(&self, scope: &mut Scope<'_, B>, normed: &Tensor) -> Result<Tensor, ModelError> {
        let widths = [2 * self.heads, self.kv_heads, self.kv_heads].map(|heads| heads * self.head_dim);
        let parts = scope.backend.matmul(&self.qkv, normed)?.f_split_with_sizes(widths, 1)?;
        let by_head = |part: &Tensor| part.f_unflatten(1, [self.kv_heads, -1]);
        let vectors = Tensor::f_cat(&[by_head(&parts[1])?, by_head(&parts[2])?], 2)?;
        let finish = norm_and_rope(&self.key_norm, self.head_dim);
        for (kv_head, own) in vectors.f_unbind(1)?.iter().enumerate() {
            scope.write_finished(kv_head, own, &finish)?;
        }
        Ok(parts[0].f_unflatten(1, [self.heads, -1])?)
    }

    fn attend(&self, scope: &Scope<'_, B>, from: &HeadQueries) -> Result<Tensor, ModelError> {
        let chosen = self.indexer.choose(scope, &from.index, self.top_k, self.kind)?;
        let finish = Finish { scale: self.scale, ..norm_and_rope(&self.query_norm, self.head_dim) };
        let queries = scope.finished(&from.gated.f_narrow(2, 0, self.head_dim)?, &finish)?;
        let by_kv_head = queries.f_to_kind(self.kind)?.f_chunk(self.kv_heads, 1)?;
        let attend = |(kv_head, own): (usize, &Tensor)| scope.attend(own, &self.seen(kv_head), chosen.as_ref());
        let attended = by_kv_head.iter().enumerate().map(attend).collect::<Result<Vec<_>, _>>()?;
        let mut gates = from.gated.f_narrow(2, self.head_dim, self.head_dim)?.f_sigmoid()?;
        Ok(gates.f_mul_(&Tensor::f_cat(&attended, 1)?)?.f_flatten(1, 2)?)
    }
}

impl<B: Backend> MeanIndexer<B> {
    fn pooling(&self) -> Pooling<'_, B> {
        Pooling {
            inputs: self.token_keys,
            entries: self.group_keys,
            runs: 1,
            dim: self.head_dim,
            position_bias: None,
            norm: Some(&self.key_norm),
            rotation: Some(ROTATION),
        }
    }
}

impl<B: TensorOps> MeanIndexer<B> {
    /// Caches the keys of the tokens and of the groups that they complete, and gives [`HeadQueries::index`].
    fn write_cache(&self, scope: &mut Scope<'_, B>, normed: &Tensor) -> Result<Tensor, ModelError> {
        let heads = scope.backend.matmul(&self.input, normed)?.f_unflatten(1, [self.heads + 1, -1])?;
        scope.write_all(self.token_keys.index, &heads.f_select(1, self.heads)?)?;
        scope.write_pooled(&self.pooling())?;
        Ok(heads.f_narrow(1, 0, self.heads)?)
    }

    /// See [`Scope::best_entries`]. Scores are computed in `kind`.
    fn choose(&self, scope: &Scope<'_, B>, queries: &Tensor, top_k: i64, kind: Kind) -> Result<Option<Tensor>, ModelError> {
        if !scope.has_more_entries(self.group_keys, top_k) {
            return Ok(None);
        }
        let queries = scope.finished(queries, &norm_and_rope(&self.query_norm, self.head_dim))?;
        let weights = Tensor::f_ones([queries.size()[0], self.heads], (Kind::Float, queries.device()))?;
        scope.best_entries(self.group_keys, [&queries.f_to_kind(kind)?, &weights], top_k)
    }
}

/// Of the first `dim` elements of each head.
fn norm_and_rope<B: Backend>(norm: &Norm<B>, dim: i64) -> Finish<'_, B> {
    Finish::new(Some(HeadNorm::Weighted(norm, dim)), Some(ROTATION))
}

impl SparsePass<'_> {
    /// As [`Self::write_cache`].
    pub(crate) fn write_heads<B: TensorOps>(
        &self,
        backend: &mut B,
        pass: &mut B::Pass<'_>,
        layer: &Layer<B>,
        heads: &SparseHeads<B>,
    ) -> Result<HeadQueries, ModelError> {
        let normed = backend.normed_states(pass, &layer.input_norm)?;
        let normed = backend.rounded(&normed)?;
        let scope = &mut self.scope(backend, layer);
        Ok(HeadQueries { gated: heads.write_cache(scope, &normed)?, index: heads.indexer.write_cache(scope, &normed)? })
    }

    /// The input of the output projection.
    pub(crate) fn attend_heads<B: TensorOps>(
        &self,
        backend: &mut B,
        layer: &Layer<B>,
        heads: &SparseHeads<B>,
        queries: &HeadQueries,
    ) -> Result<Tensor, ModelError> {
        heads.attend(&self.scope(backend, layer), queries)
    }
}
