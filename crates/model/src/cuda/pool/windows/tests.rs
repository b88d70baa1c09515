//! Window slots over a paged slab, against the CPU backend with whole blocks. Only the windows that a step reads are mapped.

use millrace_checkpoint::Checkpoint;
use millrace_types::engine::{Engine, StepInput};
use millrace_types::sampling::mix;

use super::*;
use crate::cuda::mocks;
use crate::engine::{BackendChoice, Source};
use crate::fast_paths::FastPaths;
use crate::{Compute, ModelEngine, Settings, bench};
use millrace_types::layout::Dtype;

const SEQUENCES: usize = 3;

struct Pair {
    engines: [ModelEngine; 2],
    windows: Windows,
    /// Blocks of each sequence, and the tokens that each has computed.
    blocks: usize,
    computed: [usize; SEQUENCES],
}

impl Pair {
    fn new(model: &str, [device_blocks, blocks]: [usize; 2], paths: FastPaths) -> Self {
        let checkpoint = Checkpoint::open(&mocks::tiny(model)).unwrap();
        let (slots, compute) = (SEQUENCES * blocks, Compute::fixed(1));
        let settings = Settings { device: Device::Cpu, dtype: Dtype::F32, slots, block_tokens: 16, compute };
        let engines =
            [(BackendChoice::Cuda { device_blocks, paths }, Some(0)), (BackendChoice::CPU, None)].map(|(backend, paged)| {
                ModelEngine::paged(Source::Checkpoint(&checkpoint), &checkpoint.spec(), (settings, paged), backend).unwrap()
            });
        Self { windows: engines[0].info().windows.unwrap(), engines, blocks, computed: [0; SEQUENCES] }
    }

    /// Computes the next tokens of each (sequence, tokens), and prefetches the other sequences.
    fn step(&mut self, rows: &[(usize, usize)]) {
        let (layout, slab, mut step) = (self.engines[0].layout(), self.engines[0].slab().clone(), Vec::new());
        for &(sequence, tokens) in rows {
            let (start, first) = (self.computed[sequence], sequence * self.blocks);
            for block in 0..layout.blocks(start + tokens) {
                let is_read = block >= self.windows.first_needed(start);
                let pages = self.windows.layers().iter().enumerate();
                pages.for_each(|(page, windowed)| slab.set_mapped(first + block, page, is_read || !windowed));
            }
            let ids: Vec<u32> = (start..start + tokens).map(|at| ((at * 37 + sequence * 11) % 200) as u32).collect();
            step.push(bench::greedy_row(&ids, start, first..first + self.blocks));
            self.computed[sequence] += tokens;
        }
        let slots = |sequence: usize| (sequence * self.blocks..).take(layout.blocks(self.computed[sequence]));
        let table = |sequence: usize| slots(sequence).map(|slot| Slot(slot as u32)).collect();
        let others = (0..SEQUENCES).filter(|sequence| rows.iter().all(|row| row.0 != *sequence));
        let prefetches = others.map(|sequence| Prefetch::new(step[0].attempt, table(sequence))).collect();
        let step = StepInput { rows: step, prefetches, repeatable: false };
        let [got, want] = self.engines.each_mut().map(|engine| Tensor::from_slice(&engine.logits(&step, &mut |_| ()).unwrap()));
        let error = mocks::relative_error(&got, &want);
        assert!(error < 1e-4, "{rows:?} up to {:?}: {error}", self.computed);
    }
}

#[test]
fn a_sequence_outgrows_the_whole_blocks_of_its_device_without_uploading_them_again() {
    let mut pair = Pair::new("tiny-gemma3", [8, 18], FastPaths::ALL);
    (0..18 * 4).for_each(|_| pair.step(&[(0, 4)]));
    // 18 full slots and 3 windows are all of the device. Only what the boundary passes is uploaded.
    let report = pair.engines[0].device_report().unwrap();
    assert!(report.uploaded_bytes <= 2 * report.memories[0].total_bytes as u64, "{report:?}");
    let too_many = bench::greedy_row(&[1; 9 * 16], 0, 18..27);
    let refused = pair.engines[0].logits_of(&[Row::new(&too_many, true)], &mut |_| ()).unwrap_err();
    assert!(refused.0.contains("needs 9 blocks and 9 windows at once"), "{refused}");
    pair.step(&[(2, 20)]);
}

mod slow {
    use super::*;

    #[test]
    fn sequences_that_take_turns_on_a_small_device_agree_with_the_cpu() {
        let _lock = mocks::ops();
        let models = [("tiny-gemma3", [5, 7], 13), ("tiny-mistral", [5, 7], 13), ("tiny-deepseek-v4", [4, 4], 60)];
        for ((model, sizes, chunk), paths) in
            models.into_iter().flat_map(|model| [(model, FastPaths::ALL), (model, FastPaths::ALL_ON_MOCK_DRIVER)])
        {
            let mut pair = Pair::new(model, sizes, paths);
            for turn in 0..16 {
                let sequence = if turn % 2 == 0 { 0 } else { 1 + mix(turn) as usize % 2 };
                pair.step(&[(sequence, chunk - 2)]);
                (0..2).for_each(|_| pair.step(&[(sequence, 1)]));
            }
            assert!(pair.engines[0].device_report().unwrap().uploaded_bytes > 0, "{model}");
        }
    }
}
