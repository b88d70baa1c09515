//! The inner loops of decode attention over numbers that are widened to f32.
//!
//! A core needs eight independent chains of FMAs, and widening competes with them for its ports. So each register of keys or values
//! is widened once for all heads of a step, and several are multiplied side by side. Each sum keeps one order whatever their number.

#![allow(clippy::needless_range_loop, reason = "iterators over heads and registers become calls in the innermost loop")]

use super::numbers::Widened;
use super::row::{LINE_BYTES, SPAN_TILES, Tile};
use crate::lanes::{LANES, Simd};
use crate::slab::Place;

/// Most models have heads of this size. The loops are compiled for it too, because they then need no addresses and no bounds checks.
pub(super) const USUAL_DIM: usize = 128;

/// Whether that is done for so many heads. Fewer wait for memory anyway, and each instance takes time to compile.
pub(super) const fn has_usual_loops<S: Simd>(heads: usize) -> bool {
    heads >= 4 && (vectors_at_once::<S>(heads) > 1 || S::IS_AVX2)
}

/// How many keys, or registers of a value, are multiplied side by side with so many heads, so that all sums stay in registers.
pub(super) const fn vectors_at_once<S: Simd>(heads: usize) -> usize {
    match 2 * S::ROWS / heads {
        4.. => 4,
        2.. => 2,
        _ => 1,
    }
}

/// Prefetches as many bytes as `N` registers take in a cell, and returns the place behind them.
#[inline(always)]
fn prefetch<T: Widened, const N: usize>(mut ahead: Place) -> Place {
    let lines = const { (N * T::REGISTER_BYTES).div_ceil(LINE_BYTES) };
    for _ in 0..lines {
        ahead = ahead.prefetch().behind(N * T::REGISTER_BYTES / lines);
    }
    ahead
}

/// `q . k` over whole registers, for `G` heads and a tile of keys, `N` at a time. Each head has the [`Simd::fold`] of each half.
#[inline(always)]
pub(super) fn dots<T: Widened, S: Simd, const G: usize, const N: usize>(
    s: S,
    dim: usize,
    query: &[f32],
    keys: &[T],
    mut ahead: Place,
) -> [[S::V; 2]; G] {
    let size = T::len(dim);
    let registers = dim / LANES;
    let mut queries: [&[[f32; LANES]]; G] = [&[]; G];
    for g in 0..G {
        queries[g] = &query[g * dim..].as_chunks().0[..registers];
    }

    let last = keys.len() - size;
    // Each of these is overwritten. Zeros would become a call of `memset`, around which all registers are saved.
    let mut sums = [[s.splat(f32::NAN); LANES / 2]; G];
    let mut folded = [[s.splat(0.0); 2]; G];
    for half in 0..if keys.len() > LANES / 2 * size { 2 } else { 1 } {
        for first in (0..LANES / 2).step_by(N) {
            // A short tile repeats its last key.
            let mut vectors: [&[T]; N] = [&[]; N];
            let mut stored: [&[[T; LANES]]; N] = [&[]; N];
            for n in 0..N {
                vectors[n] = &keys[last.min((half * LANES / 2 + first + n) * size)..][..size];
                stored[n] = &vectors[n].as_chunks().0[..registers];
            }

            let mut own = [[s.splat(0.0); N]; G];
            let keys = Keys { vectors, stored, dim };
            // Two registers of int8 share a scale.
            for c in (0..registers / 2).map(|pair| 2 * pair) {
                ahead = prefetch::<T, N>(prefetch::<T, N>(ahead));
                own = keys.add(s, &queries, c + 1, keys.add(s, &queries, c, own));
            }
            if registers % 2 == 1 {
                ahead = prefetch::<T, N>(ahead);
                own = keys.add(s, &queries, registers - 1, own);
            }
            for g in 0..G {
                for n in 0..N {
                    sums[g][first + n] = own[g][n];
                }
            }
        }
        for g in 0..G {
            folded[g][half] = s.fold(sums[g]);
        }
    }
    folded
}

/// `N` keys, and their whole registers.
struct Keys<'a, T, const N: usize> {
    vectors: [&'a [T]; N],
    stored: [&'a [[T; LANES]]; N],
    dim: usize,
}

impl<T: Widened, const N: usize> Keys<'_, T, N> {
    /// `sums`, and the products of register `c` of each query with that of each key.
    #[inline(always)]
    fn add<S: Simd, const G: usize>(
        &self,
        s: S,
        queries: &[&[[f32; LANES]]; G],
        c: usize,
        mut sums: [[S::V; N]; G],
    ) -> [[S::V; N]; G] {
        let mut widened = [s.splat(0.0); N];
        for n in 0..N {
            widened[n] = T::register(s, &self.stored[n][c], self.vectors[n], self.dim, c);
        }
        for g in 0..G {
            let query = s.load(&queries[g][c]);
            for n in 0..N {
                sums[g][n] = s.fma(query, widened[n], sums[g][n]);
            }
        }
        sums
    }
}

/// The values of a span, and their weights for `G` heads.
pub(super) struct Values<'a, T, const G: usize> {
    pub weights: &'a [[[f32; LANES]; SPAN_TILES]; G],
    /// By what each head's sums so far are multiplied.
    pub shrink: &'a [f32; LANES],
    pub tiles: &'a [Tile<'a, T>],
    pub ahead: [Place; SPAN_TILES],
}

impl<T: Widened, const G: usize> Values<'_, T, G> {
    /// Adds the weighted values to the whole registers of each head's sums. `dims` are the lengths of a vector and of its value.
    #[inline(always)]
    pub fn add_all<S: Simd>(&self, s: S, dims: (usize, usize), out: &mut [f32]) {
        let mut c = 0;
        while c < dims.1 / LANES {
            let left = dims.1 / LANES - c;
            c += if const { vectors_at_once::<S>(G) == 4 } && left >= 4 {
                self.add::<S, 4>(s, dims, c, out)
            } else if const { vectors_at_once::<S>(G) == 2 } && left >= 2 {
                self.add::<S, 2>(s, dims, c, out)
            } else {
                self.add::<S, 1>(s, dims, c, out)
            };
        }
    }

    /// Adds the weighted values to `N` registers of each head's sums, from register `first` on, which `N` divides. Returns `N`.
    #[inline(always)]
    fn add<S: Simd, const N: usize>(&self, s: S, (dim, value_dim): (usize, usize), first: usize, out: &mut [f32]) -> usize {
        // The compiler then knows which registers share a scale.
        let first = first / N * N;
        let mut sums = [[s.splat(0.0); N]; G];
        for g in 0..G {
            for n in 0..N {
                sums[g][n] = s.mul(s.load(of_head(out, g, value_dim, first + n)), s.splat(self.shrink[g]));
            }
        }

        for at in 0..self.tiles.len().min(SPAN_TILES) {
            let mut ahead = self.ahead[at].behind(first * LANES * T::REGISTER_BYTES);
            let mut rest = self.tiles[at][1];
            for token in 0..LANES {
                let Some((vector, later)) = rest.split_at_checked(T::len(dim)) else { break };
                rest = later;
                ahead = prefetch::<T, N>(ahead);
                let stored: &[[T; LANES]; N] = vector.as_chunks().0[first..].first_chunk().expect("a value has so many numbers");
                let mut widened = [s.splat(0.0); N];
                for n in 0..N {
                    widened[n] = T::register(s, &stored[n], vector, dim, first + n);
                }
                for g in 0..G {
                    let weight = s.splat(self.weights[g][at][token]);
                    for n in 0..N {
                        sums[g][n] = s.fma(weight, widened[n], sums[g][n]);
                    }
                }
            }
        }

        for g in 0..G {
            for n in 0..N {
                s.store(sums[g][n], of_head(out, g, value_dim, first + n));
            }
        }
        N
    }
}

/// Numbers `LANES * c` and on of a head's sums.
#[inline(always)]
fn of_head(out: &mut [f32], head: usize, value_dim: usize, c: usize) -> &mut [f32; LANES] {
    out[head * value_dim + c * LANES..].first_chunk_mut().expect("a head has so many numbers")
}
