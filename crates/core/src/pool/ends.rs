//! When a valuable window stops being so. A session's next turn supersedes the windows at the ends of its earlier turns, but not
//! those at a branch point, at a cache breakpoint or on the grid (`docs/design/kv-cache.md`).

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::Pool;
use crate::ids::{BlockHash, SlotRef, Time};
use crate::tier::Key;

/// By the slot of a window.
#[derive(Debug, Default)]
pub(super) struct Ends {
    /// Until when no later turn supersedes it.
    kept: BTreeMap<u32, Time>,
    /// For the last full block of a prompt: that of its answer, which the next turn may not repeat.
    answers: BTreeMap<u32, BlockHash>,
    /// Until storage hears of them.
    superseded: Vec<BlockHash>,
}

impl Ends {
    pub(super) fn forget(&mut self, slot: u32) {
        self.kept.remove(&slot);
        self.answers.remove(&slot);
    }
}

impl Pool {
    /// No turn supersedes a block's valuable window before `until`.
    pub(crate) fn keep_window(&mut self, name: &BlockHash, until: Time) {
        if let Some((pages, slot)) =
            self.pages.as_mut().zip(self.by_name.get(name)).filter(|(pages, slot)| pages.is_valuable(**slot))
        {
            pages.ends.kept.entry(*slot).and_modify(|own| *own = until.max(*own)).or_insert(until);
        }
    }

    /// A prompt that ends with the block `prompt` has an answer that ends with `answer`. False if it has another one too.
    pub(crate) fn note_answer(&mut self, prompt: &BlockHash, answer: BlockHash) -> bool {
        let found = self.pages.as_mut().zip(self.by_name.get(prompt)).filter(|(pages, slot)| pages.is_valuable(**slot));
        found.and_then(|(pages, slot)| pages.ends.answers.insert(*slot, answer)).is_none_or(|other| other == answer)
    }

    /// A turn has ended whose chain is `names`. The first blocks of its `table` no longer end the session.
    pub(crate) fn supersede(&mut self, now: Time, names: &[BlockHash], table: &[SlotRef]) {
        for (at, name) in table.iter().zip(names) {
            let own = self.entries[at.slot.0 as usize].block.map(|_| at.slot.0);
            let Some(slot) = own.or_else(|| self.by_name.get(name).copied()) else { return };
            let Some(pages) = self.pages.as_mut().filter(|pages| pages.is_valuable(slot)) else { continue };
            let is_branch = pages.ends.kept.get(&slot) == Some(&Time(u64::MAX));
            let answer = pages.ends.answers.remove(&slot).filter(|_| !is_branch);
            self.devalue(now, slot);
            let mut next = answer.and_then(|answer| self.by_name.get(&answer).copied());
            while let Some(slot) = next
                && let Some(block) = self.entries[slot as usize].block
                && names.get(block.depth as usize) != Some(&block.name)
            {
                self.devalue(now, slot);
                next = block.parent;
            }
        }
    }

    /// The blocks whose windows have lost their value since the last call.
    pub(crate) fn take_superseded(&mut self) -> Vec<Key> {
        let names = self.pages.as_mut().map(|pages| core::mem::take(&mut pages.ends.superseded)).unwrap_or_default();
        names.iter().filter(|name| !self.has_valuable_window(name)).filter_map(|name| Some(self.record(name)?.0)).collect()
    }

    fn devalue(&mut self, now: Time, slot: u32) {
        let Some(block) = self.entries[slot as usize].block else { return };
        let is_on_grid = self.windows().is_some_and(|windows| windows.is_on_grid(block.depth as usize));
        let Some(pages) = self.pages.as_mut().filter(|_| !is_on_grid && !block.pinned) else { return };
        if pages.ends.kept.get(&slot).is_none_or(|until| *until <= now) && pages.devalue(slot) {
            // A node without storage never asks.
            if pages.ends.superseded.len() < self.entries.len() {
                pages.ends.superseded.push(block.name);
            }
            self.requeue_window(slot);
        }
    }
}
