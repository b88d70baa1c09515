//! The decoder for CUDA devices on LibTorch's processor device, with the reference set of kernels: against the golden rows of the tiny models, and
//! against the decoder for processors, with hand-overs between the two. `gpu-check` does the same on a CUDA device.
#![allow(clippy::unwrap_used)]

use millrace_checkpoint::Checkpoint;
use millrace_model::bench::greedy_row;
use millrace_model::{Compute, ModelEngine, Settings};
use millrace_options::Weights;
use millrace_types::device::Prefetch;
use millrace_types::engine::StepInput;
use millrace_types::ids::{AttemptId, Slot};
use millrace_types::layout::Dtype;
use tch::Device;

use crate::support::{self, each, in_tensors, settings, tiny};

#[test]
fn rows_of_one_sequence_may_share_a_step() {
    each(tiny::sample(), |model| support::token_rows(model, &mut in_tensors(model, Device::Cpu, Dtype::F32)));
}

#[test]
fn a_prefetch_spares_the_step_its_upload_unless_the_block_changes() {
    let checkpoint = Checkpoint::open(&support::small()).unwrap();
    let mut engine = ModelEngine::with_cuda_backend(&checkpoint, settings(Dtype::F32, Compute::fixed(1)), 4).unwrap();
    let (slab, block_bytes) = (engine.slab().clone(), engine.layout().block_bytes() as u64);
    let uploads = |engine: &mut ModelEngine, step: StepInput| {
        let report = support::execute(engine, step).unwrap().device.unwrap();
        (report.uploaded_bytes / block_bytes, report.prefetched.len())
    };
    let prefetches = vec![Prefetch::new(AttemptId::default(), vec![Slot(200), Slot(100)])];
    assert_eq!(uploads(&mut engine, StepInput { prefetches, ..one_row(vec![1], 0, &[9]) }), (2, 1));
    assert_eq!(uploads(&mut engine, one_row(vec![1], 20, &[200, 100])), (2, 0));
    drop(slab.write(200, 0));
    assert_eq!(uploads(&mut engine, one_row(vec![1], 21, &[200, 100])), (3, 0));
    let error = engine.logits(&one_row(vec![1; 80], 0, &[1, 2, 3, 4, 5]), &mut |_| ()).unwrap_err().to_string();
    assert!(error.contains("needs 5 blocks at once, the device holds 4"), "{error}");
}

fn small() -> ModelEngine {
    in_tensors(&support::small(), Device::Cpu, Dtype::F32)
}

fn one_row(tokens: Vec<u32>, start: usize, table: &[usize]) -> StepInput {
    StepInput::new(vec![greedy_row(&tokens, start, table.iter().copied())])
}

#[test]
fn a_layer_is_reported_when_its_cells_stand_and_nothing_else_of_them_changed() {
    let mut engine = small();
    let slab = engine.slab().clone();
    let table = [9, 4];
    engine.logits(&one_row((1..21).collect(), 0, &table), &mut |_| ()).unwrap();
    let layers = usize::from(engine.layout().layers);
    let cell = |slot: usize, layer: usize| slab.share(slot, layer).as_ref().to_vec();
    let before: Vec<Vec<u8>> = (0..layers).map(|layer| cell(4, layer)).collect();
    let full: Vec<Vec<u8>> = (0..layers).map(|layer| cell(9, layer)).collect();
    let mut seen = Vec::new();
    engine.logits(&one_row(vec![30], 20, &table), &mut |layer| seen.push(cell(4, layer.into()))).unwrap();
    let token = engine.layout().vector_bytes();
    for layer in 0..layers {
        assert!(seen[layer] == cell(4, layer), "layer {layer} was reported before it stood");
        assert!(full[layer] == cell(9, layer), "a full block of layer {layer} changed");
        for (at, (old, new)) in before[layer].chunks(token).zip(seen[layer].chunks(token)).enumerate() {
            // Token 20 is the fifth of its block.
            assert_eq!(old != new, at % 16 == 4, "vector {at} of layer {layer}");
        }
    }
    assert_eq!([slab.writes(9), slab.writes(4)], [0, 0]);
}

/// The copy on the device is old when somebody else wrote the cell, whatever it held.
#[test]
fn what_others_write_is_read() {
    let mut engine = small();
    let slab = engine.slab().clone();
    let table = [2, 3];
    engine.logits(&one_row((1..17).collect(), 0, &table), &mut |_| ()).unwrap();
    let ask = |engine: &mut ModelEngine| engine.logits(&one_row(vec![5], 16, &table), &mut |_| ()).unwrap();
    let first = ask(&mut engine);
    let last = usize::from(engine.layout().layers) - 1;
    let kept = slab.read(2, last).to_vec();
    slab.write(2, last).fill(0);
    let changed = ask(&mut engine);
    assert_ne!(first, changed);
    slab.write(2, last).copy_from_slice(&kept);
    assert_eq!(first, ask(&mut engine));
}

/// A stream holds a cell that the engine is to write: the engine waits, and the rest goes its way.
#[test]
fn a_cell_that_is_lent_is_waited_for() {
    let mut engine = small();
    let slab = engine.slab().clone();
    let lent = slab.share(7, 1);
    let (told, layers) = std::sync::mpsc::channel();
    let returns = std::thread::spawn(move || {
        assert_eq!(layers.recv(), Ok(0));
        drop(lent);
    });
    let mut reported = Vec::new();
    let mut on_layer = |layer| {
        reported.push(layer);
        let _ = told.send(layer);
    };
    engine.logits(&one_row((1..9).collect(), 0, &[7]), &mut on_layer).unwrap();
    returns.join().unwrap();
    assert!(reported.iter().copied().eq(0..engine.layout().layers));
}

#[test]
fn what_a_device_does_not_do_is_refused() {
    let checkpoint = Checkpoint::open(&support::small()).unwrap();
    let load = |settings: Settings| {
        ModelEngine::with_cuda_backend(&checkpoint, settings, settings.slots).map(|_| ()).unwrap_err().to_string()
    };
    let of = |dtype, compute| load(settings(dtype, compute));
    assert!(of(Dtype::Bf16, Compute { batch_invariant: true, ..Compute::fixed(1) }).contains("batch-invariant"));
    assert!(of(Dtype::Bf16, Compute { weights: Weights::Q8_0, ..Compute::fixed(1) }).contains("q8_0"));
    assert!(of(Dtype::F32, Compute { weights: Weights::Bf16, ..Compute::fixed(1) }).contains("--dtype f32"));
    let exact = settings(Dtype::F32, Compute::fixed(1));
    assert!(load(Settings { block_tokens: 24, ..exact }).contains("block_tokens"));
    assert!(load(Settings { slots: 0, ..exact }).contains("0 slots"));
}

mod slow {
    use super::*;

    #[test]
    fn batched_and_alone_in_any_chunks() {
        each(tiny::sample(), |model| support::golden_rows(model, &mut in_tensors(model, Device::Cpu, Dtype::F32)));
    }

    #[test]
    fn cached_prefixes_give_the_same() {
        each(tiny::sample(), |model| support::cached_prefixes(model, &mut in_tensors(model, Device::Cpu, Dtype::F32), 5));
    }

    #[test]
    fn bf16_stays_near() {
        each(tiny::sample(), |model| support::bf16_near(model, &mut in_tensors(model, Device::Cpu, Dtype::Bf16)));
    }

    #[test]
    fn host_memory_holds_what_the_device_does_not() {
        each(tiny::sample(), |model| support::host_tier(model, Device::Cpu));
    }

    #[test]
    fn sequences_go_between_the_two_decoders() {
        each(tiny::sample(), |model| support::handed_over(model, &mut in_tensors(model, Device::Cpu, Dtype::F32)));
    }

    #[test]
    fn every_model_gives_the_reference_answers() {
        each(tiny::all(), |model| support::golden_batch(model, &mut in_tensors(model, Device::Cpu, Dtype::F32), 16));
    }
}
