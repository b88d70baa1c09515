//! The blocks that a tier has yet to write: those in the backlog, those that are due, and those whose write is in flight.
//!
//! It notes each block that comes or goes, so that the node can tell the pool which blocks to keep.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;

use millrace_types::ids::{BlockHash, Time};
use millrace_types::message::Evict;

use super::backlog::Backlog;
use crate::pool::Pool;
use crate::tier::Key;

/// The length of a queue. A further block is dropped.
const QUEUE_MAX: usize = 1 << 18;

#[derive(Debug, Default)]
pub(super) struct Pending {
    pub backlog: Backlog,
    /// The blocks that are due.
    queue: VecDeque<BlockHash>,
    /// The windows that are due on shared storage.
    windows: VecDeque<BlockHash>,
    /// How often each block is in a queue or in a write.
    counts: BTreeMap<BlockHash, u32>,
    changed: Vec<BlockHash>,
}

impl Pending {
    pub fn has(&self, hash: &BlockHash) -> bool {
        self.backlog.has(hash) || self.is_due(hash)
    }

    /// Whether a block is in a queue or in a write.
    pub fn is_due(&self, hash: &BlockHash) -> bool {
        self.counts.contains_key(hash)
    }

    /// The blocks whose write has not begun.
    pub fn waiting_blocks(&self) -> usize {
        self.backlog.len() + self.queue.len()
    }

    /// Whether a block or a window is due.
    pub fn has_queued(&self) -> bool {
        !self.queue.is_empty() || !self.windows.is_empty()
    }

    /// Whether no write has yet to begin.
    pub fn is_empty(&self) -> bool {
        self.backlog.len() == 0 && !self.has_queued()
    }

    /// Adds a block to the backlog, or notes that it was used.
    pub fn delay(&mut self, now: Time, key: Key) {
        self.backlog.offer(now, key);
        self.changed.push(key.name);
    }

    /// Moves a segment of the backlog into the queue.
    pub fn make_due(&mut self, segment: u64) {
        for hash in self.backlog.take(segment) {
            self.hold(hash);
            self.queue.push_back(hash);
        }
    }

    /// See [`Backlog::excuse`].
    pub fn excuse(&mut self, last: &BlockHash, blocks: usize) {
        self.changed.extend(self.backlog.excuse(last, blocks));
    }

    /// Forgets the blocks in the backlog that an operator has evicted.
    pub fn forget(&mut self, what: &Evict) {
        match what {
            Evict::All => self.changed.extend(self.backlog.forget(None)),
            Evict::Owner(owner) => self.changed.extend(self.backlog.forget(Some(*owner))),
            // The pool drops those, and what it lacks is not written.
            Evict::Prompt(_) => {}
        }
    }

    /// Moves the whole backlog into the queue, oldest first.
    pub fn make_all_due(&mut self) {
        while let Some(segment) = self.backlog.oldest() {
            self.make_due(segment);
        }
    }

    /// Keeps a queue that nothing empties within twice the pool's size. Returns the number of blocks that it drops. Amortized O(1).
    pub fn drop_evicted(&mut self, pool: &Pool) -> usize {
        let queued = self.queue.len();
        if queued <= 2 * pool.stats().total as usize {
            return 0;
        }
        let mut kept = BTreeSet::new();
        for hash in core::mem::take(&mut self.queue) {
            if pool.record(&hash).is_some() && kept.insert(hash) {
                self.queue.push_back(hash);
            } else {
                self.release(hash);
            }
        }
        queued - self.queue.len()
    }

    /// False if the queue is full.
    pub fn push_back(&mut self, hash: BlockHash) -> bool {
        let fits = self.queue.len() < QUEUE_MAX;
        if fits {
            self.hold(hash);
            self.queue.push_back(hash);
        }
        fits
    }

    pub fn push_front(&mut self, hash: BlockHash) {
        self.hold(hash);
        self.queue.push_front(hash);
    }

    pub fn push_window(&mut self, hash: BlockHash) {
        if self.windows.len() < QUEUE_MAX {
            self.hold(hash);
            self.windows.push_back(hash);
        }
    }

    pub fn front(&self) -> Option<&BlockHash> {
        self.queue.front()
    }

    pub fn pop(&mut self) -> Option<BlockHash> {
        let hash = self.queue.pop_front()?;
        self.release(hash);
        Some(hash)
    }

    pub fn pop_window(&mut self) -> Option<BlockHash> {
        let hash = self.windows.pop_front()?;
        self.release(hash);
        Some(hash)
    }

    /// A block has entered a queue or a write.
    pub fn hold(&mut self, hash: BlockHash) {
        *self.counts.entry(hash).or_default() += 1;
        self.changed.push(hash);
    }

    /// A block has left a queue or a write.
    pub fn release(&mut self, hash: BlockHash) {
        let count = self.counts.get_mut(&hash).expect("a block is released once for each hold");
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&hash);
            self.changed.push(hash);
        }
    }

    /// Counts every block as changed. O(blocks).
    pub fn change_all(&mut self) {
        self.changed.extend(self.backlog.blocks().chain(self.counts.keys()));
    }

    pub fn take_changed(&mut self) -> Vec<BlockHash> {
        core::mem::take(&mut self.changed)
    }
}
