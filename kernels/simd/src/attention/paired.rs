//! Decode attention on processors with dot products of bfloat16, for any number of rows that share a part of their context.
//!
//! Each span of a KV head is packed once, and then multiplied with the query heads of all rows as two small matmuls. In the first a lane
//! is a token, so scores need no sum across lanes. Queries, weights and scaled 8-bit values are rounded to bfloat16, and sums are f32.
//! 8-bit keys stay exact, and meet queries in int16. No query's arithmetic depends on another's, so a row has the same bits in any company.

#![allow(clippy::needless_range_loop, reason = "iterators over queries and registers become calls in the innermost loop")]

mod pack;
mod products;

use std::cell::RefCell;
use std::f32::consts::LOG2_E;

use self::pack::{Packed, STEP, Scales};
use self::products::{score, score_int16, weigh};
use super::prefetch::Prefetch;
use super::row::{SPAN_TILES, mask_of, scaled, span, stretch};
use super::{DecodeShape, Heads, PART_TOKENS, RowSums, SharedPart};
use crate::buffer::Line;
use crate::element::Element;
use crate::isa::Isa;
use crate::lanes::{Kernel, LANES, Simd, exp, exp2_rough, run};
use crate::multiply::{load, store};
use crate::slab::Place;

/// Queries that are multiplied side by side, so that their sums stay in registers.
const BLOCK_QUERIES: usize = 4;
/// How far a score may exceed the base of its softmax before all sums are rescaled. Most spans then rescale nothing.
const SLACK: f32 = 5.0;
/// The base before there is a score. Minus infinity would make NaN of a masked score.
const NO_SCORE: f32 = -1e30;
/// Two bfloat16 ones.
const ONES: u32 = 0x3f80_3f80;
const ZEROES: Line = Line([0; LANES]);

/// Whether this kernel computes attention of such a shape.
pub(super) fn takes(isa: Isa, shape: &DecodeShape) -> bool {
    let is_whole = shape.head_dim.is_multiple_of(STEP) && shape.value_dim().is_multiple_of(STEP);
    isa.has_bf16() && shape.element != Element::F32 && is_whole
}

/// Fills the sums of `rows`, whose sizes have been checked.
pub(super) fn attend(isa: Isa, heads: Heads<'_>, part: &SharedPart<'_>, rows: &mut [RowSums<'_>]) {
    SCRATCH.with_borrow_mut(|scratch| run(isa, Attend { heads, part, rows, scratch }));
}

thread_local! {
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}

/// The state of all queries over one part. Queries are ordered by KV head, then by row, then by query head.
#[derive(Default)]
struct Scratch {
    /// `[queries, steps of a key]`, in pairs of bfloat16 or of int16.
    queries: Vec<Line>,
    /// `[queries]`: what a 1 in their lines stands for.
    query_scales: Vec<f32>,
    /// The weighted sums of values, `[queries, steps of a value]`, in the order of [`Simd::interleave`].
    sums: Vec<[Line; 2]>,
    /// `[queries]`.
    softmax: Vec<Softmax>,
    /// The weights of the current span in pairs of bfloat16, `[queries of one KV head]`.
    weights: Vec<[Line; SPAN_TILES / 2]>,
    /// The keys of the current span, and then its values.
    packed: Vec<Packed>,
    /// `[steps of a key]`, where keys have 8 bits.
    key_scales: Vec<Scales>,
}

/// The running softmax of one query.
#[derive(Clone, Copy)]
struct Softmax {
    /// The sum of the weights, still spread over lanes.
    total: Line,
    /// The score whose weight is 1.
    base: f32,
}

struct Attend<'a, 'rows> {
    heads: Heads<'a>,
    part: &'a SharedPart<'a>,
    rows: &'a mut [RowSums<'rows>],
    scratch: &'a mut Scratch,
}

impl Kernel for Attend<'_, '_> {
    const BF16: bool = true;

    #[inline(always)]
    fn run<S: Simd>(mut self, s: S) {
        let Heads { shape, range, .. } = self.heads;
        let whole = self.part.for_row(&[]);
        let steps = (shape.head_dim + shape.value_dim()) / STEP;
        let span_cost = pack::cost(shape) + steps * self.rows.len() * (shape.heads / shape.kv_heads);
        self.begin(s);

        let mut places = [Place::of(whole.cells); PART_TOKENS];
        let mut start = whole.context.start;
        while start < whole.context.end {
            let (end, next) = stretch(shape, &whole, start, &mut places);
            let spans = shape.kv_heads * (end - start).div_ceil(SPAN_TILES * LANES);
            let ahead = &mut Prefetch::new(self.heads, next, spans * span_cost);

            let mut from = start;
            for kv_head in 0..shape.kv_heads {
                from = start;
                while from < end {
                    let span = span::<u8>((shape, range), &whole, kv_head, from);
                    self.scratch.add_span(s, self.heads, kv_head, span.all_tiles(), ahead);
                    from = span.end();
                }
            }
            start = from;
        }

        self.finish(s);
    }
}

impl Attend<'_, '_> {
    /// Rounds the queries, and clears their sums.
    #[inline(always)]
    fn begin<S: Simd>(&mut self, s: S) {
        let shape = self.heads.shape;
        let Scratch { queries, query_scales, sums, softmax, weights, packed, key_scales } = self.scratch;
        let count = self.rows.len() * shape.heads;
        let width = shape.heads / shape.kv_heads * shape.head_dim;

        queries.resize(count * shape.head_dim / STEP, ZEROES);
        query_scales.clear();
        let mut lines = queries.chunks_exact_mut(shape.head_dim / STEP);
        for kv_head in 0..shape.kv_heads {
            for (row, _) in self.rows.iter() {
                for (query, lines) in row[kv_head * width..][..width].chunks_exact(shape.head_dim).zip(&mut lines) {
                    query_scales.push(pack::query(s, shape, query, lines));
                }
            }
        }

        sums.clear();
        sums.resize(count * shape.value_dim() / STEP, [ZEROES; 2]);
        softmax.clear();
        softmax.resize(count, Softmax { total: ZEROES, base: NO_SCORE });
        weights.resize(count / shape.kv_heads, [ZEROES; SPAN_TILES / 2]);
        packed.resize(shape.head_dim / STEP, [[ZEROES; LANES]; SPAN_TILES]);
        key_scales.resize(shape.head_dim / STEP, Scales::default());
    }

    /// Writes each query's sums and softmax to its row.
    #[inline(always)]
    fn finish<S: Simd>(&mut self, s: S) {
        let shape = self.heads.shape;
        let (group, value_dim) = (shape.heads / shape.kv_heads, shape.value_dim());
        let mut queries = self.scratch.sums.chunks_exact(value_dim / STEP).zip(&self.scratch.softmax);
        for kv_head in 0..shape.kv_heads {
            for (_, out) in self.rows.iter_mut() {
                let (values, running) = out.split_at_mut(shape.heads * value_dim);
                for (head, (sums, softmax)) in (kv_head * group..(kv_head + 1) * group).zip(&mut queries) {
                    let registers = values[head * value_dim..][..value_dim].as_chunks_mut::<LANES>().0;
                    for ([first, second], [low, high]) in registers.as_chunks_mut().0.iter_mut().zip(sums) {
                        let ordered = s.in_order([load(s, low), load(s, high)]);
                        s.store(ordered[0], first);
                        s.store(ordered[1], second);
                    }
                    running[2 * head] = softmax.base;
                    running[2 * head + 1] = s.sum(load(s, &softmax.total));
                }
            }
        }
    }
}

impl Scratch {
    /// Adds one span of one KV head to the sums of its queries. Each of `tiles` has the bytes of its keys and of its values.
    #[inline(always)]
    fn add_span<S: Simd>(
        &mut self,
        s: S,
        heads: Heads<'_>,
        kv_head: usize,
        tiles: &[[&[u8]; 2]; SPAN_TILES],
        ahead: &mut Prefetch<'_>,
    ) {
        let shape = heads.shape;
        let count = self.weights.len();
        let (key_steps, value_steps) = (shape.head_dim / STEP, shape.value_dim() / STEP);
        let queries = &self.queries[kv_head * count * key_steps..][..count * key_steps];
        let sums = &mut self.sums[kv_head * count * value_steps..][..count * value_steps];
        let softmax = &mut self.softmax[kv_head * count..][..count];

        let mut masks = [s.splat(0.0); SPAN_TILES];
        for tile in 0..SPAN_TILES {
            masks[tile] = mask_of(s, tiles[tile][0].len() / shape.vector_bytes());
        }

        pack::keys(s, shape, tiles, (&mut self.packed, &mut self.key_scales), ahead);
        let mut dots = [[ZEROES; SPAN_TILES]; BLOCK_QUERIES];
        for first in (0..count).step_by(BLOCK_QUERIES) {
            let (block, queries) = (BLOCK_QUERIES.min(count - first), &queries[first * key_steps..]);
            let scaled_keys = (&self.packed[..], &self.key_scales[..]);
            match (shape.element, block) {
                (Element::Int8, 1) => score_int16::<S, 1>(s, queries, scaled_keys, &mut dots, ahead),
                (Element::Int8, 2) => score_int16::<S, 2>(s, queries, scaled_keys, &mut dots, ahead),
                (Element::Int8, 3) => score_int16::<S, 3>(s, queries, scaled_keys, &mut dots, ahead),
                (Element::Int8, _) => score_int16::<S, BLOCK_QUERIES>(s, queries, scaled_keys, &mut dots, ahead),
                (_, 1) => score::<S, 1>(s, queries, &self.packed, &mut dots, ahead),
                (_, 2) => score::<S, 2>(s, queries, &self.packed, &mut dots, ahead),
                (_, 3) => score::<S, 3>(s, queries, &self.packed, &mut dots, ahead),
                (_, _) => score::<S, BLOCK_QUERIES>(s, queries, &self.packed, &mut dots, ahead),
            }
            for (query, dots) in (first..first + block).zip(&dots) {
                let query_scale = s.splat(self.query_scales[kv_head * count + query]);
                let mut scores = masks;
                for tile in 0..SPAN_TILES {
                    scores[tile] = scaled(s, (shape, heads.softcap), s.mul(load(s, &dots[tile]), query_scale), masks[tile]);
                }
                softmax[query].advance(s, scores, &mut sums[query * value_steps..][..value_steps], &mut self.weights[query]);
            }
        }

        let values = &mut self.packed[..value_steps];
        pack::values(s, shape, tiles, values, ahead);
        for (weights, sums) in self.weights.chunks(BLOCK_QUERIES).zip(sums.chunks_mut(BLOCK_QUERIES * value_steps)) {
            match weights.len() {
                1 => weigh::<S, 1>(s, weights, values, sums, ahead),
                2 => weigh::<S, 2>(s, weights, values, sums, ahead),
                3 => weigh::<S, 3>(s, weights, values, sums, ahead),
                _ => weigh::<S, BLOCK_QUERIES>(s, weights, values, sums, ahead),
            }
        }
    }
}

impl Softmax {
    /// Turns a span's `scores` into `weights`. If they are far above the base, it moves, and the query's `sums` shrink with it.
    #[inline(always)]
    fn advance<S: Simd>(&mut self, s: S, scores: [S::V; SPAN_TILES], sums: &mut [[Line; 2]], weights: &mut [Line; SPAN_TILES / 2]) {
        let mut total = load(s, &self.total);
        let largest = s.largest(s.max(s.max(scores[0], scores[1]), s.max(scores[2], scores[3])));
        if largest > self.base + SLACK {
            // The first span has nothing to shrink.
            if self.base > NO_SCORE {
                let shrink = exp(s, s.splat(self.base - largest));
                total = s.mul(total, shrink);
                for line in sums.as_flattened_mut() {
                    store(s, s.mul(load(s, line), shrink), line);
                }
            }
            self.base = largest;
        }

        // The total is of the rounded weights, so that their rounding cancels where one token outweighs the others.
        let (base, to_binary) = (s.splat(self.base), s.splat(LOG2_E));
        for two in 0..SPAN_TILES / 2 {
            let first = exp2_rough(s, s.mul(s.sub(scores[2 * two], base), to_binary));
            let second = exp2_rough(s, s.mul(s.sub(scores[2 * two + 1], base), to_binary));
            let rounded = s.narrow(first, second);
            total = s.dot_pairs(total, rounded, s.splat_word(ONES));
            s.store_words(rounded, &mut weights[two].0);
        }
        store(s, total, &mut self.total);
    }
}
