//! Products of 4-bit weights with many rows of 8 bits. A pair of panels is unpacked once, so that the inner loop only loads and multiplies.
//!
//! The arithmetic is that of [`super::bytes`], operation for operation: a row has the same bits in either.

#![allow(clippy::needless_range_loop, reason = "as in `Bytes`")]

use super::{Far, Item};
use crate::buffer::Line;
use crate::lanes::{LANES, Simd, prefetch_l2};
use crate::matrix::BLOCK;
use crate::multiply::{load, store};

/// From so many rows on, unpacking pays.
pub(super) const ROWS_MIN: usize = 128;
/// Rows of a tile. With two panels, their dot products and sums take 24 of the 32 registers.
const ROWS: usize = 6;
/// Lines of a block with a byte for each weight.
const BYTE_LINES: usize = BLOCK / 4;
/// Lines of a block as it is stored.
const LINES: usize = BYTE_LINES / 2;

/// One block of both panels: the bytes of each, then their scales in f32, then any minima.
const fn block_lines(min: bool) -> usize {
    2 * BYTE_LINES + if min { 4 } else { 2 }
}

/// Computes an item of at least [`ROWS_MIN`] rows. `MIN` describes its format, as in `Bytes`.
#[inline(always)]
pub(super) fn sweep<S: Simd, const MIN: bool>(s: S, item: &Item<'_>, scratch: &mut Vec<Line>) {
    scratch.resize(item.call.rows.steps() * block_lines(MIN), Line([0; LANES]));
    unpack::<S, MIN>(s, item, scratch);
    for row in (item.first..item.last).step_by(ROWS) {
        for Far { lines, each } in item.far {
            prefetch_l2(lines.chunks(ROWS * each).nth((row - item.first) / ROWS).unwrap_or_default());
        }
        // The last tile overlaps the one before it.
        let first = row.min(item.last - ROWS);
        let sums = tile::<S, MIN>(s, item, scratch, first);
        for r in row - first..ROWS {
            item.finish(s, first + r, sums[r]);
        }
    }
}

#[inline(always)]
fn unpack<S: Simd, const MIN: bool>(s: S, item: &Item<'_>, blocks: &mut [Line]) {
    for (p, (part, index)) in item.pair.into_iter().enumerate() {
        let (lines, scales) = (part.panel(index), part.panel_scales(index));
        for (step, block) in blocks.chunks_exact_mut(block_lines(MIN)).enumerate() {
            let bytes = &mut block[p * BYTE_LINES..][..BYTE_LINES];
            for (i, line) in lines[step * LINES..][..LINES].iter().enumerate() {
                s.store_words(s.low_nibbles(s.words(&line.0)), &mut bytes[i].0);
                s.store_words(s.high_nibbles(s.words(&line.0)), &mut bytes[i + LINES].0);
            }
            let sets = if MIN { 2 } else { 1 };
            for set in 0..sets {
                store(s, s.load_f16(&scales[step * sets + set]), &mut block[2 * BYTE_LINES + 2 * set + p]);
            }
        }
    }
}

/// Sums of [`ROWS`] rows from `first` on.
#[inline(always)]
fn tile<S: Simd, const MIN: bool>(s: S, item: &Item<'_>, blocks: &[Line], first: usize) -> [[S::V; 2]; ROWS] {
    let rows = item.call.rows;
    let (steps, zero) = (rows.steps(), s.splat(-item.pair[0].0.format.zero()));
    let (mut x, mut x_scales): ([&[_]; ROWS], [&[_]; ROWS]) = ([&[]; ROWS], [&[]; ROWS]);
    for r in 0..ROWS {
        (x[r], x_scales[r]) = (&rows.bytes(first + r)[..steps], &rows.scales(first + r)[..steps]);
    }
    let mut sums = [[s.splat(0.0); 2]; ROWS];
    for (step, block) in (0..steps).zip(blocks.chunks_exact(block_lines(MIN))) {
        let mut dots = [[s.splat_word(0); 2]; ROWS];
        for i in 0..BYTE_LINES {
            let words = [s.words(&block[i].0), s.words(&block[BYTE_LINES + i].0)];
            for r in 0..ROWS {
                for p in 0..2 {
                    dots[r][p] = s.dot_bytes_in_order(dots[r][p], words[p], x[r][step][i]);
                }
            }
        }
        for r in 0..ROWS {
            let x = x_scales[r][step];
            for p in 0..2 {
                let dot = s.floats(dots[r][p]);
                let product = if MIN {
                    sums[r][p] = s.fma(load(s, &block[2 * BYTE_LINES + 2 + p]), s.splat(x.shift), sums[r][p]);
                    s.mul(dot, s.splat(x.scale))
                } else {
                    s.fma(dot, s.splat(x.scale), s.mul(zero, s.splat(x.shift)))
                };
                sums[r][p] = s.fma(load(s, &block[2 * BYTE_LINES + p]), product, sums[r][p]);
            }
        }
    }
    sums
}
