//! When a tier writes a block, and whether the pool keeps the block until then.
//!
//! A block is due after the write delay. It is due sooner if the pool may need its slot, or if the backlog would not fit into a stop.

use alloc::sync::Arc;

use millrace_types::ids::{BlockHash, Slot, Time};

use super::wait::{Budget, SLACK_US, Wait};
use super::{Base, RETRY_US_MIN};
use crate::tier::run::RunWrite;
use crate::tier::store::jobs::Write;
use crate::tier::store::rate::Rate;
use crate::tier::store::{Conditions, Demand};
use crate::tier::{Job, Key, Medium, PlainWrite};

/// The bytes that are copied in one turn of the event loop, about a millisecond. It is one record at least.
const COPY_BYTES_PER_TURN: u64 = 4 << 20;
/// The backlog takes at most one part in this many of the shutdown timeout. A stop has its drain to do too, and rates vary.
const SHUTDOWN_PARTS: u64 = 2;
/// The write rate of storage that has not been written yet. It is low, so that the first write comes early and measures it.
const UNMEASURED_BYTES_PER_S: u64 = 1 << 20;
/// While nothing waits for them, early writes begin only if fewer writes than this are in flight. Those may be enough.
const EARLY_WRITES_MAX: usize = 4;
/// The writes that a drive works on at a time. Later ones only queue.
const RUNNING_WRITES: usize = 4;
/// The pool waits for silent storage as long as the slack and computing the blocks take, and this long at most.
const GUARD_SILENCE_US_MAX: u64 = 5_000_000;
/// A guard that was lifted stays so for this long, because each change visits all pending blocks.
const UNGUARDED_US_MIN: u64 = 1_000_000;

#[derive(Debug)]
pub(super) struct WritePace {
    shutdown_timeout_us: u64,
    rate: Rate,
    /// Since when writes have been wanted without any progress.
    silent_since: Option<Time>,
    /// `None` while no allocation waits for this tier.
    wait: Option<Wait>,
    pub budget: Budget,
    unguarded_until: Time,
}

impl WritePace {
    pub fn new(shutdown_timeout_us: u64) -> Self {
        Self {
            shutdown_timeout_us,
            rate: Rate::default(),
            silent_since: None,
            wait: None,
            budget: Budget::default(),
            unguarded_until: Time(0),
        }
    }
}

impl Base {
    pub fn unwritten_blocks(&self) -> usize {
        self.pending.waiting_blocks() + self.jobs.written_blocks()
    }

    /// The measured write rate in bytes a second; 0 if it is unknown.
    pub fn write_rate(&self) -> u64 {
        self.pace.rate.mean_bytes_per_s()
    }

    /// Queues a block of the pool for writing.
    pub fn queue(&mut self, hash: BlockHash) {
        if !self.pending.push_back(hash) {
            self.load.dropped_blocks += 1;
        }
    }

    /// Adds a block of the pool to the backlog, or notes that it was used.
    pub fn delay(&mut self, now: Time, key: Key) {
        if !self.is_down() {
            self.pending.delay(now, key);
        } else if !self.pending.has(&key.name) {
            // Unlike the backlog, the queue has a bound.
            self.queue(key.name);
        }
    }

    pub fn may_write(&self) -> bool {
        self.is_up() && self.failure.is_none() && self.space.takes_writes() && self.jobs.may_write(self.sizes.record_bytes)
    }

    /// Whether a turn that has copied so many bytes may copy another record.
    pub const fn may_copy(&self, copied_bytes: u64) -> bool {
        copied_bytes == 0 || copied_bytes + self.sizes.record_bytes <= COPY_BYTES_PER_TURN
    }

    pub fn has_due_writes(&self, conditions: &Conditions) -> bool {
        self.pending.has_queued() || self.due_segment(conditions).is_some()
    }

    pub fn next_to_write(&mut self, conditions: &Conditions) -> Option<BlockHash> {
        if self.pending.front().is_none() {
            let segment = self.due_segment(conditions)?;
            self.pending.make_due(segment);
        }
        self.pending.pop()
    }

    /// Begins the write of a record that is a file of its own. The driver copies it at once, so the pool need not keep it.
    pub fn write_plain(&mut self, now: Time, key: Key, slot: Slot, bytes: u64) {
        let keep_us = self.retention.left_us(now, &key.name);
        let is_bare = bytes < self.sizes.record_bytes;
        let job = Job::WritePlain(PlainWrite { key, slot, keep_us, is_bare });
        self.jobs.begin_write(now, job, Write { bytes, run: None, is_repair: false });
    }

    pub fn write_run(&mut self, now: Time, run: RunWrite, bytes: u64, is_repair: bool) {
        for (hash, _) in &run.blocks {
            self.pending.hold(*hash);
        }
        let run = Arc::new(run);
        let job = if self.medium == Medium::Disk { Job::WriteRun(run.clone()) } else { Job::WriteShared(run.clone()) };
        self.jobs.begin_write(now, job, Write { bytes, run: Some(run), is_repair });
    }

    /// Returns the oldest write, which has ended after writing the bytes that `written_bytes` gives for it.
    pub fn end_write(&mut self, now: Time, written_bytes: impl FnOnce(&Write) -> u64) -> Write {
        let (write, busy_us) = self.jobs.end_write(now);
        for (hash, _) in write.run.iter().flat_map(|run| &run.blocks) {
            self.pending.release(*hash);
        }
        if let Some(wait) = &mut self.pace.wait {
            wait.written_blocks += write.blocks();
        }
        let bytes = written_bytes(&write);
        if bytes > 0 {
            self.load.written_bytes += bytes;
            self.pace.rate.add(bytes, busy_us);
        }
        self.pace.silent_since = None;
        write
    }

    /// A write has succeeded.
    pub const fn wrote(&mut self) {
        self.jobs.updates.failures = 0;
        self.retry_us = RETRY_US_MIN;
        self.space.wrote();
    }

    /// A job that is still in flight has made progress.
    pub fn on_progress(&mut self, now: Time) {
        self.jobs.updates.progress = now;
        // A listing or a sweep makes progress too, and the pool must not wait for those.
        if self.jobs.writes() > 0 {
            self.jobs.write_progress = now;
            self.pace.silent_since = None;
        }
    }

    /// Lifts the guard from a tier that is slower than the engine, silent or awaited for too long, and puts it back.
    pub fn decide_guard(&mut self, conditions: &Conditions) {
        let now = conditions.now;
        self.block_compute_ns = conditions.block_compute_ns;
        if self.jobs.writes() > 0 || self.is_up() && self.has_due_writes(conditions) {
            self.pace.silent_since.get_or_insert(now);
        } else {
            self.pace.silent_since = None;
        }
        let blocks = self.unwritten_blocks() as u64;
        let compute_us = blocks.saturating_mul(self.block_compute_ns) / 1_000;
        let silent_us = self.pace.silent_since.map_or(0, |since| now.since(since));
        let is_silent = silent_us > (SLACK_US + compute_us).min(GUARD_SILENCE_US_MAX);
        let write_us = self.unwritten_us(self.pace.rate.bytes_per_s());
        // Waiting for storage that is slower than the engine would slow the engine to its rate, also for blocks that nobody reads.
        let is_slow = self.pace.rate.is_certain() && write_us > SLACK_US + compute_us;
        let earlier = self.pace.wait.take();
        if conditions.demand == Demand::Awaited && blocks > 0 {
            self.pace.wait = Some(Wait::of(conditions.waiter, now, earlier));
        }
        let running_blocks = self.jobs.blocks_of_oldest_writes(RUNNING_WRITES);
        let is_late = self.pace.wait.as_ref().is_some_and(|wait| wait.is_too_long(now, running_blocks, self.block_compute_ns));
        let has_budget = self.pace.budget.allows_waiting(now, self.guards && self.pace.wait.is_some());
        if is_silent || is_slow || is_late || !has_budget {
            self.pace.unguarded_until = now.after(UNGUARDED_US_MIN);
        }
        self.set_guard(self.is_up() && now >= self.pace.unguarded_until);
    }

    pub(super) fn set_guard(&mut self, guards: bool) {
        if self.guards != guards {
            self.guards = guards;
            self.pending.change_all();
        }
    }

    fn due_segment(&self, conditions: &Conditions) -> Option<u64> {
        let backlog = &self.pending.backlog;
        if let Some(segment) = backlog.expired(conditions.now) {
            return Some(segment);
        }
        let is_urgent = conditions.demand == Demand::Awaited || !self.guards || !self.fits_a_stop();
        let is_early = conditions.demand == Demand::Soon && self.jobs.writes() < EARLY_WRITES_MAX;
        if !is_urgent && !is_early {
            return None;
        }
        // A sequence that runs adds a block at a time, which would make as many files.
        let is_growing = |blocks: &[BlockHash]| blocks.last().is_some_and(|last| conditions.pool.is_in_use(last));
        let is_awaited = conditions.demand == Demand::Awaited && self.jobs.writes() == 0;
        let worthwhile = backlog.idlest(|blocks| blocks.len() >= self.sizes.run_blocks || !is_growing(blocks));
        // An idle window may wait for the write of a block that is in use.
        worthwhile.or_else(|| backlog.idlest(|_| is_awaited))
    }

    /// Whether a stop would write all that is unwritten in time.
    fn fits_a_stop(&self) -> bool {
        let measured = self.write_rate();
        let bytes_per_s = if measured > 0 { measured } else { UNMEASURED_BYTES_PER_S };
        self.unwritten_us(bytes_per_s) <= self.pace.shutdown_timeout_us / SHUTDOWN_PARTS
    }

    /// The time to write all unwritten blocks at a rate.
    fn unwritten_us(&self, bytes_per_s: u64) -> u64 {
        let bytes = u128::from(self.sizes.bare()) * self.unwritten_blocks() as u128;
        u64::try_from(bytes * 1_000_000 / u128::from(bytes_per_s.max(1))).unwrap_or(u64::MAX)
    }
}
