//! LoRA adapters and pooling in both backends, against PEFT and sentence-transformers.
#![allow(clippy::unwrap_used)]

#[path = "../support/adapter.rs"]
mod adapter;

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use millrace_checkpoint::Checkpoint;
use millrace_model::sampler::greedy;
use millrace_model::{Compute, ModelEngine};
use millrace_options::Switch;
use millrace_types::engine::{Engine, RowOutput, StepInput, StepRow};
use millrace_types::ids::{AttemptId, RequestId, Slot, TokenId};
use millrace_types::layout::Dtype;
use millrace_types::message::{Adapter, Options, Pooling, TOP_LOGPROBS_MAX};
use serde_json::{Value, from_value};
use tch::Device;

use crate::support::{LOGITS_TOLERANCE, in_tensors, load, read_golden, repository, settings};

/// Blocks of each sequence's table.
const BLOCKS: u32 = 24;

fn data(path: &str) -> PathBuf {
    repository().join("tests/data").join(path)
}

fn json(path: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

fn own_kernels() -> Compute {
    Compute { threads: 1, switch: Switch::Never, ..Compute::default() }
}

fn backends(model: &Path) -> [ModelEngine; 2] {
    [load(model, settings(Dtype::F32, own_kernels())), in_tensors(model, Device::Cpu, Dtype::F32)]
}

/// Tokens `start..end` of sequence `index`. It samples, with log probabilities, after the last of `tokens`.
fn row(index: u32, tokens: &[TokenId], (start, end): (usize, usize), mut options: Options) -> StepRow {
    let (attempt, table) =
        (AttemptId { request: RequestId(index.into()), attempt: 0 }, (index * BLOCKS..(index + 1) * BLOCKS).map(Slot));
    let mut row = StepRow::new(attempt, tokens[start..end].to_vec(), start as u32, table.collect());
    row.sample = (end == tokens.len()).then(greedy);
    options.logits.logprobs = options.pooling.is_none().then_some(TOP_LOGPROBS_MAX);
    adapter::with_options(row, options, 0)
}

fn adapted(adapter: Option<&Adapter>) -> Options {
    Options { adapter: adapter.cloned(), ..Options::default() }
}

fn execute(engine: &mut ModelEngine, rows: Vec<StepRow>) -> Vec<RowOutput> {
    engine.execute(StepInput::new(rows), &mut |_| ControlFlow::Continue(())).unwrap().rows
}

/// The likeliest tokens after `prompt` for each of `adapters`, all in one batch: a chunk, another, and a decode step.
fn tops(engine: &mut ModelEngine, prompt: &[TokenId], adapters: &[Option<&Adapter>]) -> Vec<Vec<(TokenId, f32)>> {
    let mut outputs = Vec::new();
    for part in [(0, 19), (19, prompt.len() - 1), (prompt.len() - 1, prompt.len())] {
        outputs =
            execute(engine, (0..).zip(adapters).map(|(index, adapter)| row(index, prompt, part, adapted(*adapter))).collect());
    }
    outputs.into_iter().map(|output| output.token.unwrap().logprobs.unwrap().top).collect()
}

/// The largest error of `top`'s log probabilities against those of `logits`.
fn distance(top: &[(TokenId, f32)], logits: &[f32]) -> f32 {
    let total = logits.iter().map(|logit| logit.exp()).sum::<f32>().ln();
    top.iter().map(|(token, logprob)| (logits[*token as usize] - total - logprob).abs()).fold(0.0, f32::max)
}

#[test]
fn two_adapters_and_the_base_model_in_one_batch_give_the_reference_ids() {
    let model = data("tiny-llama-gqa-tied");
    let folders = [data("lora/plain"), model.clone(), data("lora/patterns")];
    let goldens = folders.each_ref().map(|folder| read_golden(&folder.join("golden.jsonl")).swap_remove(3));
    for mut engine in backends(&model).into_iter().chain([load(&model, settings(Dtype::F32, Compute::fixed(1)))]) {
        let adapters = folders.each_ref().map(|folder| (*folder != model).then(|| adapter::load(&engine, folder)));
        let (mut sequences, mut done) = (goldens.each_ref().map(|golden| golden.prompt.clone()), [0; 3]);
        for _ in 0..goldens[0].output.len() {
            let row = |i: usize| row(i as u32, &sequences[i], (done[i], sequences[i].len()), adapted(adapters[i].as_ref()));
            for (i, output) in execute(&mut engine, (0..3).map(row).collect()).into_iter().enumerate() {
                done[i] = sequences[i].len();
                sequences[i].push(output.token.unwrap().id);
            }
        }
        goldens
            .iter()
            .zip(sequences)
            .for_each(|(golden, tokens)| golden.assert_same(&tokens[golden.prompt.len()..], "in a mixed batch"));
    }
}

/// A copy of an adapter that has the opposite effect.
fn negated(folder: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    for file in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap()) {
        std::fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
    }
    let mut config = json(&folder.join("adapter_config.json"));
    config["lora_alpha"] = (-3).into();
    std::fs::write(copy.path().join("adapter_config.json"), config.to_string()).unwrap();
    copy
}

/// Checks at least `count_min` fixtures, each in a batch with another adapter and with none.
fn compare_with_peft(is_wanted: impl Fn(&str) -> bool, count_min: usize) {
    let folders = std::fs::read_dir(data("lora")).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let names: Vec<String> = folders.filter(|name| name.starts_with("tiny-") && is_wanted(name)).collect();
    assert!(names.len() >= count_min, "fixtures are missing: found only {names:?}");
    let mut wrong = Vec::new();
    for name in names {
        let (folder, model) = (data("lora").join(&name), name.split('.').next().unwrap());
        let (golden, gguf) = (json(&folder.join("golden.json")), data(&format!("converted/{model}.gguf")));
        let (prompt, logits): (Vec<_>, Vec<f32>) =
            (from_value(golden["prompt_ids"].clone()).unwrap(), from_value(golden["logits_first"].clone()).unwrap());
        for mut engine in
            backends(&data(model)).into_iter().chain(gguf.exists().then(|| load(&gguf, settings(Dtype::F32, own_kernels()))))
        {
            let alone = tops(&mut engine, &prompt, &[None]).remove(0);
            let [other, adapter] = [negated(&folder).path(), &folder].map(|folder| adapter::load(&engine, folder));
            let tops = tops(&mut engine, &prompt, &[Some(&other), None, Some(&adapter)]);
            let [other, base, adapted] = [0, 1, 2].map(|row| distance(&tops[row], &logits));
            if !(adapted < LOGITS_TOLERANCE
                && other.min(base) > 10.0 * LOGITS_TOLERANCE
                && gap(&tops[1], &alone) < LOGITS_TOLERANCE)
            {
                wrong.push(format!("{name}: {adapted}, {other} with another adapter, and {base} with none"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

fn gap(a: &[(TokenId, f32)], b: &[(TokenId, f32)]) -> f32 {
    a.iter().zip(b).map(|(a, b)| (a.1 - b.1).abs()).fold(0.0, f32::max)
}

#[test]
fn both_backends_agree_on_adapters_over_quantised_weights() {
    let (folder, prompt): (_, Vec<TokenId>) = (tempfile::tempdir().unwrap(), (3..43).collect());
    for model in ["awq", "gptq-act-order", "fp8-block-deepseek", "mxfp4-gpt-oss", "modelopt-nvfp4-moe"]
        .map(|name| data("quantized").join(name))
    {
        adapter::write(&Checkpoint::open(&model).unwrap(), folder.path(), (3, 0.2), 1);
        let [cpu, cuda] = backends(&model).map(|mut engine| {
            let adapter = adapter::load(&engine, folder.path());
            tops(&mut engine, &prompt, &[None, Some(&adapter)])
        });
        assert!(gap(&cpu[1], &cuda[1]) < LOGITS_TOLERANCE && gap(&cpu[0], &cpu[1]) > 0.02, "{}", model.display());
    }
}

#[test]
fn with_batch_invariance_a_row_has_the_same_bits_beside_any_adapter() {
    let (prompt, compute): (Vec<TokenId>, _) = ((3..43).collect(), Compute { batch_invariant: true, ..own_kernels() });
    for dtype in [Dtype::F32, Dtype::Bf16] {
        let mut engine = load(&data("tiny-llama-gqa-tied"), settings(dtype, compute));
        let [plain, patterns] = ["lora/plain", "lora/patterns"].map(|folder| adapter::load(&engine, &data(folder)));
        let all = [Some(&patterns), None, Some(&plain)];
        assert_eq!(tops(&mut engine, &prompt, &all), all.map(|alone| tops(&mut engine, &prompt, &[alone]).remove(0)), "{dtype:?}");
    }
}

#[test]
fn in_bf16_the_backends_agree_on_experts_and_a_row_has_the_same_bits_beside_others() {
    let (prompt, compute): (Vec<TokenId>, _) = ((3..43).collect(), Compute { batch_invariant: true, ..own_kernels() });
    for name in ["tiny-deepseek-v3.all-linear", "tiny-gpt-oss.experts"] {
        let (model, folder) = (data(name.split('.').next().unwrap()), data("lora").join(name));
        let (mut cpu, mut cuda) = (load(&model, settings(Dtype::Bf16, compute)), in_tensors(&model, Device::Cpu, Dtype::Bf16));
        let [adapter, _] = [&cpu, &cuda].map(|engine| adapter::load(engine, &folder));
        let all = [None, Some(&adapter)];
        let together = tops(&mut cpu, &prompt, &all);
        assert_eq!(together, all.map(|alone| tops(&mut cpu, &prompt, &[alone]).remove(0)), "{name}");
        let gap = gap(&together[1], &tops(&mut cuda, &prompt, &all)[1]);
        assert!(gap < 0.2, "{name}: {gap}");
    }
}

#[test]
fn an_evicted_adapter_is_gone_and_changed_files_are_refused() {
    let (model, folder) = (data("tiny-llama-gqa-tied"), tempfile::tempdir().unwrap());
    let (checkpoint, mut engine) = (Checkpoint::open(&model).unwrap(), load(&model, settings(Dtype::F32, own_kernels())));
    adapter::write(&checkpoint, folder.path(), (2, 0.1), 1);
    let (adapter, loader) = (adapter::load(&engine, folder.path()), engine.info().adapters.unwrap().loader);
    loader.evict(adapter.digest);
    let step = StepInput::new(vec![row(0, &[5], (0, 1), adapted(Some(&adapter)))]);
    assert!(engine.execute(step, &mut |_| ControlFlow::Continue(())).unwrap_err().0.contains("not loaded"));
    adapter::write(&checkpoint, folder.path(), (2, 0.1), 2);
    assert!(loader.load(&adapter).unwrap_err().contains("have changed"));
}

#[test]
fn every_pooling_mode_gives_the_embeddings_of_sentence_transformers_in_chunks() {
    let model = data("embedding-qwen3");
    let golden = json(&model.join("golden.json"));
    let inputs: Vec<Vec<TokenId>> = from_value(golden["ids"].clone()).unwrap();
    let modes = [Pooling::First, Pooling::Mean, Pooling::MeanSqrtLength, Pooling::WeightedMean, Pooling::Max];
    let modes = modes.into_iter().zip(["cls", "mean", "mean_sqrt_len_tokens", "weightedmean", "max"]);
    for mut engine in backends(&model) {
        for (pooling, name) in modes.clone() {
            let want: Vec<Vec<f32>> = from_value(golden["unnormalised"][name].clone()).unwrap();
            // The two shorter ones, so that the test stays quick; the cluster's test has the long one.
            for (tokens, want) in inputs.iter().zip(want).take(2) {
                let (mut options, mut pooled) = (Options::default(), Vec::new());
                options.pooling = Some(pooling);
                for part in [(0, 1), (1, tokens.len())] {
                    let row = adapter::with_options(row(0, tokens, part, options.clone()), options.clone(), tokens.len());
                    let output = execute(&mut engine, vec![row]).remove(0);
                    assert_eq!(output.token.is_some(), part.1 == tokens.len());
                    pooling.combine(&mut pooled, output.pooled);
                }
                assert!(
                    pooled.len() == want.len() && pooled.iter().zip(&want).all(|(a, b)| (a - b).abs() < 1e-4),
                    "{name}: {pooled:?}"
                );
            }
        }
        let refused = execute(&mut engine, vec![row(0, &[5], (0, 1), Options::default())]).remove(0);
        assert!(refused.token.is_none() && refused.error.unwrap().contains("no LM head"));
    }
}

mod slow {
    use super::*;

    #[test]
    fn adapters_of_embeddings_lm_heads_routers_and_experts_give_the_logits_of_peft() {
        compare_with_peft(|name| name.contains('.'), 15);
    }

    #[test]
    fn adapters_of_other_families_give_the_logits_of_peft() {
        compare_with_peft(|name| !name.contains('.'), 8);
    }
}
