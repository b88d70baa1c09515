//! The tensor types of GGUF files, and the size of each one's blocks. The reader of models and the kernels share them, and neither
//! depends on the other.
//!
//! The numbers of a block share scales, and a row is a whole number of blocks. The layouts are those of ggml's `ggml-common.h`.
#![no_std]

/// Numbers in a block of the types that have one scale for each block.
pub const QUANT_BLOCK: usize = 32;
/// Numbers in a super-block, whose runs have scales of their own.
pub const K_BLOCK: usize = 256;

/// How the numbers of a tensor are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[allow(non_camel_case_types, reason = "the names that GGUF has for them")]
pub enum GgmlType {
    /// IEEE single precision.
    F32,
    /// IEEE half precision.
    F16,
    /// The upper half of a single.
    BF16,
    /// 8-bit signed, `x = d * q`.
    Q8_0,
    /// 4-bit, `x = d * (q - 8)`.
    Q4_0,
    /// 4-bit, `x = d * q + m`.
    Q4_1,
    /// 5-bit, `x = d * (q - 16)`.
    Q5_0,
    /// 5-bit, `x = d * q + m`.
    Q5_1,
    /// 4-bit, `x = d * s * q - m * t`, with a scale `s` and a minimum `t` for each 32 of a block's 256 numbers.
    Q4_K,
    /// The same with 5 bits.
    Q5_K,
    /// 6-bit, `x = d * s * (q - 32)`, with a scale `s` for each 16 of a block's 256 numbers.
    Q6_K,
    /// 4-bit, `x = d * v[q]`, where `v` is a fixed table of signed bytes.
    IQ4_NL,
    /// 4-bit, `x = d * (s - 32) * v[q]`, with the same table and a scale `s` for each 32 of a block's 256 numbers.
    IQ4_XS,
    /// FP4 (E2M1) times a power of two.
    MXFP4,
    /// 2-bit, with a scale and a minimum for each 16 numbers.
    Q2_K,
    /// 3-bit, with a scale for each 16 numbers.
    Q3_K,
    /// Points of a lattice, in 1.56 bits for each number.
    IQ1_S,
    /// The same in 1.75 bits.
    IQ1_M,
    /// The same in 2.06 bits.
    IQ2_XXS,
    /// The same in 2.31 bits.
    IQ2_XS,
    /// The same in 2.56 bits.
    IQ2_S,
    /// The same in 3.06 bits.
    IQ3_XXS,
    /// The same in 3.44 bits.
    IQ3_S,
}

impl GgmlType {
    /// The type that has this number in a GGUF file; `None` for one that is not read.
    #[must_use]
    pub const fn from_id(id: u32) -> Option<Self> {
        Some(match id {
            0 => Self::F32,
            1 => Self::F16,
            2 => Self::Q4_0,
            3 => Self::Q4_1,
            6 => Self::Q5_0,
            7 => Self::Q5_1,
            8 => Self::Q8_0,
            10 => Self::Q2_K,
            11 => Self::Q3_K,
            12 => Self::Q4_K,
            13 => Self::Q5_K,
            14 => Self::Q6_K,
            16 => Self::IQ2_XXS,
            17 => Self::IQ2_XS,
            18 => Self::IQ3_XXS,
            19 => Self::IQ1_S,
            20 => Self::IQ4_NL,
            21 => Self::IQ3_S,
            22 => Self::IQ2_S,
            23 => Self::IQ4_XS,
            29 => Self::IQ1_M,
            30 => Self::BF16,
            39 => Self::MXFP4,
            _ => return None,
        })
    }

    /// The numbers and the bytes of a block, which is the smallest unit that can be read.
    #[must_use]
    pub const fn block(self) -> (usize, usize) {
        match self {
            Self::F32 => (1, 4),
            Self::F16 | Self::BF16 => (1, 2),
            Self::Q8_0 => (QUANT_BLOCK, 34),
            Self::Q4_0 | Self::IQ4_NL => (QUANT_BLOCK, 18),
            Self::Q4_1 => (QUANT_BLOCK, 20),
            Self::Q5_0 => (QUANT_BLOCK, 22),
            Self::Q5_1 => (QUANT_BLOCK, 24),
            Self::MXFP4 => (QUANT_BLOCK, 17),
            Self::Q4_K => (K_BLOCK, 144),
            Self::Q5_K => (K_BLOCK, 176),
            Self::Q6_K => (K_BLOCK, 210),
            Self::IQ4_XS => (K_BLOCK, 136),
            Self::Q2_K => (K_BLOCK, 84),
            Self::Q3_K | Self::IQ3_S => (K_BLOCK, 110),
            Self::IQ1_S => (K_BLOCK, 50),
            Self::IQ1_M => (K_BLOCK, 56),
            Self::IQ2_XXS => (K_BLOCK, 66),
            Self::IQ2_XS => (K_BLOCK, 74),
            Self::IQ2_S => (K_BLOCK, 82),
            Self::IQ3_XXS => (K_BLOCK, 98),
        }
    }

    /// Bytes of a tensor of `shape` (rows last), or `None` if a row is not whole blocks, or the size overflows.
    #[must_use]
    pub fn bytes_for(self, shape: &[usize]) -> Option<usize> {
        let (numbers, bytes) = self.block();
        let row = shape.last().copied().unwrap_or(1);
        if !row.is_multiple_of(numbers) {
            return None;
        }
        let total = shape.iter().try_fold(1usize, |product, &side| product.checked_mul(side))?;
        (total / numbers).checked_mul(bytes)
    }

    /// Whether it is one of the types of 1 to 3 bits. No kernel reads their blocks: they are repacked as 4-bit codes into a table.
    #[must_use]
    pub const fn is_low_bit(self) -> bool {
        use GgmlType::{IQ1_M, IQ1_S, IQ2_S, IQ2_XS, IQ2_XXS, IQ3_S, IQ3_XXS, Q2_K, Q3_K};
        matches!(self, Q2_K | Q3_K | IQ1_S | IQ1_M | IQ2_XXS | IQ2_XS | IQ2_S | IQ3_XXS | IQ3_S)
    }

    /// Whether its codes index a table of values.
    #[must_use]
    pub const fn has_codebook(self) -> bool {
        matches!(self, Self::IQ4_NL | Self::IQ4_XS | Self::MXFP4) || self.is_low_bit()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_refuse_overflow_and_broken_rows() {
        assert_eq!(GgmlType::Q4_1.bytes_for(&[3, 64]), Some(3 * 2 * 20));
        assert_eq!(GgmlType::Q4_1.bytes_for(&[64, 33]), None);
        assert_eq!(GgmlType::F32.bytes_for(&[usize::MAX, 2]), None);
        assert_eq!(GgmlType::F32.bytes_for(&[usize::MAX / 2]), None);
        assert_eq!(GgmlType::F32.bytes_for(&[]), Some(4));
    }
}
