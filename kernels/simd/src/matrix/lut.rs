//! LUT4: 4-bit codes into a table of the matrix's own. GGUF's types of 1 to 3 bits are repacked into it without rounding, so that one
//! kernel serves them all.
//!
//! A weight is `factor * scale * table[code] + min_factor * min`. A block has 256 weights in 168 bytes: the two factors in f32, a
//! signed byte of scale for each 16 weights, the same of minimum, then 16 bytes for each 32 codes, laid out as in Q4_0.

use super::integer::K_STEPS;
use crate::buffer::Line;
use crate::lanes::{LANES, Simd};

pub(super) const BLOCK_WEIGHTS: usize = 256;
pub(super) const BLOCK_BYTES: usize = 168;
pub(super) const STEP_LINES: usize = 4;
/// Sets of 16 halves for a block of a panel. Scales, and then minima, each have a line of factors and a set for each step.
pub(super) const SETS: usize = 2 * FACTOR_SETS;
const FACTOR_SETS: usize = 2 + K_STEPS;
/// The byte that stands for zero. No byte is then above 127, so that two products with int8 activations fit 16 bits.
pub(super) const ZERO: i32 = 64;

/// What all rows of a part share.
pub(crate) struct Lut {
    /// The table, plus [`ZERO`].
    pub(super) bytes: [u8; 16],
    /// Only Q2_K has minima, and the kernel skips them for the other types.
    pub(super) has_mins: bool,
}

impl Lut {
    pub(super) fn new(table: [i8; 16], blocks: &[u8]) -> Self {
        assert!(table.iter().all(|value| (-ZERO..ZERO).contains(&i32::from(*value))), "a table's values have seven bits");
        let has_mins = blocks.as_chunks::<BLOCK_BYTES>().0.iter().any(|block| block[24..40] != [0; 16]);
        Self { bytes: table.map(|value| (i32::from(value) + ZERO) as u8), has_mins }
    }
}

/// Copies a row into `lane` of a panel.
pub(super) fn copy_row(row: &[u8], lane: usize, lines: &mut [Line], sets: &mut [[u16; LANES]]) {
    let places = lines.as_chunks_mut::<{ K_STEPS * STEP_LINES }>().0.iter_mut().zip(sets.as_chunks_mut::<SETS>().0);
    for (block, (lines, sets)) in row.as_chunks::<BLOCK_BYTES>().0.iter().zip(places) {
        let words = block.as_chunks::<4>().0;
        for (line, word) in lines.iter_mut().zip(&words[10..]) {
            line.0[lane] = u32::from_le_bytes(*word);
        }

        for (index, sets) in sets.as_chunks_mut::<FACTOR_SETS>().0.iter_mut().enumerate() {
            let (factors, halves) = sets.split_at_mut(2);
            bytemuck::cast_slice_mut::<_, u32>(factors)[lane] = u32::from_le_bytes(words[index]);
            let halves: &mut [[u8; LANES]] = bytemuck::cast_slice_mut(halves);
            for (half, byte) in halves.iter_mut().zip(&block[8 + 16 * index..]) {
                half[lane] = *byte;
            }
        }
    }
}

/// The scale of each half of a step. `sets` are a panel's.
#[inline(always)]
pub(super) fn scales<S: Simd>(s: S, sets: &[[u16; LANES]], step: usize) -> [S::V; 2] {
    halves(s, &sets.as_chunks().0[2 * (step / K_STEPS)], step)
}

/// The minimum of each half of a step.
#[inline(always)]
pub(super) fn mins<S: Simd>(s: S, sets: &[[u16; LANES]], step: usize) -> [S::V; 2] {
    halves(s, &sets.as_chunks().0[2 * (step / K_STEPS) + 1], step)
}

#[inline(always)]
fn halves<S: Simd>(s: S, sets: &[[u16; LANES]; FACTOR_SETS], step: usize) -> [S::V; 2] {
    let factors: &[[f32; LANES]; FACTOR_SETS / 2] = bytemuck::cast_ref(sets);
    let bytes: &[[u8; LANES]; 2] = bytemuck::cast_ref(&sets[2 + step % K_STEPS]);
    let factor = s.load(&factors[0]);
    [s.mul(factor, s.load_bytes(&bytes[0])), s.mul(factor, s.load_bytes(&bytes[1]))]
}
