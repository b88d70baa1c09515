//! The tiles of matmuls that sum in floating point: f32 or bf16 weights with f32 activations, and bf16 with bf16.

use super::{Inner, Item, Operands};
use crate::buffer::Line;
use crate::lanes::{LANES, Simd};
use crate::matrix::BLOCK;
use crate::multiply::{load, rows_by_lanes};
use crate::rows::{Rows, TILE_ROWS};

/// f32 by f32.
#[derive(Clone, Copy)]
pub(super) struct Plain<'a> {
    pub(super) rows: &'a Rows<'a>,
    pub(super) panels: [&'a [Line]; 2],
}

impl Inner for Plain<'_> {
    #[inline(always)]
    #[allow(clippy::needless_range_loop, reason = "as in `rows_in_f32`")]
    fn tile<S: Simd, const R: usize, const P: usize>(self, s: S, row: usize, panel: usize) -> [[S::V; P]; R] {
        let steps = self.rows.steps();
        let mut panels: [&[[Line; BLOCK]]; P] = [&[]; P];
        let mut rows: [&[[f32; BLOCK]]; R] = [&[]; R];
        for p in 0..P {
            panels[p] = &self.panels[panel + p].as_chunks().0[..steps];
        }
        for r in 0..R {
            rows[r] = self.rows.plain(row + r).as_chunks().0;
        }
        rows_in_f32(s, rows, panels)
    }
}

/// The products of `R` rows with `P` panels of so many steps, in f32.
#[inline(always)]
#[allow(clippy::needless_range_loop, reason = "iterators over rows and panels become calls, and check each number's place")]
fn rows_in_f32<S: Simd, const R: usize, const P: usize>(
    s: S,
    rows: [&[[f32; BLOCK]]; R],
    panels: [&[[Line; BLOCK]]; P],
) -> [[S::V; P]; R] {
    let steps = panels[0].len();
    assert!(rows.iter().all(|row| row.len() == steps) && panels.iter().all(|panel| panel.len() == steps));
    let mut sums = [[s.splat(0.0); P]; R];
    for step in 0..steps {
        let mut blocks = [&[0.0; BLOCK]; R];
        for r in 0..R {
            blocks[r] = &rows[r][step];
        }
        for i in 0..BLOCK {
            let mut columns = [s.splat(0.0); P];
            for p in 0..P {
                columns[p] = load(s, &panels[p][step][i]);
            }
            for r in 0..R {
                let x = s.splat(blocks[r][i]);
                for p in 0..P {
                    sums[r][p] = s.fma(columns[p], x, sums[r][p]);
                }
            }
        }
    }
    sums
}

/// f32 by bfloat16, which is widened on the way.
#[derive(Clone, Copy)]
pub(super) struct Widened<'a>(pub(super) &'a Item<'a>);

impl Inner for Widened<'_> {
    const OPERANDS: Operands = Operands::Widened;

    #[inline(always)]
    #[allow(clippy::needless_range_loop, reason = "as in `Bytes`")]
    fn tile<S: Simd, const R: usize, const P: usize>(self, s: S, row: usize, panel: usize) -> [[S::V; P]; R] {
        let (rows, pair) = (self.0.call.rows, self.0.pair);
        let steps = rows.steps();
        let mut panels: [&[[Line; LANES]]; P] = [&[]; P];
        for p in 0..P {
            let (part, index) = pair[panel + p];
            panels[p] = &part.panel(index).as_chunks().0[..steps];
        }
        let x: [&[[[f32; 2]; LANES]]; R] = std::array::from_fn(|r| &rows.plain(row + r).as_chunks().0.as_chunks().0[..steps]);
        let mut later = self.0.later::<R, P>(row, panel);
        let mut sums = [[s.splat(0.0); P]; R];
        for step in 0..steps {
            let later = later.next();
            let (mut blocks, mut lines) = ([&[[0.0; 2]; LANES]; R], [&[Line([0; LANES]); LANES]; P]);
            for r in 0..R {
                blocks[r] = &x[r][step];
            }
            for p in 0..P {
                lines[p] = &panels[p][step];
            }
            for i in 0..LANES {
                later.prefetch(i);
                for p in 0..P {
                    let words = s.words(&lines[p][i].0);
                    let columns = [s.low_halves(words), s.high_halves(words)];
                    for half in 0..2 {
                        for r in 0..R {
                            sums[r][p] = s.fma(columns[half], s.splat(blocks[r][i][half]), sums[r][p]);
                        }
                    }
                }
            }
        }
        sums
    }
}

/// bfloat16 by bfloat16.
#[derive(Clone, Copy)]
pub(super) struct Halves<'a> {
    pub(super) rows: &'a Rows<'a>,
    pub(super) panels: [&'a [Line]; 2],
    pub(super) item: &'a Item<'a>,
}

impl Inner for Halves<'_> {
    /// Rows that are computed together stand in one half of a tile, and registers that multiply pairs hold their sums with both panels: `P` is 2.
    #[inline(always)]
    fn tile<S: Simd, const R: usize, const P: usize>(self, s: S, row: usize, _: usize) -> [[S::V; P]; R] {
        let (tile, later) = (self.rows.tile(row / TILE_ROWS), self.item.later::<R, 2>(row, 0));
        let both = rows_by_lanes(s, tile, self.panels, row % TILE_ROWS, later, [[s.splat(0.0); 2]; R]);
        let mut sums = [[s.splat(0.0); P]; R];
        for r in 0..R {
            sums[r].copy_from_slice(&both[r][..P]);
        }
        sums
    }
}
