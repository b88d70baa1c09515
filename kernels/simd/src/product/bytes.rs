//! Matmuls of integer weights with int8 activations: an exact dot product for each block of 32, scaled and summed in f32.
//!
//! Many rows first expand a pair of panels to a byte for each weight. The arithmetic is the same, so a row has the same bits either way.

#![allow(clippy::needless_range_loop, reason = "iterators over rows and panels, and closures, become calls in the innermost loop")]

use super::ahead::Ahead;
use super::{Inner, Item, Operands};
use crate::buffer::Line;
use crate::lanes::{Kernel, LANES, Simd, run};
use crate::matrix::integer::{
    INT4, IQ4_NL, IQ4_XS, IntegerFormat, IntegerPanel, LUT4, MXFP4, Q4_0, Q4_1, Q4_K, Q5_0, Q5_1, Q5_K, Q6_K, Q8_0, QUADS, Scaling,
    spans_byte,
};
use crate::multiply::{load, store};
use crate::rows::{ByteBlock, HALF_ZERO_CODE};

/// Lines of an expanded step: its quads, then its two scales in f32.
const EXPANDED_LINES: usize = QUADS + 2;

/// Computes an item whose parts have the same integer format.
pub(super) fn compute(item: &Item<'_>, scratch: &mut [Vec<Line>; 2]) {
    let isa = item.call.isa;
    match item.pair[0].0.integer_format().expect("only integer formats are multiplied in bytes") {
        Q8_0 => run(isa, Sweep::<Q8_0> { item, scratch }),
        Q4_0 => run(isa, Sweep::<Q4_0> { item, scratch }),
        Q4_1 => run(isa, Sweep::<Q4_1> { item, scratch }),
        Q5_0 => run(isa, Sweep::<Q5_0> { item, scratch }),
        Q5_1 => run(isa, Sweep::<Q5_1> { item, scratch }),
        Q4_K => run(isa, Sweep::<Q4_K> { item, scratch }),
        Q5_K => run(isa, Sweep::<Q5_K> { item, scratch }),
        Q6_K => run(isa, Sweep::<Q6_K> { item, scratch }),
        IQ4_NL => run(isa, Sweep::<IQ4_NL> { item, scratch }),
        IQ4_XS => run(isa, Sweep::<IQ4_XS> { item, scratch }),
        LUT4 => run(isa, Sweep::<LUT4> { item, scratch }),
        INT4 => run(isa, Sweep::<INT4> { item, scratch }),
        _ => run(isa, Sweep::<MXFP4> { item, scratch }),
    }
}

struct Sweep<'a, const F: IntegerFormat> {
    item: &'a Item<'a>,
    scratch: &'a mut [Vec<Line>; 2],
}

impl<const F: IntegerFormat> Kernel for Sweep<'_, F> {
    const INTEGER: bool = true;

    #[inline(always)]
    fn run<S: Simd>(self, s: S) {
        let Self { item, scratch } = self;
        let [(first, first_index), (second, second_index)] = item.pair;
        let panels = [IntegerPanel::<F>::new(first, first_index), IntegerPanel::new(second, second_index)];
        let (ahead, mut row) = ([Ahead::new(item, 0), Ahead::new(item, 1)], item.first);
        if const { F != Q8_0 && S::BYTE_ROWS_ALONE >= 4 } && item.last - item.first >= S::EXPANDED_ROWS_MIN {
            for p in 0..2 {
                scratch[p].resize(first.steps * EXPANDED_LINES, Line([0; LANES]));
                expand(s, &panels[p], &mut scratch[p]);
            }
            let tiles = &Tiles::<F, true> { item, panels, ahead, expanded: [scratch[0].as_chunks().0, scratch[1].as_chunks().0] };
            row = item.sweep_fours(s, tiles);
        }
        item.sweep_from(s, &Tiles::<F, false> { item, panels, ahead, expanded: [&[]; 2] }, row);
    }
}

#[inline(always)]
fn expand<S: Simd, const F: IntegerFormat>(s: S, panel: &IntegerPanel<'_, F>, out: &mut [Line]) {
    for (step, out) in out.as_chunks_mut::<EXPANDED_LINES>().0.iter_mut().enumerate() {
        let (lines, scales) = (panel.step(step), panel.scales(s, step));
        for quad in 0..QUADS {
            s.store_words(IntegerPanel::<F>::quad(s, lines, panel.table, quad), &mut out[quad].0);
        }
        store(s, scales[0], &mut out[QUADS]);
        store(s, scales[1], &mut out[QUADS + 1]);
    }
}

/// Reads `panels`, or with `EXPANDED` what [`expand`] made of them.
struct Tiles<'a, const F: IntegerFormat, const EXPANDED: bool> {
    item: &'a Item<'a>,
    panels: [IntegerPanel<'a, F>; 2],
    ahead: [Ahead; 2],
    expanded: [&'a [[Line; EXPANDED_LINES]]; 2],
}

impl<const F: IntegerFormat, const EXPANDED: bool> Inner for &Tiles<'_, F, EXPANDED> {
    const OPERANDS: Operands = Operands::Integers;

    #[inline(always)]
    fn tile<S: Simd, const R: usize, const P: usize>(self, s: S, row: usize, panel: usize) -> [[S::V; P]; R] {
        let (rows, mut sums) = (self.item.call.rows, [[s.splat(0.0); P]; R]);
        let (blocks, stride) = rows.bytes(row);
        let mut ahead = [self.ahead[panel].at(row - self.item.first, R), self.ahead[panel + P - 1].at(row - self.item.first, R)];
        let tables = [self.panels[panel].table, self.panels[panel + P - 1].table];
        for step in 0..rows.steps() {
            let x: &[ByteBlock; R] = blocks[step.wrapping_mul(stride)..].first_chunk().expect("a tile's rows are in one of `Rows`");
            let (mut lines, mut scales): ([&[Line]; P], _) = ([&[]; P], [[s.splat(0.0); 2]; P]);
            for p in 0..P {
                ahead[p].prefetch();
                (lines[p], scales[p]) = if EXPANDED {
                    let lines = &self.expanded[panel + p][step];
                    (&lines[..], [load(s, &lines[QUADS]), load(s, &lines[QUADS + 1])])
                } else {
                    (self.panels[panel + p].step(step), self.panels[panel + p].scales(s, step))
                };
            }
            sums = Step::<F, EXPANDED, R, P> { x, lines, tables }.add_to(s, scales, sums);
            for p in 0..P {
                if const { F == LUT4 } && self.panels[panel + p].has_mins {
                    let mins = self.panels[panel + p].mins(s, step);
                    for r in 0..R {
                        sums[r][p] = add_mins(s, mins, &x[r], sums[r][p]);
                    }
                }
            }
        }
        sums
    }
}

/// Adds each half's minimum times the sum of that half's activations.
#[inline(always)]
fn add_mins<S: Simd>(s: S, mins: [S::V; 2], x: &ByteBlock, sum: S::V) -> S::V {
    let unit = x.scale / -HALF_ZERO_CODE as f32;
    let first = s.fma(mins[0], s.splat(unit * x.half_offsets[0] as f32), sum);
    s.fma(mins[1], s.splat(unit * x.half_offsets[1] as f32), first)
}

/// 32 columns of `R` rows and `P` panels.
#[derive(Clone, Copy)]
struct Step<'a, const F: IntegerFormat, const EXPANDED: bool, const R: usize, const P: usize> {
    x: &'a [ByteBlock; R],
    lines: [&'a [Line]; P],
    tables: [&'a [u8; 16]; 2],
}

impl<const F: IntegerFormat, const EXPANDED: bool, const R: usize, const P: usize> Step<'_, F, EXPANDED, R, P> {
    const SCALING: Scaling = IntegerPanel::<F>::SCALING;
    /// Whether the values need [`Simd::dot_q8`].
    const BYTES: bool = spans_byte(F) || F == LUT4;
    /// MXFP4's values go up to 24.
    const NIBBLES: bool = IntegerPanel::<F>::BITS == 4 && F != MXFP4 && !Self::BYTES;

    #[inline(always)]
    fn add_to<S: Simd>(self, s: S, scales: [[S::V; 2]; P], mut sums: [[S::V; P]; R]) -> [[S::V; P]; R] {
        if const { matches!(Self::SCALING, Scaling::Halves(_)) } {
            let (first, second) = (self.dots::<S, 0, 4>(s), self.dots::<S, 4, 8>(s));
            for r in 0..R {
                for p in 0..P {
                    let both = s.fma(second[r][p], scales[p][1], s.mul(first[r][p], scales[p][0]));
                    sums[r][p] = s.fma(both, s.splat(self.x[r].scale), sums[r][p]);
                }
            }
            return sums;
        }
        let dots = self.dots::<S, 0, QUADS>(s);
        for r in 0..R {
            for p in 0..P {
                if const { matches!(Self::SCALING, Scaling::Min) } {
                    sums[r][p] = s.fma(scales[p][1], s.splat(self.x[r].shift), sums[r][p]);
                }
                sums[r][p] = s.fma(scales[p][0], s.mul(dots[r][p], s.splat(self.x[r].scale)), sums[r][p]);
            }
        }
        sums
    }

    /// The dot products of quads `FROM..TO`, with the format's zero taken off the codes.
    #[inline(always)]
    fn dots<S: Simd, const FROM: usize, const TO: usize>(self, s: S) -> [[S::V; P]; R] {
        let (mut offsets, mut dots) = ([0; R], [[s.splat_word(0); P]; R]);
        for r in 0..R {
            offsets[r] = match Self::SCALING {
                _ if const { spans_byte(F) && S::CENTERS_Q8 } => 0,
                Scaling::Zero(index) => self.x[r].offsets[index],
                Scaling::Halves(zeros) => {
                    let centered = if const { Self::BYTES && S::CENTERS_Q8 } { 128 / HALF_ZERO_CODE } else { 0 };
                    self.x[r].half_offsets[FROM / 4].wrapping_mul(zeros - centered)
                }
                Scaling::Min => 0,
            };
            for p in 0..P {
                dots[r][p] = match Self::NIBBLES {
                    true => s.begin_dots(offsets[r], self.quad(s, p, 0), self.x[r].quads[0]),
                    false => s.splat_word(offsets[r] as u32),
                };
            }
        }
        // Written out, because the compiler does not unroll a loop of this size, and a quad's place must be a constant.
        dots = self.add_two::<S, 0>(s, FROM, dots);
        dots = self.add_two::<S, 2>(s, FROM, dots);
        if const { TO - FROM == QUADS } {
            dots = self.add_two::<S, 4>(s, FROM, dots);
            dots = self.add_two::<S, 6>(s, FROM, dots);
        }
        let mut floats = [[s.splat(0.0); P]; R];
        for r in 0..R {
            for p in 0..P {
                floats[r][p] = s.floats(if Self::NIBBLES { s.dots(dots[r][p], offsets[r]) } else { dots[r][p] });
            }
        }
        floats
    }

    /// `dots` and the products of quads `from + AT` and the next. With 4-bit codes and one scale it takes the two quads of a line instead, which frees
    /// that line's registers.
    #[inline(always)]
    fn add_two<S: Simd, const AT: usize>(self, s: S, from: usize, mut dots: [[S::I; P]; R]) -> [[S::I; P]; R] {
        let [first, second] =
            if const { IntegerPanel::<F>::BITS == 4 && F != LUT4 } { [AT / 2, AT / 2 + 4] } else { [from + AT, from + AT + 1] };
        if const { Self::NIBBLES && AT == 0 } {
            // The sums began with the first.
            return self.add_one(s, second, dots);
        }
        if const { Self::BYTES || Self::NIBBLES } {
            return self.add_one(s, second, self.add_one(s, first, dots));
        }
        for p in 0..P {
            let codes = [self.quad(s, p, first), self.quad(s, p, second)];
            for r in 0..R {
                dots[r][p] = s.dot_q6(dots[r][p], codes, [self.x[r].quads[first], self.x[r].quads[second]]);
            }
        }
        dots
    }

    #[inline(always)]
    fn add_one<S: Simd>(self, s: S, at: usize, mut dots: [[S::I; P]; R]) -> [[S::I; P]; R] {
        for p in 0..P {
            let codes = self.quad(s, p, at);
            for r in 0..R {
                let x = self.x[r].quads[at];
                dots[r][p] = if Self::NIBBLES { s.dot_nibbles(dots[r][p], codes, x) } else { s.dot_q8(dots[r][p], codes, x) };
            }
        }
        dots
    }

    #[inline(always)]
    fn quad<S: Simd>(self, s: S, panel: usize, quad: usize) -> S::I {
        if EXPANDED {
            s.words(&self.lines[panel][quad].0)
        } else {
            IntegerPanel::<F>::quad(s, self.lines[panel], self.tables[panel], quad)
        }
    }
}
