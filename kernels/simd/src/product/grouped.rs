//! Matmul kernels that read group-quantised weights without first dequantising a panel into memory.

use super::{Inner, Item, Path};
use crate::isa::Isa;
use crate::lanes::{Kernel, Simd};
use crate::matrix::BLOCK;
use crate::matrix::grouped::{Code, FP8, INT4, NVFP4, Panel};
use crate::rows::TILE_ROWS;

/// Up to this many rows, weights are dequantised in registers. For more it pays to dequantise the panel once.
const DECODED_ROWS_MAX: usize = 4;

/// An item with a kernel of this module.
pub(super) struct Grouped<'a> {
    item: &'a Item<'a>,
    code: Code,
    path: Path,
}

impl<'a> Grouped<'a> {
    /// `None` where the item's weights are not group-quantised or are better dequantised first.
    pub(super) fn of(item: &'a Item<'a>, path: Path) -> Option<Self> {
        let [first, second] = item.pair.map(|(part, _)| part.groups().map(|groups| (groups.code, groups.aligned)));
        let (code, aligned) = first.filter(|_| first == second)?;
        // Tiles sum in another order.
        let few = item.last - item.first <= DECODED_ROWS_MAX && (path == Path::Plain || item.call.isa != Isa::Amx);
        let decoded = few && (code == INT4 || (matches!(code, FP8 | NVFP4) && aligned));
        decoded.then_some(Self { item, code, path })
    }
}

impl Kernel for Grouped<'_> {
    #[inline(always)]
    fn run<S: Simd>(self, s: S) {
        let Self { item, code, path } = self;
        match (path, code) {
            (Path::Halves, FP8) if S::PAIRS => sweep(s, item, Decoded::<FP8, true, true>(item)),
            (Path::Halves, NVFP4) if S::PAIRS => sweep(s, item, Decoded::<NVFP4, true, true>(item)),
            (Path::Halves, _) if S::PAIRS => sweep(s, item, Decoded::<INT4, false, true>(item)),
            (_, FP8) => sweep(s, item, Decoded::<FP8, true, false>(item)),
            (_, NVFP4) => sweep(s, item, Decoded::<NVFP4, true, false>(item)),
            _ => sweep(s, item, Decoded::<INT4, false, false>(item)),
        }
    }
}

/// As [`Item::sweep`] for kernels that take at most four rows at a time, without compiling them for more.
#[inline(always)]
fn sweep<S: Simd, I: Inner>(s: S, item: &Item<'_>, inner: I) {
    let mut row = item.first;
    while row < item.last {
        row += match item.last - row {
            4.. if const { I::OPERANDS.rows_alone::<S>() >= 4 } => item.tile::<S, _, 4>(s, inner, row),
            2.. if const { I::OPERANDS.rows_alone::<S>() >= 2 } => item.tile::<S, _, 2>(s, inner, row),
            _ => item.tile::<S, _, 1>(s, inner, row),
        };
    }
}

#[inline(always)]
fn panels<'a, const CODE: Code, const P: usize>(item: &Item<'a>, first: usize) -> [Panel<'a, CODE>; P] {
    std::array::from_fn(|p| Panel::new(item.pair[first + p].0, item.pair[first + p].1))
}

/// Weights that are dequantised in registers, by activations in f32 or, with `HALVES`, in bfloat16. Rounds and sums as `Plain` and
/// `Halves` do, so a row has the same bits in a larger batch.
#[derive(Clone, Copy)]
struct Decoded<'a, const CODE: Code, const ALIGNED: bool, const HALVES: bool>(&'a Item<'a>);

impl<const CODE: Code, const ALIGNED: bool, const HALVES: bool> Inner for Decoded<'_, CODE, ALIGNED, HALVES> {
    #[inline(always)]
    #[allow(clippy::needless_range_loop, reason = "as in `Bytes`")]
    fn tile<S: Simd, const R: usize, const P: usize>(self, s: S, row: usize, panel: usize) -> [[S::V; P]; R] {
        let (rows, panels) = (self.0.call.rows, panels::<CODE, P>(self.0, panel));
        let plain: [&[[f32; BLOCK]]; R] = std::array::from_fn(|r| if HALVES { &[][..] } else { rows.plain(row + r).as_chunks().0 });
        let halves = if HALVES { &rows.tile(row / TILE_ROWS)[row % TILE_ROWS..] } else { &[] };
        let mut later = self.0.later::<R, P>(row, panel);
        let mut sums = [[s.splat(0.0); P]; R];
        for step in 0..rows.steps() {
            let later = later.next();
            let steps = [panels[0].step::<S, ALIGNED>(s, step), panels[P - 1].step::<S, ALIGNED>(s, step)];
            // Bits of the step's activations: 32 floats, or 16 pairs.
            let mut x: [&[u32]; R] = [&[]; R];
            for r in 0..R {
                x[r] =
                    if HALVES { &halves[step * TILE_ROWS + r].0 } else { bytemuck::cast_ref::<_, [u32; BLOCK]>(&plain[r][step]) };
            }
            for quad in 0..BLOCK / 4 {
                later.prefetch(quad);
                for p in 0..P {
                    let weights = steps[p].quad(s, quad);
                    for i in 0..if HALVES { 2 } else { 4 } {
                        for r in 0..R {
                            sums[r][p] = if HALVES {
                                s.dot_pairs(
                                    sums[r][p],
                                    s.halves(weights[2 * i], weights[2 * i + 1]),
                                    s.splat_word(x[r][2 * quad + i]),
                                )
                            } else {
                                s.fma(weights[i], s.splat(f32::from_bits(x[r][4 * quad + i])), sums[r][p])
                            };
                        }
                    }
                }
            }
        }
        sums
    }
}
