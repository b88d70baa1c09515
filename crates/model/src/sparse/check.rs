//! Runs each operation of a sparse layer by itself, for the startup check. The caller gives the inputs and compares the results.

use tch::{Kind, Tensor};

use super::ops::{Finish, Pooling, Seen, scored_numbers};
use super::sequences::Cache;
use super::{Scope, SparsePass};
use crate::ModelError;
use crate::backend::rope::Rotation;
use crate::backend::weights::{Layer, Mixer};
use crate::backend::{Backend, TensorOps};

/// The shapes with which a layer calls the operations.
pub(crate) struct Outline<'a, B: Backend> {
    /// Heads of one call of attention, and the elements of each.
    pub(crate) queries: [i64; 2],
    pub(crate) seen: Seen<'a>,
    /// The indexer's keys, then its heads and their elements.
    pub(crate) index: Option<(Cache, [i64; 2])>,
    pub(crate) poolings: Vec<Pooling<'a, B>>,
    /// Of the heads of attention.
    pub(crate) rotation: Rotation,
}

/// One layer's operations in one pass.
pub(crate) struct Trial<'a, B: Backend> {
    scope: Scope<'a, B>,
    outline: &'a Outline<'a, B>,
}

impl<'a, B: TensorOps> Outline<'a, B> {
    /// `None` for a layer that is not sparse.
    pub(crate) fn of(layer: &'a Layer<B>) -> Option<Self> {
        match &layer.mixer {
            Mixer::Sparse(attention) => Some(attention.outline()),
            Mixer::SparseHeads(heads) => Some(heads.outline()),
            _ => None,
        }
    }

    /// The caches that the operations read. One may come twice.
    pub(crate) fn caches(&self) -> Vec<Cache> {
        let mut all = Vec::from_iter(self.seen.recent.map(|(cache, _)| cache));
        all.extend(self.seen.far);
        all.extend(self.index.map(|(cache, _)| cache));
        all.extend(self.poolings.iter().flat_map(|pooling| [pooling.inputs, pooling.entries]));
        all
    }
}

impl SparsePass<'_> {
    pub(crate) fn trial<'a, B: Backend>(
        &'a self,
        backend: &'a mut B,
        layer: &Layer<B>,
        outline: &'a Outline<'a, B>,
    ) -> Trial<'a, B> {
        Trial { scope: self.scope(backend, layer), outline }
    }
}

impl<B: TensorOps> Trial<'_, B> {
    /// See [`Scope::finished`].
    pub(crate) fn finished(&self, heads: &Tensor, finish: &Finish<'_, B>) -> Result<Tensor, ModelError> {
        self.scope.finished(heads, finish)
    }

    /// Attention over groups that are spread evenly over each token's context.
    pub(crate) fn attended(&self, queries: &Tensor) -> Result<Tensor, ModelError> {
        let seen = &self.outline.seen;
        let Some((far, top_k)) = seen.far.zip(seen.top_k) else { return self.scope.attend(queries, seen, None) };
        let ends = self.scope.sequences.positions().f_add_scalar(1)?.f_unsqueeze(1)?;
        let groups = ends.f_divide_scalar_mode(far.ratio * seen.group, "floor")?.f_clamp_min(top_k)?;
        let spread = self.scope.sequences.first_entries(top_k)?.f_mul(&groups)?.f_divide_scalar_mode(top_k, "floor")?;
        let chosen = groups.f_sub_scalar(1)?.f_sub(&spread)?;
        self.scope.attend(queries, seen, Some(&chosen))
    }

    /// `[tokens, 1]`: how far each token's choice is from a best one. Entries may tie, so choices cannot be compared themselves.
    ///
    /// It is what the best entry that was left out scores above the worst chosen one, as a share of the largest score, plus the
    /// number of entries that are missing. No token has more than `context` positions, although the pass may be padded to more.
    pub(crate) fn choice_error(&self, keys: Cache, [queries, weights]: [&Tensor; 2], context: i64) -> Result<Tensor, ModelError> {
        let top_k = self.outline.seen.top_k.expect("an indexer chooses some entries");
        let none = weights.f_narrow(1, 0, 1)?.f_zeros_like()?;
        let Some(chosen) = self.scope.best_entries(keys, [queries, weights], top_k)? else { return Ok(none) };
        let exact = queries.f_to_kind(Kind::Float)?;
        let (_, heads, dim) = queries.size3()?;
        let numbers = |padded: i64| scored_numbers(padded.min(context) / keys.ratio, [heads, dim]);
        self.scope.sequences.by_piece(numbers, |mut piece| {
            piece.context = piece.context.min(context);
            match piece.context / keys.ratio <= top_k {
                true => piece.of(&none),
                false => choice_error(&self.scope.scores(keys, &piece, [&exact, weights])?, &piece.of(&chosen)?),
            }
        })
    }

    /// What a cache with an entry for each token holds of `vectors` once they are written.
    pub(crate) fn written(&mut self, cache: Cache, vectors: &Tensor) -> Result<Tensor, ModelError> {
        self.scope.write_all(cache.index, vectors)?;
        self.last_entries(cache)
    }

    /// Each token's last entry, once the pass has pooled its own.
    pub(crate) fn pooled(&mut self, pooling: &Pooling<'_, B>) -> Result<Tensor, ModelError> {
        self.scope.write_pooled(pooling)?;
        self.last_entries(pooling.entries)
    }

    /// `[tokens, dim]`, through LibTorch's operators. A token without a complete entry gets zeros.
    fn last_entries(&self, cache: Cache) -> Result<Tensor, ModelError> {
        let tokens = self.scope.sequences.all_tokens()?;
        let complete = tokens.positions.f_add_scalar(1)?.f_divide_scalar_mode(cache.ratio, "floor")?;
        let entries = tokens.chosen(&complete.f_sub_scalar(1)?.f_clamp_min(0)?, cache.ratio)?;
        Ok(self.scope.gather(cache, &entries, Kind::Float)?.f_squeeze_dim(1)?.f_masked_fill(&entries.hidden, 0)?)
    }
}

/// See [`Trial::choice_error`]. `scores` is `[tokens, entries]`, and `chosen` is `[tokens, top_k]`.
fn choice_error(scores: &Tensor, chosen: &Tensor) -> Result<Tensor, ModelError> {
    let ((tokens, entries), top_k) = (scores.size2()?, chosen.size()[1]);
    // Indices out of range land in a column before the first or after the last.
    let columns = chosen.f_to_kind(Kind::Int64)?.f_clamp(-1, entries)?.f_add_scalar(1)?;
    let marks = Tensor::f_zeros([tokens, entries + 2], (Kind::Float, scores.device()))?.f_scatter_value_(1, &columns, 1.0)?;
    let is_seen = scores.f_isfinite()?;
    let is_chosen = marks.f_narrow(1, 1, entries)?.f_gt(0.0)?.f_logical_and(&is_seen)?;
    let count = |is: &Tensor| is.f_sum_dim_intlist(1, true, Kind::Float);
    let missing = count(&is_seen)?.f_clamp_max(top_k)?.f_sub(&count(&is_chosen)?)?;
    let best_left_out = scores.f_masked_fill(&is_chosen, f64::NEG_INFINITY)?.f_amax(1, true)?;
    let worst_chosen = scores.f_masked_fill(&is_chosen.f_logical_not()?, f64::INFINITY)?.f_amin(1, true)?;
    let largest = scores.f_masked_fill(&is_seen.f_logical_not()?, 0.0)?.f_abs()?.f_amax(1, true)?.f_clamp_min(1.0)?;
    Ok(best_left_out.f_sub(&worst_chosen)?.f_clamp_min(0.0)?.f_div(&largest)?.f_add(&missing)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_choice_is_right_with_either_of_a_tie_and_wrong_with_a_worse_or_a_missing_entry() {
        let scores = Tensor::from_slice(&[8.0f32, 2.0, 4.0, 4.0, f32::NEG_INFINITY]).unsqueeze(0);
        let error =
            |chosen: [i32; 2]| choice_error(&scores, &Tensor::from_slice(&chosen).unsqueeze(0)).unwrap().double_value(&[0, 0]);
        assert_eq!([[0, 2], [3, 0], [0, 1], [0, 0], [0, 4], [-1, 0], [0, 99]].map(error), [0.0, 0.0, 0.25, 1.0, 1.0, 1.0, 1.0]);
    }
}
