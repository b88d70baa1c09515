//! The pool of one rank: two of four KV heads of the host's layer 1, and three odd runs of a recurrent state in its layer 2.

use std::ops::Range;

use millrace_kernels::KvSlab;
use millrace_kernels::cuda::{CellRun, Gpu, GpuError, Pool, Shard, ShardLayer, WindowPool};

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
    slots_of_both_kinds_are_uploaded_by_layer();
}

/// Layer 0 is windowed, and the slab is paged. The streams run only what somebody waits for, as `uploads` has left them.
fn slots_of_both_kinds_are_uploaded_by_layer() {
    let bytes = SHAPE.cell_bytes();
    let slab = KvSlab::paged(bytes, LAYERS, 2, 6).unwrap();
    for (host_slot, layer, filling) in [(5, 1, 51), (3, 1, 31), (3, 0, 30)] {
        slab.set_mapped(host_slot, layer, true);
        slab.write(host_slot, layer).fill(filling);
    }
    let [mut full, mut windows] = [(); 2].map(|()| vec![0u128; 2 * bytes / 16]);
    let layer = |at: usize| ShardLayer::new(Some((SHAPE.into(), 0)), vec![CellRun::new(0, at, 0..bytes)]).windowed(at == 0);
    let shard = Shard::new(bytes, 0..LAYERS, vec![layer(0), layer(1)]);
    let shard = shard.with_windows(WindowPool::new(room(&mut windows), bytes, vec![0]));
    let mut gpu = Gpu::open_shard(0, Pool { cells: room(&mut full), layers: LAYERS, slots: 2 }, &slab, &shard).unwrap();
    gpu.allow_slot_layer_uploads().unwrap();
    for (slot, host_slot) in [(0, 5), (1, 3), (3, 3)] {
        gpu.assign(slot, host_slot).unwrap();
    }
    let fillings = |gpu: &Gpu, layer: usize| [0, 1].map(|slot| seen(gpu, slot, layer)[bytes - 1]);

    gpu.set_layer_slots(&[3, 1, 0]).unwrap();
    gpu.upload_layer(0).unwrap();
    gpu.upload_layer(1).unwrap();
    assert_eq!(fillings(&gpu, 0), [0, 0], "without an event, the streams have no order");
    gpu.order_after_layer().unwrap();
    assert_eq!([fillings(&gpu, 0), fillings(&gpu, 1)], [[0, 30], [0, 0]]);
    gpu.order_after_layer().unwrap();
    assert_eq!(fillings(&gpu, 1), [51, 31]);

    let (table, mut early) = ([0], vec![0u128; bytes / 16]);
    gpu.gather(1, on(&table), SHAPE.block_tokens, room(&mut early)).unwrap();
    gpu.assign(0, 3).unwrap();
    gpu.set_layer_slots(&[0]).unwrap();
    gpu.upload_layer(1).unwrap();
    // This waits for the upload alone, so the reader has run only if the upload waited for it.
    gpu.set_layer_slots(&[]).unwrap();
    assert_eq!((early[0] as u8, fillings(&gpu, 1)), (51, [31, 31]));

    assert!(gpu.set_layer_slots(&[4]).is_err() && gpu.set_layer_slots(&[0, 0, 0]).is_err());
    assert!(gpu.set_layer_blocks(&[], false).is_err());
}
