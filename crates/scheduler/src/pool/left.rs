//! Copies that their session has left for another node. They are evicted before every other block, unless a request uses them again.

use alloc::vec::Vec;
use core::iter::successors;

use millrace_types::ids::BlockHash;

use super::{Cached, Pool};

/// The place of a left block in the eviction order. The pool's clock is never this low at a use.
pub(super) const LEFT: u64 = 0;
/// A history's own block has its next block and the end of an answer after it. A block with more children is shared.
const OWN_CHILDREN_MAX: u32 = 2;

impl Pool {
    /// Marks the history that ends with `last` as left, with the answers that branch off it. The first `shared_blocks` blocks stay as
    /// they are, and so does every block that leads to one that is in use or for which `is_wanted` holds. O(blocks of the history).
    pub(crate) fn leave(&mut self, last: &BlockHash, shared_blocks: u32, is_wanted: impl Fn(&BlockHash) -> bool) {
        let mut next = self.by_name.get(last).copied();
        let mut marked_child = None;
        while let Some(slot) = next {
            let block = *self.block(slot);
            if block.depth < shared_blocks || block.children > OWN_CHILDREN_MAX {
                return;
            }
            let branch = self.branch(slot, marked_child);
            if branch.iter().any(|slot| self.entries[*slot as usize].busy() || is_wanted(&self.block(*slot).name)) {
                return;
            }
            for slot in branch {
                self.mark_left(slot);
            }
            marked_child = Some(slot);
            next = block.parent;
        }
    }

    /// Marks the cached part of a chain as just used, for a request that may have to wait before it takes the blocks.
    pub(crate) fn touch(&mut self, chain: &[BlockHash]) {
        self.clock += 1;
        let mut parent = None;
        for name in chain {
            let Some(slot) = self.find_after(parent, name) else { return };
            parent = Some(slot);
            self.unmark_left(slot);
            self.reorder(slot, self.stamp(slot, self.clock));
        }
    }

    /// The blocks that can be given out before a block is evicted that is not left.
    pub(crate) fn spare_blocks(&self) -> u32 {
        self.free_history_blocks() + self.left
    }

    /// The pool's clock, and its value at the last use of the block that is evicted after the left ones.
    pub(crate) fn clock_and_oldest_use(&self) -> (u64, Option<u64>) {
        let oldest = self.leaves.range((LEFT + 1, 0)..).next();
        (self.clock, oldest.map(|(used, _)| used & super::tiers::CLOCK))
    }

    /// A block is no longer left, because it is used or evicted.
    pub(super) fn unmark_left(&mut self, slot: u32) {
        if core::mem::take(&mut self.block_mut(slot).is_left) {
            self.left -= 1;
        }
    }

    /// Gives a block another place in the eviction order.
    pub(super) fn reorder(&mut self, slot: u32, used: u64) {
        let before = core::mem::replace(&mut self.entries[slot as usize].used, used);
        if self.entries[slot as usize].leaf() && self.leaves.remove(&(before, slot)) {
            self.leaves.insert((used, slot));
        }
    }

    /// Adds a block to the children of its parent.
    pub(super) fn link(&mut self, parent: u32, slot: u32) {
        let sibling = self.block_mut(parent).first_child.replace(slot);
        self.block_mut(slot).next_sibling = sibling;
        if let Some(sibling) = sibling {
            self.block_mut(sibling).previous_sibling = Some(slot);
        }
    }

    /// Removes an evicted block from the children of its parent.
    pub(super) fn unlink(&mut self, parent: u32, block: &Cached) {
        match block.previous_sibling {
            Some(previous) => self.block_mut(previous).next_sibling = block.next_sibling,
            None => self.block_mut(parent).first_child = block.next_sibling,
        }
        if let Some(next) = block.next_sibling {
            self.block_mut(next).previous_sibling = block.previous_sibling;
        }
    }

    /// Asserts that the lists of children and the count of left blocks are right.
    pub(super) fn check_left(&self) {
        let mut left = 0;
        for (slot, entry) in self.entries.iter().enumerate() {
            let Some(block) = entry.block else { continue };
            let own_children = self.children(slot as u32).filter(|child| self.block(*child).parent == Some(slot as u32));
            assert_eq!(own_children.count() as u32, block.children, "the list of the children of slot {slot}");
            assert!(!block.is_left || !entry.busy() && entry.used == LEFT, "slot {slot} is left and not first to be evicted");
            left += u32::from(block.is_left);
        }
        assert_eq!(left, self.left, "left blocks");
    }

    fn mark_left(&mut self, slot: u32) {
        if !core::mem::replace(&mut self.block_mut(slot).is_left, true) {
            self.left += 1;
        }
        self.reorder(slot, LEFT);
    }

    /// A block and all that continue it, apart from its child `skipped` and what continues that.
    pub(super) fn branch(&self, root: u32, skipped: Option<u32>) -> Vec<u32> {
        let mut slots = alloc::vec![root];
        let mut visited = 0;
        while let Some(&slot) = slots.get(visited) {
            slots.extend(self.children(slot).filter(|child| Some(*child) != skipped));
            visited += 1;
        }
        slots
    }

    pub(super) fn children(&self, slot: u32) -> impl Iterator<Item = u32> {
        successors(self.block(slot).first_child, |child| self.block(*child).next_sibling)
    }

    pub(super) fn block(&self, slot: u32) -> &Cached {
        self.entries[slot as usize].block.as_ref().expect("the slot holds a cached block")
    }

    pub(super) fn block_mut(&mut self, slot: u32) -> &mut Cached {
        self.entries[slot as usize].block.as_mut().expect("the slot holds a cached block")
    }
}

#[cfg(test)]
pub(super) mod tests {
    use millrace_types::identity::Owner;

    use super::*;

    /// A chain that has the blocks of `before`, and then `count` blocks of its own.
    pub fn chain(before: &[BlockHash], label: u8, count: u8) -> Vec<BlockHash> {
        let own = (0..count).map(|at| BlockHash((u128::from(label) << 8 | u128::from(at)).to_le_bytes()));
        before.iter().copied().chain(own).collect()
    }

    pub fn compute(pool: &mut Pool, chain: &[BlockHash]) {
        let mut table = pool.acquire(chain);
        for at in table.len()..chain.len() {
            let slot = pool.alloc(1).unwrap()[0];
            pool.publish(slot, at.checked_sub(1).map(|before| chain[before]), chain[at], Owner(1));
            table.push(slot);
        }
        for slot in table.into_iter().rev() {
            pool.release(slot);
        }
        pool.check();
    }

    #[test]
    fn a_left_copy_and_its_answers_are_evicted_before_an_older_history() {
        let mut pool = Pool::new(24);
        let system = chain(&[], 0, 2);
        let older = chain(&[], 1, 10);
        let left = chain(&system, 2, 8);
        for history in [&older, &chain(&left[..6], 3, 2), &chain(&left, 4, 2)] {
            compute(&mut pool, history);
        }
        pool.set_retained(left[9], true);
        pool.leave(&left[9], 2, |_| false);
        pool.set_retained(left[8], true);
        pool.check();
        assert_eq!(pool.spare_blocks(), 12);
        compute(&mut pool, &chain(&[], 5, 12));
        assert_eq!([pool.prefix(&older), pool.prefix(&left)], [10, 2]);
        assert_eq!(pool.spare_blocks(), 0);
    }

    #[test]
    fn the_blocks_before_a_branch_that_is_wanted_or_in_use_are_not_left() {
        for is_in_use in [false, true] {
            let mut pool = Pool::new(12);
            let parent = chain(&[], 1, 10);
            let fork = chain(&parent[..6], 2, 2);
            compute(&mut pool, &parent);
            compute(&mut pool, &fork);
            if is_in_use {
                pool.acquire(&fork);
            }
            pool.leave(&parent[9], 0, |name| !is_in_use && *name == fork[7]);
            pool.check();
            assert_eq!(pool.spare_blocks(), 4);
        }
    }

    #[test]
    fn a_drain_offers_each_retained_prefix_once_but_no_left_copy() {
        let mut pool = Pool::new(40);
        let [history, marked, left, plain] = [1, 2, 3, 4].map(|label| chain(&[], label, 10));
        for each in [&history, &marked, &left, &plain] {
            compute(&mut pool, each);
        }
        for name in history[..4].iter().chain(&marked).chain(&left) {
            pool.set_retained(*name, true);
        }
        pool.leave(&left[9], 0, |_| false);
        let ends = pool.kept_ends();
        assert!(ends.len() == 2 && ends.contains(&history[3]) && ends.contains(&marked[9]), "{ends:?}");
    }

    #[test]
    fn a_left_copy_that_is_touched_is_evicted_last() {
        let mut pool = Pool::new(20);
        let returning = chain(&[], 1, 10);
        let other = chain(&[], 2, 10);
        compute(&mut pool, &returning);
        compute(&mut pool, &other);
        pool.leave(&returning[9], 0, |_| false);
        pool.touch(&returning);
        compute(&mut pool, &chain(&[], 3, 10));
        assert_eq!([pool.prefix(&returning), pool.prefix(&other)], [10, 0]);
    }
}
