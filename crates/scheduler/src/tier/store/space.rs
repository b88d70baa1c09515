//! What a tier does when its file system is full before the tier is: it stops writing, finds out how much it holds, and takes a little
//! less than that as its size for a while. Reads go on. With nothing of its own to evict it goes down.

use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::ids::{BlockHash, Time};
use millrace_types::message::{FaultKind, StorageFault};

use super::base::Base;
use crate::tier::Medium;

/// If evicting did not let a single write through, writes pause for this long. Some file systems free space in the background.
const PAUSE_US: u64 = 1_000_000;
/// The file system has more space again once the tier exceeds its last lowered size by one part in this many.
const OUTGROWN_PARTS: u64 = 8;

/// A size that applies instead of the configured one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lowered {
    pub bytes: u64,
    pub until: Time,
}

#[derive(Debug, Default)]
pub(super) struct Space {
    /// The system's error, from the first write that found no space until the tier has shrunk.
    full: Option<String>,
    /// The blocks of the writes that failed, in order.
    unwritten: Vec<BlockHash>,
    lowered: Option<Lowered>,
    /// The last lowered size. It stays while the tier tries its configured size again.
    last_lowered_bytes: Option<u64>,
    /// No write has succeeded since the tier last shrank.
    is_fruitless: bool,
    paused_until: Option<Time>,
}

impl Space {
    pub const fn takes_writes(&self) -> bool {
        self.full.is_none() && self.paused_until.is_none()
    }

    pub const fn is_full(&self) -> bool {
        self.full.is_some()
    }

    pub const fn has_unwritten(&self) -> bool {
        !self.unwritten.is_empty()
    }

    pub const fn unwritten_blocks(&self) -> usize {
        self.unwritten.len()
    }

    /// The size that the file system allows a tier that holds `held_bytes`, if that is less than the configured one.
    pub fn known_limit(&self, held_bytes: u64) -> Option<u64> {
        self.last_lowered_bytes.filter(|bytes| held_bytes <= bytes + bytes / OUTGROWN_PARTS)
    }

    pub const fn wrote(&mut self) {
        self.is_fruitless = false;
    }

    pub fn end_pause(&mut self, now: Time) {
        self.paused_until.take_if(|until| now >= *until);
    }

    /// Returns true when the configured size applies again.
    pub fn regrow(&mut self, now: Time) -> bool {
        self.full.is_none() && self.lowered.take_if(|lowered| now >= lowered.until).is_some()
    }
}

impl Base {
    /// The size that applies now.
    pub fn bytes_max(&self) -> u64 {
        self.space.lowered.map_or(self.limits.bytes, |lowered| lowered.bytes)
    }

    /// The fault of a tier that has had to lower its size.
    pub fn full_file_system(&self) -> Option<StorageFault> {
        let lost_bytes = self.limits.bytes.saturating_sub(self.space.lowered?.bytes);
        let mut fault = StorageFault::new(FaultKind::Full, String::new(), String::new());
        fault.is_shared = self.medium == Medium::Shared;
        fault.blocks = lost_bytes / self.sizes.bare().max(1);
        Some(fault)
    }

    /// A write found no space. These blocks are written again when the tier has shrunk.
    pub fn on_full(&mut self, error: String, blocks: Vec<BlockHash>) {
        self.load.full_writes += 1;
        if self.is_up() {
            self.space.full = Some(error);
            self.space.unwritten.extend(blocks);
        } else {
            self.load.dropped_blocks += 1;
        }
    }

    /// Takes a lower size for a tier that holds `held_bytes`. False if the tier has nothing to evict, and goes down.
    pub fn shrink(&mut self, now: Time, held_bytes: u64, lowered: Lowered) -> bool {
        let error = self.space.full.take().unwrap_or_default();
        if held_bytes == 0 {
            self.load.errors += 1;
            self.fail(error);
            return false;
        }
        for hash in self.space.unwritten.drain(..).rev() {
            self.pending.push_front(hash);
        }
        self.space.paused_until = self.space.is_fruitless.then(|| now.after(PAUSE_US));
        self.space.is_fruitless = true;
        self.space.lowered = Some(lowered);
        self.space.last_lowered_bytes = Some(lowered.bytes);
        true
    }
}
