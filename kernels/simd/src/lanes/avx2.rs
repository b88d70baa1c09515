//! The lanes in two registers of AVX2.

use super::{FP8_BITS, LANES, Simd};
use crate::buffer::Line;
use crate::isa::Isa;
use std::arch::x86_64::*;

/// AVX2, FMA and F16C are there; with `DOT` AVX-VNNI too. Made only by [`Avx2::new`].
#[derive(Clone, Copy)]
pub(crate) struct Avx2<const DOT: bool>(());

impl<const DOT: bool> Avx2<DOT> {
    pub(crate) fn new() -> Option<Self> {
        let isa = if DOT { Isa::Avx2Dot } else { Isa::Avx2 };
        isa.is_available().then_some(Self(()))
    }
}

/// A value for each of the two registers, in which a name of a pair is one of them. A macro and not `map`: a closure that is not inlined is not compiled
/// for the instruction set, and makes each of its instructions a call.
macro_rules! both {
    ($($pair:ident),+ => $value:expr) => {{
        let first = {
            $(let $pair = $pair[0];)+
            $value
        };
        $(let $pair = $pair[1];)+
        [first, $value]
    }};
}

/// As `avx512!`, with `both!`.
macro_rules! avx2 {
    ($($name:ident($($arg:ident: $type:ty),+) -> $result:ty = $value:expr;)+) => {$(
        #[inline(always)]
        fn $name(self, $($arg: $type),+) -> $result {
            // SAFETY: `self` proves AVX2 and FMA, and such instructions ask for nothing else.
            unsafe { both!($($arg),+ => $value) }
        }
    )+};
}

/// Rounded to the nearest bfloat16, which stands in the upper halves of the words.
#[inline]
#[target_feature(enable = "avx2")]
fn rounded(x: __m256) -> __m256i {
    let bits = _mm256_castps_si256(x);
    let odd = _mm256_and_si256(_mm256_srli_epi32::<16>(bits), _mm256_set1_epi32(1));
    let nearest = _mm256_add_epi32(bits, _mm256_add_epi32(odd, _mm256_set1_epi32(0x7fff)));
    let quiet = _mm256_or_si256(bits, _mm256_set1_epi32(0x0040_0000));
    let nan = _mm256_castps_si256(_mm256_cmp_ps::<_CMP_UNORD_Q>(x, x));
    _mm256_blendv_epi8(nearest, quiet, nan)
}

/// Words whose halves are `low` and `high` rounded.
#[inline]
#[target_feature(enable = "avx2")]
fn joined(low: __m256, high: __m256) -> __m256i {
    _mm256_blend_epi16::<0b1010_1010>(_mm256_srli_epi32::<16>(rounded(low)), rounded(high))
}

/// Sixteen lanes as halves, in order.
#[inline]
#[target_feature(enable = "avx2")]
fn packed(x: [__m256; 2]) -> __m256i {
    let low = _mm256_srli_epi32::<16>(rounded(x[0]));
    let high = _mm256_srli_epi32::<16>(rounded(x[1]));
    _mm256_permute4x64_epi64::<0b11_01_10_00>(_mm256_packus_epi32(low, high))
}

/// `sum + w . x` by one instruction that multiplies and one that adds. Assembly, because the compiler may reorder sums of whole numbers, and then keeps
/// more products than there are registers.
macro_rules! multiply_add {
    ($($name:ident = $multiply:literal, $add:literal;)+) => {$(
        #[inline]
        #[target_feature(enable = "avx2")]
        fn $name([mut low, mut high]: [__m256i; 2], w: [__m256i; 2], x: __m256i) -> [__m256i; 2] {
            // SAFETY: instructions of AVX2, which this function asks for, on registers that are named below.
            unsafe {
                std::arch::asm!(
                    concat!($multiply, " {product}, {w_low}, {x}"),
                    concat!($multiply, " {x}, {w_high}, {x}"),
                    concat!($add, " {low}, {low}, {product}"),
                    concat!($add, " {high}, {high}, {x}"),
                    low = inout(ymm_reg) low,
                    high = inout(ymm_reg) high,
                    w_low = in(ymm_reg) w[0],
                    w_high = in(ymm_reg) w[1],
                    x = inout(ymm_reg) x => _,
                    product = out(ymm_reg) _,
                    options(nomem, nostack, preserves_flags),
                );
            }
            [low, high]
        }
    )+};
}

multiply_add! {
    add_int16 = "vpmaddwd", "vpaddd";
    add_nibbles = "vpmaddubsw", "vpaddw";
}

/// Assembly, because the compiler splits the intrinsic into a multiplication and an addition.
#[inline]
#[target_feature(enable = "avx2,avxvnni")]
fn vpdpwssd(mut sum: __m256i, w: __m256i, x: __m256i) -> __m256i {
    // SAFETY: an instruction of AVX-VNNI, which this function asks for, between registers. Without `{vex}` it would need AVX-512.
    unsafe {
        std::arch::asm!(
            "{{vex}} vpdpwssd {}, {}, {}",
            inout(ymm_reg) sum,
            in(ymm_reg) w,
            in(ymm_reg) x,
            options(nomem, nostack, preserves_flags),
        );
    }
    sum
}

/// `sum` and both halves of each word of `halves`. Assembly, as above.
#[inline]
#[target_feature(enable = "avx2")]
fn add_halves(mut sum: __m256i, halves: __m256i) -> __m256i {
    let words = _mm256_madd_epi16(halves, _mm256_set1_epi16(1));
    // SAFETY: an instruction of AVX2, which this function asks for, between registers.
    unsafe {
        std::arch::asm!("vpaddd {0}, {0}, {1}", inout(ymm_reg) sum, in(ymm_reg) words, options(nomem, nostack, preserves_flags))
    };
    sum
}

impl<const DOT: bool> Simd for Avx2<DOT> {
    type V = [__m256; 2];
    type I = [__m256i; 2];
    const ROWS: usize = 2;
    const ROWS_ALONE: usize = 6;
    const BYTE_ROWS: usize = 2;
    const BYTE_ROWS_ALONE: usize = 4;
    const EXPANDED_ROWS_MIN: usize = 12;
    const IS_AVX2: bool = true;

    avx2! {
        add(a: Self::V, b: Self::V) -> Self::V = _mm256_add_ps(a, b);
        sub(a: Self::V, b: Self::V) -> Self::V = _mm256_sub_ps(a, b);
        mul(a: Self::V, b: Self::V) -> Self::V = _mm256_mul_ps(a, b);
        div(a: Self::V, b: Self::V) -> Self::V = _mm256_div_ps(a, b);
        fma(a: Self::V, b: Self::V, c: Self::V) -> Self::V = _mm256_fmadd_ps(a, b, c);
        max(a: Self::V, b: Self::V) -> Self::V = _mm256_max_ps(a, b);
        low_nibbles(x: Self::I) -> Self::I = _mm256_and_si256(x, _mm256_set1_epi8(15));
        high_nibbles(x: Self::I) -> Self::I = _mm256_and_si256(_mm256_srli_epi16::<4>(x), _mm256_set1_epi8(15));
        or(a: Self::I, b: Self::I) -> Self::I = _mm256_or_si256(a, b);
        floats(x: Self::I) -> Self::V = _mm256_cvtepi32_ps(x);
        cast_floats(x: Self::I) -> Self::V = _mm256_castsi256_ps(x);
        low_halves(x: Self::I) -> Self::V = _mm256_castsi256_ps(_mm256_slli_epi32::<16>(x));
        high_halves(x: Self::I) -> Self::V = _mm256_castsi256_ps(_mm256_and_si256(x, _mm256_set1_epi32(0xffff_0000u32 as i32)));
        halves(low: Self::V, high: Self::V) -> Self::I = joined(low, high);
        power_of_two(x: Self::V) -> Self::V = {
            let bits = _mm256_slli_epi32::<23>(_mm256_castps_si256(x));
            _mm256_castsi256_ps(_mm256_add_epi32(bits, _mm256_set1_epi32(127 << 23)))
        };
    }

    /// Four rows at a time in each half of a register, which the loads put there.
    #[inline(always)]
    fn transpose(self, from: &[Line; LANES], to: &mut [Line; LANES]) {
        for (half, rows) in from.as_chunks::<8>().0.iter().enumerate() {
            for (quarter, columns) in to.as_chunks_mut::<4>().0.iter_mut().enumerate() {
                // SAFETY: `self` proves AVX2; 4 words are read from a line's quarter, and 8 written to a line's half.
                unsafe {
                    let mut x = [_mm256_setzero_ps(); 4];
                    for (i, x) in x.iter_mut().enumerate() {
                        *x = _mm256_loadu2_m128(
                            rows[i + 4].0[4 * quarter..].as_ptr().cast(),
                            rows[i].0[4 * quarter..].as_ptr().cast(),
                        );
                    }
                    let low = [_mm256_unpacklo_ps(x[0], x[1]), _mm256_unpacklo_ps(x[2], x[3])];
                    let high = [_mm256_unpackhi_ps(x[0], x[1]), _mm256_unpackhi_ps(x[2], x[3])];
                    for ([first, second], [a, b]) in columns.as_chunks_mut().0.iter_mut().zip([low, high]) {
                        _mm256_storeu_ps(first.0[8 * half..].as_mut_ptr().cast(), _mm256_shuffle_ps::<0b01_00_01_00>(a, b));
                        _mm256_storeu_ps(second.0[8 * half..].as_mut_ptr().cast(), _mm256_shuffle_ps::<0b11_10_11_10>(a, b));
                    }
                }
            }
        }
    }

    const FOLD_ORDER: [usize; LANES] = [0, 8, 1, 9, 2, 10, 3, 11, 4, 12, 5, 13, 6, 14, 7, 15];

    /// Pairs of lanes, then pairs of those, then halves: each register's sum in its lane of the first eight.
    #[inline(always)]
    fn fold(self, x: [Self::V; LANES / 2]) -> Self::V {
        // SAFETY: `self` proves AVX2.
        unsafe {
            let mut fours = [_mm256_setzero_ps(); 2];
            for (four, [a, b, c, d]) in fours.iter_mut().zip(x.as_chunks().0) {
                let first = _mm256_hadd_ps(_mm256_add_ps(a[0], a[1]), _mm256_add_ps(b[0], b[1]));
                *four = _mm256_hadd_ps(first, _mm256_hadd_ps(_mm256_add_ps(c[0], c[1]), _mm256_add_ps(d[0], d[1])));
            }
            let [first, last] = fours;
            [_mm256_add_ps(_mm256_permute2f128_ps::<0x21>(first, last), _mm256_blend_ps::<0xf0>(first, last)); 2]
        }
    }

    #[inline(always)]
    fn join(self, first: Self::V, last: Self::V) -> Self::V {
        [first[0], last[0]]
    }

    #[inline(always)]
    fn splat(self, x: f32) -> Self::V {
        // SAFETY: `self` proves AVX2.
        unsafe { [_mm256_set1_ps(x); 2] }
    }

    #[inline(always)]
    fn splat_word(self, x: u32) -> Self::I {
        // SAFETY: `self` proves AVX2.
        unsafe { [_mm256_set1_epi32(x as i32); 2] }
    }

    #[inline(always)]
    fn load(self, from: &[f32; LANES]) -> Self::V {
        // SAFETY: `self` proves AVX2; twice 32 bytes are read from an array of 16 floats.
        unsafe { [_mm256_loadu_ps(from.as_ptr()), _mm256_loadu_ps(from[8..].as_ptr())] }
    }

    #[inline(always)]
    fn load_bf16(self, from: &[u16; LANES]) -> Self::V {
        // SAFETY: `self` proves AVX2; twice 16 bytes are read from an array of 16 halves.
        unsafe {
            // Loads that fill both halves of a register, and one shuffle: widening and shifting would be two instructions.
            let places = _mm256_setr_epi16(-1, 0x100, -1, 0x302, -1, 0x504, -1, 0x706, -1, 0x908, -1, 0xb0a, -1, 0xd0c, -1, 0xf0e);
            let halves = [_mm_loadu_si128(from.as_ptr().cast()), _mm_loadu_si128(from[8..].as_ptr().cast())];
            both!(halves => _mm256_castsi256_ps(_mm256_shuffle_epi8(_mm256_broadcastsi128_si256(halves), places)))
        }
    }

    #[inline(always)]
    fn load_bytes(self, from: &[u8; LANES]) -> Self::V {
        // SAFETY: `self` proves AVX2; twice 8 bytes are read from an array of 16.
        unsafe {
            let low = _mm256_cvtepi8_epi32(_mm_loadl_epi64(from.as_ptr().cast()));
            let high = _mm256_cvtepi8_epi32(_mm_loadl_epi64(from[8..].as_ptr().cast()));
            [_mm256_cvtepi32_ps(low), _mm256_cvtepi32_ps(high)]
        }
    }

    #[inline(always)]
    fn store(self, x: Self::V, to: &mut [f32; LANES]) {
        // SAFETY: `self` proves AVX2; twice 32 bytes are written to an array of 16 floats.
        unsafe {
            _mm256_storeu_ps(to.as_mut_ptr(), x[0]);
            _mm256_storeu_ps(to[8..].as_mut_ptr(), x[1]);
        }
    }

    #[inline(always)]
    fn load_f16(self, from: &[u16; LANES]) -> Self::V {
        // SAFETY: `self` proves AVX2 and F16C; twice 16 bytes are read from an array of 16 halves.
        unsafe {
            let (low, high) = (_mm_loadu_si128(from.as_ptr().cast()), _mm_loadu_si128(from[8..].as_ptr().cast()));
            [_mm256_cvtph_ps(low), _mm256_cvtph_ps(high)]
        }
    }

    #[inline(always)]
    fn load_fp8(self, from: &[u8; LANES]) -> Self::V {
        // SAFETY: `self` proves AVX2 and F16C; 16 bytes are read from an array of 16.
        unsafe {
            let shifted = _mm256_slli_epi16::<7>(_mm256_cvtepi8_epi16(_mm_loadu_si128(from.as_ptr().cast())));
            let halves = _mm256_and_si256(shifted, _mm256_set1_epi16(FP8_BITS as i16));
            [_mm256_cvtph_ps(_mm256_castsi256_si128(halves)), _mm256_cvtph_ps(_mm256_extracti128_si256::<1>(halves))]
        }
    }

    #[inline(always)]
    fn masked(self, x: Self::I, mask: u32) -> Self::I {
        // SAFETY: `self` proves AVX2.
        unsafe { both!(x => _mm256_and_si256(x, _mm256_set1_epi32(mask as i32))) }
    }

    #[inline(always)]
    fn shift_left(self, x: Self::I, bits: u32) -> Self::I {
        // SAFETY: `self` proves AVX2.
        unsafe { both!(x => _mm256_sllv_epi32(x, _mm256_set1_epi32(bits as i32))) }
    }

    #[inline(always)]
    fn shift_right(self, x: Self::I, bits: u32) -> Self::I {
        // SAFETY: `self` proves AVX2.
        unsafe { both!(x => _mm256_srlv_epi32(x, _mm256_set1_epi32(bits as i32))) }
    }

    #[inline(always)]
    fn lookup(self, x: Self::I, table: &[u8; 16]) -> Self::I {
        // SAFETY: `self` proves AVX2; 16 bytes are read from an array of 16.
        unsafe {
            let table = _mm256_broadcastsi128_si256(_mm_loadu_si128(table.as_ptr().cast()));
            both!(x => _mm256_shuffle_epi8(table, x))
        }
    }

    #[inline(always)]
    fn words(self, from: &[u32; LANES]) -> Self::I {
        // SAFETY: `self` proves AVX2; twice 32 bytes are read from an array of 16 words.
        unsafe { [_mm256_loadu_si256(from.as_ptr().cast()), _mm256_loadu_si256(from[8..].as_ptr().cast())] }
    }

    #[inline(always)]
    fn byte<const J: i32>(self, x: Self::I) -> Self::V {
        // SAFETY: `self` proves AVX2.
        unsafe {
            both!(x => {
                let shifted = _mm256_srlv_epi32(x, _mm256_set1_epi32(8 * J));
                _mm256_cvtepi32_ps(_mm256_and_si256(shifted, _mm256_set1_epi32(0xff)))
            })
        }
    }

    #[inline(always)]
    fn dot_bytes(self, sum: Self::I, w: Self::I, x: u32) -> Self::I {
        // SAFETY: `self` proves AVX2, and AVX-VNNI where `DOT` is set.
        unsafe {
            let x = _mm256_set1_epi32(x as i32);
            if DOT {
                return both!(sum, w => _mm256_dpbusd_avx_epi32(sum, w, x));
            }
            // As in `Avx512`.
            let (x_even, x_odd) = (_mm256_srai_epi16::<8>(_mm256_slli_epi16::<8>(x)), _mm256_srai_epi16::<8>(x));
            both!(sum, w => {
                let even = _mm256_madd_epi16(_mm256_and_si256(w, _mm256_set1_epi16(0xff)), x_even);
                _mm256_add_epi32(sum, _mm256_add_epi32(even, _mm256_madd_epi16(_mm256_srli_epi16::<8>(w), x_odd)))
            })
        }
    }

    /// Two neighbouring products are 255 * 128 at most, which 16 bits hold.
    #[inline(always)]
    fn dot_q8(self, sum: Self::I, w: Self::I, x: u32) -> Self::I {
        if DOT {
            return self.dot_bytes(sum, w, x);
        }
        // SAFETY: `self` proves AVX2.
        unsafe {
            let x = _mm256_set1_epi32(x as i32);
            let halves = both!(w => _mm256_maddubs_epi16(w, x));
            both!(sum, halves => add_halves(sum, halves))
        }
    }

    /// Four products are 4 * 63 * 127 at most, which 16 bits hold.
    #[inline(always)]
    fn dot_q6(self, sum: Self::I, [first, second]: [Self::I; 2], x: [u32; 2]) -> Self::I {
        if DOT {
            return self.dot_bytes(self.dot_bytes(sum, first, x[0]), second, x[1]);
        }
        // SAFETY: `self` proves AVX2.
        unsafe {
            let x = [_mm256_set1_epi32(x[0] as i32), _mm256_set1_epi32(x[1] as i32)];
            both!(sum, first, second => {
                add_halves(sum, _mm256_add_epi16(_mm256_maddubs_epi16(first, x[0]), _mm256_maddubs_epi16(second, x[1])))
            })
        }
    }

    /// Sums of two products in each half of a word: eight of them are 8 * 2 * 15 * 127 at most, which 16 bits hold.
    #[inline(always)]
    fn dot_nibbles(self, sum: Self::I, w: Self::I, x: u32) -> Self::I {
        if DOT {
            return self.dot_bytes(sum, w, x);
        }
        // SAFETY: `self` proves AVX2.
        unsafe { add_nibbles(sum, w, _mm256_set1_epi32(x as i32)) }
    }

    #[inline(always)]
    fn begin_dots(self, offset: i32, w: Self::I, x: u32) -> Self::I {
        if DOT {
            return self.dot_bytes(self.splat_word(offset as u32), w, x);
        }
        // SAFETY: `self` proves AVX2.
        unsafe { both!(w => _mm256_maddubs_epi16(w, _mm256_set1_epi32(x as i32))) }
    }

    #[inline(always)]
    fn dots(self, sum: Self::I, offset: i32) -> Self::I {
        if DOT {
            return sum;
        }
        // SAFETY: `self` proves AVX2.
        unsafe { both!(sum => _mm256_add_epi32(_mm256_madd_epi16(sum, _mm256_set1_epi16(1)), _mm256_set1_epi32(offset))) }
    }

    #[inline(always)]
    fn dot_int16(self, sum: Self::I, w: Self::I, x: u32) -> Self::I {
        // SAFETY: `self` proves AVX2, and AVX-VNNI where `DOT` is set.
        unsafe {
            let x = _mm256_set1_epi32(x as i32);
            if DOT {
                return both!(sum, w => vpdpwssd(sum, w, x));
            }
            add_int16(sum, w, x)
        }
    }

    #[inline(always)]
    fn narrow(self, first: Self::V, second: Self::V) -> Self::I {
        // SAFETY: `self` proves AVX2.
        unsafe { [packed(first), packed(second)] }
    }

    #[inline(always)]
    fn store_words(self, x: Self::I, to: &mut [u32; LANES]) {
        // SAFETY: `self` proves AVX2; twice 32 bytes are written to an array of 16 words.
        unsafe {
            _mm256_storeu_si256(to.as_mut_ptr().cast(), x[0]);
            _mm256_storeu_si256(to[8..].as_mut_ptr().cast(), x[1]);
        }
    }
}
