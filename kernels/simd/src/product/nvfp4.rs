//! Matmuls of NVFP4 weights with int16 activations: an exact dot product for each block of 16, scaled and summed in f32.
//!
//! Many rows first expand a pair of panels to int16. The arithmetic is the same, so a row has the same bits either way.

#![allow(clippy::needless_range_loop, reason = "iterators over rows and panels, and closures, become calls in the innermost loop")]

use super::ahead::Ahead;
use super::{Inner, Item, Operands};
use crate::buffer::Line;
use crate::int16::GROUP_STEPS;
use crate::lanes::{Kernel, LANES, Simd};
use crate::matrix::BLOCK;
use crate::matrix::grouped::{NVFP4, Panel};
use crate::multiply::{load, store};

/// From this many rows on, expanding the weights once pays.
const EXPANDED_ROWS_MIN: usize = 16;
/// Lines of a step's codes.
const CODE_LINES: usize = 4;
/// Lines of an expanded step: its pairs of columns, then the scales of its two blocks.
const EXPANDED_LINES: usize = LANES + 2;
/// Twice each FP4 value. As the upper byte of an int16 it needs no sign extension, and is 256 times too large.
static DOUBLED: [u8; 16] = [0, 1, 2, 3, 4, 6, 8, 12, 0, 255, 254, 253, 252, 250, 248, 244];
const UPPER_BYTE: f32 = 256.0;

/// An item whose parts are NVFP4 in whole blocks.
pub(super) struct Nvfp4<'a> {
    pub(super) item: &'a Item<'a>,
    pub(super) scratch: &'a mut [Vec<Line>; 2],
}

impl Kernel for Nvfp4<'_> {
    const INTEGER: bool = true;

    #[inline(always)]
    fn run<S: Simd>(self, s: S) {
        let Self { item, scratch } = self;
        let panels = item.pair.map(|(part, index)| Panel::new(part, index));
        let (ahead, mut row) = ([Ahead::new(item, 0), Ahead::new(item, 1)], item.first);
        if const { S::BYTE_ROWS_ALONE >= 4 } && item.last - item.first >= EXPANDED_ROWS_MIN {
            for p in 0..2 {
                scratch[p].resize(panels[p].groups.len() * EXPANDED_LINES, Line([0; LANES]));
                expand(s, &panels[p], &mut scratch[p]);
            }
            let tiles = &Tiles::<true> { item, panels, ahead, expanded: [scratch[0].as_chunks().0, scratch[1].as_chunks().0] };
            row = item.sweep_fours(s, tiles);
        }
        item.sweep_from(s, &Tiles::<false> { item, panels, ahead, expanded: [&[]; 2] }, row);
    }
}

/// Columns `2 pair` and the next of a step, as int16.
#[inline(always)]
fn columns<S: Simd>(s: S, codes: &[Line], pair: usize) -> S::I {
    let words = s.words(&codes[pair / 2 % CODE_LINES].0);
    let moved = match (pair / (LANES / 2), pair % 2) {
        (0, 0) => s.shift_left(words, 8),
        (0, _) => words,
        (_, 0) => s.shift_left(words, 4),
        _ => s.shift_right(words, 4),
    };
    s.lookup(s.masked(moved, 0x0f00_0f00), &DOUBLED)
}

#[inline(always)]
fn scale<S: Simd>(s: S, panel: &Panel<'_, NVFP4>, step: usize, block: usize) -> S::V {
    panel.group(s, panel.groups[step][block * BLOCK / 2])[0]
}

#[inline(always)]
fn expand<S: Simd>(s: S, panel: &Panel<'_, NVFP4>, out: &mut [Line]) {
    let steps = panel.lines.as_chunks::<CODE_LINES>().0.iter().zip(out.as_chunks_mut::<EXPANDED_LINES>().0);
    for (step, (codes, out)) in steps.enumerate() {
        for pair in 0..LANES {
            s.store_words(columns(s, codes, pair), &mut out[pair].0);
        }
        for block in 0..2 {
            store(s, scale(s, panel, step, block), &mut out[LANES + block]);
        }
    }
}

/// Reads `panels`, or with `EXPANDED` what [`expand`] made of them.
struct Tiles<'a, const EXPANDED: bool> {
    item: &'a Item<'a>,
    panels: [Panel<'a, NVFP4>; 2],
    ahead: [Ahead; 2],
    expanded: [&'a [[Line; EXPANDED_LINES]]; 2],
}

impl<const EXPANDED: bool> Inner for &Tiles<'_, EXPANDED> {
    const OPERANDS: Operands = Operands::Integers;

    #[inline(always)]
    fn tile<S: Simd, const R: usize, const P: usize>(self, s: S, row: usize, panel: usize) -> [[S::V; P]; R] {
        let (rows, mut sums) = (self.item.call.rows, [[s.splat(0.0); P]; R]);
        let (steps, mut all): (_, [&[Line]; R]) = (rows.steps(), [&[]; R]);
        for r in 0..R {
            all[r] = &rows.int16(row + r)[..steps];
        }
        let mut ahead = [self.ahead[panel].at(row - self.item.first, R), self.ahead[panel + P - 1].at(row - self.item.first, R)];
        for group in 0..steps.div_ceil(GROUP_STEPS) {
            let mut own = [[s.splat(0.0); P]; R];
            for step in group * GROUP_STEPS..steps.min((group + 1) * GROUP_STEPS) {
                let (mut x, mut lines): (_, [&[Line]; P]) = ([&all[0][step]; R], [&[]; P]);
                for r in 0..R {
                    x[r] = &all[r][step];
                }
                for p in 0..P {
                    ahead[p].prefetch();
                    lines[p] = match EXPANDED {
                        true => &self.expanded[panel + p][step],
                        false => &self.panels[panel + p].lines.as_chunks::<CODE_LINES>().0[step],
                    };
                }
                let step = Step::<EXPANDED, R, P> { x, lines, panels: &self.panels[panel..][..P], index: step };
                own = step.add_block::<S, 1>(s, step.add_block::<S, 0>(s, own));
            }
            for r in 0..R {
                let scale = s.splat(rows.group_scales(row + r)[group] / UPPER_BYTE);
                for p in 0..P {
                    sums[r][p] = s.fma(own[r][p], scale, sums[r][p]);
                }
            }
        }
        sums
    }
}

/// 32 columns of `R` rows and `P` panels.
#[derive(Clone, Copy)]
struct Step<'a, const EXPANDED: bool, const R: usize, const P: usize> {
    x: [&'a Line; R],
    lines: [&'a [Line]; P],
    panels: &'a [Panel<'a, NVFP4>],
    index: usize,
}

impl<const EXPANDED: bool, const R: usize, const P: usize> Step<'_, EXPANDED, R, P> {
    #[inline(always)]
    fn add_block<S: Simd, const AT: usize>(self, s: S, mut sums: [[S::V; P]; R]) -> [[S::V; P]; R] {
        // Written out, because a pair's place must be a constant.
        let mut dots = self.add_quad(s, 4 * AT, [[s.splat_word(0); P]; R]);
        dots = self.add_quad(s, 4 * AT + 1, dots);
        dots = self.add_quad(s, 4 * AT + 2, dots);
        dots = self.add_quad(s, 4 * AT + 3, dots);
        for p in 0..P {
            let scale = if EXPANDED { load(s, &self.lines[p][LANES + AT]) } else { scale(s, &self.panels[p], self.index, AT) };
            for r in 0..R {
                sums[r][p] = s.fma(s.floats(dots[r][p]), scale, sums[r][p]);
            }
        }
        sums
    }

    #[inline(always)]
    fn add_quad<S: Simd>(self, s: S, quad: usize, dots: [[S::I; P]; R]) -> [[S::I; P]; R] {
        self.add_pair(s, 2 * quad + 1, self.add_pair(s, 2 * quad, dots))
    }

    #[inline(always)]
    fn add_pair<S: Simd>(self, s: S, pair: usize, mut dots: [[S::I; P]; R]) -> [[S::I; P]; R] {
        for p in 0..P {
            let weights = if EXPANDED { s.words(&self.lines[p][pair].0) } else { columns(s, self.lines[p], pair) };
            for r in 0..R {
                dots[r][p] = s.dot_int16(dots[r][p], weights, self.x[r].0[pair]);
            }
        }
        dots
    }
}
