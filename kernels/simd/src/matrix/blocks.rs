//! Copies GGUF's 5-bit, K-quant and IQ4 blocks into the panels that [`super::integer`] reads. File layouts are those of `ggml-common.h`.

use millrace_ggml::GgmlType;

use super::Part;
use super::integer::{self, IQ4_XS_SETS, IntegerPanel, K_SETS, K_STEPS, Q6_K_SETS, QUADS};
use crate::buffer::Line;
use crate::lanes::LANES;

const NIBBLES: u32 = 0x0f0f_0f0f;
const LOW_BITS: u32 = 0x0101_0101;

pub(super) fn step_lines(dtype: GgmlType) -> usize {
    match dtype {
        GgmlType::Q4_K | GgmlType::IQ4_NL | GgmlType::IQ4_XS => 4,
        GgmlType::Q5_0 | GgmlType::Q5_1 | GgmlType::Q5_K => 5,
        GgmlType::Q6_K => 6,
        _ => unsupported(dtype),
    }
}

/// Sets of 16 halves that the scales of a panel's block take.
pub(super) fn scale_sets(dtype: GgmlType) -> usize {
    match dtype {
        GgmlType::Q5_0 | GgmlType::IQ4_NL => 1,
        GgmlType::Q5_1 => 2,
        GgmlType::Q4_K | GgmlType::Q5_K => K_SETS,
        GgmlType::Q6_K => Q6_K_SETS,
        GgmlType::IQ4_XS => IQ4_XS_SETS,
        _ => unsupported(dtype),
    }
}

/// Copies a row into `lane` of a panel.
pub(super) fn copy_row(dtype: GgmlType, row: &[u8], lane: usize, lines: &mut [Line], scales: &mut [[u16; LANES]]) {
    let mut steps = lines.chunks_exact_mut(step_lines(dtype));
    let (weights, block_bytes) = dtype.block();
    for (block, sets) in row.chunks_exact(block_bytes).zip(scales.chunks_exact_mut(scale_sets(dtype))) {
        copy_scales(dtype, block, lane, sets);
        for (step, lines) in steps.by_ref().take(weights / super::BLOCK).enumerate() {
            let codes = codes(dtype, block, step);
            match lines.len() {
                4 => copy_codes::<4>(codes, lane, lines),
                5 => copy_codes::<5>(codes, lane, lines),
                _ => copy_codes::<6>(codes, lane, lines),
            }
        }
    }
}

/// The codes of one step of a block, a byte each.
fn codes(dtype: GgmlType, block: &[u8], step: usize) -> [u32; QUADS] {
    let word = |at: usize| u32::from_le_bytes([block[at], block[at + 1], block[at + 2], block[at + 3]]);
    let q5 = |start: usize, quad: usize| {
        // The multiplication moves each of four bits to a byte of its own.
        let fifth = ((word(start) >> (4 * quad) & 15) * 0x0020_4081) & LOW_BITS;
        word(start + 4 + 4 * (quad % 4)) >> (4 * (quad / 4)) & NIBBLES | fifth << 4
    };
    let k_low = |start: usize, quad: usize| word(start + 32 * (step / 2) + 4 * quad) >> (4 * (step % 2)) & NIBBLES;
    let iq4 = |start: usize, quad: usize| word(start + 16 * step + 4 * (quad % 4)) >> (4 * (quad / 4)) & NIBBLES;
    match dtype {
        GgmlType::IQ4_NL => std::array::from_fn(|quad| iq4(2, quad)),
        GgmlType::IQ4_XS => std::array::from_fn(|quad| iq4(8, quad)),
        GgmlType::Q5_0 => std::array::from_fn(|quad| q5(2, quad)),
        GgmlType::Q5_1 => std::array::from_fn(|quad| q5(4, quad)),
        GgmlType::Q4_K => std::array::from_fn(|quad| k_low(16, quad)),
        GgmlType::Q5_K => std::array::from_fn(|quad| k_low(48, quad) | (word(16 + 4 * quad) >> step & LOW_BITS) << 4),
        GgmlType::Q6_K => std::array::from_fn(|quad| {
            let (half, run) = (step / 4, step % 4);
            let low = word(64 * half + 32 * (run % 2) + 4 * quad) >> (4 * (run / 2)) & NIBBLES;
            low | (word(128 + 32 * half + 4 * quad) >> (2 * run) & (3 * LOW_BITS)) << 4
        }),
        _ => unsupported(dtype),
    }
}

fn copy_scales(dtype: GgmlType, block: &[u8], lane: usize, sets: &mut [[u16; LANES]]) {
    let half = |at: usize| u16::from_le_bytes([block[at], block[at + 1]]);
    match dtype {
        GgmlType::Q5_0 | GgmlType::IQ4_NL => sets[0][lane] = half(0),
        GgmlType::IQ4_XS => {
            sets[0][lane] = half(0);
            sets[1][lane] = half(2);
            let lows: &mut [u32] = bytemuck::cast_slice_mut(&mut sets[2..]);
            lows[lane] = u32::from(half(4)) | u32::from(half(6)) << 16;
        }
        GgmlType::Q5_1 => (sets[0][lane], sets[1][lane]) = (half(0), half(2)),
        GgmlType::Q4_K | GgmlType::Q5_K => {
            // Minima are subtracted, so their factor changes its sign.
            (sets[0][lane], sets[1][lane]) = (half(0), half(2) ^ 0x8000);
            let lines: &mut [[u32; LANES]] = bytemuck::cast_slice_mut(&mut sets[2..]);
            for step in 0..K_STEPS {
                let (scale, min) = scale_and_min(&block[4..16], step);
                let nibbles = [scale & 15, min & 15, scale >> 4 | (min >> 4) << 2];
                lines.iter_mut().zip(nibbles).for_each(|(line, nibble)| line[lane] |= u32::from(nibble) << (4 * step));
            }
        }
        GgmlType::Q6_K => {
            sets[0][lane] = half(208);
            let halves: &mut [[u8; LANES]] = bytemuck::cast_slice_mut(&mut sets[1..]);
            halves.iter_mut().zip(&block[192..208]).for_each(|(half, scale)| half[lane] = *scale);
        }
        _ => unsupported(dtype),
    }
}

/// The 32 weights of one row at `(panel, step, lane)`.
pub(super) fn block(dtype: GgmlType, part: &Part, at: (usize, usize, usize), out: &mut [f32]) {
    match dtype {
        GgmlType::Q5_0 => IntegerPanel::<{ integer::Q5_0 }>::dequantise(part, at, out),
        GgmlType::Q5_1 => IntegerPanel::<{ integer::Q5_1 }>::dequantise(part, at, out),
        GgmlType::Q4_K => IntegerPanel::<{ integer::Q4_K }>::dequantise(part, at, out),
        GgmlType::Q5_K => IntegerPanel::<{ integer::Q5_K }>::dequantise(part, at, out),
        GgmlType::Q6_K => IntegerPanel::<{ integer::Q6_K }>::dequantise(part, at, out),
        GgmlType::IQ4_NL => IntegerPanel::<{ integer::IQ4_NL }>::dequantise(part, at, out),
        GgmlType::IQ4_XS => IntegerPanel::<{ integer::IQ4_XS }>::dequantise(part, at, out),
        _ => unsupported(dtype),
    }
}

fn unsupported(dtype: GgmlType) -> ! {
    panic!("{dtype:?} is none of the 5-bit, K-quant and IQ4 types that the kernels multiply")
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
