//! Which entries of a cache the tokens of a pass see, and where those are in the pool. All of it is computed on the device.

use std::ops::Range;

use tch::{Device, Kind, Tensor};

use super::Scope;
use crate::ModelError;
use crate::backend::{Backend, CacheId, Row};

/// Numbers that a piece may have in its scores and gathered entries. A CPU is faster with few, and a GPU with fewer launches.
/// Unit tests get several pieces from a tiny model's steps.
const PIECE_NUMBERS_ON_CPU: i64 = if cfg!(test) { 32 << 10 } else { 4 << 20 };
const PIECE_NUMBERS_ON_GPU: i64 = 128 << 20;

/// Numbers of a piece from which several threads of a CPU are faster than one.
const THREADED_NUMBERS_MIN: i64 = 1 << 20;
/// Positions of padding that cost about as much as the launches of one more group.
const PADDING_FREE: usize = 2 << 20;
/// The shortest context that a CUDA graph is captured for. The graph that a node measures then fills its pieces, as later ones will.
const GRAPH_CONTEXT_MIN: usize = 4096;

/// The tokens of a pass, and the block tables of their sequences.
pub(crate) struct Sequences {
    /// `[tokens]`, in i64.
    positions: Tensor,
    /// `[tokens, tables]`: the index in each of `tables` of the token's first slot.
    table_starts: Tensor,
    /// Those of [windowed](Backend::is_windowed) caches, if there are any, then those of the others.
    tables: Vec<Tensor>,
    /// Each of `tables` after its column of `table_starts`, in i32. Empty where no kernel reads them.
    kernel_tables: Vec<[Tensor; 2]>,
    block_tokens: i64,
    /// A slot that no sequence has. With one, neighbouring rows of one token are computed together.
    spare_slot: Option<i64>,
    groups: Vec<Piece>,
    /// That LibTorch may use for large pieces, on a CPU.
    threads: usize,
    first_position: i64,
}

/// Neighbouring tokens of a pass that are computed together.
#[derive(Clone)]
pub(super) struct Piece {
    pub(super) tokens: Range<i64>,
    /// They follow one another in one sequence, and end its context. Otherwise each has a sequence of its own.
    is_chunk: bool,
    /// No token sees more positions.
    pub(super) context: i64,
}

/// One of a layer's caches.
#[derive(Clone, Copy)]
pub(crate) struct Cache {
    /// In the layer's list.
    pub(crate) index: usize,
    /// Tokens of an entry.
    pub(crate) ratio: i64,
}

/// Some tokens: their positions, `[tokens, 1]`, and the starts of their tables.
pub(super) struct Tokens {
    pub(super) positions: Tensor,
    table_starts: Tensor,
    /// `[tokens, 1]`: the first position that each sees, unless all see position 0.
    firsts: Option<Tensor>,
}

/// Entries of a cache for some tokens.
pub(super) struct Entries {
    /// `[tokens, count]`, or `[1, count]` if all tokens have the same. An entry that no token sees is the sequence's first.
    indices: Tensor,
    /// `[tokens, count]`: which of them a token must not see.
    pub(super) hidden: Tensor,
    /// `[tokens, tables]` or `[1, tables]`.
    table_starts: Tensor,
}

impl Sequences {
    /// Of `rows` that have the backend's slots.
    pub(crate) fn of(rows: &[Row], block_tokens: usize, spare_slot: Option<usize>, device: Device) -> Result<Self, ModelError> {
        let (mut positions, mut starts, mut tables, mut groups) = (Vec::new(), Vec::new(), Vec::new(), Vec::<Piece>::new());
        let mut last_positions = 0;
        for row in rows {
            let (first, is_chunk) = (positions.len() as i64, row.tokens.len() > 1 || spare_slot.is_none());
            positions.extend((row.start..row.end()).map(i64::from));
            starts.resize(positions.len(), tables.len() as i64);
            tables.extend(row.table[..(row.end() as usize).div_ceil(block_tokens)].iter().map(|slot| i64::from(slot.0)));
            let own = Piece { tokens: first..positions.len() as i64, is_chunk, context: row.end().into() };
            last_positions += own.context as usize;
            let padded = |last: &Piece| ((own.tokens.end - last.tokens.start) * last.context.max(own.context)) as usize;
            match groups.last_mut().filter(|last| !last.is_chunk && !is_chunk && is_worth_padding(padded(last), last_positions)) {
                Some(last) => (last.tokens.end, last.context) = (own.tokens.end, last.context.max(own.context)),
                None => {
                    last_positions = own.context as usize;
                    groups.push(own);
                }
            }
        }
        let (count, all) =
            (positions.len() as i64, Tensor::f_from_slice(&[positions, starts, tables].concat())?.f_to_device(device)?);
        Ok(Self {
            positions: all.f_narrow(0, 0, count)?,
            table_starts: all.f_narrow(0, count, count)?.f_unsqueeze(1)?,
            tables: vec![all.f_slice(0, 2 * count, None, 1)?],
            kernel_tables: Vec::new(),
            block_tokens: block_tokens as i64,
            spare_slot: spare_slot.map(|slot| slot as i64),
            groups,
            threads: 1,
            first_position: 0,
        })
    }

    /// With the same `rows` in the slots of windowed caches.
    pub(crate) fn with_window_slots(mut self, rows: &[Row]) -> Result<Self, ModelError> {
        let slots: Vec<i64> = rows.iter().flat_map(|row| row.table.iter()).map(|slot| slot.0.into()).collect();
        self.tables.insert(0, Tensor::f_from_slice(&slots)?.f_to_device(self.positions.device())?);
        Ok(Self { table_starts: self.table_starts.f_expand([-1, 2], false)?, ..self })
    }

    /// The context that a CUDA graph of `size` rows computes for these one-token `rows`: a power of two, or the model's `positions`.
    /// `None` if they differ so much in length that they are better computed in groups.
    pub(crate) fn graph_context(rows: &[Row], size: usize, positions: usize) -> Option<usize> {
        let contexts = || rows.iter().map(|row| row.end() as usize);
        let context = contexts().fold(GRAPH_CONTEXT_MIN, usize::max).next_power_of_two().min(positions);
        is_worth_padding(size * context, contexts().sum()).then_some(context)
    }

    /// Of one token for each of `positions`, with shapes that follow from their number and `context` alone. Each of `tables` begins with
    /// the index in it of each token's first slot, and the last is the end of the first.
    pub(crate) fn padded(
        (positions, tables): (&Tensor, &[Tensor]),
        context: usize,
        block_tokens: usize,
        spare_slot: usize,
    ) -> Result<Self, ModelError> {
        let count = positions.size()[0];
        let apart = (tables[0].numel() - tables[tables.len() - 1].numel()) as i64;
        Ok(Self {
            positions: positions.shallow_clone(),
            table_starts: tables[0].f_as_strided([count, tables.len() as i64], [1, apart], None)?,
            tables: tables.iter().map(Tensor::shallow_clone).collect(),
            kernel_tables: Vec::new(),
            block_tokens: block_tokens as i64,
            spare_slot: Some(spare_slot as i64),
            groups: vec![Piece { tokens: 0..count, is_chunk: false, context: context as i64 }],
            threads: 1,
            first_position: 0,
        })
    }

    /// For a backend with kernels for sparse layers.
    pub(crate) fn with_kernel_tables(mut self) -> Result<Self, ModelError> {
        for (kind, slots) in (0..).zip(&self.tables) {
            let starts = self.table_starts.f_select(1, kind)?.f_to_kind(Kind::Int)?.f_contiguous()?;
            self.kernel_tables.push([starts, slots.f_to_kind(Kind::Int)?]);
        }
        Ok(self)
    }

    /// Where each token's table begins, and all tables.
    pub(crate) fn kernel_tables(&self, is_windowed: bool) -> &[Tensor; 2] {
        &self.kernel_tables[if is_windowed { 0 } else { self.tables.len() - 1 }]
    }

    /// Whether a sequence has several tokens in the pass.
    pub(crate) fn has_chunks(&self) -> bool {
        self.groups.iter().any(|group| group.is_chunk)
    }

    /// See [`Self::seen_from`].
    pub(crate) fn first_position(&self) -> usize {
        self.first_position as usize
    }

    /// For a CPU backend, in which LibTorch otherwise has one thread.
    pub(crate) fn with_threads(self, threads: usize) -> Self {
        Self { threads, ..self }
    }

    /// Later tokens see no position before this. Only for caches with an entry for each token.
    pub(crate) fn seen_from(self, first_position: usize) -> Self {
        Self { first_position: first_position as i64, ..self }
    }

    pub(crate) fn positions(&self) -> &Tensor {
        &self.positions
    }

    /// The most positions that any token sees.
    pub(crate) fn longest(&self) -> i64 {
        self.groups.iter().map(|group| group.context).max().unwrap_or(0)
    }

    /// `0..count` for each token.
    pub(super) fn first_entries(&self, count: i64) -> Result<Tensor, ModelError> {
        Ok(self.range(0..count)?.f_expand([self.positions.size()[0], count], false)?)
    }

    /// What `compute` gives for each of [`Self::pieces`], joined.
    pub(super) fn by_piece(
        &self,
        numbers: impl Fn(i64) -> i64,
        compute: impl Fn(Piece) -> Result<Tensor, ModelError>,
    ) -> Result<Tensor, ModelError> {
        let is_large = |piece: &Piece| (piece.tokens.end - piece.tokens.start) * numbers(piece.context) >= THREADED_NUMBERS_MIN;
        let mut results = Vec::new();
        for run in self.pieces(&numbers).chunk_by(|a, b| is_large(a) == is_large(b)) {
            let is_threaded = self.threads > 1 && is_large(&run[0]);
            if is_threaded {
                tch::set_num_threads(self.threads as i32);
            }
            results.extend(run.iter().cloned().map(&compute));
            if is_threaded {
                tch::set_num_threads(1);
            }
        }
        Ok(Tensor::f_cat(&results.into_iter().collect::<Result<Vec<_>, _>>()?, 0)?)
    }

    /// All tokens in pieces of bounded memory, where one with a context of `c` positions takes `numbers(c)`.
    pub(super) fn pieces(&self, numbers: impl Fn(i64) -> i64) -> Vec<Piece> {
        let budget = if self.positions.device().is_cuda() { PIECE_NUMBERS_ON_GPU } else { PIECE_NUMBERS_ON_CPU };
        let mut all = Vec::new();
        for group in &self.groups {
            let step = (budget / numbers(group.context).max(1)).max(1);
            for first in group.tokens.clone().step_by(step as usize) {
                let tokens = first..group.tokens.end.min(first + step);
                let later = if group.is_chunk { group.tokens.end - tokens.end } else { 0 };
                all.push(Piece { tokens, context: group.context - later, ..*group });
            }
        }
        all
    }

    pub(super) fn tokens(&self, piece: &Piece) -> Result<Tokens, ModelError> {
        self.every(piece.tokens.clone(), 1)
    }

    pub(super) fn all_tokens(&self) -> Result<Tokens, ModelError> {
        self.every(0..self.positions.size()[0], 1)
    }

    /// The tokens of a piece that end a run of `ratio`, if any may. Of separate sequences it is all, so that shapes do not depend on
    /// positions; [`Scope::write`] drops the others' entries.
    pub(super) fn ending_runs(&self, piece: &Piece, ratio: i64) -> Result<Option<Tokens>, ModelError> {
        if !piece.is_chunk {
            return self.tokens(piece).map(Some);
        }
        let Range { start, end } = piece.tokens;
        let first = start + ratio - 1 - (piece.context - (end - start)) % ratio;
        (first < end).then(|| self.every(first..end, ratio)).transpose()
    }

    /// For each token the last `span` positions, its own included.
    pub(super) fn recent(&self, tokens: &Tokens, span: i64) -> Result<Entries, ModelError> {
        let positions = tokens.positions.f_add(&self.range(1 - span..1)?)?;
        Ok(Entries {
            indices: positions.f_clamp_min(0)?,
            hidden: tokens.firsts.as_ref().map_or_else(|| positions.f_lt(0), |firsts| positions.f_lt_tensor(firsts))?,
            table_starts: tokens.table_starts.shallow_clone(),
        })
    }

    /// All entries of `ratio` tokens that are complete.
    pub(super) fn all(&self, piece: &Piece, ratio: i64) -> Result<Entries, ModelError> {
        let (tokens, indices) = (self.tokens(piece)?, self.range(0..piece.context / ratio)?.f_unsqueeze(0)?);
        if !piece.is_chunk {
            return tokens.chosen(&indices, ratio);
        }
        Ok(Entries { hidden: tokens.lack(&indices, ratio)?, indices, table_starts: tokens.table_starts.f_narrow(0, 0, 1)? })
    }

    fn every(&self, Range { start, end }: Range<i64>, step: i64) -> Result<Tokens, ModelError> {
        let own = |all: &Tensor| all.f_slice(0, start, end, step);
        let positions = own(&self.positions)?.f_unsqueeze(1)?;
        let firsts = (self.first_position > 0).then(|| positions.f_clamp_max(self.first_position)).transpose()?;
        Ok(Tokens { positions, table_starts: own(&self.table_starts)?, firsts })
    }

    fn range(&self, range: Range<i64>) -> Result<Tensor, ModelError> {
        Ok(Tensor::f_arange_start(range.start, range.end, (Kind::Int64, self.positions.device()))?)
    }

    /// Where entries of `ratio` tokens are, as the backend counts them.
    fn places(&self, table_starts: &Tensor, indices: &Tensor, ratio: i64, is_windowed: bool) -> Result<Tensor, ModelError> {
        let (each, kind) = (self.block_tokens / ratio, if is_windowed { 0 } else { self.tables.len() - 1 });
        let blocks = indices.f_divide_scalar_mode(each, "trunc")?.f_add_(&table_starts.f_narrow(1, kind as i64, 1)?)?;
        let slots = self.tables[kind].f_take(&blocks)?;
        Ok(indices.f_fmod(each)?.f_add_(&slots.f_to_kind(Kind::Int64)?.f_mul_scalar_(each)?)?)
    }
}

/// Whether sequences of so many `positions` together are computed as `padded` ones. One long context must not multiply the work of a batch.
fn is_worth_padding(padded: usize, positions: usize) -> bool {
    padded <= 3 * positions + PADDING_FREE
}

impl Piece {
    /// Its part of a tensor that has all tokens of the pass.
    pub(super) fn of(&self, all: &Tensor) -> Result<Tensor, ModelError> {
        Ok(all.f_slice(0, self.tokens.start, self.tokens.end, 1)?)
    }

    /// Whether some of its tokens may end no run.
    pub(super) fn is_batch(&self) -> bool {
        !self.is_chunk
    }
}

impl Tokens {
    /// These entries of `ratio` tokens, as far as they are complete.
    pub(super) fn chosen(&self, indices: &Tensor, ratio: i64) -> Result<Entries, ModelError> {
        let hidden = self.lack(indices, ratio)?;
        Ok(Entries { indices: indices.f_masked_fill(&hidden, 0)?, hidden, table_starts: self.table_starts.shallow_clone() })
    }

    /// The entries of `ratio` tokens in these `groups`, which have `size` each.
    pub(super) fn members(&self, groups: Entries, size: i64, ratio: i64) -> Result<Entries, ModelError> {
        let within = Tensor::f_arange(size, (Kind::Int64, self.positions.device()))?;
        let indices = groups.indices.f_mul_scalar(size)?.f_unsqueeze(2)?.f_add(&within)?.f_flatten(1, 2)?;
        let of_groups = groups.hidden.f_unsqueeze(2)?.f_expand([-1, -1, size], false)?.f_flatten(1, 2)?;
        Ok(Entries { hidden: of_groups.f_logical_or(&self.lack(&indices, ratio)?)?, indices, ..groups })
    }

    /// Hides those of the `recent` positions that are in a complete run of `run`.
    pub(super) fn after_last_run(&self, recent: Entries, run: i64) -> Result<Entries, ModelError> {
        let first = self.positions.f_add_scalar(1)?.f_divide_scalar_mode(run, "trunc")?.f_mul_scalar_(run)?;
        Ok(Entries { hidden: recent.hidden.f_logical_or(&recent.indices.f_lt_tensor(&first)?)?, ..recent })
    }

    /// Which of these entries end after a token, or before the first position that it sees.
    fn lack(&self, indices: &Tensor, ratio: i64) -> Result<Tensor, ModelError> {
        let last = if ratio == 1 { indices.shallow_clone() } else { indices.f_mul_scalar(ratio)?.f_add_scalar_(ratio - 1)? };
        let later = last.f_gt_tensor(&self.positions)?;
        let Some(firsts) = &self.firsts else { return Ok(later) };
        Ok(later.f_logical_or(&last.f_lt_tensor(firsts)?)?)
    }
}

impl<B: Backend> Scope<'_, B> {
    /// Where the backend has the entries: `[sequences, count]`.
    pub(super) fn places(&self, cache: Cache, entries: &Entries) -> Result<(CacheId, Tensor), ModelError> {
        let id = CacheId { layer: self.layer, cache: cache.index };
        Ok((id, self.sequences.places(&entries.table_starts, &entries.indices, cache.ratio, self.backend.is_windowed(id))?))
    }

    /// `[sequences, count, dim]`. What stands in for a hidden entry may be anything, even NaN.
    pub(super) fn gather(&self, cache: Cache, entries: &Entries, kind: Kind) -> Result<Tensor, ModelError> {
        let (id, places) = self.places(cache, entries)?;
        let (sequences, count) = places.size2()?;
        Ok(self.backend.gather_entries(id, &places.f_flatten(0, 1)?, kind)?.f_view([sequences, count, -1])?)
    }

    /// Caches the entries that `tokens` complete. With `is_batch`, those that complete none write to the spare slot.
    pub(super) fn write(&mut self, cache: Cache, (tokens, is_batch): (&Tokens, bool), vectors: &Tensor) -> Result<(), ModelError> {
        let (Sequences { block_tokens, spare_slot, .. }, ratio) = (self.sequences, cache.ratio);
        let (id, indices) =
            (CacheId { layer: self.layer, cache: cache.index }, tokens.positions.f_divide_scalar_mode(ratio, "trunc")?);
        let mut places = self.sequences.places(&tokens.table_starts, &indices, ratio, self.backend.is_windowed(id))?;
        if let Some(spare) = spare_slot.filter(|_| is_batch) {
            let _ = places.f_masked_fill_(&tokens.positions.f_fmod(ratio)?.f_ne(ratio - 1)?, spare * (block_tokens / ratio))?;
        }
        self.backend.write_entries(id, &places.f_flatten(0, 1)?, &vectors.f_flatten(1, -1)?.f_contiguous()?)
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::ids::Slot;

    use super::*;

    #[test]
    fn one_long_context_does_not_pad_a_whole_batch() {
        let table = vec![Slot(0); 1 << 10];
        let rows = |long: u32| -> Vec<Row> { (0..200).map(|at| Row::of(&[1], if at == 90 { long } else { 99 }, &table)).collect() };
        let padded = |rows: &[Row]| -> Vec<i64> {
            let groups = Sequences::of(rows, 128, Some(1), Device::Cpu).unwrap().groups;
            groups.iter().map(|group| (group.tokens.end - group.tokens.start) * group.context).collect()
        };
        assert_eq!((padded(&rows(4999)), Sequences::graph_context(&rows(4999), 224, 1 << 17)), (vec![200 * 5000], Some(8192)));
        let groups = padded(&rows(99_999));
        assert!(groups.len() == 3 && groups.iter().sum::<i64>() < 3_000_000, "{groups:?}");
        assert_eq!(Sequences::graph_context(&rows(99_999), 224, 1 << 17), None);
    }
}
