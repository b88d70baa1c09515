//! The clock by which files are stamped and aged.
//!
//! A file server stamps new files by its own clock. Every node uses that one on shared storage, so their clocks need not agree.

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use millrace_scheduler::tier::Medium;

use super::Directory;

/// Some file systems round times by this much, so a smaller offset may be none.
const RESOLUTION_US: i64 = 2_000_000;

impl Directory {
    /// The time by the storage's clock.
    pub fn now(&self) -> SystemTime {
        shifted(self.fs.now(), self.clock_offset_us.load(Relaxed))
    }

    /// Reads the clock of shared storage from a file that this process has written since the local time `began`.
    pub fn read_clock(&self, written: &Path, began: SystemTime) {
        if self.medium != Medium::Shared {
            return;
        }
        let Ok(metadata) = self.fs.metadata(written) else { return };
        // The write may have been slow, so only what lies outside its duration is an offset.
        let ahead_us = stamp_us(metadata.modified, self.fs.now()).max(0);
        let behind_us = stamp_us(metadata.modified, began).min(0);
        let offset_us = ahead_us + behind_us;
        self.clock_offset_us.store(if offset_us.abs() > RESOLUTION_US { offset_us } else { 0 }, Relaxed);
    }

    pub(super) fn time_in(&self, microseconds: u64) -> SystemTime {
        self.now() + Duration::from_micros(microseconds)
    }
}

/// A file's modification time, in microseconds from `now`.
pub(crate) fn stamp_us(modified: SystemTime, now: SystemTime) -> i64 {
    let micros = |duration: Duration| i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
    match modified.duration_since(now) {
        Ok(ahead) => micros(ahead),
        Err(behind) => -micros(behind.duration()),
    }
}

/// The time so many microseconds after `time`, or before it.
pub(crate) fn shifted(time: SystemTime, by_us: i64) -> SystemTime {
    let distance = Duration::from_micros(by_us.unsigned_abs());
    let shifted = if by_us < 0 { time.checked_sub(distance) } else { time.checked_add(distance) };
    shifted.unwrap_or(time)
}
