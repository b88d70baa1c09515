//! The operations of a sparse layer, each on random inputs and random caches.

use tch::{Kind, Tensor};

use super::Run;
use super::inputs::NOISE_VARIANCE;
use super::limits::Operation;
use super::passes::{SCORE_DEVIATION, tokens, with_padding, without_padding};
use crate::ModelError;
use crate::backend::weights::{Layer, Norm};
use crate::backend::{CacheId, Row};
use crate::cuda::Cuda;
use crate::cuda::backend::Pass;
use crate::sparse::{Finish, HeadNorm, Outline, SparsePass, Trial};

const NORM_EPS: f64 = 1e-6;
/// Heads of a token for each kind of norm. The last are more than the kernel takes at a time.
const FINISHED_HEADS: [i64; 3] = [1, 2, 5];

/// One layer in one step.
struct Subject<'a, 'p> {
    pass: &'a Pass<'p>,
    sparse: SparsePass<'a>,
    layer: &'a Layer<Cuda>,
    outline: &'a Outline<'a, Cuda>,
    step: &'a str,
}

impl Run<'_> {
    /// Does nothing for another kind of layer.
    pub(super) fn sparse(&mut self, pass: &mut Pass, layer: &Layer<Cuda>, step: &str) -> Result<(), ModelError> {
        let model = self.model;
        let (Some(shared), Some(outline)) = (&model.sparse, Outline::of(layer)) else { return Ok(()) };
        let pass = &*pass;
        let sparse = shared.pass(&*self.backend, pass, pass.rows)?;
        let subject = Subject { pass, sparse, layer, outline: &outline, step };
        self.backend.pool.await_layer(layer.index)?;
        for cache in outline.caches() {
            let id = CacheId { layer: layer.index, cache: cache.index };
            self.backend.pool.fill_entries(id, pass.rows, |sides| self.noise.next(sides))?;
        }
        self.sparse_reads(&subject)?;
        self.sparse_heads(&subject)?;
        // Writes come last, because they leave numbers that the two sides round differently.
        self.sparse_writes(&subject)
    }

    fn sparse_reads(&mut self, subject: &Subject) -> Result<(), ModelError> {
        let (kind, [heads, dim]) = (self.backend.attention.kind, subject.outline.queries);
        if let Some((keys, [heads, dim])) = subject.outline.index {
            let queries = self.token_noise(subject, &[heads, dim])?.f_to_kind(kind)?;
            let weights = self.token_noise(subject, &[heads])?;
            let context = subject.pass.rows.iter().map(Row::end).max().unwrap_or(0);
            // The reference's error is zero, and the comparison is relative.
            self.try_sparse(subject, ("the indexer's choice", Operation::Single), |trial| {
                Ok(trial.choice_error(keys, [&queries, &weights], context.into())?.f_add_scalar(1.0)?)
            })?;
        }
        let gain = (SCORE_DEVIATION / (NOISE_VARIANCE * (dim as f64).sqrt())).log2().round().exp2();
        let queries = self.token_noise(subject, &[heads, dim])?.f_mul_scalar(gain)?.f_to_kind(kind)?;
        self.try_sparse(subject, ("sparse attention", Operation::LatentAttention), |trial| trial.attended(&queries))
    }

    /// Each kind of norm, and RoPE in both directions.
    fn sparse_heads(&mut self, subject: &Subject) -> Result<(), ModelError> {
        let (rotation, dim) = (Some(subject.outline.rotation), subject.outline.queries[1]);
        let rms = Norm::<Cuda> { weight: self.noise.next(&[dim / 2])?, bias: None, eps: NORM_EPS };
        let layer = Norm::<Cuda> { weight: self.noise.next(&[dim])?, bias: Some(self.noise.next(&[dim])?), eps: NORM_EPS };
        let finishes = [
            Finish::new(Some(HeadNorm::Weighted(&layer, dim)), rotation),
            Finish { is_reversed: true, ..Finish::new(Some(HeadNorm::Weighted(&rms, dim / 2)), rotation) },
            Finish { scale: 0.25, ..Finish::new(Some(HeadNorm::Unweighted(NORM_EPS)), None) },
        ];
        for (finish, heads) in finishes.iter().zip(FINISHED_HEADS) {
            let heads = self.token_noise(subject, &[heads, dim])?.f_to_kind(self.backend.attention.kind)?;
            self.try_sparse(subject, ("a norm with RoPE", Operation::Single), |trial| trial.finished(&heads, finish))?;
        }
        Ok(())
    }

    fn sparse_writes(&mut self, subject: &Subject) -> Result<(), ModelError> {
        for cache in subject.outline.caches().into_iter().filter(|cache| cache.ratio == 1) {
            let dim = self.backend.pool.entry_dim(CacheId { layer: subject.layer.index, cache: cache.index });
            let vectors = self.token_noise(subject, &[dim])?;
            self.try_sparse(subject, ("the new KV", Operation::Single), |trial| trial.written(cache, &vectors))?;
        }
        for pooling in &subject.outline.poolings {
            self.try_sparse(subject, ("the compressed KV", Operation::Cached), |trial| trial.pooled(pooling))?;
        }
        Ok(())
    }

    fn try_sparse(
        &mut self,
        subject: &Subject,
        (what, operation): (&str, Operation),
        compute: impl FnOnce(&mut Trial<Cuda>) -> Result<Tensor, ModelError>,
    ) -> Result<(), ModelError> {
        let result = compute(&mut subject.sparse.trial(&mut *self.backend, subject.layer, subject.outline));
        let result = result.and_then(|all| without_padding(subject.pass, &all.f_to_kind(Kind::Float)?));
        self.take(&format!("{what} in {}", subject.step), operation, result)
    }

    /// Random numbers of these `sides` for each token, in f32.
    fn token_noise(&mut self, subject: &Subject, sides: &[i64]) -> Result<Tensor, ModelError> {
        with_padding(subject.pass, &self.noise.next(&[&[tokens(subject.pass)], sides].concat())?)
    }
}
