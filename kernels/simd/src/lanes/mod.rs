//! Sixteen floats at a time, in the registers of each instruction set.
//!
//! A value of a type that implements [`Simd`] proves that this machine runs its instructions, so the methods are safe. They are
//! `inline(always)`: they must end up in a function that is compiled for the set ([`run`]), else they are slow calls.
#![allow(unsafe_code)]

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
#[cfg(target_arch = "aarch64")]
mod neon;
mod portable;

use crate::buffer::Line;
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
use crate::isa::Feature;
use crate::isa::Isa;
#[cfg(target_arch = "x86_64")]
pub(crate) use avx2::Avx2;
#[cfg(target_arch = "x86_64")]
pub(crate) use avx512::Avx512;
#[cfg(target_arch = "aarch64")]
pub(crate) use neon::Neon;
pub(crate) use portable::Portable;

/// Numbers handled together: one AVX-512 register, two of AVX2, four of NEON.
pub(crate) const LANES: usize = 16;

/// 1.5 * 2^23: added to a number of at most 22 bits it leaves the nearest whole one, ties to even, in the low bits, two's complement.
pub(crate) const ROUND: f32 = 12_582_912.0;

/// An instruction set, as an empty value that proves its presence.
pub(crate) trait Simd: Copy {
    /// [`LANES`] floats in registers.
    type V: Copy;
    /// [`LANES`] words of 32 bits in registers.
    type I: Copy;
    /// Rows of activations that a product keeps sums for at a time, so that the sums stay in registers: a power of two, at most 8.
    const ROWS: usize;
    /// The same with one panel at a time and not two, where more rows then share each number that is read: never fewer.
    const ROWS_ALONE: usize = Self::ROWS;
    /// The same where the weights are bytes: sums of whole numbers need registers, too.
    const BYTE_ROWS: usize;
    /// As [`Self::ROWS_ALONE`].
    const BYTE_ROWS_ALONE: usize = Self::BYTE_ROWS;
    /// From this many rows on, it pays to expand a panel of packed codes to bytes once.
    const EXPANDED_ROWS_MIN: usize = 32;
    /// How many lines ahead a matmul of many rows prefetches int16 weights into the first-level cache. With 0 it does not.
    const INT16_PREFETCH_LINES: usize = 0;
    /// Whether one instruction multiplies and sums pairs of bfloat16.
    const PAIRS: bool = false;
    /// Whether [`Self::dot_q8`] takes 128 off each weight, because the set multiplies only signed bytes.
    const CENTERS_Q8: bool = false;
    /// Whether it is AVX2, for which decode attention has loops of its own.
    const IS_AVX2: bool = false;
    /// The same float in each lane.
    fn splat(self, x: f32) -> Self::V;
    /// Floats from memory.
    fn load(self, from: &[f32; LANES]) -> Self::V;
    /// Bits of bfloat16 from memory, widened.
    fn load_bf16(self, from: &[u16; LANES]) -> Self::V;
    /// Signed bytes from memory, as floats.
    fn load_bytes(self, from: &[u8; LANES]) -> Self::V;
    /// Floats to memory.
    fn store(self, x: Self::V, to: &mut [f32; LANES]);
    /// `a + b`.
    fn add(self, a: Self::V, b: Self::V) -> Self::V;
    /// `a - b`.
    fn sub(self, a: Self::V, b: Self::V) -> Self::V;
    /// `a * b`.
    fn mul(self, a: Self::V, b: Self::V) -> Self::V;
    /// `a / b`.
    fn div(self, a: Self::V, b: Self::V) -> Self::V;
    /// `a * b + c`; rounded once where the set can.
    fn fma(self, a: Self::V, b: Self::V, c: Self::V) -> Self::V;
    /// The larger; `b` where either is NaN.
    fn max(self, a: Self::V, b: Self::V) -> Self::V;
    /// The largest lane.
    #[inline(always)]
    fn largest(self, x: Self::V) -> f32 {
        halve(self, x, |a, b| if a > b { a } else { b })
    }
    /// The sum of the lanes, in an order that is fixed for each set.
    #[inline(always)]
    fn sum(self, x: Self::V) -> f32 {
        halve(self, x, |a, b| a + b)
    }
    /// The lanes, as the leaves of the balanced tree in which [`Self::fold`] and [`Self::join`] sum them.
    const FOLD_ORDER: [usize; LANES] = [0, 8, 4, 12, 2, 10, 6, 14, 1, 9, 5, 13, 3, 11, 7, 15];
    /// Begins the sums of the lanes of eight registers; [`Self::join`] ends them.
    #[inline(always)]
    fn fold(self, x: [Self::V; LANES / 2]) -> Self::V {
        let mut sums = [0.0; LANES];
        for (sum, x) in sums.iter_mut().zip(x) {
            *sum = self.sum(x);
        }
        self.load(&sums)
    }
    /// The sums of the lanes of sixteen registers, each in its lane, from those of the first eight and the last; in an order that is fixed for each set.
    #[inline(always)]
    fn join(self, first: Self::V, last: Self::V) -> Self::V {
        let mut sums = [[0.0; LANES]; 2];
        self.store(first, &mut sums[0]);
        self.store(last, &mut sums[1]);
        let [mut first, last] = sums;
        first[LANES / 2..].copy_from_slice(&last[..LANES / 2]);
        self.load(&first)
    }
    /// `2^n`, where `x` is `n +` [`ROUND`] with a whole `n` in -126..=127.
    fn power_of_two(self, x: Self::V) -> Self::V;
    /// By how much `x`, which is not larger than 2^21, is more than the nearest whole number; and that number, for [`Self::scale`].
    #[inline(always)]
    fn split(self, x: Self::V) -> [Self::V; 2] {
        let round = self.splat(ROUND);
        let shifted = self.add(x, round);
        [self.sub(x, self.sub(shifted, round)), shifted]
    }
    /// `x 2^n` for an `n` in -126..=127 of [`Self::split`].
    #[inline(always)]
    fn scale(self, x: Self::V, n: Self::V) -> Self::V {
        self.mul(x, self.power_of_two(n))
    }
    /// `1 / x` for an `x` in 1..=2^126, relative error below 2e-7.
    #[inline(always)]
    fn inverse(self, x: Self::V) -> Self::V {
        self.div(self.splat(1.0), x)
    }
    /// IEEE half precision from memory, widened.
    fn load_f16(self, from: &[u16; LANES]) -> Self::V;
    /// FP8 (E4M3) from memory, as [`fp8_over_256`] widens it.
    fn load_fp8(self, from: &[u8; LANES]) -> Self::V;
    /// The bits of each word that `mask` has.
    fn masked(self, x: Self::I, mask: u32) -> Self::I;
    /// `a | b`.
    fn or(self, a: Self::I, b: Self::I) -> Self::I;
    /// Each word shifted left by fewer than 32 bits.
    fn shift_left(self, x: Self::I, bits: u32) -> Self::I;
    /// Each word shifted right by fewer than 32 bits, filled with zeroes.
    fn shift_right(self, x: Self::I, bits: u32) -> Self::I;
    /// The floats that have these bits.
    fn cast_floats(self, x: Self::I) -> Self::V;
    /// The entry of `table` for each byte of `x`, none of which is above 15.
    fn lookup(self, x: Self::I, table: &[u8; 16]) -> Self::I;
    /// Words from memory.
    fn words(self, from: &[u32; LANES]) -> Self::I;
    /// The same word in each lane.
    fn splat_word(self, x: u32) -> Self::I;
    /// The low four bits of each byte.
    fn low_nibbles(self, x: Self::I) -> Self::I;
    /// The high four bits of each byte.
    fn high_nibbles(self, x: Self::I) -> Self::I;
    /// Byte `J` of each word, unsigned, as a float.
    fn byte<const J: i32>(self, x: Self::I) -> Self::V;
    /// `sum + w . x` in each lane: four unsigned bytes of `w` with the four signed bytes of `x`. Exact.
    fn dot_bytes(self, sum: Self::I, w: Self::I, x: u32) -> Self::I;
    /// As [`Self::dot_bytes`]. Unless [`Isa::has_byte_dots`], no byte of `w` is above 127, or else the first two bytes of `x` add up
    /// to at most 128 either way, and so do the last.
    #[inline(always)]
    fn dot_q8(self, sum: Self::I, w: Self::I, x: u32) -> Self::I {
        self.dot_bytes(sum, w, x)
    }
    /// Two of [`Self::dot_bytes`], for bytes of `w` below 64 and none of `x` that is -128.
    #[inline(always)]
    fn dot_q6(self, sum: Self::I, w: [Self::I; 2], x: [u32; 2]) -> Self::I {
        self.dot_bytes(self.dot_bytes(sum, w[0], x[0]), w[1], x[1])
    }
    /// As [`Self::dot_bytes`] for bytes of `w` below 16 and none of `x` that is -128, in a form of the set's own: after [`Self::begin_dots`]
    /// and seven of them at most, [`Self::dots`] gives the words.
    #[inline(always)]
    fn dot_nibbles(self, sum: Self::I, w: Self::I, x: u32) -> Self::I {
        self.dot_bytes(sum, w, x)
    }
    /// The first [`Self::dot_nibbles`] of a sum. Either this or [`Self::dots`] adds `offset`, and both are given it.
    #[inline(always)]
    fn begin_dots(self, offset: i32, w: Self::I, x: u32) -> Self::I {
        self.dot_bytes(self.splat_word(offset as u32), w, x)
    }
    /// What [`Self::dot_nibbles`] has summed, as words.
    #[inline(always)]
    fn dots(self, sum: Self::I, _offset: i32) -> Self::I {
        sum
    }
    /// `sum + w . x` in each lane: the two signed halves of a word of `w` with those of `x`. Exact where 32 bits hold it.
    fn dot_int16(self, sum: Self::I, w: Self::I, x: u32) -> Self::I;
    /// Signed words as floats.
    fn floats(self, x: Self::I) -> Self::V;
    /// The lower halves of the words as bfloat16, widened.
    fn low_halves(self, x: Self::I) -> Self::V;
    /// The upper halves of the words as bfloat16, widened.
    fn high_halves(self, x: Self::I) -> Self::V;
    /// Words whose halves are `low` and `high` rounded to bfloat16.
    fn halves(self, low: Self::V, high: Self::V) -> Self::I;
    /// What a byte stands beside in [`Self::scaled_bytes`], or a nibble.
    #[inline(always)]
    fn beside(self, _nibbles: bool) -> f32 {
        0.0
    }
    /// A number of each row, as [`Self::scaled_bytes`] takes it.
    #[inline(always)]
    fn spread(self, x: Self::V) -> [Self::V; 2] {
        [x, x]
    }
    /// The bytes of each word as numbers: `(beside + byte) scale + shift`, words whose halves are the first two rounded to bfloat16, then the last two. With
    /// `NIBBLES` no byte is above 127.
    #[inline(always)]
    fn scaled_bytes<const NIBBLES: bool>(self, x: Self::I, scale: [Self::V; 2], shift: [Self::V; 2]) -> [Self::I; 2] {
        let first = [self.fma(self.byte::<0>(x), scale[0], shift[0]), self.fma(self.byte::<1>(x), scale[0], shift[0])];
        let last = [self.fma(self.byte::<2>(x), scale[0], shift[0]), self.fma(self.byte::<3>(x), scale[0], shift[0])];
        [self.halves(first[0], first[1]), self.halves(last[0], last[1])]
    }
    /// `first`, then `second`, rounded to bfloat16, two to a word.
    fn narrow(self, first: Self::V, second: Self::V) -> Self::I;
    /// The lowest byte of each lane's bits: of `first`, then of `second`, to memory.
    #[inline(always)]
    fn store_bytes(self, first: Self::V, second: Self::V, to: &mut [u32; LANES / 2]) {
        let mut lanes = [[0.0; LANES]; 2];
        self.store(first, &mut lanes[0]);
        self.store(second, &mut lanes[1]);
        let bits: [u32; 2 * LANES] = bytemuck::cast(lanes);
        *to = bytemuck::cast(bits.map(|bits| bits as u8));
    }
    /// Words to memory.
    fn store_words(self, x: Self::I, to: &mut [u32; LANES]);
    /// `sum + a . b` in each lane: the two bfloat16 of a word of `a` with those of `b`.
    #[inline(always)]
    fn dot_pairs(self, sum: Self::V, a: Self::I, b: Self::I) -> Self::V {
        let sum = self.fma(self.low_halves(a), self.low_halves(b), sum);
        self.fma(self.high_halves(a), self.high_halves(b), sum)
    }
    /// Words of a bfloat16 of `a` below that of `b` in the same place: of 32 places, in an order of the set's own, which [`Self::in_order`] undoes.
    #[inline(always)]
    fn interleave(self, a: Self::I, b: Self::I) -> [Self::I; 2] {
        [self.halves(self.low_halves(a), self.low_halves(b)), self.halves(self.high_halves(a), self.high_halves(b))]
    }
    /// Rows as columns.
    #[inline(always)]
    fn transpose(self, from: &[Line; LANES], to: &mut [Line; LANES]) {
        for (i, from) in from.iter().enumerate() {
            to.iter_mut().zip(from.0).for_each(|(to, word)| to.0[i] = word);
        }
    }
    /// What stands in [`Self::interleave`]'s order, in its own: 16 places, then 16 more.
    #[inline(always)]
    fn in_order(self, x: [Self::V; 2]) -> [Self::V; 2] {
        let mut from = [[0.0; LANES]; 2];
        self.store(x[0], &mut from[0]);
        self.store(x[1], &mut from[1]);
        let mut to = [[0.0; LANES]; 2];
        for (place, to) in to.as_flattened_mut().iter_mut().enumerate() {
            *to = from[place % 2][place / 2];
        }
        [self.load(&to[0]), self.load(&to[1])]
    }
}

/// An FP8 (E4M3) value divided by 256: its bits moved into an f16, whose conversion has no penalty for subnormals. NaN is not kept.
#[inline(always)]
pub(crate) fn fp8_over_256(byte: u8) -> f32 {
    half::f16::from_bits((i16::from(byte as i8) << 7) as u16 & FP8_BITS).to_f32()
}

/// Of a sign-extended FP8 byte shifted left by 7: all but the second copy of the sign.
const FP8_BITS: u16 = 0xbfff;

/// The lanes folded in halves.
#[inline(always)]
fn halve<S: Simd>(s: S, x: S::V, f: impl Fn(f32, f32) -> f32) -> f32 {
    let mut lanes = [0.0; LANES];
    s.store(x, &mut lanes);
    let mut width = LANES / 2;
    while width > 0 {
        for i in 0..width {
            lanes[i] = f(lanes[i], lanes[i + width]);
        }
        width /= 2;
    }
    lanes[0]
}

/// Work that is compiled once for each instruction set.
pub(crate) trait Kernel {
    /// Whether it has integer dot products. Only such kernels are compiled for AVX-VNNI, for `sdot` without BF16, and for AVX-512 with VNNI but without BF16.
    const INTEGER: bool = false;
    /// Whether it is chosen only where [`Isa::has_bf16`]. Such kernels are not compiled for the other vector sets.
    const BF16: bool = false;
    /// Does it. Implementations are `inline(always)`.
    fn run<S: Simd>(self, s: S);
}

/// Runs `kernel` on `isa`, or on the portable target where the machine lacks it.
#[cfg(target_arch = "x86_64")]
pub(crate) fn run<K: Kernel>(isa: Isa, kernel: K) {
    #[target_feature(enable = "avx2,fma,f16c,avx512f,avx512bw,avx512dq,avx512vl,avx512bf16,avx512vnni,avx512vbmi")]
    fn avx512_dot<K: Kernel>(s: Avx512<true>, kernel: K) {
        kernel.run(s);
    }
    #[target_feature(enable = "avx2,fma,f16c,avx512f,avx512bw,avx512dq,avx512vl,avx512vnni")]
    fn avx512_vnni<K: Kernel>(s: Avx512<false, true>, kernel: K) {
        kernel.run(s);
    }
    #[target_feature(enable = "avx2,fma,f16c,avx512f,avx512bw,avx512dq,avx512vl")]
    fn avx512<K: Kernel>(s: Avx512<false>, kernel: K) {
        kernel.run(s);
    }
    #[target_feature(enable = "avx2,fma,f16c,avxvnni")]
    fn avx2_dot<K: Kernel>(s: Avx2<true>, kernel: K) {
        kernel.run(s);
    }
    #[target_feature(enable = "avx2,fma,f16c")]
    fn avx2<K: Kernel>(s: Avx2<false>, kernel: K) {
        kernel.run(s);
    }
    match isa {
        Isa::Amx | Isa::Avx512Dot => {
            if const { Feature::Avx512Bf16.is_compiled() }
                && let Some(s) = Avx512::<true>::new()
            {
                // SAFETY: the token proves all of the features that the function is compiled for; it has no other demand.
                return unsafe { avx512_dot(s, kernel) };
            }
        }
        Isa::Avx512 => {
            if const { K::INTEGER && Feature::Avx512Vnni.is_compiled() }
                && let Some(s) = Avx512::<false, true>::new()
            {
                // SAFETY: as above.
                return unsafe { avx512_vnni(s, kernel) };
            }
            if const { !K::BF16 && Feature::Avx512.is_compiled() }
                && let Some(s) = Avx512::<false>::new()
            {
                // SAFETY: as above.
                return unsafe { avx512(s, kernel) };
            }
        }
        Isa::Avx2Dot | Isa::Avx2 => {
            if const { K::INTEGER && Feature::AvxVnni.is_compiled() }
                && isa == Isa::Avx2Dot
                && let Some(s) = Avx2::<true>::new()
            {
                // SAFETY: as above.
                return unsafe { avx2_dot(s, kernel) };
            }
            if const { !K::BF16 && Feature::Avx2.is_compiled() }
                && let Some(s) = Avx2::<false>::new()
            {
                // SAFETY: as above.
                return unsafe { avx2(s, kernel) };
            }
        }
        Isa::Portable => {}
    }
    kernel.run(Portable);
}

/// Runs `kernel` on `isa`, or on the portable target where the machine lacks it.
#[cfg(target_arch = "aarch64")]
pub(crate) fn run<K: Kernel>(isa: Isa, kernel: K) {
    #[target_feature(enable = "dotprod,i8mm,bf16")]
    fn neon_i8mm<K: Kernel>(s: Neon<true, true>, kernel: K) {
        kernel.run(s);
    }
    #[target_feature(enable = "dotprod")]
    fn neon_dot<K: Kernel>(s: Neon<true, false>, kernel: K) {
        kernel.run(s);
    }
    #[inline(never)]
    fn neon<K: Kernel>(s: Neon<false, false>, kernel: K) {
        kernel.run(s);
    }
    match isa {
        Isa::NeonI8mm => {
            if const { Feature::I8mm.is_compiled() }
                && let Some(s) = Neon::<true, true>::new()
            {
                // SAFETY: the token proves all of the features that the function is compiled for; it has no other demand.
                return unsafe { neon_i8mm(s, kernel) };
            }
        }
        Isa::NeonDot | Isa::Neon => {
            if const { K::INTEGER && Feature::DotProd.is_compiled() }
                && isa == Isa::NeonDot
                && let Some(s) = Neon::<true, false>::new()
            {
                // SAFETY: as above.
                return unsafe { neon_dot(s, kernel) };
            }
            if const { !K::BF16 }
                && let Some(s) = Neon::<false, false>::new()
            {
                return neon(s, kernel);
            }
        }
        _ => {}
    }
    kernel.run(Portable);
}

/// Runs `kernel`.
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
pub(crate) fn run<K: Kernel>(_isa: Isa, kernel: K) {
    kernel.run(Portable);
}

/// Prefetches the line of an address into the second-level cache, where the processor can be asked. Changes nothing else, whatever stands there.
#[inline(always)]
pub(crate) fn prefetch_line(address: *const u8) {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::{_MM_HINT_T1, _mm_prefetch};
        // SAFETY: SSE is in every x86-64; a prefetch reads nothing, and one of an address without memory does nothing.
        unsafe { _mm_prefetch::<_MM_HINT_T1>(address.cast()) };
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: every ARM processor has `prfm`, which reads nothing and never faults.
    unsafe {
        std::arch::asm!("prfm pldl2keep, [{}]", in(reg) address.addr(), options(nomem, nostack, preserves_flags));
    }
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let _ = address;
}

/// [`prefetch_line`] for all of `what`.
#[inline(always)]
pub(crate) fn prefetch_l2<T>(what: &[T]) {
    for at in (0..size_of_val(what)).step_by(64) {
        prefetch_line(what.as_ptr().cast::<u8>().wrapping_add(at));
    }
}

/// Prefetches `what` into the first-level cache, where the processor can be asked. Changes nothing else.
#[inline(always)]
pub(crate) fn prefetch_l1<T>(what: &[T]) {
    for at in (0..size_of_val(what)).step_by(64) {
        prefetch_line_l1(what.as_ptr().cast::<u8>().wrapping_add(at));
    }
}

/// [`prefetch_line`], into the first-level cache.
#[inline(always)]
pub(crate) fn prefetch_line_l1(address: *const u8) {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: as in `prefetch_line`.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) };
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: every ARM processor has `prfm`, which reads nothing and never faults.
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{}]", in(reg) address.addr(), options(nomem, nostack, preserves_flags));
    }
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let _ = address;
}

/// Prefetches `what` for writing, where the processor can be asked: lines that another has read or written last are taken from it. Changes nothing else.
#[inline(always)]
#[allow(clippy::pointers_in_nomem_asm_block, reason = "nothing is read or written through the pointer")]
pub(crate) fn claim<T>(what: &mut [T]) {
    #[cfg(target_arch = "x86_64")]
    for at in (0..size_of_val(what)).step_by(64) {
        // SAFETY: the address is inside of `what`, which nobody else uses; the instruction changes neither memory nor flags, and x86-64 processors that
        // lack it do nothing (the first ones of 2004 aside, which LibTorch does not run on). No intrinsic emits it without a feature that is not stable.
        unsafe {
            std::arch::asm!("prefetchw byte ptr [{}]", in(reg) what.as_mut_ptr().cast::<u8>().add(at), options(nomem, nostack, preserves_flags));
        }
    }
    #[cfg(target_arch = "aarch64")]
    for at in (0..size_of_val(what)).step_by(64) {
        let address = what.as_ptr().cast::<u8>().wrapping_add(at);
        // SAFETY: as in `prefetch_line`.
        unsafe { std::arch::asm!("prfm pstl1keep, [{}]", in(reg) address, options(nomem, nostack, preserves_flags)) };
    }
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let _ = what;
}

/// `e^x` for `x <= 87`, relative error below 3e-7; `e^-87`, about 1.6e-38, for all that is smaller. NaN stays NaN.
/// Cody and Waite's reduction by ln 2 in two parts, then the polynomial of Cephes `expf`.
#[inline(always)]
pub(crate) fn exp<S: Simd>(s: S, x: S::V) -> S::V {
    let round = s.splat(ROUND);
    let clamped = s.max(s.splat(-87.0), x);
    let shifted = s.fma(clamped, s.splat(std::f32::consts::LOG2_E), round);
    let whole = s.sub(shifted, round);
    let rest = s.fma(whole, s.splat(2.121_944_4e-4), s.fma(whole, s.splat(-0.693_359_4), clamped));
    let mut poly = s.splat(1.987_569_1e-4);
    for coefficient in [1.398_199_9e-3, 8.333_452e-3, 4.166_579_6e-2, 1.666_666_5e-1, 0.5] {
        poly = s.fma(poly, rest, s.splat(coefficient));
    }
    let value = s.fma(poly, s.mul(rest, rest), s.add(rest, s.splat(1.0)));
    s.mul(value, s.power_of_two(shifted))
}

/// `2^x` for `x <= 127`, relative error below 8e-5, for what is rounded to bfloat16; `2^-125` for all that is smaller, which stays a normal
/// number whatever the polynomial gives: one that is not costs hundreds of cycles where processors need help with it. NaN stays NaN.
/// A polynomial of the third degree whose largest relative error over [-1/2, 1/2] is as small as can be (Remez).
#[inline(always)]
pub(crate) fn exp2_rough<S: Simd>(s: S, x: S::V) -> S::V {
    let [rest, whole] = s.split(s.max(s.splat(-125.0), x));
    let mut poly = s.splat(0.055_171_67);
    for coefficient in [0.242_611_13, 0.693_260_97, 0.999_928_06] {
        poly = s.fma(poly, rest, s.splat(coefficient));
    }
    s.scale(poly, whole)
}

/// `x / (1 + e^-x)`.
#[inline(always)]
pub(crate) fn silu<S: Simd>(s: S, x: S::V) -> S::V {
    s.mul(x, sigmoid(s, x))
}

/// `1 / (1 + e^-x)`; below -87 what it is there, 1.6e-38.
#[inline(always)]
pub(crate) fn sigmoid<S: Simd>(s: S, x: S::V) -> S::V {
    let minus = s.sub(s.splat(0.0), s.max(s.splat(-87.0), x));
    s.inverse(s.add(s.splat(1.0), exp(s, minus)))
}

#[cfg(test)]
mod tests;
