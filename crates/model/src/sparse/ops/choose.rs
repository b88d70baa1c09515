//! Scores every complete entry of an indexer's cache, and chooses the best for each token.

use tch::Tensor;

use crate::ModelError;
use crate::backend::TensorOps;
use crate::sparse::Scope;
use crate::sparse::sequences::{Cache, Piece};

impl<B: TensorOps> Scope<'_, B> {
    /// Whether a token of the pass may have more than `top_k` entries in `cache`.
    pub(in crate::sparse) fn has_more_entries(&self, cache: Cache, top_k: i64) -> bool {
        self.sequences.longest() / cache.ratio > top_k
    }

    /// `[tokens, top_k]`, for [`Self::attend`]: the entries with the largest sum over heads of `weight * relu(query . key)`. A token
    /// that has fewer also gets indices that it does not see. `None` if no token has more.
    ///
    /// `queries` is `[tokens, heads, dim]` in the engine's dtype, and `weights` is `[tokens, heads]` in f32.
    pub(in crate::sparse) fn best_entries(
        &self,
        keys: Cache,
        [queries, weights]: [&Tensor; 2],
        top_k: i64,
    ) -> Result<Option<Tensor>, ModelError> {
        if !self.has_more_entries(keys, top_k) {
            return Ok(None);
        }
        if let Some(kernels) = self.kernels() {
            return kernels.best_entries(keys, [queries, weights], top_k).map(Some);
        }
        let best = |piece: Piece| match piece.context / keys.ratio <= top_k {
            true => piece.of(&self.sequences.first_entries(top_k)?),
            false => Ok(self.scores(keys, &piece, [queries, weights])?.f_topk(top_k, 1, true, false)?.1),
        };
        let (_, heads, dim) = queries.size3()?;
        self.sequences.by_piece(|context| scored_numbers(context / keys.ratio, [heads, dim]), best).map(Some)
    }

    /// `[tokens, entries]` of a piece. Those that a token does not see are minus infinity.
    pub(in crate::sparse) fn scores(
        &self,
        keys: Cache,
        piece: &Piece,
        [queries, weights]: [&Tensor; 2],
    ) -> Result<Tensor, ModelError> {
        let entries = self.sequences.all(piece, keys.ratio)?;
        let (id, places) = self.places(keys, &entries)?;
        let mut scores = self.backend.index_scores(id, &places, &[piece.of(queries)?, piece.of(weights)?])?;
        Ok(scores.f_masked_fill_(&entries.hidden, f64::NEG_INFINITY)?)
    }
}

/// The numbers that [`Scope::scores`] takes for each token with so many `entries`.
pub(in crate::sparse) fn scored_numbers(entries: i64, [heads, dim]: [i64; 2]) -> i64 {
    entries * (2 * heads + dim)
}
