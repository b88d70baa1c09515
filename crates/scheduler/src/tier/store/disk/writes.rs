//! The writes of a disk: new runs, window records and repairs, and what their results mean for the index.

use alloc::string::String;
use alloc::vec::Vec;
use core::iter::successors;

use millrace_types::ids::{BlockHash, Slot, Time};
use millrace_types::message::LossReason;

use super::Disk;
use crate::pool::Pool;
use crate::tier::Key;
use crate::tier::index::{Loss, Repair};
use crate::tier::run::{RunPages, RunWrite};
use crate::tier::store::Conditions;
use crate::tier::store::base::Base;
use crate::tier::store::jobs::Write;
use crate::tier::store::remember;

/// A cached block that is due.
#[derive(Clone, Copy)]
struct Due<'a> {
    now: Time,
    pool: &'a Pool,
    key: Key,
    slot: Slot,
}

impl Disk {
    pub fn may_write(&self, base: &Base) -> bool {
        base.may_write() && !self.index.is_busy() && !self.opening.is_listing()
    }

    pub(super) fn write_some(&mut self, base: &mut Base, conditions: &Conditions) {
        let mut copied_bytes = 0;
        while base.may_copy(copied_bytes) && self.may_write(base) {
            let Some(hash) = base.next_to_write(conditions) else { break };
            if self.is_current(base, conditions.pool, &hash) {
                continue;
            }
            match conditions.pool.record(&hash) {
                Some((key, slot)) => {
                    copied_bytes += self.write(base, Due { now: conditions.now, pool: conditions.pool, key, slot })
                }
                None => base.load.dropped_blocks += 1,
            }
        }
    }

    /// Whether the disk has all that would be written of a block.
    fn is_current(&self, base: &Base, pool: &Pool, hash: &BlockHash) -> bool {
        let is_stored = self.has_window(base, hash) || self.index.has(hash) && !pool.has_valuable_window(hash);
        is_stored && !self.index.is_damaged(hash)
    }

    /// Returns the bytes of the write that it begins.
    fn write(&mut self, base: &mut Base, due: Due) -> u64 {
        let hash = due.key.name;
        if due.key.parent.is_some() && due.key.parent == self.refused {
            self.refuse(base, hash);
            return 0;
        }
        if due.key.parent.is_some_and(|parent| !self.index.has(&parent)) {
            // The pool has the whole chain. What the disk lacks of it goes first.
            let lacking_parent = |hash: &BlockHash| due.pool.record(hash)?.0.parent.filter(|parent| !self.index.has(parent));
            for lacking in successors(Some(hash), lacking_parent) {
                base.pending.push_front(lacking);
            }
            return 0;
        }
        if self.index.is_damaged(&hash) {
            self.write_repair(base, due)
        } else if self.index.has(&hash) {
            self.write_window(base, due)
        } else {
            self.write_run(base, due)
        }
    }

    fn write_window(&mut self, base: &mut Base, Due { now, key, slot, .. }: Due) -> u64 {
        let keep_us = base.retention.left_us(now, &key.name);
        let is_admitted = self.index.admit_window(key, keep_us > 0);
        self.delete_removed(base, now);
        if !is_admitted {
            return 0;
        }
        remember(&mut self.own_windows, key.name);
        let bytes = base.sizes.window_bytes;
        base.write_run(now, RunWrite::new(key, alloc::vec![(key.name, slot)], RunPages::Window, keep_us), bytes, false);
        bytes
    }

    /// Writes a block and the queued ones that continue it.
    fn write_run(&mut self, base: &mut Base, due: Due) -> u64 {
        let mut blocks = Vec::new();
        let mut next = Some((due.key, due.slot));
        while let Some((key, slot)) = next {
            let is_retained = base.retention.left_us(due.now, &key.name) > 0;
            if !self.index.admit(key, base.sizes.bare(), is_retained, !blocks.is_empty()) {
                self.refuse(base, key.name);
                break;
            }
            blocks.push((key.name, slot));
            if blocks.len() == base.sizes.run_blocks || self.index.is_busy() {
                break;
            }
            let queued = base.pending.front().and_then(|hash| due.pool.record(hash));
            next = queued.filter(|(child, _)| child.parent == Some(key.name));
            if next.is_some() {
                base.pending.pop();
            }
        }
        self.delete_removed(base, due.now);
        if blocks.is_empty() {
            return 0;
        }
        let keep_us = base.retention.left_us(due.now, &due.key.name);
        begin_bare(base, due, RunWrite::new(due.key, blocks, RunPages::Bare, keep_us), false)
    }

    fn write_repair(&mut self, base: &mut Base, due: Due) -> u64 {
        let hash = due.key.name;
        if self.is_legacy(base, &hash) {
            self.replace_legacy(base, due.now, hash);
            return 0;
        }

        let keep_us = base.retention.left_us(due.now, &hash);
        let run = match self.index.repair(&hash, |hash| due.pool.record(hash).is_some()) {
            None => return 0,
            Some(Repair::Patch(location)) => {
                RunWrite::new(due.key, alloc::vec![(hash, due.slot)], RunPages::Bare, keep_us).replacing(Some(location))
            }
            Some(Repair::Rewrite { first, hashes }) => {
                let cached = hashes.iter().filter_map(|hash| due.pool.record(hash));
                RunWrite::new(first, cached.map(|(key, slot)| (key.name, slot)).collect(), RunPages::Bare, keep_us)
            }
        };
        begin_bare(base, due, run, true)
    }

    fn refuse(&mut self, base: &mut Base, hash: BlockHash) {
        self.refused = Some(hash);
        base.load.dropped_blocks += 1;
    }

    pub(super) fn run_written(&mut self, base: &mut Base, now: Time, result: Result<usize, String>) {
        let stored = *result.as_ref().unwrap_or(&0);
        let write = base.end_write(now, |write| write.bytes / write.blocks() as u64 * stored as u64);
        let unstored = self.take_back(base, now, &write, stored);
        match result {
            Ok(_) => base.load.dropped_blocks += (write.blocks() - stored) as u64,
            Err(error) => {
                // They are tried again, until so many writes have failed that the tier goes down.
                for hash in unstored {
                    base.queue(hash);
                }
                return base.update_failed(error);
            }
        }
        if stored > 0 {
            base.wrote();
        }
    }

    /// A write found no space.
    pub(super) fn was_full(&mut self, base: &mut Base, now: Time, error: String) {
        let write = base.end_write(now, |_| 0);
        let unstored = self.take_back(base, now, &write, 0);
        base.on_full(error, unstored);
    }

    /// Corrects the index for a write that stored only so many of its blocks. Returns the blocks that the disk lacks therefore.
    fn take_back(&mut self, base: &mut Base, now: Time, write: &Write, stored: usize) -> Vec<BlockHash> {
        let run = write.run.as_ref().expect("a disk writes only runs");
        let Some(&(hash, _)) = run.blocks.get(stored) else { return Vec::new() };
        if run.pages == RunPages::Window {
            self.remove_window(base, now, run.key);
            return alloc::vec![hash];
        }
        if !write.is_repair {
            // Without an index, the runs that continue this one cannot be deleted. The next listing will find a gap before them.
            if !base.is_up() {
                remember(&mut self.index.unwritten_ends, run.blocks[run.blocks.len() - 1].0);
            }
            return self.take_back_subtree(base, now, &hash);
        }
        let loss = match run.replaces {
            Some(_) if !run.is_valid(0) => Loss::Record,
            // The file is too short for the patch, or gone.
            Some(_) => Loss::File,
            None => Loss::Tail,
        };
        if let Some((location, _)) = self.index.locate(&hash) {
            self.index.set_damaged(&hash, location, loss);
        }
        alloc::vec![hash]
    }

    /// Removes a record that was not stored, and those that continue it. Returns them all.
    fn take_back_subtree(&mut self, base: &mut Base, now: Time, hash: &BlockHash) -> Vec<BlockHash> {
        let trees = self.index.subtree(hash);
        let hashes = self.index.blocks(&trees).flatten().copied().collect();
        self.index.doom(trees, LossReason::Unwritten);
        self.reap(base, now);
        hashes
    }
}

/// Begins a write of bare records, and queues their valuable windows. Returns its bytes.
fn begin_bare(base: &mut Base, due: Due, run: RunWrite, is_repair: bool) -> u64 {
    for (hash, _) in run.blocks.iter().rev() {
        if due.pool.has_valuable_window(hash) {
            base.pending.push_front(*hash);
        }
    }
    let bytes = base.sizes.bare() * run.blocks.len() as u64;
    base.write_run(due.now, run, bytes, is_repair);
    bytes
}
