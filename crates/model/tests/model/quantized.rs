//! Quantised checkpoints in both decoders, against transformers with the weights that each format's makers dequantise.
#![allow(clippy::unwrap_used)]

use std::path::PathBuf;

use millrace_model::{Compute, Settings};
use millrace_options::Switch;
use millrace_options::Weights;
use millrace_types::layout::Dtype;
use tch::Device;

use crate::support::{self, each, goldens, in_tensors, load, repository, run, sequences, settings};

fn models() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(repository().join("tests/data/quantized")).unwrap();
    let models: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    assert!(models.len() >= 14, "fixtures are missing: found only {models:?}");
    models
}

/// As MiniMax, NVIDIA and Qwen lay out their checkpoints.
fn published_layouts() -> Vec<PathBuf> {
    let names = ["deepseek-v4-nvfp4", "llama4-fp8", "llama4-nvfp4", "minimax-m2-fp8", "qwen3-vl-moe-fp8"];
    names.map(|name| repository().join("tests/data/published").join(name)).into()
}

fn own_kernels(dtype: Dtype, compute: Compute) -> Settings {
    settings(dtype, Compute { threads: 2, switch: Switch::Never, ..compute })
}

#[test]
fn the_cpu_decoder_gives_the_reference_answers() {
    for how in [own_kernels(Dtype::F32, Compute::default()), settings(Dtype::F32, Compute::fixed(2))] {
        each(models(), |model| support::golden_rows(model, &mut load(model, how)));
    }
}

#[test]
fn bf16_stays_near_however_the_weights_are_kept() {
    for weights in [Weights::Kept, Weights::Bf16, Weights::Q8_0] {
        let how = own_kernels(Dtype::Bf16, Compute { weights, ..Compute::default() });
        each(models(), |model| support::bf16_near(model, &mut load(model, how)));
    }
}

#[test]
fn batch_invariance_holds() {
    let how = own_kernels(Dtype::Bf16, Compute { batch_invariant: true, ..Compute::default() });
    each(models(), |model| {
        let mut engine = load(model, how);
        let [single, chunked] = [1, 64].map(|chunk| {
            let mut all = sequences(&goldens(model), &engine);
            run(&mut engine, &mut all, chunk);
            all.into_iter().map(|sequence| sequence.logits_first).collect::<Vec<_>>()
        });
        assert_eq!(single, chunked, "{}", model.display());
    });
}

mod slow {
    use super::*;

    #[test]
    fn the_libtorch_decoder_gives_the_reference_answers() {
        each(models(), |model| support::golden_rows(model, &mut in_tensors(model, Device::Cpu, Dtype::F32)));
    }

    #[test]
    fn published_layouts_give_the_reference_answers_on_both_backends() {
        each(published_layouts(), |model| {
            support::golden_batch(model, &mut load(model, own_kernels(Dtype::F32, Compute::default())), 16);
            support::golden_batch(model, &mut in_tensors(model, Device::Cpu, Dtype::F32), 16);
        });
    }
}
