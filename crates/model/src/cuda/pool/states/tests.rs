//! One rank of several on the mock driver. `cuda::graphs` tests a single rank's deferred states, and `ranks` those of a whole node.

use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::spec::Parallel;
use millrace_kernels::KvSlab;
use tch::{Device, Tensor};

use super::*;
use crate::cuda::mocks;
use crate::engine::BackendChoice;
use crate::fast_paths::FastPaths;
use crate::forward::{RankSetup, load_stage};
use crate::{Compute, Settings, bench};
use millrace_types::layout::Dtype;

mod slow {
    use super::*;

    #[test]
    fn the_kernels_of_a_rank_leave_a_deferred_state_on_the_device_until_it_is_due() {
        let _lock = mocks::ops();
        let checkpoint = &Checkpoint::open(&mocks::tiny("tiny-qwen3-5")).unwrap();
        let (spec, layout) =
            (&checkpoint.spec().for_rank(Parallel::new(1, 2, false).rank(0)).unwrap(), checkpoint.kv_layout(Dtype::F32.into(), 16));
        let settings = Settings { device: Device::Cpu, dtype: Dtype::F32, slots: 2, block_tokens: 16, compute: Compute::fixed(1) };
        let (slab, block) = (&KvSlab::new(layout.cell_bytes(), layout.layers.into(), 2).unwrap(), usize::from(layout.block_tokens));
        let backend = BackendChoice::Cuda { device_blocks: 2, paths: FastPaths::ALL_ON_MOCK_DRIVER };
        let mut stage = load_stage(RankSetup { checkpoint, spec, layout, slab, settings, backend, group: None }).unwrap();
        let page = spec.page_map(layout).state_pages(0..spec.layers.len()).next().unwrap();
        // Two sequences of the same tokens, of which the first defers. The last step fills their blocks.
        for positions in [0..block - 3, block - 3..block - 2, block - 2..block - 1, block - 1..block] {
            let step = [0, 1].map(|slot| bench::greedy_row(&vec![5; positions.len()], positions.start, [slot]));
            let rows = [0, 1].map(|index| Row { defers_state: index == 0, ..Row::new(&step[index], true) });
            let before = slab.read(0, page).to_vec();
            stage.run(&rows, None, &[], &mut |_| {}).unwrap();
            assert_eq!(*slab.read(0, page) == *before, positions.end < block, "{positions:?}");
            if positions.end == block - 2 {
                stage.write_back_states(&[Slot(0)]).unwrap();
            }
            let [got, want] = [0, 1].map(|slot| Tensor::from_slice(bytemuck::cast_slice::<u8, f32>(&slab.read(slot, page))));
            assert_eq!(got.allclose(&want, 1e-4, 1e-5, false), [block - 2, block].contains(&positions.end), "{positions:?}");
        }
    }
}
