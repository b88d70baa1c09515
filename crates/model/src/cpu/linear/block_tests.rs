//! GGUF's 5-bit, K-quant and codebook blocks in the CPU kernels, against the checkpoint's own decoder.

use std::path::Path;

use millrace_simd::product::{Into, Precision, Products};

use super::*;

const COLUMNS: usize = 512;
/// Each type, and where a block has its f16 factors.
const TYPES: [(GgmlType, &[usize]); 5] = [
    (GgmlType::Q5_0, &[0]),
    (GgmlType::Q5_1, &[0, 2]),
    (GgmlType::Q4_K, &[0, 2]),
    (GgmlType::Q5_K, &[0, 2]),
    (GgmlType::Q6_K, &[208]),
];

fn noise(seed: u64) -> impl Iterator<Item = u8> {
    let next = |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407));
    std::iter::successors(Some(seed), next).skip(1).map(|state| (state >> 40) as u8)
}

/// Random blocks with small factors of both signs, and the matrix that the loader makes of them.
fn weights((dtype, factors): (GgmlType, &[usize]), rows: usize) -> (TensorView<'static>, Matrix) {
    let mut bytes: Vec<u8> = noise(1).take(dtype.bytes_for(&[rows, COLUMNS]).unwrap()).collect();
    for block in bytes.chunks_exact_mut(dtype.block().1) {
        factors.iter().for_each(|at| block[at + 1] = block[at + 1] & 0x87 | 0x20);
    }
    let view = TensorView { dtype, shape: vec![rows, COLUMNS], bytes: bytes.into() };
    let checkpoint = Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/tiny-llama-gqa-tied")).unwrap();
    let matrix = Loader::new(&checkpoint, Dtype::Bf16, Compute::fixed(2)).pack(&view).unwrap();
    (view, matrix)
}

#[test]
fn blocks_keep_their_size_and_their_values() {
    for kind in TYPES {
        let (view, matrix) = weights(kind, 32);
        assert_eq!(matrix.bytes(), view.bytes.len(), "{kind:?}");
        let mut row = [0.0; COLUMNS];
        for (index, want) in view.to_f32().chunks(COLUMNS).enumerate() {
            matrix.row(index, &mut row);
            assert_eq!(row, want, "{kind:?}, row {index}");
        }
    }
}

/// Each matrix of a file that has every codebook type: its first `rows`, their values, and what the loader makes of them.
fn codebook_matrices(rows: usize) -> Vec<(Weight, Vec<f32>, Matrix)> {
    let checkpoint =
        Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/llama-cpp/types.gguf")).unwrap();
    let loader = Loader::new(&checkpoint, Dtype::Bf16, Compute::fixed(2));
    let spec = checkpoint.spec();
    let matrices = spec.weights().into_iter().filter(|weight| weight.shape.len() == 2);
    let load = |weight: &Weight| {
        let few = checkpoint.row_chunks(weight, rows).next().unwrap();
        let matrix = loader.matrix(std::slice::from_ref(&few)).unwrap();
        let planned = checkpoint.quantized_weight_bytes(&few).unwrap();
        assert!(matrix.bytes().abs_diff(planned) <= planned / 10, "{}: {} of {planned}", weight.name, matrix.bytes());
        let numbers = checkpoint.weight(&few).unwrap().to_f32();
        (few, numbers, matrix)
    };
    matrices.map(load).collect()
}

#[test]
fn codebook_types_keep_their_values_and_multiply_exactly() {
    let all = codebook_matrices(64);
    assert_eq!(all.len(), 16);
    for (weight, numbers, matrix) in all {
        let mut row = vec![0.0; matrix.columns()];
        for (index, want) in numbers.chunks(matrix.columns()).enumerate() {
            matrix.row(index, &mut row);
            assert_eq!(row, want, "{}, row {index}", weight.name);
        }
        // Without byte dot products, IQ4 needs the sum of two neighbours to stay within 128.
        check_matmuls(&weight.name, &numbers, &matrix, |at, number| if at % 32 == 4 { 0.0 } else { (number / 2.0).trunc() });
    }
}

#[test]
fn matmuls_are_exact_for_whole_activations_and_alike_in_any_batch() {
    for kind in TYPES {
        let (view, matrix) = weights(kind, 37);
        check_matmuls(&format!("{kind:?}"), &view.to_f32(), &matrix, |_, number| number);
    }
}

/// `bounded` may make the activation at an index smaller, except the largest of a block.
fn check_matmuls(name: &str, numbers: &[f32], matrix: &Matrix, bounded: fn(usize, f32) -> f32) {
    let (outputs, columns, tokens) = (matrix.rows(), matrix.columns(), 39);
    // Whole numbers with 127 in each block of 32, which int8 and bf16 hold exactly.
    let number = |(at, byte): (usize, u8)| if at % 32 == 5 { 127.0 } else { bounded(at, f32::from((byte as i8).max(-127))) };
    let x: Vec<f32> = noise(2).take(tokens * columns).enumerate().map(number).collect();
    let products = |x: &[f32], w: &[f32]| x.iter().zip(w).map(|(x, w)| f64::from(*x) * f64::from(*w)).collect::<Vec<_>>();
    let sums = |terms: Vec<f64>| (terms.iter().sum::<f64>(), terms.iter().map(|term| term.abs()).sum::<f64>());
    let want: Vec<_> = x.chunks(columns).flat_map(|x| numbers.chunks(columns).map(move |w| sums(products(x, w)))).collect();

    let ways = [(true, 0, 2e-6), (false, usize::MAX, 2e-6), (false, 0, 4e-3)];
    for (isa, (exact, bytes_rows_max, tolerance)) in Isa::available().into_iter().flat_map(|isa| ways.map(|way| (isa, way))) {
        let mut products = Products::new(2, isa, Precision { exact, bytes_rows_max });
        let (mut together, mut apart) = (vec![0.0; tokens * outputs], vec![0.0; tokens * outputs]);
        products.multiply(&x, None, matrix, Into::Set(&mut together));
        for (x, out) in x.chunks(7 * columns).zip(apart.chunks_mut(7 * outputs)) {
            products.multiply(x, None, matrix, Into::Set(out));
        }
        assert_eq!(together, apart, "{name} {isa:?}");
        for (got, (want, size)) in together.iter().zip(&want) {
            assert!((f64::from(*got) - want).abs() <= tolerance * size, "{name} {isa:?} {exact}: {got}, not {want}");
        }
    }
}

#[test]
fn what_is_not_rows_of_whole_blocks_is_refused() {
    for (columns, bytes) in [(256, 0), (256, 143), (32, 144), (0, 144)] {
        assert!(Packer::new(1).pack_blocks(columns, GgmlType::Q4_K, &vec![0; bytes]).is_err(), "{columns}, {bytes}");
    }
}
