//! GGUF's tensor types whose codes index a table of values: IQ4, MXFP4, and the types of 1 to 3 bits.
//!
//! [`TensorType`](crate::TensorType) has no variant for them. [`Checkpoint::tensor`](crate::Checkpoint::tensor) gives them dequantised, and an engine that keeps
//! them quantised takes a [`CodebookMatrix`], or a [`QuantizedMatrix`] for MXFP4. Block layouts are those of ggml's `ggml-common.h`.

mod low_bit;
mod read;

use half::f16;

pub(crate) use self::low_bit::LowBit;
use crate::{Code, QuantizedMatrix};

/// Weights that share one scale in IQ4 and MXFP4. Byte `j` of their 16 has the codes of weights `j` and `j + 16`.
const RUN: usize = 32;
const IQ4_VALUES: [i8; 16] = [-127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113];
/// Twice the values of FP4 (E2M1).
const MXFP4_VALUES: [i8; 16] = [0, 1, 2, 3, 4, 6, 8, 12, 0, -1, -2, -3, -4, -6, -8, -12];

/// The type of a tensor in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(non_camel_case_types, clippy::upper_case_acronyms, reason = "the names that GGUF has for them")]
pub(crate) enum Codebook {
    IQ4_NL,
    IQ4_XS,
    MXFP4,
    LowBit(LowBit),
}

/// The blocks of a [`CodebookMatrix`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[allow(non_camel_case_types, reason = "the names that GGUF has for them")]
pub enum CodebookFormat {
    /// As in the file.
    IQ4_NL,
    /// As in the file.
    IQ4_XS,
    /// A type of 1 to 3 bits, repacked without rounding as 4-bit codes into this table. `kernels/simd/src/matrix/lut.rs` describes
    /// the blocks.
    Lut4([i8; 16]),
}

/// A linear layer's weights, `[rows, columns]`, in blocks that the kernels multiply.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CodebookMatrix {
    /// How to read `bytes`.
    pub format: CodebookFormat,
    /// Outputs.
    pub rows: usize,
    /// Inputs.
    pub columns: usize,
    /// Row after row.
    pub bytes: Vec<u8>,
}

impl Codebook {
    /// The weights and the bytes of a block in a file.
    pub(crate) fn block(self) -> (usize, usize) {
        match self {
            Self::IQ4_NL => (RUN, 18),
            Self::IQ4_XS => (256, 136),
            Self::MXFP4 => (RUN, 17),
            Self::LowBit(kind) => (low_bit::WEIGHTS, kind.block_bytes()),
        }
    }

    /// The bytes of a row of whole blocks in an engine. A GPU keeps LUT4's table with each row.
    fn kept_row_bytes(self, columns: usize) -> usize {
        match self {
            Self::LowBit(_) => columns / low_bit::WEIGHTS * low_bit::LUT4_BYTES + 16,
            _ => columns.div_ceil(self.block().0) * self.block().1,
        }
    }

    /// Whole blocks as little-endian f32.
    pub(crate) fn dequantize(self, bytes: &[u8]) -> Vec<u8> {
        let (weights, block_bytes) = self.block();
        let mut out = vec![[0; 4]; bytes.len() / block_bytes * weights];
        for (block, out) in bytes.chunks_exact(block_bytes).zip(out.chunks_exact_mut(weights)) {
            match self {
                Self::IQ4_NL => dequantize_run(half_at(block, 0), &IQ4_VALUES, &block[2..], out),
                Self::MXFP4 => dequantize_run(power_of_two(block[0]) / 2.0, &MXFP4_VALUES, &block[1..], out),
                Self::IQ4_XS => {
                    for (run, out) in out.chunks_exact_mut(RUN).enumerate() {
                        let low = block[4 + run / 2] >> (4 * (run % 2)) & 15;
                        let high = block[2 + run / 4] >> (2 * (run % 4)) & 3;
                        let scale = half_at(block, 0) * (f32::from(low | high << 4) - 32.0);
                        dequantize_run(scale, &IQ4_VALUES, &block[8 + 16 * run..][..16], out);
                    }
                }
                Self::LowBit(kind) => kind.decode(block).dequantize(out),
            }
        }
        out.into_flattened()
    }

    /// Rows of whole blocks as the kernels take them; `None` for MXFP4.
    fn matrix(self, [rows, columns]: [usize; 2], bytes: Vec<u8>) -> Option<CodebookMatrix> {
        let (format, bytes) = match self {
            Self::IQ4_NL => (CodebookFormat::IQ4_NL, bytes),
            Self::IQ4_XS => (CodebookFormat::IQ4_XS, bytes),
            Self::MXFP4 => return None,
            Self::LowBit(kind) => (CodebookFormat::Lut4(kind.table()), kind.repack(&bytes)),
        };
        Some(CodebookMatrix { format, rows, columns, bytes })
    }
}

/// Rows of MXFP4 blocks in the form that safetensors checkpoints have, so that the same kernels multiply both.
fn mxfp4_matrix([rows, columns]: [usize; 2], bytes: &[u8]) -> QuantizedMatrix {
    let mut codes = Vec::with_capacity(rows * columns / 2);
    let mut scales = Vec::with_capacity(rows * columns / RUN);
    for [exponent, packed @ ..] in bytes.as_chunks::<17>().0 {
        let pairs = packed.as_chunks::<2>().0;
        codes.extend(pairs.iter().map(|[even, odd]| even & 15 | odd << 4));
        codes.extend(pairs.iter().map(|[even, odd]| even >> 4 | odd & 0xf0));
        scales.push(power_of_two(*exponent));
    }

    let groups = (0..columns).map(|column| (column / RUN) as u16).collect();
    QuantizedMatrix {
        code: Code::Fp4,
        rows,
        codes,
        scales,
        zeros: Vec::new(),
        groups,
        scale_codes: Vec::new(),
        row_scales: Vec::new(),
    }
}

/// The number that an E8M0 exponent stands for. Zero is the subnormal 2^-127.
fn power_of_two(exponent: u8) -> f32 {
    f32::from_bits((u32::from(exponent) << 23).max(1 << 22))
}

fn half_at(block: &[u8], at: usize) -> f32 {
    f16::from_le_bytes([block[at], block[at + 1]]).to_f32()
}

fn dequantize_run(scale: f32, values: &[i8; 16], codes: &[u8], out: &mut [[u8; 4]]) {
    let weight = |code: u8| (scale * f32::from(values[usize::from(code)])).to_le_bytes();
    for (index, pair) in codes.iter().enumerate() {
        out[index] = weight(pair & 15);
        out[index + RUN / 2] = weight(pair >> 4);
    }
}
