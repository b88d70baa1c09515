//! One softmax over the entries that a token sees, which all its heads share.

use std::ops::Range;

use tch::{Kind, Tensor};

use crate::ModelError;
use crate::backend::TensorOps;
use crate::sparse::Scope;
use crate::sparse::sequences::{Cache, Entries, Piece};

/// What the tokens of a layer attend to. Each must see at least one entry.
pub(crate) struct Seen<'a> {
    /// A cache with an entry for each token, and which of the last a token sees.
    pub(crate) recent: Option<(Cache, Recent)>,
    /// The cache whose entries reach back to the start of a sequence. A token sees whole groups of them.
    pub(crate) far: Option<Cache>,
    /// Entries of a group.
    pub(crate) group: i64,
    /// A token that has more groups sees the chosen ones. `None`: it sees all.
    pub(crate) top_k: Option<i64>,
    /// The elements of an entry that are its value. Its key begins it, and is as long as a query.
    pub(crate) values: Range<i64>,
    /// `[1, heads, 1]` in f32: a score without a value that joins each head's softmax.
    pub(crate) sinks: Option<&'a Tensor>,
}

/// The last positions that a token sees, its own included.
#[derive(Clone, Copy)]
pub(crate) enum Recent {
    Window(i64),
    /// Those of a run of so many that is not complete.
    Tail(i64),
}

impl Seen<'_> {
    /// The most entries that a token sees in a context of so many positions.
    pub(crate) fn entries_max(&self, context: i64) -> i64 {
        let groups = self.far.map_or(0, |cache| context / (cache.ratio * self.group));
        let recent = self.recent.map_or(0, |(_, recent)| recent.positions_max());
        groups.min(self.top_k.unwrap_or(groups)) * self.group + recent.min(context)
    }
}

impl Recent {
    fn positions_max(self) -> i64 {
        match self {
            Self::Window(window) => window,
            Self::Tail(run) => run - 1,
        }
    }
}

impl<B: TensorOps> Scope<'_, B> {
    /// `[tokens, heads, value_dim]`. `queries` is `[tokens, heads, dim]`, times the softmax's scale. Both are in the engine's dtype.
    /// `chosen` is what [`Self::best_entries`] gave, with an entry for each group.
    pub(in crate::sparse) fn attend(
        &self,
        queries: &Tensor,
        seen: &Seen<'_>,
        chosen: Option<&Tensor>,
    ) -> Result<Tensor, ModelError> {
        let chosen = chosen.filter(|_| seen.top_k.is_some());
        if let Some(kernels) = self.kernels() {
            return kernels.attend(queries, seen, chosen);
        }
        let (_, heads, dim) = queries.size3()?;
        let numbers = |context: i64| seen.entries_max(context) * (3 * heads + dim.max(seen.values.end));
        self.sequences.by_piece(numbers, |piece| {
            let with_vectors = |(cache, entries): (Cache, Entries)| {
                let mut vectors = self.gather(cache, &entries, queries.kind())?;
                // A sequence's first group stands in for hidden ones. If that is not complete yet, it may be NaN, which no weight cancels.
                if cache.ratio * seen.group > 1 && piece.is_batch() {
                    let _ = vectors.f_masked_fill_(&entries.hidden.f_unsqueeze(2)?, 0)?;
                }
                Ok((entries, vectors))
            };
            let gathered: Result<Vec<_>, ModelError> = self.entries(&piece, seen, chosen)?.into_iter().map(with_vectors).collect();
            weighted_sum(&piece.of(queries)?, &gathered?, seen)
        })
    }

    /// The entries that a piece attends to, cache by cache.
    fn entries(&self, piece: &Piece, seen: &Seen<'_>, chosen: Option<&Tensor>) -> Result<Vec<(Cache, Entries)>, ModelError> {
        let (tokens, mut all) = (self.sequences.tokens(piece)?, Vec::new());
        if let Some((cache, recent)) = seen.recent.filter(|(_, recent)| recent.positions_max() > 0) {
            let entries = self.sequences.recent(&tokens, recent.positions_max().min(piece.context))?;
            all.push((cache, if let Recent::Tail(run) = recent { tokens.after_last_run(entries, run)? } else { entries }));
        }
        if let Some(cache) = seen.far.filter(|cache| piece.context >= cache.ratio * seen.group) {
            let span = cache.ratio * seen.group;
            let groups = match chosen.filter(|_| seen.top_k.is_some_and(|top_k| piece.context / span > top_k)) {
                Some(chosen) => tokens.chosen(&piece.of(chosen)?, span)?,
                None => self.sequences.all(piece, span)?,
            };
            all.push((cache, if seen.group > 1 { tokens.members(groups, seen.group, cache.ratio)? } else { groups }));
        }
        Ok(all)
    }
}

/// One softmax over the gathered entries of all caches and the sinks.
fn weighted_sum(queries: &Tensor, gathered: &[(Entries, Tensor)], seen: &Seen<'_>) -> Result<Tensor, ModelError> {
    let ((tokens, heads, dim), mut scores) = (queries.size3()?, Vec::new());
    for (entries, vectors) in gathered {
        let keys = vectors.f_narrow(2, 0, dim)?.f_transpose(1, 2)?;
        let own = queries.f_reshape([vectors.size()[0], -1, dim])?.f_bmm(&keys)?.f_to_kind(Kind::Float)?;
        scores.push(own.f_view([tokens, heads, -1])?.f_masked_fill_(&entries.hidden.f_unsqueeze(1)?, f64::NEG_INFINITY)?);
    }
    if let Some(sinks) = seen.sinks {
        scores.push(sinks.f_expand([tokens, heads, 1], false)?);
    }
    let scores = if scores.len() == 1 { scores.remove(0) } else { Tensor::f_cat(&scores, 2)? };
    let weights = scores.f_softmax(2, Kind::Float)?.f_to_kind(queries.kind())?;
    let (mut first, mut sum) = (0, None::<Tensor>);
    for (_, vectors) in gathered {
        let (sequences, count, _) = vectors.size3()?;
        let values = vectors.f_slice(2, seen.values.start, seen.values.end, 1)?;
        let own = weights.f_narrow(2, first, count)?.f_reshape([sequences, -1, count])?.f_bmm(&values)?;
        let own = own.f_view([tokens, heads, -1])?;
        sum = Some(sum.map_or_else(|| Ok(own.shallow_clone()), |mut sum| sum.f_add_(&own))?);
        first += count;
    }
    Ok(sum.expect("a token attends to itself"))
}
