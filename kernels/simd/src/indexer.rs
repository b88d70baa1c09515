//! The scores of a sparse attention's indexer: `sum over heads of weight * relu(query . key)`, in f32.
//!
//! Heads lie across the lanes, so keys are read as they are cached and no head's score goes to memory.

#![allow(clippy::needless_range_loop, reason = "iterators over keys become calls in the innermost loop")]

use crate::isa::Isa;
use crate::lanes::{Kernel, LANES, Simd, run};

/// One token's queries and the weights of their heads.
pub struct IndexQuery {
    dim: usize,
    /// For each [`LANES`] heads: a line for each dimension, then their weights. Padded with zeros.
    lines: Vec<[f32; LANES]>,
}

impl IndexQuery {
    /// `queries` is `[heads, dim]`.
    ///
    /// # Panics
    /// When the lengths do not fit.
    #[must_use]
    pub fn new(queries: &[f32], weights: &[f32]) -> Self {
        let dim = queries.len() / weights.len();
        assert!(dim > 0 && queries.len() == dim * weights.len());
        let mut lines = vec![[0.0; LANES]; weights.len().div_ceil(LANES) * (dim + 1)];
        for (head, (query, weight)) in queries.chunks_exact(dim).zip(weights).enumerate() {
            let own = &mut lines[head / LANES * (dim + 1)..];
            own.iter_mut().zip(query.iter().chain([weight])).for_each(|(line, number)| line[head % LANES] = *number);
        }
        Self { dim, lines }
    }

    /// The score of each of `keys`, `[scores, dim]`. Its bits do not depend on the other keys.
    ///
    /// # Panics
    /// When the lengths do not fit.
    pub fn score(&self, isa: Isa, keys: &[f32], scores: &mut [f32]) {
        assert_eq!(keys.len(), scores.len() * self.dim);
        run(isa, Score { query: self, keys, scores });
    }
}

struct Score<'a> {
    query: &'a IndexQuery,
    keys: &'a [f32],
    scores: &'a mut [f32],
}

impl Kernel for Score<'_> {
    #[inline(always)]
    fn run<S: Simd>(mut self, s: S) {
        let mut first = 0;
        while first < self.scores.len() {
            first += match self.scores.len() - first {
                8.. if const { S::ROWS_ALONE >= 8 } => self.tile::<S, 8>(s, first),
                6.. if const { S::ROWS_ALONE >= 6 } => self.tile::<S, 6>(s, first),
                2.. => self.tile::<S, 2>(s, first),
                _ => self.tile::<S, 1>(s, first),
            };
        }
    }
}

impl Score<'_> {
    #[inline(always)]
    fn tile<S: Simd, const N: usize>(&mut self, s: S, first: usize) -> usize {
        let (dim, zero, mut keys): (_, _, [&[f32]; N]) = (self.query.dim, s.splat(0.0), [&[]; N]);
        for key in 0..N {
            keys[key] = &self.keys[(first + key) * dim..][..dim];
        }
        let mut sums = [zero; N];
        for heads in self.query.lines.chunks_exact(dim + 1) {
            let (queries, mut dots) = (&heads[..dim], [zero; N]);
            for index in 0..dim {
                let query = s.load(&queries[index]);
                for key in 0..N {
                    dots[key] = s.fma(query, s.splat(keys[key][index]), dots[key]);
                }
            }
            for key in 0..N {
                sums[key] = s.fma(s.max(zero, dots[key]), s.load(&heads[dim]), sums[key]);
            }
        }
        for key in 0..N {
            self.scores[first + key] = s.sum(sums[key]);
        }
        N
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_shape_matches_the_plain_sums() {
        // Eighths, whose sums are exact in f32.
        let numbers = |count: usize, seed: usize| (0..count).map(|i| ((i * 37 + seed) % 17) as f32 / 8.0 - 1.0).collect::<Vec<_>>();
        for isa in Isa::available() {
            for [heads, dim, count] in [[1, 1, 1], [4, 24, 17], [32, 128, 23], [19, 7, 0], [19, 7, 9]] {
                let (queries, weights, keys) = (numbers(heads * dim, 1), numbers(heads, 2), numbers(count * dim, 3));
                let dot = |query: &[f32], key: &[f32]| query.iter().zip(key).map(|(a, b)| a * b).sum::<f32>().max(0.0);
                let score = |key| queries.chunks(dim).zip(&weights).map(|(query, weight)| weight * dot(query, key)).sum();
                let (want, mut got): (Vec<f32>, _) = (keys.chunks(dim).map(score).collect(), vec![f32::NAN; count]);
                IndexQuery::new(&queries, &weights).score(isa, &keys, &mut got);
                assert_eq!(got, want, "{isa:?} {heads} {dim} {count}");
            }
        }
    }
}
