//! The check on the mock driver, with the faults of `kernels/tests/cuda/faults.h`.

use millrace_checkpoint::{Checkpoint, ModelSpec};
use millrace_types::layout::KvDtype;
use tch::Device;

use crate::cuda::mocks::{self, Planted};
use crate::device::probe::Probe;
use crate::engine::{BackendChoice, Source};
use crate::fast_paths::{FastPath, FastPaths};
use crate::{Compute, ModelEngine, Settings};
use millrace_types::layout::Dtype;

/// The fast paths of these tests. `sparse-flash` needs vLLM's kernels, so the startup check would turn it off.
const PATHS: FastPaths = FastPaths::ALL_ON_MOCK_DRIVER.without(FastPath::SparseFlash);
/// The engine's dtype, and whether its KV is in FP8.
const DTYPES: [(Dtype, bool); 3] = [(Dtype::F32, false), (Dtype::Bf16, false), (Dtype::Bf16, true)];

struct Case {
    checkpoint: Checkpoint,
    spec: ModelSpec,
    settings: Settings,
}

impl Case {
    fn new(model: &str, (dtype, fp8_kv): (Dtype, bool)) -> Self {
        let (checkpoint, mut compute) = (Checkpoint::open(&mocks::tiny(model)).unwrap(), Compute::fixed(1));
        if fp8_kv {
            compute.kv_dtype = Some(KvDtype::Fp8);
        }
        let settings = Settings { device: Device::Cpu, dtype, slots: 0, block_tokens: 16, compute };
        Self { spec: checkpoint.spec(), checkpoint, settings }
    }

    fn probe(&self) -> Probe<'_> {
        Probe { checkpoint: &self.checkpoint, spec: &self.spec, settings: self.settings }
    }

    /// The sound kernels pass, and each fault fails in the operation that follows its name.
    fn catches(&self, faults: &[(&str, &str)]) {
        let (probe, excerpt) = (self.probe(), self.probe().excerpt());
        let (reference, mut loaded) =
            (probe.reference(&excerpt, PATHS.plain()).unwrap(), probe.load_to_check(&excerpt, PATHS).unwrap());
        let case =
            format!("{} in {:?}, KV {:?}", self.checkpoint.default_name(), self.settings.dtype, self.settings.compute.kv_dtype);
        reference.check(loaded.decoder.parts()).unwrap_or_else(|error| panic!("{case}: {error}"));
        for (fault, operation) in faults {
            let _planted = Planted::new(fault);
            let error = reference.check(loaded.decoder.parts()).expect_err(&format!("{case}: {fault} passed")).to_string();
            assert!(error.starts_with(operation) && error.contains("differs from the reference"), "{case}: {fault}: {error}");
        }
    }
}

#[test]
fn an_excerpt_has_a_layer_for_each_key() {
    let spec = Checkpoint::open(&mocks::tiny("tiny-llama-gqa-tied")).unwrap().spec();
    let excerpt = spec.excerpt_by(100, |layer| *layer == spec.layers[0]);
    assert_eq!(excerpt.layers, [0, 1, 0].map(|index| spec.layers[index].clone()));
}

mod slow {
    use super::*;

    #[test]
    fn libtorchs_operators_pass_in_bf16_with_latents_shared_kv_and_mamba() {
        for model in ["tiny-deepseek-v3", "tiny-gemma4-edge", "tiny-nemotron-h"] {
            let (case, plain) = (Case::new(model, DTYPES[1]), FastPaths::ALL.plain());
            let (probe, excerpt) = (case.probe(), case.probe().excerpt());
            let (reference, mut loaded) =
                (probe.reference(&excerpt, plain).unwrap(), probe.load_to_check(&excerpt, plain).unwrap());
            reference.check(loaded.decoder.parts()).unwrap_or_else(|error| panic!("{model}: {error}"));
        }
    }

    #[test]
    fn faults_of_attention_norms_and_experts_are_caught() {
        faults_of_attention_norms_and_experts(&DTYPES[..1]);
    }

    #[test]
    fn faults_of_windows_sinks_and_each_expert_path_are_caught_with_quantised_weights() {
        faults_of_windows_sinks_and_each_expert_path(&DTYPES[2..]);
    }

    #[test]
    fn a_fault_of_each_sparse_kernel_is_caught() {
        faults_of_sparse_kernels(&DTYPES[1..2]);
    }

    #[test]
    fn extended_those_faults_are_caught_in_the_other_dtypes() {
        faults_of_attention_norms_and_experts(&DTYPES[1..]);
        faults_of_windows_sinks_and_each_expert_path(&DTYPES[..2]);
        faults_of_sparse_kernels(&[DTYPES[0], DTYPES[2]]);
    }

    fn faults_of_attention_norms_and_experts(dtypes: &[(Dtype, bool)]) {
        let _lock = mocks::ops();
        for &dtype in dtypes {
            let mut case = Case::new("tiny-qwen3-moe", dtype);
            case.spec.max_positions = 10_000;
            case.catches(&[
                ("first-128", "attention in decode"),
                ("first-8000", "attention in decode at 8200 positions"),
                ("newest-token", "attention"),
                ("softmax-scale", "attention"),
                ("no-qk-norm", "the query projection"),
                ("no-rope", "the query projection"),
                ("no-residual", "the norm"),
                ("other-activation", "the mixture of experts"),
                ("graphs", "attention in decode"),
            ]);
            if dtype.0 == Dtype::F32 {
                case.catches(&[("first-matrix", "the mixture of experts with 513 tokens")]);
            }
        }
    }

    fn faults_of_windows_sinks_and_each_expert_path(dtypes: &[(Dtype, bool)]) {
        let _lock = mocks::ops();
        for &dtype in dtypes {
            Case::new("quantized/mxfp4-gpt-oss", dtype).catches(&[
                ("newest-token", "attention"),
                ("softmax-scale", "attention"),
                ("short-window", "attention"),
                ("no-sinks", "attention"),
                ("one-wrong-expert", "the mixture of experts with 1 tokens"),
                ("first-expert-only", "the mixture of experts"),
            ]);
        }
    }

    fn faults_of_sparse_kernels(dtypes: &[(Dtype, bool)]) {
        let _lock = mocks::ops();
        for &dtype in dtypes {
            Case::new("tiny-deepseek-v4", dtype).catches(&[
                ("other-stream-eps", "the mixing of residual streams"),
                ("one-index-head-less", "the indexer's choice"),
                ("unchosen", "sparse attention"),
                ("short-window", "sparse attention"),
                ("no-sinks", "sparse attention"),
                ("next-position", "a norm with RoPE"),
                ("no-norm-bias", "a norm with RoPE"),
                ("no-router-bias", "the mixture of experts"),
                ("first-vector", "the new KV"),
                ("no-gates", "the compressed KV"),
            ]);
            let faults = [
                ("one-index-head-less", "the indexer's choice"),
                ("unchosen", "sparse attention"),
                ("first-part", "sparse attention"),
            ];
            Case::new("tiny-glm-moe-dsa", dtype).catches(&faults);
        }
    }

    #[test]
    fn a_fault_of_a_recurrent_layer_is_caught_in_every_dtype() {
        let _lock = mocks::ops();
        DTYPES.into_iter().for_each(|dtype| Case::new("tiny-qwen3-5", dtype).catches(&[("other-decay", "the delta rule")]));
    }

    #[test]
    fn a_fault_of_the_chunked_scan_turns_only_that_off() {
        let (_lock, case) = (mocks::ops(), Case::new("tiny-qwen3-5", DTYPES[1]));
        crate::cuda::chunks::FORGETS.set(true);
        let probed = case.probe().run(PATHS.without(FastPath::Graphs), true, None).unwrap().unwrap();
        crate::cuda::chunks::FORGETS.set(false);
        let [(path, reason)] = &probed.failed[..] else { panic!("{:?}", probed.failed) };
        assert!(path == "chunked-scan" && reason.starts_with("the delta rule in prefill"), "{path}: {reason}");
    }

    #[test]
    fn only_the_faulty_path_is_turned_off_and_unused_ones_are_not_reported() {
        let (_lock, case) = (mocks::ops(), Case::new("quantized/mxfp4-gpt-oss", DTYPES[0]));
        let _planted = Planted::new("first-expert-only");
        let probed = case.probe().run(PATHS, true, None).unwrap().unwrap();
        assert_eq!(
            (probed.paths, probed.used),
            (PATHS.without(FastPath::PackedMatmul), ["kernels", "grouped-gemm", "graphs"].map(String::from).into())
        );
        assert_eq!(probed.failed.iter().map(|(path, _)| path).collect::<Vec<_>>(), ["packed-matmul"]);
    }

    #[test]
    fn a_fault_in_only_the_last_slots_of_the_real_pool_stops_the_load() {
        let (_lock, case) = (mocks::ops(), Case::new("tiny-qwen3-moe", DTYPES[0]));
        let load = |slots| {
            let backend = BackendChoice::Cuda { device_blocks: slots, paths: PATHS.without(FastPath::Graphs).checked(true) };
            ModelEngine::new(Source::Checkpoint(&case.checkpoint), &case.spec, Settings { slots, ..case.settings }, backend)
                .map(drop)
        };
        [1, 1025].into_iter().for_each(|slots| load(slots).unwrap());
        let _planted = Planted::new("slot-1024");
        load(1024).unwrap();
        let error = load(1025).unwrap_err().to_string();
        assert!(error.contains("the last slots") && error.contains("attention in decode differs"), "{error}");
    }
}
