//! A store with a real pool, and a driver that answers when the test says so.

mod mounts;
mod waits;

use alloc::collections::VecDeque;
use alloc::sync::Arc;
use alloc::vec;

use millrace_types::message::FaultKind;

use super::*;
use crate::tier::run::{BatchRead, FoundRun};
use crate::tier::shared::Added;
use crate::tier::{Extent, Found, Opened, Read, Usage};

const RECORD_BYTES: u64 = 1 << 20;
const RUN_BLOCKS: usize = 8;
const SECOND: u64 = 1_000_000;
const TENANT: Owner = Owner(1);

fn chain(label: u8, blocks: usize) -> Vec<BlockHash> {
    (0..blocks).map(|at| BlockHash((u128::from(label) << 32 | at as u128).to_le_bytes())).collect()
}

/// The runs of a chain, as a listing finds them.
fn runs(owner: Owner, chain: &[BlockHash]) -> Vec<FoundRun> {
    let run = |first: usize| {
        let hashes = chain[first..].iter().copied().take(RUN_BLOCKS).collect();
        FoundRun::new(Found { key: Key::of(owner, chain, first), bytes: RECORD_BYTES, stamp_us: -1 }, hashes)
    };
    (0..chain.len()).step_by(RUN_BLOCKS).map(run).collect()
}

fn fault(kind: FaultKind, path: &str) -> StorageFault {
    StorageFault::new(kind, path.into(), String::new())
}

struct Rig {
    store: Store,
    pool: Pool,
    now: Time,
    demand: Demand,
    waiter: Option<u64>,
    block_compute_ns: u64,
    /// Whether a check of idle storage succeeds at once, instead of joining the jobs.
    answers_checks: bool,
    jobs: VecDeque<Job>,
    faults: Vec<StorageFault>,
}

impl Rig {
    /// A disk with these runs, a write delay of 30 s and a shutdown timeout of 20 s.
    fn new(listed: Vec<FoundRun>) -> Self {
        let config =
            TierConfig { record_bytes: RECORD_BYTES, run_blocks: RUN_BLOCKS, write_delay_us: 30 * SECOND, ..TierConfig::default() };
        let store = Store::new(Medium::Disk, Limits::new(1 << 40, None), &config, 20 * SECOND);
        let mut rig = Self::opening(store);
        rig.open(listed, Vec::new());
        rig
    }

    fn opening(store: Store) -> Self {
        let mut rig = Self {
            store,
            pool: Pool::new(4096),
            now: Time(1),
            demand: Demand::None,
            waiter: None,
            block_compute_ns: 100_000_000,
            answers_checks: true,
            jobs: VecDeque::new(),
            faults: Vec::new(),
        };
        rig.turn();
        rig
    }

    fn open(&mut self, listed: Vec<FoundRun>, faults: Vec<StorageFault>) {
        assert!(matches!(self.jobs.pop_front(), Some(Job::Open)));
        let mut opened = Opened { faults, ..Opened::default() };
        opened.index_runs(listed, Vec::new(), 0);
        self.done(Done::Opened(Ok(opened)));
    }

    fn conditions(&self) -> Conditions<'_> {
        let Self { now, demand, waiter, block_compute_ns, .. } = *self;
        Conditions { now, pool: &self.pool, demand, waiter, block_compute_ns }
    }

    fn turn(&mut self) {
        loop {
            let Self { now, demand, waiter, block_compute_ns, .. } = *self;
            self.store.turn(&Conditions { now, pool: &self.pool, demand, waiter, block_compute_ns });
            self.store.check();
            while let Some(event) = self.store.poll() {
                match event {
                    Event::Job(Job::Check) if self.answers_checks => self.store.done(now, Done::Touched(Ok(()))),
                    Event::Job(job) => self.jobs.push_back(job),
                    Event::Fault(fault) => self.faults.push(fault),
                    _ => {}
                }
            }
            if !self.store.is_due(&self.conditions()) {
                return;
            }
        }
    }

    fn wait(&mut self, us: u64) {
        self.now = self.now.after(us);
        self.turn();
    }

    fn done(&mut self, done: Done) {
        self.store.done(self.now, done);
        self.turn();
    }

    fn compute(&mut self, chain: &[BlockHash]) {
        let mut table = self.pool.acquire(chain);
        for at in table.len()..chain.len() {
            let key = Key::of(TENANT, chain, at);
            table.extend(self.pool.alloc(1).unwrap());
            self.pool.publish(table[at], key.parent, key.name, TENANT);
            self.store.on_cached(self.now, key.name, Some(key));
        }
        for slot in table.into_iter().rev() {
            self.pool.release(slot);
        }
        self.turn();
    }

    /// Ends all writes, at so many records a second.
    fn write_all(&mut self, records_per_s: u64) {
        while let Some(Job::WriteRun(run)) = self.jobs.pop_front() {
            self.now = self.now.after(run.blocks.len() as u64 * SECOND / records_per_s);
            self.done(Done::WrittenRun(Ok(run.blocks.len())));
        }
    }

    /// Begins the read of one block, and takes its job.
    fn begin_read(&mut self, chain: &[BlockHash], block: usize) -> Arc<BatchRead> {
        let gate = AttemptId::default();
        let read =
            BlockRead { owner: TENANT, chain, block, gate, generation: Generation(0), needs_window: false, slice: Slice::WHOLE };
        self.store.read_batch(self.now, read, 1, Vec::new());
        self.turn();
        let Some(Job::ReadBatch(batch)) = self.jobs.pop_back() else { panic!("the block is not read") };
        batch
    }

    fn read(&mut self, chain: &[BlockHash], block: usize, result: Read) {
        let batch = self.begin_read(chain, block);
        self.done(Done::ReadBatch(batch, vec![result]));
    }

    fn extent(&self, chain: &[BlockHash], from: usize) -> Extent {
        self.store.index().unwrap().extent(chain, from)
    }
}

#[test]
fn a_damaged_file_costs_its_own_blocks_and_is_written_again() {
    let history = chain(1, 32);
    let cases =
        [(FaultKind::Corrupt, 12..13), (FaultKind::Cut, 12..16), (FaultKind::Missing, 8..16), (FaultKind::Unreadable, 8..16)];
    for (kind, lost) in cases {
        let mut rig = Rig::new(runs(TENANT, &history));
        for _ in 0..5 {
            rig.read(&history, 12, Read::Lost(Box::new(fault(kind, "second"))));
        }
        assert_eq!(rig.extent(&history, 0), Extent { end: lost.start, gap_end: lost.end, resumes: true, is_unwritten: false });
        assert_eq!(rig.extent(&history, lost.end).end, 32);
        assert_eq!(Vec::from_iter(rig.faults.iter().map(|fault| (fault.kind(), fault.blocks))), [(kind, lost.len() as u64)]);
        let load = rig.store.load(rig.now);
        assert_eq!((load.up, load.blocks, load.damaged_blocks, load.damaged_files), (true, 32, lost.len() as u64, 1));

        rig.compute(&history[..lost.end]);
        let Some(Job::WriteRun(repair)) = rig.jobs.pop_front() else { panic!("{kind:?} is not repaired") };
        let written = Vec::from_iter(repair.blocks.iter().map(|(hash, _)| *hash));
        assert_eq!(written, history[if repair.replaces.is_some() { 12..13 } else { 8..16 }]);
        assert_eq!((repair.replaces.is_some(), rig.extent(&history, 0).end), (kind == FaultKind::Corrupt, 32));
    }
}

#[test]
fn a_damaged_run_with_records_of_another_size_is_replaced_from_the_damage_on() {
    let history = chain(1, RUN_BLOCKS);
    let mut listing = runs(TENANT, &history);
    listing[0].first.bytes = 2 * RECORD_BYTES;
    let mut rig = Rig::new(listing);
    rig.read(&history, 3, Read::Lost(Box::new(fault(FaultKind::Corrupt, "first"))));

    rig.compute(&history[..4]);
    assert!(matches!(rig.jobs.pop_front(), Some(Job::Truncate(key, _)) if key.name == history[3]));
    let Some(Job::WriteRun(run)) = rig.jobs.pop_front() else { panic!("the block is not written again") };
    assert_eq!((run.key.name, run.replaces, rig.extent(&history, 0).end), (history[3], None, 4));
}

#[test]
fn the_runs_after_a_file_that_a_listing_lacks_are_read_and_return_to_the_index() {
    let history = chain(1, 32);
    let mut rig = Rig::new(runs(TENANT, &history).split_off(1));
    assert_eq!((rig.jobs.len(), rig.faults[0].kind()), (0, FaultKind::Missing), "nothing is deleted");
    assert_eq!(rig.extent(&history, 0), Extent { end: 0, gap_end: 8, resumes: true, is_unwritten: false });
    assert_eq!(rig.extent(&history, 11).end, 32);
    rig.read(&history, 20, Read::Hit);
    rig.compute(&history[..8]);
    rig.write_all(100);
    assert!(history.iter().all(|hash| rig.store.index().unwrap().has(hash)));
}

#[test]
fn a_drive_that_returns_serves_again_without_the_tenant_that_was_deleted_meanwhile() {
    let (kept, deleted) = (chain(1, 32), chain(2, 16));
    let listing = [runs(TENANT, &kept), runs(Owner(2), &deleted)].concat();
    let mut rig = Rig::new(listing.clone());
    rig.done(Done::DriveLost(fault(FaultKind::LostDrive, "b")));
    rig.read(&kept, 8, Read::Missing);
    assert_eq!(rig.extent(&kept, 0), Extent { end: 8, gap_end: 16, resumes: true, is_unwritten: false });
    rig.store.evict(rig.now, &Evict::Owner(Owner(2)), false, |_| true);
    rig.turn();
    let Some(Job::Remove(keys)) = rig.jobs.pop_front() else { panic!("the other drives delete the tenant") };
    rig.done(Done::Removed(keys, Ok(())));
    assert_eq!(Vec::from_iter(rig.store.faults(rig.now).map(|fault| (fault.path, fault.blocks))), [("b".into(), 8)]);

    rig.wait(60 * SECOND);
    assert!(matches!(rig.jobs.pop_front(), Some(Job::CheckDrives)));
    rig.done(Done::DrivesChecked(true));
    assert!(rig.store.may_read(), "reads go on while the disk is listed");
    rig.open(listing, vec![]);
    assert_eq!([rig.extent(&kept, 0).end, rig.extent(&deleted, 0).end], [32, 0]);
    assert_eq!((rig.store.faults(rig.now).count(), rig.store.load(rig.now).lost_drives), (0, 0));
}

#[test]
fn a_deletion_hides_only_the_chains_of_its_tenant() {
    let (own, other) = (chain(1, 16), chain(2, 10_000));
    let mut rig = Rig::new([runs(TENANT, &own), runs(Owner(2), &other)].concat());
    rig.store.evict(rig.now, &Evict::Prompt(other.clone()), false, |_| true);
    assert_eq!([rig.store.hides(TENANT, &own), rig.store.hides(Owner(2), &other)], [None, Some(Hidden::ForNow)]);
    rig.store.evict(rig.now, &Evict::Owner(Owner(2)), false, |_| true);
    assert_eq!([rig.store.hides(TENANT, &own), rig.store.hides(Owner(2), &other)], [None, Some(Hidden::ForGood)]);
    rig.turn();
    assert_eq!(rig.store.hides(Owner(2), &other), None);
}

#[test]
fn the_backlog_fits_half_the_shutdown_timeout_at_the_measured_rate() {
    for records_per_s in [2, 30, 100] {
        let mut rig = Rig::new(Vec::new());
        let mut most = 0;
        for label in 0..200 {
            rig.compute(&chain(label, RUN_BLOCKS));
            rig.write_all(records_per_s);
            most = most.max(rig.store.unwritten_blocks() as u64);
        }
        assert!(
            (10 * records_per_s - RUN_BLOCKS as u64..=10 * records_per_s).contains(&most),
            "{most} at {records_per_s} a second"
        );
    }
}

#[test]
fn a_slow_write_that_makes_progress_keeps_the_tier_up_and_a_silent_one_keeps_no_block() {
    let history = chain(1, 16);
    let mut rig = Rig::new(Vec::new());
    rig.compute(&history);
    for _ in 0..30 {
        rig.wait(SECOND);
        rig.done(Done::Progress);
    }
    assert!(rig.store.is_up() && rig.store.guards(&history[0]));
    rig.wait(6 * SECOND);
    assert!(rig.store.is_up() && !rig.store.guards(&history[0]));
    rig.wait(6 * SECOND);
    assert!(!rig.store.is_up());
}

#[test]
fn a_read_that_waits_for_a_slow_write_keeps_the_tier_up() {
    let history = chain(1, RUN_BLOCKS);
    let mut rig = Rig::new(Vec::new());
    rig.store.flush();
    rig.compute(&history);
    assert!(matches!(rig.jobs.pop_front(), Some(Job::WriteRun(_))));
    rig.begin_read(&history, 0);
    for _ in 0..30 {
        rig.wait(SECOND);
        rig.done(Done::Progress);
    }
    rig.done(Done::WrittenRun(Ok(RUN_BLOCKS)));
    rig.wait(9 * SECOND);
    assert!(rig.store.is_up());
    rig.wait(2 * SECOND);
    assert!(!rig.store.is_up());
}

#[test]
fn a_tier_that_comes_back_gets_what_the_pool_cached_before_and_during_its_outage() {
    let history = chain(1, 2 * RUN_BLOCKS);
    let mut rig = Rig::new(Vec::new());
    rig.compute(&history[..4]);
    rig.store.base.fail("unmounted".into());
    rig.turn();
    rig.compute(&history);
    assert!(!rig.store.is_up() && !rig.store.guards(&history[0]));
    rig.wait(6 * SECOND);
    rig.open(Vec::new(), Vec::new());
    rig.write_all(100);
    assert_eq!(rig.extent(&history, 0).end, history.len());
}

#[test]
fn the_queue_of_a_tier_that_is_down_is_bounded_by_the_pool() {
    let mut rig = Rig::new(Vec::new());
    rig.store.base.fail("unmounted".into());
    rig.turn();
    for label in 0..30 {
        rig.compute(&chain(label, 1000));
        assert!(rig.store.unwritten_blocks() <= 2 * 4096);
    }
    assert!(rig.pool.cached_names().all(|hash| rig.store.is_unwritten(&hash)));
    assert_eq!(rig.store.load(rig.now).dropped_blocks + rig.store.unwritten_blocks() as u64, 30_000);
}

#[test]
fn shared_storage_gets_the_start_of_a_run_whose_end_was_evicted() {
    let history = chain(1, RUN_BLOCKS);
    let config = TierConfig { record_bytes: RECORD_BYTES, shared_run_blocks: RUN_BLOCKS, ..TierConfig::default() };
    let store = Store::new(Medium::Shared, Limits::new(1 << 40, None), &config, 20 * SECOND);
    let mut rig = Rig { store, ..Rig::new(Vec::new()) };
    rig.done(Done::Opened(Ok(Opened::default())));
    rig.done(Done::Swept(Ok(Usage::default())));
    rig.compute(&history);
    rig.jobs.clear();
    rig.store.on_evicted(&history[RUN_BLOCKS - 1]);
    rig.done(Done::WrittenShared(Ok(Added { dropped: RUN_BLOCKS, ..Added::default() })));
    let Some(Job::WriteShared(rest)) = rig.jobs.pop_front() else { panic!("the cached blocks are not written") };
    assert_eq!(Vec::from_iter(rest.blocks.iter().map(|(hash, _)| *hash)), history[..RUN_BLOCKS - 1]);
    assert_eq!(rig.store.load(rig.now).dropped_blocks, 1);
}

#[test]
fn shared_storage_gets_the_runs_again_that_it_lacks_before_a_new_one() {
    let history = chain(1, 3 * RUN_BLOCKS);
    let config = TierConfig { record_bytes: RECORD_BYTES, shared_run_blocks: RUN_BLOCKS, ..TierConfig::default() };
    let mut rig = Rig::opening(Store::new(Medium::Shared, Limits::new(1 << 40, None), &config, 20 * SECOND));
    rig.done(Done::Opened(Ok(Opened::default())));
    rig.done(Done::Swept(Ok(Usage::default())));
    rig.compute(&history);
    rig.jobs.clear();
    for follows_gap in [false, false, true] {
        rig.done(Done::WrittenShared(Ok(Added { records: RUN_BLOCKS, follows_gap, ..Added::default() })));
    }
    let Some(Job::WriteShared(again)) = rig.jobs.pop_front() else { panic!("the gap is not filled") };
    assert_eq!(Vec::from_iter(again.blocks.iter().map(|(hash, _)| *hash)), history[RUN_BLOCKS..2 * RUN_BLOCKS]);
    assert_eq!(again.previous_run, Some(Key::new(TENANT, None, history[RUN_BLOCKS - 1])));
}
