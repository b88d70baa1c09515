//! Copies the keys or values of one span of one KV head into the order in which they are multiplied, in pairs of 16-bit numbers.

use super::ZEROES;
use crate::attention::DecodeShape;
use crate::attention::prefetch::Prefetch;
use crate::attention::row::SPAN_TILES;
use crate::buffer::Line;
use crate::element::{Element, GROUP};
use crate::lanes::{LANES, ROUND, Simd};

/// The elements of a vector that one line holds.
pub(super) const STEP: usize = 2 * LANES;
const _: () = assert!(STEP == GROUP, "a step of an 8-bit vector has one scale");

/// One step of all keys or values of a span, by tile. The tokens that a tile lacks count as zeroes.
pub(super) type Packed = [[Line; LANES]; SPAN_TILES];

/// The bfloat16 scales of one step of a span's 8-bit keys, by tile.
pub(super) type Scales = [[u16; LANES]; SPAN_TILES];

/// The values that are dequantised between two prefetches.
const PACED_TOKENS: usize = 4;

/// The time that packing a span takes, in units of one query's products with one step. It paces the prefetches.
pub(super) const fn cost(shape: &DecodeShape) -> usize {
    let dequantizing = if matches!(shape.element, Element::Int8) { LANES / PACED_TOKENS } else { 0 };
    SPAN_TILES * (shape.head_dim + shape.value_dim() * (1 + dequantizing)) / STEP
}

/// Rounds a query to the type of the packed keys. Returns what a 1 then stands for.
#[inline(always)]
pub(super) fn query<S: Simd>(s: S, shape: &DecodeShape, query: &[f32], lines: &mut [Line]) -> f32 {
    if shape.element == Element::Bf16 {
        for ([first, second], line) in query.as_chunks::<LANES>().0.as_chunks().0.iter().zip(lines) {
            s.store_words(s.narrow(s.load(first), s.load(second)), &mut line.0);
        }
        return 1.0;
    }

    // Magnitudes are compared by their bits, so that a NaN is the largest and reaches the scores.
    let largest = query.iter().fold(0, |largest, number| number.abs().to_bits().max(largest));
    let scale = f32::from_bits(largest) / f32::from(i16::MAX);
    let inverse = if scale >= f32::MIN_POSITIVE { 1.0 / scale } else { 0.0 };
    for (half, number) in bytemuck::cast_slice_mut::<Line, u16>(lines).iter_mut().zip(query) {
        *half = (number * inverse + ROUND).to_bits() as u16;
    }
    scale
}

/// Packs the keys, so that a line has one pair of elements of 16 tokens. 8-bit keys become int16, and fill `scales`.
#[inline(always)]
pub(super) fn keys<S: Simd>(
    s: S,
    shape: &DecodeShape,
    tiles: &[[&[u8]; 2]; SPAN_TILES],
    (packed, scales): (&mut [Packed], &mut [Scales]),
    ahead: &mut Prefetch<'_>,
) {
    for (tile, [keys, _]) in tiles.iter().enumerate() {
        widen(shape, keys, (packed, scales), tile);
        for (step, packed) in packed.iter_mut().enumerate() {
            let lines = by_token(shape, (keys, step), &packed[tile], ahead);
            s.transpose(&lines, &mut packed[tile]);
        }
    }
}

/// Packs the values, so that two lines have the elements of two consecutive tokens, interleaved.
#[inline(always)]
pub(super) fn values<S: Simd>(
    s: S,
    shape: &DecodeShape,
    tiles: &[[&[u8]; 2]; SPAN_TILES],
    packed: &mut [Packed],
    ahead: &mut Prefetch<'_>,
) {
    for (tile, [_, values]) in tiles.iter().enumerate() {
        dequantize(s, shape, values, (packed, tile), ahead);
        for (step, packed) in packed.iter_mut().enumerate() {
            let lines = by_token(shape, (values, step), &packed[tile], ahead);
            for token in (0..LANES).step_by(2) {
                let [low, high] = s.interleave(s.words(&lines[token].0), s.words(&lines[token + 1].0));
                s.store_words(low, &mut packed[tile][token].0);
                s.store_words(high, &mut packed[tile][token + 1].0);
            }
        }
    }
}

/// If a tile's `keys` have 8 bits, writes them to `packed` in int16, a line for each token.
#[inline(always)]
fn widen(shape: &DecodeShape, keys: &[u8], (packed, scales): (&mut [Packed], &mut [Scales]), tile: usize) {
    if shape.element != Element::Int8 {
        return;
    }

    let mut rest = keys;
    for token in 0..LANES {
        let Some(key) = rest.split_off(..shape.vector_bytes()) else {
            // Any 16 bits are a finite int16, so a scale of zero hides what the lines hold.
            for scales in scales.iter_mut() {
                scales[tile][token] = 0;
            }
            continue;
        };
        let (bytes, stored_scales) = key.split_at(shape.head_dim);
        let groups = bytes.as_chunks::<STEP>().0.iter().zip(stored_scales.as_chunks().0);
        for ((packed, scales), (bytes, scale)) in packed.iter_mut().zip(scales.iter_mut()).zip(groups) {
            let mut halves = [0; STEP];
            for i in 0..STEP {
                halves[i] = i16::from(bytes[i] as i8);
            }
            packed[tile][token] = bytemuck::cast(halves);
            scales[tile][token] = u16::from_le_bytes(*scale);
        }
    }
}

/// If a tile's `vectors` have 8 bits, writes them to `packed` in bfloat16, a line for each token.
#[inline(always)]
fn dequantize<S: Simd>(
    s: S,
    shape: &DecodeShape,
    vectors: &[u8],
    (packed, tile): (&mut [Packed], usize),
    ahead: &mut Prefetch<'_>,
) {
    if shape.element != Element::Int8 {
        return;
    }

    let mut rest = vectors;
    for token in 0..LANES {
        if token % PACED_TOKENS == 0 {
            ahead.advance(packed.len());
        }
        let Some(vector) = rest.split_off(..shape.vector_bytes()) else {
            for packed in packed.iter_mut() {
                packed[tile][token] = ZEROES;
            }
            continue;
        };
        let (bytes, scales) = vector.split_at(shape.head_dim);
        let groups = bytes.as_chunks::<LANES>().0.as_chunks::<2>().0.iter().zip(scales.as_chunks::<2>().0);
        for (packed, ([first, second], scale)) in packed.iter_mut().zip(groups) {
            // A scale in both halves of each word is one load.
            let scale = s.high_halves(s.splat_word(u32::from(u16::from_le_bytes(*scale)) * 0x1_0001));
            let rounded = s.narrow(s.mul(s.load_bytes(first), scale), s.mul(s.load_bytes(second), scale));
            s.store_words(rounded, &mut packed[tile][token].0);
        }
    }
}

/// One step of each of a tile's `vectors`. Those of 8 bits have been `converted` already.
#[inline(always)]
fn by_token(
    shape: &DecodeShape,
    (vectors, step): (&[u8], usize),
    converted: &[Line; LANES],
    ahead: &mut Prefetch<'_>,
) -> [Line; LANES] {
    ahead.advance(1);
    if shape.element == Element::Int8 {
        return *converted;
    }

    let mut lines = [ZEROES; LANES];
    let stored = vectors.as_chunks::<{ size_of::<Line>() }>().0;
    for token in 0..LANES {
        if let Some(bytes) = stored.get(token * (shape.head_dim / STEP) + step) {
            lines[token] = Line(bytemuck::cast(*bytes));
        }
    }
    lines
}
