//! What sparse attention reads. `tiny` and `tensor` compare its answers with transformers'.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};

use millrace_checkpoint::Checkpoint;
use millrace_model::bench::greedy_row;
use millrace_model::{Compute, ModelEngine, Settings};
use millrace_types::engine::StepInput;
use millrace_types::layout::{Dtype, KvDtype};
use tch::Device;

use crate::support::{check, drops_entries, goldens, in_tensors, load, relative_error, repository, run, sequences, settings};

fn fixture(name: &str) -> PathBuf {
    repository().join("tests/data").join(name)
}

fn on_cpu(dtype: Dtype, kv_dtype: KvDtype) -> Settings {
    settings(dtype, Compute { kv_dtype: Some(kv_dtype), ..Compute::fixed(1) })
}

/// For each entry of one of a layer's caches, whether a decode step after a long prompt reads it. A NaN that a step reads reaches the
/// logits, even under a weight of zero.
fn entries_read(model: &Path, how: Settings, layer: usize, cache: usize) -> Vec<bool> {
    let (spec, prompt) = (Checkpoint::open(model).unwrap().spec(), goldens(model).remove(5).prompt);
    let mut engine = load(model, how);
    let (layout, cached) = (engine.layout(), prompt.len() - 2);
    let table = || 0..layout.blocks(prompt.len());
    let map = spec.page_map(layout);
    let placed = &map.of(layer)[cache];
    let entries = placed.cache.entries().unwrap();
    let (bytes, ratio) = (entries.bytes(map.dtype()), entries.tokens_per_entry);
    engine.logits(&StepInput::new(vec![greedy_row(&prompt[..cached], 0, table())]), &mut |_| ()).unwrap();
    let is_read = |entry: usize| {
        let (slot, within) = (entry / placed.block_entries(), entry % placed.block_entries());
        let (page, at) = (placed.pages.start + within / placed.page_entries, within % placed.page_entries * bytes);
        let mut other = vec![0xff; bytes];
        engine.slab().write(slot, page)[at..at + bytes].swap_with_slice(&mut other);
        let step = StepInput::new(vec![greedy_row(&prompt[cached..=cached], cached, table())]);
        let logits = engine.logits(&step, &mut |_| ()).unwrap();
        engine.slab().write(slot, page)[at..at + bytes].swap_with_slice(&mut other);
        logits[0].is_nan()
    };
    (0..cached / ratio).map(is_read).collect()
}

#[test]
fn batch_invariance_is_refused() {
    let checkpoint = Checkpoint::open(&repository().join("tests/data/tiny-glm-moe-dsa")).unwrap();
    let how = settings(Dtype::F32, Compute { batch_invariant: true, ..Compute::fixed(1) });
    let error = ModelEngine::load(&checkpoint, how).map(drop).unwrap_err().to_string();
    assert!(error.contains("--batch-invariant") && error.contains("sparse attention"), "{error}");
}

/// In a random model every entry weighs as much as any other, so one that rounding moves across the cut-off changes the logits by much
/// of their size. These tests therefore check the choice, and the attention over a given choice, each by itself.
mod slow {
    use super::*;

    const ROUNDED: [(Dtype, KvDtype); 3] =
        [(Dtype::Bf16, KvDtype::Bf16), (Dtype::F32, KvDtype::Int8), (Dtype::Bf16, KvDtype::Int8)];

    #[test]
    fn rounding_changes_few_of_the_chosen_entries() {
        // The first layer with an indexer, whose input depends on no choice, and its cache of far entries.
        for (name, layer, cache, top_k) in [("tiny-glm-moe-dsa", 0, 0, 48), ("tiny-deepseek-v4", 1, 2, 6)] {
            let read = |dtype, kv_dtype| entries_read(&fixture(name), on_cpu(dtype, kv_dtype), layer, cache);
            let exact = read(Dtype::F32, KvDtype::F32);
            for (dtype, kv_dtype) in ROUNDED {
                let rounded = read(dtype, kv_dtype);
                let differing = exact.iter().zip(&rounded).filter(|(exact, rounded)| exact != rounded).count();
                // One replaced entry counts twice.
                assert!(exact.contains(&true) && differing <= 2 * (1 + top_k / 16), "{name}, {dtype:?}, {kv_dtype:?}: {differing}");
            }
        }
    }

    #[test]
    fn bf16_and_int8_stay_near_f32_over_the_same_entries() {
        for name in ["tiny-deepseek-v32", "tiny-glm-moe-dsa", "tiny-deepseek-v4"] {
            let (model, mut prompts) = (with_fixed_choice(&fixture(name)), goldens(&fixture(name)));
            prompts.retain(|golden| drops_entries(&fixture(name), golden));
            assert!(!prompts.is_empty(), "{name}: no prompt is long enough");
            let logits = |mut engine: ModelEngine| {
                prompts.iter().flat_map(|golden| logits_along(&mut engine, &golden.prompt)).collect::<Vec<_>>()
            };
            let exact = logits(load(model.path(), on_cpu(Dtype::F32, KvDtype::F32)));
            for (dtype, kv_dtype) in ROUNDED {
                let rounded = logits(load(model.path(), on_cpu(dtype, kv_dtype)));
                assert_near(&rounded, &exact, &format!("{name} in {dtype:?} with {kv_dtype:?} KV"));
            }
            let [exact, rounded] = [Dtype::F32, Dtype::Bf16].map(|dtype| logits(in_tensors(model.path(), Device::Cpu, dtype)));
            assert_near(&rounded, &exact, &format!("{name} on the CUDA backend"));
        }
    }

    /// A copy of a model whose indexers give all entries one score, so that their choice follows from a step's shape alone. Its routers
    /// do the same for experts, which rounding would also exchange.
    fn with_fixed_choice(model: &Path) -> tempfile::TempDir {
        let (copy, mut file) = (tempfile::tempdir().unwrap(), std::fs::read(model.join("model.safetensors")).unwrap());
        let start = 8 + u64::from_le_bytes(file[..8].try_into().unwrap()) as usize;
        let header: serde_json::Map<String, serde_json::Value> = serde_json::from_slice(&file[8..start]).unwrap();
        let named = |end: &'static str| header.iter().filter(move |(name, _)| name.ends_with(end));
        assert!(named("weights_proj.weight").count() > 0, "{} has no indexer", model.display());
        for (_, tensor) in named("weights_proj.weight").chain(named(".gate.weight")) {
            let [from, to] = [0, 1].map(|end| start + tensor["data_offsets"][end].as_u64().unwrap() as usize);
            file[from..to].fill(0);
        }
        std::fs::write(copy.path().join("model.safetensors"), file).unwrap();
        std::fs::copy(model.join("config.json"), copy.path().join("config.json")).unwrap();
        copy
    }

    /// The logits after each chunk of a prompt, and after each of its last tokens as a decode step.
    fn logits_along(engine: &mut ModelEngine, prompt: &[u32]) -> Vec<Vec<f32>> {
        let (chunked, blocks) = (prompt.len() - 4, engine.layout().blocks(prompt.len()));
        let starts: Vec<usize> = (0..chunked).step_by(64).chain(chunked..=prompt.len()).collect();
        let step = |at: &[usize]| StepInput::new(vec![greedy_row(&prompt[at[0]..at[1]], at[0], 0..blocks)]);
        starts.windows(2).map(|at| engine.logits(&step(at), &mut |_| ()).unwrap()).collect()
    }

    fn assert_near(got: &[Vec<f32>], want: &[Vec<f32>], note: &str) {
        let mut errors: Vec<f32> = got.iter().zip(want).map(|(got, want)| relative_error(got, want)).collect();
        errors.sort_by(f32::total_cmp);
        let (median, worst) = (errors[errors.len() / 2], errors[errors.len() - 1]);
        assert!(median < 0.025 && worst < 0.07, "{note}: {errors:?}");
    }

    #[test]
    fn a_decode_step_reads_only_the_chosen_entries() {
        // The cache with the last layer's far entries, and `index_topk`.
        for (name, cache, top_k) in [("tiny-glm-moe-dsa", 0, 48), ("tiny-deepseek-v4", 2, 6)] {
            let entries = entries_read(&fixture(name), on_cpu(Dtype::F32, KvDtype::F32), 3, cache);
            // The token's own entry may be among the chosen.
            let read = entries.iter().filter(|is_read| **is_read).count();
            assert!(entries.len() > 4 * top_k && (top_k - 1..=top_k).contains(&read), "{name}: {read}");
        }
    }

    /// Sequences that are decoded together must not see what an earlier one left in their blocks.
    #[test]
    fn what_a_block_held_before_changes_nothing() {
        let model = repository().join("tests/data/tiny-deepseek-v4");
        for mut engine in [load(&model, settings(Dtype::F32, Compute::fixed(1))), in_tensors(&model, Device::Cpu, Dtype::F32)] {
            let mut sequences = sequences(&goldens(&model)[..4], &engine);
            for slot in sequences.iter().flat_map(|sequence| &sequence.table) {
                (0..engine.layout().layers.into()).for_each(|page| engine.slab().write(slot.0 as usize, page).fill(0xff));
            }
            run(&mut engine, &mut sequences, 64);
            sequences.iter().for_each(|sequence| check(sequence, "in blocks of NaN"));
        }
    }
}
