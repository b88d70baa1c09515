//! Group-quantised weights as safetensors checkpoints have them: FP8, 4-bit integers with zero points (AWQ, GPTQ), MXFP4 and NVFP4.
//!
//! A weight is `(value(code) - zero) * scale`, where each row has a scale and a zero point for each group of columns. A table gives every
//! column's group, so per-channel scales, blocks of any width and GPTQ's activation order are one case. Codes keep their bits.

use super::{BLOCK, Part, Unpacked};
use crate::buffer::Line;
use crate::lanes::{LANES, ROUND, Simd, fp8_over_256};

/// `2 x + 12` for each FP4 (E2M1) value `x`: unsigned bytes, as integer dot products take them.
static FP4_BYTES: [u8; 16] = [12, 13, 14, 15, 16, 18, 20, 24, 12, 11, 10, 9, 8, 6, 4, 0];
const FP4_ZERO: f32 = 12.0;
/// The low bits of a 4-bit group's f32 scale hold its zero point. Scales that came from f16 or bf16 have none of them set.
const ZERO_BITS: u32 = 15;

/// What the bits of a weight mean. Plain numbers, because kernels take them as const parameters.
pub(crate) type Code = u8;
pub(crate) const FP8: Code = 0;
pub(crate) const INT4: Code = 1;
pub(crate) const FP4: Code = 2;
pub(crate) const NVFP4: Code = 3;

/// The byte of a word that holds each of four columns. NVFP4 is widened to int16, so neighbours are in different halves.
const fn byte_order(code: Code) -> [usize; 4] {
    if code == NVFP4 { [0, 2, 1, 3] } else { [0, 1, 2, 3] }
}

/// Rows of group-quantised weights. `groups` has the group of each column; `scales` is `[rows, groups]`.
#[derive(Clone, Copy, Debug)]
pub struct GroupedSource<'a> {
    pub(super) code: Code,
    pub(super) codes: &'a [u8],
    pub(super) scales: &'a [f32],
    pub(super) zeros: &'a [u8],
    /// NVFP4 only: the E4M3 scales. `scales` then has one number for each row.
    scale_codes: &'a [u8],
    pub(super) groups: &'a [u16],
}

impl<'a> GroupedSource<'a> {
    /// One FP8 (E4M3) byte per weight, none of them NaN.
    #[must_use]
    pub fn fp8(codes: &'a [u8], scales: &'a [f32], groups: &'a [u16]) -> Self {
        Self { code: FP8, codes, scales, zeros: &[], scale_codes: &[], groups }
    }

    /// Two unsigned weights per byte, low nibble first. `zeros` is shaped as `scales`. Scales keep 20 of their 24 significant bits.
    #[must_use]
    pub fn int4(codes: &'a [u8], scales: &'a [f32], zeros: &'a [u8], groups: &'a [u16]) -> Self {
        Self { code: INT4, codes, scales, zeros, scale_codes: &[], groups }
    }

    /// Two FP4 (E2M1) weights per byte, low nibble first. Scales are powers of two.
    #[must_use]
    pub fn mxfp4(codes: &'a [u8], scales: &'a [f32], groups: &'a [u16]) -> Self {
        Self { code: FP4, codes, scales, zeros: &[], scale_codes: &[], groups }
    }

    /// Two FP4 (E2M1) weights per byte, low nibble first. A scale is an E4M3 of `scale_codes`, `[rows, groups]`, times its row's.
    #[must_use]
    pub fn nvfp4(codes: &'a [u8], scale_codes: &'a [u8], row_scales: &'a [f32], groups: &'a [u16]) -> Self {
        Self { code: NVFP4, codes, scales: row_scales, zeros: &[], scale_codes, groups }
    }

    /// The groups of all rows together.
    pub(super) fn scale_count(&self) -> usize {
        if self.code == NVFP4 { self.scale_codes.len() } else { self.scales.len() }
    }

    pub(super) fn row_bytes(&self) -> usize {
        if self.code == FP8 { self.groups.len() } else { self.groups.len().div_ceil(2) }
    }

    /// Writes the codes of up to 16 rows from `first` on. FP8 is `[columns, 16]` bytes; nibbles are laid out as those of Q4_0.
    pub(super) fn copy_codes(&self, first: usize, lines: &mut [Line]) {
        let row_bytes = self.row_bytes();
        let rows = self.codes[first * row_bytes..].chunks_exact(row_bytes).take(LANES).enumerate();
        if self.code == FP8 {
            let columns: &mut [[u8; LANES]] = bytemuck::cast_slice_mut(lines);
            return rows.for_each(|(lane, row)| columns.iter_mut().zip(row).for_each(|(column, code)| column[lane] = *code));
        }
        for (lane, row) in rows {
            for (lines, codes) in lines.as_chunks_mut::<4>().0.iter_mut().zip(row.chunks(BLOCK / 2)) {
                let mut block = [0; BLOCK / 2];
                block[..codes.len()].copy_from_slice(codes);
                let spread = |at: usize| {
                    let (a, b) = (u32::from(block[at]), u32::from(block[at + 1]));
                    let [_, second, third, _] = byte_order(self.code);
                    (a & 15) | (a >> 4) << (8 * second) | (b & 15) << (8 * third) | (b >> 4) << 24
                };
                lines.iter_mut().enumerate().for_each(|(i, line)| line.0[lane] = spread(2 * i) | spread(2 * i + 8) << 4);
            }
        }
    }

    /// Writes the scales of the same rows, as [`Panel::group`] reads them.
    pub(super) fn copy_scales(&self, first: usize, count: usize, lines: &mut [Line]) {
        if self.code == NVFP4 {
            return self.copy_two_scales(first, count, lines);
        }
        for (lane, row) in self.scales[first * count..].chunks_exact(count).take(LANES).enumerate() {
            for (group, scale) in row.iter().enumerate() {
                match self.code {
                    FP8 => lines[group].0[lane] = (scale * 256.0).to_bits(),
                    INT4 => {
                        let zero = u32::from(self.zeros[(first + lane) * count + group]);
                        lines[group].0[lane] = (scale.to_bits() & !ZERO_BITS) | (zero & ZERO_BITS);
                    }
                    _ => {
                        // The exponent of half the scale, since `FP4_BYTES` doubles the values.
                        let exponent = (i32::from((scale.to_bits() >> 23) as u8) - 128).max(-127);
                        bytemuck::cast_slice_mut::<Line, [u8; LANES]>(lines)[group][lane] = exponent as u8;
                    }
                }
            }
        }
    }

    /// A line of the rows' scales, then a byte for each group and row.
    fn copy_two_scales(&self, first: usize, count: usize, lines: &mut [Line]) {
        for (lane, row) in self.scale_codes[first * count..].chunks_exact(count).take(LANES).enumerate() {
            // FP8 loads as a 256th, and `FP4_BYTES` doubles the values.
            lines[0].0[lane] = (self.scales[first + lane] * 128.0).to_bits();
            let groups: &mut [[u8; LANES]] = bytemuck::cast_slice_mut(&mut lines[1..]);
            groups.iter_mut().zip(row).for_each(|(group, code)| group[lane] = *code);
        }
    }
}

/// How the columns of a part share scales.
pub(crate) struct Groups {
    pub(crate) code: Code,
    /// Whether the 32 columns of each step are in one group; for NVFP4, those of each half.
    pub(crate) aligned: bool,
    /// Scales of a row.
    pub(super) count: usize,
    /// The group of each column, step by step.
    pub(crate) of_column: Vec<[u16; BLOCK]>,
}

impl Groups {
    pub(super) fn new(source: &GroupedSource<'_>, count: usize) -> Self {
        let padded = |groups: &[u16]| std::array::from_fn(|i| groups[i.min(groups.len() - 1)]);
        let of_column: Vec<[u16; BLOCK]> = source.groups.chunks(BLOCK).map(padded).collect();
        let run = if source.code == NVFP4 { BLOCK / 2 } else { BLOCK };
        let aligned = of_column.as_flattened().chunks(run).all(|run| run.iter().all(|group| *group == run[0]));
        Self { code: source.code, aligned, count, of_column }
    }

    /// Lines that the scales of a panel take.
    pub(super) fn scale_lines(&self) -> usize {
        match self.code {
            FP4 => self.count.div_ceil(4),
            NVFP4 => 1 + self.count.div_ceil(4),
            _ => self.count,
        }
    }

    /// Whether each step is 32 integers with one scale, so that integer dot products apply.
    pub(crate) fn has_integer_blocks(&self) -> bool {
        self.aligned && matches!(self.code, INT4 | FP4)
    }
}

/// Sixteen rows of a group-quantised part.
#[derive(Clone, Copy)]
pub(crate) struct Panel<'a, const CODE: Code> {
    pub(crate) lines: &'a [Line],
    scales: &'a [Line],
    pub(crate) groups: &'a [[u16; BLOCK]],
    aligned: bool,
}

impl<'a, const CODE: Code> Panel<'a, CODE> {
    #[inline(always)]
    pub(crate) fn new(part: &'a Part, panel: usize) -> Self {
        let groups = part.groups().filter(|groups| groups.code == CODE).expect("a kernel is chosen by the part's code");
        let each = groups.scale_lines();
        Self {
            lines: part.panel(panel),
            scales: &part.scales[panel * each..][..each],
            groups: &groups.of_column,
            aligned: groups.aligned,
        }
    }

    /// Scale and zero point of a group in each row.
    #[inline(always)]
    pub(crate) fn group<S: Simd>(&self, s: S, group: u16) -> [S::V; 2] {
        let group = usize::from(group);
        if CODE == FP4 {
            let exponents = s.load_bytes(&bytemuck::cast_slice::<Line, [u8; LANES]>(self.scales)[group]);
            return [s.power_of_two(s.add(exponents, s.splat(ROUND))), s.splat(FP4_ZERO)];
        }
        if CODE == NVFP4 {
            let own = s.load_fp8(&bytemuck::cast_slice::<Line, [u8; LANES]>(&self.scales[1..])[group]);
            return [s.mul(own, s.cast_floats(s.words(&self.scales[0].0))), s.splat(FP4_ZERO)];
        }
        let words = s.words(&self.scales[group].0);
        if CODE == FP8 {
            return [s.cast_floats(words), s.splat(0.0)];
        }
        [s.cast_floats(s.masked(words, !ZERO_BITS)), s.floats(s.masked(words, ZERO_BITS))]
    }

    /// Nibbles, one in each byte, as unsigned values.
    #[inline(always)]
    pub(crate) fn values<S: Simd>(s: S, nibbles: S::I) -> S::I {
        if CODE == FP4 || CODE == NVFP4 { s.lookup(nibbles, &FP4_BYTES) } else { nibbles }
    }

    /// 32 columns. With `ALIGNED` they all have the scale of the first, or for NVFP4 of the first of their half.
    #[inline(always)]
    pub(crate) fn step<S: Simd, const ALIGNED: bool>(&self, s: S, step: usize) -> Step<'a, S, CODE, ALIGNED> {
        let (each, groups) = (if CODE == FP8 { 8 } else { 4 }, &self.groups[step]);
        let first = self.group(s, groups[0]);
        let middle = if CODE == NVFP4 { self.group(s, groups[BLOCK / 2]) } else { first };
        Step { panel: *self, lines: &self.lines[step * each..][..each], groups, halves: [first, middle] }
    }

    /// All columns, in order.
    #[inline(always)]
    pub(super) fn unpack<S: Simd>(&self, s: S, out: &mut impl Unpacked) {
        for step in 0..self.groups.len() {
            match self.aligned {
                true => self.step::<S, true>(s, step).unpack(s, step * BLOCK / 2, out),
                false => self.step::<S, false>(s, step).unpack(s, step * BLOCK / 2, out),
            }
        }
    }

    /// Up to 32 weights of one row.
    pub(super) fn block(&self, step: usize, lane: usize, out: &mut [f32]) {
        for (i, out) in out.iter_mut().enumerate() {
            let group = usize::from(self.groups[step][i]);
            let nibble = || self.lines[4 * step + i / 4 % 4].0[lane].to_le_bytes()[byte_order(CODE)[i % 4]] >> (4 * (i / 16)) & 15;
            let byte = |lines: &[Line], index: usize| bytemuck::cast_slice::<Line, [u8; LANES]>(lines)[index][lane];
            *out = match CODE {
                FP8 => fp8_over_256(byte(self.lines, step * BLOCK + i)) * f32::from_bits(self.scales[group].0[lane]),
                INT4 => {
                    let word = self.scales[group].0[lane];
                    (f32::from(nibble()) - (word & ZERO_BITS) as f32) * f32::from_bits(word & !ZERO_BITS)
                }
                NVFP4 => {
                    let scale = fp8_over_256(byte(&self.scales[1..], group)) * f32::from_bits(self.scales[0].0[lane]);
                    (f32::from(FP4_BYTES[usize::from(nibble())]) - FP4_ZERO) * scale
                }
                _ => {
                    let scale = f32::from_bits(((i32::from(byte(self.scales, group) as i8) + 127) as u32) << 23);
                    (f32::from(FP4_BYTES[usize::from(nibble())]) - FP4_ZERO) * scale
                }
            };
        }
    }
}

/// 32 columns of a panel.
#[derive(Clone, Copy)]
pub(crate) struct Step<'a, S: Simd, const CODE: Code, const ALIGNED: bool> {
    panel: Panel<'a, CODE>,
    lines: &'a [Line],
    groups: &'a [u16; BLOCK],
    /// Scale and zero point of the first column of each half.
    halves: [[S::V; 2]; 2],
}

impl<S: Simd, const CODE: Code, const ALIGNED: bool> Step<'_, S, CODE, ALIGNED> {
    /// The weights of columns `4 quad..4 quad + 4`.
    #[inline(always)]
    #[allow(clippy::needless_range_loop, reason = "closures that are not inlined make vector instructions calls")]
    pub(crate) fn quad(&self, s: S, quad: usize) -> [S::V; 4] {
        let mut weights = if CODE == FP8 {
            let columns: &[[u8; LANES]; 4] = bytemuck::cast_ref(&self.lines[quad].0);
            [s.load_fp8(&columns[0]), s.load_fp8(&columns[1]), s.load_fp8(&columns[2]), s.load_fp8(&columns[3])]
        } else {
            let words = s.words(&self.lines[quad % 4].0);
            let bytes = Panel::<CODE>::values(s, if quad < 4 { s.low_nibbles(words) } else { s.high_nibbles(words) });
            let all = [s.byte::<0>(bytes), s.byte::<1>(bytes), s.byte::<2>(bytes), s.byte::<3>(bytes)];
            [all[0], all[byte_order(CODE)[1]], all[byte_order(CODE)[2]], all[3]]
        };
        for i in 0..4 {
            let [scale, zero] = if ALIGNED { self.halves[quad / 4] } else { self.panel.group(s, self.groups[4 * quad + i]) };
            weights[i] = s.mul(if CODE == FP8 { weights[i] } else { s.sub(weights[i], zero) }, scale);
        }
        weights
    }

    #[inline(always)]
    fn unpack(&self, s: S, first_pair: usize, out: &mut impl Unpacked) {
        for quad in 0..BLOCK / 4 {
            let [a, b, c, d] = self.quad(s, quad);
            out.put(s, first_pair + 2 * quad, a, b);
            out.put(s, first_pair + 2 * quad + 1, c, d);
        }
    }
}
