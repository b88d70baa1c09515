//! Weights of linear layers, put in order for wide loads once. Decides the order, not how it is multiplied (`product`).
//!
//! Sixteen rows of weights make a *panel*; inside it the numbers of one column (or pair, or quad of columns) of all sixteen rows are neighbours, so one
//! load serves sixteen outputs. For bfloat16 this is also the order that AMX wants. Quantised weights stay quantised, bit for bit, and take the
//! bytes they take in a GGUF file; block formats: `ggml-common.h`.

mod blocks;
pub(crate) mod grouped;
pub(crate) mod integer;
mod lut;
mod pack;

use half::f16;
use millrace_ggml::GgmlType;

pub use self::grouped::GroupedSource;
use self::grouped::{FP4, FP8, Groups, INT4, NVFP4, Panel};
use self::integer::{IQ4_NL, IQ4_XS, IntegerPanel, LUT4, Q4_0, Q4_1, Q4_K, Q5_0, Q5_1, Q5_K, Q6_K, Q8_0};
pub use self::pack::{MatrixError, Packer};
use crate::buffer::{Buffer, Line};
use crate::int16::GROUP_STEPS;
use crate::isa::Isa;
use crate::lanes::{LANES, Simd};
use crate::multiply::{load, store};

/// Numbers of one quantised block; every row is filled up to a multiple of it.
pub const BLOCK: usize = 32;

/// How the numbers of a matrix are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(non_camel_case_types, reason = "the names that the formats have elsewhere")]
pub enum Format {
    /// Single precision.
    F32,
    /// The upper half of a single.
    Bf16,
    /// bfloat16 in a [`Source`]; kept as whole numbers of 16 bits, with a power of two for each 256. Only numbers below 1/128 of the Euclidean length of
    /// those are changed by that, by 2^-15 of it at most.
    Int16,
    /// Blocks of 32: `d q`, q of 8 bits, signed.
    Q8_0,
    /// Blocks of 32: `d (q - 8)`, q of 4 bits.
    Q4_0,
    /// Blocks of 32: `d q + m`, q of 4 bits.
    Q4_1,
}

impl Format {
    /// What `isa` multiplies fastest of the formats whose source is bfloat16.
    #[must_use]
    pub fn for_bf16(isa: Isa) -> Self {
        // NEON multiplies int16 no faster than f32.
        if isa.has_bf16() || cfg!(target_arch = "aarch64") { Self::Bf16 } else { Self::Int16 }
    }

    /// Bytes of 32 numbers, in a file and here.
    #[must_use]
    pub const fn block_bytes(self) -> usize {
        match self {
            Self::F32 => 4 * BLOCK,
            Self::Bf16 | Self::Int16 => 2 * BLOCK,
            Self::Q8_0 => GgmlType::Q8_0.block().1,
            Self::Q4_0 => GgmlType::Q4_0.block().1,
            Self::Q4_1 => GgmlType::Q4_1.block().1,
        }
    }

    /// Whether numbers of a source share scales, so that a row is whole blocks.
    #[must_use]
    pub const fn is_quantised(self) -> bool {
        matches!(self, Self::Q8_0 | Self::Q4_0 | Self::Q4_1)
    }

    /// What stands for zero.
    pub(crate) const fn zero(self) -> f32 {
        match self {
            Self::Q8_0 => 128.0, // the sign bit is flipped when packed: dot products want unsigned weights
            Self::Q4_0 => 8.0,
            _ => 0.0,
        }
    }

    /// Lines of one block of a panel: each has four bytes of each row's numbers.
    const fn lines(self) -> usize {
        (self.block_bytes() - 2 * self.scales()) / 4
    }

    /// Sets of 16 halves that a block of a panel has beside its numbers: scales, minima.
    const fn scales(self) -> usize {
        match self {
            Self::F32 | Self::Bf16 | Self::Int16 => 0,
            Self::Q8_0 | Self::Q4_0 => 1,
            Self::Q4_1 => 2,
        }
    }
}

/// Rows of weights as they stand in a file: row-major, little-endian, no alignment asked.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    /// How to read them.
    pub format: Format,
    /// Whole rows.
    pub bytes: &'a [u8],
}

/// A linear layer's weights `[rows, columns]`: one or several sources, rows after rows. A [`Packer`] makes it.
pub struct Matrix {
    pub(crate) parts: Vec<Part>,
    rows: usize,
    columns: usize,
    /// The input that each stored column multiplies, where that is not its own.
    pub(crate) order: Option<Vec<u32>>,
}

/// The rows of one source.
pub(crate) struct Part {
    /// With another encoding than [`Encoding::Plain`]: the format whose arithmetic it takes.
    pub(crate) format: Format,
    pub(crate) encoding: Encoding,
    /// Index of its first row in the matrix.
    pub(crate) first: usize,
    pub(crate) rows: usize,
    /// Blocks of a row.
    pub(crate) steps: usize,
    /// Lines of one step of a panel.
    step_lines: usize,
    /// Sets of 16 halves that the scales of a panel take.
    scale_sets: usize,
    /// `[panels, steps, step_lines]`.
    lines: Buffer,
    /// `[panels, steps, Format::scales, 16]` halves; of [`Format::Int16`] `[panels, groups, 16]` f32. Other encodings have their own.
    scales: Buffer,
}

/// How a part's lines and scales hold its weights.
pub(crate) enum Encoding {
    /// As its format says.
    Plain,
    Grouped(Groups),
    /// One of the types that [`Packer::pack_blocks`] takes.
    Blocks(GgmlType),
    Lut(lut::Lut),
}

impl Matrix {
    /// Outputs.
    #[must_use]
    pub fn rows(&self) -> usize {
        self.rows
    }

    /// Inputs.
    #[must_use]
    pub fn columns(&self) -> usize {
        self.columns
    }

    /// Bytes that a product reads at least.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let groups = |part: &Part| part.groups().map_or(0, |groups| size_of_val(&*groups.of_column));
        self.parts.iter().map(|part| 64 * (part.lines.len() + part.scales.len()) + groups(part)).sum()
    }

    /// Puts the rows of `other` after its own.
    ///
    /// # Panics
    /// When their columns differ in number or order.
    pub fn append(&mut self, other: Self) {
        assert!(self.columns == other.columns && self.order == other.order);
        self.parts.extend(other.parts.into_iter().map(|part| Part { first: self.rows + part.first, ..part }));
        self.rows += other.rows;
    }

    /// Declares that column `i` as it was packed belongs to input `order[i]`. Matmuls then gather their activations, so weights in
    /// GPTQ's activation order can be packed group by group.
    ///
    /// # Panics
    /// When `order` is not a permutation of the columns.
    pub fn set_column_order(&mut self, order: Vec<u32>) {
        let mut sorted = order.clone();
        sorted.sort_unstable();
        assert!(sorted.into_iter().eq(0..self.columns as u32));
        self.order = Some(order);
    }

    /// One row in f32: what `d (q - zero) + m` rounds to.
    ///
    /// # Panics
    /// When there is no such row, or `out` is not `columns` long.
    pub fn row(&self, row: usize, out: &mut [f32]) {
        assert!(row < self.rows && out.len() == self.columns);
        let part = self.parts.iter().rfind(|part| part.first <= row).expect("the first part begins at row 0");
        let (panel, lane) = ((row - part.first) / LANES, (row - part.first) % LANES);
        for (step, out) in out.chunks_mut(BLOCK).enumerate() {
            part.block(panel, step, lane, out);
        }
        if let Some(order) = &self.order {
            let stored = out.to_vec();
            order.iter().zip(stored).for_each(|(&input, weight)| out[input as usize] = weight);
        }
    }
}

impl Part {
    /// Whether the same kernel multiplies both.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        let kind = |part: &Self| (part.format, part.groups().map(|groups| groups.code), part.integer_format());
        kind(self) == kind(other) && self.has_nvfp4_blocks() == other.has_nvfp4_blocks()
    }

    pub(crate) fn has_nvfp4_blocks(&self) -> bool {
        self.groups().is_some_and(|groups| groups.code == NVFP4 && groups.aligned)
    }

    pub(crate) fn groups(&self) -> Option<&Groups> {
        if let Encoding::Grouped(groups) = &self.encoding { Some(groups) } else { None }
    }

    /// Panels of 16 rows; the last may hold fewer, with zeroes behind them.
    pub(crate) fn panels(&self) -> usize {
        self.rows.div_ceil(LANES)
    }

    /// The numbers of one panel.
    #[inline(always)]
    pub(crate) fn panel(&self, panel: usize) -> &[Line] {
        let lines = self.steps * self.step_lines;
        &self.lines[panel * lines..][..lines]
    }

    /// Scales (and minima) of one panel.
    #[inline(always)]
    pub(crate) fn panel_scales(&self, panel: usize) -> &[[u16; LANES]] {
        &bytemuck::cast_slice::<Line, [u16; LANES]>(&self.scales)[panel * self.scale_sets..][..self.scale_sets]
    }

    /// Scales of one panel of [`Format::Int16`], `[groups, 16]` f32.
    #[inline(always)]
    pub(crate) fn group_scales(&self, panel: usize) -> &[Line] {
        let groups = self.steps.div_ceil(GROUP_STEPS);
        &self.scales[panel * groups..][..groups]
    }

    /// Up to 32 numbers of one row.
    fn block(&self, panel: usize, step: usize, lane: usize, out: &mut [f32]) {
        match self.encoding {
            Encoding::Blocks(dtype) => return blocks::block(dtype, self, (panel, step, lane), out),
            Encoding::Lut(_) => return IntegerPanel::<LUT4>::dequantise(self, (panel, step, lane), out),
            Encoding::Plain | Encoding::Grouped(_) => (),
        }
        match self.groups().map(|groups| groups.code) {
            Some(FP8) => return Panel::<FP8>::new(self, panel).block(step, lane, out),
            Some(INT4) => return Panel::<INT4>::new(self, panel).block(step, lane, out),
            Some(NVFP4) => return Panel::<NVFP4>::new(self, panel).block(step, lane, out),
            Some(_) => return Panel::<FP4>::new(self, panel).block(step, lane, out),
            None => (),
        }
        let lines = &self.panel(panel)[step * self.format.lines()..][..self.format.lines()];
        let bytes = |i: usize| lines[i / 4].0[lane].to_le_bytes()[i % 4];
        let set = |i: usize| f16::from_bits(self.panel_scales(panel)[step * self.format.scales() + i][lane]).to_f32();
        let zero = self.format.zero();
        for (i, out) in out.iter_mut().enumerate() {
            let nibble = |i: usize| if i < BLOCK / 2 { bytes(i) & 15 } else { bytes(i - BLOCK / 2) >> 4 };
            *out = match self.format {
                Format::F32 => f32::from_bits(lines[i].0[lane]),
                Format::Bf16 if i % 2 == 0 => f32::from_bits(lines[i / 2].0[lane] << 16),
                Format::Bf16 => f32::from_bits(lines[i / 2].0[lane] & 0xffff_0000),
                Format::Int16 => {
                    let scale = f32::from_bits(self.group_scales(panel)[step / GROUP_STEPS].0[lane]);
                    f32::from(i16::from_le_bytes([bytes(2 * i), bytes(2 * i + 1)])) * scale
                }
                Format::Q8_0 => (f32::from(bytes(i)) - zero) * set(0),
                Format::Q4_0 => (f32::from(nibble(i)) - zero) * set(0),
                Format::Q4_1 => f32::from(nibble(i)) * set(0) + set(1),
            };
        }
    }

    /// One panel as `out` takes it, column pair by column pair; those of the later half of a block come between those of the first.
    #[inline(always)]
    pub(crate) fn unpack<S: Simd>(&self, s: S, panel: usize, out: &mut impl Unpacked) {
        match &self.encoding {
            Encoding::Blocks(GgmlType::Q5_0) => return IntegerPanel::<Q5_0>::unpack(s, self, panel, out),
            Encoding::Blocks(GgmlType::Q5_1) => return IntegerPanel::<Q5_1>::unpack(s, self, panel, out),
            Encoding::Blocks(GgmlType::Q4_K) => return IntegerPanel::<Q4_K>::unpack(s, self, panel, out),
            Encoding::Blocks(GgmlType::Q5_K) => return IntegerPanel::<Q5_K>::unpack(s, self, panel, out),
            Encoding::Blocks(GgmlType::Q6_K) => return IntegerPanel::<Q6_K>::unpack(s, self, panel, out),
            Encoding::Blocks(GgmlType::IQ4_NL) => return IntegerPanel::<IQ4_NL>::unpack(s, self, panel, out),
            Encoding::Blocks(GgmlType::IQ4_XS) => return IntegerPanel::<IQ4_XS>::unpack(s, self, panel, out),
            Encoding::Blocks(_) => unreachable!("no other type is packed"),
            Encoding::Lut(_) => return IntegerPanel::<LUT4>::unpack(s, self, panel, out),
            Encoding::Plain | Encoding::Grouped(_) => (),
        }
        match self.groups().map(|groups| groups.code) {
            Some(FP8) => return Panel::<FP8>::new(self, panel).unpack(s, out),
            Some(INT4) => return Panel::<INT4>::new(self, panel).unpack(s, out),
            Some(NVFP4) => return Panel::<NVFP4>::new(self, panel).unpack(s, out),
            Some(_) => return Panel::<FP4>::new(self, panel).unpack(s, out),
            None => (),
        }
        let lines = self.panel(panel);
        match self.format {
            Format::F32 => {
                for (pair, lines) in lines.as_chunks::<2>().0.iter().enumerate() {
                    out.put(s, pair, load(s, &lines[0]), load(s, &lines[1]));
                }
            }
            Format::Bf16 => {
                for (pair, line) in lines.iter().enumerate() {
                    let words = s.words(&line.0);
                    out.put(s, pair, s.low_halves(words), s.high_halves(words));
                }
            }
            Format::Int16 => {
                for (pair, line) in lines.iter().enumerate() {
                    let (words, scale) = (s.words(&line.0), load(s, &self.group_scales(panel)[pair / (GROUP_STEPS * LANES)]));
                    let (low, high) = (s.dot_int16(s.splat_word(0), words, 1), s.dot_int16(s.splat_word(0), words, 1 << 16));
                    out.put(s, pair, s.mul(s.floats(low), scale), s.mul(s.floats(high), scale));
                }
            }
            Format::Q8_0 => IntegerPanel::<Q8_0>::unpack(s, self, panel, out),
            Format::Q4_0 => IntegerPanel::<Q4_0>::unpack(s, self, panel, out),
            Format::Q4_1 => IntegerPanel::<Q4_1>::unpack(s, self, panel, out),
        }
    }
}

/// Where the numbers of a panel go. A trait and not a closure: closures that are not inlined make vector instructions calls.
pub(crate) trait Unpacked {
    /// Takes columns `2 pair` and `2 pair + 1` of all 16 rows. Implementations are `inline(always)`.
    fn put<S: Simd>(&mut self, s: S, pair: usize, low: S::V, high: S::V);
    /// Takes the four columns from `2 pair` on, which are bytes of a block; with `NIBBLES` none is above 127.
    fn quad<S: Simd, const NIBBLES: bool>(&mut self, s: S, pair: usize, words: S::I, block: &Scaled<S::V>);
}

/// f32, `[columns, 16]`.
pub(crate) struct InF32<'a>(pub(crate) &'a mut [Line]);

impl Unpacked for InF32<'_> {
    #[inline(always)]
    fn put<S: Simd>(&mut self, s: S, pair: usize, low: S::V, high: S::V) {
        store(s, low, &mut self.0[2 * pair]);
        store(s, high, &mut self.0[2 * pair + 1]);
    }

    #[inline(always)]
    fn quad<S: Simd, const NIBBLES: bool>(&mut self, s: S, pair: usize, words: S::I, block: &Scaled<S::V>) {
        self.put(s, pair, block.number(s, s.byte::<0>(words)), block.number(s, s.byte::<1>(words)));
        self.put(s, pair + 1, block.number(s, s.byte::<2>(words)), block.number(s, s.byte::<3>(words)));
    }
}

/// bfloat16, `[columns / 2, 16, 2]`.
pub(crate) struct InHalves<'a>(pub(crate) &'a mut [Line]);

impl Unpacked for InHalves<'_> {
    #[inline(always)]
    fn put<S: Simd>(&mut self, s: S, pair: usize, low: S::V, high: S::V) {
        s.store_words(s.halves(low, high), &mut self.0[pair].0);
    }

    /// A scale has 11 bits, a number 8 at most: products are exact, and all is rounded once. Only a minimum that is less than 1/64 of its scale may lose
    /// what is less than 2^-17 of the scale.
    #[inline(always)]
    fn quad<S: Simd, const NIBBLES: bool>(&mut self, s: S, pair: usize, words: S::I, block: &Scaled<S::V>) {
        let zero = s.splat(-(s.beside(NIBBLES) + block.zero));
        let (scale, shift) = (s.spread(block.scale), s.spread(s.fma(block.scale, zero, block.min)));
        let pairs = s.scaled_bytes::<NIBBLES>(words, scale, shift);
        s.store_words(pairs[0], &mut self.0[pair].0);
        s.store_words(pairs[1], &mut self.0[pair + 1].0);
    }
}

/// What the numbers of a block are: `(byte - zero) scale + min`.
pub(crate) struct Scaled<V> {
    scale: V,
    min: V,
    zero: f32,
}

impl<V: Copy> Scaled<V> {
    #[inline(always)]
    fn number<S: Simd<V = V>>(&self, s: S, byte: V) -> V {
        s.add(s.mul(s.sub(byte, s.splat(self.zero)), self.scale), self.min)
    }
}

#[cfg(test)]
mod tests {
    use half::bf16;

    use super::*;
    use crate::lanes::{Kernel, run};

    #[test]
    fn what_is_not_rows_is_refused() {
        let new = |columns, format, bytes: &[u8]| Packer::new(1).pack(columns, &[Source { format, bytes }]).map(|m| m.rows());
        assert_eq!(new(3, Format::F32, &[0; 24]), Ok(2));
        assert_eq!(new(32, Format::Q4_1, &[0; 60]), Ok(3));
        assert_eq!(new(33, Format::Q4_1, &[0; 60]), Err(MatrixError::Columns { columns: 33, format: Format::Q4_1 }));
        assert_eq!(new(0, Format::F32, &[0; 4]), Err(MatrixError::Columns { columns: 0, format: Format::F32 }));
        assert_eq!(new(3, Format::Bf16, &[0; 7]), Err(MatrixError::Rows { got: 7, row: 6 }));
        assert_eq!(new(3, Format::Bf16, &[]), Err(MatrixError::Rows { got: 0, row: 6 }));
        assert!(matches!(Packer::new(1).pack(4, &[]), Err(MatrixError::Rows { .. })));
    }

    /// A panel of a part in bfloat16.
    struct Halved<'a>(&'a Part, &'a mut [Line]);

    impl Kernel for Halved<'_> {
        #[inline(always)]
        fn run<S: Simd>(self, s: S) {
            self.0.unpack(s, 0, &mut InHalves(self.1));
        }
    }

    #[test]
    fn panels_in_bfloat16_are_their_rows_rounded_once() {
        const COLUMNS: usize = 3 * BLOCK;
        for format in [Format::Q8_0, Format::Q4_0, Format::Q4_1] {
            let mut bytes: Vec<u8> = (0..LANES * 3 * format.block_bytes()).map(|i| (i * 151 + i / 7) as u8).collect();
            for (index, block) in bytes.chunks_exact_mut(format.block_bytes()).enumerate() {
                let scale = f16::from_f32(0.01 + index as f32 * 0.003);
                block[..2].copy_from_slice(&scale.to_le_bytes());
                if format == Format::Q4_1 {
                    let min = f16::from_f32(if index % 3 == 0 { 0.0 } else { -7.7 * scale.to_f32() });
                    block[2..4].copy_from_slice(&min.to_le_bytes());
                }
            }
            let matrix = Packer::new(1).pack(COLUMNS, &[Source { format, bytes: &bytes }]).unwrap();
            for isa in Isa::available() {
                let mut lines = vec![Line([0; LANES]); COLUMNS / 2];
                run(isa, Halved(&matrix.parts[0], &mut lines));
                let halves: &[u16] = bytemuck::cast_slice(&lines);
                let mut row = vec![0.0; COLUMNS];
                for lane in 0..LANES {
                    matrix.row(lane, &mut row);
                    for (column, x) in row.iter().enumerate() {
                        let got = halves[column / 2 * 2 * LANES + 2 * lane + column % 2];
                        assert_eq!(bf16::from_bits(got), bf16::from_f32(*x), "{format:?} {isa:?}: row {lane}, column {column}");
                    }
                }
            }
        }
    }

    #[test]
    fn quantised_weights_take_the_bytes_they_take_in_a_file() {
        for format in [Format::Q8_0, Format::Q4_0, Format::Q4_1] {
            let bytes = vec![0; 64 * 576 / BLOCK * format.block_bytes()];
            assert_eq!(Packer::new(1).pack(576, &[Source { format, bytes: &bytes }]).unwrap().bytes(), bytes.len());
        }
    }
}
