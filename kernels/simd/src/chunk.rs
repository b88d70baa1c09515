//! Paged attention of many tokens of one sequence, the prefill half of attention, in bfloat16. Decides the order of the sums, nothing else.
//!
//! Scores are computed transposed, `K Q^T`: keys are rows already, as the left side of a tile product wants them; each lane of a vector is one query,
//! so the softmax needs no sum across lanes; and what it gives is, pair by pair of tokens, the right side of `V^T P^T`. Online softmax over [`SPAN`] tokens
//! at a time (FlashAttention, Dao et al. 2022), for the query heads that share a KV head while their keys and values are in the cache. Queries and
//! weights are rounded to bfloat16, as LibTorch does, and so are 8-bit keys and values times their scales. Where no instruction multiplies bfloat16, both sides
//! of both products become int16 (`int16`), with a scale for each query, each key, and over a span for each query's weights and each element of V.

#![allow(unsafe_code)]

mod pack;

use std::cell::RefCell;
use std::f32::consts::LOG2_E;
use std::ops::Range;

use self::pack::{Ahead, Context, Packed};
use crate::attention::{AttentionError, DecodeShape, HeadRange, context_of};
use crate::buffer::Line;
use crate::element::Element;
use crate::int16::{self, Operand};
use crate::isa::Isa;
use crate::lanes::{Kernel, LANES, Simd, exp2_rough, run};
use crate::multiply::{Block, Fetch, Multiply, NO_BLOCK, load, store};
use crate::product::put;
use crate::slab::CellRef;
use crate::team::{Parts, Team};

/// Tokens of context between two steps of the softmax.
const SPAN: usize = 96;
/// Query tokens of one block: two tiles.
const QUERIES: usize = 2 * LANES;
/// By how much, in powers of two, a score may exceed what weights are relative to, before all sums are made relative to it: most spans change no sum, and a
/// weight of 256 is as good as one of 1.
const SLACK: f32 = 8.0;
/// Lines of queries and sums of one item: half of a second-level cache of 512 KiB. All ordinary heads of a group fit into an item; those of a latent, which are large, are spread over several.
const ITEM_LINES: usize = 4096;
/// What weights are relative to before there is a score: so small that nothing is left of it later, and not minus infinity, from which nothing can be taken
/// where a window hides all of a span.
const NO_SCORE: f32 = -1e30;
/// Tokens of one step of a tile product.
const STEP: usize = 2 * LANES;
/// Lines of 16 elements of V over a span.
const VALUE_TILE_LINES: usize = SPAN / STEP * LANES;
/// Lines of the next span that the softmax prefetches with each tile of scores.
const AHEAD_LINES: usize = 16;
const NOTHING: Line = Line([0; LANES]);

/// Consecutive tokens of a sequence.
#[derive(Clone, Copy, Debug)]
pub struct Chunk<'a> {
    /// The first token's queries `[heads, head_dim]`, and so on every `stride` numbers.
    pub queries: &'a [f32],
    /// Numbers from one token's queries to the next's.
    pub stride: usize,
    /// Tokens of the sequence before the chunk.
    pub start: usize,
    /// Its tokens.
    pub tokens: usize,
    /// How many tokens each sees, its own included; all where there is none.
    pub window: Option<usize>,
}

impl Chunk<'_> {
    /// What its tokens see of the sequence.
    fn context(&self) -> Range<usize> {
        context_of(self.start, self.window).start..self.start + self.tokens
    }
}

/// Room for the keys and values of a chunk's context, kept from chunk to chunk.
#[derive(Default)]
pub struct ChunkAttention {
    /// `[kv_heads, spans]` of [`Packed`].
    packed: Vec<Line>,
    /// `None`: all that the cells hold.
    range: Option<HeadRange>,
}

impl ChunkAttention {
    /// For some of the KV heads of the cells.
    #[must_use]
    pub fn of_heads(range: HeadRange) -> Self {
        Self { packed: Vec::new(), range: Some(range) }
    }

    /// Attention of each token of `chunk` over the tokens before it and itself. `cell(i)` is the sequence's block `i`; its own keys and values stand
    /// there already. `out`: `[tokens, heads * value_dim]`. `sinks`, `[heads]`, are scores that join each head's softmax and have no value.
    ///
    /// # Errors
    /// [`AttentionError`] when the arguments do not fit.
    ///
    /// # Panics
    /// When a cell has another size than the shape's, or the shape's element is f32.
    pub fn attend_with_sinks<'a>(
        &mut self,
        (team, isa): (&Team, Isa),
        shape: &DecodeShape,
        (chunk, sinks): (&Chunk<'_>, Option<&[f32]>),
        cell: &(dyn Fn(usize) -> CellRef<'a> + Sync),
        out: &mut [f32],
    ) -> Result<(), AttentionError> {
        check(shape, chunk, out)?;
        shape.check_sinks(sinks)?;
        let range = self.range.unwrap_or(HeadRange::all(shape));
        range.check(shape)?;
        let (packed, context) = (Packed::new(shape), &Context { isa, shape, range, tokens: chunk.context(), cell });
        let (group, out) = (shape.heads / shape.kv_heads, &Parts::new(out));
        let attend = |kv_head, units, keys_values| {
            SCRATCH.with_borrow_mut(|scratch| {
                run(isa, Item { context, chunk, sinks, packed, keys_values, kv_head, units, scratch, out });
            });
        };
        let (blocks, units_max) = (chunk.tokens.div_ceil(QUERIES), units_max(packed));
        if let Some(shares) = streaming_shares(chunk, (shape.kv_heads, blocks * group), units_max, team.threads()) {
            let first_unit = |share: usize| share * blocks * group / shares;
            team.each(shape.kv_heads * shares, 1, |index| {
                attend(index / shares, first_unit(index % shares)..first_unit(index % shares + 1), None);
            });
            return Ok(());
        }
        let from = context.tokens.start / SPAN;
        let (lines, spans) = (packed.lines(), context.tokens.end.div_ceil(SPAN) - from);
        self.packed.resize(shape.kv_heads * spans * lines, NOTHING);
        team.chunks(&mut self.packed, lines, 1, |index, lines| context.pack(index / spans, from + index % spans, lines));
        // Where there would be fewer items than threads, heads that share a KV head go apart.
        let own = units_max.min(group.div_ceil(team.threads().div_ceil(blocks * shape.kv_heads)));
        let (shares, all) = (group.div_ceil(own), &self.packed);
        team.each(blocks * shape.kv_heads * shares, 1, |index| {
            let first = index / (shape.kv_heads * shares) * group;
            let (kv_head, share) = (index / shares % shape.kv_heads, index % shares);
            let units = first + share * own..first + group.min((share + 1) * own);
            attend(kv_head, units, Some(&all[kv_head * spans * lines..][..spans * lines]));
        });
        Ok(())
    }
}

/// Units that one item may have.
fn units_max(packed: Packed) -> usize {
    (ITEM_LINES / (2 * LANES * (packed.dim_steps + packed.dim_tiles))).max(1)
}

/// For a short chunk after a long context: among how many items the `units` of each KV head are divided, each of which packs every span for itself.
/// That saves writing all keys and values to memory and reading them again. Nothing where a span would be packed more than twice, or threads would idle.
fn streaming_shares(chunk: &Chunk<'_>, (kv_heads, units): (usize, usize), units_max: usize, threads: usize) -> Option<usize> {
    // With less context, later queries have much more to do than earlier ones.
    if chunk.start < chunk.tokens {
        return None;
    }
    let balanced = |items: usize| 8 * items >= 7 * items.next_multiple_of(threads);
    (units.div_ceil(units_max)..=units.min(2)).find(|shares| balanced(kv_heads * shares))
}

fn check(shape: &DecodeShape, chunk: &Chunk<'_>, out: &[f32]) -> Result<(), AttentionError> {
    assert!(shape.element != Element::F32, "chunks are attended in bfloat16");
    shape.check()?;
    let (width, tokens) = (shape.heads * shape.head_dim, chunk.tokens);
    let needed = tokens.saturating_sub(1) * chunk.stride + width;
    if tokens == 0 || chunk.window == Some(0) || chunk.stride < width || chunk.queries.len() < needed {
        return Err(AttentionError::Query { got: chunk.queries.len(), expected: needed });
    }
    let expected = tokens * shape.heads * shape.value_dim();
    if out.len() != expected {
        return Err(AttentionError::Query { got: out.len(), expected });
    }
    Ok(())
}

/// What one item of work keeps; each thread has its own.
struct Scratch {
    /// `[units, 2 halves of the queries, dim_steps, 16 pairs of elements]` of 16 queries.
    queries: Vec<Line>,
    /// `[units, 2 halves]`, where queries are int16.
    query_scales: Vec<Line>,
    /// Weighted sums of V, `[units, pairs of dim_tiles]`.
    sums: Vec<Block>,
    /// `[units]`.
    running: Vec<Running>,
    /// Of one head and span, `K Q^T`.
    scores: Box<[Block; SPAN / STEP]>,
    /// The softmax of those, for each half of the queries.
    weights: Box<[Weights; 2]>,
    /// The span that an item has packed for itself.
    span: Vec<Line>,
    ahead: Ahead,
}

/// What the tokens of a span weigh for 16 queries.
#[derive(Clone, Copy)]
struct Weights {
    /// One for each pair of tokens.
    lines: [Line; SPAN / 2],
    /// Where they are int16.
    scales: Line,
}

/// The running softmax of one head, of each query: the score that weights are relative to, as a power of two, and the sum of weights.
#[derive(Clone, Copy)]
struct Running {
    base: [[f32; LANES]; 2],
    total: [[f32; LANES]; 2],
}

thread_local! {
    static SCRATCH: RefCell<Scratch> = RefCell::new(Scratch {
        queries: Vec::new(),
        query_scales: Vec::new(),
        sums: Vec::new(),
        running: Vec::new(),
        scores: Box::new([NO_BLOCK; SPAN / STEP]),
        weights: Box::new([Weights { lines: [NOTHING; SPAN / 2], scales: NOTHING }; 2]),
        span: Vec::new(),
        ahead: Ahead::default(),
    });
}

/// Some units of one KV head. A unit is a block of up to [`QUERIES`] tokens for one query head; they are counted head by head, then block by block.
struct Item<'a, 'cell> {
    context: &'a Context<'a, 'cell>,
    chunk: &'a Chunk<'a>,
    sinks: Option<&'a [f32]>,
    packed: Packed,
    /// The spans of the KV head from the first of the context on, unless the item packs them.
    keys_values: Option<&'a [Line]>,
    kv_head: usize,
    units: Range<usize>,
    scratch: &'a mut Scratch,
    out: &'a Parts<'a, f32>,
}

/// The part of a span that a unit looks at.
#[derive(Clone, Copy)]
struct Span {
    /// Its first token, counted in the sequence.
    first: usize,
    /// Steps of tokens of which any query of the unit sees one.
    steps: usize,
    /// The unit's first query token, counted in the sequence: no query is hidden from what stands before it, but by the window.
    begin: usize,
    window: Option<usize>,
}

impl Kernel for Item<'_, '_> {
    const INTEGER: bool = true;

    #[inline(always)]
    fn run<S: Simd>(mut self, s: S) {
        let (units, Chunk { start, window, .. }) = (self.units.len(), *self.chunk);
        self.place_queries(s);
        self.scratch.sums.clear();
        self.scratch.sums.resize(units * self.packed.dim_tiles.div_ceil(2), NO_BLOCK);
        self.scratch.running.clear();
        self.scratch.running.resize(units, Running { base: [[NO_SCORE; LANES]; 2], total: [[0.0; LANES]; 2] });
        self.scratch.span.resize(self.packed.lines(), NOTHING);
        let multiply = Multiply::new(self.context.isa);
        let spans =
            |tokens: Range<usize>| context_of(start + tokens.start, window).start / SPAN..(start + tokens.end).div_ceil(SPAN);
        for index in spans(self.unit(0).1.start..self.unit(units - 1).1.end) {
            if self.keys_values.is_none() {
                self.context.pack(self.kv_head, index, &mut self.scratch.span);
                self.context.locate(self.kv_head, index + 1, &mut self.scratch.ahead);
            }
            for unit in 0..units {
                let (first, tokens) = (index * SPAN, self.unit(unit).1);
                if spans(tokens.clone()).contains(&index) {
                    let steps = (start + tokens.end - first).min(SPAN).div_ceil(STEP);
                    self.span(s, &multiply, unit, Span { first, steps, begin: start + tokens.start, window });
                }
            }
        }
        for unit in 0..units {
            self.finish(s, unit);
        }
    }
}

impl Item<'_, '_> {
    /// The query head of one of its units, and the tokens, counted in the chunk.
    #[inline(always)]
    fn unit(&self, unit: usize) -> (usize, Range<usize>) {
        let (unit, group) = (self.units.start + unit, self.context.shape.heads / self.context.shape.kv_heads);
        let first = unit / group * QUERIES;
        (self.kv_head * group + unit % group, first..self.chunk.tokens.min(first + QUERIES))
    }

    /// Rounds the queries and puts them in order; missing ones are zero.
    #[inline(always)]
    fn place_queries<S: Simd>(&mut self, s: S) {
        let (dim, size) = (self.context.shape.head_dim, self.packed.dim_steps * LANES);
        self.scratch.queries.resize(self.units.len() * 2 * size, NOTHING);
        self.scratch.query_scales.clear();
        for half in 0..2 * self.units.len() {
            let ((head, tokens), lines) = (self.unit(half / 2), &mut self.scratch.queries[half * size..][..size]);
            for (step, lines) in lines.as_chunks_mut().0.iter_mut().enumerate() {
                let elements = step * STEP..dim.min((step + 1) * STEP);
                let mut by_query = [NOTHING; LANES];
                for (line, token) in by_query.iter_mut().zip(tokens.start + half % 2 * LANES..tokens.end) {
                    let query = &self.chunk.queries[token * self.chunk.stride + head * dim..];
                    round(s, &query[elements.clone()], line);
                }
                s.transpose(&by_query, lines);
            }
            self.scratch.query_scales.push(if S::PAIRS { NOTHING } else { int16::round_panel(s, lines) });
        }
    }

    /// One unit over one span.
    #[inline(always)]
    fn span<S: Simd>(&mut self, s: S, multiply: &Multiply, unit: usize, span: Span) {
        let Span { first, steps, .. } = span;
        let Packed { dim_steps, dim_tiles } = self.packed;
        let Scratch { queries, query_scales, sums, running, scores, weights, span: own, ahead } = &mut *self.scratch;
        let at = (first / SPAN - self.context.tokens.start / SPAN) * self.packed.lines();
        let lines = self.keys_values.map_or(&own[..], |all| &all[at..][..self.packed.lines()]);
        let (keys, rest) = lines.split_at(self.packed.keys());
        let (values, scales) = rest.split_at(self.packed.values());
        let (key_scales, value_scales) = scales.split_at(SPAN / LANES);
        let size = dim_steps * LANES;
        let panel = |at: usize| Operand { lines: &queries[at * size..][..size], scales: &query_scales[at] };
        let tile = |at: usize| Operand { lines: &keys[at * size..][..size], scales: &key_scales[at] };
        for (step, scores) in scores.iter_mut().enumerate().take(steps) {
            product::<S, false>(s, multiply, [tile(2 * step), tile(2 * step + 1)], [panel(2 * unit), panel(2 * unit + 1)], scores);
            ahead.prefetch(AHEAD_LINES);
        }
        let (scale, running, scores) = (self.context.shape.scale * LOG2_E, &mut running[unit], &mut scores[..steps]);
        let sums = &mut sums[unit * dim_tiles.div_ceil(2)..][..dim_tiles.div_ceil(2)];
        for (half, weights) in weights.iter_mut().enumerate() {
            if let Some(shrink) = softmax(s, (scale, half), scores, span, running, (weights, &mut *ahead)) {
                for tile in sums.as_flattened_mut() {
                    for line in &mut tile[half] {
                        store(s, s.mul(load(s, line), shrink), line);
                    }
                }
            }
        }
        let panel = |at: usize| Operand { lines: &weights[at].lines[..steps * LANES], scales: &weights[at].scales };
        let tile = |at: usize| Operand { lines: &values[at * VALUE_TILE_LINES..][..steps * LANES], scales: &value_scales[at] };
        for (pair, sums) in sums.iter_mut().enumerate() {
            product::<S, true>(s, multiply, [tile(2 * pair), tile((2 * pair + 1).min(dim_tiles - 1))], [panel(0), panel(1)], sums);
            ahead.prefetch(AHEAD_LINES);
        }
    }

    /// Divides by the sums of exponentials.
    #[inline(always)]
    fn finish<S: Simd>(&self, s: S, unit: usize) {
        let (heads, value_dim, (head, tokens)) = (self.context.shape.heads, self.context.shape.value_dim(), self.unit(unit));
        let count = tokens.len();
        let (tiles, Running { base, total: mut totals }) = (self.packed.dim_tiles, self.scratch.running[unit]);
        if let Some(sink) = self.sinks.map(|sinks| sinks[head] * LOG2_E) {
            totals.as_flattened_mut().iter_mut().zip(base.as_flattened()).for_each(|(total, base)| *total += (sink - base).exp2());
        }
        let mut inverse = [[0.0; LANES]; 2];
        for half in 0..2 {
            s.store(s.div(s.splat(1.0), s.load(&totals[half])), &mut inverse[half]);
        }
        let sums = self.scratch.sums[unit * tiles.div_ceil(2)..][..tiles.div_ceil(2)].as_flattened();
        let mut by_query = [NOTHING; LANES];
        for half in 0..count.div_ceil(LANES) {
            for (tile, sums) in sums.iter().enumerate().take(tiles) {
                s.transpose(&sums[half], &mut by_query);
                let (first, numbers) = (half * LANES, LANES.min(value_dim - tile * LANES));
                for lane in 0..LANES.min(count - first) {
                    let token = tokens.start + first + lane;
                    let at = (token * heads + head) * value_dim + tile * LANES;
                    // SAFETY: some of one head of one token, which belongs to this item alone, and each item comes once.
                    let out = unsafe { self.out.part(at..at + numbers) };
                    let values = s.mul(load(s, &by_query[lane]), s.splat(inverse[half][lane]));
                    put(s, false, values, out);
                }
            }
        }
    }
}

/// `c[i][j] = a[i] b[j]`, or with `ADD` `+=`, in what the set multiplies.
#[inline(always)]
fn product<S: Simd, const ADD: bool>(s: S, multiply: &Multiply, a: [Operand<'_>; 2], b: [Operand<'_>; 2], c: &mut Block) {
    if !S::PAIRS {
        for (index, sums) in c.as_flattened_mut().iter_mut().enumerate() {
            int16::product::<S, ADD>(s, a[index / 2], b[index % 2], sums);
        }
    } else if ADD {
        multiply.add_product(s, [a[0].lines, a[1].lines], [b[0].lines, b[1].lines], c);
    } else {
        multiply.product(s, [a[0].lines, a[1].lines], [b[0].lines, b[1].lines], Fetch::Nothing, c);
    }
}

/// Up to [`STEP`] numbers in bfloat16; missing ones are zero.
#[inline(always)]
fn round<S: Simd>(s: S, numbers: &[f32], line: &mut Line) {
    let mut padded = [[0.0; LANES]; 2];
    let [low, high] = if let [low, high] = numbers.as_chunks().0 {
        [low, high]
    } else {
        padded.as_flattened_mut()[..numbers.len()].copy_from_slice(numbers);
        padded.each_ref()
    };
    s.store_words(s.narrow(s.load(low), s.load(high)), &mut line.0);
}

/// What is added to scores: minus infinity for 32 queries, nothing for 32 more, minus infinity for the last 32. Of a token that the first `n` queries of a
/// unit do not see yet, it is what stands from `32 - n` on; of one that only the first `n` see still, what stands from `64 - n` on.
static MASK: [f32; 3 * QUERIES] = {
    let mut mask = [f32::NEG_INFINITY; 3 * QUERIES];
    let mut i = QUERIES;
    while i < 2 * QUERIES {
        mask[i] = 0.0;
        i += 1;
    }
    mask
};

/// One step of the softmax of one head for one half of the queries: fills `weights`, and gives by what the sums so far shrink, if they do. `scale` makes
/// scores powers of two.
#[inline(always)]
fn softmax<S: Simd>(
    s: S,
    (scale, half): (f32, usize),
    scores: &mut [Block],
    span: Span,
    running: &mut Running,
    (weights, ahead): (&mut Weights, &mut Ahead),
) -> Option<S::V> {
    let scores = scores.as_flattened_mut();
    if span.first + scores.len() * LANES > span.begin {
        hide_later(s, half, scores, span);
    }
    if let Some(window) = span.window.filter(|window| span.first + window < span.begin + QUERIES) {
        hide_earlier(s, half, scores, span, window);
    }
    let mut largest = [s.splat(f32::NEG_INFINITY); 4];
    for scores in scores.iter() {
        for rows in scores[half].as_chunks::<4>().0 {
            for (largest, row) in largest.iter_mut().zip(rows) {
                *largest = s.max(*largest, load(s, row));
            }
        }
    }
    let [a, b, c, d] = largest;
    let scale = s.splat(scale);
    let (largest, mut base) = (s.mul(s.max(s.max(a, b), s.max(c, d)), scale), s.load(&running.base[half]));
    let (mut total, mut shrink) = (s.load(&running.total[half]), None);
    if s.largest(s.sub(largest, base)) > SLACK {
        let now = s.max(base, largest);
        let by = exp2_rough(s, s.sub(base, now));
        (base, total, shrink) = (now, s.mul(total, by), Some(by));
        s.store(base, &mut running.base[half]);
    }
    // Squares of hidden tokens underflow. Their sum begins at a normal number, because some processors are slow with subnormal ones.
    let (less, mut squares) = (s.sub(s.splat(0.0), base), s.splat(f32::MIN_POSITIVE));
    let tiles = weights.lines.as_chunks_mut::<{ LANES / 2 }>().0;
    for (scores, lines) in scores.iter_mut().zip(&mut *tiles) {
        ahead.prefetch(AHEAD_LINES);
        for ([first, second], line) in scores[half].as_chunks_mut().0.iter_mut().zip(lines) {
            let low = exp2_rough(s, s.fma(load(s, first), scale, less));
            let high = exp2_rough(s, s.fma(load(s, second), scale, less));
            total = s.add(total, s.add(low, high));
            if S::PAIRS {
                s.store_words(s.halves(low, high), &mut line.0);
            } else {
                // They wait in place of their scores until their scale is known.
                store(s, low, first);
                store(s, high, second);
                squares = s.fma(high, high, s.fma(low, low, squares));
            }
        }
    }
    if !S::PAIRS {
        let inverse;
        (weights.scales, inverse) = int16::scales(s, squares);
        for (waiting, lines) in scores.iter().zip(tiles) {
            for ([low, high], line) in waiting[half].as_chunks().0.iter().zip(lines) {
                *line = int16::round_pairs(s, [load(s, low), load(s, high)], inverse);
            }
        }
    }
    s.store(total, &mut running.total[half]);
    shrink
}

/// Makes scores of tokens that come after a query minus infinity.
#[inline(always)]
fn hide_later<S: Simd>(s: S, half: usize, scores: &mut [[[Line; LANES]; 2]], span: Span) {
    let seen_by_all = span.begin.saturating_sub(span.first) / LANES;
    for (tile, scores) in scores.iter_mut().enumerate().skip(seen_by_all) {
        for (row, line) in scores[half].iter_mut().enumerate() {
            let hidden = (span.first + tile * LANES + row).saturating_sub(span.begin).min(QUERIES);
            mask(s, half, QUERIES - hidden, line);
        }
    }
}

/// Makes scores of tokens that have left a query's window minus infinity.
#[inline(always)]
fn hide_earlier<S: Simd>(s: S, half: usize, scores: &mut [[[Line; LANES]; 2]], span: Span, window: usize) {
    for (tile, scores) in scores.iter_mut().enumerate() {
        for (row, line) in scores[half].iter_mut().enumerate() {
            let seen = (span.first + tile * LANES + row + window).saturating_sub(span.begin).min(QUERIES);
            mask(s, half, 2 * QUERIES - seen, line);
        }
    }
}

/// Adds what stands in [`MASK`] from `from` on to the scores of one token.
#[inline(always)]
fn mask<S: Simd>(s: S, half: usize, from: usize, line: &mut Line) {
    if from != QUERIES {
        let mask = MASK[from + half * LANES..].first_chunk().expect("the mask is 96 long, and `from` 64 at most");
        store(s, s.add(load(s, line), s.load(mask)), line);
    }
}
