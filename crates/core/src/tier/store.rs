//! One storage tier: what is written when, and whether the storage is healthy.
//!
//! Every block that the pool caches is queued for writing, on a tier with runs after its time in the backlog. Neither holds a
//! reference, so storage never keeps a slot from a request: a block that is evicted before its turn is dropped. Storage that fails
//! or stalls is taken down and tried again later.

mod backlog;
mod opening;
mod policy;
mod rate;
mod runs;
mod shared;
mod space;
mod windows;

use alloc::boxed::Box;
use alloc::collections::{BTreeSet, VecDeque};
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::iter::successors;

use super::index::{Cut, Listed};
use super::run::RunWrite;
use super::{Cause, Done, Index, Job, Key, Limits, Medium, Quotas, Read, Retention, TierConfig, Usage};
use crate::identity::Owner;
use crate::ids::{BlockHash, Slot, Time};
use crate::message::{Evict, StoreLoad};
use crate::pool::Pool;

/// Copies that wait to be written; two records at least.
const WRITE_BUFFER_BYTES: u64 = 64 << 20;
/// Bytes copied in one turn of the event loop, about a millisecond; one record at least.
const COPY_BYTES_PER_TURN: u64 = 4 << 20;
/// Writes, touches and removals in flight. Further writes wait and further touches are dropped.
const UPDATES_MAX: u32 = 4096;
/// Blocks that wait for a write; a further one is dropped.
const QUEUE_MAX: usize = 1 << 18;
/// Blocks that are removed from the index in one turn, about a millisecond.
const BLOCKS_PER_TURN: usize = 2048;
/// Files in one removal, so that a long deletion does not look like a stall.
const REMOVED_FILES_MAX: usize = 64;
/// Reads in flight.
const READS_MAX: u32 = 32;
/// Storage that finishes no job for this long is taken down.
const STALL_US: u64 = 10_000_000;
/// So is storage whose writes, or whose reads, fail this often in a row.
const FAILURES_MAX: u32 = 3;
/// The first and the longest wait before it is tried again.
const RETRY_US: (u64, u64) = (5_000_000, 300_000_000);
/// The longest time between two sweeps of shared storage.
const SWEEP_US: u64 = 300_000_000;
/// A sweep leaves one part in this many free, for all writers together to fill before their next sweeps.
const HEADROOM_PARTS: u64 = 8;
/// Blocks whose retention on shared storage one node renews, at about 140 bytes each.
const SHARED_LEASES_MAX: u64 = 1 << 17;
/// A read rate is forgotten after this long without a read.
const RATE_IDLE_US: u64 = 60_000_000;

/// What the node has to do or to know.
#[derive(Debug)]
pub(crate) enum Event {
    Job(Job),
    /// The index has what opening found.
    Opened,
    /// The tier has gone down with these blocks.
    Closed(Box<Index>),
    /// The tier no longer holds this block.
    Lost(BlockHash),
    /// It holds this one again.
    Regained(BlockHash),
    /// The tier came up, or went down for this reason.
    Health(Result<(), String>),
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    Opening,
    Up,
    Down { retry: Time },
}

/// Jobs of one direction that are in flight.
#[derive(Debug, Default)]
struct Flow {
    jobs: u32,
    /// When the last one ended, or the first one began.
    progress: Time,
    failures: u32,
}

impl Flow {
    fn begin(&mut self, now: Time) {
        if self.jobs == 0 {
            self.progress = now;
        }
        self.jobs += 1;
    }

    /// Returns the time since the last progress.
    fn end(&mut self, now: Time) -> u64 {
        self.jobs -= 1;
        now.since(core::mem::replace(&mut self.progress, now))
    }

    fn is_stalled(&self, now: Time) -> bool {
        self.jobs > 0 && now.since(self.progress) > STALL_US
    }
}

/// This writer's part in keeping shared storage within its size.
#[derive(Debug, Default)]
struct Sweeps {
    /// Bytes that it may write from the start of one sweep to the end of the next.
    allowance: u64,
    written: u64,
    /// The sweep in flight: `written` at its start, and its evictions.
    running: Option<(u64, Vec<Evict>)>,
    /// The writes in flight that began before it.
    earlier_writes: usize,
    due: Time,
}

#[derive(Debug)]
pub(crate) struct Store {
    medium: Medium,
    limits: Limits,
    quotas: Quotas,
    /// Of a record with all pages, and of one without its window pages.
    record_bytes: u64,
    bare_bytes: Option<u64>,
    /// What a window adds to a bare record.
    window_bytes: u64,
    /// 0 if each record is a file.
    run_blocks: usize,
    groups: shared::Groups,
    state: State,
    retry_us: u64,
    /// Empty for shared storage.
    index: Index,
    /// What opening found, until it is within the limits.
    staged: Option<Listed>,
    retention: Retention,
    backlog: backlog::Backlog,
    queue: VecDeque<BlockHash>,
    /// The last block that found no room. Its children will not find any either.
    refused: Option<BlockHash>,
    /// The size of each write in flight, in order, and whether it is among `run_writes`. The others are buffered.
    writes: VecDeque<(u64, bool)>,
    buffered_bytes: u64,
    run_writes: VecDeque<Arc<RunWrite>>,
    updates: Flow,
    reads: Flow,
    rate: rate::ReadRate,
    /// The rate to which the driver holds reads.
    read_bytes_per_s_max: Option<u64>,
    space: space::Space,
    /// An eviction stays here until its records have left the index. The first few have been applied to the staged one.
    evictions: Vec<Evict>,
    applied_evictions: usize,
    mark: policy::Mark,
    /// Removals in flight.
    removals: u32,
    undeleted: BTreeSet<Key>,
    /// The tenants that earlier processes left on the disk, and those that exist, until both are known.
    inherited: Option<Vec<Owner>>,
    existing: Option<Vec<Owner>>,
    sweeps: Sweeps,
    load: StoreLoad,
    events: VecDeque<Event>,
}

impl Store {
    /// A tier that is about to open.
    pub fn new(medium: Medium, limits: Limits, config: &TierConfig) -> Self {
        let record_bytes = config.record_bytes;
        let blocks =
            (limits.bytes / record_bytes).min(if medium == Medium::Shared { SHARED_LEASES_MAX } else { u64::MAX }) as usize;
        let mut load = StoreLoad::default();
        load.bytes_max = limits.bytes;
        let run_blocks = if medium == Medium::Disk { config.run_blocks.min(super::run::BLOCKS_MAX) } else { 0 };
        let groups = if medium == Medium::Shared { shared::Groups::new(config) } else { shared::Groups::default() };
        let window_bytes = if run_blocks + groups.blocks > 0 {
            config.window_record_bytes
        } else {
            record_bytes - config.bare_record_bytes.unwrap_or(0)
        };
        let mut backlog = backlog::Backlog::default();
        backlog.set_delay(config.write_delay_us);
        Self {
            medium,
            limits,
            quotas: Quotas::default(),
            record_bytes,
            bare_bytes: config.bare_record_bytes,
            window_bytes,
            run_blocks,
            groups,
            state: State::Opening,
            retry_us: RETRY_US.0,
            index: Index::new(limits.bytes, Quotas::default(), window_bytes),
            staged: None,
            backlog,
            retention: Retention::new(blocks, blocks),
            queue: VecDeque::new(),
            refused: None,
            writes: VecDeque::new(),
            buffered_bytes: 0,
            run_writes: VecDeque::new(),
            updates: Flow::default(),
            reads: Flow::default(),
            rate: rate::ReadRate::default(),
            read_bytes_per_s_max: config.read_bytes_per_s,
            space: space::Space::default(),
            evictions: Vec::new(),
            applied_evictions: 0,
            mark: policy::Mark::default(),
            removals: 0,
            undeleted: BTreeSet::new(),
            inherited: None,
            existing: None,
            sweeps: Sweeps::default(),
            load,
            events: VecDeque::from([Event::Job(Job::Open)]),
        }
    }

    pub fn poll(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    pub const fn medium(&self) -> Medium {
        self.medium
    }

    pub const fn index(&self) -> &Index {
        &self.index
    }

    pub fn is_opening(&self) -> bool {
        self.state == State::Opening
    }

    /// Whether loads may use it. What an operator evicted must not be found, so not while an eviction is under way.
    pub fn is_readable(&self) -> bool {
        self.state == State::Up
            && self.evictions.is_empty()
            && self.sweeps.running.as_ref().is_none_or(|(_, evicts)| evicts.is_empty())
    }

    /// Whether nothing waits to be written or deleted.
    pub fn is_flushed(&self) -> bool {
        self.state != State::Up
            || self.is_readable()
                && self.unwritten_blocks() + self.groups.windows.len() == 0
                && !self.index.is_busy()
                && self.updates.jobs == 0
                && !self.space.has_unwritten()
    }

    /// Whether [`Self::turn`] has work to do now.
    pub fn is_due(&self, now: Time) -> bool {
        self.staged.is_some()
            || self.index.is_busy()
            || (self.queue.len() + self.groups.windows.len() > 0 || self.backlog.is_due(now)) && self.may_write()
    }

    pub fn load(&self, now: Time) -> StoreLoad {
        let mut load = self.load.clone();
        load.up = self.state == State::Up;
        load.read_bytes_per_s = self.read_rate(now);
        if self.medium == Medium::Disk {
            (load.blocks, load.bytes) = (self.index.len() as u64, self.index.bytes());
        }
        load.retained_blocks = self.retention.len() as u64;
        load.unwritten_blocks = self.unwritten_blocks() as u64;
        load
    }

    /// The blocks without a window that the tier can hold; 0 while it is not in use.
    pub fn capacity_blocks(&self) -> u64 {
        if self.state != State::Up {
            return 0;
        }
        let bytes = if self.medium == Medium::Disk { self.index.bytes_max() } else { self.limits.bytes };
        bytes / self.history_block_bytes()
    }

    /// The blocks that a disk can take without an eviction, after those that wait for their write.
    pub fn spare_blocks(&self) -> u64 {
        let free_blocks = self.index.bytes_max().saturating_sub(self.index.bytes()) / self.history_block_bytes();
        free_blocks.saturating_sub(self.unwritten_blocks() as u64)
    }

    fn history_block_bytes(&self) -> u64 {
        self.bare_bytes.unwrap_or(self.record_bytes).max(1)
    }

    /// Bytes a second, as measured or else as limited; 0 if unknown. An old measurement is forgotten, or storage that was slow once
    /// would never be read again.
    pub fn read_rate(&self, now: Time) -> u64 {
        let measured = Some(self.rate.bytes_per_s()).filter(|rate| *rate > 0 && now.since(self.reads.progress) <= RATE_IDLE_US);
        measured.into_iter().chain(self.read_bytes_per_s_max).min().unwrap_or(0)
    }

    /// For how long reads have been in flight without one of them ending.
    pub const fn silent_us(&self, now: Time) -> u64 {
        if self.reads.jobs == 0 { 0 } else { now.since(self.reads.progress) }
    }

    /// Queues a block of the pool for writing.
    pub fn offer(&mut self, name: BlockHash) {
        match self.state {
            State::Down { .. } => {}
            _ if self.index.has(&name) => {}
            _ if self.queue.len() < QUEUE_MAX => self.queue.push_back(name),
            _ => self.load.dropped_blocks += 1,
        }
    }

    /// A request uses `chain`, and asks to retain some of it.
    pub fn retain(&mut self, now: Time, owner: Owner, chain: &[BlockHash], asked: &[(usize, u64)]) {
        self.retention.used(now, owner, chain, asked);
        self.apply_retention();
        self.refused = None;
    }

    /// How much longer a block is retained here; 0 if it is not.
    pub fn retained_us(&self, now: Time, name: &BlockHash) -> u64 {
        self.retention.left_us(now, name)
    }

    /// Stamps stored blocks as used: the last one, and the end of each retained prefix.
    pub fn touch(&mut self, now: Time, owner: Owner, chain: &[BlockHash]) {
        let mut later_us = None;
        for at in (0..chain.len()).rev() {
            let keep_us = self.retention.left_us(now, &chain[at]);
            if later_us.replace(keep_us) != Some(keep_us) && self.state == State::Up {
                self.index.touch(&chain[at]);
                if self.updates.jobs < UPDATES_MAX && self.groups.blocks > 0 {
                    self.update(now, self.touch_shared(owner, chain, at, keep_us));
                } else if self.updates.jobs < UPDATES_MAX {
                    let file = self.locate_in_run(&chain[at]).map_or(Key::of(owner, chain, at), |(location, _)| location.run);
                    self.update(now, Job::Touch(file, keep_us));
                }
            }
        }
    }

    pub fn may_read(&self) -> bool {
        self.state == State::Up && self.reads.jobs < READS_MAX
    }

    /// Starts a [`Job::Read`] or a [`Job::Probe`].
    pub fn read(&mut self, now: Time, job: Job) {
        if now.since(self.reads.progress) > RATE_IDLE_US {
            self.rate = rate::ReadRate::default();
        }
        self.reads.begin(now);
        self.events.push_back(Event::Job(job));
    }

    /// Does what is due. The pool must have no unpolled changes.
    pub fn turn(&mut self, now: Time, pool: &Pool) {
        self.retention.expire(now);
        self.apply_retention();
        self.turn_space(now);
        match self.state {
            State::Up if self.updates.is_stalled(now) || self.reads.is_stalled(now) => {
                self.go_down(now, format!("no answer within {} s", STALL_US / 1_000_000));
            }
            State::Opening => self.go_on_opening(now),
            State::Up => {
                self.reap(now);
                self.write_mark(now);
                self.write_some(now, pool);
                self.sweep(now);
            }
            State::Down { retry } if now >= retry && self.updates.jobs + self.reads.jobs == 0 && self.sweeps.running.is_none() => {
                self.state = State::Opening;
                self.events.push_back(Event::Job(Job::Open));
            }
            _ => {}
        }
    }

    pub fn done(&mut self, now: Time, done: Done) {
        match done {
            Done::Opened(Ok(opened)) => self.opened(now, opened),
            Done::Opened(Err(error)) => self.go_down(now, error),
            Done::Written(key, result) => self.written(now, &key, result),
            Done::WrittenRun(result) => self.run_written(now, result),
            Done::WrittenShared(result) => self.shared_written(now, result),
            Done::Extended(_) => {
                let bytes = self.end_write(now);
                self.stored(bytes, (0, bytes - self.bare_bytes.unwrap_or(0)));
            }
            Done::Full(key, error) => self.was_full(now, &key, error),
            Done::Removed(keys, result) => {
                self.removals -= 1;
                self.updates.end(now);
                if let Err(error) = result {
                    // They would exceed the size, and come back at the next opening.
                    self.undeleted.extend(keys);
                    self.load.errors += 1;
                    self.go_down(now, error);
                }
            }
            Done::Touched(result) => {
                self.updates.end(now);
                result.unwrap_or_else(|error| self.failed(now, error, |store| &mut store.updates));
            }
            Done::Read(key, _, _, read) => self.was_read(now, &key, read),
            Done::Probed(..) => self.rate.add(0, self.reads.end(now)),
            Done::Swept(result) => self.swept(now, result),
            Done::Progress => self.updates.progress = now,
            Done::DrivesChecked(_) | Done::DriveLost(_) => {}
        }
    }

    pub fn check(&self) {
        self.index.check();
        assert!(self.buffered_bytes <= WRITE_BUFFER_BYTES.max(2 * self.record_bytes), "the write buffer is over its bound");
    }

    fn may_write(&self) -> bool {
        let buffer = self.run_writes.len() < runs::WRITES_MAX
            && self.buffered_bytes + self.record_bytes <= WRITE_BUFFER_BYTES.max(2 * self.record_bytes);
        let allowed = self.medium == Medium::Disk || self.sweeps.written + self.write_bytes_max() <= self.sweeps.allowance;
        self.state == State::Up
            && self.space.takes_writes()
            && !self.index.is_busy()
            && buffer
            && allowed
            && self.updates.jobs < UPDATES_MAX
    }

    fn write_some(&mut self, now: Time, pool: &Pool) {
        let mut copied = 0;
        while (copied == 0 || copied + self.record_bytes <= COPY_BYTES_PER_TURN) && self.may_write() {
            if let Some(name) = self.groups.windows.pop_front() {
                copied += self.write_window(now, pool, name);
                continue;
            }
            let Some(name) = self.next_to_write(now, pool) else { break };
            match pool.record(&name) {
                _ if self.is_current(pool, &name) => {}
                Some((key, _)) if key.parent.is_some() && key.parent == self.refused => self.refuse(name),
                Some((key, _)) if self.medium == Medium::Disk && key.parent.is_some_and(|parent| !self.index.has(&parent)) => {
                    // The pool has the whole chain: what the disk lacks of it goes first.
                    let chain = successors(Some(name), |name| pool.record(name)?.0.parent.filter(|p| !self.index.has(p)));
                    chain.for_each(|name| self.queue.push_front(name));
                }
                Some(_) if self.is_packed(pool, &name) => copied += self.write_group(now, pool, name),
                Some((key, slot)) if self.has_runs() => copied += self.write_run(now, pool, key, slot),
                Some((key, slot)) => {
                    let bytes = self.bytes_to_write(pool, &name);
                    copied += bytes;
                    self.write(now, (key, slot), bytes);
                }
                None => self.load.dropped_blocks += 1,
            }
        }
    }

    fn next_to_write(&mut self, now: Time, pool: &Pool) -> Option<BlockHash> {
        if self.queue.is_empty() {
            let stats = pool.reported_stats();
            self.queue.extend(self.backlog.take_due(now, u64::from(stats.free + stats.evictable))?);
        }
        self.queue.pop_front()
    }

    fn write(&mut self, now: Time, (key, slot): (Key, Slot), bytes: u64) {
        let keep_us = self.retention.left_us(now, &key.name);
        let admitted = match self.medium {
            Medium::Shared => true,
            Medium::Disk if self.index.has(&key.name) => self.index.admit_window(key, keep_us > 0),
            Medium::Disk => self.index.admit(key, bytes, keep_us > 0, false),
        };
        self.delete_removed(now);
        if !admitted {
            // A bare record that cannot grow stays as it is.
            if !self.index.has(&key.name) {
                self.refuse(key.name);
            }
            return;
        }
        let job = if bytes < self.record_bytes { Job::WriteBare { key, slot, keep_us } } else { Job::Write { key, slot, keep_us } };
        self.begin_write(now, job, bytes);
    }

    fn begin_write(&mut self, now: Time, job: Job, bytes: u64) {
        let is_run = matches!(job, Job::WriteRun(_) | Job::WriteShared(_));
        self.writes.push_back((bytes, is_run));
        self.buffered_bytes += if is_run { 0 } else { bytes };
        self.sweeps.written += bytes;
        self.update(now, job);
    }

    /// Returns the size of the oldest write, which has ended.
    fn end_write(&mut self, now: Time) -> u64 {
        let (bytes, is_run) = self.writes.pop_front().expect("each result follows its write");
        self.run_writes.drain(..usize::from(is_run));
        self.updates.end(now);
        self.buffered_bytes -= if is_run { 0 } else { bytes };
        self.sweeps.earlier_writes = self.sweeps.earlier_writes.saturating_sub(1);
        bytes
    }

    fn refuse(&mut self, name: BlockHash) {
        self.refused = Some(name);
        self.load.dropped_blocks += 1;
    }

    fn update(&mut self, now: Time, job: Job) {
        self.updates.begin(now);
        self.events.push_back(Event::Job(job));
    }

    /// Goes on with the removals that the index has noted.
    fn reap(&mut self, now: Time) {
        self.index.reap(BLOCKS_PER_TURN);
        self.delete_removed(now);
        if self.medium == Medium::Disk && self.state == State::Up && !self.index.is_busy() {
            self.evictions.clear();
        }
    }

    /// Deletes the records that have left the index.
    fn delete_removed(&mut self, now: Time) {
        let (cuts, displaced) = self.index.take_cuts();
        self.load.deleted.count(Cause::Space, displaced);
        self.events.extend(self.index.take_regained().into_iter().map(Event::Regained));
        self.events.extend(cuts.iter().filter(|cut| cut.was_listed).flat_map(|cut| &cut.names).copied().map(Event::Lost));
        self.delete(now, &cuts);
    }

    /// Deletes a record that is damaged, missing or unwritten, and with it those that continue it.
    fn lose(&mut self, now: Time, name: &BlockHash) {
        let orphans = self.index.doom(self.index.subtree(name)).saturating_sub(1);
        self.load.deleted.count(Cause::Orphan, orphans);
        self.reap(now);
    }

    fn delete(&mut self, now: Time, cuts: &[Cut]) {
        self.delete_windows(now, &Vec::from_iter(cuts.iter().flat_map(|cut| &cut.windows).copied()));
        let (whole, ends): (Vec<&Cut>, Vec<&Cut>) = cuts.iter().partition(|cut| cut.location.index == 0);
        for cuts in whole.chunks(REMOVED_FILES_MAX) {
            self.remove(now, Job::Remove(cuts.iter().map(|cut| cut.first).collect()));
        }
        ends.into_iter().for_each(|cut| self.remove(now, Job::Truncate(cut.first, cut.location)));
    }

    fn delete_windows(&mut self, now: Time, keys: &[Key]) {
        if self.has_runs() || self.groups.blocks > 0 {
            keys.chunks(REMOVED_FILES_MAX).for_each(|keys| self.remove(now, Job::RemoveWindows(keys.to_vec())));
        }
    }

    fn remove(&mut self, now: Time, job: Job) {
        self.removals += 1;
        self.update(now, job);
    }

    /// While a listing is staged, its turn applies the changes.
    fn apply_retention(&mut self) {
        if self.staged.is_none() {
            self.retention.take_changes().iter().for_each(|(name, retained)| self.index.set_retained(name, *retained));
        }
    }

    fn written(&mut self, now: Time, key: &Key, result: Result<bool, String>) {
        let bytes = self.end_write(now);
        match result {
            Ok(true) => self.stored(bytes, (1, bytes)),
            Ok(false) => self.stored(0, (0, 0)),
            Err(error) => {
                self.lose(now, &key.name);
                self.failed(now, error, |store| &mut store.updates);
            }
        }
    }

    /// A write of `written` bytes has added so many records and bytes to the storage.
    fn stored(&mut self, written: u64, (blocks, bytes): (u64, u64)) {
        self.load.written_bytes += written;
        (self.load.blocks, self.load.bytes) = (self.load.blocks + blocks, self.load.bytes + bytes);
        (self.updates.failures, self.retry_us) = (0, RETRY_US.0);
        self.space.wrote();
    }

    fn was_read(&mut self, now: Time, key: &Key, read: Read) {
        // The rate counts a bare record as a whole one, as do all who predict a read from it.
        let bytes = if matches!(read, Read::Part(_)) { self.bytes_read(&read) } else { self.record_bytes };
        self.rate.add(if read.is_intact() { bytes } else { 0 }, self.reads.end(now));
        match read {
            Read::Damaged | Read::Failed(_) | Read::Lost(_) => self.on_unreadable(now, &key.name),
            Read::Missing => self.lose(now, &key.name),
            _ => {}
        }
        if read == Read::WindowLost {
            self.load.damaged_blocks += 1;
            self.lose_window(now, *key);
        }
        match read {
            Read::Hit | Read::Bare | Read::WindowLost | Read::Part(_) => {
                self.reads.failures = 0;
                self.load.read_bytes += self.bytes_read(&read);
            }
            Read::Missing => {}
            Read::Damaged | Read::Lost(_) => self.load.damaged_blocks += 1,
            Read::Failed(error) => self.failed(now, error, |store| &mut store.reads),
        }
    }

    fn sweep(&mut self, now: Time) {
        let sweeps = &mut self.sweeps;
        let due = now >= sweeps.due || sweeps.written > sweeps.allowance / 2 || !self.evictions.is_empty();
        if self.medium == Medium::Shared && due && sweeps.running.is_none() {
            (sweeps.running, sweeps.due) = (Some((sweeps.written, self.evictions.clone())), now.after(SWEEP_US));
            sweeps.earlier_writes = self.writes.len();
            let bytes = self.bytes_max() - self.headroom_bytes();
            self.events.push_back(Event::Job(Job::Sweep(bytes, self.quotas.clone(), core::mem::take(&mut self.evictions))));
        }
    }

    /// On a full file system that is a record at least, or nothing would make room.
    fn headroom_bytes(&self) -> u64 {
        let (bytes, lowered) = (self.bytes_max(), self.bytes_max() < self.limits.bytes);
        (bytes / HEADROOM_PARTS).max(if lowered { self.record_bytes.min(bytes) } else { 0 })
    }

    fn swept(&mut self, now: Time, result: Result<Usage, String>) {
        let Some((written, evictions)) = self.sweeps.running.take() else { return };
        match result {
            Ok(Usage { blocks, bytes, writers, deleted }) => {
                // Another node may have made room already.
                self.space.swept(bytes.max(self.load.bytes));
                self.load.deleted.add(&deleted);
                (self.load.blocks, self.load.bytes) = (blocks, bytes);
                self.sweeps.written = self.sweeps.written.saturating_sub(written);
                self.sweeps.allowance = (self.headroom_bytes() / u64::from(writers.max(1))).max(self.record_bytes);
            }
            Err(error) => {
                self.evictions.extend(evictions);
                self.go_down(now, error);
            }
        }
    }

    fn failed(&mut self, now: Time, error: String, flow: fn(&mut Self) -> &mut Flow) {
        self.load.errors += 1;
        flow(self).failures += 1;
        if flow(self).failures >= FAILURES_MAX {
            self.go_down(now, error);
        }
    }

    fn go_down(&mut self, now: Time, error: String) {
        if matches!(self.state, State::Down { .. }) {
            return;
        }
        let index = core::mem::replace(&mut self.index, Index::new(self.limits.bytes, self.quotas.clone(), self.window_bytes));
        self.events.push_back(Event::Closed(Box::new(index)));
        self.load.dropped_blocks += self.unwritten_blocks() as u64;
        self.queue.clear();
        self.groups.windows.clear();
        self.backlog.forget(None);
        self.staged = None;
        self.reset_space();
        self.state = State::Down { retry: now.after(self.retry_us) };
        self.retry_us = (2 * self.retry_us).min(RETRY_US.1);
        self.load.error.clone_from(&error);
        self.events.push_back(Event::Health(Err(error)));
    }
}
