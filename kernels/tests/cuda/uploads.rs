//! A device pool that is smaller than the host's, on streams that run only what somebody waits for: an order that no event states does not hold.

use libloading::os::unix::Library;
use millrace_kernels::KvSlab;
use millrace_kernels::cuda::{CellRun, Gpu, GpuError, LayerBlock, Pool, ShardLayer};
use millrace_simd::attention::DecodeShape;

use super::{LAYERS, SHAPE, on, room};

const HOST_SLOTS: usize = 8;
const DEVICE_SLOTS: usize = 3;

/// Calls one of the mock driver's own functions.
fn driver(name: &str) -> usize {
    unsafe { Library::this().get::<unsafe extern "C" fn() -> usize>(name.as_bytes()).unwrap()() }
}

/// The byte that fills a cell of the host at first.
fn filling(host_slot: usize, layer: usize) -> u8 {
    (10 * host_slot + layer + 1) as u8
}

/// The byte that fills layer 1 of a device slot, as a kernel on the compute stream sees it.
fn seen(gpu: &Gpu, slot: i32) -> u8 {
    let (table, mut dense) = ([slot], vec![0u128; SHAPE.cell_bytes() / 16]);
    gpu.gather(1, on(&table), SHAPE.block_tokens, room(&mut dense)).unwrap();
    gpu.wait().unwrap();
    assert!(dense.iter().all(|word| *word == dense[0]));
    dense[0] as u8
}

pub fn check() {
    let slab = KvSlab::new(SHAPE.cell_bytes(), LAYERS, HOST_SLOTS).unwrap();
    (0..HOST_SLOTS).for_each(|slot| (0..LAYERS).for_each(|layer| slab.write(slot, layer).fill(filling(slot, layer))));
    let mut memory = vec![0u128; LAYERS * DEVICE_SLOTS * SHAPE.cell_bytes() / 16];
    let mut gpu = Gpu::open(0, SHAPE, Pool { cells: room(&mut memory), layers: LAYERS, slots: DEVICE_SLOTS }, &slab).unwrap();
    driver("mock_defer");
    a_step_waits_only_for_its_own_prefetches(&mut gpu, &slab);
    a_reused_slot_is_not_overwritten_by_an_old_prefetch(&mut gpu, &slab);
    a_prefetch_waits_for_earlier_readers(&mut gpu);
    a_spill_goes_to_the_assigned_host_slot(&mut gpu, &slab);
    a_layer_is_uploaded_after_earlier_readers_and_before_its_own(&mut gpu, &slab);
    assert!(matches!(gpu.assign(DEVICE_SLOTS, 0), Err(GpuError::Shape { what: "slot of the device", .. })));
    assert!(matches!(gpu.assign(0, HOST_SLOTS), Err(GpuError::Shape { what: "slot of the host", .. })));
    assert!(gpu.prefetch(&[DEVICE_SLOTS]).is_err());
    a_pool_of_over_512_gib_is_registered_and_copied_in_pieces();
    // As on Linux 6.11.
    unsafe { std::env::set_var("REGISTRATION_BYTES_MAX", ((2u64 << 30) - 1).to_string()) };
    a_pool_of_over_512_gib_is_registered_and_copied_in_pieces();
    unsafe { std::env::remove_var("REGISTRATION_BYTES_MAX") };
}

/// Only the pages that are touched take memory.
fn a_pool_of_over_512_gib_is_registered_and_copied_in_pieces() {
    let shape = DecodeShape { block_tokens: 3 << 13, ..SHAPE };
    let (cell_bytes, slot_bytes) = (shape.cell_bytes(), LAYERS * shape.cell_bytes());
    let slab = KvSlab::new(cell_bytes, LAYERS, (520 << 30) / slot_bytes).unwrap();
    let mut memory = vec![0u128; 2 * slot_bytes / 16];
    let mut gpu = Gpu::open(0, shape, Pool { cells: room(&mut memory), layers: LAYERS, slots: 2 }, &slab).unwrap();
    // The first lies across the end of a piece.
    let host_slots = [(64 << 30) / slot_bytes, slab.slots() - 1];
    for (slot, host_slot) in host_slots.into_iter().enumerate() {
        (0..LAYERS).for_each(|layer| slab.write(host_slot, layer).fill(filling(slot, layer)));
        gpu.assign(slot, host_slot).unwrap();
    }
    gpu.prefetch(&[0, 1]).unwrap();
    assert_eq!(driver("mock_pending_copies"), 3);
    driver("mock_run_all");
    for (index, cell) in memory.chunks(cell_bytes / 16).enumerate() {
        let word = u128::from_ne_bytes([filling(index / LAYERS, index % LAYERS); 16]);
        assert!(cell.iter().all(|got| *got == word), "cell {index}");
    }
}

fn load(gpu: &Gpu, slab: &KvSlab, slot: usize, host_slot: usize) {
    gpu.load(slot, (0..LAYERS).map(|layer| slab.share(host_slot, layer)).collect()).unwrap().wait().unwrap();
}

fn a_step_waits_only_for_its_own_prefetches(gpu: &mut Gpu, slab: &KvSlab) {
    [7, 4, 5].into_iter().enumerate().for_each(|(slot, host_slot)| gpu.assign(slot, host_slot).unwrap());
    load(gpu, slab, 0, 7);
    gpu.prefetch(&[1, 2]).unwrap();
    assert_eq!(driver("mock_pending_copies"), 1, "neighbours are one copy");
    assert!(slab.try_seize(4, 0).is_some(), "a prefetch holds no lock");
    // A decoding row's step runs to its end while the upload has not begun.
    gpu.order_after_prefetch([0]).unwrap();
    assert_eq!((seen(gpu, 0), driver("mock_pending_copies")), (filling(7, 1), 1));
    assert!(gpu.is_prefetched([0]) && !gpu.is_prefetched([0, 2]));
    assert_eq!(seen(gpu, 2), 0, "without an event, the streams have no order");
    gpu.assign(0, 3).unwrap();
    gpu.prefetch(&[0]).unwrap();
    gpu.order_after_prefetch([1, 2]).unwrap();
    assert_eq!([seen(gpu, 1), seen(gpu, 2)], [filling(4, 1), filling(5, 1)]);
    assert!(gpu.is_prefetched([1, 2]) && !gpu.is_prefetched([0]), "the later prefetch was not waited for");
    driver("mock_run_all");
    assert!(gpu.is_prefetched(0..DEVICE_SLOTS));
    assert_eq!(seen(gpu, 0), filling(3, 1));
}

fn a_reused_slot_is_not_overwritten_by_an_old_prefetch(gpu: &mut Gpu, slab: &KvSlab) {
    gpu.assign(1, 0).unwrap();
    gpu.prefetch(&[1]).unwrap();
    gpu.assign(1, 6).unwrap();
    gpu.order_after_prefetch([1]).unwrap();
    load(gpu, slab, 1, 6);
    driver("mock_run_all");
    assert_eq!(seen(gpu, 1), filling(6, 1));
}

fn a_prefetch_waits_for_earlier_readers(gpu: &mut Gpu) {
    let (table, mut dense) = ([1], vec![0u128; SHAPE.cell_bytes() / 16]);
    gpu.gather(1, on(&table), SHAPE.block_tokens, room(&mut dense)).unwrap();
    gpu.assign(1, 2).unwrap();
    gpu.prefetch(&[1]).unwrap();
    driver("mock_run_all");
    assert_eq!([dense[0] as u8, seen(gpu, 1)], [filling(6, 1), filling(2, 1)]);
}

fn a_spill_goes_to_the_assigned_host_slot(gpu: &mut Gpu, slab: &KvSlab) {
    gpu.assign(2, 6).unwrap();
    let token_bytes = SHAPE.cell_bytes() / SHAPE.block_tokens;
    let (new, places, spans) = (vec![u128::MAX; token_bytes / 16], [2 * 16], [2, 0, 1]);
    gpu.scatter(1, on(&new), token_bytes, on(&places), 1).unwrap();
    let landing = gpu.spill(1, on(&spans), 1, vec![slab.seize(6, 1)]).unwrap();
    assert!(!landing.done());
    drop(landing);
    let changed = |slot: usize| slab.read(slot, 1).iter().filter(|byte| **byte != filling(slot, 1)).count();
    assert_eq!((0..HOST_SLOTS).map(changed).collect::<Vec<_>>(), [0, 0, 0, 0, 0, 0, token_bytes, 0]);
    assert_eq!(slab.read(6, 1)[0], u8::MAX);
}

/// Layer 1 of one block goes to the page that layer 0 of the next had, as in the staging area.
fn a_layer_is_uploaded_after_earlier_readers_and_before_its_own(gpu: &mut Gpu, slab: &KvSlab) {
    let bytes = SHAPE.cell_bytes();
    let layer = |at: usize| ShardLayer::new(Some((SHAPE.into(), at * bytes)), vec![CellRun::new(at * bytes, at, 0..bytes)]);
    gpu.allow_layer_uploads(&[layer(0), layer(1)], slab, 2).unwrap();
    gpu.set_layer_blocks(&[LayerBlock::new(3, 0), LayerBlock::new(5, 1)], true).unwrap();
    let read = |gpu: &Gpu, layer: usize, first_page: &[i32; 1], dense: &mut Vec<u128>| {
        gpu.gather(layer, on(first_page), SHAPE.block_tokens, room(dense)).unwrap();
    };
    let [mut early, mut late] = [(); 2].map(|()| vec![0u128; bytes / 16]);
    gpu.upload_layer(0).unwrap();
    gpu.order_after_layer().unwrap();
    read(gpu, 0, &[1], &mut early);
    gpu.upload_layer(1).unwrap();
    // This waits for the uploads alone, so the reader has run only if they waited for it.
    gpu.set_layer_blocks(&[LayerBlock::new(4, 0)], true).unwrap();
    gpu.wait().unwrap();
    assert_eq!(early[0] as u8, filling(5, 0), "the next layer has overwritten a page that was still to be read");

    gpu.upload_layer(1).unwrap();
    gpu.order_after_layer().unwrap();
    read(gpu, 1, &[0], &mut late);
    gpu.wait().unwrap();
    assert_eq!(late[0] as u8, filling(4, 1), "a layer was read before its upload");

    assert!(gpu.set_layer_blocks(&[LayerBlock::new(HOST_SLOTS, 0)], true).is_err());
    assert!(gpu.set_layer_blocks(&[LayerBlock::new(0, DEVICE_SLOTS * LAYERS - 1)], true).is_err());
    gpu.set_layer_blocks(&[], false).unwrap();
}
