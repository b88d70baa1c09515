//! What storage tiers and prompt caching need of the pool: a block's chain, and an eviction order that spares retained blocks.

use alloc::vec::Vec;
use core::iter::successors;

use millrace_types::ids::{BlockHash, Slot};

use super::Pool;
use crate::tier::Key;

/// Set in a retained block's `used`, so that it sorts after all others.
pub(super) const RETAINED: u64 = 1 << 63;
/// Set in `used` at the end of a history of the working set. The blocks before it cannot be evicted while it is cached.
const PROTECTED: u64 = RETAINED | 1 << 62;
/// The bits of `used` that have the pool's clock.
pub(super) const CLOCK: u64 = !PROTECTED;
const CLASS_SHIFT: u32 = PROTECTED.trailing_zeros();

impl Pool {
    /// The number of cached blocks, and the checksum of their hashes.
    pub(crate) fn cached_digest(&self) -> (u64, u128) {
        (self.by_name.len() as u64, self.digest)
    }

    /// A cached block's key and slot.
    pub(crate) fn record(&self, name: &BlockHash) -> Option<(Key, Slot)> {
        let slot = *self.by_name.get(name)?;
        let block = self.entries[slot as usize].block?;
        let parent = block.parent.and_then(|parent| self.entries[parent as usize].block);
        Some((Key::new(block.owner, parent.map(|parent| parent.name), *name), Slot(slot)))
    }

    /// How many blocks come before a cached one in its chain.
    pub(crate) fn depth(&self, name: &BlockHash) -> Option<u32> {
        self.cached_in(*self.by_name.get(name)?).map(|(_, depth)| depth)
    }

    /// The block that is cached in a slot, and its depth.
    pub(crate) fn cached_in(&self, slot: u32) -> Option<(BlockHash, u32)> {
        self.entries[slot as usize].block.map(|block| (block.name, block.depth))
    }

    /// The chain that ends with a cached block.
    pub(crate) fn chain(&self, last: BlockHash) -> Vec<BlockHash> {
        let ancestors = successors(self.by_name.get(&last).copied(), |slot| self.block(*slot).parent).skip(1);
        let mut chain: Vec<BlockHash> = [last].into_iter().chain(ancestors.map(|slot| self.block(slot).name)).collect();
        chain.reverse();
        chain
    }

    /// The cached blocks after a block, along the newest branch.
    pub(crate) fn continuation(&self, last: &BlockHash) -> impl Iterator<Item = BlockHash> + use<'_> {
        successors(self.by_name.get(last).copied(), |slot| self.block(*slot).first_child).skip(1).map(|slot| self.block(slot).name)
    }

    /// The slot of a block that follows the one in `parent`. Along a history this needs no lookup in the hash table.
    pub(super) fn find_after(&self, parent: Option<u32>, name: &BlockHash) -> Option<u32> {
        let child = parent.and_then(|parent| self.block(parent).first_child).filter(|child| self.block(*child).name == *name);
        child.or_else(|| self.by_name.get(name).copied())
    }

    /// Whether a block is cached, unused and the last of its chain.
    pub(crate) fn is_idle_leaf(&self, name: &BlockHash) -> bool {
        self.by_name.get(name).map(|slot| &self.entries[*slot as usize]).is_some_and(|entry| entry.leaf() && !entry.busy())
    }

    /// Whether a block is cached, and its session has moved to another node.
    pub(crate) fn is_left(&self, name: &BlockHash) -> bool {
        self.by_name.get(name).is_some_and(|slot| self.block(*slot).is_left)
    }

    /// A retained block is evicted only when no other can be. It need not be cached yet.
    pub(crate) fn set_retained(&mut self, name: BlockHash, retained: bool) {
        _ = if retained { self.retained.insert(name) } else { self.retained.remove(&name) };
        self.restamp(name);
    }

    /// One more history of the working set ends with this block, which need not be cached yet.
    pub(crate) fn protect(&mut self, name: BlockHash) {
        *self.protected.entry(name).or_default() += 1;
        self.restamp(name);
    }

    /// Undoes one call of [`Self::protect`].
    pub(crate) fn unprotect(&mut self, name: BlockHash) {
        let Some(histories) = self.protected.get_mut(&name) else { return };
        *histories -= 1;
        if *histories == 0 {
            self.protected.remove(&name);
            self.restamp(name);
        }
    }

    fn restamp(&mut self, name: BlockHash) {
        let Some(&slot) = self.by_name.get(&name) else { return };
        self.block_mut(slot).eviction_class = self.eviction_class(&name);
        let entry = &self.entries[slot as usize];
        if entry.block.is_some_and(|block| !block.is_left) {
            self.reorder(slot, self.stamp(slot, entry.used & CLOCK));
        }
        self.requeue_window(slot);
    }

    /// A slot's place in the eviction order if it was last used at `clock`.
    pub(super) fn stamp(&self, slot: u32, clock: u64) -> u64 {
        clock | self.entries[slot as usize].block.as_ref().map_or(0, |block| u64::from(block.eviction_class) << CLASS_SHIFT)
    }

    /// The bits above the clock in a block's place in the eviction order.
    pub(super) fn eviction_class(&self, name: &BlockHash) -> u8 {
        let bits = if self.protected.contains_key(name) {
            PROTECTED
        } else if self.retained.contains(name) {
            RETAINED
        } else {
            0
        };
        (bits >> CLASS_SHIFT) as u8
    }

    /// The last block of each pinned chain, then of each retained one. A copy that its session has left is not kept. O(slots).
    pub(crate) fn kept_ends(&self) -> Vec<BlockHash> {
        let kept = || {
            self.entries
                .iter()
                .map(|entry| entry.block.filter(|block| block.pinned || !block.is_left && self.retained.contains(&block.name)))
        };
        let mut continued = alloc::vec![false; self.entries.len()];
        kept().flatten().filter_map(|block| block.parent).for_each(|parent| continued[parent as usize] = true);
        let mut ends: Vec<_> = kept().zip(continued).filter_map(|(block, continued)| block.filter(|_| !continued)).collect();
        ends.sort_by_key(|block| !block.pinned);
        ends.into_iter().map(|block| block.name).collect()
    }
}
