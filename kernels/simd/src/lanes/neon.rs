//! The lanes in four registers of NEON.
//!
//! `sdot`, `usdot` and `bfdot` are assembly, because stable Rust has no intrinsics for them.

use std::arch::aarch64::*;
use std::arch::asm;

use super::{FP8_BITS, LANES, Simd};
use crate::buffer::Line;
use crate::isa::Isa;

/// NEON is there; with `DOT` `sdot` too, and with `I8MM` `usdot` and `bfdot`. Made only by [`Neon::new`].
#[derive(Clone, Copy)]
pub(crate) struct Neon<const DOT: bool, const I8MM: bool>(());

impl<const DOT: bool, const I8MM: bool> Neon<DOT, I8MM> {
    pub(crate) fn new() -> Option<Self> {
        let isa = match (DOT, I8MM) {
            (_, true) => Isa::NeonI8mm,
            (true, false) => Isa::NeonDot,
            (false, false) => Isa::Neon,
        };
        isa.is_available().then_some(Self(()))
    }

    /// `sum + w . x` in each lane, with the bytes of `w` taken as signed.
    #[inline(always)]
    fn dot_signed(self, sum: uint32x4_t, w: uint32x4_t, x: u32) -> uint32x4_t {
        // SAFETY: `self` proves NEON, and `sdot` where `DOT` is set.
        unsafe {
            if DOT {
                return sdot(sum, w, x);
            }
            let w = vreinterpretq_s8_u32(w);
            let x = vreinterpretq_s8_u32(vdupq_n_u32(x));
            let low = vpaddlq_s16(vmull_s8(vget_low_s8(w), vget_low_s8(x)));
            let high = vpaddlq_s16(vmull_high_s8(w, x));
            vaddq_u32(sum, vreinterpretq_u32_s32(vpaddq_s32(low, high)))
        }
    }
}

/// A value for each of the four registers, in which each name stands for its register of that place. See `both!` of AVX2.
macro_rules! four {
    ($($name:ident),+ => $value:expr) => {
        [
            { $(let $name = $name[0];)+ $value },
            { $(let $name = $name[1];)+ $value },
            { $(let $name = $name[2];)+ $value },
            { $(let $name = $name[3];)+ $value },
        ]
    };
}

/// Methods that are one expression for each register.
macro_rules! neon {
    ($($name:ident($($arg:ident: $type:ty),+) -> $result:ty = $value:expr;)+) => {$(
        #[inline(always)]
        fn $name(self, $($arg: $type),+) -> $result {
            // SAFETY: `self` proves NEON, and such instructions ask for nothing else.
            unsafe { four!($($arg),+ => $value) }
        }
    )+};
}

/// Dot products of each lane's four bytes with those of `x`, which is not copied to the other lanes first.
macro_rules! byte_dots {
    ($($name:ident needs $feature:literal;)+) => {$(
        #[inline]
        #[target_feature(enable = $feature)]
        fn $name(mut sum: uint32x4_t, w: uint32x4_t, x: u32) -> uint32x4_t {
            // SAFETY: an instruction of the feature that this function asks for, between registers.
            unsafe {
                asm!(
                    concat!(stringify!($name), " {0:v}.4s, {1:v}.16b, {2:v}.4b[0]"),
                    inout(vreg) sum,
                    in(vreg) w,
                    in(vreg) f32::from_bits(x),
                    options(pure, nomem, nostack, preserves_flags),
                );
            }
            sum
        }
    )+};
}

byte_dots! {
    sdot needs "dotprod";
    usdot needs "i8mm";
}

#[inline]
#[target_feature(enable = "bf16")]
fn bfdot(mut sum: float32x4_t, a: uint32x4_t, b: uint32x4_t) -> float32x4_t {
    // SAFETY: an instruction of BF16, which this function asks for, between registers.
    unsafe {
        asm!(
            "bfdot {0:v}.4s, {1:v}.8h, {2:v}.8h",
            inout(vreg) sum,
            in(vreg) a,
            in(vreg) b,
            options(pure, nomem, nostack, preserves_flags),
        );
    }
    sum
}

/// The bits of the nearest bfloat16, in the upper half of each word.
#[inline]
#[target_feature(enable = "neon")]
fn rounded(x: float32x4_t) -> uint16x8_t {
    let bits = vreinterpretq_u32_f32(x);
    let odd = vandq_u32(vshrq_n_u32::<16>(bits), vdupq_n_u32(1));
    let nearest = vaddq_u32(bits, vaddq_u32(odd, vdupq_n_u32(0x7fff)));
    let quiet = vorrq_u32(bits, vdupq_n_u32(0x0040_0000));
    vreinterpretq_u16_u32(vbslq_u32(vceqq_f32(x, x), nearest, quiet))
}

/// Eight lanes as bfloat16, in order.
#[inline]
#[target_feature(enable = "neon")]
fn packed(first: float32x4_t, second: float32x4_t) -> uint32x4_t {
    vreinterpretq_u32_u16(vuzp2q_u16(rounded(first), rounded(second)))
}

/// Sixteen numbers in half precision, widened.
#[inline]
#[target_feature(enable = "neon")]
fn from_f16([first, last]: [uint16x8_t; 2]) -> [float32x4_t; 4] {
    let quarters = [vget_low_u16(first), vget_high_u16(first), vget_low_u16(last), vget_high_u16(last)];
    four!(quarters => vcvt_f32_f16(vreinterpret_f16_u16(quarters)))
}

/// Loads and stores are casts, because arrays of numbers and of registers have one layout.
impl<const DOT: bool, const I8MM: bool> Simd for Neon<DOT, I8MM> {
    type V = [float32x4_t; 4];
    type I = [uint32x4_t; 4];
    /// Two rows by two panels take 16 of the 32 registers.
    const ROWS: usize = 2;
    const BYTE_ROWS: usize = 1;
    const BYTE_ROWS_ALONE: usize = 4;
    const PAIRS: bool = I8MM;
    const CENTERS_Q8: bool = !I8MM;

    neon! {
        add(a: Self::V, b: Self::V) -> Self::V = vaddq_f32(a, b);
        sub(a: Self::V, b: Self::V) -> Self::V = vsubq_f32(a, b);
        mul(a: Self::V, b: Self::V) -> Self::V = vmulq_f32(a, b);
        div(a: Self::V, b: Self::V) -> Self::V = vdivq_f32(a, b);
        fma(a: Self::V, b: Self::V, c: Self::V) -> Self::V = vfmaq_f32(c, a, b);
        max(a: Self::V, b: Self::V) -> Self::V = vbslq_f32(vcgtq_f32(a, b), a, b);
        low_nibbles(x: Self::I) -> Self::I = vandq_u32(x, vdupq_n_u32(0x0f0f_0f0f));
        high_nibbles(x: Self::I) -> Self::I = vreinterpretq_u32_u8(vshrq_n_u8::<4>(vreinterpretq_u8_u32(x)));
        or(a: Self::I, b: Self::I) -> Self::I = vorrq_u32(a, b);
        floats(x: Self::I) -> Self::V = vcvtq_f32_s32(vreinterpretq_s32_u32(x));
        cast_floats(x: Self::I) -> Self::V = vreinterpretq_f32_u32(x);
        low_halves(x: Self::I) -> Self::V = vreinterpretq_f32_u32(vshlq_n_u32::<16>(x));
        high_halves(x: Self::I) -> Self::V = vreinterpretq_f32_u32(vandq_u32(x, vdupq_n_u32(0xffff_0000)));
        halves(low: Self::V, high: Self::V) -> Self::I = vreinterpretq_u32_u16(vtrn2q_u16(rounded(low), rounded(high)));
        power_of_two(x: Self::V) -> Self::V = {
            let bits = vshlq_n_u32::<23>(vreinterpretq_u32_f32(x));
            vreinterpretq_f32_u32(vaddq_u32(bits, vdupq_n_u32(127 << 23)))
        };
    }

    const FOLD_ORDER: [usize; LANES] = [0, 8, 4, 12, 1, 9, 5, 13, 2, 10, 6, 14, 3, 11, 7, 15];

    /// The four registers of each, then neighbouring lanes twice. The sums are in the first eight lanes.
    #[inline(always)]
    fn fold(self, x: [Self::V; LANES / 2]) -> Self::V {
        // SAFETY: `self` proves NEON.
        unsafe {
            let mut sums = [vdupq_n_f32(0.0); 2];
            for (sum, x) in sums.iter_mut().zip(x.as_chunks::<4>().0) {
                let [a, b, c, d] = four!(x => vaddq_f32(vaddq_f32(x[0], x[2]), vaddq_f32(x[1], x[3])));
                *sum = vpaddq_f32(vpaddq_f32(a, b), vpaddq_f32(c, d));
            }
            [sums[0], sums[1], sums[0], sums[1]]
        }
    }

    #[inline(always)]
    fn join(self, first: Self::V, last: Self::V) -> Self::V {
        [first[0], first[1], last[0], last[1]]
    }

    /// Squares of four by four words.
    #[inline(always)]
    fn transpose(self, from: &[Line; LANES], to: &mut [Line; LANES]) {
        for (down, rows) in from.as_chunks::<4>().0.iter().enumerate() {
            for (across, columns) in to.as_chunks_mut::<4>().0.iter_mut().enumerate() {
                // SAFETY: `self` proves NEON; four words are read from a line's quarter, and written to another.
                unsafe {
                    let [a, b, c, d] = four!(rows => vld1q_u32(rows.0[4 * across..].as_ptr()));
                    let low = [vzip1q_u32(a, c), vzip1q_u32(b, d)];
                    let high = [vzip2q_u32(a, c), vzip2q_u32(b, d)];
                    for ([first, second], [a, b]) in columns.as_chunks_mut().0.iter_mut().zip([low, high]) {
                        vst1q_u32(first.0[4 * down..].as_mut_ptr(), vzip1q_u32(a, b));
                        vst1q_u32(second.0[4 * down..].as_mut_ptr(), vzip2q_u32(a, b));
                    }
                }
            }
        }
    }

    #[inline(always)]
    fn splat(self, x: f32) -> Self::V {
        // SAFETY: `self` proves NEON.
        unsafe { [vdupq_n_f32(x); 4] }
    }

    #[inline(always)]
    fn splat_word(self, x: u32) -> Self::I {
        // SAFETY: `self` proves NEON.
        unsafe { [vdupq_n_u32(x); 4] }
    }

    #[inline(always)]
    fn load(self, from: &[f32; LANES]) -> Self::V {
        bytemuck::cast(*from)
    }

    #[inline(always)]
    fn store(self, x: Self::V, to: &mut [f32; LANES]) {
        *to = bytemuck::cast(x);
    }

    #[inline(always)]
    fn words(self, from: &[u32; LANES]) -> Self::I {
        bytemuck::cast(*from)
    }

    #[inline(always)]
    fn store_words(self, x: Self::I, to: &mut [u32; LANES]) {
        *to = bytemuck::cast(x);
    }

    #[inline(always)]
    fn load_bf16(self, from: &[u16; LANES]) -> Self::V {
        let [a, b]: [uint16x8_t; 2] = bytemuck::cast(*from);
        // SAFETY: `self` proves NEON.
        unsafe {
            let zero = vdupq_n_u16(0);
            let words = [vzip1q_u16(zero, a), vzip2q_u16(zero, a), vzip1q_u16(zero, b), vzip2q_u16(zero, b)];
            four!(words => vreinterpretq_f32_u16(words))
        }
    }

    #[inline(always)]
    fn load_bytes(self, from: &[u8; LANES]) -> Self::V {
        let bytes: int8x16_t = bytemuck::cast(*from);
        // SAFETY: `self` proves NEON.
        unsafe {
            let [a, b] = [vmovl_s8(vget_low_s8(bytes)), vmovl_high_s8(bytes)];
            let words = [vmovl_s16(vget_low_s16(a)), vmovl_high_s16(a), vmovl_s16(vget_low_s16(b)), vmovl_high_s16(b)];
            four!(words => vcvtq_f32_s32(words))
        }
    }

    #[inline(always)]
    fn load_f16(self, from: &[u16; LANES]) -> Self::V {
        // SAFETY: `self` proves NEON.
        unsafe { from_f16(bytemuck::cast(*from)) }
    }

    #[inline(always)]
    fn load_fp8(self, from: &[u8; LANES]) -> Self::V {
        let bytes: int8x16_t = bytemuck::cast(*from);
        // SAFETY: `self` proves NEON.
        unsafe {
            let bits = vdupq_n_u16(FP8_BITS);
            let first = vreinterpretq_u16_s16(vshll_n_s8::<7>(vget_low_s8(bytes)));
            let last = vreinterpretq_u16_s16(vshll_high_n_s8::<7>(bytes));
            from_f16([vandq_u16(first, bits), vandq_u16(last, bits)])
        }
    }

    #[inline(always)]
    fn masked(self, x: Self::I, mask: u32) -> Self::I {
        // SAFETY: `self` proves NEON.
        unsafe { four!(x => vandq_u32(x, vdupq_n_u32(mask))) }
    }

    #[inline(always)]
    fn shift_left(self, x: Self::I, bits: u32) -> Self::I {
        // SAFETY: `self` proves NEON.
        unsafe { four!(x => vshlq_u32(x, vdupq_n_s32(bits as i32))) }
    }

    #[inline(always)]
    fn shift_right(self, x: Self::I, bits: u32) -> Self::I {
        // SAFETY: `self` proves NEON.
        unsafe { four!(x => vshlq_u32(x, vdupq_n_s32(-(bits as i32)))) }
    }

    #[inline(always)]
    fn lookup(self, x: Self::I, table: &[u8; 16]) -> Self::I {
        let table: uint8x16_t = bytemuck::cast(*table);
        // SAFETY: `self` proves NEON.
        unsafe { four!(x => vreinterpretq_u32_u8(vqtbl1q_u8(table, vreinterpretq_u8_u32(x)))) }
    }

    #[inline(always)]
    fn byte<const J: i32>(self, x: Self::I) -> Self::V {
        let bytes = self.masked(self.shift_right(x, 8 * J as u32), 0xff);
        // SAFETY: `self` proves NEON.
        unsafe { four!(bytes => vcvtq_f32_u32(bytes)) }
    }

    #[inline(always)]
    fn dot_bytes(self, sum: Self::I, w: Self::I, x: u32) -> Self::I {
        let sum = self.dot_q8(sum, w, x);
        if I8MM {
            return sum;
        }
        let taken_off = 128 * x.to_le_bytes().into_iter().map(|x| i32::from(x as i8)).sum::<i32>();
        // SAFETY: `self` proves NEON.
        unsafe { four!(sum => vaddq_u32(sum, vdupq_n_u32(taken_off as u32))) }
    }

    #[inline(always)]
    fn dot_q8(self, sum: Self::I, w: Self::I, x: u32) -> Self::I {
        // SAFETY: `self` proves NEON, and `usdot` where `I8MM` is set.
        unsafe {
            if I8MM {
                return four!(sum, w => usdot(sum, w, x));
            }
            four!(sum, w => self.dot_signed(sum, veorq_u32(w, vdupq_n_u32(0x8080_8080)), x))
        }
    }

    /// Codes of up to seven bits are the same signed and unsigned.
    #[inline(always)]
    fn dot_nibbles(self, sum: Self::I, w: Self::I, x: u32) -> Self::I {
        four!(sum, w => self.dot_signed(sum, w, x))
    }

    #[inline(always)]
    fn begin_dots(self, offset: i32, w: Self::I, x: u32) -> Self::I {
        self.dot_nibbles(self.splat_word(offset as u32), w, x)
    }

    #[inline(always)]
    fn dot_q6(self, sum: Self::I, w: [Self::I; 2], x: [u32; 2]) -> Self::I {
        self.dot_nibbles(self.dot_nibbles(sum, w[0], x[0]), w[1], x[1])
    }

    /// The rows of a tile share the separation of the halves of `w`.
    #[inline(always)]
    fn dot_int16(self, sum: Self::I, w: Self::I, x: u32) -> Self::I {
        // SAFETY: `self` proves NEON.
        unsafe {
            let x = vreinterpret_s16_u32(vdup_n_u32(x));
            let mut sum = four!(sum => vreinterpretq_s32_u32(sum));
            let w = four!(w => vreinterpretq_s16_u32(w));
            for ([first, second], [a, b]) in sum.as_chunks_mut().0.iter_mut().zip(w.as_chunks().0) {
                let [low, high] = [vuzp1q_s16(*a, *b), vuzp2q_s16(*a, *b)];
                *first = vmlal_lane_s16::<1>(vmlal_lane_s16::<0>(*first, vget_low_s16(low), x), vget_low_s16(high), x);
                *second = vmlal_high_lane_s16::<1>(vmlal_high_lane_s16::<0>(*second, low, x), high, x);
            }
            four!(sum => vreinterpretq_u32_s32(sum))
        }
    }

    #[inline(always)]
    fn narrow(self, first: Self::V, second: Self::V) -> Self::I {
        // SAFETY: `self` proves NEON.
        unsafe {
            [packed(first[0], first[1]), packed(first[2], first[3]), packed(second[0], second[1]), packed(second[2], second[3])]
        }
    }

    /// `bfdot` rounds to odd and flushes subnormals, so its sums differ from those of x86 in the last bits.
    #[inline(always)]
    fn dot_pairs(self, sum: Self::V, a: Self::I, b: Self::I) -> Self::V {
        if I8MM {
            // SAFETY: `self` proves `bfdot`.
            return unsafe { four!(sum, a, b => bfdot(sum, a, b)) };
        }
        let sum = self.fma(self.low_halves(a), self.low_halves(b), sum);
        self.fma(self.high_halves(a), self.high_halves(b), sum)
    }

    #[inline(always)]
    fn interleave(self, a: Self::I, b: Self::I) -> [Self::I; 2] {
        // SAFETY: `self` proves NEON.
        let zipped = unsafe {
            four!(a, b => {
                let (a, b) = (vreinterpretq_u16_u32(a), vreinterpretq_u16_u32(b));
                [vzip1q_u16(a, b), vzip2q_u16(a, b)]
            })
        };
        bytemuck::cast(zipped)
    }

    /// [`Self::interleave`] keeps the order.
    #[inline(always)]
    fn in_order(self, x: [Self::V; 2]) -> [Self::V; 2] {
        x
    }
}
