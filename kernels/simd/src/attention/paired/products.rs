//! The two matmuls of a packed span, for a block of `G` queries whose sums stay in registers.

use super::pack::{Packed, Scales};
use super::{BLOCK_QUERIES, ZEROES};
use crate::attention::prefetch::Prefetch;
use crate::attention::registers::vectors_at_once;
use crate::attention::row::SPAN_TILES;
use crate::buffer::Line;
use crate::lanes::{LANES, Simd};
use crate::multiply::{load, store};

/// The dot products of a block of queries with the keys of a span.
pub(super) type Dots = [[Line; SPAN_TILES]; BLOCK_QUERIES];

/// The dot products of the first `G` of `queries` with the packed `keys`.
#[inline(always)]
pub(super) fn score<S: Simd, const G: usize>(s: S, queries: &[Line], keys: &[Packed], dots: &mut Dots, ahead: &mut Prefetch<'_>) {
    // As many tiles at a time as keep their sums in registers.
    let tiles = const { vectors_at_once::<S>(G) };
    for first in (0..SPAN_TILES).step_by(tiles) {
        let mut sums = [[s.splat(0.0); SPAN_TILES]; G];
        for (step, packed) in keys.iter().enumerate() {
            if first == 0 {
                ahead.advance(G);
            }
            let mut lines = [&ZEROES; G];
            for g in 0..G {
                lines[g] = &queries[g * keys.len() + step];
            }
            for pair in 0..LANES {
                for g in 0..G {
                    let query = s.splat_word(lines[g].0[pair]);
                    for tile in 0..tiles {
                        sums[g][tile] = s.dot_pairs(sums[g][tile], s.words(&packed[first + tile][pair].0), query);
                    }
                }
            }
        }
        for g in 0..G {
            for tile in 0..tiles {
                store(s, sums[g][tile], &mut dots[g][first + tile]);
            }
        }
    }
}

/// As [`score`] for keys and queries in int16. The products of each step are exact, and are then multiplied by its keys' scales.
#[inline(always)]
pub(super) fn score_int16<S: Simd, const G: usize>(
    s: S,
    queries: &[Line],
    (keys, scales): (&[Packed], &[Scales]),
    dots: &mut Dots,
    ahead: &mut Prefetch<'_>,
) {
    let tiles = const { vectors_at_once::<S>(G) };
    for (step, (packed, scales)) in keys.iter().zip(scales).enumerate() {
        ahead.advance(G);
        let mut lines = [&ZEROES; G];
        for g in 0..G {
            lines[g] = &queries[g * keys.len() + step];
        }

        for first in (0..SPAN_TILES).step_by(tiles) {
            let mut sums = [[s.splat_word(0); SPAN_TILES]; G];
            for pair in 0..LANES {
                for g in 0..G {
                    for tile in 0..tiles {
                        sums[g][tile] = s.dot_int16(sums[g][tile], s.words(&packed[first + tile][pair].0), lines[g].0[pair]);
                    }
                }
            }
            for tile in 0..tiles {
                let scale = s.load_bf16(&scales[first + tile]);
                for g in 0..G {
                    let dot = &mut dots[g][first + tile];
                    let before = if step == 0 { s.splat(0.0) } else { load(s, dot) };
                    store(s, s.fma(s.floats(sums[g][tile]), scale, before), dot);
                }
            }
        }
    }
}

/// Adds the packed `values` by their `weights` to the `sums` of `G` queries.
#[inline(always)]
pub(super) fn weigh<S: Simd, const G: usize>(
    s: S,
    weights: &[[Line; SPAN_TILES / 2]],
    values: &[Packed],
    sums: &mut [[Line; 2]],
    ahead: &mut Prefetch<'_>,
) {
    let weights = weights.first_chunk::<G>().expect("each query has its weights");
    let mut step = 0;
    while step < values.len() {
        step += if const { vectors_at_once::<S>(G) == 4 } && values.len() - step >= 2 {
            weigh_steps::<S, G, 2>(s, weights, (values, step), sums, ahead)
        } else {
            weigh_steps::<S, G, 1>(s, weights, (values, step), sums, ahead)
        };
    }
}

/// As [`weigh`] for `N` steps of the values, from step `first` on. Returns `N`.
#[inline(always)]
fn weigh_steps<S: Simd, const G: usize, const N: usize>(
    s: S,
    weights: &[[Line; SPAN_TILES / 2]; G],
    (values, first): (&[Packed], usize),
    sums: &mut [[Line; 2]],
    ahead: &mut Prefetch<'_>,
) -> usize {
    let steps = values[first..].first_chunk::<N>().expect("a value has so many steps");
    let mut own = [[[s.splat(0.0); 2]; N]; G];
    for g in 0..G {
        for n in 0..N {
            let [low, high] = &sums[g * values.len() + first + n];
            own[g][n] = [load(s, low), load(s, high)];
        }
    }

    for two in 0..SPAN_TILES / 2 {
        ahead.advance((G * N).div_ceil(2));
        for pair in 0..LANES {
            let token = two * 2 * LANES + 2 * pair;
            for g in 0..G {
                let weight = s.splat_word(weights[g][two].0[pair]);
                for n in 0..N {
                    for half in 0..2 {
                        own[g][n][half] = s.dot_pairs(own[g][n][half], s.words(&steps[n].as_flattened()[token + half].0), weight);
                    }
                }
            }
        }
    }

    for g in 0..G {
        for n in 0..N {
            let [low, high] = &mut sums[g * values.len() + first + n];
            store(s, own[g][n][0], low);
            store(s, own[g][n][1], high);
        }
    }
    N
}
