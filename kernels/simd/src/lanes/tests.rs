//! Every instruction set against plain code.

use super::portable::each;
use super::*;

fn exp_is_close<S: Simd>(s: S) {
    for i in 0..12_000u16 {
        let x: [f32; LANES] = each(|lane| -f32::from(i) * 0.007 - lane as f32 * 4e-4);
        let mut got = [0.0; LANES];
        s.store(exp(s, s.load(&x)), &mut got);
        for (got, x) in got.iter().zip(x) {
            let want = f64::from(x).exp();
            assert!((f64::from(*got) - want).abs() <= 3e-7 * want, "exp({x}) = {got}, not {want}");
        }
    }
    for (x, low, high) in [(0.0, 1.0, 1.0), (87.0, 6.07e37, 6.08e37), (f32::NEG_INFINITY, 0.0, 2e-38), (-1e9, 0.0, 2e-38)] {
        let got = s.largest(exp(s, s.splat(x)));
        assert!((low..=high).contains(&got), "exp({x}) = {got}");
    }
    assert!(s.sum(exp(s, s.splat(f32::NAN))).is_nan());
}

fn exp2_is_close<S: Simd>(s: S) {
    for i in 0..20_000u16 {
        let x: [f32; LANES] = each(|lane| 20.0 - f32::from(i) * 0.007 - lane as f32 * 4e-4);
        let mut got = [0.0; LANES];
        s.store(exp2_rough(s, s.load(&x)), &mut got);
        for (got, x) in got.iter().zip(x) {
            let want = f64::from(x).exp2();
            assert!((f64::from(*got) - want).abs() <= 8e-5 * want, "2^{x} = {got}, not {want}");
        }
    }
    for (x, low, high) in [(127.0, 1.7e38, 1.71e38), (f32::NEG_INFINITY, 1.2e-38, 2.4e-38), (-1e9, 1.2e-38, 2.4e-38)] {
        let got = s.largest(exp2_rough(s, s.splat(x)));
        assert!((low..=high).contains(&got), "2^{x} = {got}");
    }
    assert!(s.sum(exp2_rough(s, s.splat(f32::NAN))).is_nan());
}

fn inverse_is_close<S: Simd>(s: S) {
    for i in 0..=1_260u16 {
        let x: [f32; LANES] = each(|lane| (f32::from(i) / 10.0).exp2() * (if i == 0 { 1.0 } else { 1.0 - lane as f32 * 1e-3 }));
        let mut got = [0.0; LANES];
        s.store(s.inverse(s.load(&x)), &mut got);
        for (got, x) in got.iter().zip(x) {
            let want = 1.0 / f64::from(x);
            assert!((f64::from(*got) - want).abs() <= 2e-7 * want, "1 / {x} = {got}, not {want}");
        }
    }
    assert!(s.sum(s.inverse(s.splat(f32::NAN))).is_nan());
}

fn lanes_are_all_there<S: Simd>(s: S) {
    let powers = s.load(&each(|i| (1u32 << i) as f32));
    assert_eq!((s.sum(powers), s.largest(powers)), (65_535.0, 32_768.0));
    let ramp = |from: f32| s.load(&each(|i| from * 100.0 + i as f32));
    let eight = |from: u8| s.fold(std::array::from_fn(|i| ramp(f32::from(from) + i as f32)));
    let mut sums = [0.0; LANES];
    s.store(s.join(eight(0), eight(8)), &mut sums);
    assert_eq!(sums, each(|i| 1600.0 * i as f32 + 120.0));
    let halves: [u16; LANES] = std::array::from_fn(|i| (((1u32 << i) as f32).to_bits() >> 16) as u16);
    assert_eq!(s.sum(s.sub(s.load_bf16(&halves), powers)), 0.0);
    let mut floats = [0.0; LANES];
    s.store(s.load_bytes(&std::array::from_fn(|i| (i as i8 * 8).wrapping_sub(60) as u8)), &mut floats);
    assert_eq!(floats, each(|i| f32::from((i as i8 * 8).wrapping_sub(60))));
}

/// Every operation on words against plain code.
fn words_are_what_they_say<S: Simd>(s: S) {
    let words: [u32; LANES] = std::array::from_fn(|i| (i as u32 + 1).wrapping_mul(0x9e37_79b9));
    let bytes = words.map(u32::to_le_bytes);
    let w = s.words(&words);
    let x = [-127i8, 3, -1, 127];
    let sum = s.dot_bytes(s.dot_bytes(s.splat_word(0), w, u32::from_le_bytes(x.map(|x| x as u8))), w, 1);
    let nibbles = s.dot_bytes(s.splat_word(0), s.low_nibbles(w), 0x0101_0101);
    let high = s.dot_bytes(s.splat_word(0), s.high_nibbles(w), 0x0100_0000);
    let extremes = [127i8, -127, 127, 127].map(|x| x as u8);
    let first = s.begin_dots(-70_000, s.low_nibbles(w), u32::from_le_bytes(extremes));
    let eight = (1..8).fold(first, |sum, _| s.dot_nibbles(sum, s.low_nibbles(w), u32::from_le_bytes(extremes)));
    let (mut got, mut low) = ([0.0; LANES], [0.0; LANES]);
    for i in 0..LANES {
        let plain: i32 = bytes[i].iter().zip(x).map(|(w, x)| i32::from(*w) * i32::from(x)).sum::<i32>() + i32::from(bytes[i][0]);
        let lane = |v, out: &mut [f32; LANES]| {
            s.store(v, out);
            out[i]
        };
        assert_eq!(lane(s.floats(sum), &mut got), plain as f32);
        assert_eq!(lane(s.floats(nibbles), &mut got), bytes[i].iter().map(|b| f32::from(b & 15)).sum::<f32>());
        assert_eq!(lane(s.floats(high), &mut got), f32::from(bytes[i][3] >> 4));
        let [a, b, c, d] = bytes[i].map(|b| f32::from(b & 15));
        assert_eq!(lane(s.floats(s.dots(eight, -70_000)), &mut got), 8.0 * 127.0 * (a - b + c + d) - 70_000.0);
        let halves = 7 - 32_767 * i32::from(words[i] as i16) + 3 * (words[i] as i32 >> 16);
        assert_eq!(lane(s.floats(s.dot_int16(s.splat_word(7), w, 0x0003_8001)), &mut got), halves as f32);
        assert_eq!(lane(s.byte::<0>(w), &mut got), f32::from(bytes[i][0]));
        assert_eq!(lane(s.byte::<3>(w), &mut got), f32::from(bytes[i][3]));
        assert_eq!(lane(s.low_halves(w), &mut low).to_bits(), words[i] << 16);
        assert_eq!(lane(s.high_halves(w), &mut low).to_bits(), words[i] & 0xffff_0000);
    }
    let mut stored = [0; LANES / 2];
    s.store_bytes(s.load(&words.map(f32::from_bits)), s.load(&each(|i| f32::from_bits(256 + i as u32))), &mut stored);
    let stored: [u8; 2 * LANES] = bytemuck::cast(stored);
    assert!((0..LANES).all(|i| stored[i] == bytes[i][0] && usize::from(stored[LANES + i]) == i));
    let f16: [u16; LANES] = std::array::from_fn(|i| half::f16::from_f32(i as f32 * 0.37 - 2.0).to_bits());
    s.store(s.load_f16(&f16), &mut got);
    assert_eq!(got, f16.map(|bits| half::f16::from_bits(bits).to_f32()));
    let (a, b) = (each(|i| 1.0 + i as f32 / 300.0), each(|i| -3.0e-5 * i as f32));
    let mut joined = [0; LANES];
    s.store_words(s.halves(s.load(&a), s.load(&b)), &mut joined);
    let round = |x: f32| u32::from(half::bf16::from_f32(x).to_bits());
    let mut narrowed = [0; LANES];
    s.store_words(s.narrow(s.load(&a), s.load(&b)), &mut narrowed);
    let both = [a, b].concat();
    assert_eq!(narrowed, std::array::from_fn(|i| round(both[2 * i]) | round(both[2 * i + 1]) << 16));
    assert_eq!(joined, std::array::from_fn(|i| round(a[i]) | round(b[i]) << 16));
    s.store(s.dot_pairs(s.splat(1.0), s.words(&joined), s.splat_word(0x3f80_4000)), &mut got);
    for i in 0..LANES {
        let want = 1.0 + 2.0 * f32::from_bits(joined[i] << 16) + f32::from_bits(joined[i] & 0xffff_0000);
        assert!((got[i] - want).abs() < 1e-6, "{} {want}", got[i]);
    }
}

/// Pairs from two places at a time, multiplied, and back in order.
fn pairs_come_back_in_order<S: Simd>(s: S) {
    let half = |x: u32| (x as f32).to_bits() >> 16; // whole numbers below 256 are exact
    let halves = |from: u32| std::array::from_fn(|i| half(from + 2 * i as u32) | half(from + 2 * i as u32 + 1) << 16);
    let (a, b) = (s.words(&halves(1)), s.words(&halves(100)));
    let [first, second] = s.interleave(a, b);
    let weights = s.splat_word(half(2) | half(3) << 16);
    let sums = s.in_order([s.dot_pairs(s.splat(1.0), first, weights), s.dot_pairs(s.splat(1.0), second, weights)]);
    let mut got = [[0.0; LANES]; 2];
    got.iter_mut().zip(sums).for_each(|(got, sums)| s.store(sums, got));
    let want = |i: usize| 1.0 + 2.0 * (1.0 + i as f32) + 3.0 * (100.0 + i as f32);
    assert_eq!(got, [each(want), each(|i| want(LANES + i))]);
    s.store(s.dot_pairs(s.splat(5.0), a, b), &mut got[0]);
    assert_eq!(got[0], each(|i| (0..2).fold(5.0, |sum, j| sum + (1 + 2 * i + j) as f32 * (100 + 2 * i + j) as f32)));
}

/// The largest sums, where 16-bit halves come closest to overflowing.
fn dot_products_of_extreme_bytes_are_exact<S: Simd>(s: S) {
    let word = |byte: i32| u32::from_le_bytes([byte as u8; 4]);
    for x in [-127_i32, 127] {
        for w in [0, 1, 127, 128, 255] {
            let paired = u32::from_le_bytes([x, x.signum(), x.signum(), x].map(|byte| byte as u8));
            let got = s.largest(s.floats(s.dot_q8(s.splat_word(5), s.splat_word(word(w)), paired)));
            let w = if S::CENTERS_Q8 { w - 128 } else { w };
            assert_eq!(got, (5 + 256 * x.signum() * w) as f32);
        }
        let got = s.largest(s.floats(s.dot_q6(s.splat_word(5), [s.splat_word(word(63)); 2], [word(x); 2])));
        assert_eq!(got, (5 + 8 * x * 63) as f32);
    }
}

fn rows_become_columns<S: Simd>(s: S) {
    let from: [Line; LANES] = std::array::from_fn(|row| Line(std::array::from_fn(|column| (100 * row + column) as u32)));
    let mut to = [Line([0; LANES]); LANES];
    s.transpose(&from, &mut to);
    for (column, line) in to.iter().enumerate() {
        assert_eq!(line.0, std::array::from_fn(|row| (100 * row + column) as u32));
    }
}

fn all<S: Simd>(s: S) {
    rows_become_columns(s);
    dot_products_of_extreme_bytes_are_exact(s);
    pairs_come_back_in_order(s);
    exp_is_close(s);
    exp2_is_close(s);
    inverse_is_close(s);
    lanes_are_all_there(s);
    words_are_what_they_say(s);
}

#[test]
fn every_instruction_set() {
    all(Portable);
    #[cfg(target_arch = "x86_64")]
    {
        Avx2::<false>::new().into_iter().for_each(all);
        Avx2::<true>::new().into_iter().for_each(all);
        Avx512::<false>::new().into_iter().for_each(all);
        Avx512::<false, true>::new().into_iter().for_each(all);
        Avx512::<true>::new().into_iter().for_each(all);
    }
    #[cfg(target_arch = "aarch64")]
    {
        all(Neon::<false, false>::new().expect("every ARM processor has NEON"));
        Neon::<true, false>::new().into_iter().for_each(all);
        Neon::<true, true>::new().into_iter().for_each(all);
    }
}
