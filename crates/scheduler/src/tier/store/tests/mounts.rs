//! Storage that vanishes, and other storage that appears under its path.

use super::*;

const DELETED: Evict = Evict::Owner(Owner(2));

fn shared() -> Rig {
    let config = TierConfig { record_bytes: RECORD_BYTES, shared_run_blocks: 1, ..TierConfig::default() };
    let mut rig = Rig::opening(Store::new(Medium::Shared, Limits::new(1 << 40, None), &config, 20 * SECOND));
    rig.answers_checks = false;
    rig.jobs.clear();
    rig
}

/// Ends an opening of shared storage, and returns the evictions that follow.
fn open(rig: &mut Rig, id: u64, mark: u64) -> Vec<Evict> {
    rig.done(Done::Opened(Ok(Opened { id, mark, ..Opened::default() })));
    finish_jobs(rig)
}

/// Returns the evictions of the sweeps among the jobs.
fn finish_jobs(rig: &mut Rig) -> Vec<Evict> {
    let mut evicted = Vec::new();
    while let Some(job) = rig.jobs.pop_front() {
        match job {
            Job::Sweep(_, _, evictions) => {
                evicted.extend(evictions);
                rig.done(Done::Swept(Ok(Usage::default())));
            }
            Job::Mark(_) | Job::Check => rig.done(Done::Touched(Ok(()))),
            other => panic!("{other:?}"),
        }
    }
    evicted
}

/// Takes the tier down, and waits until it is being opened.
fn lose(rig: &mut Rig) {
    rig.done(Done::Gone("unmounted".into()));
    assert!(!rig.store.is_up());
    rig.wait(300 * SECOND);
    assert!(matches!(rig.jobs.pop_front(), Some(Job::Open)));
}

fn evict(rig: &mut Rig, what: &Evict, index: u64) {
    rig.store.evict(rig.now, what, false, |_| true);
    rig.store.heard(index);
    rig.turn();
}

#[test]
fn storage_that_returns_undergoes_exactly_the_evictions_that_it_has_missed() {
    let mut rig = shared();
    open(&mut rig, 1, 0);
    evict(&mut rig, &Evict::All, 5);
    assert_eq!(finish_jobs(&mut rig), [Evict::All]);
    lose(&mut rig);
    assert_eq!(open(&mut rig, 1, 5), []);
    lose(&mut rig);
    open(&mut rig, 2, 0);
    evict(&mut rig, &DELETED, 9);
    assert_eq!(finish_jobs(&mut rig), [DELETED]);
    lose(&mut rig);
    assert_eq!(open(&mut rig, 1, 5), [DELETED]);
    // The storage is restored from a snapshot.
    lose(&mut rig);
    assert_eq!(open(&mut rig, 1, 0), [Evict::All, DELETED]);
}

#[test]
fn evictions_from_before_the_process_reach_storage_that_is_mounted_late() {
    let mut rig = shared();
    open(&mut rig, 2, 0);
    rig.store.catch_up(rig.now, &[(5, Evict::All), (9, DELETED)]);
    rig.store.heard(9);
    rig.turn();
    assert_eq!(finish_jobs(&mut rig), [Evict::All, DELETED]);
    lose(&mut rig);
    assert_eq!(open(&mut rig, 1, 5), [DELETED]);
}

#[test]
fn storage_that_has_missed_a_forgotten_eviction_is_emptied() {
    let mut rig = shared();
    open(&mut rig, 1, 0);
    for index in 1..=600 {
        evict(&mut rig, &DELETED, index);
        finish_jobs(&mut rig);
    }
    lose(&mut rig);
    assert_eq!(open(&mut rig, 2, 599), [DELETED]);
    lose(&mut rig);
    assert!(open(&mut rig, 3, 10).contains(&Evict::All));
}

#[test]
fn a_disk_that_returns_lacks_the_tenant_that_was_deleted_on_its_stand_in() {
    let deleted = chain(2, 16);
    let mut rig = Rig::new(runs(Owner(2), &deleted));
    lose(&mut rig);
    rig.done(Done::Opened(Ok(Opened::default())));
    evict(&mut rig, &DELETED, 9);
    finish_jobs(&mut rig);
    lose(&mut rig);
    rig.jobs.push_back(Job::Open);
    rig.open(runs(Owner(2), &deleted), Vec::new());
    assert_eq!((rig.store.is_up(), rig.extent(&deleted, 0).end), (true, 0));
}

#[test]
fn idle_storage_is_checked_and_a_lost_mount_is_tried_every_20_s() {
    let mut rig = shared();
    open(&mut rig, 1, 0);
    rig.wait(5 * SECOND);
    assert!(matches!(rig.jobs.pop_front(), Some(Job::Check)));
    rig.done(Done::Gone("unmounted".into()));
    rig.done(Done::Touched(Err("unmounted".into())));
    for _ in 0..10 {
        rig.wait(20 * SECOND);
        assert!(matches!(rig.jobs.pop_front(), Some(Job::Open)));
        rig.done(Done::Opened(Err("nothing is mounted".into())));
    }
}

#[test]
fn the_files_of_a_load_are_closed_after_its_last_read() {
    let mut rig = shared();
    open(&mut rig, 1, 0);
    let closes = |rig: &mut Rig, is_open: bool| {
        rig.store.close_files(|_| is_open);
        rig.turn();
        rig.jobs.drain(..).any(|job| matches!(job, Job::CloseFiles(_)))
    };
    let batch = rig.begin_read(&chain(1, 1), 0);
    assert!(!closes(&mut rig, false));
    rig.done(Done::ReadBatch(batch, vec![Read::Hit]));
    assert_eq!([true, false, false].map(|is_open| closes(&mut rig, is_open)), [false, true, false]);
}

/// Ends the writes among the jobs, and returns their blocks. Other jobs stay in flight.
fn finish_writes(rig: &mut Rig) -> Vec<BlockHash> {
    let mut written = Vec::new();
    while let Some(at) = rig.jobs.iter().position(|job| matches!(job, Job::WriteShared(_))) {
        let Some(Job::WriteShared(run)) = rig.jobs.remove(at) else { unreachable!() };
        written.push(run.key.name);
        rig.done(Done::WrittenShared(Ok(Added { records: 1, ..Added::default() })));
    }
    written
}

#[test]
fn only_blocks_that_are_cached_during_their_eviction_are_written_again_after_its_sweep() {
    let history = chain(1, 8);
    for (what, again) in [(Evict::Prompt(history.clone()), 2..6), (Evict::All, 2..6), (DELETED, 0..0)] {
        let mut rig = shared();
        rig.done(Done::Opened(Ok(Opened::default())));
        rig.done(Done::Swept(Ok(Usage::default())));
        rig.jobs.clear();
        rig.compute(&history[..2]);
        assert_eq!(finish_writes(&mut rig), history[..2]);
        evict(&mut rig, &what, 5);
        rig.compute(&history[..6]);
        assert_eq!(finish_writes(&mut rig), history[2..6]);
        rig.done(Done::Swept(Ok(Usage::default())));
        assert_eq!(finish_writes(&mut rig), history[again], "{what:?}");
    }
}
