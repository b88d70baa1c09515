//! Reads one slice of several blocks of a run in one job, so that a load costs the event loop little and the drive gets large reads.

use alloc::sync::Arc;
use alloc::vec::Vec;

use super::{BlockRead, Kind, Store, shared};
use crate::ids::{Slot, Time};
use crate::tier::Job;
use crate::tier::run::BatchRead;

impl Store {
    /// How many blocks one job should read, from that of `first` on and at most `blocks_max`.
    pub fn batch_blocks(&self, now: Time, first: &BlockRead<'_>, blocks_max: usize) -> usize {
        if !self.base.sizes.has_runs() {
            return 1;
        }
        let blocks_max = blocks_max.min(self.base.batch_blocks(now, first.slice));
        let Kind::Disk(disk) = &self.kind else {
            let run_blocks = self.base.sizes.run_blocks;
            return blocks_max.min(run_blocks - first.block % run_blocks);
        };

        // A run is part of one chain, so it has all blocks between two that it has.
        let run_of = |block: usize| disk.index.locate_in(first.chain, block).map(|(location, _)| location.run);
        let Some(run) = run_of(first.block) else { return 1 };
        1 + crate::pool::largest(blocks_max - 1, |more| run_of(first.block + more) == Some(run))
    }

    /// Begins the read of as many blocks as [`Self::batch_blocks`] has just allowed. See [`BatchRead::slots`].
    pub fn read_batch(&mut self, now: Time, first: BlockRead<'_>, blocks: usize, slots: Vec<Slot>) {
        assert!(
            blocks > 1 && (slots.is_empty() || slots.len() == blocks),
            "a batch has several blocks, and a slot for each or none"
        );
        let (location, group) = match &self.kind {
            Kind::Disk(disk) => (disk.index.locate_in(first.chain, first.block).expect("the batch is in a run").0, None),
            Kind::Shared(_) => {
                let (location, group) = shared::locate(&self.base, &first);
                (location, Some(group))
            }
        };
        let hashes = first.chain[first.block..][..blocks].to_vec();
        let batch = BatchRead { first: first.in_run(location, false), hashes, group, slots };

        if let Some(upkeep) = &mut self.upkeep {
            upkeep.begin_read(first.gate);
        }
        self.base.jobs.batches += 1;
        self.base.begin_read(now, Job::ReadBatch(Arc::new(batch)));
    }

    pub(super) fn end_batch(&mut self, batch: &BatchRead) {
        self.base.jobs.batches -= 1;
        if let Some(upkeep) = &mut self.upkeep {
            upkeep.end_read(batch.first.gate);
        }
    }
}
