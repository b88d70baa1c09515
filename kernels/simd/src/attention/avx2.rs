//! The inner loops of decode attention for eight query heads with AVX2.
//!
//! A value of [`Simd`] takes two of AVX2's 16 registers, so the loops of `registers` hold the sums of four heads, and widen each key and
//! value twice for eight. These loops take half of the lanes at a time instead. Every sum has the order that it has there.

#![allow(unsafe_code)]
#![allow(clippy::needless_range_loop, reason = "iterators over heads and registers become calls in the innermost loop")]

use std::arch::x86_64::*;
use std::mem::MaybeUninit;

use super::numbers::Widened;
use super::registers::Values;
use super::row::{LINE_BYTES, SPAN_TILES};
use crate::element::GROUP as INT8_GROUP;
use crate::lanes::{LANES, Simd};
use crate::slab::Place;

/// The lanes of one register.
const HALF: usize = LANES / 2;

/// As `numbers::scores`, for keys of 64 or 128 numbers.
#[inline(always)]
pub(super) fn scores<T: Widened, S: Simd, const G: usize>(s: S, dim: usize, query: &[f32], keys: &[T], ahead: Place) -> [S::V; G] {
    assert!(S::IS_AVX2);
    // SAFETY: `s` proves AVX2 and FMA.
    let stored = unsafe {
        match dim {
            64 => dots::<T, 64, G>(query, keys, ahead),
            128 => dots::<T, 128, G>(query, keys, ahead),
            _ => unreachable!("no loop is compiled for heads of {dim}"),
        }
    };
    let mut scores = [s.splat(0.0); G];
    for g in 0..G {
        scores[g] = s.load(&stored[g]);
    }
    scores
}

/// As [`Values::add_all`], for values of 64 or 128 numbers.
#[inline(always)]
pub(super) fn add_values<T: Widened, S: Simd, const G: usize>(_: S, dim: usize, values: &Values<'_, T, G>, out: &mut [f32]) {
    assert!(S::IS_AVX2);
    // SAFETY: the value of `S` proves AVX2 and FMA.
    unsafe {
        match dim {
            64 => weigh::<T, 64, G>(values, out),
            128 => weigh::<T, 128, G>(values, out),
            _ => unreachable!("no loop is compiled for heads of {dim}"),
        }
    }
}

#[target_feature(enable = "avx2,fma")]
fn dots<T: Widened, const DIM: usize, const G: usize>(query: &[f32], keys: &[T], mut ahead: Place) -> [[f32; LANES]; G] {
    let size = T::len(DIM);
    let last = keys.len() - size;
    let query: &[[f32; DIM]; G] = query.as_chunks().0.first_chunk().expect("each head has a query");

    // For each head and key, the sum of the two halves of its lanes.
    let mut lanes = [[MaybeUninit::<__m256>::uninit(); LANES]; G];
    for token in 0..LANES {
        // A short tile repeats its last key.
        let key = &keys[last.min(token * size)..][..size];
        // The compiler would otherwise load all queries before this loop, and keep them on the stack.
        let query = std::hint::black_box(query);
        for line in 0..size_of_val(key).div_ceil(LINE_BYTES) {
            ahead.behind(line * LINE_BYTES).prefetch();
        }
        ahead = ahead.behind(size_of_val(key));

        let first = half_dots::<T, DIM, G>(query, key, 0);
        for g in 0..G {
            lanes[g][token].write(first[g]);
        }
        let second = half_dots::<T, DIM, G>(query, key, HALF);
        for g in 0..G {
            // SAFETY: it was written just above.
            let sum = unsafe { lanes[g][token].assume_init_mut() };
            *sum = _mm256_add_ps(*sum, second[g]);
        }
    }

    let mut scores = [[0.0; LANES]; G];
    for g in 0..G {
        // SAFETY: the loop above has written every key of every head.
        let [first, last] = unsafe { std::mem::transmute::<[MaybeUninit<__m256>; LANES], [[__m256; HALF]; 2]>(lanes[g]) };
        scores[g] = bytemuck::cast([fold(first), fold(last)]);
    }
    scores
}

/// The products of each query with a key, in the lanes from `first` on.
#[inline]
#[target_feature(enable = "avx2,fma")]
fn half_dots<T: Widened, const DIM: usize, const G: usize>(query: &[[f32; DIM]; G], key: &[T], first: usize) -> [__m256; G] {
    let mut sums = [_mm256_setzero_ps(); G];
    for register in 0..DIM / LANES {
        let at = register * LANES + first;
        let widened = widen::<T, DIM>(key, at);
        for g in 0..G {
            sums[g] = _mm256_fmadd_ps(bytemuck::cast(query[g].as_chunks::<HALF>().0[at / HALF]), widened, sums[g]);
        }
    }
    sums
}

/// The sum of each register, in the order of AVX2's [`Simd::fold`]. Shuffles and an addition are faster than `vhaddps` on Zen.
#[inline]
#[target_feature(enable = "avx2")]
fn fold(x: [__m256; HALF]) -> __m256 {
    let first = neighbours(neighbours(x[0], x[1]), neighbours(x[2], x[3]));
    let last = neighbours(neighbours(x[4], x[5]), neighbours(x[6], x[7]));
    _mm256_add_ps(_mm256_permute2f128_ps::<0x21>(first, last), _mm256_blend_ps::<0xf0>(first, last))
}

#[inline]
#[target_feature(enable = "avx2")]
fn neighbours(a: __m256, b: __m256) -> __m256 {
    _mm256_add_ps(_mm256_shuffle_ps::<0b10_00_10_00>(a, b), _mm256_shuffle_ps::<0b11_01_11_01>(a, b))
}

#[target_feature(enable = "avx2,fma")]
fn weigh<T: Widened, const DIM: usize, const G: usize>(values: &Values<'_, T, G>, out: &mut [f32]) {
    let Values { weights, shrink, tiles, ahead } = *values;
    let size = T::len(DIM);
    let out: &mut [[f32; DIM]; G] = out.as_chunks_mut().0.first_chunk_mut().expect("each head has its sums");
    // Each register of the sums prefetches an equal piece of a tile.
    let piece_bytes = const { LANES * T::REGISTER_BYTES / 2 };

    for register in 0..DIM / HALF {
        let mut sums = [_mm256_setzero_ps(); G];
        for g in 0..G {
            sums[g] = _mm256_mul_ps(bytemuck::cast(out[g].as_chunks::<HALF>().0[register]), _mm256_set1_ps(shrink[g]));
        }
        for tile in 0..tiles.len().min(SPAN_TILES) {
            for line in 0..piece_bytes.div_ceil(LINE_BYTES) {
                ahead[tile].behind(register * piece_bytes + line * LINE_BYTES).prefetch();
            }
            // The same call twice: the compiler unrolls the first, whose length it knows.
            // SAFETY: this function has AVX2 and FMA.
            sums = unsafe {
                match tiles[tile][1].get(..LANES * size) {
                    Some(whole) => add_tile::<T, DIM, G>(sums, (weights, tile), whole, register),
                    None => add_tile::<T, DIM, G>(sums, (weights, tile), tiles[tile][1], register),
                }
            };
        }
        for g in 0..G {
            out[g].as_chunks_mut::<HALF>().0[register] = bytemuck::cast(sums[g]);
        }
    }
}

/// `sums`, and one register of each of a tile's `values` by its weight.
///
/// # Safety
/// The caller must have AVX2 and FMA. A function with `target_feature` cannot be `inline(always)`.
#[inline(always)]
unsafe fn add_tile<T: Widened, const DIM: usize, const G: usize>(
    mut sums: [__m256; G],
    (weights, tile): (&[[[f32; LANES]; SPAN_TILES]; G], usize),
    values: &[T],
    register: usize,
) -> [__m256; G] {
    let size = T::len(DIM);
    for token in 0..LANES.min(values.len() / size) {
        // SAFETY: the caller has AVX2 and FMA.
        unsafe {
            let widened = widen::<T, DIM>(&values[token * size..][..size], register * HALF);
            for g in 0..G {
                sums[g] = _mm256_fmadd_ps(_mm256_set1_ps(weights[g][tile][token]), widened, sums[g]);
            }
        }
    }
    sums
}

/// Eight numbers of a vector, from `at` on, as [`Widened::register`] gives them. The size of `T` tells its three types apart.
#[inline]
#[target_feature(enable = "avx2")]
fn widen<T: Widened, const DIM: usize>(vector: &[T], at: usize) -> __m256 {
    let from = vector[at..at + HALF].as_ptr();
    // SAFETY: eight numbers of the type's size are read from a slice of eight.
    unsafe {
        match size_of::<T>() {
            4 => _mm256_loadu_ps(from.cast()),
            2 => {
                let places =
                    _mm256_setr_epi16(-1, 0x100, -1, 0x302, -1, 0x504, -1, 0x706, -1, 0x908, -1, 0xb0a, -1, 0xd0c, -1, 0xf0e);
                _mm256_castsi256_ps(_mm256_shuffle_epi8(_mm256_broadcastsi128_si256(_mm_loadu_si128(from.cast())), places))
            }
            _ => {
                // A scale in both halves of each word is one load, and a shift then widens it.
                let scale = bytemuck::cast_slice::<T, u8>(vector)[DIM..].as_chunks().0[at / INT8_GROUP];
                let scale = _mm256_castsi256_ps(_mm256_slli_epi32::<16>(_mm256_set1_epi16(i16::from_le_bytes(scale))));
                _mm256_mul_ps(_mm256_cvtepi32_ps(_mm256_cvtepi8_epi32(_mm_loadl_epi64(from.cast()))), scale)
            }
        }
    }
}
