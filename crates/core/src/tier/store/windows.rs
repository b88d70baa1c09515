//! Which records of a model with sliding windows have their window pages.
//!
//! A hit needs the windows before its end only, so a record has them only if the pool counts them as valuable: they end a prefix
//! that later prompts are likely to share. Other records are *bare*. One is written again when its window becomes valuable.

use alloc::vec::Vec;

use super::{QUEUE_MAX, Store};
use crate::ids::{BlockHash, Time};
use crate::pool::Pool;
use crate::tier::run::Slice;
use crate::tier::{Key, Read};

impl Store {
    /// Queues a block of the pool whose window has become valuable.
    pub fn offer_window(&mut self, name: BlockHash) {
        // A block that still waits takes its window with it.
        let is_covered = self.is_down() || self.has_window(&name) || self.backlog.has(&name);
        let queue = if self.groups.blocks > 0 { &mut self.groups.windows } else { &mut self.queue };
        if self.bare_bytes.is_some() && !is_covered && queue.len() < QUEUE_MAX {
            queue.push_back(name);
        }
    }

    /// Deletes the window records of blocks whose windows are no longer valuable.
    pub fn drop_windows(&mut self, now: Time, keys: &[Key]) {
        let has_runs = self.has_runs();
        let is_stored = |key: &&Key| has_runs && self.index.remove_window(&key.name) || self.groups.own_windows.remove(&key.name);
        let stored = Vec::from_iter(keys.iter().filter(is_stored).copied());
        if !self.is_down() {
            self.delete_windows(now, &stored);
        }
    }

    pub(super) fn bare_record_bytes(&self) -> u64 {
        self.bare_bytes.unwrap_or(self.record_bytes)
    }

    /// Whether a disk has this record, and it is not known to be bare.
    pub fn has_window(&self, name: &BlockHash) -> bool {
        self.index.locate(name).is_some_and(|(location, has_window)| has_window || Some(location.record_bytes) != self.bare_bytes)
    }

    /// The size of a cached block's record, if it were written now.
    pub(super) fn bytes_to_write(&self, pool: &Pool, name: &BlockHash) -> u64 {
        let is_whole = pool.has_valuable_window(name) || self.groups.has_states && pool.has_window(name);
        self.bare_bytes.filter(|_| !is_whole).unwrap_or(self.record_bytes)
    }

    /// Whether a disk has all that would be written of a block.
    pub(super) fn is_current(&self, pool: &Pool, name: &BlockHash) -> bool {
        !self.index.is_damaged(name) && (self.has_window(name) || self.index.has(name) && !pool.has_valuable_window(name))
    }

    pub(super) fn bytes_read(&self, read: &Read) -> u64 {
        if let Read::Part(Slice { index, of }) = *read {
            let start = |index: u8| self.record_bytes * u64::from(index) / u64::from(of);
            return start(index + 1) - start(index);
        }
        self.bare_bytes.filter(|_| *read != Read::Hit).unwrap_or(self.record_bytes)
    }
}
