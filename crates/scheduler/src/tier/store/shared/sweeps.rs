//! This writer's part in keeping shared storage within its size: when it sweeps, and how much it may write between two sweeps.

use alloc::string::String;

use millrace_types::ids::Time;

use super::Shared;
use crate::tier::store::base::Base;
use crate::tier::store::space::Lowered;
use crate::tier::{Job, Usage};

/// The longest time between two sweeps. Storage on a full file system tries its configured size again after this long.
const SWEEP_US: u64 = 300_000_000;
/// A sweep leaves one part in this many free, for all writers together to fill before their next sweeps.
const HEADROOM_PARTS: u64 = 8;

#[derive(Debug)]
struct Running {
    /// What this node had written when the sweep began.
    written_bytes: u64,
    /// The writes in flight that began before the sweep.
    earlier_writes: usize,
    /// Whether it finds out what a full file system holds.
    measures: bool,
}

#[derive(Debug, Default)]
pub(super) struct Sweeps {
    /// What this node may write from the start of one sweep to the end of the next.
    allowance_bytes: u64,
    written_bytes: u64,
    running: Option<Running>,
    due: Time,
    /// What the storage held after its file system was found full.
    measured_bytes: Option<u64>,
}

impl Sweeps {
    pub const fn allowance(&self) -> u64 {
        self.allowance_bytes
    }

    pub const fn allows(&self, bytes: u64) -> bool {
        self.written_bytes + bytes <= self.allowance_bytes
    }

    pub const fn begin_write(&mut self, bytes: u64) {
        self.written_bytes += bytes;
    }

    /// The oldest write has ended, and did not need `unused_bytes` of what it had reserved.
    pub const fn end_write(&mut self, unused_bytes: u64) {
        self.written_bytes = self.written_bytes.saturating_sub(unused_bytes);
        if let Some(running) = &mut self.running
            && running.earlier_writes > 0
        {
            running.earlier_writes -= 1;
            running.written_bytes = running.written_bytes.saturating_sub(unused_bytes);
        }
    }
}

impl Shared {
    pub const fn is_sweeping(&self) -> bool {
        self.sweeps.running.is_some()
    }

    pub const fn sweep_at(&mut self, due: Time) {
        self.sweeps.due = due;
    }

    pub(super) fn sweep(&mut self, base: &mut Base, now: Time) {
        let sweeps = &mut self.sweeps;
        let measures = base.space.is_full() && base.jobs.writes() == 0;
        let is_due = now >= sweeps.due || sweeps.written_bytes > sweeps.allowance_bytes / 2 || !base.evictions.waiting.is_empty();
        if sweeps.running.is_some() || !is_due && !measures {
            return;
        }
        sweeps.running = Some(Running { written_bytes: sweeps.written_bytes, earlier_writes: base.jobs.writes(), measures });
        sweeps.due = now.after(SWEEP_US);
        base.evictions.sweeping = core::mem::take(&mut base.evictions.waiting);
        let bytes = base.bytes_max() - headroom_bytes(base);
        base.jobs.push(Job::Sweep(bytes, base.quotas.clone(), base.evictions.sweeping.clone()));
    }

    pub(super) fn swept(&mut self, base: &mut Base, result: Result<Usage, String>) {
        let Some(running) = self.sweeps.running.take() else { return };
        let evictions = core::mem::take(&mut base.evictions.sweeping);
        let usage = match result {
            Ok(usage) => usage,
            Err(error) => {
                base.evictions.waiting.extend(evictions);
                return base.fail(error);
            }
        };
        if running.measures {
            // Another node may have made room already.
            self.sweeps.measured_bytes = Some(usage.bytes.max(base.load.bytes));
        }
        base.load.deleted.add(&usage.deleted);
        base.load.blocks = usage.blocks;
        base.load.bytes = usage.bytes;
        self.sweeps.written_bytes = self.sweeps.written_bytes.saturating_sub(running.written_bytes);
        self.sweeps.allowance_bytes = (headroom_bytes(base) / u64::from(usage.writers.max(1))).max(base.sizes.record_bytes);
    }

    /// Shrinks storage whose file system is full, once a sweep has measured it, and lets it grow again later.
    pub(super) fn turn_space(&mut self, base: &mut Base, now: Time) {
        base.space.regrow(now);
        let Some(held_bytes) = self.sweeps.measured_bytes.take() else { return };
        let lowered = Lowered { bytes: held_bytes.min(base.limits.bytes), until: now.after(SWEEP_US) };
        if base.space.is_full() && base.shrink(now, held_bytes, lowered) {
            // The sweep leaves its usual headroom below this size, and nothing is written before it has ended.
            self.sweeps.allowance_bytes = 0;
            self.sweeps.due = now;
        }
    }
}

/// On a full file system the headroom is a record at least, or nothing would make room.
fn headroom_bytes(base: &Base) -> u64 {
    let bytes = base.bytes_max();
    let least = if bytes < base.limits.bytes { base.sizes.record_bytes.min(bytes) } else { 0 };
    (bytes / HEADROOM_PARTS).max(least)
}
