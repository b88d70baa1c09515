//! Reads that go from the drive straight into their slots. Nothing can stop such a read, so it holds its slots until it returns.
//!
//! If a part is given up while one is in flight, its load ends, because neither another source nor the engine may write there. A
//! sequence then begins anew in other slots, and reads through a buffer.

use alloc::vec::Vec;
use core::ops::Range;

use millrace_types::ids::AttemptId;
use millrace_types::planted::{Bug, planted};

use super::{Load, Purpose};
use crate::batch::Batch;
use crate::tier::run::BatchRead;

/// Such reads have at most one part in this many of the pool, which is what a drive that hangs can take away.
const POOL_PARTS: usize = 4;

#[derive(Debug)]
struct DirectRead {
    gate: AttemptId,
    blocks: Range<usize>,
    hold: AttemptId,
}

/// The reads in flight. A tier has few at a time.
#[derive(Debug, Default)]
pub(super) struct DirectReads(Vec<DirectRead>);

impl DirectReads {
    /// Whether a read of so many blocks of a load may go into their slots.
    pub fn allow(&self, batch: &Batch, load: &Load, blocks: usize) -> bool {
        // The owners of other loads use their slots again after a load that fell short.
        let can_do_without_slots = matches!(load.purpose, Purpose::Sequence | Purpose::Serve(_) | Purpose::Transfer);
        let in_flight = blocks + self.0.iter().map(|read| read.blocks.len()).sum::<usize>();
        let has_other_slots = in_flight <= batch.pool_stats().total as usize / POOL_PARTS && batch.pool().has_room(in_flight, 0);
        // The pages of a model with windows move between slots.
        can_do_without_slots && has_other_slots && !load.is_second && batch.pool().windows().is_none()
    }

    /// The hold begins with the read and not when its load is given up, because the scheduler frees a sequence that fails before
    /// the loader hears of it.
    pub fn begin(&mut self, batch: &mut Batch, load: &Load, (gate, hold): (AttemptId, AttemptId), blocks: Range<usize>) {
        batch.hold_slots(hold, load.chain.table[blocks.clone()].to_vec());
        if planted(Bug::ReadHoldEndsEarly) {
            batch.release(hold);
        }
        self.0.push(DirectRead { gate, blocks, hold });
    }

    pub fn end(&mut self, batch: &mut Batch, ended: &BatchRead) {
        let first = ended.first.block as usize;
        let is_ended = |read: &DirectRead| read.gate == ended.first.gate && read.blocks == (first..first + ended.slots.len());
        let at = self.0.iter().position(is_ended).expect("each result follows its read");
        batch.release(self.0.swap_remove(at).hold);
    }

    /// Whether a read through this gate may still write a block from `block` on.
    pub fn may_write_from(&self, gate: AttemptId, block: usize) -> bool {
        self.0.iter().any(|read| read.gate == gate && read.blocks.end > block)
    }
}
