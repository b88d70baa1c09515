//! What cells hold, as decode attention reads it: scores of a tile of keys, weighted sums of values.

use bytemuck::Pod;

use super::DecodeShape;
use super::registers::{USUAL_DIM, Values, dots, has_usual_loops, vectors_at_once};
use super::row::{SPAN_TILES, Tile};
use crate::element::{Element, GROUP as INT8_GROUP, int8_scale};
use crate::lanes::{LANES, Simd};
use crate::slab::Place;

/// Numbers that are widened to f32 as they are read; nothing is rounded.
pub(super) trait Widened: Pod {
    /// How many numbers of a cell a vector of `dim` takes.
    fn len(dim: usize) -> usize {
        dim
    }
    /// The bytes of a cell that one register's numbers take.
    const REGISTER_BYTES: usize = LANES * size_of::<Self>();
    /// The numbers `stored`, which are those from `LANES * c` on of a vector, in registers.
    fn register<S: Simd>(s: S, stored: &[Self; LANES], vector: &[Self], dim: usize, c: usize) -> S::V;
    /// Numbers `LANES * c` and on of a vector, in registers.
    #[inline(always)]
    fn lanes<S: Simd>(s: S, vector: &[Self], dim: usize, c: usize) -> S::V {
        Self::register(s, &vector.as_chunks().0[c], vector, dim, c)
    }
    /// Number `at` of a vector.
    fn widen(vector: &[Self], dim: usize, at: usize) -> f32;
}

impl Widened for f32 {
    #[inline(always)]
    fn register<S: Simd>(s: S, stored: &[Self; LANES], _vector: &[Self], _dim: usize, _c: usize) -> S::V {
        s.load(stored)
    }

    #[inline(always)]
    fn widen(vector: &[Self], _dim: usize, at: usize) -> f32 {
        vector[at]
    }
}

/// The bits of a bfloat16.
impl Widened for u16 {
    #[inline(always)]
    fn register<S: Simd>(s: S, stored: &[Self; LANES], _vector: &[Self], _dim: usize, _c: usize) -> S::V {
        s.load_bf16(stored)
    }

    #[inline(always)]
    fn widen(vector: &[Self], _dim: usize, at: usize) -> f32 {
        f32::from_bits(u32::from(vector[at]) << 16)
    }
}

/// Signed bytes, then their scales.
impl Widened for u8 {
    const REGISTER_BYTES: usize = LANES + 1;

    #[inline(always)]
    fn len(dim: usize) -> usize {
        Element::Int8.vector_bytes(dim)
    }

    #[inline(always)]
    fn register<S: Simd>(s: S, stored: &[Self; LANES], vector: &[Self], dim: usize, c: usize) -> S::V {
        s.mul(s.load_bytes(stored), s.splat(int8_scale(vector, dim, c * LANES / INT8_GROUP)))
    }

    #[inline(always)]
    fn widen(vector: &[Self], dim: usize, at: usize) -> f32 {
        f32::from(vector[at] as i8) * int8_scale(vector, dim, at / INT8_GROUP)
    }
}

/// `q . k` for each of `G` heads and each token of a tile; anything for the tokens that a short tile lacks. With each line that is read the one at
/// the same place of `ahead` is prefetched.
#[inline(always)]
pub(super) fn scores<T: Widened, S: Simd, const G: usize>(s: S, dim: usize, query: &[f32], keys: &[T], ahead: Place) -> [S::V; G] {
    #[cfg(target_arch = "x86_64")]
    if const { S::IS_AVX2 && G == super::row::WIDE_GROUP } {
        return super::avx2::scores::<T, S, G>(s, dim, query, keys, ahead);
    }
    let folded = match const { vectors_at_once::<S>(G) } {
        4 if const { has_usual_loops::<S>(G) } && dim == USUAL_DIM => dots::<T, S, G, 4>(s, USUAL_DIM, query, keys, ahead),
        2 if const { has_usual_loops::<S>(G) } && dim == USUAL_DIM => dots::<T, S, G, 2>(s, USUAL_DIM, query, keys, ahead),
        1 if const { has_usual_loops::<S>(G) } && dim == USUAL_DIM => dots::<T, S, G, 1>(s, USUAL_DIM, query, keys, ahead),
        4 => dots::<T, S, G, 4>(s, dim, query, keys, ahead),
        2 => dots::<T, S, G, 2>(s, dim, query, keys, ahead),
        _ => dots::<T, S, G, 1>(s, dim, query, keys, ahead),
    };
    let mut scores = [s.splat(0.0); G];
    for g in 0..G {
        scores[g] = s.join(folded[g][0], folded[g][1]);
        if !dim.is_multiple_of(LANES) {
            scores[g] = s.add(scores[g], rest(s, &query[g * dim..][..dim], keys));
        }
    }
    scores
}

/// `out = out * shrink + sum over tokens of weight * v`, for each head. With each line of a tile the one at the same place of its `ahead` is
/// prefetched.
#[inline(always)]
pub(super) fn weigh<T: Widened, S: Simd, const G: usize>(
    s: S,
    shape: &DecodeShape,
    weights: &[[S::V; SPAN_TILES]; G],
    shrink: &[f32; LANES],
    tiles: &[Tile<'_, T>],
    ahead: [Place; SPAN_TILES],
    out: &mut [f32],
) {
    let (dim, value_dim, size) = (shape.head_dim, shape.value_dim(), T::len(shape.head_dim));
    let mut stored = [[[0.0; LANES]; SPAN_TILES]; G];
    for g in 0..G {
        for at in 0..SPAN_TILES {
            s.store(weights[g][at], &mut stored[g][at]);
        }
    }
    let values = Values { weights: &stored, shrink, tiles, ahead };
    #[cfg(target_arch = "x86_64")]
    if const { S::IS_AVX2 && G == super::row::WIDE_GROUP } {
        return super::avx2::add_values(s, dim, &values, out);
    }
    if const { has_usual_loops::<S>(G) } && (dim, value_dim) == (USUAL_DIM, USUAL_DIM) {
        return values.add_all(s, (USUAL_DIM, USUAL_DIM), out);
    }
    values.add_all(s, (dim, value_dim), out);
    for g in 0..G {
        for c in value_dim - value_dim % LANES..value_dim {
            let mut sum = out[g * value_dim + c] * shrink[g];
            for (tile, weights) in tiles.iter().zip(&stored[g]) {
                let products = tile[1].chunks_exact(size).zip(weights);
                sum = products.fold(sum, |sum, (value, weight)| sum + weight * T::widen(value, dim, c));
            }
            out[g * value_dim + c] = sum;
        }
    }
}

/// What the elements of a head beyond whole registers add to the scores.
#[inline(always)]
fn rest<T: Widened, S: Simd>(s: S, query: &[f32], keys: &[T]) -> S::V {
    let (dim, whole) = (query.len(), query.len() / LANES * LANES);
    let mut sums = [0.0; LANES];
    for (sum, key) in sums.iter_mut().zip(keys.chunks_exact(T::len(dim))) {
        *sum = query[whole..].iter().zip(whole..).fold(0.0, |sum, (q, at)| sum + q * T::widen(key, dim, at));
    }
    s.load(&sums)
}
