//! One row of decode attention: stretches of the context, KV heads, spans, query heads, in this order.

use std::marker::PhantomData;

use super::numbers::{self, Widened};
use super::{DecodeShape, HeadRange, Heads, PART_TOKENS, RowPart};
use crate::lanes::{Kernel, LANES, Simd, exp, sigmoid};
use crate::slab::Place;

/// Query heads computed together, so that their sums stay in registers.
const GROUP: usize = 4;
/// The same where there are registers for it. Widening a key then costs each head half as much.
pub(super) const WIDE_GROUP: usize = 8;
/// Bytes that memory gives at a time.
pub(super) const LINE_BYTES: usize = 64;
/// Tiles between two steps of the softmax: enough that their exponentials do not wait for one another.
pub(super) const SPAN_TILES: usize = 4;

/// The running softmax of one query head: largest score so far, sum of the exponentials relative to it.
type Running = [f32; 2];
pub(super) const NO_SCORES: Running = [f32::NEG_INFINITY, 0.0];

/// One part of a row, checked.
pub(super) struct Row<'a, T> {
    heads: Heads<'a>,
    part: &'a RowPart<'a>,
    query: &'a [f32],
    /// Weighted sums of V.
    out: &'a mut [f32],
    running: &'a mut [Running],
    numbers: PhantomData<T>,
}

impl<'a, T: Widened> Row<'a, T> {
    pub(super) fn new(heads: Heads<'a>, part: &'a RowPart<'a>, query: &'a [f32], sums: &'a mut [f32]) -> Self {
        let (out, running) = sums.split_at_mut(heads.shape.heads * heads.shape.value_dim());
        Self { heads, part, query, out, running: running.as_chunks_mut().0, numbers: PhantomData }
    }
}

impl<T: Widened> Kernel for Row<'_, T> {
    #[inline(always)]
    fn run<S: Simd>(self, s: S) {
        let Row { heads: Heads { shape, range, softcap }, part, query, out, running, .. } = self;
        let group = shape.heads / shape.kv_heads;
        out.fill(0.0);
        running.fill(NO_SCORES);

        let mut places = [Place::of(query); PART_TOKENS];
        let mut start = part.context.start;
        while start < part.context.end {
            let (end, next) = stretch(shape, part, start, &mut places);
            let mut ahead = Ahead::new(next, (shape, range), 2 * shape.kv_heads * (end - start).div_ceil(LANES));
            let queries = query.chunks_exact(group * shape.head_dim);
            let sums = running.chunks_exact_mut(group).zip(out.chunks_exact_mut(group * shape.value_dim()));
            let mut from = start;
            for (kv_head, (query, (running, out))) in queries.zip(sums).enumerate() {
                from = start;
                while from < end {
                    let span = span((shape, range), part, kv_head, from);
                    group_span::<T, S>(s, (shape, softcap), query, span.tiles(), &mut ahead, running, out);
                    from = span.end;
                }
            }
            start = from;
        }
    }
}

/// The end of the stretch of a part that begins with token `start`, and the cells of the next stretch. A long part is read in such
/// stretches, each for all KV heads, so that what is prefetched stays in the second-level cache.
#[inline(always)]
pub(super) fn stretch<'a>(
    shape: &DecodeShape,
    part: &'a RowPart<'_>,
    start: usize,
    places: &'a mut [Place; PART_TOKENS],
) -> (usize, &'a [Place]) {
    let next = start / shape.block_tokens + shape.part_blocks();
    let cells = next..part.context.end.div_ceil(shape.block_tokens).min(next + shape.part_blocks());
    if cells.is_empty() {
        return (part.context.end, &part.ahead[..part.ahead.len().min(shape.part_blocks())]);
    }
    for (place, cell) in places.iter_mut().zip(&part.cells[cells.clone()]) {
        *place = Place::of(cell);
    }
    (next * shape.block_tokens, &places[..cells.len()])
}

/// What is attended next, prefetched while this is: one line with each that is read. Many at a time would wait for one another, and the
/// arithmetic with them. Cells lie anywhere, so the processor does not see by itself what comes next.
pub(super) struct Ahead<'a> {
    /// Cells that have pieces left.
    places: &'a [Place],
    /// Where in the first of them, counting only the heads that are attended.
    at: usize,
    cell_bytes: usize,
    /// Bytes of other heads before the keys, and before the values.
    skipped: [usize; 2],
    /// The value of `at` where the values begin.
    values_at: usize,
    /// What one tile has of keys, or of values.
    pub(super) piece: usize,
}

impl<'a> Ahead<'a> {
    /// For a part whose tiles prefetch so many pieces; what is more is prefetched at once.
    #[inline(always)]
    pub(super) fn new(places: &'a [Place], (shape, range): (&DecodeShape, HeadRange), pieces: usize) -> Self {
        let (cell_bytes, piece) = (shape.cell_bytes(), LANES.min(shape.block_tokens) * shape.vector_bytes());
        let run_bytes = shape.block_tokens * shape.vector_bytes();
        let skipped = [range.run(0, 0), range.run(1, 0) - shape.kv_heads].map(|runs| runs * run_bytes);
        let mut ahead = Self { places, at: 0, cell_bytes, skipped, values_at: shape.kv_heads * run_bytes, piece };
        for _ in pieces..places.len() * cell_bytes.div_ceil(piece) {
            let Some(place) = ahead.next() else { break };
            for at in (0..piece).step_by(LINE_BYTES) {
                place.behind(at).prefetch();
            }
        }
        ahead
    }

    /// The next piece.
    #[inline(always)]
    pub(super) fn next(&mut self) -> Option<Place> {
        let (first, rest) = self.places.split_first()?;
        let place = first.behind(self.at + self.skipped[usize::from(self.at >= self.values_at)]);
        self.at += self.piece;
        if self.at >= self.cell_bytes {
            (self.places, self.at) = (rest, 0);
        }
        Some(place)
    }

    /// The next piece, or what is near already.
    #[inline(always)]
    fn next_or<N>(&mut self, near: &[N]) -> Place {
        self.next().unwrap_or(Place::of(near))
    }
}

/// Keys and values of at most `LANES` tokens of one KV head.
pub(super) type Tile<'a, N> = [&'a [N]; 2];

/// Up to [`SPAN_TILES`] tiles of one KV head.
pub(super) struct Span<'a, N> {
    tiles: [Tile<'a, N>; SPAN_TILES],
    count: usize,
    /// The first token behind it.
    end: usize,
}

impl<'a, N> Span<'a, N> {
    #[inline(always)]
    pub(super) fn tiles(&self) -> &[Tile<'a, N>] {
        &self.tiles[..self.count]
    }

    /// Its tiles, and empty ones behind them.
    #[inline(always)]
    pub(super) const fn all_tiles(&self) -> &[Tile<'a, N>; SPAN_TILES] {
        &self.tiles
    }

    #[inline(always)]
    pub(super) const fn end(&self) -> usize {
        self.end
    }
}

/// Tiles of a KV head from a token on. A tile ends with its block.
#[inline(always)]
pub(super) fn span<'a, N: bytemuck::Pod>(
    (shape, range): (&DecodeShape, HeadRange),
    part: &'a RowPart<'_>,
    kv_head: usize,
    from: usize,
) -> Span<'a, N> {
    let block = shape.block_tokens;
    let [keys, values] = [range.run(0, kv_head), range.run(usize::from(shape.latent.is_none()), kv_head)];
    let vector = shape.vector_bytes() / size_of::<N>();
    let mut span = Span { tiles: [[&[][..]; 2]; SPAN_TILES], count: 0, end: from };
    while span.count < SPAN_TILES && span.end < part.context.end {
        let (index, first) = (span.end / block, span.end % block);
        let tokens = (block - first).min(part.context.end - span.end).min(LANES);
        let cell = bytemuck::cast_slice::<u8, N>(&part.cells[index]);
        let (at, len) = ([(keys * block + first) * vector, (values * block + first) * vector], tokens * vector);
        span.tiles[span.count] = [&cell[at[0]..][..len], &cell[at[1]..][..len]];
        span.count += 1;
        span.end += tokens;
    }
    span
}

/// One span of one KV head for all its query heads, `GROUP` at a time.
#[inline(always)]
fn group_span<T: Widened, S: Simd>(
    s: S,
    (shape, softcap): (&DecodeShape, Option<f32>),
    query: &[f32],
    tiles: &[Tile<'_, T>],
    ahead: &mut Ahead<'_>,
    running: &mut [Running],
    out: &mut [f32],
) {
    let (query_len, value_dim) = (shape.head_dim, shape.value_dim());
    let has_avx2_loops = S::IS_AVX2 && matches!((shape.head_dim, value_dim), (64, 64) | (128, 128));
    let is_wide = (S::ROWS >= WIDE_GROUP || has_avx2_loops) && running.len().is_multiple_of(WIDE_GROUP);
    let heads = if is_wide { WIDE_GROUP } else { GROUP };
    let parts = query.chunks(heads * query_len).zip(running.chunks_mut(heads)).zip(out.chunks_mut(heads * value_dim));
    for ((query, running), out) in parts {
        match running.len() {
            WIDE_GROUP if const { S::ROWS >= WIDE_GROUP || S::IS_AVX2 } => {
                step::<T, S, WIDE_GROUP>(s, (shape, softcap), query, tiles, ahead, running, out);
            }
            1 => step::<T, S, 1>(s, (shape, softcap), query, tiles, ahead, running, out),
            2 => step::<T, S, 2>(s, (shape, softcap), query, tiles, ahead, running, out),
            3 => step::<T, S, 3>(s, (shape, softcap), query, tiles, ahead, running, out),
            _ => step::<T, S, GROUP>(s, (shape, softcap), query, tiles, ahead, running, out),
        }
    }
}

/// What is added to the scores of a tile: from `n` on, of one that lacks its last `n` tokens.
static LACKING: [f32; 2 * LANES] = {
    let mut mask = [0.0; 2 * LANES];
    let mut i = LANES;
    while i < 2 * LANES {
        mask[i] = f32::NEG_INFINITY;
        i += 1;
    }
    mask
};

/// What is added to the scores of a tile of so many `tokens`.
#[inline(always)]
pub(super) fn mask_of<S: Simd>(s: S, tokens: usize) -> S::V {
    s.load(LACKING[LANES - tokens..].first_chunk().expect("no tile lacks more than it has"))
}

/// For `G` query heads: scores, softmax step, weighted sum.
#[allow(clippy::needless_range_loop, reason = "it counts in several slices")]
#[inline(always)]
fn step<T: Widened, S: Simd, const G: usize>(
    s: S,
    (shape, softcap): (&DecodeShape, Option<f32>),
    query: &[f32],
    tiles: &[Tile<'_, T>],
    ahead: &mut Ahead<'_>,
    running: &mut [Running],
    out: &mut [f32],
) {
    let mut scores = [[s.splat(f32::NEG_INFINITY); SPAN_TILES]; G];
    for at in 0..tiles.len() {
        let keys = tiles[at][0];
        let place = ahead.next_or(keys);
        let mask = mask_of(s, keys.len() / T::len(shape.head_dim));
        let sums = numbers::scores::<T, S, G>(s, shape.head_dim, query, keys, place);
        for g in 0..G {
            scores[g][at] = scaled(s, (shape, softcap), sums[g], mask);
        }
    }
    let (weights, shrink) = softmax_step::<S, G>(s, &scores, tiles.len(), running);
    let mut places = [Place::of(tiles[0][1]); SPAN_TILES];
    for at in 0..tiles.len() {
        places[at] = ahead.next_or(tiles[at][1]);
    }
    numbers::weigh::<T, S, G>(s, shape, &weights, &shrink, tiles, places, out);
}

/// The scores of a tile, from its dot products.
#[inline(always)]
pub(super) fn scaled<S: Simd>(s: S, (shape, softcap): (&DecodeShape, Option<f32>), sums: S::V, mask: S::V) -> S::V {
    match softcap {
        None => s.fma(sums, s.splat(shape.scale), mask),
        // tanh(x) is 2 sigmoid(2 x) - 1.
        Some(cap) => {
            let share = sigmoid(s, s.mul(sums, s.splat(2.0 * shape.scale / cap)));
            s.fma(s.sub(share, s.splat(0.5)), s.splat(2.0 * cap), mask)
        }
    }
}

/// Advances the softmax of `G` heads by so many `tiles` of scores. Gives their weights, and by what each head's sums so far shrink.
#[allow(clippy::needless_range_loop, reason = "it counts in several slices")]
#[inline(always)]
pub(super) fn softmax_step<S: Simd, const G: usize>(
    s: S,
    scores: &[[S::V; SPAN_TILES]; G],
    tiles: usize,
    running: &mut [Running],
) -> ([[S::V; SPAN_TILES]; G], [f32; LANES]) {
    let mut shrink = [0.0; LANES];
    for g in 0..G {
        let mut largest = scores[g][0];
        for at in 1..SPAN_TILES {
            largest = s.max(scores[g][at], largest);
        }
        let (before, largest) = (running[g][0], s.largest(largest));
        running[g][0] = if largest > before { largest } else { before };
        shrink[g] = before - running[g][0];
    }
    s.store(exp(s, s.load(&shrink)), &mut shrink);
    let mut weights = [[s.splat(0.0); SPAN_TILES]; G];
    for g in 0..G {
        let (base, mut total) = (s.splat(running[g][0]), s.splat(0.0));
        for at in 0..tiles {
            weights[g][at] = exp(s, s.sub(scores[g][at], base));
            total = s.add(total, weights[g][at]);
        }
        running[g][1] = running[g][1] * shrink[g] + s.sum(total);
    }
    (weights, shrink)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::element::Element;

    /// The pieces of a part that has fewer than what comes next: the difference at its start, the others one by one, then what is near.
    #[test]
    fn every_piece_is_prefetched_once() {
        let shape =
            DecodeShape { heads: 4, kv_heads: 2, head_dim: 32, latent: None, block_tokens: 16, element: Element::Bf16, scale: 1.0 };
        let cells = vec![0u8; 3 * shape.cell_bytes()];
        let places: Vec<_> = cells.chunks(shape.cell_bytes()).map(Place::of).collect();
        let pieces: Vec<_> = cells.chunks(LANES * shape.vector_bytes()).map(Place::of).collect();
        assert_eq!(pieces.len(), 12);
        for own in [0, 4, 12, 20] {
            let mut ahead = Ahead::new(&places, (&shape, HeadRange::all(&shape)), own);
            let called: Vec<_> = std::iter::from_fn(|| ahead.next()).collect();
            assert_eq!(called, pieces[12usize.saturating_sub(own)..], "{own} pieces of its own");
            assert_eq!(ahead.next_or(&cells[..1]), places[0]);
        }
        let mut second = Ahead::new(&places[..1], (&DecodeShape { kv_heads: 1, ..shape }, HeadRange::new(1..2, 2)), 2);
        assert_eq!(std::iter::from_fn(|| second.next()).collect::<Vec<_>>(), [pieces[1], pieces[3]]);
    }
}
