//! Device memory changes hands while a prefetch to it is under way. The mock driver lets that prefetch land at the worst moment.

use std::ops::Range;

use millrace_checkpoint::Checkpoint;
use millrace_types::device::Prefetch;
use millrace_types::engine::StepInput;
use millrace_types::ids::{AttemptId, Slot};
use tch::{Device, Tensor};

use crate::cuda::mocks::{self, Planted};
use crate::engine::{BackendChoice, Source};
use crate::fast_paths::FastPaths;
use crate::{Compute, ModelEngine, Settings, bench};
use millrace_types::layout::Dtype;

const BLOCK_TOKENS: usize = 16;
const DEVICE_BLOCKS: usize = 8;
/// The host slots from this one on hold NaNs.
const FIRST_NAN: usize = 40;

/// The CUDA backend on the mock driver, and the CPU backend.
struct Engines {
    engines: [ModelEngine; 2],
    /// Every step asks for these, as a scheduler does until their sequence runs.
    prefetches: Vec<Prefetch>,
}

impl Engines {
    fn new(model: &str, paths: FastPaths) -> Self {
        let checkpoint = Checkpoint::open(&mocks::tiny(model)).unwrap();
        let (slots, compute) = (2 * FIRST_NAN, Compute::fixed(1));
        let settings = Settings { device: Device::Cpu, dtype: Dtype::F32, slots, block_tokens: BLOCK_TOKENS as u16, compute };
        let open = |on| ModelEngine::new(Source::Checkpoint(&checkpoint), &checkpoint.spec(), settings, on).unwrap();
        let engines = [BackendChoice::Cuda { device_blocks: DEVICE_BLOCKS, paths }, BackendChoice::CPU].map(open);
        let slab = engines[0].slab();
        for slot in FIRST_NAN..slots {
            (0..slab.layers()).for_each(|page| slab.write(slot, page).fill(0xff));
        }
        Self { engines, prefetches: Vec::new() }
    }

    /// Computes the tokens at `positions` of the sequence whose blocks begin at `first`. Returns whether both have the same logits.
    fn agree(&mut self, first: usize, positions: Range<usize>) -> bool {
        let tokens = Vec::from_iter(positions.clone().map(|at| ((at * at + first) % 200) as u32));
        let row = bench::greedy_row(&tokens, positions.start, first..first + positions.end.div_ceil(BLOCK_TOKENS));
        let step = StepInput { rows: vec![row], prefetches: self.prefetches.clone(), repeatable: false };
        let logits = |engine: &mut ModelEngine| engine.logits(&step, &mut |_| ()).unwrap();
        let [got, want] = self.engines.each_mut().map(|engine| Tensor::from_slice(&logits(engine)));
        mocks::relative_error(&got, &want) < 1e-4
    }

    /// As [`Self::agree`], beside a prefetch of so many blocks of NaNs, which stays under way.
    fn agree_beside_prefetch(&mut self, first: usize, positions: Range<usize>, blocks: usize) -> bool {
        let _late = Planted::new("late-prefetches");
        let table = (FIRST_NAN..FIRST_NAN + blocks).map(|slot| Slot(slot as u32)).collect();
        self.prefetches = vec![Prefetch::new(AttemptId::default(), table)];
        self.agree(first, positions)
    }
}

mod slow {
    use super::*;

    /// Runs `scenario` with the engine's waits for prefetches and without them. It plants its argument before its last step.
    fn agrees_only_with_the_wait(scenario: impl Fn(&str) -> bool) {
        let _lock = mocks::ops();
        assert_eq!(["prefetches-land", "prefetches-land no-wait-for-1"].map(scenario), [true, false]);
    }

    #[test]
    fn the_staging_area_waits_for_a_prefetch_to_its_slots() {
        agrees_only_with_the_wait(|fault| {
            let mut engines = Engines::new("tiny-llama-gqa-tied", FastPaths::ALL_ON_MOCK_DRIVER.offloading_kv(true));
            // Another sequence takes the first two slots, and loses them to the prefetch.
            assert!(engines.agree(20, 0..2 * BLOCK_TOKENS));
            assert!(engines.agree_beside_prefetch(0, 0..6 * BLOCK_TOKENS, 2));
            let _fault = Planted::new(fault);
            engines.agree(0, 6 * BLOCK_TOKENS..9 * BLOCK_TOKENS)
        });
    }

    #[test]
    fn the_boundary_of_the_window_slots_waits_for_a_prefetch_to_either_side() {
        agrees_only_with_the_wait(|fault| {
            let mut engines = Engines::new("tiny-gemma3", FastPaths::ALL_ON_MOCK_DRIVER);
            // The prefetch takes full slots from the windows, and the last step takes them back.
            assert!(engines.agree_beside_prefetch(20, 0..1, 12));
            let _fault = Planted::new(fault);
            engines.agree(0, 0..DEVICE_BLOCKS * BLOCK_TOKENS)
        });
    }
}
