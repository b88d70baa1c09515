//! The jobs that a tier's driver has, and the bounds on them.

use alloc::collections::VecDeque;
use alloc::sync::Arc;

use millrace_types::ids::Time;

use super::Event;
use crate::tier::Job;
use crate::tier::run::RunWrite;

/// Storage that makes no progress for this long is taken down.
pub(super) const STALL_US: u64 = 10_000_000;
/// The size of the copies that wait to be written. It is two records at least.
const WRITE_BUFFER_BYTES: u64 = 64 << 20;
/// Runs that the driver copies or writes at a time.
const RUN_WRITES_MAX: usize = 16;
/// Writes, touches and removals in flight. Further writes wait and further touches are dropped.
const UPDATES_MAX: u32 = 4096;
/// Reads in flight. A read of several blocks counts twice, because a new load waits behind all of them.
const READS_MAX: u32 = 32;

/// The jobs of one direction that are in flight.
#[derive(Debug, Default)]
pub(super) struct Flow {
    jobs: u32,
    /// When the last job made progress, or the first one began.
    pub progress: Time,
    /// The jobs that have failed in a row.
    pub failures: u32,
}

impl Flow {
    pub const fn begin(&mut self, now: Time) {
        if self.jobs == 0 {
            self.progress = now;
        }
        self.jobs += 1;
    }

    /// Returns the time since the last progress.
    pub const fn end(&mut self, now: Time) -> u64 {
        self.jobs -= 1;
        now.since(core::mem::replace(&mut self.progress, now))
    }

    /// For how long jobs have been in flight without progress.
    pub const fn silent_us(&self, now: Time) -> u64 {
        if self.jobs == 0 { 0 } else { now.since(self.progress) }
    }
}

/// A write in flight.
#[derive(Debug)]
pub(super) struct Write {
    pub bytes: u64,
    /// `None` for a plain record, which the driver has copied into its buffer.
    pub run: Option<Arc<RunWrite>>,
    /// Whether it writes damaged records again.
    pub is_repair: bool,
}

impl Write {
    pub fn blocks(&self) -> usize {
        self.run.as_ref().map_or(1, |run| run.blocks.len())
    }
}

#[derive(Debug, Default)]
pub(super) struct Jobs {
    pub events: VecDeque<Event>,
    /// Writes, touches and removals.
    pub updates: Flow,
    pub reads: Flow,
    /// The reads of several blocks among those.
    pub long_reads: u32,
    /// The removals among the updates.
    pub removals: u32,
    /// The writes among the updates, in order.
    writes: VecDeque<Write>,
    /// The writes of runs among those.
    runs: VecDeque<Arc<RunWrite>>,
    /// When the last write ended, or the first one began.
    write_clock: Time,
    /// When a write last made progress or ended.
    pub write_progress: Time,
    buffered_bytes: u64,
}

impl Jobs {
    pub fn push(&mut self, job: Job) {
        self.events.push_back(Event::Job(job));
    }

    pub fn update(&mut self, now: Time, job: Job) {
        self.updates.begin(now);
        self.push(job);
    }

    pub fn remove(&mut self, now: Time, job: Job) {
        self.removals += 1;
        self.update(now, job);
    }

    pub fn begin_write(&mut self, now: Time, job: Job, write: Write) {
        if self.writes.is_empty() {
            self.write_clock = now;
        }
        match &write.run {
            Some(run) => self.runs.push_back(run.clone()),
            None => self.buffered_bytes += write.bytes,
        }
        self.writes.push_back(write);
        self.update(now, job);
    }

    /// Returns the oldest write, which has ended, and the time since the write before it.
    pub fn end_write(&mut self, now: Time) -> (Write, u64) {
        let write = self.writes.pop_front().expect("each result follows its write");
        match write.run {
            Some(_) => drop(self.runs.pop_front()),
            None => self.buffered_bytes -= write.bytes,
        }
        self.updates.end(now);
        self.write_progress = now;
        (write, now.since(core::mem::replace(&mut self.write_clock, now)))
    }

    pub fn run_writes(&self) -> impl Iterator<Item = &RunWrite> {
        self.runs.iter().map(|run| &**run)
    }

    pub fn writes(&self) -> usize {
        self.writes.len()
    }

    /// The blocks that writes in flight store.
    pub fn written_blocks(&self) -> usize {
        self.writes.len() - self.runs.len() + self.run_writes().map(|run| run.blocks.len()).sum::<usize>()
    }

    pub fn blocks_of_oldest_writes(&self, writes: usize) -> usize {
        self.writes.iter().take(writes).map(Write::blocks).sum()
    }

    pub fn may_write(&self, record_bytes: u64) -> bool {
        let has_buffer = self.buffered_bytes + record_bytes <= WRITE_BUFFER_BYTES.max(2 * record_bytes);
        has_buffer && self.runs.len() < RUN_WRITES_MAX && self.may_update()
    }

    pub const fn may_update(&self) -> bool {
        self.updates.jobs < UPDATES_MAX
    }

    pub const fn may_read(&self) -> bool {
        self.reads.jobs + self.long_reads < READS_MAX
    }

    /// Whether no update is in flight.
    pub const fn is_idle(&self) -> bool {
        self.updates.jobs == 0
    }

    /// Whether no job at all is in flight.
    pub const fn is_empty(&self) -> bool {
        self.updates.jobs + self.reads.jobs == 0
    }

    pub const fn is_stalled(&self, now: Time) -> bool {
        // A read waits for the write of its file, however slow that is.
        let are_reads_stalled = self.reads.silent_us(now) > STALL_US && now.since(self.write_progress) > STALL_US;
        self.updates.silent_us(now) > STALL_US || are_reads_stalled
    }

    pub fn check(&self, record_bytes: u64) {
        assert!(self.buffered_bytes <= WRITE_BUFFER_BYTES.max(2 * record_bytes), "the write buffer is over its bound");
    }
}
