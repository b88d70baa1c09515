//! Recurrent layers of the CUDA backend, against the CPU's token-by-token rule: drafts, chunks, and the slots of states.

use std::path::Path;

use millrace_checkpoint::Checkpoint;
use millrace_types::sampling::mix;

use super::*;
use crate::backend::Row;
use crate::backend::recurrent::testing::drafts_leave_no_trace;
use crate::cuda::mocks;
use crate::engine::{BackendChoice, Source};
use crate::fast_paths::{FastPath, FastPaths};
use crate::{Compute, ModelEngine, Settings, bench};
use millrace_types::layout::Dtype;

/// Blocks of the host for each sequence.
const BLOCKS: usize = 12;
const SEQUENCES: usize = 5;
const KINDS: [&str; 3] = ["tiny-qwen3-5", "tiny-nemotron-h", "tiny-lfm2"];

/// Its value heads take turns on the key heads.
const TILED: &str = "converted/tiny-qwen3-5-moe-multimodal.gguf";

/// A layer has a second state, and the delta rule a sigmoid gate.
const NGRAMS: &str = "tiny-qwen4-moe-multimodal";
const KIMI: &str = "tiny-glm5-next";

/// An engine and one of the CPU backend, which are given the same steps.
struct Pair {
    engines: [ModelEngine; 2],
    state_pages: Vec<usize>,
    computed: [usize; SEQUENCES],
    block: usize,
}

impl Pair {
    fn new(model: &Path, block_tokens: u16, backend: BackendChoice) -> Self {
        let (checkpoint, slots) = (Checkpoint::open(model).unwrap(), SEQUENCES * BLOCKS);
        let settings = Settings { device: Device::Cpu, dtype: Dtype::F32, slots, block_tokens, compute: Compute::fixed(1) };
        let spec = checkpoint.spec();
        let engines =
            [backend, BackendChoice::CPU].map(|on| ModelEngine::new(Source::Checkpoint(&checkpoint), &spec, settings, on).unwrap());
        let state_pages = spec.page_map(engines[0].layout()).state_pages(0..spec.layers.len()).collect();
        Self { block: engines[0].layout().block_tokens.into(), engines, state_pages, computed: [0; SEQUENCES] }
    }

    /// Compares the logits after the next tokens of each (sequence, tokens), and the checkpoints of those sequences.
    fn step(&mut self, rows: &[(usize, usize)]) {
        let row = |&(sequence, tokens): &(usize, usize)| {
            let start = self.computed[sequence];
            self.computed[sequence] += tokens;
            let ids: Vec<u32> = (start..start + tokens).map(|at| ((at * 37 + sequence * 11) % 200) as u32).collect();
            bench::greedy_row(&ids, start, BLOCKS * sequence..BLOCKS * (sequence + 1))
        };
        let step: Vec<_> = rows.iter().map(row).collect();
        let step: Vec<Row> = step.iter().map(|row| Row { defers_state: true, ..Row::new(row, true) }).collect();
        let [got, want] = self.engines.each_mut().map(|engine| Tensor::from_slice(&engine.logits_of(&step, &mut |_| ()).unwrap()));
        assert!(mocks::relative_error(&got, &want) < 1e-4, "{rows:?} up to {:?}", self.computed);
        let full = rows.iter().flat_map(|(sequence, _)| (BLOCKS * sequence..).take(self.computed[*sequence] / self.block));
        for (slot, page) in full.flat_map(|slot| self.state_pages.iter().map(move |page| (slot, *page))) {
            let [got, want] = self
                .engines
                .each_ref()
                .map(|own| Tensor::from_slice(bytemuck::cast_slice::<u8, f32>(&own.slab().read(slot, page))));
            assert!(got.allclose(&want, 1e-3, 1e-4, false), "block {slot}, page {page} after {rows:?}");
        }
    }

    fn compare_drafts(mut self) {
        let ([slab, wanted], [drafting, plain]) = (self.engines.each_ref().map(|own| own.slab().clone()), &mut self.engines);
        drafts_leave_no_trace((plain, &wanted), (drafting, &slab), self.block, &self.state_pages);
    }

    /// The device has the memory of six whole blocks, and one sequence alone grows to twice as many.
    fn compare_random_steps(mut self, steps: u64) {
        for step in 0..steps {
            let roll = |which: u64, below: usize| mix(8 * step + which) as usize % below;
            let (first, block) = (roll(0, SEQUENCES), self.block);
            let mut rows =
                vec![(first, [1, 1, block - 1, block][roll(1, 4)]), ((first + 1 + roll(2, SEQUENCES - 1)) % SEQUENCES, 1)];
            for &(sequence, tokens) in &rows {
                self.computed[sequence] *= usize::from(self.computed[sequence] + tokens <= BLOCKS * block);
            }
            let blocks: usize = rows.iter().map(|(sequence, tokens)| (self.computed[*sequence] + tokens).div_ceil(block)).sum();
            rows.truncate(if blocks > 9 { 1 } else { 2 });
            self.step(&rows);
        }
    }
}

fn cuda(device_blocks: usize, paths: FastPaths) -> BackendChoice {
    BackendChoice::Cuda { device_blocks, paths }
}

#[test]
fn rejected_drafts_leave_no_trace_on_the_cpu_and_on_the_plain_path() {
    for (model, backend) in KINDS.into_iter().flat_map(|model| [BackendChoice::CPU, cuda(6, FastPaths::ALL)].map(|on| (model, on)))
    {
        Pair::new(&mocks::tiny(model), 16, backend).compare_drafts();
    }
}

mod slow {
    use super::*;

    #[test]
    fn rejected_drafts_leave_no_trace_in_the_kernels() {
        let _lock = mocks::ops();
        let eager = (KINDS[0], FastPaths::ALL_ON_MOCK_DRIVER.without(FastPath::Graphs));
        for (model, paths) in KINDS.map(|model| (model, FastPaths::ALL_ON_MOCK_DRIVER)).into_iter().chain([eager]) {
            Pair::new(&mocks::tiny(model), 16, cuda(6, paths)).compare_drafts();
        }
    }

    #[test]
    fn the_kernels_lose_no_state_when_memory_moves_between_states_and_kv() {
        let _lock = mocks::ops();
        Pair::new(&mocks::tiny(KINDS[0]), 16, cuda(6, FastPaths::ALL_ON_MOCK_DRIVER)).compare_random_steps(40);
    }

    #[test]
    fn states_beside_sparse_attention_outlast_a_full_device_and_rejected_drafts() {
        let _lock = mocks::ops();
        // Half of the second model's pages are KV, so its longest sequence needs a larger device.
        for (model, device_blocks) in [(NGRAMS, 6), (KIMI, 8)] {
            let pair = |backend| Pair::new(&mocks::tiny(model), 16, backend);
            let on_kernels = cuda(device_blocks, FastPaths::ALL_ON_MOCK_DRIVER);
            [BackendChoice::CPU, cuda(6, FastPaths::ALL), on_kernels].into_iter().for_each(|on| pair(on).compare_drafts());
            pair(on_kernels).compare_random_steps(20);
        }
    }

    #[test]
    fn paged_attention_finds_no_nan_in_memory_that_states_had() {
        let (_lock, checkpoint) = (mocks::ops(), Checkpoint::open(&mocks::tiny(KINDS[0])).unwrap());
        let paths = FastPaths::ALL_ON_MOCK_DRIVER.plain().with(FastPath::PagedFlash);
        let (slots, compute) = (SEQUENCES * BLOCKS, Compute::fixed(1));
        let settings = Settings { device: Device::Cpu, dtype: Dtype::Bf16, slots, block_tokens: 16, compute };
        let mut engine = ModelEngine::new(Source::Checkpoint(&checkpoint), &checkpoint.spec(), settings, cuda(6, paths)).unwrap();
        let block = usize::from(engine.layout().block_tokens);
        // Short sequences leave states in all slots. Then one grows into their memory, and each step ends early in a new block.
        let short = (1..SEQUENCES).map(|sequence| (sequence, 0..block + 1));
        let long = (0..BLOCKS).map(|index| (0, (index * block + 1).saturating_sub(block)..index * block + 1));
        for (sequence, new) in short.chain(long) {
            let row = bench::greedy_row(&vec![7; new.len()], new.start, BLOCKS * sequence..BLOCKS * (sequence + 1));
            let logits = engine.logits_of(&[Row::new(&row, true)], &mut |_| ()).unwrap();
            assert!(logits.iter().all(|logit| logit.is_finite()), "{new:?}");
        }
    }

    #[test]
    fn chunks_agree_with_the_serial_rule() {
        let _lock = mocks::ops();
        for (model, block_tokens) in [("tiny-qwen3-5", 256), ("tiny-nemotron-h-biases", 16), (TILED, 16), (NGRAMS, 16)] {
            let mut pair = Pair::new(&mocks::tiny(model), block_tokens, cuda(24, FastPaths::ALL_ON_MOCK_DRIVER));
            // Only chunks; then prompts of unlike lengths that go on inside a block, between rows for the kernels.
            pair.step(&[(0, 67)]);
            pair.step(&[(1, 5), (2, 65), (3, 1), (0, if block_tokens > 16 { 200 } else { 90 })]);
            pair.step(&[(0, 1), (1, 1), (2, 1)]);
        }
    }

    #[test]
    fn a_device_holds_twice_the_tokens_of_its_whole_blocks() {
        let mut pair = Pair::new(&mocks::tiny(KINDS[0]), 16, cuda(6, FastPaths::ALL));
        pair.step(&[(1, 3), (2, 5)]);
        (0..BLOCKS).for_each(|_| pair.step(&[(0, pair.block)]));
        pair.step(&[(1, 1), (2, 1)]);
        pair.compare_random_steps(150);
    }
}
