//! What sparse attention reads. `tiny` and `tensor` compare its answers with transformers'.
#![allow(clippy::unwrap_used)]

use millrace_checkpoint::Checkpoint;
use millrace_core::engine::Step;
use millrace_model::bench::row;
use millrace_model::{Compute, Dtype, ModelEngine};
use tch::Device;

use crate::support::{check, goldens, in_tensors, load, repository, run, sequences, settings};

/// A NaN that a step reads reaches the logits, even under a weight of zero.
#[test]
fn a_decode_step_reads_only_the_chosen_entries() {
    // The cache with the last layer's far entries, and `index_topk`.
    for (name, cache, top_k) in [("tiny-glm-moe-dsa", 0, 48), ("tiny-deepseek-v4", 2, 6)] {
        let model = repository().join("tests/data").join(name);
        let (spec, prompt) = (Checkpoint::open(&model).unwrap().spec(), goldens(&model).remove(5).prompt);
        let mut engine = load(&model, settings(Dtype::F32, Compute::fixed(1)));
        let (layout, cached) = (engine.layout(), prompt.len() - 2);
        let table = || 0..layout.blocks(prompt.len());
        let map = spec.page_map(layout);
        let placed = &map.of(spec.layers.len() - 1)[cache];
        let entries = placed.cache.entries().unwrap();
        let (bytes, ratio) = (entries.bytes(map.dtype()), entries.tokens_per_entry);
        engine.logits(&Step { rows: vec![row(&prompt[..cached], 0, table())] }, &mut |_| ()).unwrap();
        let is_read = |entry: &usize| {
            let (slot, within) = (entry / placed.block_entries(), entry % placed.block_entries());
            let (page, at) = (placed.pages.start + within / placed.page_entries, within % placed.page_entries * bytes);
            let mut other = vec![0xff; bytes];
            engine.slab().write(slot, page)[at..at + bytes].swap_with_slice(&mut other);
            let step = Step { rows: vec![row(&prompt[cached..=cached], cached, table())] };
            let logits = engine.logits(&step, &mut |_| ()).unwrap();
            engine.slab().write(slot, page)[at..at + bytes].swap_with_slice(&mut other);
            logits[0].is_nan()
        };
        // The token's own entry may be among the chosen.
        let read = (0..cached / ratio).filter(is_read).count();
        assert!(cached / ratio > 4 * top_k && (top_k - 1..=top_k).contains(&read), "{name}: {read}");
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

#[test]
fn batch_invariance_is_refused() {
    let checkpoint = Checkpoint::open(&repository().join("tests/data/tiny-glm-moe-dsa")).unwrap();
    let how = settings(Dtype::F32, Compute { batch_invariant: true, ..Compute::fixed(1) });
    let error = ModelEngine::load(&checkpoint, how).map(drop).unwrap_err().to_string();
    assert!(error.contains("--batch-invariant") && error.contains("sparse attention"), "{error}");
}
