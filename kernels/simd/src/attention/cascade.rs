//! Cascade attention: one part of a context for all rows that share it (Hydragen, Juravsky et al. 2024). Decides when that pays.
//!
//! Each span of a KV head is read and packed once, so that a lane is a token and scores need no sum across lanes. Sums are taken in the
//! order of `row`. A row therefore has the bits that it has alone, which batch invariance and speculative decoding rely on. Shapes that
//! `paired` takes go there instead.

#![allow(clippy::needless_range_loop, reason = "the loops count in several arrays")]

mod pack;

use std::cell::RefCell;
use std::marker::PhantomData;
use std::ops::Range;

use self::pack::{Pack, Packed};
use super::numbers::Widened;
use super::prefetch::Prefetch;
use super::registers::vectors_at_once;
use super::row::{NO_SCORES, SPAN_TILES, scaled, softmax_step, stretch};
use super::{AttentionError, DecodeShape, Heads, PART_TOKENS, RowPart, check, paged_part_of_heads, paired};
use crate::buffer::Line;
use crate::element::Element;
use crate::isa::Isa;
use crate::lanes::{Kernel, LANES, Simd, run};
use crate::multiply::load;
use crate::slab::{CellRef, Place};

/// Tokens that are packed at a time.
const SPAN: usize = SPAN_TILES * LANES;
/// Queries of one KV head from which packing pays. Every number from here on is a sum of threes and fours.
const QUERIES_MIN: usize = 6;

/// A row's query, `[heads, head_dim]`, and room for its [`DecodeShape::part_numbers`].
pub type RowSums<'a> = (&'a [f32], &'a mut [f32]);

/// A part of a context that several rows see alike.
#[derive(Clone)]
pub struct SharedPart<'a> {
    cells: &'a [CellRef<'a>],
    context: Range<usize>,
    ahead: &'a [Place],
}

impl<'a> SharedPart<'a> {
    /// The arguments are those of a [`RowPart`].
    #[must_use]
    pub const fn new(cells: &'a [CellRef<'a>], context: Range<usize>, ahead: &'a [Place]) -> Self {
        Self { cells, context, ahead }
    }

    pub(super) fn for_row(&self, query: &'a [f32]) -> RowPart<'a> {
        RowPart { query, cells: self.cells, context: self.context.clone(), ahead: self.ahead }
    }

    /// Whether it is made of whole spans, tiles and registers.
    fn is_whole(&self, shape: &DecodeShape) -> bool {
        let in_lanes = [self.context.start, shape.block_tokens, shape.head_dim, shape.value_dim()];
        self.context.len().is_multiple_of(SPAN) && in_lanes.iter().all(|count| count.is_multiple_of(LANES))
    }
}

/// Gives each of `rows` the bits that [`paged_part_of_heads`] gives it.
///
/// # Errors
/// As [`paged_part_of_heads`].
pub fn shared_part(isa: Isa, heads: Heads<'_>, part: &SharedPart<'_>, rows: &mut [RowSums<'_>]) -> Result<(), AttentionError> {
    let shape = heads.shape;
    shape.check()?;
    for (query, sums) in rows.iter() {
        check(shape, heads.range, &part.for_row(query), sums)?;
    }
    if paired::takes(isa, shape) && !rows.is_empty() {
        paired::attend(isa, heads, part, rows);
        return Ok(());
    }

    if rows.len() < 2 || rows.len() * (shape.heads / shape.kv_heads) < QUERIES_MIN || !part.is_whole(shape) {
        let mut ahead = part.ahead;
        return rows.iter_mut().try_for_each(|(query, sums)| {
            paged_part_of_heads(isa, heads, &RowPart { ahead: std::mem::take(&mut ahead), ..part.for_row(query) }, sums)
        });
    }
    match shape.element {
        Element::F32 => attend::<f32>(isa, heads, part, rows),
        Element::Bf16 => attend::<u16>(isa, heads, part, rows),
        Element::Int8 => attend::<u8>(isa, heads, part, rows),
    }
    Ok(())
}

thread_local! {
    static PACKED: RefCell<Packed> = RefCell::default();
}

fn attend<T: Widened>(isa: Isa, heads: Heads<'_>, part: &SharedPart<'_>, rows: &mut [RowSums<'_>]) {
    let shape = heads.shape;
    let whole = part.for_row(&[]);
    let mut places = [Place::of(part.cells); PART_TOKENS];
    let mut start = part.context.start;
    PACKED.with_borrow_mut(|packed| {
        while start < part.context.end {
            let (end, next) = stretch(shape, &whole, start, &mut places);
            let spans = (end - start).div_ceil(SPAN);
            let blocks = (rows.len() * shape.heads).div_ceil(4) * spans;
            let ahead = &mut Prefetch::new(heads, next, blocks * (SPAN_TILES + shape.value_dim() / LANES));
            for kv_head in 0..shape.kv_heads {
                for from in (start..end).step_by(SPAN) {
                    let has_queries = from > start;
                    run(isa, Pack::<T> { heads, part, rows, kv_head, from, has_queries, packed, numbers: PhantomData });
                    let is_first = from == part.context.start;
                    run(isa, Span { heads, packed, kv_head, is_first, rows, ahead });
                }
            }
            start += spans * SPAN;
        }
    });
}

/// One packed span of one KV head, for its query heads in all rows.
struct Span<'a, 'rows, 'cells> {
    heads: Heads<'a>,
    packed: &'a Packed,
    kv_head: usize,
    /// The rows' sums hold nothing yet.
    is_first: bool,
    rows: &'a mut [RowSums<'rows>],
    ahead: &'a mut Prefetch<'cells>,
}

/// A query head of a row.
#[derive(Clone, Copy)]
struct Query {
    row: usize,
    head: usize,
}

impl Kernel for Span<'_, '_, '_> {
    #[inline(always)]
    fn run<S: Simd>(mut self, s: S) {
        let count = self.rows.len() * (self.heads.shape.heads / self.heads.shape.kv_heads);
        let in_fours = count - 3 * (count.next_multiple_of(4) - count);
        for first in (0..in_fours).step_by(4) {
            self.block::<S, 4>(s, first);
        }
        for first in (in_fours..count).step_by(3) {
            self.block::<S, 3>(s, first);
        }
    }
}

impl Span<'_, '_, '_> {
    /// For `G` of the packed queries: scores, softmax step, weighted sum.
    #[inline(always)]
    fn block<S: Simd, const G: usize>(&mut self, s: S, first: usize) {
        let Heads { shape, softcap, .. } = self.heads;
        let (group, steps) = (shape.heads / shape.kv_heads, shape.head_dim / LANES);
        let (mut queries, mut lines) = ([Query { row: 0, head: 0 }; G], [&self.packed.queries[..0]; G]);
        let mut running = [NO_SCORES; G];
        let running_at = |query: Query| shape.heads * shape.value_dim() + 2 * query.head;
        for g in 0..G {
            queries[g] = Query { row: (first + g) / group, head: self.kv_head * group + (first + g) % group };
            lines[g] = &self.packed.queries[(first + g) * steps..][..steps];
            if !self.is_first {
                running[g].copy_from_slice(&self.rows[queries[g].row].1[running_at(queries[g])..][..2]);
            }
        }
        let mut scores = [[s.splat(0.0); SPAN_TILES]; G];
        for tile in 0..SPAN_TILES {
            self.ahead.advance(1);
            let sums = Tile::<G> { queries: lines, keys: &self.packed.keys[tile * steps..][..steps] };
            let sums = sums.scores(s);
            for g in 0..G {
                scores[g][tile] = scaled(s, (shape, softcap), sums[g], s.splat(0.0));
            }
        }
        let (weights, shrink) = softmax_step::<S, G>(s, &scores, SPAN_TILES, &mut running);
        for g in 0..G {
            self.rows[queries[g].row].1[running_at(queries[g])..][..2].copy_from_slice(&running[g]);
        }
        self.weigh(s, queries, &weights, &shrink);
    }

    /// As `numbers::weigh`.
    #[inline(always)]
    fn weigh<S: Simd, const G: usize>(
        &mut self,
        s: S,
        queries: [Query; G],
        weights: &[[S::V; SPAN_TILES]; G],
        shrink: &[f32; LANES],
    ) {
        let mut stored = [[[0.0; LANES]; SPAN_TILES]; G];
        for g in 0..G {
            for tile in 0..SPAN_TILES {
                s.store(weights[g][tile], &mut stored[g][tile]);
            }
        }
        let mut column = 0;
        while column < self.packed.values.len() {
            column += if const { vectors_at_once::<S>(G) == 4 } && self.packed.values.len() - column >= 4 {
                self.weigh_columns::<S, G, 4>(s, queries, (&stored, shrink), column)
            } else {
                self.weigh_columns::<S, G, 1>(s, queries, (&stored, shrink), column)
            };
        }
    }

    /// For `N` registers of the sums, from `first` on. Returns `N`.
    #[inline(always)]
    fn weigh_columns<S: Simd, const G: usize, const N: usize>(
        &mut self,
        s: S,
        queries: [Query; G],
        (weights, shrink): (&[[[f32; LANES]; SPAN_TILES]; G], &[f32; LANES]),
        first: usize,
    ) -> usize {
        let values: &[[Line; SPAN]; N] = self.packed.values[first..].first_chunk().expect("a value has so many numbers");
        let value_dim = self.heads.shape.value_dim();
        for _ in 0..N {
            self.ahead.advance(1);
        }

        let mut sums = [[s.splat(0.0); N]; G];
        for g in 0..G {
            let before = &self.rows[queries[g].row].1[queries[g].head * value_dim + first * LANES..];
            let before: &[[f32; LANES]; N] = before.as_chunks().0.first_chunk().expect("a head has so many numbers");
            for n in 0..N {
                sums[g][n] = s.mul(if self.is_first { s.splat(0.0) } else { s.load(&before[n]) }, s.splat(shrink[g]));
            }
        }
        for token in 0..SPAN {
            let mut value = [s.splat(0.0); N];
            for n in 0..N {
                value[n] = load(s, &values[n][token]);
            }
            for g in 0..G {
                let weight = s.splat(weights[g].as_flattened()[token]);
                for n in 0..N {
                    sums[g][n] = s.fma(weight, value[n], sums[g][n]);
                }
            }
        }
        for g in 0..G {
            let out = &mut self.rows[queries[g].row].1[queries[g].head * value_dim + first * LANES..];
            let out: &mut [[f32; LANES]; N] = out.as_chunks_mut().0.first_chunk_mut().expect("a head has so many numbers");
            for n in 0..N {
                s.store(sums[g][n], &mut out[n]);
            }
        }
        N
    }
}

/// `G` queries and 16 packed keys, a register's worth of elements in each step.
struct Tile<'a, const G: usize> {
    queries: [&'a [Line]; G],
    keys: &'a [[Line; LANES]],
}

impl<const G: usize> Tile<'_, G> {
    /// As `numbers::scores`: what is a lane there is a register here.
    #[inline(always)]
    fn scores<S: Simd>(&self, s: S) -> [S::V; G] {
        let first = add(s, self.four_leaves(s, 0), self.four_leaves(s, 4));
        add(s, first, add(s, self.four_leaves(s, 8), self.four_leaves(s, 12)))
    }

    /// Of [`Simd::FOLD_ORDER`], as many at a time as keep their sums in registers.
    #[inline(always)]
    fn four_leaves<S: Simd>(&self, s: S, first: usize) -> [S::V; G] {
        if const { S::ROWS >= 2 * G } {
            let [a, b, c, d] = self.leaves(s, first);
            return add(s, add(s, a, b), add(s, c, d));
        }
        let ([a], [b]) = (self.leaves(s, first), self.leaves(s, first + 1));
        let two = add(s, a, b);
        let ([c], [d]) = (self.leaves(s, first + 2), self.leaves(s, first + 3));
        add(s, two, add(s, c, d))
    }

    #[inline(always)]
    fn leaves<S: Simd, const L: usize>(&self, s: S, first: usize) -> [[S::V; G]; L] {
        let mut sums = [[s.splat(0.0); G]; L];
        assert!(!self.keys.is_empty());
        for (step, keys) in self.keys.iter().enumerate() {
            for l in 0..L {
                let lane = S::FOLD_ORDER[first + l];
                for g in 0..G {
                    let query = self.queries[g][step].0[lane];
                    sums[l][g] = s.fma(s.splat(f32::from_bits(query)), load(s, &keys[lane]), sums[l][g]);
                }
            }
        }
        sums
    }
}

#[inline(always)]
fn add<S: Simd, const G: usize>(s: S, mut a: [S::V; G], b: [S::V; G]) -> [S::V; G] {
    for g in 0..G {
        a[g] = s.add(a[g], b[g]);
    }
    a
}
