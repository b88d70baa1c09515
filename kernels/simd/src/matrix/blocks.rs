//! Copies GGUF's 5-bit, K-quant and IQ4 blocks into the panels that [`super::integer`] reads. File layouts are those of `ggml-common.h`.

use super::Part;
use super::integer::{self, IQ4_XS_SETS, IntegerPanel, K_SETS, K_STEPS, Q6_K_SETS, QUADS};
use crate::buffer::Line;
use crate::lanes::LANES;

const NIBBLES: u32 = 0x0f0f_0f0f;
const LOW_BITS: u32 = 0x0101_0101;

/// GGUF block formats beyond those of [`super::Format`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(non_camel_case_types, reason = "the names that the formats have elsewhere")]
#[non_exhaustive]
pub enum BlockFormat {
    /// Blocks of 32: `d (q - 16)`, q of 5 bits.
    Q5_0,
    /// Blocks of 32: `d q + m`, q of 5 bits.
    Q5_1,
    /// Blocks of 256: `d s q - m t`, q of 4 bits, with 6-bit `s` and `t` for each 32.
    Q4_K,
    /// The same with q of 5 bits.
    Q5_K,
    /// Blocks of 256: `d s (q - 32)`, q of 6 bits, with a signed 8-bit `s` for each 16.
    Q6_K,
    /// Blocks of 32: `d v[q]`, q of 4 bits, where `v` is a fixed table of signed bytes.
    IQ4_NL,
    /// Blocks of 256: `d (s - 32) v[q]`, with the same table and a 6-bit `s` for each 32.
    IQ4_XS,
}

impl BlockFormat {
    /// The weights and the bytes of a block, in a file and in memory.
    #[must_use]
    pub const fn block_size(self) -> (usize, usize) {
        match self {
            Self::Q5_0 => (32, 22),
            Self::Q5_1 => (32, 24),
            Self::Q4_K => (256, 144),
            Self::Q5_K => (256, 176),
            Self::Q6_K => (256, 210),
            Self::IQ4_NL => (32, 18),
            Self::IQ4_XS => (256, 136),
        }
    }

    pub(super) const fn step_lines(self) -> usize {
        match self {
            Self::Q4_K | Self::IQ4_NL | Self::IQ4_XS => 4,
            Self::Q5_0 | Self::Q5_1 | Self::Q5_K => 5,
            Self::Q6_K => 6,
        }
    }

    /// Sets of 16 halves that the scales of a panel's block take.
    pub(super) const fn scale_sets(self) -> usize {
        match self {
            Self::Q5_0 | Self::IQ4_NL => 1,
            Self::Q5_1 => 2,
            Self::Q4_K | Self::Q5_K => K_SETS,
            Self::Q6_K => Q6_K_SETS,
            Self::IQ4_XS => IQ4_XS_SETS,
        }
    }

    /// Copies a row into `lane` of a panel.
    pub(super) fn copy_row(self, row: &[u8], lane: usize, lines: &mut [Line], scales: &mut [[u16; LANES]]) {
        let mut steps = lines.chunks_exact_mut(self.step_lines());
        let (weights, block_bytes) = self.block_size();
        for (block, sets) in row.chunks_exact(block_bytes).zip(scales.chunks_exact_mut(self.scale_sets())) {
            self.copy_scales(block, lane, sets);
            for (step, lines) in steps.by_ref().take(weights / super::BLOCK).enumerate() {
                let codes = self.codes(block, step);
                match lines.len() {
                    4 => copy_codes::<4>(codes, lane, lines),
                    5 => copy_codes::<5>(codes, lane, lines),
                    _ => copy_codes::<6>(codes, lane, lines),
                }
            }
        }
    }

    /// The codes of one step of a block, a byte each.
    fn codes(self, block: &[u8], step: usize) -> [u32; QUADS] {
        let word = |at: usize| u32::from_le_bytes([block[at], block[at + 1], block[at + 2], block[at + 3]]);
        let q5 = |start: usize, quad: usize| {
            // The multiplication moves each of four bits to a byte of its own.
            let fifth = ((word(start) >> (4 * quad) & 15) * 0x0020_4081) & LOW_BITS;
            word(start + 4 + 4 * (quad % 4)) >> (4 * (quad / 4)) & NIBBLES | fifth << 4
        };
        let k_low = |start: usize, quad: usize| word(start + 32 * (step / 2) + 4 * quad) >> (4 * (step % 2)) & NIBBLES;
        let iq4 = |start: usize, quad: usize| word(start + 16 * step + 4 * (quad % 4)) >> (4 * (quad / 4)) & NIBBLES;
        match self {
            Self::IQ4_NL => std::array::from_fn(|quad| iq4(2, quad)),
            Self::IQ4_XS => std::array::from_fn(|quad| iq4(8, quad)),
            Self::Q5_0 => std::array::from_fn(|quad| q5(2, quad)),
            Self::Q5_1 => std::array::from_fn(|quad| q5(4, quad)),
            Self::Q4_K => std::array::from_fn(|quad| k_low(16, quad)),
            Self::Q5_K => std::array::from_fn(|quad| k_low(48, quad) | (word(16 + 4 * quad) >> step & LOW_BITS) << 4),
            Self::Q6_K => std::array::from_fn(|quad| {
                let (half, run) = (step / 4, step % 4);
                let low = word(64 * half + 32 * (run % 2) + 4 * quad) >> (4 * (run / 2)) & NIBBLES;
                low | (word(128 + 32 * half + 4 * quad) >> (2 * run) & (3 * LOW_BITS)) << 4
            }),
        }
    }

    fn copy_scales(self, block: &[u8], lane: usize, sets: &mut [[u16; LANES]]) {
        let half = |at: usize| u16::from_le_bytes([block[at], block[at + 1]]);
        match self {
            Self::Q5_0 | Self::IQ4_NL => sets[0][lane] = half(0),
            Self::IQ4_XS => {
                sets[0][lane] = half(0);
                sets[1][lane] = half(2);
                let lows: &mut [u32] = bytemuck::cast_slice_mut(&mut sets[2..]);
                lows[lane] = u32::from(half(4)) | u32::from(half(6)) << 16;
            }
            Self::Q5_1 => (sets[0][lane], sets[1][lane]) = (half(0), half(2)),
            Self::Q4_K | Self::Q5_K => {
                // Minima are subtracted, so their factor changes its sign.
                (sets[0][lane], sets[1][lane]) = (half(0), half(2) ^ 0x8000);
                let lines: &mut [[u32; LANES]] = bytemuck::cast_slice_mut(&mut sets[2..]);
                for step in 0..K_STEPS {
                    let (scale, min) = scale_and_min(&block[4..16], step);
                    let nibbles = [scale & 15, min & 15, scale >> 4 | (min >> 4) << 2];
                    lines.iter_mut().zip(nibbles).for_each(|(line, nibble)| line[lane] |= u32::from(nibble) << (4 * step));
                }
            }
            Self::Q6_K => {
                sets[0][lane] = half(208);
                let halves: &mut [[u8; LANES]] = bytemuck::cast_slice_mut(&mut sets[1..]);
                halves.iter_mut().zip(&block[192..208]).for_each(|(half, scale)| half[lane] = *scale);
            }
        }
    }

    /// The 32 weights of one row at `(panel, step, lane)`.
    pub(super) fn block(self, part: &Part, at: (usize, usize, usize), out: &mut [f32]) {
        match self {
            Self::Q5_0 => IntegerPanel::<{ integer::Q5_0 }>::dequantise(part, at, out),
            Self::Q5_1 => IntegerPanel::<{ integer::Q5_1 }>::dequantise(part, at, out),
            Self::Q4_K => IntegerPanel::<{ integer::Q4_K }>::dequantise(part, at, out),
            Self::Q5_K => IntegerPanel::<{ integer::Q5_K }>::dequantise(part, at, out),
            Self::Q6_K => IntegerPanel::<{ integer::Q6_K }>::dequantise(part, at, out),
            Self::IQ4_NL => IntegerPanel::<{ integer::IQ4_NL }>::dequantise(part, at, out),
            Self::IQ4_XS => IntegerPanel::<{ integer::IQ4_XS }>::dequantise(part, at, out),
        }
    }
}

/// Of the twelve bytes that hold them in a file.
fn scale_and_min(packed: &[u8], step: usize) -> (u8, u8) {
    match step {
        0..4 => (packed[step] & 63, packed[step + 4] & 63),
        _ => (packed[step + 4] & 15 | (packed[step - 4] >> 6) << 4, packed[step + 4] >> 4 | (packed[step] >> 6) << 4),
    }
}

/// Writes a step's codes into `lane` of its `BITS` lines, which are zero there.
fn copy_codes<const BITS: usize>(quads: [u32; QUADS], lane: usize, lines: &mut [Line]) {
    for (quad, codes) in quads.into_iter().enumerate() {
        let (first, [second, third]) = integer::fields(BITS, quad);
        for field in [Some(first), second, third].into_iter().flatten() {
            lines[field.line].0[lane] |= (codes & field.mask) << field.shift;
        }
    }
}
