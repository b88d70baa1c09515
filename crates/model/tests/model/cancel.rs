//! A step that is cancelled after any layer leaves the engine as if it had never run.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::ops::{ControlFlow, Range};

use millrace_model::bench::greedy_row;
use millrace_model::checksum::{ChecksumConfig, ChecksumEngine};
use millrace_model::{Compute, ModelEngine};
use millrace_types::engine::{Engine, EngineError, EngineInfo, OnLayer, StepInput, StepOutput};
use millrace_types::layout::Dtype;
use tch::Device;

use crate::support::{each, in_tensors, load, settings, small, tiny};

/// Physical blocks of each sequence.
const BLOCKS: usize = 3;

/// Cancels `step` after `layer`, and checks that no later layer is reported.
fn cancel(engine: &mut dyn Engine, mut step: StepInput, layer: u16) {
    step.repeatable = true;
    let mut reported = Vec::new();
    let result = engine.execute(step, &mut |done| {
        reported.push(done);
        if done == layer { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    assert_eq!(result.unwrap_err().0, EngineError::cancelled().0);
    assert!(reported.iter().copied().eq(0..=layer), "cancelled after layer {layer}, but reported {reported:?}");
}

/// One row for each sequence, with these positions.
fn step(positions: &[Range<usize>]) -> StepInput {
    let row = |(sequence, positions): (usize, &Range<usize>)| {
        let tokens: Vec<u32> = positions.clone().map(|at| (at * 37 + sequence * 11) as u32 % 200).collect();
        greedy_row(&tokens, positions.start, sequence * BLOCKS..(sequence + 1) * BLOCKS)
    };
    StepInput::new(positions.iter().enumerate().map(row).collect())
}

/// The logits of two steps, the first of which is cancelled once after `layer`. It has a decode row, a chunk that starts inside a
/// block, one that starts at a block's boundary, and a new prompt.
fn logits_bits(engine: &mut ModelEngine, layer: Option<u16>) -> Vec<u32> {
    let slab = engine.slab().clone();
    let pages = || (0..4 * BLOCKS).flat_map(|slot| (0..slab.layers()).map(move |layer| (slot, layer)));
    // Otherwise the run before would have left the right KV.
    pages().for_each(|(slot, layer)| slab.write(slot, layer).fill(0));
    engine.logits(&step(&[0..3, 0..13, 0..16]), &mut |_| ()).unwrap();
    let first = step(&[3..4, 13..35, 16..19, 0..5]);
    if let Some(layer) = layer {
        cancel(engine, first.clone(), layer);
        assert!(pages().all(|(slot, layer)| slab.try_seize(slot, layer).is_some()), "a page is still locked");
    }
    let logits = [first, step(&[4..5, 35..36, 19..20, 5..6])].map(|step| engine.logits(&step, &mut |_| ()).unwrap());
    logits.concat().into_iter().map(f32::to_bits).collect()
}

fn repeats_after_any_layer(mut engine: ModelEngine) {
    let want = logits_bits(&mut engine, None);
    for layer in 0..engine.layout().layers {
        assert!(logits_bits(&mut engine, Some(layer)) == want, "cancelled after layer {layer}");
    }
}

#[test]
fn a_cancelled_step_computes_no_further_layer() {
    let mut model = load(&small(), settings(Dtype::F32, Compute::fixed(1)));
    let config = ChecksumConfig { layout: model.layout(), vocab: 200, max_positions: 100, token_delay: Default::default() };
    let ((mut checksum, checksum_slab), model_slab) = (ChecksumEngine::new(config, BLOCKS).unwrap(), model.slab().clone());
    for (engine, slab) in [(&mut model as &mut dyn Engine, model_slab), (&mut checksum, checksum_slab)] {
        cancel(engine, StepInput::new(vec![greedy_row(&[1, 2, 3], 0, [0])]), 0);
        assert_eq!([0, 1].map(|layer| slab.read(0, layer).iter().any(|byte| *byte != 0)), [true, false]);
    }
}

/// Cancels each step once before it computes it, after one layer or another.
pub struct Interrupted {
    pub engine: Box<dyn Engine>,
    pub layers: std::iter::Cycle<Range<u16>>,
}

impl Engine for Interrupted {
    fn info(&self) -> EngineInfo {
        self.engine.info()
    }

    fn execute(&mut self, step: StepInput, on_layer: &mut OnLayer) -> Result<StepOutput, EngineError> {
        cancel(self.engine.as_mut(), step.clone(), self.layers.next().unwrap());
        self.engine.execute(step, on_layer)
    }
}

mod slow {
    use super::*;

    #[test]
    fn a_cancelled_step_repeats_with_the_same_logits_on_the_cpu_backend() {
        each(tiny::sample(), |model| repeats_after_any_layer(load(model, settings(Dtype::F32, Compute::fixed(1)))));
    }

    #[test]
    fn a_cancelled_step_repeats_with_the_same_logits_on_the_cuda_backend() {
        each(tiny::sample(), |model| repeats_after_any_layer(in_tensors(model, Device::Cpu, Dtype::F32)));
    }
}
