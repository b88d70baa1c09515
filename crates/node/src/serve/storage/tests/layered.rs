//! Runs that are stored by layer, between a real pool and a real file system.

use std::os::unix::fs::FileExt;

use millrace_kernels::slab::KvSlab;
use millrace_scheduler::tier::run::Slice;
use millrace_scheduler::transfer::gate::Gate;
use millrace_types::ids::LinkNo;
use millrace_types::ids::SlotRef;
use millrace_types::transfer::Grid;

use super::*;
use crate::serve::pages::Pages;

const LAYERS: u16 = 4;
const BLOCKS: u32 = 6;
/// A drive can place the first, and the second needs a buffer.
const PAGE_SIZES: [usize; 2] = [8192, 4608];

/// The first [`BLOCKS`] slots have a chain, and loads go into the others.
struct Rig {
    tier: Tier,
    context: StreamContext,
    format: Format,
}

impl Rig {
    fn new(path: &Path, page_bytes: usize, stores_by_layer: bool) -> Self {
        let slab = KvSlab::new(page_bytes, LAYERS.into(), 2 * BLOCKS as usize).unwrap();
        for (slot, layer) in (0..BLOCKS as usize).flat_map(|slot| (0..LAYERS.into()).map(move |layer| (slot, layer))) {
            slab.write(slot, layer).iter_mut().enumerate().for_each(|(at, byte)| *byte = (at / 7 + 31 * slot + 5 * layer) as u8);
        }
        let context = StreamContext { gates: Default::default(), pages: Pages::new(slab), events: mpsc::channel(1).0 };
        let format = Format::new(Fingerprint([1; 32]), LAYERS, page_bytes);
        let mut config = config(Medium::Disk, path, format);
        config.stores_by_layer = stores_by_layer;
        config.copied_at_once_bytes_max = 0;
        config.open_files_max = 8;
        let tier = Tier::over(config, Arc::new(NodePool::new(context.clone(), None)), Arc::default());
        Self { tier, context, format }
    }

    fn written(path: &Path, page_bytes: usize, stores_by_layer: bool) -> Self {
        let rig = Self::new(path, page_bytes, stores_by_layer);
        rig.tier.open();
        rig.write(0..BLOCKS, None);
        rig
    }

    fn write(&self, blocks: Range<u32>, replaces: Option<Location>) {
        let run =
            RunWrite::new(key(1, blocks.start), blocks.clone().map(|at| (key(1, at).name, Slot(at))).collect(), RunPages::Bare, 0);
        let done = self.tier.run(Job::WriteRun(Arc::new(run.replacing(replaces))));
        assert!(matches!(done, Done::WrittenRun(Ok(stored)) if stored == blocks.len()), "{done:?}");
    }

    fn location(&self, index: u32) -> Location {
        Location { run: key(1, 0), index, record_bytes: self.format.bytes() as u64 }
    }

    /// Loads the blocks from the second on in two slices. Returns those that arrive whole, and checks their bytes.
    fn load(&self, is_direct: bool) -> Vec<u32> {
        let (gate, slab) = (AttemptId::default(), &self.context.pages.model);
        let hashes = Vec::from_iter((0..BLOCKS).map(|at| key(1, at).name));
        let table = Vec::from_iter((BLOCKS..2 * BLOCKS).map(|slot| SlotRef { slot: Slot(slot), generation: Generation(0) }));
        for at in &table {
            (0..LAYERS.into()).for_each(|layer| slab.write(at.slot.0 as usize, layer).fill(0));
        }
        let grid = Grid { layers: LAYERS, blocks: BLOCKS, cell_bytes: slab.cell_bytes() as u64 };
        self.context.open_gate(gate, LinkNo(0), Gate::new(grid, 1, Generation(0), table.clone(), hashes.clone()));

        let mut intact = Vec::from_iter(1..BLOCKS);
        for index in 0..2 {
            let mut first = RunRead::new(key(1, 1), self.location(1), gate, Generation(0));
            first.block = 1;
            first.slice = Slice::new(index, 2);
            let slots = table[1..].iter().filter(|_| is_direct).map(|at| at.slot).collect();
            let batch = BatchRead { first, hashes: hashes[1..].to_vec(), group: None, slots };
            let Done::ReadBatch(_, reads) = self.tier.run(Job::ReadBatch(Arc::new(batch))) else { panic!("a batch ends as one") };
            intact.retain(|block| reads[*block as usize - 1].is_intact());
        }
        self.tier.run(Job::CloseFiles(gate));

        let stands = self.context.gates.stands(gate).unwrap();
        assert_eq!(intact, Vec::from_iter((1..BLOCKS).filter(|block| (0..LAYERS).all(|layer| stands.has(layer, *block)))));
        for (block, layer) in intact.iter().flat_map(|block| (0..LAYERS.into()).map(move |layer| (*block as usize, layer))) {
            assert!(*slab.read(block, layer) == *slab.read(BLOCKS as usize + block, layer), "block {block}, layer {layer}");
        }
        intact
    }

    /// The file of the run, if it is stored by layer.
    fn layered_file(&self, path: &Path) -> Option<fs::File> {
        let model = path.join("disk-v1").join(BlockHash(self.format.layered_directory()).to_string());
        let tenant = fs::read_dir(model).ok()?.next()?.unwrap().path();
        Some(fs::File::options().read(true).write(true).open(fs::read_dir(tenant).unwrap().next()?.unwrap().path()).unwrap())
    }
}

#[test]
fn a_run_is_loaded_in_either_order_and_with_or_without_a_buffer() {
    for (page_bytes, is_layered) in PAGE_SIZES.into_iter().flat_map(|bytes| [(bytes, true), (bytes, false)]) {
        let folder = tempfile::tempdir().unwrap();
        drop(Rig::written(folder.path(), page_bytes, is_layered));

        let rig = Rig::new(folder.path(), page_bytes, true);
        assert_eq!(rig.tier.open().bytes(), u64::from(BLOCKS) * rig.format.bytes() as u64);
        assert_eq!(rig.layered_file(folder.path()).is_some(), is_layered);
        assert_eq!([rig.load(true), rig.load(false)], [[1, 2, 3, 4, 5]; 2]);
    }
}

#[test]
fn damage_costs_its_block_until_that_is_written_again() {
    for page_bytes in PAGE_SIZES {
        let folder = tempfile::tempdir().unwrap();
        let rig = Rig::written(folder.path(), page_bytes, true);
        let file = rig.layered_file(folder.path()).unwrap();
        let rest_bytes = rig.format.bytes() - usize::from(LAYERS) * page_bytes;
        // The second layer of block 2, and the tenant in the header of block 4.
        for offset in
            [(BLOCKS as usize + 2) * page_bytes + 9, BLOCKS as usize * usize::from(LAYERS) * page_bytes + 4 * rest_bytes + 56]
        {
            file.write_all_at(&[0xee; 4], offset as u64).unwrap();
        }
        assert_eq!([rig.load(true), rig.load(false)], [[1, 3, 5]; 2]);

        for block in [2, 4] {
            rig.write(block..block + 1, Some(rig.location(block)));
        }
        assert_eq!(rig.load(true), [1, 2, 3, 4, 5]);
    }
}

#[test]
fn a_deletion_keeps_the_blocks_before_it_and_a_cut_file_keeps_none() {
    let folder = tempfile::tempdir().unwrap();
    let rig = Rig::written(folder.path(), PAGE_SIZES[0], true);
    assert!(matches!(rig.tier.run(Job::Truncate(key(1, 3), rig.location(3))), Done::Removed(_, Ok(()))));
    assert!(rig.layered_file(folder.path()).is_none());
    assert_eq!(rig.load(true), [1, 2]);
    assert_eq!(rig.tier.open().bytes(), 3 * rig.format.bytes() as u64);

    rig.write(0..BLOCKS, None);
    let file = rig.layered_file(folder.path()).unwrap();
    file.set_len(file.metadata().unwrap().len() - 1).unwrap();
    assert_eq!(rig.load(true), [0; 0]);
    let opened = rig.tier.open();
    assert_eq!((opened.bytes(), opened.faults[0].kind()), (0, FaultKind::Cut));
}
