//! Whole numbers of 16 bits in place of bfloat16, for processors that do not multiply that: one instruction multiplies twice as many of them as of f32.
//! Decides how numbers are scaled and rounded for it. Reasons and figures: `docs/design/kernels.md`.
//!
//! A vector is divided by the power of two that brings its Euclidean length just below 2^15. Then each of its numbers fits 16 bits, and the dot product of
//! two such vectors fits 32 however long they are (Cauchy and Schwarz): sums are exact, and are scaled once, at their end. A vector with a number that is
//! not finite, or whose square is not, has a scale that is no number, so it is not lost.

#![allow(clippy::needless_range_loop, reason = "iterators over rows and panels become calls, and check each number's place")]

use crate::buffer::Line;
use crate::lanes::{LANES, ROUND, Simd, prefetch_line, prefetch_line_l1};
use crate::matrix::BLOCK;
use crate::multiply::{load, store};

/// Blocks of a row of weights or activations that share a scale. With 256 numbers the error is an eighth of bfloat16's, and one outlier coarsens no more than these.
pub(crate) const GROUP_STEPS: usize = 8;

/// One side of a product, and what the numbers of each of its 16 rows are multiplied by.
#[derive(Clone, Copy)]
pub(crate) struct Operand<'a> {
    pub(crate) lines: &'a [Line],
    /// f32.
    pub(crate) scales: &'a Line,
}

/// Addresses to prefetch, one for each line of a step.
#[derive(Clone, Copy)]
pub(crate) struct Stride {
    pub(crate) start: *const u8,
    pub(crate) bytes: usize,
}

/// Rounds consecutive numbers; gives their scale.
#[inline(always)]
pub(crate) fn round_row<S: Simd>(s: S, blocks: &[[[f32; LANES]; 2]], lines: &mut [Line]) -> f32 {
    let mut squares = s.splat(0.0);
    for block in blocks {
        squares = add_squares(s, squares, [s.load(&block[0]), s.load(&block[1])]);
    }
    let scale = scale(s.sum(squares));
    let inverse = s.splat(1.0 / scale);
    for (block, line) in blocks.iter().zip(lines) {
        let whole = whole(s, [s.load(&block[0]), s.load(&block[1])], inverse);
        let numbers: &mut [u16; BLOCK] = bytemuck::cast_mut(&mut line.0);
        for i in 0..BLOCK {
            numbers[i] = whole[i / LANES].0[i % LANES] as u16;
        }
    }
    scale
}

/// Rounds a panel of bfloat16, `[pairs of columns, 16 rows, 2]`, in place; gives the scales of its rows.
#[inline(always)]
pub(crate) fn round_panel<S: Simd>(s: S, panel: &mut [Line]) -> Line {
    let mut squares = s.splat(0.0);
    for line in panel.iter() {
        squares = add_squares(s, squares, widened(s, line));
    }
    let (scales, inverse) = scales(s, squares);
    for line in panel {
        *line = round_pairs(s, widened(s, line), inverse);
    }
    scales
}

/// Rounds a tile of bfloat16, `[steps, 16 rows, 32]`, in place; gives the scales of its rows.
#[inline(always)]
pub(crate) fn round_tile<S: Simd>(s: S, tile: &mut [Line]) -> Line {
    let (steps, mut scales) = (tile.as_chunks_mut::<LANES>().0, Line([0; LANES]));
    for row in 0..LANES {
        let mut squares = s.splat(0.0);
        for step in steps.iter() {
            squares = add_squares(s, squares, widened(s, &step[row]));
        }
        let scale = scale(s.sum(squares));
        for step in steps.iter_mut() {
            step[row] = round_pairs(s, widened(s, &step[row]), s.splat(1.0 / scale));
        }
        scales.0[row] = scale.to_bits();
    }
    scales
}

/// The scales of 16 vectors with these sums of squares, and their inverses.
#[inline(always)]
pub(crate) fn scales<S: Simd>(s: S, squares: S::V) -> (Line, S::V) {
    let mut scales = Line([0; LANES]);
    store(s, squares, &mut scales);
    for bits in &mut scales.0 {
        *bits = scale(f32::from_bits(*bits)).to_bits();
    }
    (scales, s.div(s.splat(1.0), load(s, &scales)))
}

/// Words whose halves are the two numbers of each lane times `inverse`, rounded.
#[inline(always)]
pub(crate) fn round_pairs<S: Simd>(s: S, pair: [S::V; 2], inverse: S::V) -> Line {
    let [mut low, high] = whole(s, pair, inverse);
    for i in 0..LANES {
        low.0[i] = low.0[i] & 0xffff | high.0[i] << 16;
    }
    low
}

/// `sums = tile panel`, or with `ADD` `+=`. `tile`: `[steps, 16 rows, 32]`; `panel`: `[steps, 16 pairs, 16 columns, 2]`; `sums`: `[16 rows, 16 columns]` in f32.
#[inline(always)]
pub(crate) fn product<S: Simd, const ADD: bool>(s: S, tile: Operand<'_>, panel: Operand<'_>, sums: &mut [Line; LANES]) {
    const ROWS: usize = 4;
    for first in (0..LANES).step_by(ROWS) {
        let mut dots = [[s.splat_word(0)]; ROWS];
        for (rows, columns) in tile.lines.as_chunks::<LANES>().0.iter().zip(panel.lines.as_chunks().0) {
            let rows = [&rows[first], &rows[first + 1], &rows[first + 2], &rows[first + 3]];
            dots = add_step(s, rows, [columns], [None], dots);
        }
        for r in 0..ROWS {
            let scales = s.mul(load(s, panel.scales), s.splat(f32::from_bits(tile.scales.0[first + r])));
            let before = if ADD { load(s, &sums[first + r]) } else { s.splat(0.0) };
            store(s, s.fma(s.floats(dots[r][0]), scales, before), &mut sums[first + r]);
        }
    }
}

/// `dots` and the products of 32 columns of `R` rows with those of `P` panels. Prefetches `ahead` on the way.
#[inline(always)]
pub(crate) fn add_step<S: Simd, const R: usize, const P: usize>(
    s: S,
    rows: [&Line; R],
    panels: [&[Line; LANES]; P],
    ahead: [Option<Stride>; P],
    mut dots: [[S::I; P]; R],
) -> [[S::I; P]; R] {
    // Written out, because the compiler does not unroll a loop with assembly in it.
    dots = add_pairs::<S, R, P, 0>(s, rows, panels, ahead, dots);
    dots = add_pairs::<S, R, P, 4>(s, rows, panels, ahead, dots);
    dots = add_pairs::<S, R, P, 8>(s, rows, panels, ahead, dots);
    add_pairs::<S, R, P, 12>(s, rows, panels, ahead, dots)
}

#[inline(always)]
fn add_pairs<S: Simd, const R: usize, const P: usize, const FROM: usize>(
    s: S,
    rows: [&Line; R],
    panels: [&[Line; LANES]; P],
    ahead: [Option<Stride>; P],
    mut dots: [[S::I; P]; R],
) -> [[S::I; P]; R] {
    for i in FROM..FROM + 4 {
        for p in 0..P {
            if let Some(Stride { start, bytes }) = ahead[p] {
                prefetch_line(start.wrapping_add(i.wrapping_mul(bytes)));
            }
            // A whole tile reads panels that the tile before it left in the second-level cache.
            if const { S::INT16_PREFETCH_LINES > 0 && R == S::ROWS } {
                prefetch_line_l1(panels[p].as_ptr().wrapping_add(i + S::INT16_PREFETCH_LINES).cast());
            }
            let columns = s.words(&panels[p][i].0);
            for r in 0..R {
                dots[r][p] = s.dot_int16(dots[r][p], columns, rows[r].0[i]);
            }
        }
    }
    dots
}

/// The least power of two, from 2^-55 on, that a vector with this sum of squares is divided by to be shorter than 32,767.
#[inline(always)]
fn scale(squares: f32) -> f32 {
    /// For what the sum has lost, and so that no number rounds up to 2^15.
    const MARGIN: f32 = 1.001;
    /// Products of two scales stay normal numbers.
    const EXPONENT_MIN: u32 = 127 - 81;
    let squares = squares * MARGIN;
    // With the bias of 127: squares < 2^(exponent - 126), so the length is below 2^(ceil(exponent / 2) - 63).
    let exponent = (squares.to_bits() >> 23 & 0xff).max(EXPONENT_MIN);
    f32::from_bits((exponent.div_ceil(2) + (127 - 63 - 15)) << 23) + 0.0 * squares
}

/// `squares` and those of two more numbers in each lane.
#[inline(always)]
fn add_squares<S: Simd>(s: S, squares: S::V, [a, b]: [S::V; 2]) -> S::V {
    s.add(squares, s.fma(a, a, s.mul(b, b)))
}

#[inline(always)]
fn widened<S: Simd>(s: S, line: &Line) -> [S::V; 2] {
    let words = s.words(&line.0);
    [s.low_halves(words), s.high_halves(words)]
}

/// Words whose lower halves are the whole numbers nearest to `x inverse`.
#[inline(always)]
fn whole<S: Simd>(s: S, x: [S::V; 2], inverse: S::V) -> [Line; 2] {
    let mut lines = [Line([0; LANES]); 2];
    store(s, s.fma(x[0], inverse, s.splat(ROUND)), &mut lines[0]);
    store(s, s.fma(x[1], inverse, s.splat(ROUND)), &mut lines[1]);
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scale_leaves_15_bits_and_wastes_at_most_one() {
        for exponent in -40..63 {
            for fraction in [1.0, 1.000_001, 1.414, 1.415, 1.998, 1.999, 1.999_99] {
                let length = fraction * 2f32.powi(exponent);
                let scaled = length / scale(length * length);
                assert!((16_370.0..32_767.0).contains(&scaled), "{length} becomes {scaled}");
            }
        }
        assert_eq!(scale(0.0), 2f32.powi(-55));
        assert!([f32::INFINITY, f32::NAN, -f32::NAN].into_iter().all(|squares| scale(squares).is_nan()));
    }
}
