//! Padded steps, our kernels and deferred states on the mock driver, against the CPU backend. tests/cuda has capture and replay.

use std::ops::ControlFlow;

use millrace_checkpoint::Checkpoint;
use millrace_types::engine::{Engine, StepInput, StepRow};
use tch::{Device, Tensor};

use crate::backend::Row;
use crate::cuda::mocks;
use crate::cuda::padded::UNPREPARED;
use crate::engine::{BackendChoice, Source};
use crate::fast_paths::{FastPath, FastPaths};
use crate::{Compute, ModelEngine, Settings, bench};
use millrace_types::layout::Dtype;

const SLOTS: usize = 24;

fn open(model: &str, backend: BackendChoice) -> ModelEngine {
    let checkpoint = Checkpoint::open(&mocks::tiny(model)).unwrap();
    let settings = Settings { device: Device::Cpu, dtype: Dtype::F32, slots: SLOTS, block_tokens: 16, compute: Compute::fixed(1) };
    ModelEngine::new(Source::Checkpoint(&checkpoint), &checkpoint.spec(), settings, backend).unwrap()
}

/// An engine of the CUDA backend and one of the CPU's, which are given the same steps.
struct Pair {
    model: &'static str,
    engines: [ModelEngine; 2],
    /// Tokens that each sequence has computed. Sequence `i` has the host's blocks from `4 i` on.
    computed: [usize; SLOTS / 4],
    block: usize,
}

impl Pair {
    fn new(model: &'static str, device_blocks: usize, paths: FastPaths) -> Self {
        let engines = [BackendChoice::Cuda { device_blocks, paths }, BackendChoice::CPU].map(|on| open(model, on));
        Self { model, block: engines[0].layout().block_tokens.into(), engines, computed: [0; SLOTS / 4] }
    }

    /// The next tokens of each (sequence, tokens).
    fn rows(&mut self, rows: &[(usize, usize)]) -> Vec<StepRow> {
        let row = |&(sequence, tokens): &(usize, usize)| {
            let start = self.computed[sequence];
            self.computed[sequence] += tokens;
            let ids: Vec<u32> = (start..start + tokens).map(|at| ((at * 37 + sequence * 11) % 200) as u32).collect();
            bench::greedy_row(&ids, start, 4 * sequence..4 * sequence + 4)
        };
        rows.iter().map(row).collect()
    }

    /// Compares the logits of a step, and the layers that it reports.
    fn step(&mut self, rows: &[(usize, usize)], defers_state: bool) {
        let step = self.rows(rows);
        let step: Vec<Row> = step.iter().map(|row| Row { defers_state, ..Row::new(row, true) }).collect();
        let [got, want] = self.engines.each_mut().map(|engine| {
            let mut layers = Vec::new();
            (Tensor::from_slice(&engine.logits_of(&step, &mut |layer| layers.push(layer)).unwrap()), layers)
        });
        let error = mocks::relative_error(&got.0, &want.0);
        assert!(error < 1e-4 && got.1 == want.1, "{}, {rows:?} up to {:?}: {error}", self.model, self.computed);
    }

    /// Whether the two hosts' copies of a block agree.
    fn hosts_agree(&self, slot: usize) -> bool {
        self.pages_agree(slot, &(0..self.engines[0].slab().layers()).collect::<Vec<_>>())
    }

    /// The same for its recurrent states. In a slot that was used before, other pages end in bytes without meaning.
    fn states_agree(&self, slot: usize) -> bool {
        let spec = Checkpoint::open(&mocks::tiny(self.model)).unwrap().spec();
        self.pages_agree(slot, &spec.page_map(self.engines[0].layout()).state_pages(0..spec.layers.len()).collect::<Vec<_>>())
    }

    fn pages_agree(&self, slot: usize, layers: &[usize]) -> bool {
        assert!(!layers.is_empty());
        let [got, want] = self.engines.each_ref().map(|engine| {
            let page = |layer| bytemuck::cast_slice::<u8, f32>(&engine.slab().read(slot, layer)).to_vec();
            Tensor::from_slice(&layers.iter().copied().flat_map(page).collect::<Vec<f32>>())
        });
        got.allclose(&want, 1e-3, 1e-3, false)
    }
}

fn padded_steps_agree(models: &[&'static str]) {
    let _lock = mocks::ops();
    for model in models {
        let mut pair = Pair::new(model, 12, FastPaths::ALL_ON_MOCK_DRIVER);
        let block = pair.block;
        pair.step(&[(0, block - 2), (1, 3), (2, block + 1)], false);
        // Three rows are padded to four. The first fills its block and begins another.
        (0..3).for_each(|_| pair.step(&[(0, 1), (1, 1), (2, 1)], false));
        // Another size and order, a new sequence, and rows that follow one another as drafts do.
        pair.step(&[(2, 1), (3, 1), (1, 1), (1, 1), (0, 1)], false);
        pair.step(&[(1, 1), (3, 4)], false);
        pair.step(&[(3, 1)], false);
        assert!((0..SLOTS).all(|slot| pair.hosts_agree(slot)), "{model}");
    }
}

/// Each step but the first takes its tokens on the device, and is launched before the one before it is collected.
#[test]
fn steps_ahead_give_the_tokens_and_the_host_kv_of_plain_steps() {
    let _lock = mocks::ops();
    for model in ["tiny-llama-gqa-tied", "tiny-qwen3-5"] {
        let mut pair = Pair::new(model, 12, FastPaths::ALL_ON_MOCK_DRIVER);
        pair.step(&[(0, pair.block - 2), (1, 3), (2, pair.block - 3)], false);
        let (mut wanted, mut before) = (Vec::<Vec<u32>>::new(), &[][..]);
        // The first and the last sequence fill a block, and one leaves.
        for sequences in [&[0, 1, 2][..], &[0, 1, 2], &[0, 2], &[0, 2]] {
            let mut step = StepInput::new(pair.rows(&sequences.iter().map(|sequence| (*sequence, 1)).collect::<Vec<_>>()));
            for (row, sequence) in step.rows.iter_mut().zip(sequences) {
                (row.attempt.attempt, row.defers_state) = (*sequence as u16, true);
                row.follows = before.iter().position(|other| other == sequence).map(|index| index as u32);
            }
            let [device, cpu] = &mut pair.engines;
            assert!(device.can_launch(&step) && !cpu.can_launch(&step));
            device.submit(step.clone()).unwrap();
            if let Some(tokens) = wanted.last() {
                step.fill_in(tokens);
                assert_eq!(collected(device), *tokens, "{model}");
            }
            wanted.push(cpu.execute(step, &mut |_| ControlFlow::Continue(())).unwrap().token_ids());
            before = sequences;
        }
        assert_eq!(collected(&mut pair.engines[0]), wanted[3], "{model}");
        assert!(pair.hosts_agree(0) && pair.hosts_agree(8), "{model}");
        pair.step(&[(0, 1), (1, 1), (2, 1)], false);
    }
}

fn collected(engine: &mut ModelEngine) -> Vec<u32> {
    let output = engine.collect(&mut |_| ControlFlow::Continue(())).unwrap();
    engine.settle().unwrap();
    output.token_ids()
}

/// Rows of one sequence with another's between them cannot run at once.
#[test]
fn a_gated_convolution_goes_segment_by_segment_where_rows_share_a_block() {
    let mut pair = Pair::new("tiny-lfm2-moe", 12, FastPaths::ALL);
    pair.step(&[(0, 2), (1, 2), (0, 1), (1, 5)], false);
    pair.step(&[(0, 1), (1, 1)], false);
    assert!(pair.states_agree(0) && pair.states_agree(4));
}

#[test]
fn a_prepared_step_uploads_a_block_that_was_written_meanwhile() {
    let _lock = mocks::ops();
    let mut pair = Pair::new("tiny-gpt-oss", 4, FastPaths::ALL_ON_MOCK_DRIVER);
    pair.step(&[(0, 5), (1, 3)], false);
    pair.step(&[(0, 1), (1, 1)], false);
    for slab in pair.engines.each_ref().map(ModelEngine::slab) {
        (0..slab.layers()).for_each(|layer| slab.write(4, layer).copy_from_slice(&slab.read(0, layer)));
    }
    pair.step(&[(0, 1), (1, 1)], false);
}

#[test]
fn a_prepared_step_samples_with_the_parameters_and_position_of_its_own_rows() {
    let _lock = mocks::ops();
    let mut pair = Pair::new("tiny-llama-gqa-tied", 4, FastPaths::ALL_ON_MOCK_DRIVER);
    for (tokens, seed) in [(3, 1), (1, 1), (1, 1), (1, 1), (1, 2), (1, 2)] {
        let mut rows = pair.rows(&[(0, tokens), (1, tokens)]);
        rows.iter_mut().flat_map(|row| &mut row.sample).for_each(|sampling| (sampling.temperature, sampling.seed) = (5.0, seed));
        let [got, want] = pair.engines.each_mut().map(|engine| {
            let output = engine.execute(StepInput::new(rows.clone()), &mut |_| ControlFlow::Continue(())).unwrap();
            output.rows.into_iter().map(|row| row.token.unwrap().id).collect::<Vec<_>>()
        });
        assert_eq!(got, want, "up to {:?}", pair.computed);
    }
}

mod slow {
    use super::*;

    #[test]
    fn padded_steps_agree_with_the_cpu_with_sinks_and_recurrent_layers() {
        padded_steps_agree(&["tiny-gpt-oss", "tiny-qwen3-5"]);
    }

    #[test]
    fn padded_steps_agree_with_the_cpu_with_mamba_layers() {
        padded_steps_agree(&["tiny-nemotron-h", "tiny-nemotron-h-biases"]);
    }

    #[test]
    fn padded_steps_agree_with_the_cpu_with_gated_convolutions() {
        padded_steps_agree(&["tiny-lfm2", "tiny-lfm2-moe"]);
    }

    #[test]
    fn padded_steps_agree_with_the_cpu_with_sparse_attention() {
        padded_steps_agree(&["tiny-glm-moe-dsa", "tiny-deepseek-v4"]);
    }

    #[test]
    fn padded_steps_agree_with_the_cpu_with_sparse_attention_beside_recurrent_layers() {
        padded_steps_agree(&["tiny-qwen4-moe-multimodal", "tiny-glm5-next"]);
    }

    #[test]
    fn padded_steps_of_other_families_agree_with_the_cpu() {
        padded_steps_agree(&[
            "tiny-gemma2",
            "tiny-gemma3-softcap",
            "tiny-gpt2",
            "tiny-deepseek-v3",
            "tiny-phi3-longrope",
            "tiny-llama4",
            "tiny-mistral4",
        ]);
    }

    #[test]
    fn a_deferred_state_reaches_the_host_when_its_block_fills_or_is_evicted() {
        let _lock = mocks::ops();
        let all = [FastPaths::ALL_ON_MOCK_DRIVER, FastPaths::ALL_ON_MOCK_DRIVER.without(FastPath::Graphs), FastPaths::ALL];
        for (model, paths) in
            all.map(|paths| ("tiny-qwen3-5", paths)).into_iter().chain([("tiny-nemotron-h", all[0]), ("tiny-lfm2", all[0])])
        {
            let mut pair = Pair::new(model, 2, paths);
            pair.step(&[(0, pair.block - 2), (1, 2)], true);
            pair.step(&[(0, 1), (1, 1)], true);
            assert!(!pair.states_agree(0) && !pair.states_agree(4));
            pair.step(&[(0, 1), (1, 1)], true);
            assert!(pair.hosts_agree(0) && !pair.states_agree(4));
            // Two other sequences take the device, and sequence 1 comes back.
            pair.step(&[(2, 1), (3, 1)], true);
            assert!(pair.hosts_agree(4));
            // Sequence 2 has ended, and its block is given to a transfer, which its old state must not overwrite.
            let slab = pair.engines[0].slab().clone();
            (0..slab.layers()).for_each(|layer| slab.write(8, layer).fill(7));
            pair.step(&[(1, 1), (4, 1)], true);
            assert!((0..slab.layers()).all(|layer| slab.read(8, layer).iter().all(|byte| *byte == 7)));
            // A row that is transferred writes through.
            pair.step(&[(1, 1), (4, 1)], false);
            assert!(pair.states_agree(4) && pair.states_agree(16));
        }
    }

    #[test]
    fn steps_of_the_same_sequences_find_their_plan_written_also_across_blocks() {
        let _lock = mocks::ops();
        for model in ["tiny-gpt-oss", "tiny-qwen3-5"] {
            let (mut pair, before) = (Pair::new(model, 6, FastPaths::ALL_ON_MOCK_DRIVER), UNPREPARED.get());
            pair.step(&[(0, pair.block - 3), (1, 2)], true);
            (0..5).for_each(|_| pair.step(&[(0, 1), (1, 1)], true));
            assert!(UNPREPARED.get() - before == 1 && pair.hosts_agree(0), "{model}");
            // Rows that write their states through, and then another sequence at an expected position.
            pair.step(&[(0, 1), (1, 1)], false);
            assert!(UNPREPARED.get() - before == 2 && pair.hosts_agree(4), "{model}");
            pair.step(&[(2, 9)], false);
            pair.step(&[(1, 1)], false);
            pair.step(&[(2, 1)], false);
            assert_eq!(UNPREPARED.get() - before, 4, "{model}");
        }
    }

    #[test]
    fn a_cancelled_decode_step_is_undone_also_after_deferred_ones() {
        let _lock = mocks::ops();
        let mut pair = Pair::new("tiny-qwen3-5", 4, FastPaths::ALL_ON_MOCK_DRIVER);
        pair.step(&[(0, 3)], true);
        let mut cancelled = StepInput::new(pair.rows(&[(0, 1)]));
        cancelled.repeatable = true;
        assert!(pair.engines[0].execute(cancelled, &mut |_| ControlFlow::Break(())).is_err());
        pair.computed[0] -= 1;
        pair.step(&[(0, 1)], true);
    }
}
