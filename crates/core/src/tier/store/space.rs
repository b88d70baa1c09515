//! What a tier does when its file system is full before the tier is: it stops writing, finds out how much it holds, and takes a little
//! less than that as its size for a while. Reads go on. With nothing of its own to evict it goes down.

use alloc::string::String;
use alloc::vec::Vec;

use super::{SWEEP_US, State, Store};
use crate::ids::{BlockHash, Time};
use crate::tier::run::RunPages;
use crate::tier::{Key, Medium};

/// A full disk gives up one part in this many of its records.
const MARGIN_PARTS: u64 = 16;
/// A disk tries its configured size again after this long, and shared storage after [`SWEEP_US`].
const REGROW_US: u64 = 60_000_000;
/// If evicting did not let a single write through, writes pause for this long. Some file systems free space in the background.
const PAUSE_US: u64 = 1_000_000;

#[derive(Debug, Default)]
pub(super) struct Space {
    /// The system's error, from the first write that found no space until the tier has shrunk.
    full: Option<String>,
    /// The blocks of the writes that failed, in order.
    unwritten: Vec<BlockHash>,
    /// For shared storage: what it held when a sweep that began after those writes had ended, and whether that sweep has begun.
    measured: Option<u64>,
    measuring: bool,
    /// The size that applies instead of the configured one, and until when.
    lowered: Option<(u64, Time)>,
    /// No write has succeeded since the tier last shrank.
    fruitless: bool,
    paused_until: Option<Time>,
}

impl Space {
    pub(super) const fn takes_writes(&self) -> bool {
        self.full.is_none() && self.paused_until.is_none()
    }

    pub(super) const fn has_unwritten(&self) -> bool {
        !self.unwritten.is_empty()
    }

    pub(super) const fn wrote(&mut self) {
        self.fruitless = false;
    }

    /// A sweep has ended. `bytes` is what the storage held, as far as this node can tell.
    pub(super) fn swept(&mut self, bytes: u64) {
        if core::mem::take(&mut self.measuring) {
            self.measured = Some(bytes);
        }
    }
}

impl Store {
    /// The size that applies now.
    pub(super) fn bytes_max(&self) -> u64 {
        self.space.lowered.map_or(self.limits.bytes, |(bytes, _)| bytes)
    }

    /// A write found no space.
    pub(super) fn was_full(&mut self, now: Time, key: &Key, error: String) {
        let write = self.run_writes.front().filter(|_| self.writes.front().is_some_and(|(_, is_run)| *is_run));
        let is_window = write.is_some_and(|write| write.pages == RunPages::Window);
        let is_repair = write.is_some_and(|write| write.replaces.is_some());
        let last = write.and_then(|write| write.blocks.last()).map_or(key.name, |(name, _)| *name);
        self.end_write(now);
        self.load.full_writes += 1;
        // On a disk the blocks that continue it go too. All are written again.
        let names = if is_repair {
            self.on_unreadable(now, &key.name);
            alloc::vec![key.name]
        } else if self.medium == Medium::Disk && !is_window {
            let trees = self.index.subtree(&key.name);
            let names = self.index.blocks(&trees).flatten().copied().collect();
            self.index.doom(trees);
            names
        } else {
            self.lose_window(now, *key);
            alloc::vec![last]
        };
        self.reap(now);
        if self.state == State::Up {
            self.space.full = Some(error);
            self.space.unwritten.extend(names);
        } else {
            self.load.dropped_blocks += 1;
        }
    }

    pub(super) fn turn_space(&mut self, now: Time) {
        self.space.paused_until.take_if(|until| now >= *until);
        if self.space.full.is_none() {
            if self.space.lowered.take_if(|(_, until)| now >= *until).is_some() {
                self.index.set_bytes_max(self.limits.bytes);
            }
            return;
        }
        // Only now does the index list what the disk holds.
        if !self.writes.is_empty() || self.index.is_busy() {
            return;
        }
        if self.medium == Medium::Disk {
            self.shrink(now, self.index.bytes());
        } else if let Some(bytes) = self.space.measured.take() {
            self.shrink(now, bytes);
        } else if self.sweeps.running.is_none() {
            (self.space.measuring, self.sweeps.due) = (true, now);
        }
    }

    /// Forgets all this when the tier goes down.
    pub(super) fn reset_space(&mut self) {
        self.load.dropped_blocks += core::mem::take(&mut self.space).unwritten.len() as u64;
    }

    fn shrink(&mut self, now: Time, held_bytes: u64) {
        let error = self.space.full.take().unwrap_or_default();
        if held_bytes == 0 {
            self.load.errors += 1;
            return self.go_down(now, error);
        }
        self.space.unwritten.drain(..).rev().for_each(|name| self.queue.push_front(name));
        self.space.paused_until = core::mem::replace(&mut self.space.fruitless, true).then(|| now.after(PAUSE_US));
        if self.medium == Medium::Disk {
            let bytes = held_bytes.saturating_sub((held_bytes / MARGIN_PARTS).max(self.record_bytes)).max(self.record_bytes);
            self.space.lowered = Some((bytes, now.after(REGROW_US)));
            self.index.set_bytes_max(bytes);
            self.reap(now);
        } else {
            // The sweep leaves its usual headroom below this size, and nothing is written before it has ended.
            self.space.lowered = Some((held_bytes.min(self.limits.bytes), now.after(SWEEP_US)));
            (self.sweeps.allowance, self.sweeps.due) = (0, now);
        }
    }
}
