//! The two backends agree where no golden model shows it.

use std::path::Path;

use millrace_checkpoint::{Checkpoint, Experts as Shape, Groups, Router, Score};
use millrace_simd::team::Team;
use millrace_types::engine::StepInput;
use tch::{Device, Tensor};

use crate::cpu::{self, tokens_of_experts};
use crate::cuda::{self, route};
use crate::engine::{BackendChoice, Source};
use crate::{Compute, ModelEngine, Settings, bench, tensors};
use millrace_types::layout::Dtype;

/// Only Gemma has sandwich norms, but a spec may put them after any mixer and MLP.
#[test]
fn output_norms_go_with_every_mixer_and_mlp() {
    for model in ["tiny-gpt2", "tiny-mixtral", "tiny-deepseek-v2", "tiny-qwen3-5-moe-multimodal"] {
        let checkpoint = Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data").join(model)).unwrap();
        let (plain, mut normed) = (checkpoint.spec(), checkpoint.spec());
        for layer in &mut normed.layers {
            (layer.output_norm, layer.mlp_output_norm) = (Some(layer.input_norm.clone()), Some(layer.mlp_norm.clone()));
        }
        let logits = |spec, backend| {
            let settings =
                Settings { device: Device::Cpu, dtype: Dtype::F32, slots: 2, block_tokens: 16, compute: Compute::fixed(1) };
            let mut engine = ModelEngine::new(Source::Checkpoint(&checkpoint), spec, settings, backend).unwrap();
            engine.logits(&StepInput::new(vec![bench::greedy_row(&[5, 80, 13, 44, 7], 0, [1])]), &mut |_| ()).unwrap()
        };
        let cpu = logits(&normed, BackendChoice::CPU);
        let distance = |other: Vec<f32>| cpu.iter().zip(other).map(|(a, b)| (a - b).abs()).sum::<f32>() / cpu.len() as f32;
        assert!(distance(logits(&normed, BackendChoice::cuda(2))) < 1e-4, "{model}");
        assert!(distance(logits(&plain, BackendChoice::CPU)) > 1e-2, "{model}");
    }
}

#[test]
fn a_random_model_has_the_shapes_of_its_config_and_finite_logits() {
    let checkpoint = Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/tiny-qwen3")).unwrap();
    let settings = Settings { device: Device::Cpu, dtype: Dtype::F32, slots: 2, block_tokens: 16, compute: Compute::fixed(1) };
    let mut random = ModelEngine::random(&checkpoint.config, checkpoint.kv_layout(Dtype::F32.into(), 16), settings).unwrap();
    assert_eq!(
        random.weight_bytes(),
        ModelEngine::with_cuda_backend(&checkpoint, settings, settings.slots).unwrap().weight_bytes()
    );
    let logits = random.logits(&StepInput::new(vec![bench::greedy_row(&[5, 80], 0, [1])]), &mut |_| ()).unwrap();
    // With a random final norm they would be fifty times smaller.
    assert!(logits.iter().all(|logit| logit.is_finite()) && logits.iter().any(|logit| logit.abs() > 0.05));
}

#[test]
fn routing_is_the_same_also_on_ties() {
    let plain = Router { score: Score::Softmax, bias: false, groups: None, normalised: false, scale: 1.0 };
    let grouped = |chosen, best| Some(Groups { count: 4, chosen, best });
    let v3 = Router { score: Score::Sigmoid, bias: true, groups: grouped(2, 2), normalised: true, scale: 2.5 };
    // Few distinct values, so that experts and groups tie.
    let logits: Vec<f32> = (0..50 * 16u64).map(|i| (millrace_types::sampling::mix(i) % 4) as f32 - 2.0).collect();
    let bias: Vec<f32> = (0..16).map(|i| (i % 3) as f32 * -0.7).collect();
    for router in [plain, Router { groups: grouped(1, 1), ..plain }, Router { groups: grouped(4, 1), ..plain }, v3] {
        let bias = router.bias.then_some(&bias[..]);
        let shape = Shape { router, ..Shape::top_k(16, 3, 8) };
        let on_device = cuda::scores(router.score, &Tensor::from_slice(&logits).reshape([-1, 16])).unwrap();
        let scores = |token: usize| cpu::scores(router.score, &logits[token * 16..][..16]);
        let [chosen, weights] = route(&shape, bias.map(Tensor::from_slice).as_ref(), &on_device).unwrap();
        let got = tensors::to_f32(&on_device.zeros_like().scatter(1, &chosen, &weights)).unwrap();
        let mut want = vec![0.0; logits.len()];
        for (expert, tokens) in tokens_of_experts(&shape, bias, (logits.len() / 16, &scores), &Team::new(1)).iter().enumerate() {
            tokens.iter().for_each(|(token, weight)| want[token * 16 + expert] = *weight);
        }
        assert!(got.iter().zip(&want).all(|(a, b)| (a - b).abs() < 1e-6), "{router:?}");
        let [chosen, _] = route(&shape, None, &on_device.full_like(f64::NAN)).unwrap();
        assert!(chosen.max().int64_value(&[]) < 16);
    }
}
