//! Steps beside a load, against the CPU backend. Each page of the history holds NaNs until a node would have to deliver it.

use std::ops::{ControlFlow, Range};

use millrace_checkpoint::Checkpoint;
use millrace_kernels::KvSlab;
use millrace_types::device::Prefetch;
use millrace_types::engine::{Engine, EngineError, OnLayer, StepInput};
use tch::Device;

use super::*;
use crate::cuda::{CudaSetup, mocks};
use crate::engine::{BackendChoice, Source};
use crate::fast_paths::FastPaths;
use crate::{Compute, ModelEngine, Settings, bench};
use millrace_types::layout::Dtype;

const SLOTS: usize = 8;
const NEW_TOKENS: usize = 19;
/// Dense, windowed, with shared KV, sparse, recurrent, and with layers that have no cache.
const MODELS: [&str; 9] = [
    "tiny-llama-gqa-tied",
    "tiny-gpt-oss",
    "tiny-gemma4-edge",
    "tiny-deepseek-v32",
    "tiny-deepseek-v4",
    "tiny-qwen3-5",
    "tiny-qwen4-moe-multimodal",
    "tiny-lfm2",
    "tiny-nemotron-h",
];

fn settings() -> Settings {
    Settings { device: Device::Cpu, dtype: Dtype::F32, slots: SLOTS, block_tokens: 16, compute: Compute::fixed(1) }
}

struct Load {
    model: &'static str,
    engine: ModelEngine,
    /// It computes the history, and the expected tokens.
    source: ModelEngine,
    history_blocks: usize,
    /// Each prompt has other tokens, so that what the device has of the one before is wrong.
    prompts: usize,
}

impl Load {
    fn new(model: &'static str, paths: FastPaths) -> Self {
        let checkpoint = Checkpoint::open(&mocks::tiny(model)).unwrap();
        let open = |on| ModelEngine::new(Source::Checkpoint(&checkpoint), &checkpoint.spec(), settings(), on).unwrap();
        let engine = open(BackendChoice::Cuda { device_blocks: SLOTS, paths });
        assert!(engine.info().reads_by_layer, "{model}");
        Self { model, history_blocks: engine.layout().blocks(48), engine, source: open(BackendChoice::CPU), prompts: 0 }
    }

    fn history_tokens(&self) -> usize {
        self.history_blocks * usize::from(self.engine.layout().block_tokens)
    }

    fn step(&self, positions: Range<usize>) -> StepInput {
        let tokens = Vec::from_iter(positions.clone().map(|at| ((at * at + self.prompts * 11) % 200) as u32));
        StepInput::new(vec![bench::greedy_row(&tokens, positions.start, 0..SLOTS)])
    }

    /// Compares a step with the CPU backend's, unless it is cancelled.
    fn compare(&mut self, step: StepInput, on_layer: &mut OnLayer) -> Result<(), EngineError> {
        let got = self.engine.execute(step.clone(), on_layer)?.rows.remove(0).token.expect(self.model);
        let want = self.source.execute(step, &mut go_on).unwrap().rows.remove(0).token.unwrap();
        assert!(got.id == want.id && (got.logprob - want.logprob).abs() < 1e-4, "{}: {got:?} for {want:?}", self.model);
        Ok(())
    }

    /// Computes the new tokens of another prompt beside the load of its history. A cancelled step is repeated after the load.
    fn prefill(&mut self, cancelled_after: Option<u16>) {
        self.prompts += 1;
        let (history, blocks) = (self.history_tokens(), self.history_blocks);
        self.source.execute(self.step(0..history), &mut go_on).unwrap();
        let (slab, stored) = (self.engine.slab().clone(), self.source.slab().clone());
        let cells = |pages: Range<usize>| {
            (pages.start..pages.end.min(slab.layers())).flat_map(|page| (0..blocks).map(move |slot| (slot, page)))
        };
        let deliver =
            |pages| cells(pages).for_each(|(slot, page)| slab.write(slot, page).copy_from_slice(&stored.read(slot, page)));
        cells(0..usize::MAX).for_each(|(slot, page)| slab.write(slot, page).fill(0xff));
        let ahead = usize::from(self.engine.info().layer_pages_max);
        deliver(0..ahead);
        let mut step = self.step(history..history + NEW_TOKENS);
        step.repeatable = true;
        let result = self.compare(step, &mut |reported| {
            if Some(reported) == cancelled_after {
                return ControlFlow::Break(());
            }
            let next = usize::from(reported) + ahead;
            deliver(next..next + 1);
            ControlFlow::Continue(())
        });
        assert_eq!(result.is_err(), cancelled_after.is_some(), "{}: {result:?}", self.model);
        if result.is_err() {
            // These writes are not counted, so the device has to know by itself what it lacks.
            cells(0..usize::MAX).for_each(|(slot, page)| slab.seize(slot, page).copy_from_slice(&stored.read(slot, page)));
            self.compare(self.step(history..history + NEW_TOKENS), &mut go_on).unwrap();
        }
    }

    fn check(mut self, cancelled_after: impl Iterator<Item = u16>) {
        self.prefill(None);
        let uploaded_bytes = self.engine.device_report().unwrap().uploaded_bytes;
        let next = self.history_tokens() + NEW_TOKENS;
        self.compare(self.step(next..next + 1), &mut go_on).unwrap();
        assert_eq!(self.engine.device_report().unwrap().uploaded_bytes, uploaded_bytes, "{}: uploaded twice", self.model);
        for page in cancelled_after {
            self.prefill(Some(page));
        }
    }
}

fn go_on(_: u16) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

#[test]
fn discarded_blocks_leave_nothing_in_their_slots() {
    let checkpoint = Checkpoint::open(&mocks::tiny("tiny-qwen3-5")).unwrap();
    let layout = checkpoint.kv_layout(Dtype::F32.into(), 16);
    let slab = KvSlab::new(layout.cell_bytes(), layout.layers.into(), SLOTS).unwrap();
    let setup = CudaSetup { layout, slab: &slab, settings: settings(), blocks: SLOTS, paths: FastPaths::ALL };
    let mut pool = Pool::new(&checkpoint.spec(), setup).unwrap();
    (0..slab.layers()).for_each(|page| slab.write(5, page).fill(0xff));
    let table = [Slot(5), Slot(2)];
    drop(pool.arrive(&[Row::of(&[1], layout.block_tokens.into(), &table)], &[], Uploads::Before).unwrap());
    let slot = pool.slot(pool.map.slot_of(5).unwrap()).unwrap();
    assert_eq!(slot.max().int64_value(&[]), 0xff);
    pool.discard_blocks(&table).unwrap();
    assert_eq!((slot.max().int64_value(&[]), pool.map.slot_of(5)), (0, None));
}

/// Histories of one block each, which only the host pool has. Their slots are not neighbours.
fn compare_after_host_pool(model: &str, paths: FastPaths) {
    let sequences = SINGLE_UPLOADS_MAX + 2;
    let checkpoint = Checkpoint::open(&mocks::tiny(model)).unwrap();
    let settings = Settings { slots: 2 * sequences + 1, ..settings() };
    let open = |on| ModelEngine::new(Source::Checkpoint(&checkpoint), &checkpoint.spec(), settings, on).unwrap();
    let mut engine = open(BackendChoice::Cuda { device_blocks: settings.slots, paths });
    let mut source = open(BackendChoice::CPU);
    let block = usize::from(engine.layout().block_tokens);
    // By layer, before a padded step, and by a prefetch. Each round has other tokens, so what the device has is wrong.
    for (round, (new_tokens, is_prefetched)) in [(2, false), (1, false), (2, true)].into_iter().enumerate() {
        let step = |positions: Range<usize>| {
            let row = |sequence: usize| {
                let tokens = Vec::from_iter(positions.clone().map(|at| ((at * at + 7 * sequence + 11 * round) % 200) as u32));
                bench::greedy_row(&tokens, positions.start, 2 * sequence..2 * sequence + 2)
            };
            StepInput::new((0..sequences).map(row).collect())
        };
        source.execute(step(0..block), &mut go_on).unwrap();
        for (slot, page) in (0..sequences).flat_map(|sequence| (0..source.slab().layers()).map(move |page| (2 * sequence, page))) {
            engine.slab().write(slot, page).copy_from_slice(&source.slab().read(slot, page));
        }
        if is_prefetched {
            let mut other = StepInput::new(vec![bench::greedy_row(&[1], 0, [2 * sequences])]);
            let table = (0..sequences as u32).map(|sequence| Slot(2 * sequence)).collect();
            other.prefetches = vec![Prefetch::new(other.rows[0].attempt, table)];
            engine.execute(other, &mut go_on).unwrap();
        }
        let got = engine.execute(step(block..block + new_tokens), &mut go_on).unwrap();
        let want = source.execute(step(block..block + new_tokens), &mut go_on).unwrap();
        for (got, want) in got.rows.into_iter().zip(want.rows) {
            let (got, want) = (got.token.unwrap(), want.token.unwrap());
            assert!(got.id == want.id && (got.logprob - want.logprob).abs() < 1e-4, "{model}, round {round}: {got:?} for {want:?}");
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn many_blocks_of_the_host_pool_arrive_by_layer_or_in_one_launch() {
        for model in MODELS {
            compare_after_host_pool(model, FastPaths::ALL);
        }
        let _lock = mocks::ops();
        let _timing = mocks::Planted::new("late-uploads");
        for model in ["tiny-llama-gqa-tied", "tiny-gpt-oss", "tiny-qwen3-5"] {
            compare_after_host_pool(model, FastPaths::ALL_ON_MOCK_DRIVER);
        }
    }

    #[test]
    fn a_step_reads_each_layer_when_it_has_arrived_and_can_be_cancelled() {
        for model in MODELS {
            let load = Load::new(model, FastPaths::ALL);
            let pages = load.engine.layout().layers;
            load.check([0, pages / 2, pages - 1].into_iter());
        }
    }

    /// An upload that runs at once shows a read of the host that is too early, and a late one a layer that does not wait for it.
    #[test]
    fn the_kernels_upload_each_layer_after_its_arrival_and_before_its_readers() {
        let _lock = mocks::ops();
        for model in ["tiny-llama-gqa-tied", "tiny-gpt-oss", "tiny-deepseek-v4", "tiny-qwen3-5"] {
            for timing in ["", "late-uploads"] {
                let _timing = mocks::Planted::new(timing);
                Load::new(model, FastPaths::ALL_ON_MOCK_DRIVER).check(0..1);
            }
        }
    }
}
