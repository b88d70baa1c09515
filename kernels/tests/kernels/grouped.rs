//! Matmuls with group-quantised weights against sums in f64 of what the formats define.

use half::f16;
use millrace_simd::Norm;
use millrace_simd::isa::Isa;
use millrace_simd::matrix::{Format, GroupedSource, Matrix, Packer, Source};
use millrace_simd::product::{Into, Precision, Products};

const EXACT: Precision = Precision { exact: true, bytes_rows_max: 0 };
const BYTES: Precision = Precision { exact: false, bytes_rows_max: usize::MAX };
const HALVES: Precision = Precision { exact: false, bytes_rows_max: 0 };
const FP4_VALUES: [f32; 8] = [0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Code {
    Fp8,
    Int4,
    Fp4,
    Nvfp4,
}

fn noise(index: usize) -> u32 {
    let mixed = (index as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    ((mixed ^ mixed >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 32) as u32
}

fn activations(len: usize) -> Vec<f32> {
    (0..len).map(|i| noise(i + 77_777) as f32 / 2f32.powi(31) - 1.0).collect()
}

fn fp8(byte: u8) -> f32 {
    let (exponent, fraction) = (i32::from(byte >> 3 & 15), f32::from(byte & 7) / 8.0);
    let size = if exponent == 0 { fraction / 64.0 } else { (1.0 + fraction) * 2f32.powi(exponent - 7) };
    if byte < 128 { size } else { -size }
}

/// A random matrix and its weights.
fn matrix(code: Code, rows: usize, groups: &[u16]) -> (Matrix, Vec<f32>) {
    let (columns, count) = (groups.len(), usize::from(*groups.iter().max().unwrap()) + 1);
    let bits =
        |i: usize| if code == Code::Fp8 { (noise(i) % 127) as u8 | (noise(i) >> 31 << 7) as u8 } else { noise(i) as u8 & 15 };
    let codes: Vec<u8> = (0..rows * columns).map(bits).collect();
    let scale_codes: Vec<u8> = (0..rows * count).map(|i| (noise(i) % 127) as u8).collect();
    let row_scales: Vec<f32> = (0..rows).map(|i| (1 + noise(i) % 1000) as f32 / 3e5).collect();
    let scale = |i: usize| match code {
        Code::Nvfp4 => fp8(scale_codes[i]) * row_scales[i / count],
        Code::Fp8 => (1 + noise(i) % 1000) as f32 / 3e5,
        Code::Int4 => f16::from_f32((noise(i) % 1000) as f32 / 5e3 - 0.05).to_f32(),
        Code::Fp4 => 0.5f32.powi(noise(i) as i32 & 3),
    };
    let scales: Vec<f32> = (0..rows * count).map(scale).collect();
    let zeros: Vec<u8> = (0..rows * count).map(|i| (noise(i) >> 28) as u8).collect();
    let weight = |(i, &bits): (usize, &u8)| {
        let at = i / columns * count + usize::from(groups[i % columns]);
        scales[at]
            * match code {
                Code::Fp8 => fp8(bits),
                Code::Int4 => f32::from(bits) - f32::from(zeros[at]),
                Code::Fp4 | Code::Nvfp4 => FP4_VALUES[usize::from(bits & 7)] * if bits < 8 { 1.0 } else { -1.0 },
            }
    };
    let nibbles: Vec<u8> = codes.chunks(2).map(|pair| pair[0] | pair[1] << 4).collect();
    let source = match code {
        Code::Fp8 => GroupedSource::fp8(&codes, &scales, groups),
        Code::Int4 => GroupedSource::int4(&nibbles, &scales, &zeros, groups),
        Code::Fp4 => GroupedSource::mxfp4(&nibbles, &scales, groups),
        Code::Nvfp4 => GroupedSource::nvfp4(&nibbles, &scale_codes, &row_scales, groups),
    };
    (Packer::new(2).pack_grouped(&source).unwrap(), codes.iter().enumerate().map(weight).collect())
}

fn runs(columns: usize, size: usize) -> Vec<u16> {
    (0..columns).map(|column| (column / size) as u16).collect()
}

/// Each code with one group, whole steps, a partial last step, groups inside of a step, and groups in activation order.
fn cases() -> Vec<(Code, Vec<u16>)> {
    let scattered = (0..192).map(|column| (noise(column) % 3) as u16).collect();
    let layouts = [runs(96, 96), runs(224, 32), runs(152, 64), runs(48, 8), runs(304, 16), scattered];
    [Code::Fp8, Code::Int4, Code::Fp4, Code::Nvfp4]
        .into_iter()
        .flat_map(|code| layouts.clone().map(|groups| (code, groups)))
        .collect()
}

fn multiply(isa: Isa, precision: Precision, x: &[f32], matrix: &Matrix) -> Vec<f32> {
    let mut out = vec![f32::NAN; x.len() / matrix.columns() * matrix.rows()];
    Products::new(2, isa, precision).multiply(x, None, matrix, Into::Set(&mut out));
    out
}

/// The dot product, and the sum of the sizes of its terms.
fn dot(x: &[f32], weights: &[f32]) -> (f64, f64) {
    let terms = x.iter().zip(weights).map(|(x, w)| f64::from(*x) * f64::from(*w));
    terms.fold((0.0, 0.0), |(sum, size), term| (sum + term, size + term.abs()))
}

#[test]
fn rows_are_the_weights_that_the_format_defines() {
    for (code, groups) in cases() {
        let (matrix, weights) = matrix(code, 37, &groups);
        let mut row = vec![0.0; groups.len()];
        for (index, want) in weights.chunks(groups.len()).enumerate() {
            matrix.row(index, &mut row);
            assert_eq!(row, want, "{code:?}, row {index}");
        }
    }
}

#[test]
fn every_instruction_set_is_near_the_plain_sum_and_batch_invariant() {
    for (code, groups) in cases() {
        let (columns, (matrix, weights)) = (groups.len(), matrix(code, 37, &groups));
        let x = activations(19 * columns);
        let want: Vec<_> = x.chunks(columns).flat_map(|x| weights.chunks(columns).map(move |row| dot(x, row))).collect();
        for isa in Isa::available() {
            for (precision, tolerance) in [(EXACT, 2e-6), (HALVES, 8e-3), (BYTES, 8e-3)] {
                let note = format!("{code:?} {isa:?} {precision:?}, {columns} columns");
                let all = multiply(isa, precision, &x, &matrix);
                for (got, (want, size)) in all.iter().zip(&want) {
                    assert!((f64::from(*got) - want).abs() <= tolerance * size, "{note}: {got}, not {want}");
                }
                for count in 1..=5 {
                    assert_eq!(multiply(isa, precision, &x[..count * columns], &matrix), all[..count * 37], "{note}, {count} rows");
                }
            }
        }
    }
}

#[test]
fn nvfp4_is_multiplied_more_exactly_than_in_bfloat16() {
    let (matrix, weights) = matrix(Code::Nvfp4, 37, &runs(1024, 16));
    let x = activations(1024);
    for isa in Isa::available() {
        for (got, row) in multiply(isa, BYTES, &x, &matrix).iter().zip(weights.chunks(1024)) {
            let (want, size) = dot(&x, row);
            assert!((f64::from(*got) - want).abs() <= 2e-4 * size, "{isa:?}: {got}, not {want}");
        }
    }
}

#[test]
fn gate_and_up_may_be_quantised_differently() {
    const SIZE: usize = 64;
    let plain = || {
        let weights = activations(SIZE * SIZE);
        (Packer::new(1).pack(SIZE, &[Source { format: Format::F32, bytes: bytemuck::cast_slice(&weights) }]).unwrap(), weights)
    };
    let kinds = [(Code::Fp8, 32), (Code::Int4, 32), (Code::Int4, 8), (Code::Fp4, 32), (Code::Nvfp4, 16), (Code::Nvfp4, 8)];
    let make = |kind: usize| kinds.get(kind).map_or_else(plain, |(code, size)| matrix(*code, SIZE, &runs(SIZE, *size)));
    let x = activations(2 * SIZE);
    for pair in 0..49 {
        let ((mut both, gate), (other, up)) = (make(pair / 7), make(pair % 7));
        both.append(other);
        for (precision, tolerance) in [(EXACT, 1e-5), (HALVES, 1e-2), (BYTES, 1e-2)] {
            let mut out = vec![f32::NAN; x.len()];
            Products::new(1, Isa::best(), precision).multiply(&x, None, &both, Into::SwiGlu(&mut out));
            for (i, got) in out.iter().enumerate() {
                let [gate, up] = [&gate, &up].map(|weights| dot(&x[i / SIZE * SIZE..][..SIZE], &weights[i % SIZE * SIZE..]));
                let want = gate.0 / (1.0 + (-gate.0).exp()) * up.0;
                assert!((f64::from(*got) - want).abs() <= tolerance * gate.1 * up.1, "{pair} {precision:?}: {got}, not {want}");
            }
        }
    }
}

#[test]
fn a_gated_layer_gathers_its_inputs_in_the_column_order_of_each_matrix() {
    const SIZE: usize = 64;
    let order: Vec<u32> = (0..SIZE as u32).map(|column| column * 27 % 64).collect();
    // The matrix with that order, and its rows as plain weights.
    let pair = |parts: usize| {
        let mut ordered = matrix(Code::Int4, SIZE, &runs(SIZE, 32)).0;
        (1..parts).for_each(|_| ordered.append(matrix(Code::Fp4, SIZE, &runs(SIZE, 32)).0));
        let mut weights = vec![0.0; parts * SIZE * SIZE];
        ordered.row(0, &mut weights[..SIZE]);
        let second = weights[1];
        ordered.set_column_order(order.clone());
        weights.chunks_mut(SIZE).enumerate().for_each(|(index, row)| ordered.row(index, row));
        assert_eq!(weights[27], second);
        let source = |part| Source { format: Format::F32, bytes: bytemuck::cast_slice(part) };
        (ordered, Packer::new(1).pack(SIZE, &weights.chunks(SIZE * SIZE).map(source).collect::<Vec<_>>()).unwrap())
    };
    let (gate_up, down, weight) = (pair(2), pair(1), activations(SIZE));
    let run = |precision, gate_up: &Matrix, down: &Matrix| {
        let (mut hidden, norm) = (activations(70 * SIZE), Norm { weight: &weight, bias: None, eps: 1e-6 });
        Products::new(2, Isa::best(), precision).add_gated(&mut hidden, norm, gate_up, down, &mut Vec::new());
        hidden
    };
    let want = run(EXACT, &gate_up.1, &down.1);
    for (precision, tolerance) in [(EXACT, 1e-5), (HALVES, 0.02), (BYTES, 0.03)] {
        let error: Vec<f32> = run(precision, &gate_up.0, &down.0).iter().zip(&want).map(|(got, want)| got - want).collect();
        assert!(dot(&error, &error).0.sqrt() <= tolerance * dot(&want, &want).0.sqrt(), "{precision:?}");
    }
}
