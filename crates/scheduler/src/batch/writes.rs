//! Waits for storage to write the blocks that an allocation would evict.
//!
//! A write takes about as long as the read that it makes possible, and far less than computing the blocks again. The node stops
//! guarding the blocks of a tier that is too slow or silent, or for which the pool has waited too long.

use millrace_types::ids::BlockHash;

use super::Batch;
use crate::tier::Demand;

impl Batch {
    /// From now on a cached block is not evicted before [`Self::set_unwritten`] allows it.
    pub(crate) fn guard_unwritten_blocks(&mut self) {
        self.pool.guard_new_blocks();
    }

    /// Says for each of these blocks whether storage has yet to write it, and gives out the blocks that this frees.
    /// Returns whether there were any.
    pub(crate) fn set_unwritten(&mut self, blocks: impl Iterator<Item = (BlockHash, bool)>) -> bool {
        let mut has_freed = false;
        for (hash, is_unwritten) in blocks {
            has_freed |= self.pool.set_unwritten(&hash, is_unwritten);
        }
        has_freed |= self.awaits_writes && !self.pool.has_guarded();
        if has_freed {
            self.awaits_writes = false;
            self.make_room();
        }
        has_freed
    }

    /// How urgently the pool needs its unwritten blocks written.
    pub(crate) fn write_demand(&self, unwritten_blocks: usize) -> Demand {
        // The reserve is as large as what is unwritten, so half of the idle blocks can always be taken at once.
        let reserve = unwritten_blocks.max(self.pool.guarded_blocks() as usize);
        if self.awaits_writes {
            Demand::Awaited
        } else if self.blocked.is_some() && !self.lacks_row || !self.pool.has_room(reserve, 0) {
            Demand::Soon
        } else {
            Demand::None
        }
    }

    /// A number for the sequence that waits for admission, if one does.
    pub(crate) fn blocked_serial(&self) -> Option<u64> {
        self.blocked.map(|(_, serial)| serial)
    }

    /// Whether so many blocks and windows can be given out now. If only writes are in the way, asks for those.
    pub(super) fn has_room_or_waits(&mut self, blocks: usize, windows: usize) -> bool {
        if self.pool.has_room(blocks, windows) {
            return true;
        }
        self.awaits_writes |= self.pool.has_room_after_writes(blocks, windows);
        false
    }

    /// Whether a sequence that cannot grow now should sit out instead of preempting one: a write or a staging hold is in its way.
    pub(super) fn gets_room_soon(&mut self, blocks: usize, windows: usize) -> bool {
        if self.has_room_or_waits(blocks, windows) {
            return false;
        }
        self.pool.has_room_after_writes(blocks, windows) || !self.staging.is_empty()
    }
}
