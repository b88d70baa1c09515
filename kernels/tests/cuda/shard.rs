//! The pool of one rank: two of four KV heads of the host's layer 1, and three odd runs of a recurrent state in its layer 2.

use std::ops::Range;

use millrace_kernels::KvSlab;
use millrace_kernels::cuda::{CellRun, Gpu, GpuError, Pool, Shard, ShardLayer};

use super::{LAYERS, SHAPE, on, room};

const TOKEN_BYTES: usize = SHAPE.vector_bytes();
const HEAD_BYTES: usize = SHAPE.block_tokens * TOKEN_BYTES;
const STATE: [Range<usize>; 3] = [1024..1344, 2052..2092, 4000..4004];

/// The host's bytes of each run of a layer of the pool.
fn host_runs(layer: usize) -> Vec<Range<usize>> {
    if layer == 1 { STATE.into() } else { [2, 3, 6, 7].map(|run| run * HEAD_BYTES..(run + 1) * HEAD_BYTES).into() }
}

fn runs(layer: usize) -> Vec<CellRun> {
    let run = |device: &mut usize, host: Range<usize>| {
        *device += host.len();
        let whole = CellRun::new(*device - host.len(), 1 + layer, host);
        Some(if layer == 0 { whole.of_entries(0, TOKEN_BYTES, 1) } else { whole })
    };
    host_runs(layer).into_iter().scan(layer * SHAPE.cell_bytes(), run).collect()
}

fn shard(first_cell: usize, runs: [Vec<CellRun>; LAYERS]) -> Shard {
    let layer = |(layer, runs)| ShardLayer::new(Some((SHAPE.into(), layer * SHAPE.cell_bytes())), runs);
    Shard::new(LAYERS * SHAPE.cell_bytes(), first_cell..first_cell + LAYERS, runs.into_iter().enumerate().map(layer).collect())
}

/// A device's cell, as a kernel on the compute stream sees it.
fn seen(gpu: &Gpu, slot: i32, layer: usize) -> Vec<u8> {
    let (table, mut dense) = ([slot], vec![0u128; SHAPE.cell_bytes() / 16]);
    gpu.gather(layer, on(&table), SHAPE.block_tokens, room(&mut dense)).unwrap();
    gpu.wait().unwrap();
    dense.iter().flat_map(|word| word.to_le_bytes()).collect()
}

pub fn check() {
    let slab = KvSlab::new(2 * SHAPE.cell_bytes(), 4, 5).unwrap();
    for (slot, layer) in [3, 4].into_iter().flat_map(|slot| (0..4).map(move |layer| (slot, layer))) {
        slab.write(slot, layer).iter_mut().enumerate().for_each(|(i, byte)| *byte = ((i + 7 * slot + 31 * layer) % 251 + 1) as u8);
    }
    let mut memory = vec![0u128; LAYERS * 2 * SHAPE.cell_bytes() / 16];
    let pool = Pool { cells: room(&mut memory), layers: LAYERS, slots: 2 };
    let mut gpu = Gpu::open_shard(0, pool, &slab, &shard(1, [runs(0), runs(1)])).unwrap();

    gpu.assign(0, 4).unwrap();
    gpu.assign(1, 3).unwrap();
    gpu.load(0, vec![slab.share(4, 1), slab.share(4, 2)]).unwrap().wait().unwrap();
    gpu.prefetch(&[1]).unwrap();
    gpu.order_after_prefetch([1]).unwrap();
    for (slot, host_slot, layer) in [(0, 4, 0), (0, 4, 1), (1, 3, 0), (1, 3, 1)] {
        let cell = slab.read(host_slot, 1 + layer);
        let own: Vec<u8> = host_runs(layer).into_iter().flat_map(|run| cell[run].to_vec()).collect();
        assert!(seen(&gpu, slot, layer).starts_with(&own), "slot {slot}, layer {layer}");
    }

    // Tokens 5 to 7 of what came from host slot 3 go to the empty host slot 2.
    gpu.assign(1, 2).unwrap();
    let spans = [1, 5, 3];
    for layer in 0..LAYERS {
        gpu.spill(layer, on(&spans), 1, vec![slab.seize(2, 1 + layer)]).unwrap().wait().unwrap();
        let mut expected = vec![0; slab.cell_bytes()];
        for run in host_runs(layer) {
            let run = if layer == 0 { run.start + 5 * TOKEN_BYTES..run.start + 8 * TOKEN_BYTES } else { run };
            expected[run.clone()].copy_from_slice(&slab.read(3, 1 + layer)[run]);
        }
        assert!(*slab.read(2, 1 + layer) == expected, "layer {layer}");
    }
    assert!([0, 3].iter().all(|layer| slab.read(2, *layer).iter().all(|byte| *byte == 0)));

    let outside = vec![CellRun::new(0, 2, slab.cell_bytes() - 4..slab.cell_bytes() + 4)];
    let refused = Gpu::open_shard(0, pool, &slab, &shard(1, [runs(0), outside]));
    assert!(matches!(refused, Err(GpuError::Shape { what: "end of a run on the host", .. })));
    assert!(matches!(Gpu::open_shard(0, pool, &slab, &shard(3, [runs(0), runs(1)])), Err(GpuError::Shape { what: "layers", .. })));
}
