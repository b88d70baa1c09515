//! Decodes GGUF's types of 1 to 3 bits into one form, and repacks that form as LUT4.
//!
//! In each of them a weight is a small integer times a scale for 16 weights, and no type has more than 16 such integers. The IQ types
//! look up four or eight integers at a time in a lattice, which no formula gives: those tables come from `ferrox-quant`.

use ferrox_quant::iq_tables::{IQ1S_GRID, IQ2S_GRID, IQ2XS_GRID, IQ2XXS_GRID, IQ3S_GRID, IQ3XXS_GRID};
use millrace_ggml::{GgmlType, K_BLOCK};

use super::half_at;

/// Bytes of a block in LUT4.
pub(super) const LUT4_BYTES: usize = 168;
/// Weights that share a scale.
const GROUP: usize = 16;

/// A decoded block. A weight is `factor * scale * value + min_factor * min`, and both products are exact in f32.
pub(super) struct Block {
    factor: f32,
    min_factor: f32,
    scales: [i8; K_BLOCK / GROUP],
    mins: [i8; K_BLOCK / GROUP],
    /// In runs of eight.
    values: [[i8; 8]; K_BLOCK / 8],
}

/// Every value that a [`Block`] of `dtype` can have, padded with zeros.
pub(super) fn table(dtype: GgmlType) -> [i8; 16] {
    let sizes: &[i8] = match dtype {
        GgmlType::Q2_K | GgmlType::Q3_K => &[1, 2, 3, 4],
        GgmlType::IQ1_S | GgmlType::IQ1_M => &[1, 7, 9],
        GgmlType::IQ2_XXS | GgmlType::IQ2_XS | GgmlType::IQ2_S => &[8, 25, 43],
        GgmlType::IQ3_XXS => &[4, 12, 20, 28, 36, 44, 52, 62],
        GgmlType::IQ3_S => &[1, 3, 5, 7, 9, 11, 13, 15],
        _ => unreachable!("{dtype:?} is no type of 1 to 3 bits"),
    };
    std::array::from_fn(|code| sizes.get(code / 2).map_or(0, |size| if code % 2 == 0 { *size } else { -size }))
}

/// Whole blocks as LUT4 with [`table`].
pub(super) fn repack(dtype: GgmlType, bytes: &[u8]) -> Vec<u8> {
    let mut code_of = [0; 256];
    for (code, value) in (0u8..).zip(table(dtype)) {
        code_of[usize::from(value as u8)] = code;
    }
    let code = |value: i8| code_of[usize::from(value as u8)];

    let (_, block_bytes) = dtype.block();
    let mut out = Vec::with_capacity(bytes.len() / block_bytes * LUT4_BYTES);
    for block in bytes.chunks_exact(block_bytes).map(|block| decode(dtype, block)) {
        out.extend(block.factor.to_le_bytes());
        out.extend(block.min_factor.to_le_bytes());
        out.extend(block.scales.map(i8::cast_unsigned));
        out.extend(block.mins.map(i8::cast_unsigned));
        for run in block.values.as_flattened().as_chunks::<32>().0 {
            out.extend(std::array::from_fn::<u8, 16, _>(|index| code(run[index]) | code(run[index + 16]) << 4));
        }
    }
    out
}

pub(super) fn decode(dtype: GgmlType, bytes: &[u8]) -> Block {
    match dtype {
        GgmlType::Q2_K => q2_k(bytes),
        GgmlType::Q3_K => q3_k(bytes),
        GgmlType::IQ1_S => iq1_s(bytes),
        GgmlType::IQ1_M => iq1_m(bytes),
        GgmlType::IQ2_XXS => iq2_xxs(bytes),
        GgmlType::IQ2_XS => iq2_xs(bytes),
        GgmlType::IQ2_S => iq2_s(bytes),
        GgmlType::IQ3_XXS => iq3_xxs(bytes),
        GgmlType::IQ3_S => iq3_s(bytes),
        _ => unreachable!("{dtype:?} is no type of 1 to 3 bits"),
    }
}

impl Block {
    /// A block without minima. `scale` gives that of a group, and `run` the values of a run of eight.
    fn new(factor: f32, scale: impl Fn(usize) -> i8, run: impl Fn(usize) -> [i8; 8]) -> Self {
        let scales = std::array::from_fn(scale);
        Self { factor, min_factor: 0.0, scales, mins: [0; K_BLOCK / GROUP], values: std::array::from_fn(run) }
    }

    /// Writes its weights.
    pub(super) fn dequantize(&self, out: &mut [f32]) {
        let groups = self.values.as_flattened().as_chunks::<GROUP>().0.iter().zip(out.as_chunks_mut::<GROUP>().0);
        for (group, (values, out)) in groups.enumerate() {
            let scale = self.factor * f32::from(self.scales[group]);
            let min = self.min_factor * f32::from(self.mins[group]);
            for (value, out) in values.iter().zip(out) {
                *out = scale * f32::from(*value) + min;
            }
        }
    }
}

/// 16 bytes with a scale and a minimum each, 64 of codes, and the two factors.
fn q2_k(bytes: &[u8]) -> Block {
    let run = |run| two_bits(&bytes[16..80], run).map(u8::cast_signed);
    let mut block = Block::new(half_at(bytes, 80), |group| (bytes[group] & 15) as i8, run);
    block.min_factor = -half_at(bytes, 82);
    block.mins = std::array::from_fn(|group| (bytes[group] >> 4) as i8);
    block
}

/// 32 bytes of third bits, 64 of the lower two, 12 of six-bit scales, and the factor.
fn q3_k(bytes: &[u8]) -> Block {
    let scale = |group: usize| {
        let low = bytes[96 + group % 8] >> (4 * (group / 8)) & 15;
        let high = bytes[104 + group % 4] >> (2 * (group / 4)) & 3;
        (low | high << 4) as i8 - 32
    };
    let run = |run: usize| {
        let low = two_bits(&bytes[32..96], run);
        let third = &bytes[8 * (run % 4)..][..8];
        std::array::from_fn(|index| (low[index] | (third[index] >> (run / 4) & 1) << 2) as i8 - 4)
    };
    Block::new(half_at(bytes, 108), scale, run)
}

/// The factor, 32 bytes of indices, and a word for each 32 weights: the indices' high bits, the scale, and the sign of the offset.
fn iq1_s(bytes: &[u8]) -> Block {
    let word = |run: usize| u16_at(bytes, 34 + 2 * (run / 4));
    let run = |run: usize| {
        let high = word(run) >> (3 * (run % 4)) & 7;
        ternary(usize::from(bytes[2 + run]) | high << 8, word(run) & 0x8000 != 0)
    };
    Block::new(half_at(bytes, 0) / 8.0, |group| odd(word(2 * group) >> 12 & 7), run)
}

/// 32 bytes of indices, a nibble for each with its high bits and the sign of its offset, and four words of scales. The top nibbles of
/// those words are the factor.
fn iq1_m(bytes: &[u8]) -> Block {
    let word = |index: usize| u16_at(bytes, 48 + 2 * index);
    let factor: usize = (0..4).map(|index| word(index) >> 12 << (4 * index)).sum();
    let run = |run: usize| {
        let high = nibble(&bytes[32..48], run);
        ternary(usize::from(bytes[run]) | (high & 7) << 8, high & 8 != 0)
    };
    let factor = half::f16::from_bits(factor as u16).to_f32();
    Block::new(factor / 8.0, |group| odd(word(group / 4) >> (3 * (group % 4)) & 7), run)
}

/// The factor, then for each 32 weights four indices, and a word with their signs and the scale.
fn iq2_xxs(bytes: &[u8]) -> Block {
    let word = |run: usize| u32_at(bytes, 6 + 8 * (run / 4));
    let run = |run: usize| {
        let index = bytes[2 + 8 * (run / 4) + run % 4];
        signed(IQ2XXS_GRID[usize::from(index)], with_parity(word(run) >> (7 * (run % 4))))
    };
    Block::new(half_at(bytes, 0) / 8.0, |group| odd(word(2 * group) >> 28), run)
}

/// The factor, 32 words with an index and its signs, and 16 nibbles of scales.
fn iq2_xs(bytes: &[u8]) -> Block {
    let run = |run: usize| {
        let word = u16_at(bytes, 2 + 2 * run);
        signed(IQ2XS_GRID[word & 511], with_parity(word >> 9))
    };
    Block::new(half_at(bytes, 0) / 8.0, |group| odd(nibble(&bytes[66..], group)), run)
}

/// The factor, 32 bytes of indices, 32 of signs, 8 of the indices' high bits, and 16 nibbles of scales.
fn iq2_s(bytes: &[u8]) -> Block {
    let run = |run: usize| {
        let high = usize::from(bytes[66 + run / 4] >> (2 * (run % 4)) & 3);
        signed(IQ2S_GRID[usize::from(bytes[2 + run]) | high << 8], bytes[34 + run])
    };
    Block::new(half_at(bytes, 0) / 8.0, |group| odd(nibble(&bytes[74..], group)), run)
}

/// The factor, 64 indices of four weights each, and a word for each 32 weights with their signs and the scale.
fn iq3_xxs(bytes: &[u8]) -> Block {
    let word = |run: usize| u32_at(bytes, 66 + 4 * (run / 4));
    let four = |quad: usize| u64::from(IQ3XXS_GRID[usize::from(bytes[2 + quad])]);
    let run = |run: usize| signed(four(2 * run) | four(2 * run + 1) << 32, with_parity(word(run) >> (7 * (run % 4))));
    Block::new(half_at(bytes, 0) / 4.0, |group| odd(word(2 * group) >> 28), run)
}

/// The factor, 64 indices of four weights each, 8 bytes of their ninth bits, 32 of signs, and 8 nibbles of scales.
fn iq3_s(bytes: &[u8]) -> Block {
    let four = |quad: usize| {
        let ninth = usize::from(bytes[66 + quad / 8] >> (quad % 8) & 1);
        u64::from(IQ3S_GRID[usize::from(bytes[2 + quad]) | ninth << 8])
    };
    let run = |run: usize| signed(four(2 * run) | four(2 * run + 1) << 32, bytes[74 + run]);
    Block::new(half_at(bytes, 0), |group| odd(nibble(&bytes[106..], group / 2)), run)
}

/// The two-bit codes of a run of eight. Each 32 bytes have 128 weights, the first 32 in their lowest bits.
fn two_bits(codes: &[u8], run: usize) -> [u8; 8] {
    let bytes = &codes[32 * (run / 16) + 8 * (run % 4)..][..8];
    std::array::from_fn(|index| bytes[index] >> (2 * (run / 4 % 4)) & 3)
}

/// Eight times a point of IQ1's lattice, whose coordinates are -1, 0 or 1 and are offset by an eighth.
fn ternary(index: usize, is_lowered: bool) -> [i8; 8] {
    let offset = if is_lowered { -1 } else { 1 };
    IQ1S_GRID[index].to_le_bytes().map(|coordinate| 8 * coordinate as i8 + offset)
}

/// The eight bytes of `sizes`, each negated where its bit of `signs` is set.
fn signed(sizes: u64, signs: u8) -> [i8; 8] {
    let sizes = sizes.to_le_bytes();
    std::array::from_fn(|index| sizes[index] as i8 * (1 - 2 * (signs >> index & 1) as i8))
}

/// The lowest seven bits are signs, and the eighth sign makes the number of negative weights even.
fn with_parity(bits: usize) -> u8 {
    let seven = (bits & 127) as u8;
    seven | (seven.count_ones() as u8 & 1) << 7
}

/// The scale that an IQ type stores as `code`.
fn odd(code: usize) -> i8 {
    2 * code as i8 + 1
}

fn nibble(bytes: &[u8], index: usize) -> usize {
    usize::from(bytes[index / 2] >> (4 * (index % 2)) & 15)
}

fn u16_at(bytes: &[u8], at: usize) -> usize {
    usize::from(u16::from_le_bytes([bytes[at], bytes[at + 1]]))
}

fn u32_at(bytes: &[u8], at: usize) -> usize {
    u16_at(bytes, at) | u16_at(bytes, at + 2) << 16
}
