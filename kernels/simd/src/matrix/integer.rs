//! Reads the formats whose weights are small integers with a scale for every 32 or 16 columns. Matmuls and dequantisation see them all
//! through [`IntegerPanel`].
//!
//! A step is 32 columns, or eight *quads*: lines with a byte for each of four columns and 16 rows. Q8_0 stores those as they are. Other
//! formats have a line for each bit of a code, and [`fields`] says where a quad's bits are. As many quads as possible lie whole in the
//! low bits of a line, because one mask then unpacks them.

use millrace_ggml::GgmlType;

use super::grouped::{self, Panel};
use super::lut::{self, Lut};
use super::{BLOCK, Encoding, Format, Part, Scaled, Unpacked};
use crate::buffer::Line;
use crate::lanes::{LANES, Portable, Simd, prefetch_l2};
use crate::rows::{HALF_ZERO_CODE, ZERO_CODES};

/// Plain numbers, because kernels take them as const parameters.
pub(crate) type IntegerFormat = u8;
pub(crate) const Q8_0: IntegerFormat = 0;
pub(crate) const Q4_0: IntegerFormat = 1;
pub(crate) const Q4_1: IntegerFormat = 2;
pub(crate) const Q5_0: IntegerFormat = 3;
pub(crate) const Q5_1: IntegerFormat = 4;
pub(crate) const Q4_K: IntegerFormat = 5;
pub(crate) const Q5_K: IntegerFormat = 6;
pub(crate) const Q6_K: IntegerFormat = 7;
pub(crate) const INT4: IntegerFormat = 8;
pub(crate) const MXFP4: IntegerFormat = 9;
pub(crate) const IQ4_NL: IntegerFormat = 10;
pub(crate) const IQ4_XS: IntegerFormat = 11;
pub(crate) const LUT4: IntegerFormat = 12;

/// The values of IQ4's codes, plus 128: unsigned bytes, as Q8_0's are stored.
static IQ4_BYTES: [u8; 16] = [1, 24, 45, 63, 79, 93, 106, 118, 129, 141, 153, 166, 181, 197, 217, 241];

/// Quads of a step.
pub(crate) const QUADS: usize = BLOCK / 4;
/// Steps of a K-quant's block of 256.
pub(super) const K_STEPS: usize = 8;
/// Sets of 16 halves for such a block. Q4_K and Q5_K: the factors of scales and of minima, then three lines of words with a nibble for
/// each step: the low bits of its scale, those of its minimum, and the two high bits of both.
pub(super) const K_SETS: usize = 8;
/// Q6_K: the factor, then for each step the signed scale of each half.
pub(super) const Q6_K_SETS: usize = 1 + K_STEPS;
/// IQ4_XS: the factor, the two high bits of each step's scale, then a line of words with a nibble for its low bits.
pub(super) const IQ4_XS_SETS: usize = 4;

/// What a step's codes `q` stand for, given its two scales `a` and `b`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scaling {
    /// `a (q - zero)`, with this index into [`ZERO_CODES`].
    Zero(usize),
    /// `a q + b`.
    Min,
    /// `a (q - zero)` in the first 16 columns, and `b (q - zero)` in the others. The zero is this multiple of [`HALF_ZERO_CODE`].
    Halves(i32),
}

/// Some bits of a quad's codes: each byte of `line`, shifted right and masked.
#[derive(Clone, Copy)]
pub(super) struct Field {
    pub(super) line: usize,
    pub(super) shift: u32,
    /// Has the same bits in each byte.
    pub(super) mask: u32,
}

/// Where the codes of a quad are, if they have 4 to 6 `bits`.
#[inline(always)]
pub(super) const fn fields(bits: usize, quad: usize) -> (Field, [Option<Field>; 2]) {
    const fn field(line: usize, shift: u32, mask: u8) -> Field {
        Field { line, shift, mask: u32::from_le_bytes([mask; 4]) }
    }
    match (bits, quad) {
        (4, _) => (field(quad % 4, 4 * (quad / 4) as u32, 0x0f), [None; 2]),
        (5, 0..5) => (field(quad, 0, 0x1f), [None; 2]),
        (5, 5 | 6) => (field(quad - 5, 3, 0x1c), [Some(field(quad - 2, 5, 0x03)), None]),
        (5, _) => (field(2, 3, 0x1c), [Some(field(3, 7, 0x01)), Some(field(4, 6, 0x02))]),
        (_, 3 | 7) => {
            let first = quad / 4 * 3;
            (field(first, 6, 0x03), [Some(field(first + 1, 4, 0x0c)), Some(field(first + 2, 2, 0x30))])
        }
        _ => (field(quad - quad / 4, 0, 0x3f), [None; 2]),
    }
}

impl Field {
    #[inline(always)]
    fn read<S: Simd>(self, s: S, lines: &[Line]) -> S::I {
        let words = s.words(&lines[self.line].0);
        match (self.shift, self.mask) {
            (0, mask) => s.masked(words, mask),
            (4, 0x0f0f_0f0f) => s.high_nibbles(words),
            (shift, mask) => s.masked(s.shift_right(words, shift), mask),
        }
    }
}

impl Part {
    /// `None` unless integer dot products apply.
    pub(crate) fn integer_format(&self) -> Option<IntegerFormat> {
        match (&self.encoding, self.format) {
            (Encoding::Blocks(GgmlType::Q5_0), _) => Some(Q5_0),
            (Encoding::Blocks(GgmlType::Q5_1), _) => Some(Q5_1),
            (Encoding::Blocks(GgmlType::Q4_K), _) => Some(Q4_K),
            (Encoding::Blocks(GgmlType::Q5_K), _) => Some(Q5_K),
            (Encoding::Blocks(GgmlType::Q6_K), _) => Some(Q6_K),
            (Encoding::Blocks(GgmlType::IQ4_NL), _) => Some(IQ4_NL),
            (Encoding::Blocks(GgmlType::IQ4_XS), _) => Some(IQ4_XS),
            (Encoding::Lut(_), _) => Some(LUT4),
            (Encoding::Grouped(groups), _) if groups.has_integer_blocks() => {
                Some(if groups.code == grouped::FP4 { MXFP4 } else { INT4 })
            }
            (Encoding::Plain, Format::Q8_0) => Some(Q8_0),
            (Encoding::Plain, Format::Q4_0) => Some(Q4_0),
            (Encoding::Plain, Format::Q4_1) => Some(Q4_1),
            _ => None,
        }
    }
}

/// Whether the values of a format span a whole byte. Without byte dot products, its activations then need a tighter bound.
pub(crate) const fn spans_byte(format: IntegerFormat) -> bool {
    matches!(format, Q8_0 | IQ4_NL | IQ4_XS)
}

/// Sixteen rows of a part in format `F`.
#[derive(Clone, Copy)]
pub(crate) struct IntegerPanel<'a, const F: IntegerFormat> {
    lines: &'a [Line],
    scales: &'a [[u16; LANES]],
    int4: Option<Panel<'a, { grouped::INT4 }>>,
    mxfp4: Option<Panel<'a, { grouped::FP4 }>>,
    /// The values of the codes. Only IQ4 and LUT4 look them up here.
    pub(crate) table: &'a [u8; 16],
    /// Whether [`Self::mins`] gives anything but zeros.
    pub(crate) has_mins: bool,
}

impl<'a, const F: IntegerFormat> IntegerPanel<'a, F> {
    /// Stored bits of a weight, and so the lines of a step.
    pub(crate) const BITS: usize = match F {
        Q8_0 => 8,
        Q6_K => 6,
        Q5_0 | Q5_1 | Q5_K => 5,
        _ => 4,
    };
    pub(crate) const SCALING: Scaling = match F {
        Q4_0 => Scaling::Zero(0),
        MXFP4 => Scaling::Zero(1),
        Q5_0 => Scaling::Zero(2),
        Q8_0 | IQ4_NL | IQ4_XS => Scaling::Zero(3),
        Q6_K => Scaling::Halves(1),
        LUT4 => Scaling::Halves(lut::ZERO / HALF_ZERO_CODE),
        _ => Scaling::Min,
    };

    #[inline(always)]
    pub(crate) fn new(part: &'a Part, panel: usize) -> Self {
        let (table, has_mins) = match &part.encoding {
            Encoding::Lut(Lut { bytes, has_mins }) if F == LUT4 => (bytes, *has_mins),
            _ => (&IQ4_BYTES, false),
        };
        Self {
            table,
            has_mins,
            lines: part.panel(panel),
            scales: part.panel_scales(panel),
            int4: (F == INT4).then(|| Panel::new(part, panel)),
            mxfp4: (F == MXFP4).then(|| Panel::new(part, panel)),
        }
    }

    /// The lines of a step, for [`Self::quad`].
    #[inline(always)]
    pub(crate) fn step(&self, step: usize) -> &'a [Line] {
        &self.lines[step * Self::BITS..][..Self::BITS]
    }

    /// The codes of columns `4 quad..4 quad + 4`, as unsigned bytes. `table` is the panel's.
    #[inline(always)]
    pub(crate) fn quad<S: Simd>(s: S, lines: &[Line], table: &[u8; 16], quad: usize) -> S::I {
        if F == Q8_0 {
            return s.words(&lines[quad].0);
        }
        let (first, [second, third]) = fields(Self::BITS, quad);
        let mut codes = first.read(s, lines);
        if let Some(second) = second {
            codes = s.or(codes, second.read(s, lines));
        }
        if let Some(third) = third {
            codes = s.or(codes, third.read(s, lines));
        }
        match F {
            MXFP4 => Panel::<{ grouped::FP4 }>::values(s, codes),
            IQ4_NL | IQ4_XS | LUT4 => s.lookup(codes, table),
            _ => codes,
        }
    }

    /// The two scales of a step, as [`Scaling`] names them.
    #[inline(always)]
    pub(crate) fn scales<S: Simd>(&self, s: S, step: usize) -> [S::V; 2] {
        match (F, self.int4, self.mxfp4) {
            (Q4_K | Q5_K, ..) => self.k_scales(s, step),
            (Q6_K, ..) => {
                let sets = &self.scales[step / K_STEPS * Q6_K_SETS..][..Q6_K_SETS];
                let (factor, halves) = (s.load_f16(&sets[0]), bytemuck::cast_ref::<_, [[u8; LANES]; 2]>(&sets[1 + step % K_STEPS]));
                [s.mul(factor, s.load_bytes(&halves[0])), s.mul(factor, s.load_bytes(&halves[1]))]
            }
            (IQ4_XS, ..) => [self.iq4_xs_scale(s, step), s.splat(0.0)],
            (LUT4, ..) => lut::scales(s, self.scales, step),
            (Q4_1 | Q5_1, ..) => {
                let sets = &self.scales.as_chunks::<2>().0[step];
                [s.load_f16(&sets[0]), s.load_f16(&sets[1])]
            }
            (INT4, Some(panel), _) => {
                let [scale, zero] = panel.group(s, panel.groups[step][0]);
                [scale, s.mul(scale, s.sub(s.splat(0.0), zero))]
            }
            (MXFP4, _, Some(panel)) => panel.group(s, panel.groups[step][0]),
            _ => [s.load_f16(&self.scales[step]), s.splat(0.0)],
        }
    }

    /// What LUT4 adds to the weights of each half of a step.
    #[inline(always)]
    pub(crate) fn mins<S: Simd>(&self, s: S, step: usize) -> [S::V; 2] {
        if F == LUT4 { lut::mins(s, self.scales, step) } else { [s.splat(0.0); 2] }
    }

    #[inline(always)]
    #[allow(clippy::needless_range_loop, reason = "this loop becomes one widening load")]
    fn iq4_xs_scale<S: Simd>(&self, s: S, step: usize) -> S::V {
        let sets = &self.scales.as_chunks::<IQ4_XS_SETS>().0[step / K_STEPS];
        let run = (step % K_STEPS) as u32;
        let mut highs = [0; LANES];
        for lane in 0..LANES {
            highs[lane] = u32::from(sets[1][lane]) << 4;
        }

        let lows = &bytemuck::cast_ref::<_, [[u32; LANES]; 2]>(sets)[1];
        let low = s.masked(s.shift_right(s.words(lows), 4 * run), 15);
        let high = s.masked(s.shift_right(s.words(&highs), 2 * run), 48);
        s.mul(s.load_f16(&sets[0]), s.sub(s.floats(s.or(low, high)), s.splat(32.0)))
    }

    #[inline(always)]
    fn k_scales<S: Simd>(&self, s: S, step: usize) -> [S::V; 2] {
        let sets = &self.scales.as_chunks::<K_SETS>().0[step / K_STEPS];
        let (words, bit) = (&bytemuck::cast_ref::<_, [[u32; LANES]; 4]>(sets)[1..], 4 * (step % K_STEPS) as u32);
        let high = s.shift_right(s.words(&words[2]), bit);
        let scale = s.or(s.masked(s.shift_right(s.words(&words[0]), bit), 15), s.masked(s.shift_left(high, 4), 48));
        let min = s.or(s.masked(s.shift_right(s.words(&words[1]), bit), 15), s.masked(s.shift_left(high, 2), 48));
        [s.mul(s.load_f16(&sets[0]), s.floats(scale)), s.mul(s.load_f16(&sets[1]), s.floats(min))]
    }

    /// How to dequantise each half of a step.
    #[inline(always)]
    pub(super) fn scaled<S: Simd>(&self, s: S, step: usize) -> [Scaled<S::V>; 2] {
        let ([a, b], none) = (self.scales(s, step), s.splat(0.0));
        let (second, mins, zero) = match Self::SCALING {
            Scaling::Zero(index) => (a, [none; 2], ZERO_CODES[index] as f32),
            Scaling::Min => (a, [b; 2], 0.0),
            Scaling::Halves(zeros) => (b, self.mins(s, step), (zeros * HALF_ZERO_CODE) as f32),
        };
        [Scaled { scale: a, min: mins[0], zero }, Scaled { scale: second, min: mins[1], zero }]
    }

    /// The 32 weights of one row at `(panel, step, lane)`.
    pub(super) fn dequantise(part: &'a Part, (panel, step, lane): (usize, usize, usize), out: &mut [f32]) {
        let panel = Self::new(part, panel);
        let halves = panel.scaled(Portable, step);
        for (quad, out) in out.chunks_mut(4).enumerate() {
            let codes = Self::quad(Portable, panel.step(step), panel.table, quad)[lane];
            for (out, code) in out.iter_mut().zip(codes.to_le_bytes()) {
                *out = halves[quad / 4].number(Portable, Portable.splat(f32::from(code)))[lane];
            }
        }
    }

    /// All columns of a panel, dequantised.
    #[inline(always)]
    pub(super) fn unpack<S: Simd>(s: S, part: &'a Part, panel: usize, out: &mut impl Unpacked) {
        // Matmuls go through pairs of panels: this one's place in the next pair.
        let (this, next) = (Self::new(part, panel), Self::new(part, if panel + 2 < part.panels() { panel + 2 } else { panel }));
        for step in 0..part.steps {
            prefetch_l2(next.step(step));
            prefetch_l2(&next.scales[step * next.scales.len() / part.steps..][..1]);
            let (lines, scaled) = (this.step(step), this.scaled(s, step));
            for quad in 0..QUADS {
                let (pair, codes) = (step * BLOCK / 2 + 2 * quad, Self::quad(s, lines, this.table, quad));
                match F {
                    Q8_0 | IQ4_NL | IQ4_XS => out.quad::<S, false>(s, pair, codes, &scaled[0]),
                    _ => out.quad::<S, true>(s, pair, codes, &scaled[quad / 4]),
                }
            }
        }
    }
}
