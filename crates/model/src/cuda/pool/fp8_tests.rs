//! FP8 cells: our kernels against LibTorch's conversions, through whole models.

use millrace_checkpoint::Checkpoint;
use millrace_types::engine::StepInput;
use millrace_types::layout::KvDtype;
use tch::{Device, Tensor};

use crate::cuda::mocks;
use crate::engine::{BackendChoice, Source};
use crate::fast_paths::FastPaths;
use crate::{Compute, ModelEngine, Settings, bench};
use millrace_types::layout::Dtype;

fn engine(model: &str, kv_dtype: KvDtype, backend: BackendChoice) -> Result<ModelEngine, crate::ModelError> {
    let checkpoint = Checkpoint::open(&mocks::tiny(model)).unwrap();
    let compute = Compute { kv_dtype: Some(kv_dtype), ..Compute::fixed(1) };
    let settings = Settings { device: Device::Cpu, dtype: Dtype::F32, slots: 4, block_tokens: 16, compute };
    ModelEngine::new(Source::Checkpoint(&checkpoint), &checkpoint.spec(), settings, backend)
}

/// Of a prompt, a chunk after it and one token.
fn logits(model: &str, kv_dtype: KvDtype, paths: FastPaths) -> Tensor {
    let mut engine = engine(model, kv_dtype, BackendChoice::Cuda { device_blocks: 4, paths }).unwrap();
    let tokens: Vec<u32> = (0..24).map(|i| i * 37 % 200).collect();
    let logits = [0..18, 18..23, 23..24].map(|chunk| {
        engine.logits(&StepInput::new(vec![bench::greedy_row(&tokens[chunk.clone()], chunk.start, 0..2)]), &mut |_| ()).unwrap()
    });
    Tensor::from_slice(&logits.concat())
}

#[test]
fn the_cpu_backend_refuses_them() {
    let refused = engine("tiny-mistral", KvDtype::Fp8, BackendChoice::CPU);
    assert!(refused.is_err_and(|error| error.to_string().contains("fp8 needs a GPU")));
}

mod slow {
    use super::*;

    #[test]
    fn kernels_round_as_libtorch_does_for_latents_and_beside_recurrent_states() {
        let _driver = mocks::ops();
        for model in ["tiny-deepseek-v2", "tiny-qwen3-5"] {
            let [own, plain] = [FastPaths::ALL_ON_MOCK_DRIVER, FastPaths::ALL].map(|paths| logits(model, KvDtype::Fp8, paths));
            let exact = logits(model, Dtype::F32.into(), FastPaths::ALL);
            let (between, from_exact) = (mocks::relative_error(&own, &plain), mocks::relative_error(&plain, &exact));
            assert!(between < from_exact / 10.0 && from_exact < 0.3, "{model}: {between}, {from_exact}");
        }
    }
}
