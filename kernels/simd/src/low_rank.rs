//! The two small matmuls of a LoRA adapter: `out += (x A^T) B^T`, summed in f32.
//!
//! Both matrices are stored in the order in which they are read, so a decode step streams them once. Each token's sums have a fixed
//! order, so its bits do not depend on its neighbours.

use crate::convert;
use crate::isa::Isa;
use crate::lanes::{Kernel, LANES, Simd, prefetch_line, run};

/// Rows of `A` whose sums stay in registers together.
const GROUP: usize = 4;
/// Tokens that share each weight that is read.
const TOKENS: usize = 4;
/// How far ahead weights are prefetched. An adapter's matrices are too short for the hardware to learn their streams.
const AHEAD_BYTES: usize = 4096;

/// `A` and `B` of one projection.
pub struct LowRank {
    /// Padded to whole groups.
    rank: usize,
    inputs: usize,
    outputs: usize,
    /// `A` as `[rank / GROUP, inputs / LANES, GROUP, LANES]`, then `B` as `[outputs / LANES, rank, LANES]`, padded with zeros.
    weights: Weights,
}

enum Weights {
    F32(Vec<[f32; LANES]>),
    Bf16(Vec<[u16; LANES]>),
}

impl LowRank {
    /// `down`: `[rank, inputs]`; `up`: `[rank, outputs]`. Unless `exact`, they are rounded to bfloat16.
    ///
    /// # Panics
    /// When the lengths do not fit.
    #[must_use]
    pub fn new(rank: usize, [down, up]: [&[f32]; 2], exact: bool) -> Self {
        assert!(rank > 0 && [down, up].iter().all(|matrix| !matrix.is_empty() && matrix.len().is_multiple_of(rank)));
        let (inputs, outputs, padded) = (down.len() / rank, up.len() / rank, rank.next_multiple_of(GROUP));
        let line = |matrix: &[f32], row: usize, block: usize| {
            let mut rows = matrix.chunks_exact(matrix.len() / rank);
            rows.nth(row).map_or([0.0; LANES], |row| lanes(row, block))
        };
        let mut lines = Vec::with_capacity(padded * (inputs.div_ceil(LANES) + outputs.div_ceil(LANES)));
        for first in (0..padded).step_by(GROUP) {
            (0..inputs.div_ceil(LANES)).for_each(|block| lines.extend((first..first + GROUP).map(|row| line(down, row, block))));
        }
        (0..outputs.div_ceil(LANES)).for_each(|block| lines.extend((0..padded).map(|row| line(up, row, block))));
        let rounded = |lines: &[[f32; LANES]]| bytemuck::cast_slice(&convert::rounded(lines.as_flattened())).to_vec();
        Self { rank: padded, inputs, outputs, weights: if exact { Weights::F32(lines) } else { Weights::Bf16(rounded(&lines)) } }
    }

    /// `x`: `[tokens, inputs]`. `out`: `[tokens, width]`, whose columns from `first_output` on are added to.
    ///
    /// # Panics
    /// When the lengths do not fit.
    pub fn add(&self, isa: Isa, x: &[f32], out: &mut [f32], first_output: usize) {
        let tokens = x.len() / self.inputs;
        assert!(tokens > 0 && x.len() == tokens * self.inputs && out.len().is_multiple_of(tokens));
        let width = out.len() / tokens;
        assert!(first_output + self.outputs <= width);
        match &self.weights {
            Weights::F32(lines) => run(isa, Add { shape: self, lines, x, out, width, first_output }),
            Weights::Bf16(lines) => run(isa, Add { shape: self, lines, x, out, width, first_output }),
        }
    }
}

/// [`LANES`] weights.
trait Line: Sized {
    fn widen<S: Simd>(&self, s: S) -> S::V;

    #[inline(always)]
    fn prefetch_ahead(&self) {
        prefetch_line(std::ptr::from_ref(self).cast::<u8>().wrapping_add(AHEAD_BYTES));
    }
}

impl Line for [f32; LANES] {
    #[inline(always)]
    fn widen<S: Simd>(&self, s: S) -> S::V {
        s.load(self)
    }
}

impl Line for [u16; LANES] {
    #[inline(always)]
    fn widen<S: Simd>(&self, s: S) -> S::V {
        s.load_bf16(self)
    }
}

struct Add<'a, L> {
    shape: &'a LowRank,
    lines: &'a [L],
    x: &'a [f32],
    out: &'a mut [f32],
    width: usize,
    first_output: usize,
}

impl<L: Line> Kernel for Add<'_, L> {
    #[inline(always)]
    fn run<S: Simd>(mut self, s: S) {
        let (tokens, rank) = (self.x.len() / self.shape.inputs, self.shape.rank);
        let (blocked, mut middle) = (tokens / TOKENS * TOKENS, vec![0.0; rank * TOKENS.min(tokens)]);
        for first in (0..blocked).step_by(TOKENS) {
            self.shrink::<S, TOKENS>(s, first, middle.as_chunks_mut().0);
            self.expand::<S, TOKENS>(s, first, middle.as_chunks().0);
        }
        for token in blocked..tokens {
            self.shrink::<S, 1>(s, token, middle[..rank].as_chunks_mut().0);
            self.expand::<S, 1>(s, token, middle[..rank].as_chunks().0);
        }
    }
}

impl<L: Line> Add<'_, L> {
    /// `middle`, `[rank, N]`, is `A x` for the `N` tokens from `first`.
    #[inline(always)]
    fn shrink<S: Simd, const N: usize>(&self, s: S, first: usize, middle: &mut [[f32; N]]) {
        let inputs = self.shape.inputs;
        let rows: [&[f32]; N] = std::array::from_fn(|token| &self.x[(first + token) * inputs..][..inputs]);
        let groups = self.lines.as_chunks::<GROUP>().0.chunks_exact(inputs.div_ceil(LANES));
        for (group, middle) in groups.zip(middle.as_chunks_mut::<GROUP>().0) {
            let mut sums = [[s.splat(0.0); N]; GROUP];
            for (block, lines) in group.iter().enumerate() {
                let mut x = [s.splat(0.0); N];
                for token in 0..N {
                    x[token] = load(s, rows[token], block);
                }
                for (line, sums) in lines.iter().zip(&mut sums) {
                    line.prefetch_ahead();
                    let weights = line.widen(s);
                    for token in 0..N {
                        sums[token] = s.fma(weights, x[token], sums[token]);
                    }
                }
            }
            for (middle, sums) in middle.as_flattened_mut().iter_mut().zip(sums.as_flattened()) {
                *middle = s.sum(*sums);
            }
        }
    }

    /// Adds `B middle` to the `N` tokens from `first`.
    #[inline(always)]
    fn expand<S: Simd, const N: usize>(&mut self, s: S, first: usize, middle: &[[f32; N]]) {
        let LowRank { rank, inputs, outputs, .. } = *self.shape;
        for (block, lines) in self.lines[rank * inputs.div_ceil(LANES)..].chunks_exact(rank).enumerate() {
            let mut sums = [s.splat(0.0); N];
            for (line, factors) in lines.iter().zip(middle) {
                line.prefetch_ahead();
                let weights = line.widen(s);
                for token in 0..N {
                    sums[token] = s.fma(weights, s.splat(factors[token]), sums[token]);
                }
            }
            for (token, sum) in sums.into_iter().enumerate() {
                let out = &mut self.out[(first + token) * self.width + self.first_output..][..outputs][block * LANES..];
                if let Some(out) = out.first_chunk_mut() {
                    s.store(s.add(s.load(out), sum), out);
                } else {
                    let mut rest = [0.0; LANES];
                    s.store(sum, &mut rest);
                    out.iter_mut().zip(rest).for_each(|(out, sum)| *out += sum);
                }
            }
        }
    }
}

#[inline(always)]
fn load<S: Simd>(s: S, row: &[f32], block: usize) -> S::V {
    match row.as_chunks().0.get(block) {
        Some(whole) => s.load(whole),
        None => s.load(&lanes(row, block)),
    }
}

/// One block of a row, padded with zeros.
#[inline(always)]
fn lanes(row: &[f32], block: usize) -> [f32; LANES] {
    let mut lanes = [0.0; LANES];
    lanes.iter_mut().zip(&row[block * LANES..]).for_each(|(lane, number)| *lane = *number);
    lanes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_shape_matches_the_plain_sums_and_a_token_does_not_depend_on_its_neighbours() {
        let numbers = |count: usize, seed: usize| (0..count).map(|i| ((i * 37 + seed) % 17) as f32 / 8.0 - 1.0).collect::<Vec<_>>();
        for (isa, exact) in Isa::available().into_iter().flat_map(|isa| [(isa, true), (isa, false)]) {
            for [tokens, rank, inputs, outputs] in [[1, 1, 1, 1], [7, 3, 37, 21], [4, 16, 64, 32], [9, 18, 16, 5]] {
                let (down, up, x) = (numbers(rank * inputs, 1), numbers(rank * outputs, 2), numbers(tokens * inputs, 3));
                let (pair, width) = (LowRank::new(rank, [&down, &up], exact), outputs + 5);
                let mut out = vec![1.0; tokens * width];
                pair.add(isa, &x, &mut out, 2);
                for (x, out) in x.chunks(inputs).zip(out.chunks(width)) {
                    let middle: Vec<f32> = down.chunks(inputs).map(|row| row.iter().zip(x).map(|(a, x)| a * x).sum()).collect();
                    let (mut want, mut alone) = (vec![1.0; width], vec![1.0; width]);
                    for (row, factor) in up.chunks(outputs).zip(middle) {
                        want[2..].iter_mut().zip(row).for_each(|(want, b)| *want += b * factor);
                    }
                    pair.add(isa, x, &mut alone, 2);
                    // Eighths are exact in bfloat16, and these sums in f32.
                    assert_eq!((out, &alone), (&want[..], &want), "{isa:?} {rank} {inputs} {outputs}");
                }
            }
        }
    }
}
