//! The sums of a product of quantised weights with activations of 8 bits, in whole numbers for each block.

use super::{Inner, Item};
use crate::buffer::Line;
use crate::lanes::{LANES, Simd};

/// Quantised weights by bytes: `LINES` lines of numbers for a block, with minima where `MIN`.
#[derive(Clone, Copy)]
pub(super) struct Bytes<'a, const LINES: usize, const MIN: bool> {
    item: &'a Item<'a>,
    panels: [&'a [[Line; LINES]]; 2],
    scales: [&'a [[u16; LANES]]; 2],
}

impl<'a, const LINES: usize, const MIN: bool> Bytes<'a, LINES, MIN> {
    #[inline(always)]
    pub(super) fn new(item: &'a Item<'a>) -> Self {
        let panels = item.pair.map(|(part, index)| part.panel(index).as_chunks().0);
        Self { item, panels, scales: item.pair.map(|(part, index)| part.panel_scales(index)) }
    }
}

impl<const LINES: usize, const MIN: bool> Inner for Bytes<'_, LINES, MIN> {
    #[inline(always)]
    fn rows<S: Simd>() -> [usize; 2] {
        [S::BYTE_ROWS, S::BYTE_ROWS_ALONE]
    }

    /// Plain loops over indices: iterators over both panels, and arrays made by closures, become calls and jumps in the innermost loop.
    #[inline(always)]
    #[allow(clippy::needless_range_loop, reason = "said above")]
    fn tile<S: Simd, const R: usize, const P: usize>(self, s: S, row: usize, panel: usize) -> [[S::V; P]; R] {
        let rows = self.item.call.rows;
        let (steps, zero, sets) = (rows.steps(), -self.item.pair[0].0.format.zero(), if MIN { 2 } else { 1 });
        let (mut panels, mut scales): ([&[[Line; LINES]]; P], [&[_]; P]) = ([&[]; P], [&[]; P]);
        for p in 0..P {
            (panels[p], scales[p]) = (&self.panels[panel + p][..steps], &self.scales[panel + p][..steps * sets]);
        }
        let (mut x, mut x_scales): ([&[_]; R], [&[_]; R]) = ([&[]; R], [&[]; R]);
        for r in 0..R {
            (x[r], x_scales[r]) = (&rows.bytes(row + r)[..steps], &rows.scales(row + r)[..steps]);
        }
        let mut later = self.item.later::<R, P>(row, panel);
        let mut sums = [[s.splat(0.0); P]; R];
        for step in 0..steps {
            let later = later.next().line_by_line(LINES == 4);
            let mut dots = [[s.splat_word(0); P]; R];
            for i in 0..LINES {
                later.prefetch(i);
                for p in 0..P {
                    let words = s.words(&panels[p][step][i].0);
                    if LINES == 8 {
                        for r in 0..R {
                            dots[r][p] = s.dot_bytes(dots[r][p], words, x[r][step][i]);
                        }
                    } else {
                        let (low, high) = (s.low_nibbles(words), s.high_nibbles(words));
                        for r in 0..R {
                            dots[r][p] = s.dot_nibbles(dots[r][p], low, x[r][step][i]);
                        }
                        for r in 0..R {
                            dots[r][p] = s.dot_nibbles(dots[r][p], high, x[r][step][i + 4]);
                        }
                    }
                }
            }
            for p in 0..P {
                let scale = s.load_f16(&scales[p][step * sets]);
                let min = if MIN { s.load_f16(&scales[p][step * sets + 1]) } else { s.splat(0.0) };
                for r in 0..R {
                    let dots = if LINES == 4 { s.dots(dots[r][p]) } else { dots[r][p] };
                    let (x, dot) = (x_scales[r][step], s.floats(dots));
                    let product = if MIN {
                        sums[r][p] = s.fma(min, s.splat(x.shift), sums[r][p]);
                        s.mul(dot, s.splat(x.scale))
                    } else {
                        s.fma(dot, s.splat(x.scale), s.splat(zero * x.shift))
                    };
                    sums[r][p] = s.fma(scale, product, sums[r][p]);
                }
            }
        }
        sums
    }
}
