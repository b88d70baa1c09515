//! Scenarios in which the storage driver meets damaged files, lost drives and slow writes. Each panics if a promise is broken.

use std::sync::Arc;

use millrace_scheduler::tier::run::{RunPages, RunWrite};
use millrace_scheduler::tier::{Done, Job, Medium, Quotas, Read};
use millrace_types::ids::Time;
use millrace_types::message::{Evict, FaultKind};

use super::bench::{Bench, Chain, read_job};
use super::mount::Trouble;
use super::records::RecordFile;
use super::volume::Outage;

const FILE_FAULTS: [FaultKind; 4] = [FaultKind::Corrupt, FaultKind::Cut, FaultKind::Missing, FaultKind::Unreadable];
const CHAIN: Chain = Chain(1);
const FOREVER: Time = Time(u64::MAX);

/// A read names the damaged run and its fault, other runs stay readable, and a write of the same run repairs it.
pub fn damaged_run_of_a_disk() {
    for (kind, by_layer) in FILE_FAULTS.into_iter().flat_map(|kind| [(kind, true), (kind, false)]) {
        let mut bench = disk_with_two_runs(by_layer);
        let path = damage(&bench, &bench.file(&CHAIN.key(0)), kind);
        assert_lost(&read(&mut bench, 0, 3), kind, &path);
        assert_eq!(read(&mut bench, 4, 4), Read::Bare);
        assert!(matches!(bench.run(Job::Touch(CHAIN.key(0), 1_000_000)), Done::Touched(Ok(()))));
        assert!(matches!(bench.run(CHAIN.write_run(0..4)), Done::WrittenRun(Ok(4))));
        assert_eq!(read(&mut bench, 0, 3), Read::Bare);

        for deletion in [Job::Truncate(CHAIN.key(3), CHAIN.location(0, 3)), Job::Remove(vec![CHAIN.key(0)])] {
            bench.run(CHAIN.write_run(0..4));
            damage(&bench, &bench.file(&CHAIN.key(0)), kind);
            assert!(matches!(bench.run(deletion), Done::Removed(_, Ok(()))), "{kind:?}");
            assert!(!bench.has_any_page(CHAIN, 3), "{kind:?}");
        }
        assert!(matches!(bench.run(Job::Mark(1)), Done::Touched(Ok(()))));
    }
}

/// A listing names its cut and unreadable files, up to a limit, and finds them only once.
pub fn damaged_files_in_a_listing() {
    let faults = [(FaultKind::Cut, 0), (FaultKind::Unreadable, 4)];
    for ((kind, blocks), by_layer) in faults.into_iter().flat_map(|fault| [(fault, true), (fault, false)]) {
        let mut bench = disk_with_two_runs(by_layer);
        let path = damage(&bench, &bench.file(&CHAIN.key(0)), kind);
        bench.restart();
        let faults = bench.open().faults;
        assert!(
            faults.len() == 1 && faults[0].kind() == kind && faults[0].path == path && faults[0].blocks == blocks,
            "{faults:?}"
        );
        assert_eq!(read(&mut bench, 4, 7), Read::Bare);
        // A cut takes the last layers of every block from a run that is stored by layer.
        assert_eq!(read(&mut bench, 0, 0).is_intact(), kind == FaultKind::Cut && !by_layer);
        assert_eq!(bench.open().faults, []);

        for chain in (2..102).map(Chain) {
            bench.run(chain.write_run(0..2));
            damage(&bench, &bench.file(&chain.key(0)), kind);
        }
        assert_eq!(bench.open().faults.len(), 64);
    }
}

/// No file is deleted or blamed for an error of the whole disk, or for an error that passes.
pub fn failing_disk() {
    let mut bench = disk_with_two_runs(true);
    let bytes = bench.open().bytes();
    for outage in Outage::ALL {
        bench.machine.volume("/drive-0").outage = Some((outage, FOREVER));
        assert!(matches!(read(&mut bench, 0, 0), Read::Failed(_)), "{outage:?}");
        assert!(matches!(bench.run(CHAIN.write_run(8..9)), Done::WrittenRun(Err(_))), "{outage:?}");
        assert!(matches!(bench.run(Job::Remove(vec![CHAIN.key(4)])), Done::Removed(_, Err(_))), "{outage:?}");
        assert!(matches!(bench.run(Job::Mark(1)), Done::Touched(Err(_))), "{outage:?}");
        assert!(matches!(bench.run(Job::Open), Done::Opened(Err(_))), "{outage:?}");
    }
    bench.machine.volume("/drive-0").outage = None;
    assert!(!bench.notes.iter().any(|note| matches!(note, Done::DriveLost(_))), "the last drive is not reported as lost");
    bench.mount.take_trace();
    bench.open();
    for operation in 0..bench.mount.take_trace().operations {
        bench.mount.set_trouble(Trouble::FailsAfter(operation));
        if let Done::Opened(Ok(opened)) = bench.run(Job::Open) {
            assert!(opened.bytes() == bytes && opened.faults.is_empty(), "operation {operation}: {:?}", opened.faults);
        }
    }
}

/// On shared storage a missing file is no fault, a probe looks past it, and the next write replaces whatever is damaged.
pub fn damaged_files_on_shared_storage() {
    // The chain has three runs, and then three single records.
    let writes = || Vec::from([0..4, 4..8, 8..12, 12..15].map(|blocks| CHAIN.write_group(blocks)));
    let mut second_run = CHAIN.key(4);
    second_run.name = CHAIN.hash(7);
    let mut first_run = CHAIN.key(0);
    first_run.name = CHAIN.hash(3);
    for kind in FILE_FAULTS {
        for (file, at) in [(first_run, 3), (second_run, 7), (CHAIN.key(12), 12), (CHAIN.key(13), 13)] {
            let mut bench = Bench::new(Medium::Shared, 1, 0);
            bench.open();
            bench.run_all(writes());
            let path = damage(&bench, &bench.file(&file), kind);
            match bench.read(CHAIN.read_shared(at, 15, false)) {
                result if kind == FaultKind::Missing => assert_eq!(result, Read::Missing),
                result => assert_lost(&result, kind, &path),
            }
            assert_eq!(probe(&mut bench, 20), 15, "{kind:?} at {at}");
            bench.run_all(writes());
            assert!(matches!(bench.run(Job::Sweep(u64::MAX, Quotas::default(), Vec::new())), Done::Swept(Ok(_))));
            for at in 0..15 {
                assert_eq!(bench.read(CHAIN.read_shared(at, 15, false)), Read::Bare, "{kind:?}, block {at}");
            }
        }
    }
}

/// A run replaces the single records from which a branch goes on. Sweeps keep that branch until the run is gone.
pub fn branch_inside_a_shared_run() {
    let branch = Chain(2);
    let blocks = vec![(CHAIN.hash(4), CHAIN.slot(4)), (branch.hash(5), branch.slot(5)), (branch.hash(6), branch.slot(6))];
    let write_branch = Job::WriteShared(Arc::new(RunWrite::new(CHAIN.key(4), blocks, RunPages::Bare, 0)));
    let mut bench = Bench::new(Medium::Shared, 1, 0);
    bench.open();
    bench.run_all(vec![CHAIN.write_group(0..4), write_branch, CHAIN.write_group(4..8)]);
    bench.machine.set_time(bench.machine.now().after(3_600_000_000));
    bench.run(Job::Sweep(u64::MAX, Quotas::default(), Vec::new()));
    assert_eq!(bench.intact_blocks().len(), 8 + 2);
    let prompt = Evict::Prompt((0..8).map(|at| CHAIN.hash(at)).collect());
    bench.run(Job::Sweep(u64::MAX, Quotas::default(), vec![prompt]));
    assert!(!bench.has_any_page(branch, 5) && !bench.has_any_page(branch, 6));
}

/// Runs with a common start are found through the first one's link. A prompt finds that start as long as any of them is stored.
pub fn common_start_of_shared_runs() {
    // Each run begins with so many blocks of `CHAIN`, and goes on with a chain of its own.
    let runs = [(Chain(2), 3), (Chain(3), 1), (Chain(4), 2), (Chain(5), 3)];
    let blocks_of = |(own, common): (Chain, u32)| {
        let chain_at = move |at: u32| if at < common { CHAIN } else { own };
        Vec::from_iter((0..4).map(|at| (chain_at(at).hash(at), chain_at(at).slot(at))))
    };
    let mut bench = Bench::new(Medium::Shared, 1, 0);
    bench.open();
    for run in runs {
        bench.run(Job::WriteShared(Arc::new(RunWrite::new(CHAIN.key(0), blocks_of(run), RunPages::Bare, 0))));
    }

    for (deleted, stored_blocks) in [(runs[0], 3), (runs[3], 2), (runs[2], 1), (runs[1], 0)] {
        let prompt = Evict::Prompt(blocks_of(deleted).iter().map(|(hash, _)| *hash).collect());
        bench.run(Job::Sweep(u64::MAX, Quotas::default(), vec![prompt]));
        let found = bench.run(CHAIN.probe(0, 4));
        assert!(matches!(found, Done::Probed(_, blocks) if blocks == stored_blocks), "{found:?} for {stored_blocks}");
    }
}

/// A probe waits for the writes of the blocks that its load lacks, and for no others.
pub fn probe_beside_writes(seed: u64) {
    for (known_blocks, waits) in [(36, true), (40, false)] {
        let mut bench = Bench::new(Medium::Shared, 1, seed);
        bench.open();
        let mut jobs = Vec::from_iter((0..10).map(|group| CHAIN.write_group(4 * group..4 * group + 4)));
        jobs.push(CHAIN.probe(known_blocks, 42));
        let results = bench.run_all(jobs);
        assert_eq!(matches!(results.last(), Some(Done::Probed(_, 40))), waits, "{results:?}");
    }
}

/// Whichever job meets a lost drive, the others go on. The drive is used again only from the next opening on.
pub fn lost_drive() {
    let chains = Vec::from_iter((1..=12).map(Chain));
    for outage in Outage::ALL {
        for first_job in 0..4 {
            let mut bench = Bench::new(Medium::Disk, 2, first_job);
            bench.open();
            bench.run_all(chains.iter().map(|chain| chain.write_run(0..3)).collect());
            bench.run(Job::Mark(1));
            let (lost, kept): (Vec<Chain>, Vec<Chain>) = chains.iter().partition(|chain| is_on_second_drive(&bench, **chain));
            assert!(lost.len() >= 3 && !kept.is_empty(), "{lost:?}");
            bench.machine.volume("/drive-1").outage = Some((outage, FOREVER));
            for job in (first_job..4).chain(0..first_job) {
                match job {
                    0 => assert_eq!(bench.read(read_job(lost[0].read(0, 1))), Read::Missing),
                    1 => assert!(matches!(bench.run(lost[1].write_run(0..2)), Done::WrittenRun(Ok(2)))),
                    2 => assert!(matches!(bench.run(Job::Remove(vec![lost[2].key(0)])), Done::Removed(_, Ok(())))),
                    _ => assert!(matches!(bench.run(Job::Mark(2)), Done::Touched(Ok(())))),
                }
                let [Done::DriveLost(fault)] = &bench.notes[..] else { panic!("{outage:?}, job {job}: {:?}", bench.notes) };
                assert!(fault.kind() == FaultKind::LostDrive && fault.path == "/drive-1/kv", "{fault:?}");
            }
            assert_eq!(bench.read(read_job(kept[0].read(0, 2))), Read::Bare);
            assert_eq!(bench.read(read_job(lost[1].read(0, 1))), Read::Bare);
            assert!(matches!(bench.run(Job::CheckDrives), Done::DrivesChecked(false)));
            let opened = bench.open();
            assert!(opened.mark == 2 && opened.faults.len() == 1, "{:?}", opened.faults);
            assert_eq!(bench.machine.volume("/drive-1").refused_directories, 0, "the empty mount point is left alone");

            bench.machine.volume("/drive-1").outage = None;
            assert!(matches!(bench.run(Job::CheckDrives), Done::DrivesChecked(true)));
            assert_eq!(bench.read(read_job(lost[0].read(0, 1))), Read::Missing);
            let opened = bench.open();
            assert!(opened.mark == 1 && opened.faults.is_empty(), "the drive has missed a deletion");
            assert_eq!(bench.read(read_job(lost[0].read(0, 1))), Read::Bare);
            assert!(!is_on_second_drive(&bench, lost[1]), "of two files with one name, the one in use stays");

            bench.machine.volume("/drive-0").outage = Some((outage, FOREVER));
            bench.restart();
            let faults = bench.open().faults;
            assert!(faults.len() == 1 && faults[0].path == "/drive-0/kv", "{faults:?}");
            assert_eq!(bench.read(read_job(lost[0].read(0, 1))), Read::Bare);
        }
    }
}

/// A drive fails before any step of some writes. All of them are stored on the other drive, and reported in their order.
pub fn drive_lost_amid_writes() {
    let writes = || Vec::from_iter((1..=8).map(|chain| Chain(chain).write_run(0..chain)));
    for failing_step in 0..40 {
        let mut bench = Bench::new(Medium::Disk, 2, failing_step);
        bench.open();
        let mut renamed_before = Vec::new();
        let results = bench.run_with(writes(), |machine, step| {
            if step == failing_step {
                let mut volume = machine.volume("/drive-1");
                renamed_before = super::records::record_files(&volume).iter().map(|file| file.key).collect();
                volume.outage = Some((Outage::Failing, FOREVER));
            }
        });
        assert_eq!(results.len(), 8);
        for (chain, result) in (1..).zip(results) {
            assert!(matches!(result, Done::WrittenRun(Ok(blocks)) if blocks == chain as usize), "{result:?}");
            let result = bench.read(read_job(Chain(chain).read(0, chain - 1)));
            assert_eq!(result.is_intact(), !renamed_before.contains(&Chain(chain).key(0)), "step {failing_step}: {result:?}");
        }
    }
}

/// A long write shows that it makes progress, but no more often than five times a second.
pub fn slow_write() {
    // The write takes about 60 calls.
    for (step_us, notes) in [(1_100_000, 50..70), (20_000, 4..7)] {
        let mut bench = Bench::new(Medium::Disk, 1, 0);
        // By layer, the bench's two rows would be two steps.
        bench.stores_by_layer = false;
        bench.restart();
        bench.open();
        bench.step_us = step_us;
        bench.run(CHAIN.write_run(0..100));
        assert!(notes.contains(&bench.notes.len()), "{} reports of progress at {step_us} µs a step", bench.notes.len());
    }
}

/// In whatever order their steps run, jobs that concern one file take effect in the order in which they were submitted.
pub fn concurrent_jobs(seed: u64) {
    let mut bench = Bench::new(Medium::Disk, 2, seed);
    bench.open();
    let mut with_window = CHAIN.read(0, 19);
    with_window.window = true;
    let results = bench.run_all(vec![
        CHAIN.write_run(0..20),
        Job::WriteRun(Arc::new(CHAIN.write(19..20, RunPages::Window))),
        read_job(with_window),
        Chain(2).write_run(0..9),
        Chain(3).write_run(0..6),
        Job::Remove(vec![Chain(2).key(0)]),
        Job::Truncate(Chain(3).key(2), Chain(3).location(0, 2)),
    ]);
    let written = results.iter().filter_map(|done| if let Done::WrittenRun(Ok(blocks)) = done { Some(*blocks) } else { None });
    assert!(written.eq([20, 1, 9, 6]), "I6: writes end out of order: {results:?}");
    assert!(
        results.iter().any(|done| matches!(done, Done::ReadBatch(_, reads) if reads[..] == [Read::Hit])),
        "I6: a read misses an earlier write: {results:?}"
    );
    assert_eq!(bench.intact_blocks().len(), 20 + 2, "I6: a deleted record is there");
}

fn disk_with_two_runs(stores_by_layer: bool) -> Bench {
    let mut bench = Bench::new(Medium::Disk, 1, 0);
    bench.stores_by_layer = stores_by_layer;
    bench.restart();
    bench.open();
    bench.run_all(vec![CHAIN.write_run(0..4), CHAIN.write_run(4..8)]);
    bench
}

fn read(bench: &mut Bench, run: u32, at: u32) -> Read {
    bench.read(read_job(CHAIN.read(run, at)))
}

fn probe(bench: &mut Bench, blocks: u32) -> u32 {
    let Done::Probed(_, stored) = bench.run(CHAIN.probe(0, blocks)) else { panic!("a probe ends as one") };
    stored
}

fn is_on_second_drive(bench: &Bench, chain: Chain) -> bool {
    bench.file(&chain.key(0)).path.starts_with("/drive-1/")
}

/// Spoils at least the last record of a file, and returns the file's path.
fn damage(bench: &Bench, file: &RecordFile, kind: FaultKind) -> String {
    let last_byte = Bench::end_of_pages(file) - 1;
    match kind {
        FaultKind::Corrupt => file.inode.lock().damage()[last_byte] ^= 1,
        FaultKind::Cut => file.inode.lock().damage().truncate(last_byte / 2),
        FaultKind::Unreadable => file.inode.lock().is_unreadable = true,
        _ => _ = bench.machine.volume(&file.path).set(&file.path, None).expect("the file exists"),
    }
    file.path.clone()
}

fn assert_lost(result: &Read, kind: FaultKind, path: &str) {
    // Of a missing run, the driver cannot know whether it was in the directory of those that are stored by layer.
    let known = if kind == FaultKind::Missing { path.splitn(6, '/').last().expect("it has a tenant and a name") } else { path };
    assert!(
        matches!(result, Read::Lost(fault) if fault.kind() == kind && fault.path.ends_with(known)),
        "{result:?} is not {kind:?} of {path}"
    );
}
