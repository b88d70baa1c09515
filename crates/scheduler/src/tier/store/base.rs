//! What a disk and shared storage have in common: health, limits, counters and the jobs in flight.

mod sizes;
mod wait;
mod writes;

use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::ids::{BlockHash, Time};
use millrace_types::message::{Evict, StorageFault, StoreLoad};

use self::sizes::Sizes;
use self::writes::WritePace;
use super::Event;
use super::evictions::Evictions;
use super::faults::Faults;
use super::jobs::Jobs;
use super::pending::Pending;
use super::rate::Rate;
use super::space::Space;
use crate::tier::run::Slice;
use crate::tier::{Job, Key, Limits, Medium, Quotas, Read, Retention, TierConfig};

/// Files in one removal, so that a long deletion does not look like a stall.
pub(super) const REMOVED_FILES_MAX: usize = 64;
/// Storage whose writes, or whose reads, fail this often in a row is taken down.
const FAILURES_MAX: u32 = 3;
/// The first and the longest wait before it is tried again.
const RETRY_US_MIN: u64 = 5_000_000;
const RETRY_US_MAX: u64 = 300_000_000;
/// The longest wait after a failed opening. That has cost no request anything, and a mount that returns should soon be used.
const REOPEN_US_MAX: u64 = 20_000_000;
/// Blocks whose retention on shared storage one node renews, at about 140 bytes each.
const SHARED_LEASES_MAX: u64 = 1 << 17;
/// A read rate is forgotten after this long without a read.
const RATE_IDLE_US: u64 = 60_000_000;
/// A rate that keeps the tier from being read is forgotten sooner, because only a read can correct it.
const SLOW_RATE_IDLE_US: u64 = 15_000_000;
/// A batch has what the tier reads in this time, up to this size.
const BATCH_US: u64 = 10_000;
const BATCH_BYTES_MAX: u64 = 32 << 20;
/// The bounds of a batch while the rate is unknown.
const FIRST_BATCH_BYTES: u64 = 1 << 20;
const FIRST_BATCH_BLOCKS: u64 = 4;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum State {
    Opening,
    Up,
    Down { retry: Time },
}

#[derive(Debug)]
pub(super) struct Base {
    pub medium: Medium,
    pub limits: Limits,
    pub quotas: Quotas,
    pub sizes: Sizes,
    pub state: State,
    /// The error for which the tier is about to go down.
    failure: Option<String>,
    retry_us: u64,
    pub retention: Retention,
    pub pending: Pending,
    /// Whether the pool keeps the pending blocks until they are written.
    pub guards: bool,
    pace: WritePace,
    pub jobs: Jobs,
    read_rate: Rate,
    /// The rate to which the driver holds reads.
    read_bytes_per_s_max: Option<u64>,
    /// The time that the node takes to compute a block, as of the last turn.
    block_compute_ns: u64,
    pub space: Space,
    pub evictions: Evictions,
    pub faults: Faults,
    pub load: StoreLoad,
}

impl Base {
    pub fn new(medium: Medium, limits: Limits, config: &TierConfig, shutdown_timeout_us: u64) -> Self {
        let leases_max = if medium == Medium::Shared { SHARED_LEASES_MAX } else { u64::MAX };
        let leases = (limits.bytes / config.record_bytes).min(leases_max) as usize;
        let mut pending = Pending::default();
        pending.backlog.set_delay(config.write_delay_us);
        let mut jobs = Jobs::default();
        jobs.push(Job::Open);
        Self {
            medium,
            limits,
            quotas: Quotas::default(),
            sizes: Sizes::new(medium, config),
            state: State::Opening,
            failure: None,
            retry_us: RETRY_US_MIN,
            retention: Retention::new(leases, leases),
            pending,
            guards: false,
            pace: WritePace::new(shutdown_timeout_us),
            jobs,
            read_rate: Rate::default(),
            read_bytes_per_s_max: config.read_bytes_per_s,
            block_compute_ns: 0,
            space: Space::default(),
            evictions: Evictions::default(),
            faults: Faults::default(),
            load: StoreLoad { bytes_max: limits.bytes, ..StoreLoad::default() },
        }
    }

    pub fn is_up(&self) -> bool {
        self.state == State::Up
    }

    pub const fn is_down(&self) -> bool {
        matches!(self.state, State::Down { .. })
    }

    pub fn load(&self, now: Time) -> StoreLoad {
        let mut load = self.load.clone();
        load.up = self.is_up();
        load.read_bytes_per_s = self.read_rate(now);
        load.write_bytes_per_s = self.write_rate();
        load.retained_blocks = self.retention.len() as u64;
        load.unwritten_blocks = self.unwritten_blocks() as u64;
        load.lost_drives = self.faults.lost_drives() as u32;
        load
    }

    /// Takes the quotas in bytes. `own` lists those that operators have set.
    pub fn set_quotas(&mut self, quotas: Quotas, own: &[(Owner, u64)]) {
        let bytes = self.limits.bytes;
        let blocks = |quota: u64| (if quota < bytes { quota } else { bytes / 2 }) / self.sizes.record_bytes;
        let retained = Vec::from_iter(own.iter().map(|(owner, quota)| (*owner, blocks(*quota))));
        self.retention.set_quotas(Quotas::new(&retained, blocks(self.limits.tenant_bytes)));
        self.quotas = quotas;
    }

    /// The storage has been opened, and has this id and this mark.
    pub fn on_opened(&mut self, id: u64, mark: u64) {
        self.evictions.on_opened(mark, id == self.load.id);
        self.load.id = id;
    }

    pub fn take_missed_evictions(&mut self) -> Vec<Evict> {
        self.evictions.take_missed(self.faults.lost_drives() > 0)
    }

    /// Moves the mark once nothing is left to delete.
    pub fn write_mark(&mut self, now: Time) {
        if self.jobs.removals == 0
            && let Some(index) = self.evictions.take_due_mark()
        {
            self.jobs.update(now, Job::Mark(index));
        }
    }

    /// The positions of a stored chain that have to be stamped, with their lifetimes: the last, and the end of each retained prefix.
    pub fn stamps(&self, now: Time, chain: &[BlockHash]) -> Vec<(usize, u64)> {
        let mut stamps: Vec<(usize, u64)> = Vec::new();
        if !self.is_up() {
            return stamps;
        }
        for (at, hash) in chain.iter().enumerate().rev() {
            let keep_us = self.retention.left_us(now, hash);
            if stamps.last().is_none_or(|(_, later_us)| *later_us != keep_us) {
                stamps.push((at, keep_us));
            }
        }
        stamps
    }

    pub fn touched(&mut self, now: Time, result: Result<(), String>) {
        self.jobs.updates.end(now);
        if let Err(error) = result {
            self.update_failed(error);
        }
    }

    pub fn remove_windows(&mut self, now: Time, keys: &[Key]) {
        for keys in keys.chunks(REMOVED_FILES_MAX) {
            self.jobs.remove(now, Job::RemoveWindows(keys.to_vec()));
        }
    }

    /// A removal has ended. One that fails takes the tier down, because its records would exceed the size.
    pub fn removed(&mut self, now: Time, result: Result<(), String>) {
        self.jobs.removals -= 1;
        self.jobs.updates.end(now);
        if let Err(error) = result {
            self.load.errors += 1;
            self.fail(error);
        }
    }

    pub fn read_rate(&self, now: Time) -> u64 {
        let measured = self.read_rate.bytes_per_s();
        let counts = measured > 0 && !self.is_rate_old(now) && (self.read_rate.is_certain() || !self.is_slow(measured));
        counts.then_some(measured).into_iter().chain(self.read_bytes_per_s_max).min().unwrap_or(0)
    }

    pub fn begin_read(&mut self, now: Time, job: Job) {
        if self.is_rate_old(now) {
            self.read_rate = Rate::default();
        }
        self.jobs.reads.begin(now);
        self.jobs.push(job);
    }

    pub fn probed(&mut self, now: Time) {
        self.read_rate.add(0, self.jobs.reads.end(now));
    }

    /// How many blocks' slices a batch should have. A job that is slow or long would look like silence, and hold up other loads.
    pub fn batch_blocks(&self, now: Time, slice: Slice) -> usize {
        let slice_bytes = (self.sizes.record_bytes / u64::from(slice.of)).max(1);
        let blocks = match self.read_rate(now) {
            0 => (FIRST_BATCH_BYTES / slice_bytes).min(FIRST_BATCH_BLOCKS),
            bytes_per_s => (bytes_per_s / (1_000_000 / BATCH_US)).min(BATCH_BYTES_MAX) / slice_bytes,
        };
        blocks.max(1) as usize
    }

    /// Counts a job that has ended with these reads. The caller counts what they have lost.
    pub fn end_read(&mut self, now: Time, reads: &[Read]) {
        let rated_bytes = reads.iter().map(|read| self.sizes.rated_bytes(read)).sum();
        self.read_rate.add(rated_bytes, self.jobs.reads.end(now));
        for read in reads.iter().filter(|read| read.is_intact()) {
            self.jobs.reads.failures = 0;
            let bytes = self.sizes.read_bytes(read);
            self.load.read_bytes += bytes;
            let blocks = (bytes as f64 / self.sizes.bare().max(1) as f64).min(1.0);
            self.pace.budget.earn((blocks * self.block_compute_ns as f64 / 1e3) as u64);
        }

        for read in reads {
            let Read::Failed(error) = read else { continue };
            self.load.errors += 1;
            self.jobs.reads.failures += 1;
            if self.jobs.reads.failures >= FAILURES_MAX {
                self.fail(error.clone());
            }
            // One error fails all blocks of a batch.
            return;
        }
    }

    /// Counts and reports a file that has lost records.
    pub fn note_file(&mut self, now: Time, mut fault: StorageFault) {
        fault.is_shared = self.medium == Medium::Shared;
        self.load.damaged_blocks += fault.blocks;
        if self.faults.note_file(now, &fault) {
            self.load.damaged_files += 1;
            self.jobs.events.push_back(Event::Fault(fault));
        }
    }

    pub fn update_failed(&mut self, error: String) {
        self.load.errors += 1;
        self.jobs.updates.failures += 1;
        if self.jobs.updates.failures >= FAILURES_MAX {
            self.fail(error);
        }
    }

    /// Has the tier go down when the store has handled its present input.
    pub fn fail(&mut self, error: String) {
        if !self.is_down() {
            self.failure.get_or_insert(error);
        }
    }

    pub const fn take_failure(&mut self) -> Option<String> {
        self.failure.take()
    }

    pub fn go_down(&mut self, now: Time, error: String) {
        self.load.dropped_blocks += self.space.unwritten_blocks() as u64;
        self.pending.make_all_due();
        self.set_guard(false);
        self.space = Space::default();
        if self.state == State::Opening {
            self.retry_us = self.retry_us.min(REOPEN_US_MAX);
        }
        self.state = State::Down { retry: now.after(self.retry_us) };
        self.retry_us = (2 * self.retry_us).min(RETRY_US_MAX);
        self.load.error.clone_from(&error);
        self.jobs.events.push_back(Event::Health(Err(error)));
    }

    pub fn reopen_if_due(&mut self, now: Time) {
        if matches!(self.state, State::Down { retry } if now >= retry) && self.jobs.is_empty() {
            self.state = State::Opening;
            self.jobs.push(Job::Open);
        }
    }

    pub fn come_up(&mut self) {
        self.state = State::Up;
        self.jobs.updates.failures = 0;
        self.jobs.reads.failures = 0;
        self.load.error.clear();
        self.set_guard(true);
        self.jobs.events.push_back(Event::Health(Ok(())));
    }

    pub fn check(&self) {
        self.jobs.check(self.sizes.record_bytes);
    }

    /// Whether a record takes more than twice as long at this rate as computing its block.
    fn is_slow(&self, bytes_per_s: u64) -> bool {
        self.sizes.record_bytes.saturating_mul(1_000_000_000) / bytes_per_s.max(1) > 2 * self.block_compute_ns
    }

    fn is_rate_old(&self, now: Time) -> bool {
        let is_slow = self.read_rate.is_certain() && self.is_slow(self.read_rate.bytes_per_s());
        now.since(self.jobs.reads.progress) > if is_slow { SLOW_RATE_IDLE_US } else { RATE_IDLE_US }
    }
}
