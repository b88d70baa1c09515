//! Neither decoder reads the pages of a sliding-window layer that lie before its window.
#![allow(clippy::unwrap_used, reason = "tests")]

use millrace_model::sampler::greedy;
use millrace_model::{Compute, Dtype, ModelEngine};
use millrace_types::engine::{Engine, Row, Step};
use millrace_types::ids::{AttemptId, Slot, TokenId};
use tch::Device;

use crate::support::{goldens, in_tensors, load, repository, settings};

/// The logits after each chunk of a prompt. With `spoil`, every page that the scheduler may drop is full of NaNs.
fn logits(engine: &mut ModelEngine, prompt: &[TokenId], spoil: bool) -> Vec<f32> {
    let (windows, table): (_, Vec<Slot>) = (engine.windows().unwrap(), (0..16).map(Slot).collect());
    let (mut all, mut start) = (Vec::new(), 0);
    for tokens in [40, 1, 7, 16, 1, 1, 30, 1, 3] {
        let windowed = (0..windows.layers().len()).filter(|layer| spoil && windows.layers()[*layer]);
        for layer in windowed {
            (0..windows.first_needed(start)).for_each(|slot| engine.slab().write(slot, layer).fill(0xff));
        }
        let (attempt, tokens) = (AttemptId::default(), prompt[start..start + tokens].to_vec());
        let row = Row { attempt, tokens, start: start as u32, table: table.clone(), sample: Some(greedy()) };
        start = row.end() as usize;
        all.extend(engine.logits(&Step { rows: vec![row] }, &mut |_| ()).unwrap());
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
