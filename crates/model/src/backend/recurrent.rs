//! Where the states of recurrent layers are.
//!
//! The layer's page of a block holds the state after the block's last computed token. A full block is thus a checkpoint for prefix hits,
//! and the state is transferred, verified and evicted as KV is (`docs/design/kv-cache.md`).
//!
//! A draft row computes from that state and does not store its own. The backend keeps the row's input projections, and advances the
//! state by those of the accepted tokens once they are known (`docs/design/speculation.md`).

#[cfg(test)]
pub(crate) mod testing;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use millrace_checkpoint::{ModelSpec, spec};
use millrace_types::ids::{AttemptId, Slot};

use super::Row;
use crate::ModelError;

/// Added to the sum of squares of a query or key before it is normalised.
pub(crate) const L2_EPS: f32 = 1e-6;

/// The tokens of one row that fall into one block.
#[derive(Clone)]
pub(crate) struct Segment {
    /// Index of the row in its step.
    pub(crate) row: usize,
    /// Indices of the tokens in the step.
    pub(crate) tokens: Range<usize>,
    /// Their positions.
    pub(crate) positions: Range<usize>,
    /// The physical block that takes the state after them.
    pub(crate) slot: usize,
    /// The one that has the state before them; `None` at the start of a sequence.
    pub(crate) from: Option<usize>,
    /// Its state is not stored. `slot` and `from` are both the block that has the state before the whole draft.
    pub(crate) is_draft: bool,
}

impl Segment {
    /// Whether it continues the sequence of the segment before it.
    pub(crate) fn follows(&self, before: &Self) -> bool {
        self.from == Some(before.slot) && self.positions.start == before.positions.end
    }

    /// With another number for each block.
    pub(crate) fn moved(self, to: impl Fn(usize) -> usize) -> Self {
        Self { slot: to(self.slot), from: self.from.map(&to), ..self }
    }
}

/// The input projections of draft tokens, until their step is sampled. `T` has those of one pass for all recurrent layers.
pub(crate) struct DraftInputs<T> {
    /// Oldest first.
    passes: VecDeque<(Vec<DraftToken>, T)>,
    /// The steps that can be in flight.
    passes_max: usize,
    block_tokens: usize,
}

/// Its sequence, its block on the host, and its position.
type DraftToken = (AttemptId, Slot, u32);

impl<T> DraftInputs<T> {
    pub(crate) fn new(spec: &ModelSpec, block_tokens: usize) -> Self {
        Self { passes: VecDeque::new(), passes_max: spec.placement.rank.parallel.pipeline, block_tokens }
    }

    /// `inputs` begin with those of the tokens of `rows`.
    pub(crate) fn keep<'a, 'r: 'a>(&mut self, rows: impl Iterator<Item = &'a Row<'r>>, inputs: T) {
        if self.passes.len() == self.passes_max {
            self.passes.pop_front();
        }
        let tokens = rows.flat_map(|row| self.tokens(row)).collect();
        self.passes.push_back((tokens, inputs));
    }

    /// The inputs of the last pass that had all tokens of `rows`, and the index of each token in them.
    pub(crate) fn take(&mut self, rows: &[Row]) -> Result<(T, Vec<usize>), ModelError> {
        let find = |kept: &[DraftToken]| {
            let wanted = rows.iter().flat_map(|row| self.tokens(row));
            wanted.map(|token| kept.iter().position(|own| *own == token)).collect::<Option<Vec<usize>>>()
        };
        let found = self.passes.iter().enumerate().rev().find_map(|(pass, (kept, _))| Some((pass, find(kept)?)));
        let taken = found.and_then(|(pass, indices)| Some((self.passes.remove(pass)?.1, indices)));
        taken.ok_or_else(|| ModelError::Row { row: 0, what: "its accepted tokens were not drafts of a recent step".into() })
    }

    fn tokens<'a>(&self, row: &'a Row) -> impl Iterator<Item = DraftToken> + use<'a, T> {
        let (attempt, table, block_tokens) = (row.attempt, &*row.table, self.block_tokens);
        (row.start..row.end()).map(move |position| (attempt, table[position as usize / block_tokens], position))
    }
}

/// The indices of a step's draft tokens in it.
pub(crate) fn draft_tokens(rows: &[Row]) -> Vec<usize> {
    let tokens = rows.iter().flat_map(|row| std::iter::repeat_n(row.is_draft, row.tokens.len()));
    tokens.enumerate().filter_map(|(index, is_draft)| is_draft.then_some(index)).collect()
}

/// Whether any layer is recurrent.
pub(crate) fn is_recurrent(spec: &ModelSpec) -> bool {
    spec.layers.iter().any(spec::Layer::is_recurrent)
}

/// Whether any is a gated convolution.
pub(crate) fn has_short_conv(spec: &ModelSpec) -> bool {
    spec.layers.iter().any(|layer| matches!(layer.mixer, spec::Mixer::ShortConv(_)))
}

/// Whether a device may keep the states of a block until that is full ([`Row::defers_state`]). Not where a layer's entries are copied
/// with its state, where windows move pages between blocks, or where LongRoPE has two versions of a block.
pub(crate) fn may_defer_states(spec: &ModelSpec) -> bool {
    let is_apart = |layer: &spec::Layer| layer.caches.iter().all(|cache| cache.entries().is_none()) || !layer.is_recurrent();
    is_recurrent(spec)
        && spec.layers.iter().all(is_apart)
        && spec.windows().iter().all(Option::is_none)
        && spec.long_rope().is_none()
}

/// Whether the states of a whole model allow drafts. A device defers those of accepted tokens before it writes any back.
pub(crate) fn allows_drafts(spec: &ModelSpec) -> bool {
    !is_recurrent(spec) || may_defer_states(spec)
}

/// The blocks whose states `rows` write, each with whether a device may keep them ([`Row::keeps_state`]).
pub(crate) fn written_states(rows: &[Row], block_tokens: usize) -> BTreeMap<usize, bool> {
    let mut written = BTreeMap::new();
    for row in rows.iter().filter(|row| !row.is_draft) {
        for positions in row.by_block(block_tokens) {
            written.insert(row.table[positions.start / block_tokens].0 as usize, row.keeps_state(positions.end, block_tokens));
        }
    }
    written
}

/// The segments of a step in its order, in which they must be computed: rows of one sequence may follow one another.
pub(crate) fn segments(rows: &[Row], block_tokens: usize) -> Vec<Segment> {
    let (mut all, mut next) = (Vec::<Segment>::new(), 0);
    for (index, row) in rows.iter().enumerate() {
        let slot_of = |position: usize| row.table[position / block_tokens].0 as usize;
        for positions in row.by_block(block_tokens) {
            let (mut slot, mut from) = (slot_of(positions.start), positions.start.checked_sub(1).map(slot_of));
            if row.is_draft {
                let before = all.last().filter(|last| last.row == index || row.follows(&rows[last.row]));
                slot = before.map(|before| before.slot).or(from).expect("a draft follows a token");
                from = Some(slot);
            }
            let tokens = next..next + positions.len();
            next = tokens.end;
            all.push(Segment { row: index, tokens, positions, slot, from, is_draft: row.is_draft });
        }
    }
    all
}

/// As [`segments`], with one segment for the rows of a sequence that share a block, and one for its draft.
pub(crate) fn joined_segments(rows: &[Row], block_tokens: usize) -> Vec<Segment> {
    let mut all = segments(rows, block_tokens);
    all.dedup_by(|next, own| {
        let joins = next.follows(own) && (next.slot, next.is_draft) == (own.slot, own.is_draft);
        if joins {
            (own.tokens.end, own.positions.end) = (next.tokens.end, next.positions.end);
        }
        joins
    });
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_draft_that_crosses_the_end_of_a_block_stores_no_state() {
        let table = [Slot(7), Slot(2)];
        let rows: Vec<Row> = (2..6).map(|start| Row { is_draft: start > 2, ..Row::of(&[1], start, &table) }).collect();
        let all: Vec<_> = joined_segments(&rows, 4).into_iter().map(|own| (own.positions, own.from, own.is_draft)).collect();
        assert_eq!(all, [(2..3, Some(7), false), (3..6, Some(7), true)]);
        assert_eq!((written_states(&rows, 4), draft_tokens(&rows)), ([(7, false)].into(), vec![1, 2, 3]));
    }
}
