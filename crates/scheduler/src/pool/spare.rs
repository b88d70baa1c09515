//! What the pool can give to background work: its free and left blocks, and those that it would evict before any that is wanted.

use millrace_types::ids::BlockHash;
use millrace_types::layout::Windows;

use super::Pool;
use super::left::LEFT;
use super::tiers::RETAINED;

/// What a sequence needs beyond its hit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Demand {
    pub blocks: usize,
    pub windows: usize,
    /// The last block that it will hold, which is then not evicted.
    pub last_hit: Option<BlockHash>,
}

impl Pool {
    /// Whether a demand can be met without evicting a retained block, or a branch that has a block for which
    /// `is_wanted` holds. It errs towards no. O(the blocks of the branches that would be evicted).
    pub(crate) fn has_spare_room(&self, demand: Demand, is_wanted: impl Fn(&BlockHash) -> bool) -> bool {
        let Demand { blocks, windows, last_hit } = demand;
        if !self.has_room(blocks, windows) {
            return false;
        }
        let block_pages = self.windows().map_or(0, Windows::full_pages);
        let window_pages = self.windows().map_or(0, Windows::window_pages);
        let needed = blocks.saturating_sub(self.left as usize);
        let mut lacking_blocks = needed.saturating_sub(self.free.len());
        let spare_pages = self.spare_pages() + self.left as usize * block_pages;
        let mut lacking_pages = (blocks * block_pages + windows * window_pages).saturating_sub(spare_pages);
        let mut leaves = self.leaves.range((LEFT + 1, 0)..).filter(|(_, slot)| !self.block(*slot).is_unwritten).peekable();
        while lacking_blocks > 0 || lacking_pages > 0 {
            let Some(&(_, leaf)) = leaves.next() else { return false };
            let next_use = leaves.peek().map_or(u64::MAX, |(used, _)| *used);
            let branch = || self.own_branch(leaf).take_while(|slot| Some(self.block(*slot).name) != last_hit);
            let is_kept = |slot: u32| self.entries[slot as usize].used & RETAINED != 0;
            if is_kept(leaf) || branch().any(|slot| is_wanted(&self.block(slot).name)) {
                return false;
            }
            let goes_next =
                |slot: &u32| !is_kept(*slot) && !self.block(*slot).is_unwritten && self.entries[*slot as usize].used <= next_use;
            for slot in branch().take_while(goes_next) {
                let has_window = self.has_valuable_window(&self.block(slot).name);
                lacking_blocks = lacking_blocks.saturating_sub(1);
                lacking_pages = lacking_pages.saturating_sub(block_pages + usize::from(has_window) * window_pages);
            }
        }
        true
    }

    /// A leaf, and the idle blocks before it that lead to no other.
    fn own_branch(&self, leaf: u32) -> impl Iterator<Item = u32> {
        let is_own = |parent: &u32| self.block(*parent).children == 1 && !self.entries[*parent as usize].busy();
        core::iter::successors(Some(leaf), move |slot| self.block(*slot).parent.filter(is_own))
    }
}

#[cfg(test)]
mod tests {
    use super::super::left::tests::{chain, compute};
    use super::*;

    #[test]
    fn spare_room_ends_at_the_first_wanted_or_retained_history_in_eviction_order() {
        let mut pool = Pool::new(32);
        let histories = [chain(&[], 1, 10), chain(&[], 2, 10), chain(&[], 3, 10)];
        for history in &histories {
            compute(&mut pool, history);
        }
        let spare = |pool: &Pool, wanted: BlockHash| {
            millrace_types::search::largest(32, |blocks| {
                pool.has_spare_room(Demand { blocks, windows: 0, last_hit: None }, |hash| *hash == wanted)
            })
        };
        assert_eq!(histories.each_ref().map(|history| spare(&pool, history[5])), [2, 12, 22]);
        for hash in &histories[0] {
            pool.set_retained(*hash, true);
        }
        assert_eq!(spare(&pool, BlockHash([9; 16])), 22);
    }
}
