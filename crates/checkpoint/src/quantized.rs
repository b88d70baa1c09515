//! Quantised safetensors checkpoints: FP8, MXFP4, NVFP4, AWQ, GPTQ, AutoRound, compressed-tensors and ModelOpt.
//!
//! `method` reads `quantization_config`, `layout` finds the tensors that make up each weight, and `read` turns all formats into one
//! [`QuantizedMatrix`]. Only weights are quantised here: activation scales in the files are not used.

mod auto_round;
mod estimate;
mod layout;
mod method;
mod read;
mod sizes;

use std::ops::Range;

pub(crate) use self::layout::{Layout, assemble};
pub(crate) use self::method::Method;
pub(crate) use self::sizes::Formats;

/// The values of FP4 (E2M1) codes. OCP Microscaling Formats 1.0, section 5.3.3.
const FP4_VALUES: [f32; 16] = [0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0, -0.0, -0.5, -1.0, -1.5, -2.0, -3.0, -4.0, -6.0];

/// What the bits of a quantised weight mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// One byte: E4M3 without infinities.
    Fp8,
    /// An unsigned nibble, less the group's zero point.
    Int4,
    /// One nibble: E2M1. Scales are powers of two.
    Fp4,
    /// One nibble: E2M1. A scale is an E4M3 number times the scale of its tensor.
    Nvfp4,
}

impl Code {
    /// The number that each byte stands for. Of a 4-bit code, that is the byte's low nibble.
    pub fn values(self) -> [f32; 256] {
        std::array::from_fn(|code| match self {
            Self::Fp8 => fp8_value(code as u8),
            Self::Int4 => (code & 15) as f32,
            Self::Fp4 | Self::Nvfp4 => FP4_VALUES[code & 15],
        })
    }

    /// Bytes of a row of so many weights.
    fn row_bytes(self, columns: usize) -> usize {
        if self == Self::Fp8 { columns } else { columns.div_ceil(2) }
    }

    /// Bytes that the scales of a row with so many groups take in an engine.
    fn scale_bytes(self, groups: usize) -> usize {
        match self {
            Self::Fp8 | Self::Int4 => 4 * groups,
            Self::Fp4 => groups,
            Self::Nvfp4 => 4 + groups.next_multiple_of(4),
        }
    }
}

/// A linear layer's quantised weights, `[out, in]`: `(value(code) - zero) * scale`, with the scale and zero point of the column's group.
#[derive(Clone, Debug)]
pub struct QuantizedMatrix {
    /// How to read `codes`.
    pub code: Code,
    /// Outputs.
    pub rows: usize,
    /// Row after row; of two codes in a byte the low nibble comes first. None is NaN.
    pub codes: Vec<u8>,
    /// `[rows, groups]`, all finite.
    pub scales: Vec<f32>,
    /// `[rows, groups]` for [`Code::Int4`], else empty.
    pub zeros: Vec<u8>,
    /// The group of each column.
    pub groups: Vec<u16>,
    /// `[rows, groups]` for [`Code::Nvfp4`], else empty: the E4M3 factors of `scales`.
    pub scale_codes: Vec<u8>,
    /// `[rows]` for [`Code::Nvfp4`], else empty: their other factors.
    pub row_scales: Vec<f32>,
}

impl QuantizedMatrix {
    /// A copy of these rows, in this order.
    ///
    /// # Panics
    /// When there is no such row.
    #[must_use]
    pub fn select_rows(&self, rows: &[usize]) -> Self {
        fn select<T: Copy>(all: &[T], count: usize, rows: &[usize]) -> Vec<T> {
            let each = all.len() / count;
            rows.iter().map(|row| &all[row * each..][..each]).collect::<Vec<_>>().concat()
        }
        Self {
            code: self.code,
            rows: rows.len(),
            codes: select(&self.codes, self.rows, rows),
            scales: select(&self.scales, self.rows, rows),
            zeros: select(&self.zeros, self.rows, rows),
            groups: self.groups.clone(),
            scale_codes: select(&self.scale_codes, self.rows, rows),
            row_scales: select(&self.row_scales, self.rows, rows),
        }
    }

    /// Its rows, then those of `other`, which is of the same tensor.
    pub(crate) fn followed_by(mut self, other: Self) -> Self {
        self.rows += other.rows;
        self.codes.extend(other.codes);
        self.scales.extend(other.scales);
        self.zeros.extend(other.zeros);
        self.scale_codes.extend(other.scale_codes);
        self.row_scales.extend(other.row_scales);
        self
    }

    /// A copy of these columns, with the scales of the groups that they are in. A group may be cut, and with activation order all are.
    pub(crate) fn select_columns(&self, ranges: &[Range<usize>]) -> Self {
        fn select<T: Copy>(all: &[T], each: usize, groups: &[u16]) -> Vec<T> {
            all.chunks_exact(each).flat_map(|row| groups.iter().map(|group| row[usize::from(*group)])).collect()
        }
        let groups: Vec<u16> = ranges.iter().flat_map(|range| &self.groups[range.clone()]).copied().collect();
        let (mut used, each) = (groups.clone(), self.scales.len() / self.rows);
        used.sort_unstable();
        used.dedup();
        Self {
            code: self.code,
            rows: self.rows,
            codes: self.codes_of(ranges),
            scales: select(&self.scales, each, &used),
            zeros: select(&self.zeros, each, &used),
            groups: groups.iter().map(|group| used.partition_point(|other| other < group) as u16).collect(),
            scale_codes: select(&self.scale_codes, each, &used),
            row_scales: self.row_scales.clone(),
        }
    }

    fn codes_of(&self, ranges: &[Range<usize>]) -> Vec<u8> {
        let (code, columns) = (self.code, ranges.iter().cloned().flatten().collect::<Vec<usize>>());
        let whole_bytes = code == Code::Fp8 || ranges.iter().all(|range| range.start % 2 == 0 && range.end % 2 == 0);
        let mut codes = Vec::with_capacity(self.rows * code.row_bytes(columns.len()));
        for row in self.codes.chunks_exact(code.row_bytes(self.groups.len())) {
            if whole_bytes {
                ranges
                    .iter()
                    .for_each(|range| codes.extend_from_slice(&row[code.row_bytes(range.start)..code.row_bytes(range.end)]));
            } else {
                let nibble = |column: &usize| row[column / 2] >> (4 * (column % 2)) & 15;
                codes.extend(columns.chunks(2).map(|pair| nibble(&pair[0]) | pair.get(1).map_or(0, nibble) << 4));
            }
        }
        codes
    }

    /// The dequantised weights as little-endian f32.
    #[must_use]
    pub fn to_f32_bytes(&self) -> Vec<u8> {
        let values = self.code.values();
        let (columns, count) = (self.groups.len(), self.scales.len() / self.rows);
        let mut out = vec![[0; 4]; self.rows * columns];
        for (row, (out, codes)) in out.chunks_mut(columns).zip(self.codes.chunks(self.code.row_bytes(columns))).enumerate() {
            for (column, (out, group)) in out.iter_mut().zip(&self.groups).enumerate() {
                let code = if self.code == Code::Fp8 { codes[column] } else { codes[column / 2] >> (4 * (column % 2)) };
                let at = row * count + usize::from(*group);
                let zero = self.zeros.get(at).copied().map_or(0.0, f32::from);
                *out = ((values[usize::from(code)] - zero) * self.scales[at]).to_le_bytes();
            }
        }
        out.into_flattened()
    }
}

/// OCP 8-bit Floating Point 1.0: the exponent's bias is 7.
fn fp8_value(code: u8) -> f32 {
    let (exponent, fraction) = (code >> 3 & 15, code & 7);
    let size =
        if exponent == 0 { f32::from(fraction) / 512.0 } else { f32::from(8 + fraction) * f32::from(1u16 << exponent) / 1024.0 };
    if code < 128 { size } else { -size }
}
