//! Reads one slice of several blocks of a run in one job, so that a load costs the event loop little and the drive gets large reads.

use alloc::sync::Arc;
use alloc::vec::Vec;

use millrace_types::ids::{Slot, Time};

use super::{BlockRead, Kind, Store};
use crate::tier::run::{BatchRead, Location, RunRead};
use crate::tier::shared::Group;
use crate::tier::{Job, Key};

impl Store {
    /// How many blocks one job should read, from that of `first` on and at most `blocks_max`. `None` if a disk has deleted that block.
    pub fn batch_blocks(&self, now: Time, first: &BlockRead<'_>, blocks_max: usize) -> Option<usize> {
        let blocks_max = blocks_max.min(self.base.batch_blocks(now, first.slice));
        let Kind::Disk(disk) = &self.kind else {
            let run_blocks = self.base.sizes.run_blocks;
            return Some(blocks_max.min(run_blocks - first.block % run_blocks));
        };

        // A run is part of one chain, so it has all blocks between two that it has.
        let run_of = |block: usize| disk.index.locate_in(first.chain, block).map(|(location, _)| location.run);
        let run = run_of(first.block)?;
        Some(1 + millrace_types::search::largest(blocks_max - 1, |more| run_of(first.block + more) == Some(run)))
    }

    /// Begins the read of as many blocks as [`Self::batch_blocks`] has just allowed. See [`BatchRead::slots`].
    pub fn read_batch(&mut self, now: Time, first: BlockRead<'_>, blocks: usize, slots: Vec<Slot>) {
        let BlockRead { owner, chain, block, gate, generation, needs_window, slice } = first;
        assert!(blocks > 0, "a batch has a block");
        assert!(slots.is_empty() || slots.len() == blocks, "a batch has a slot for each block, or none");

        let sizes = &self.base.sizes;
        let (location, group, may_have_window) = match &self.kind {
            Kind::Disk(disk) => {
                let (location, has_window_record) = disk.index.locate_in(chain, block).expect("the batch is in a run");
                (location, None, has_window_record)
            }
            // Without an index, only the driver can tell which file has the block, and whether it has a window record.
            Kind::Shared(_) => {
                let group = Group::of(owner, chain, block, sizes.run_blocks);
                let location = Location { run: group.first, index: (block % sizes.run_blocks) as u32, record_bytes: sizes.bare() };
                (location, Some(group), sizes.bare_bytes.is_some())
            }
        };
        let window = needs_window && may_have_window;
        assert!(!window || blocks == 1, "a block that needs its window is read alone");

        let first = RunRead { key: Key::of(owner, chain, block), location, window, gate, generation, block: block as u32, slice };
        let batch = BatchRead { first, hashes: chain[block..][..blocks].to_vec(), group, slots };
        self.upkeep.begin_read(gate);
        self.base.jobs.long_reads += u32::from(blocks > 1);
        self.base.begin_read(now, Job::ReadBatch(Arc::new(batch)));
    }

    pub(super) fn end_batch(&mut self, batch: &BatchRead) {
        self.base.jobs.long_reads -= u32::from(batch.hashes.len() > 1);
        self.upkeep.end_read(batch.first.gate);
    }
}
