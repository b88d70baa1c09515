//! Cached blocks that storage has yet to write. Evicting one would lose it, so it does not count as free capacity.
//!
//! Eviction takes leaves first, so the blocks before an unwritten block cannot go either. Both kinds are *guarded*.

use millrace_types::ids::BlockHash;
use millrace_types::planted::{Bug, planted};

use super::{Cached, Pool};

impl Cached {
    pub(super) const fn is_guarded(&self) -> bool {
        self.is_unwritten || self.guarded_children > 0
    }
}

impl Pool {
    /// From now on a new block is unwritten until [`Self::set_unwritten`] says otherwise.
    pub(crate) fn guard_new_blocks(&mut self) {
        self.guards_new_blocks = !planted(Bug::UnwrittenEvicted);
    }

    /// Says whether storage has yet to write a block. Returns whether that made blocks evictable. Amortised O(1) along a chain.
    pub(crate) fn set_unwritten(&mut self, hash: &BlockHash, is_unwritten: bool) -> bool {
        let before = self.guarded();
        if let Some(&slot) = self.by_name.get(hash) {
            self.mark_unwritten(slot, is_unwritten && self.guards_new_blocks);
        }
        self.guarded() != before && !is_unwritten
    }

    /// The blocks that nobody uses and that wait for a write before they can be evicted.
    pub(crate) const fn guarded_blocks(&self) -> u32 {
        self.guarded_idle
    }

    /// Whether any idle block or window waits for a write.
    pub(crate) fn has_guarded(&self) -> bool {
        self.guarded() != (0, 0)
    }

    /// Whether a sequence or a hold uses a cached block.
    pub(crate) fn is_in_use(&self, hash: &BlockHash) -> bool {
        self.by_name.get(hash).is_some_and(|slot| self.entries[*slot as usize].refs > 0)
    }

    /// The leaf that is evicted next, with its last use.
    pub(super) fn first_written_leaf(&self) -> Option<(u64, u32)> {
        self.leaves.iter().copied().find(|(_, slot)| !self.block(*slot).is_unwritten)
    }

    pub(super) fn mark_unwritten(&mut self, slot: u32, is_unwritten: bool) {
        let block = self.block_mut(slot);
        if block.is_unwritten == is_unwritten {
            return;
        }
        let mut was_guarded = block.is_guarded();
        block.is_unwritten = is_unwritten;
        self.requeue_window(slot);
        let mut changed = slot;
        while self.block(changed).is_guarded() != was_guarded {
            let step = if is_unwritten { 1 } else { -1 };
            if !self.entries[changed as usize].busy() {
                self.guarded_idle = self.guarded_idle.strict_add_signed(step);
            }
            let Some(parent) = self.block(changed).parent else { return };
            let block = self.block_mut(parent);
            was_guarded = block.is_guarded();
            block.guarded_children = block.guarded_children.strict_add_signed(step);
            changed = parent;
        }
    }

    /// Asserts that the counts of guarded blocks are right.
    pub(super) fn check_unwritten(&self) {
        let mut idle = 0;
        for (slot, entry) in self.entries.iter().enumerate() {
            let Some(block) = entry.block else { continue };
            let guarded = self.children(slot as u32).filter(|child| self.block(*child).is_guarded());
            assert_eq!(guarded.count() as u32, block.guarded_children, "the guarded children of slot {slot}");
            idle += u32::from(block.is_guarded() && !entry.busy());
        }
        assert_eq!(idle, self.guarded_idle, "guarded blocks");
    }

    /// The idle blocks and the idle windows that are guarded.
    fn guarded(&self) -> (u32, usize) {
        (self.guarded_idle, self.guarded_windows())
    }
}

#[cfg(test)]
mod tests {
    use super::super::left::tests::{chain, compute};
    use super::*;

    #[test]
    fn an_unwritten_end_keeps_its_chain_and_a_newer_written_chain_goes_first() {
        let mut pool = Pool::new(20);
        pool.guard_new_blocks();
        let older = chain(&[], 1, 10);
        let newer = chain(&[], 2, 10);
        compute(&mut pool, &older);
        compute(&mut pool, &newer);
        assert!(!pool.has_room(1, 0) && pool.has_room_after_writes(20, 0));
        for hash in older[..9].iter().chain(&newer) {
            pool.set_unwritten(hash, false);
        }
        pool.check();
        assert!(pool.has_room(10, 0) && !pool.has_room(11, 0));
        compute(&mut pool, &chain(&[], 3, 10));
        assert_eq!([pool.prefix(&older), pool.prefix(&newer)], [10, 0]);
        assert!(pool.set_unwritten(&older[9], false));
        assert!(pool.has_room(10, 0) && !pool.has_room(11, 0));
    }
}
