//! Which pages of sliding-window and recurrent layers a step reads, and when.
#![allow(clippy::unwrap_used, reason = "tests")]

use millrace_model::bench::greedy_row;
use millrace_model::sampler::greedy;
use millrace_model::{Compute, ModelEngine};
use millrace_types::engine::{Engine, StepInput, StepRow};
use millrace_types::ids::{AttemptId, Slot, TokenId};
use millrace_types::layout::Dtype;
use tch::Device;

use crate::support::{goldens, in_tensors, load, repository, settings};

/// The logits after each chunk of a prompt. With `spoil`, every page that the scheduler may drop is full of NaNs.
fn logits(engine: &mut ModelEngine, prompt: &[TokenId], spoil: bool) -> Vec<f32> {
    let (windows, table): (_, Vec<Slot>) = (engine.info().windows.unwrap(), (0..16).map(Slot).collect());
    let (mut all, mut start) = (Vec::new(), 0);
    for tokens in [40, 1, 7, 16, 1, 1, 30, 1, 3] {
        let windowed = (0..windows.layers().len()).filter(|layer| spoil && windows.layers()[*layer]);
        for layer in windowed {
            (0..windows.first_needed(start)).for_each(|slot| engine.slab().write(slot, layer).fill(0xff));
        }
        let (attempt, tokens) = (AttemptId::default(), prompt[start..start + tokens].to_vec());
        let row = StepRow { sample: Some(greedy()), ..StepRow::new(attempt, tokens, start as u32, table.clone()) };
        start = row.end() as usize;
        all.extend(engine.logits(&StepInput::new(vec![row]), &mut |_| ()).unwrap());
    }
    all
}

#[test]
fn pages_before_the_window_may_hold_anything() {
    for name in ["tiny-gemma3", "tiny-gemma3-softcap", "tiny-gpt-oss", "tiny-mistral"] {
        let model = repository().join("tests/data").join(name);
        let prompt = goldens(&model).into_iter().find(|golden| golden.prompt.len() == 100).unwrap().prompt;
        for dtype in [Dtype::F32, Dtype::Bf16] {
            for mut engine in [load(&model, settings(dtype, Compute::fixed(2))), in_tensors(&model, Device::Cpu, dtype)] {
                let intact = logits(&mut engine, &prompt, false);
                assert!(logits(&mut engine, &prompt, true) == intact, "{name} in {dtype:?}");
            }
        }
    }
}

/// The logits of a prompt whose first blocks were computed before. If `is_late`, each of their pages holds NaNs until a node
/// would have to deliver it.
fn logits_beside_a_load(engine: &mut ModelEngine, is_late: bool) -> Vec<f32> {
    let (layout, slab) = (engine.layout(), engine.slab().clone());
    let blocks = layout.blocks(64);
    let history = blocks * usize::from(layout.block_tokens);
    let prompt = Vec::from_iter((0..history as TokenId + 36).map(|at| 3 + at * at % 97));
    let step = |tokens: std::ops::Range<usize>| StepInput::new(vec![greedy_row(&prompt[tokens.clone()], tokens.start, 0..16)]);
    engine.logits(&step(0..history), &mut |_| ()).unwrap();
    let pages = usize::from(layout.layers);
    let stored = Vec::from_iter((0..pages).map(|page| Vec::from_iter((0..blocks).map(|slot| slab.read(slot, page).to_vec()))));
    let ahead = usize::from(engine.info().layer_pages_max);
    let first_late = if is_late { ahead } else { pages };
    for page in first_late..pages {
        for slot in 0..blocks {
            slab.write(slot, page).fill(0xff);
        }
    }
    let arrive = &mut |reported: u16| {
        let page = usize::from(reported) + ahead;
        for (slot, bytes) in stored.get(page).into_iter().flatten().enumerate() {
            slab.write(slot, page).copy_from_slice(bytes);
        }
    };
    engine.logits(&step(history..prompt.len()), arrive).unwrap()
}

#[test]
fn a_layer_with_a_window_or_a_state_reads_its_pages_only_after_those_before_are_reported() {
    let windowed = ["tiny-gemma3", "tiny-gemma4-edge", "tiny-gpt-oss", "tiny-llama4", "tiny-mistral", "tiny-deepseek-v4"];
    let recurrent = ["tiny-qwen3-5", "tiny-qwen3-next", "tiny-granite4-hybrid", "tiny-lfm2", "tiny-nemotron-h"];
    for name in windowed.into_iter().chain(recurrent).chain(["tiny-glm5-next", "tiny-qwen4-moe-multimodal"]) {
        let model = repository().join("tests/data").join(name);
        let mut engine = load(&model, settings(Dtype::F32, Compute::fixed(2)));
        assert!(engine.info().reads_by_layer, "{name}");
        let whole = logits_beside_a_load(&mut engine, false);
        assert!(logits_beside_a_load(&mut engine, true) == whole, "{name}");
    }
}
