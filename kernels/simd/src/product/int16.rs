//! The sums of a product of weights and activations of 16 bits, in whole numbers for each group of blocks.

use super::ahead::Ahead;
use super::{Inner, Item};
use crate::buffer::Line;
use crate::int16::{GROUP_STEPS, add_step};
use crate::lanes::{Kernel, LANES, Simd};
use crate::multiply::load;

/// Up to so many rows wait for memory and not for arithmetic: they prefetch a line with each that they read.
const WAITING_ROWS_MAX: usize = 4;

/// int16 by int16.
#[derive(Clone, Copy)]
pub(super) struct Int16<'a> {
    item: &'a Item<'a>,
    panels: [&'a [[Line; LANES]]; 2],
    scales: [&'a [Line]; 2],
    ahead: [Ahead; 2],
}

impl<'a> Int16<'a> {
    #[inline(always)]
    pub(super) fn new(item: &'a Item<'a>) -> Self {
        let panels = item.pair.map(|(part, index)| part.panel(index).as_chunks().0);
        let scales = item.pair.map(|(part, index)| part.group_scales(index));
        Self { item, panels, scales, ahead: [Ahead::new(item, 0), Ahead::new(item, 1)] }
    }
}

impl Kernel for Int16<'_> {
    const INTEGER: bool = true;

    #[inline(always)]
    fn run<S: Simd>(self, s: S) {
        self.item.sweep(s, self);
    }
}

impl Inner for Int16<'_> {
    #[inline(always)]
    #[allow(clippy::needless_range_loop, reason = "as in `Bytes`")]
    fn tile<S: Simd, const R: usize, const P: usize>(self, s: S, row: usize, panel: usize) -> [[S::V; P]; R] {
        let rows = self.item.call.rows;
        let (steps, groups) = (rows.steps(), rows.steps().div_ceil(GROUP_STEPS));
        let (mut panels, mut scales): ([&[[Line; LANES]]; P], [&[_]; P]) = ([&[]; P], [&[]; P]);
        for p in 0..P {
            (panels[p], scales[p]) = (&self.panels[panel + p][..steps], &self.scales[panel + p][..groups]);
        }
        let (mut x, mut x_scales): ([&[_]; R], [&[_]; R]) = ([&[]; R], [&[]; R]);
        for r in 0..R {
            (x[r], x_scales[r]) = (&rows.int16(row + r)[..steps], &rows.group_scales(row + r)[..groups]);
        }
        let mut ahead = [self.ahead[panel].at(row - self.item.first, R), self.ahead[panel + P - 1].at(row - self.item.first, R)];
        let mut sums = [[s.splat(0.0); P]; R];
        for group in 0..groups {
            let mut dots = [[s.splat_word(0); P]; R];
            for step in group * GROUP_STEPS..steps.min((group + 1) * GROUP_STEPS) {
                let (mut blocks, mut lines, mut strides) = ([&x[0][step]; R], [&panels[0][step]; P], [None; P]);
                for r in 0..R {
                    blocks[r] = &x[r][step];
                }
                for p in 0..P {
                    lines[p] = &panels[p][step];
                    if R <= WAITING_ROWS_MAX {
                        strides[p] = Some(ahead[p].spread());
                    } else {
                        ahead[p].prefetch();
                    }
                }
                dots = add_step(s, blocks, lines, strides, dots);
            }
            for r in 0..R {
                for p in 0..P {
                    let scale = s.mul(load(s, &scales[p][group]), s.splat(x_scales[r][group]));
                    sums[r][p] = s.fma(s.floats(dots[r][p]), scale, sums[r][p]);
                }
            }
        }
        sums
    }
}
