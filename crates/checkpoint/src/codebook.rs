//! GGUF's tensor types whose codes index a table of values: IQ4, MXFP4, and the types of 1 to 3 bits.
//!
//! [`Checkpoint::tensor`](crate::Checkpoint::tensor) gives them dequantised, and an engine that keeps them quantised takes a
//! [`CodebookMatrix`], or a [`QuantizedMatrix`] for MXFP4. Block layouts are those of ggml's `ggml-common.h`.

mod low_bit;
mod read;

use half::f16;
use millrace_ggml::{GgmlType, K_BLOCK};

use crate::{Code, QuantizedMatrix};

/// Weights that share one scale in IQ4 and MXFP4. Byte `j` of their 16 has the codes of weights `j` and `j + 16`.
const RUN: usize = 32;
const IQ4_VALUES: [i8; 16] = [-127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113];
/// Twice the values of FP4 (E2M1).
const MXFP4_VALUES: [i8; 16] = [0, 1, 2, 3, 4, 6, 8, 12, 0, -1, -2, -3, -4, -6, -8, -12];

/// The blocks of a [`CodebookMatrix`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CodebookFormat {
    /// IQ4_NL or IQ4_XS, as in the file.
    Ggml(GgmlType),
    /// A type of 1 to 3 bits, repacked without rounding as 4-bit codes into this table. `kernels/simd/src/matrix/lut.rs` describes
    /// the blocks.
    Lut4([i8; 16]),
}

/// A linear layer's weights, `[rows, columns]`, in blocks that the kernels multiply.
#[derive(Clone, Debug)]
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

impl CodebookMatrix {
    /// From rows of whole blocks of a type with a codebook, other than MXFP4.
    fn new(dtype: GgmlType, [rows, columns]: [usize; 2], bytes: Vec<u8>) -> Self {
        if dtype.is_low_bit() {
            return Self {
                format: CodebookFormat::Lut4(low_bit::table(dtype)),
                rows,
                columns,
                bytes: low_bit::repack(dtype, &bytes),
            };
        }
        Self { format: CodebookFormat::Ggml(dtype), rows, columns, bytes }
    }
}

/// The numbers of one block of a type with a codebook.
pub(crate) fn decode(dtype: GgmlType, block: &[u8], out: &mut [f32]) {
    match dtype {
        GgmlType::IQ4_NL => dequantize_run(half_at(block, 0), &IQ4_VALUES, &block[2..], out),
        GgmlType::MXFP4 => dequantize_run(power_of_two(block[0]) / 2.0, &MXFP4_VALUES, &block[1..], out),
        GgmlType::IQ4_XS => {
            for (run, out) in out.as_chunks_mut::<RUN>().0.iter_mut().enumerate() {
                let low = block[4 + run / 2] >> (4 * (run % 2)) & 15;
                let high = block[2 + run / 4] >> (2 * (run % 4)) & 3;
                let scale = half_at(block, 0) * (f32::from(low | high << 4) - 32.0);
                dequantize_run(scale, &IQ4_VALUES, &block[8 + 16 * run..][..16], out);
            }
        }
        _ => low_bit::decode(dtype, block).dequantize(out),
    }
}

/// The bytes of a row of whole blocks in an engine. A GPU keeps LUT4's table with each row.
fn kept_row_bytes(dtype: GgmlType, columns: usize) -> usize {
    if dtype.is_low_bit() {
        return columns / K_BLOCK * low_bit::LUT4_BYTES + 16;
    }
    let (weights, block_bytes) = dtype.block();
    columns.div_ceil(weights) * block_bytes
}

/// Rows of MXFP4 blocks in the form that safetensors checkpoints have, so that the same kernels multiply both.
fn mxfp4_matrix([rows, columns]: [usize; 2], bytes: &[u8]) -> QuantizedMatrix {
    let mut codes = Vec::with_capacity(rows * columns / 2);
    let mut scales = Vec::with_capacity(rows * columns / RUN);
    for [exponent, packed @ ..] in bytes.as_chunks::<{ GgmlType::MXFP4.block().1 }>().0 {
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

fn dequantize_run(scale: f32, values: &[i8; 16], codes: &[u8], out: &mut [f32]) {
    let weight = |code: u8| scale * f32::from(values[usize::from(code)]);
    for (index, pair) in codes.iter().enumerate() {
        out[index] = weight(pair & 15);
        out[index + RUN / 2] = weight(pair >> 4);
    }
}
