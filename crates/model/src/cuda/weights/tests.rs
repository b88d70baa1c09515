//! Packed weights on the mock driver, against the checkpoint reader, whose own tests compare it with each format's makers.

use std::path::PathBuf;

use millrace_checkpoint::spec::{Parallel, Shard, Weight};
use millrace_checkpoint::{Checkpoint, Code, QuantizedMatrix, TensorView};
use millrace_ggml::GgmlType;
use millrace_types::engine::StepInput;
use tch::{Device, Kind, Tensor};

use super::linear::{self, Matrix};
use super::operators::ScaledMm;
use super::packed::{Packed, Target};
use super::{Linear, Loader, Stacked};
use crate::backend::weights::Bytes;
use crate::cuda::mocks::{self, noise, relative_error};
use crate::cuda::weights::Matmul;
use crate::engine::{BackendChoice, Source};
use crate::fast_paths::{FastPath, FastPaths};
use crate::{Compute, ModelEngine, Settings, bench};
use millrace_types::layout::Dtype;

const H100: (i32, i32) = (9, 0);

fn open(fixture: &str) -> Checkpoint {
    Checkpoint::open(&mocks::tiny("quantized").join(fixture)).unwrap()
}

fn fixtures() -> Vec<PathBuf> {
    let all: Vec<_> = std::fs::read_dir(mocks::tiny("quantized")).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(all.len() >= 14, "fixtures are missing: found only {all:?}");
    all
}

/// The mock driver must be held.
fn loader(checkpoint: Option<&Checkpoint>, dtype: Dtype) -> (Loader<'_>, Target) {
    let loader = Loader { checkpoint, dtype, device: Device::Cpu, paths: FastPaths::ALL_ON_MOCK_DRIVER };
    let target = loader.packed_target().unwrap().unwrap();
    (loader, target)
}

fn exact(view: &TensorView<'_>) -> Tensor {
    Tensor::from_slice(&view.to_f32()).reshape([view.shape[0] as i64, -1])
}

fn assert_matmul(got: &Tensor, x: &Tensor, weight: &Tensor, (error_max, what): (f64, &str)) {
    let error = relative_error(got, &x.to_kind(Kind::Float).matmul(&weight.tr()));
    assert!(error < error_max, "{what}, {} rows: {error}", x.size()[0]);
}

fn assert_same(packed: &Packed, want: &Tensor, what: &str) {
    let error = relative_error(&packed.dequantized(0..packed.outputs()).unwrap(), want);
    assert!(error < 1e-6, "{what}: {error}");
    let ids = Tensor::from_slice(&[packed.outputs() - 1, 0, 1, 1]);
    assert!(relative_error(&packed.rows(&ids).unwrap(), &want.index_select(0, &ids)) < 1e-6, "{what}");
    let mut stack = packed.empty_stack(2).unwrap();
    assert!((0..2).all(|index| stack.set(index, packed).unwrap()));
    let pieces: Vec<_> = stack.pieces_of_outputs(1).map(Result::unwrap).collect();
    assert!(relative_error(&Tensor::cat(&pieces, 1), &want.repeat([2, 1, 1])) < 1e-6, "{what}");
    // Part of a tile and more than one for the kernel; then pieces of eight rows for LibTorch.
    for rows in [1, 9, 17] {
        let x = noise(&[rows, packed.columns()], 1).to_kind(Kind::Float);
        assert_matmul(&packed.apply_in_pieces(&x, 1).unwrap(), &x, want, (1e-5, what));
    }
}

#[test]
fn every_gguf_type_gives_its_weights() {
    use GgmlType::{Q4_0, Q4_1, Q4_K, Q5_0, Q5_1, Q5_K, Q6_K, Q8_0};
    let _driver = mocks::ops();
    let (_, target) = loader(None, Dtype::F32);
    for dtype in [Q8_0, Q4_0, Q4_1, Q5_0, Q5_1, Q4_K, Q5_K, Q6_K] {
        let (shape, size) = (vec![9, 512], dtype.block().1);
        let random = |at: usize| (millrace_types::sampling::uniform(3, at as u64) * 256.0) as u8;
        // The upper bytes of half-precision scales: small, and some subnormal.
        let is_exponent = |at: usize| if dtype == Q6_K { at % size == 209 } else { [1, 3].contains(&(at % size)) };
        let byte = |at: usize| random(at) & if is_exponent(at) { 0x8f } else { 0xff };
        let bytes: Vec<u8> = (0..dtype.bytes_for(&shape).unwrap()).map(byte).collect();
        let (stored, view) = (bytes.len(), TensorView { dtype, shape, bytes: bytes.into() });
        let packed = Packed::of_blocks(&view, &target).unwrap();
        assert_eq!(packed.bytes(), stored);
        assert_same(&packed, &exact(&view), &format!("{dtype:?}"));
    }
}

#[test]
fn every_codebook_type_gives_its_weights_in_the_planned_memory() {
    let _driver = mocks::ops();
    let checkpoint = Checkpoint::open(&mocks::tiny("llama-cpp/types.gguf")).unwrap();
    let (loader, target) = loader(Some(&checkpoint), Dtype::F32);
    let spec = checkpoint.spec();
    let matrices: Vec<&Weight> = spec.weights().into_iter().filter(|weight| weight.shape.len() == 2).collect();
    assert_eq!(matrices.len(), 16);
    for weight in matrices {
        let few = checkpoint.row_chunks(weight, 64).next().unwrap();
        let parts = loader.packed_matrices((&checkpoint, std::slice::from_ref(&few)), &target, None).unwrap();
        let [Matrix::Packed(packed)] = &parts[..] else { panic!("{} is not packed", weight.name) };
        assert_eq!(Some(packed.bytes()), checkpoint.packed_bytes(&few), "{}", weight.name);
        let error = relative_error(&packed.dequantized(0..64).unwrap(), &exact(&checkpoint.weight(&few).unwrap()));
        assert!(error < 1e-6, "{}: {error}", weight.name);
    }
}

#[test]
fn libtorchs_operators_get_the_matrices_that_they_take() {
    let _driver = mocks::ops();
    let cases = [
        ("fp8-tensor", H100, "fp8"),
        ("fp8-tensor", (8, 6), "packed"),
        ("compressed-fp8-channel", H100, "fp8"),
        ("compressed-fp8-channel", (8, 9), "packed"),
        ("compressed-fp8-block", H100, "packed"),
        ("awq", (8, 0), "int4"),
        ("awq", (7, 5), "packed"),
        ("compressed-int4-act-order", H100, "int4"),
        // Its value projection has another order of columns than the other two.
        ("gptq-act-order", H100, "int4 int4 int4"),
        ("compressed-mxfp4", H100, "packed"),
    ];
    for (fixture, capability, want) in cases {
        let checkpoint = open(fixture);
        let ((loader, target), spec) = (loader(Some(&checkpoint), Dtype::Bf16), checkpoint.spec());
        let millrace_checkpoint::spec::Mixer::Attention(attention) = &spec.layers[0].mixer else { panic!("{fixture}") };
        let weights = &attention.qkv.weights;
        let parts = loader.packed_matrices((&checkpoint, weights), &target, Some(capability)).unwrap();
        let name = |part: &Matrix| match part {
            Matrix::Plain(_) => "plain",
            Matrix::Packed(_) => "packed",
            Matrix::Fp8(_) => "fp8",
            Matrix::Int4(_) => "int4",
            Matrix::Marlin(..) => "marlin",
        };
        assert_eq!(parts.iter().map(name).collect::<Vec<_>>().join(" "), want, "{fixture} on {capability:?}");
        let whole = Tensor::cat(&weights.iter().map(|weight| exact(&checkpoint.weight(weight).unwrap())).collect::<Vec<_>>(), 0);
        let x = noise(&[5, whole.size()[1]], 2);
        // FP8 activations keep four significant bits.
        assert_matmul(&linear::apply(&parts, None, &x).unwrap(), &x, &whole, (if want == "fp8" { 0.04 } else { 0.01 }, fixture));
    }
}

/// FP8 weights of 1,152 columns in groups of `group`, with scales that differ much.
fn wide_fp8(group: usize) -> QuantizedMatrix {
    let mut matrix = open("fp8-tensor").quantized("model.layers.0.self_attn.q_proj.weight").unwrap().unwrap();
    assert_eq!(matrix.code, Code::Fp8);
    matrix.rows = 16;
    matrix.codes = matrix.codes.iter().copied().cycle().take(16 * 1152).collect();
    matrix.groups = (0..1152).map(|column| (column / group) as u16).collect();
    matrix.scales = (0..16 * 1152 / group).map(|at| (1 + at % 7) as f32 / 1000.0).collect();
    matrix
}

#[test]
fn activations_are_scaled_by_row_or_by_128_columns() {
    let _driver = mocks::ops();
    let (_, target) = loader(None, Dtype::Bf16);
    assert!(ScaledMm::of(&wide_fp8(128), (8, 9), &target).unwrap().is_none());
    for matrix in [wide_fp8(128), wide_fp8(1152)] {
        let weight = Tensor::from_data_size(&matrix.to_f32_bytes(), &[16, 1152], Kind::Float);
        let fp8 = ScaledMm::of(&matrix, H100, &target).unwrap().unwrap();
        let sizes = Tensor::from_slice(&[1e-3f32, 1.0, 0.0, 3e3, 7.0]).unsqueeze(1);
        let x =
            (noise(&[5, 1152], 4) * sizes * Tensor::linspace(0.1, 4.0, 1152, (Kind::Float, Device::Cpu))).to_kind(Kind::BFloat16);
        let got = fp8.apply(&x).unwrap();
        assert_eq!(got.get(2).abs().sum(Kind::Float).double_value(&[]), 0.0);
        for row in [0, 1, 3, 4] {
            assert_matmul(&got.narrow(0, row, 1), &x.narrow(0, row, 1), &weight, (0.05, "fp8"));
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn an_engine_with_packed_weights_gives_the_logits_of_one_without_and_has_the_predicted_size() {
        let _driver = mocks::ops();
        for checkpoint in [open("mxfp4-gpt-oss"), open("fp8-block-deepseek")] {
            let settings =
                Settings { device: Device::Cpu, dtype: Dtype::F32, slots: 4, block_tokens: 16, compute: Compute::fixed(1) };
            let on_mock = FastPaths::ALL_ON_MOCK_DRIVER;
            let [(packed, bytes), (plain, plain_bytes)] = [on_mock, on_mock.without(FastPath::PackedMatmul)].map(|paths| {
                let backend = BackendChoice::Cuda { device_blocks: 4, paths };
                let mut engine = ModelEngine::new(Source::Checkpoint(&checkpoint), &checkpoint.spec(), settings, backend).unwrap();
                let tokens: Vec<u32> = (0..25).map(|i| i * 37 % 200).collect();
                let logits = [0..24, 24..25].map(|chunk| {
                    engine
                        .logits(&StepInput::new(vec![bench::greedy_row(&tokens[chunk.clone()], chunk.start, 0..2)]), &mut |_| ())
                        .unwrap()
                });
                (Tensor::from_slice(&logits.concat()), engine.weight_bytes() as u64)
            });
            assert!(relative_error(&packed, &plain) < 1e-4, "{}", checkpoint.config.name);
            let spec = checkpoint.spec();
            let predicted_saving = 4 * spec.parameters() as u64 - checkpoint.gpu_weight_bytes(Dtype::F32)(&spec);
            // An engine counts only as many experts as a token reads.
            let chosen = checkpoint.config.experts.as_ref().unwrap().chosen;
            let unread =
                spec.weights().into_iter().filter(|weight| matches!(weight.shard, Shard::Expert(index) if index >= chosen));
            let unread: usize = unread.filter_map(|weight| Some(4 * weight.elements() - checkpoint.packed_bytes(weight)?)).sum();
            assert_eq!(plain_bytes - bytes + unread as u64, predicted_saving, "{}", checkpoint.config.name);
        }
    }

    #[test]
    fn every_safetensors_format_stays_packed_and_gives_its_weights_also_on_a_rank() {
        let _driver = mocks::ops();
        for fixture in fixtures() {
            let checkpoint = Checkpoint::open(&fixture).unwrap();
            let (loader, target) = loader(Some(&checkpoint), Dtype::F32);
            let rank = checkpoint.spec().for_rank(Parallel::new(2, 1, false).ranks().last().unwrap()).unwrap();
            for spec in [checkpoint.spec(), rank] {
                let all: Vec<&Weight> =
                    spec.weights().into_iter().filter(|weight| checkpoint.packed_bytes(weight).is_some()).collect();
                assert!(all.len() >= 4, "{}", fixture.display());
                // The first is cut by rows and the last by columns.
                for weight in [all[0], all[all.len() - 1]] {
                    let what = format!("{}: {} {:?}", fixture.display(), weight.name, weight.cut);
                    let parts = loader.packed_matrices((&checkpoint, std::slice::from_ref(weight)), &target, None).unwrap();
                    let [Matrix::Packed(packed)] = &parts[..] else { panic!("{what} is not packed") };
                    assert_same(packed, &exact(&checkpoint.weight(weight).unwrap()), &what);
                    assert!(packed.bytes() < 3 * weight.elements() / 2, "{what}: {}", packed.bytes());
                }
            }
        }
    }

    #[test]
    fn experts_in_different_formats_are_dequantised() {
        let _driver = mocks::ops();
        let (_, target) = loader(None, Dtype::F32);
        let matrices = [wide_fp8(128), wide_fp8(128), wide_fp8(1152)];
        let linear = |matrix| Linear {
            parts: vec![Matrix::Packed(Packed::of_codes(matrix, &target).unwrap())],
            bias: None,
            key: 0,
            inputs: 0,
        };
        let mut stacked = Stacked::empty(3, &linear(&matrices[0])).unwrap();
        for (index, matrix) in (0..).zip(&matrices) {
            stacked.set((index, 3), &linear(matrix)).unwrap();
            assert_eq!(stacked.is_packed(), index < 2);
        }
        let x = noise(&[3, 1152], 5).to_kind(Kind::Float);
        let got = stacked.apply(&x, &Tensor::from_slice(&[0i64, 1, 2]), &Matmul::Each(vec![1, 2, 3])).unwrap();
        for (row, matrix) in (0..).zip(&matrices) {
            let weight = Tensor::from_data_size(&matrix.to_f32_bytes(), &[16, 1152], Kind::Float);
            assert_matmul(&got.narrow(0, row, 1), &x.narrow(0, row, 1), &weight, (1e-5, "experts"));
        }
    }
}
