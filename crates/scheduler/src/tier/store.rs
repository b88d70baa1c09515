//! One storage tier: a disk or shared storage, behind what both have in common.
//!
//! [`base`] has the health, the limits and the jobs in flight. [`disk`] and [`shared`] decide what is written, kept and deleted.
//! Every block that the pool caches waits in [`pending`] for its write. The pool does not evict it meanwhile, unless the tier is too
//! slow or silent. Storage that fails or stalls is taken down and tried again later. It then gets the blocks that the pool still has.

mod backlog;
mod base;
mod batches;
mod disk;
mod evictions;
mod faults;
mod jobs;
mod pending;
mod rate;
mod shared;
mod space;
#[cfg(test)]
mod tests;
mod upkeep;

use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::ids::{AttemptId, BlockHash, Generation, Slot, Time};
use millrace_types::message::{Evict, LossReason, StorageFault, StoreLoad};
use millrace_types::planted::{Bug, planted};

use self::base::{Base, State};
use self::disk::Disk;
pub(crate) use self::evictions::Hidden;
use self::jobs::STALL_US;
use self::shared::Shared;
use self::upkeep::Upkeep;
use super::run::{RunPages, Slice};
use super::{Done, Index, Job, Key, Limits, Medium, Probe, Quotas, TierConfig};
use crate::pool::Pool;

/// What the node has to do or to know.
#[derive(Debug)]
pub(crate) enum Event {
    Job(Job),
    /// A disk's index has what opening found.
    Opened,
    /// A disk has given up this index.
    Closed(Box<Index>),
    /// A disk no longer holds this block.
    Lost(BlockHash, LossReason),
    /// A disk holds this block again.
    Regained(BlockHash),
    /// Shared storage has got this block although the pool evicted it during its write.
    WrittenLate(BlockHash),
    /// The tier came up, or went down for this reason.
    Health(Result<(), String>),
    /// A file or a drive has lost records.
    Fault(StorageFault),
}

/// How urgently the pool needs its unwritten blocks written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Demand {
    #[default]
    None,
    /// An admission might have to wait for them.
    Soon,
    /// An allocation waits for them.
    Awaited,
}

/// What a store has to know of its node to decide when it writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Conditions<'a> {
    pub now: Time,
    /// It has no unpolled changes.
    pub pool: &'a Pool,
    pub demand: Demand,
    /// Tells the admissions apart that wait for writes one after another.
    pub waiter: Option<u64>,
    /// The time that the node takes to compute a block.
    pub block_compute_ns: u64,
}

/// A request's use of a chain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChainUse<'a> {
    pub owner: Owner,
    pub chain: &'a [BlockHash],
    /// The leading blocks that the pool has.
    pub cached: usize,
    /// The prefixes that it asks to retain: their blocks, and their lifetimes in microseconds.
    pub retain: &'a [(usize, u64)],
}

/// The read of one block of a chain through a gate.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlockRead<'a> {
    pub owner: Owner,
    pub chain: &'a [BlockHash],
    pub block: usize,
    pub gate: AttemptId,
    pub generation: Generation,
    /// Whether the block's window record is read too.
    pub needs_window: bool,
    pub slice: Slice,
}

#[derive(Debug)]
enum Kind {
    Disk(Box<Disk>),
    Shared(Box<Shared>),
}

#[derive(Debug)]
pub(crate) struct Store {
    base: Base,
    kind: Kind,
    upkeep: Upkeep,
}

/// A set of blocks that reaches this size begins anew, which costs only some records.
const REMEMBERED_MAX: usize = 1 << 17;

fn remember(set: &mut alloc::collections::BTreeSet<BlockHash>, hash: BlockHash) {
    if set.len() == REMEMBERED_MAX {
        set.clear();
    }
    set.insert(hash);
}

impl Store {
    /// A tier that is about to open. What it has not written must fit into `shutdown_timeout_us`.
    pub fn new(medium: Medium, limits: Limits, config: &TierConfig, shutdown_timeout_us: u64) -> Self {
        let base = Base::new(medium, limits, config, shutdown_timeout_us);
        let kind = match medium {
            Medium::Disk => Kind::Disk(Box::new(Disk::new(&base))),
            Medium::Shared => Kind::Shared(Box::new(Shared::new(config))),
        };
        Self { base, kind, upkeep: Upkeep::default() }
    }

    pub fn poll(&mut self) -> Option<Event> {
        self.base.jobs.events.pop_front()
    }

    pub const fn medium(&self) -> Medium {
        self.base.medium
    }

    /// A disk's index.
    pub fn index(&self) -> Option<&Index> {
        match &self.kind {
            Kind::Disk(disk) => Some(&disk.index),
            Kind::Shared(_) => None,
        }
    }

    pub fn is_opening(&self) -> bool {
        self.base.state == State::Opening
    }

    pub fn is_up(&self) -> bool {
        self.base.is_up()
    }

    /// Whether an eviction that is under way may concern this chain. What an operator evicted must not be found.
    pub fn hides(&self, owner: Owner, chain: &[BlockHash]) -> Option<Hidden> {
        self.base.evictions.hides(owner, chain)
    }

    /// Whether an operator has just evicted blocks that may be of this chain.
    pub fn has_deleted(&self, now: Time, owner: Owner, chain: &[BlockHash]) -> bool {
        self.base.evictions.was_recent(now, owner, chain)
    }

    /// Whether nothing waits to be written or deleted.
    pub fn is_flushed(&self) -> bool {
        let base = &self.base;
        let is_idle = base.evictions.are_done() && base.pending.is_empty() && base.jobs.is_idle() && !base.space.has_unwritten();
        !base.is_up() || is_idle && self.index().is_none_or(|index| !index.is_busy())
    }

    /// Whether [`Self::turn`] has work to do now.
    pub fn is_due(&self, conditions: &Conditions) -> bool {
        match &self.kind {
            Kind::Disk(disk) => disk.is_busy() || disk.may_write(&self.base) && self.base.has_due_writes(conditions),
            Kind::Shared(shared) => shared.may_write(&self.base) && self.base.has_due_writes(conditions),
        }
    }

    pub fn load(&self, now: Time) -> StoreLoad {
        let mut load = self.base.load(now);
        if let Some(index) = self.index() {
            load.blocks = index.len() as u64;
            load.bytes = index.bytes();
        }
        load
    }

    /// The lost drives, the last files that were found damaged, and a file system that is full.
    pub fn faults(&self, now: Time) -> impl Iterator<Item = StorageFault> {
        self.base.faults.report(now).chain(self.base.full_file_system())
    }

    /// The blocks without a window that the tier can hold; 0 while it is not in use.
    pub fn capacity_blocks(&self) -> u64 {
        if !self.is_up() {
            return 0;
        }
        self.capacity_bytes() / self.base.sizes.bare().max(1)
    }

    /// The configured size, or less if the file system was found full.
    fn capacity_bytes(&self) -> u64 {
        let held_bytes = self.index().map_or(self.base.load.bytes, Index::bytes);
        self.base.space.known_limit(held_bytes).unwrap_or(self.base.limits.bytes)
    }

    /// The blocks that a disk can take without an eviction, after those that wait for their write.
    pub fn spare_blocks(&self) -> u64 {
        self.free_blocks().saturating_sub(self.base.pending.waiting_blocks() as u64)
    }

    fn free_blocks(&self) -> u64 {
        let free_bytes = self.index().map_or(0, |index| self.capacity_bytes().saturating_sub(index.bytes()));
        free_bytes / self.base.sizes.bare().max(1)
    }

    /// Whether the tier can be relied on to write a chain of so many blocks of a tenant.
    pub fn will_write(&self, owner: Owner, blocks: usize) -> bool {
        let quota_blocks = self.base.quotas.of(owner) / self.base.sizes.bare().max(1);
        self.base.guards && blocks as u64 <= self.capacity_blocks().min(quota_blocks)
    }

    /// The read rate in bytes a second, as measured or else as limited; 0 if it is unknown.
    pub fn read_rate(&self, now: Time) -> u64 {
        self.base.read_rate(now)
    }

    /// For how long reads have been in flight without one of them ending.
    pub const fn silent_us(&self, now: Time) -> u64 {
        self.base.jobs.reads.silent_us(now)
    }

    /// The blocks that wait for their write, or whose write is in flight.
    pub fn unwritten_blocks(&self) -> usize {
        self.base.unwritten_blocks()
    }

    /// Whether a block's write has not even been queued.
    pub fn delays(&self, hash: &BlockHash) -> bool {
        self.base.pending.backlog.has(hash)
    }

    /// Whether a block waits for its write, or its write is in flight.
    pub fn is_unwritten(&self, hash: &BlockHash) -> bool {
        self.base.pending.has(hash) || matches!(&self.kind, Kind::Shared(shared) if shared.defers(hash))
    }

    /// Whether the tier has never had to delete or refuse a record for lack of space, and has no such need now.
    pub fn has_always_had_room(&self) -> bool {
        let [(_, displaced), ..] = self.base.load.deleted.by_cause();
        displaced == 0 && self.base.load.full_writes == 0 && self.free_blocks() > 0
    }

    /// Whether the pool must keep a block for this tier.
    pub fn guards(&self, hash: &BlockHash) -> bool {
        self.base.guards && self.base.pending.has(hash)
    }

    /// The blocks for which [`Self::guards`] may have changed since the last call.
    pub fn take_changed(&mut self) -> Vec<BlockHash> {
        self.base.pending.take_changed()
    }

    /// How much longer a block is retained here; 0 if it is not.
    pub fn retained_us(&self, now: Time, hash: &BlockHash) -> u64 {
        self.base.retention.left_us(now, hash)
    }

    /// The blocks of a run on shared storage.
    pub const fn group_blocks(&self) -> usize {
        self.base.sizes.run_blocks
    }

    /// Whether a disk has block `at` of a chain, and it is not known to be bare.
    pub fn has_window(&self, chain: &[BlockHash], at: usize) -> bool {
        matches!(&self.kind, Kind::Disk(disk) if disk.has_window_in(&self.base, chain, at))
    }

    /// The pool has cached a block. `key` is `None` if the pool has evicted it since.
    pub fn on_cached(&mut self, now: Time, hash: BlockHash, key: Option<Key>) {
        match &mut self.kind {
            Kind::Disk(disk) => disk.on_cached(&mut self.base, now, hash, key),
            Kind::Shared(shared) => shared.on_cached(&mut self.base, now, hash, key),
        }
    }

    /// The pool has cached a block that came from shared storage.
    pub fn on_loaded(&mut self, hash: &BlockHash) {
        if let Kind::Shared(shared) = &mut self.kind {
            shared.on_loaded(hash);
        }
    }

    /// A request uses `chain`, of which the pool has the first `cached` blocks, and asks to retain some of it.
    pub fn on_used(&mut self, now: Time, usage: ChainUse<'_>) {
        self.base.retention.used(now, usage.owner, usage.chain, usage.retain);
        self.apply_retention();
        match &mut self.kind {
            Kind::Disk(disk) => disk.on_used(&mut self.base, now, usage),
            Kind::Shared(shared) => shared.on_used(&mut self.base, now, usage),
        }
    }

    /// A request names the end of `chain` as a place to resume at. Only on shared storage do windows age apart from their blocks.
    pub fn on_place_used(&mut self, now: Time, owner: Owner, chain: &[BlockHash]) {
        if let Kind::Shared(shared) = &self.kind {
            shared.touch(&mut self.base, now, owner, chain);
        }
    }

    /// Whether the tier works and retains a block.
    pub fn retains(&self, now: Time, hash: &BlockHash) -> bool {
        !self.base.is_down() && self.base.retention.left_us(now, hash) > 0
    }

    /// A probe has found the first `stored` blocks of a chain on shared storage, and the pool has the first `cached`.
    pub fn on_probed(&mut self, now: Time, usage: ChainUse<'_>, stored: usize) {
        if let Kind::Shared(shared) = &self.kind {
            shared.touch(&mut self.base, now, usage.owner, &usage.chain[..stored]);
            for hash in usage.chain[..usage.cached].iter().skip(stored) {
                if !self.base.pending.is_due(hash) {
                    self.base.queue(*hash);
                }
            }
        }
    }

    /// Another node will write so many blocks that end with `last`, so this tier need not.
    pub fn excuse(&mut self, last: &BlockHash, blocks: usize) {
        self.base.pending.excuse(last, blocks);
    }

    /// The pool has evicted a block, so its slot may be written from the next output on.
    pub fn on_evicted(&self, hash: &BlockHash) {
        if !planted(Bug::EvictedBlockWritten) {
            for write in self.base.jobs.run_writes() {
                write.revoke(hash);
            }
        }
    }

    /// The window pages of a slot change with the next output.
    pub fn on_remapped(&self, slot: Slot) {
        for write in self.base.jobs.run_writes().filter(|write| write.pages == RunPages::Window) {
            write.revoke_if(|(_, own)| *own == slot);
        }
    }

    /// Queues a block of the pool whose window has become valuable.
    pub fn offer_window(&mut self, hash: BlockHash) {
        // A block that still waits takes its window with it.
        if self.base.sizes.bare_bytes.is_none() || self.base.is_down() || self.delays(&hash) {
            return;
        }
        match &self.kind {
            Kind::Disk(disk) if disk.has_window(&self.base, &hash) => {}
            Kind::Disk(_) => _ = self.base.pending.push_back(hash),
            Kind::Shared(_) => self.base.pending.push_window(hash),
        }
    }

    /// Deletes the window records of blocks whose windows are no longer valuable.
    pub fn drop_windows(&mut self, now: Time, keys: &[Key]) {
        let had_record = |key: &Key| match &mut self.kind {
            Kind::Disk(disk) => disk.own_windows.remove(&key.name) && disk.index.remove_window(&key.name),
            Kind::Shared(shared) => shared.forget_window(&key.name),
        };
        let stored = Vec::from_iter(keys.iter().copied().filter(had_record));
        if !self.base.is_down() {
            self.base.remove_windows(now, &stored);
        }
    }

    /// Ends the write delay, because the node stops.
    pub const fn flush(&mut self) {
        self.base.pending.backlog.set_delay(0);
    }

    pub fn may_read(&self) -> bool {
        self.is_up() && self.base.jobs.may_read()
    }

    /// Has the driver close the files that it has read for gates which are no longer open.
    pub fn close_files(&mut self, is_open: impl Fn(AttemptId) -> bool) {
        self.upkeep.close_files(&mut self.base, is_open);
    }

    /// Starts a job that ends with [`Done::Probed`].
    pub fn probe(&mut self, now: Time, probe: Probe) {
        self.base.begin_read(now, Job::Probe(probe));
    }

    /// Whether a tenant's chain may have a gap although no file was lost. This node may have had to leave blocks out, or a sweep may
    /// have taken a chain's start while another node added to its end. Sweeps delete only for a quota, or from storage that fills up.
    pub fn may_have_gaps(&self, owner: Owner) -> bool {
        let (load, limit_bytes) = (&self.base.load, self.base.bytes_max().min(self.base.quotas.of(owner)));
        load.dropped_blocks > 0 || load.bytes > limit_bytes / 2
    }

    /// A load has found blocks on shared storage after these, which were not there.
    pub fn on_gap_found(&mut self, now: Time, last: BlockHash, blocks: u64) {
        self.base.note_file(now, faults::missing_file(last, blocks));
    }

    /// Carries out an operator's eviction, now or as soon as possible. Returns how many blocks are known to go. Of the first few
    /// thousand, it counts only those for which `counts` holds.
    pub fn evict(&mut self, now: Time, what: &Evict, dry_run: bool, counts: impl Fn(&BlockHash) -> bool) -> u64 {
        let blocks = match &self.kind {
            Kind::Disk(disk) => disk.count(what, counts),
            Kind::Shared(_) => 0,
        };
        if !dry_run {
            self.base.evictions.remember(what);
            self.begin_eviction(now, what);
        }
        blocks
    }

    /// Frees the space of these blocks and of all that continue them. Shared storage has no index, and deletes them by their age.
    pub fn drop_trees(&mut self, now: Time, roots: &[BlockHash]) {
        if let Kind::Disk(disk) = &mut self.kind {
            disk.drop_trees(&mut self.base, now, roots);
        }
    }

    fn begin_eviction(&mut self, now: Time, what: &Evict) {
        self.base.pending.forget(what);
        self.base.evictions.begin(now, what);
        match &mut self.kind {
            Kind::Disk(disk) => disk.evict(&mut self.base, now, what),
            Kind::Shared(shared) => shared.on_eviction(),
        }
    }

    /// Takes the log's evictions from before this process, and carries out those that the storage has not seen.
    pub fn catch_up(&mut self, now: Time, earlier: &[(u64, Evict)]) {
        self.base.evictions.set_earlier(earlier);
        for what in self.base.take_missed_evictions() {
            self.begin_eviction(now, &what);
        }
    }

    /// Every eviction up to this log index has been passed to this store.
    pub const fn heard(&mut self, index: u64) {
        self.base.evictions.heard = Some(index);
    }

    /// Deletes a disk's records of tenants that were deleted while this node was not running.
    pub fn keep_tenants(&mut self, now: Time, existing: &[Owner]) {
        let Kind::Disk(disk) = &mut self.kind else { return };
        for owner in disk.deleted_tenants(existing) {
            self.begin_eviction(now, &Evict::Owner(owner));
        }
    }

    /// Until the first call no quota applies, because the default could cut a tenant that has a larger one.
    pub fn set_quotas(&mut self, now: Time, own: &[(Owner, u64)]) {
        let quotas = Quotas::new(own, self.base.limits.tenant_bytes).with_weights(self.base.quotas.weights().clone());
        if quotas == self.base.quotas {
            return;
        }
        self.base.set_quotas(quotas, own);
        self.apply_retention();
        match &mut self.kind {
            Kind::Disk(disk) => disk.apply_quotas(&mut self.base, now),
            Kind::Shared(shared) => shared.sweep_at(now),
        }
    }

    /// A full disk is shared by these weights.
    pub fn set_weights(&mut self, weights: &crate::weights::Weights) {
        self.base.quotas = self.base.quotas.clone().with_weights(weights.clone());
        if let Kind::Disk(disk) = &mut self.kind {
            disk.index.set_weights(weights);
        }
    }

    pub const fn knows_quotas(&self) -> bool {
        self.base.quotas.are_known()
    }

    /// Does what is due.
    pub fn turn(&mut self, conditions: &Conditions) {
        let now = conditions.now;
        self.base.retention.expire(now);
        self.apply_retention();
        self.base.space.end_pause(now);
        if self.base.is_up() && self.base.jobs.is_stalled(now) {
            self.base.fail(format!("no answer within {} s", STALL_US / 1_000_000));
        }
        self.go_down_if_failed(now);
        match &mut self.kind {
            Kind::Disk(disk) => disk.turn(&mut self.base, conditions),
            Kind::Shared(shared) => shared.turn(&mut self.base, conditions),
        }
        self.go_down_if_failed(now);
        let is_sweeping = matches!(&self.kind, Kind::Shared(shared) if shared.is_sweeping());
        if !is_sweeping {
            self.base.reopen_if_due(now);
        }
        if self.base.is_down() {
            self.base.load.dropped_blocks += self.base.pending.drop_evicted(conditions.pool) as u64;
        }
        self.upkeep.check_if_idle(&mut self.base, now);
        self.base.decide_guard(conditions);
    }

    pub fn done(&mut self, now: Time, done: Done) {
        if let Done::ReadBatch(batch, _) = &done {
            self.end_batch(batch);
        }
        let base = &mut self.base;
        match (done, &mut self.kind) {
            (Done::Gone(error), _) if base.is_up() => {
                base.load.errors += 1;
                base.fail(error);
            }
            (Done::Progress, _) => base.on_progress(now),
            (Done::Touched(result), _) => base.touched(now, result),
            (Done::Probed(..), _) => base.probed(now),
            (done, Kind::Disk(disk)) => disk.done(base, now, done),
            (done, Kind::Shared(shared)) => shared.done(base, now, done),
        }
        self.go_down_if_failed(now);
    }

    pub fn check(&self) {
        if let Some(index) = self.index() {
            index.check();
        }
        self.base.check();
    }

    fn apply_retention(&mut self) {
        match &mut self.kind {
            Kind::Disk(disk) => disk.apply_retention(&mut self.base),
            Kind::Shared(_) => drop(self.base.retention.take_changes()),
        }
    }

    fn go_down_if_failed(&mut self, now: Time) {
        let Some(error) = self.base.take_failure() else { return };
        if let Kind::Disk(disk) = &mut self.kind {
            disk.close(&mut self.base);
        }
        self.base.go_down(now, error);
    }
}
