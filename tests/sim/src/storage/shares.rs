//! Scenarios in which the storage driver meets what network shares do. Each panics if a promise is broken.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use millrace_scheduler::tier::run::{RunPages, RunWrite, Slice};
use millrace_scheduler::tier::{Done, Job, Key, Medium, PlainWrite, Quotas, Read};
use millrace_storage::{Access, FileSystem};
use millrace_types::ids::{AttemptId, Time};
use millrace_types::message::Evict;

use super::bench::{Bench, Chain, GROUP_BLOCKS, read_job};
use super::volume::{Operation, Outage, Volume};

const CHAIN: Chain = Chain(1);
const VOLUME: &str = "/drive-0";
const HOUR_US: u64 = 3_600_000_000;
/// The chain has six runs, and then three single records.
const BLOCKS: u32 = 27;

/// Any adjacent files may be lost. A sweep keeps the others, and a probe finds the last one, however long its prompt is.
pub fn adjacent_lost_files() {
    let files = files();
    for first in 0..files.len() {
        for end in first + 1..files.len() {
            let mut bench = stored_chain();
            for blocks in &files[first..end] {
                let path = bench.file(&file_key(blocks)).path;
                bench.machine.volume(&path).set(&path, None).expect("the file exists");
            }
            bench.machine.set_time(Time(HOUR_US));
            assert!(matches!(bench.run(sweep(Vec::new())), Done::Swept(Ok(_))));
            let lost = files[first].start..files[end].start;
            for prompt_blocks in [BLOCKS, BLOCKS + 1, 100] {
                assert_eq!(probe(&mut bench, 0, prompt_blocks), BLOCKS, "{lost:?} are lost, of a prompt of {prompt_blocks}");
                assert_eq!(probe(&mut bench, lost.start, prompt_blocks), BLOCKS, "{lost:?} are lost");
            }
            for at in 0..BLOCKS {
                assert_eq!(bench.read(CHAIN.read_shared(at, BLOCKS, false)).is_intact(), !lost.contains(&at), "block {at}");
            }
            if first == 0 {
                assert_eq!(probe(&mut bench, BLOCKS, 100), 0, "a node that has the chain learns that its start is missing");
            }
        }
    }
}

/// Every job notices that the mount is gone, and nothing is made under the mount point, also by the next process.
pub fn lost_mount() {
    let jobs = [
        Job::Check,
        Job::Mark(1),
        sweep(Vec::new()),
        sweep(vec![Evict::All]),
        Chain(2).write_group(0..4),
        CHAIN.read_shared(0, BLOCKS, false),
        CHAIN.probe(0, 1),
    ];
    for job in &jobs {
        let mut bench = stored_chain();
        bench.machine.volume(VOLUME).outage = Some((Outage::Unmounted, Time(u64::MAX)));
        assert_notices_loss(&mut bench, job);
        for _ in 0..2 {
            assert!(open_error(&mut bench).contains("nothing is mounted at /drive-0"));
            bench.restart();
        }
        assert_eq!(bench.machine.volume(VOLUME).refused_directories, 0);
        bench.machine.volume(VOLUME).outage = None;
        assert_eq!((bench.open().mark, probe(&mut bench, 0, BLOCKS)), (0, BLOCKS));

        // Below the mount point is a tier that an earlier release has made.
        let other = stored_chain_of(Bench::new(Medium::Shared, 1, 2));
        std::mem::swap::<Volume>(&mut bench.machine.volume(VOLUME), &mut other.machine.volume(VOLUME));
        if !job.is_read() {
            assert_notices_loss(&mut bench, job);
        }
        assert_notices_loss(&mut bench, &Job::Check);
        assert_eq!(bench.intact_blocks().len(), BLOCKS as usize, "{job:?} has changed other storage");
    }
}

/// An eviction does not count as done if the mount was away for a part of it.
pub fn mount_lost_amid_an_eviction() {
    for away_step in 0..40 {
        let mut bench = stored_chain();
        let results = bench.run_with(vec![sweep(vec![Evict::All])], |machine, step| {
            machine.volume(VOLUME).outage = (step == away_step).then_some((Outage::Unmounted, Time(u64::MAX)));
        });
        bench.machine.volume(VOLUME).outage = None;
        assert!(matches!(results[..], [Done::Swept(Err(_))]) || bench.all_files().is_empty(), "I8: away in step {away_step}");
    }
}

/// A tier works without an operation, or does not open and names it.
pub fn lacking_operations() {
    let needed = [
        (Operation::Truncate, "cannot truncate a file"),
        (Operation::RenameFile, "cannot rename a file"),
        (Operation::RenameDirectory, "cannot rename a directory"),
        (Operation::Delete, "cannot delete a file"),
    ];
    for medium in [Medium::Disk, Medium::Shared] {
        for (operation, message) in needed {
            let mut bench = Bench::new(medium, 1, 0);
            bench.machine.volume(VOLUME).lacks = Some(operation);
            let error = open_error(&mut bench);
            assert!(error.contains(message), "{error}");
        }
        for operation in [Operation::SetTimes, Operation::Symlink, Operation::SyncDirectory] {
            let mut bench = Bench::new(medium, 1, 0);
            bench.machine.volume(VOLUME).lacks = Some(operation);
            bench.open();
            let blocks = (0..GROUP_BLOCKS).map(|at| (CHAIN.hash(at), CHAIN.slot(at))).collect();
            let retained = Arc::new(RunWrite::new(CHAIN.key(0), blocks, RunPages::Bare, HOUR_US));
            bench.run(if medium == Medium::Disk { Job::WriteRun(retained) } else { Job::WriteShared(retained) });
            assert_eq!(bench.intact_blocks().len(), GROUP_BLOCKS as usize, "{operation:?}");
            for job in [Job::Touch(CHAIN.key(0), 2 * HOUR_US), Job::Mark(1)] {
                assert!(matches!(bench.run(job), Done::Touched(Ok(()))), "{operation:?}");
            }
        }
    }
}

/// A node whose clock is wrong stamps files, and judges those of other writers, by the storage's clock.
pub fn wrong_clock() {
    for skew_s in [5 * 3600, -3 * 3600] {
        let mut bench = Bench::new(Medium::Shared, 1, 0);
        bench.mount.set_clock_skew(skew_s);
        bench.open();
        bench.run(sweep(Vec::new()));
        let root = Path::new(VOLUME).join("kv/shared-v1");
        let files = ["tmp/dead", "writers/dead", "tmp/live", "writers/live"].map(|name| root.join(name));
        for (at, file) in files.iter().enumerate() {
            bench.machine.set_time(Time(if at < 2 { 9 * HOUR_US } else { 10 * HOUR_US }));
            bench.mount.open(file, Access::Create, false).expect("the volume works");
        }
        let Done::Swept(Ok(usage)) = bench.run(sweep(Vec::new())) else { panic!("the sweep fails") };
        assert_eq!((files.map(|file| bench.mount.metadata(&file).is_ok()), usage.writers), ([false, false, true, true], 2));
        bench.run(Job::WritePlain(PlainWrite { keep_us: HOUR_US, ..CHAIN.plain(0) }));
        let stamp = bench.file(&CHAIN.key(0)).inode.lock().modified;
        assert!(stamp.0.abs_diff(11 * HOUR_US) < 1_000_000, "{stamp:?} with a clock that is {skew_s} s ahead");
    }
}

/// A load opens each file once for all its blocks and slices. With few open files it still reads them all.
pub fn opens_of_a_load(seed: u64) {
    for open_files_max in [1024, 2] {
        let mut bench = stored_chain_of(Bench::new(Medium::Shared, 1, seed));
        bench.open_files_max = open_files_max;
        bench.restart();
        bench.open();
        for _load in 0..2 {
            bench.mount.take_trace();
            for index in 0..3 {
                let reads = (0..BLOCKS).map(|at| slice_of(CHAIN.read_shared(at, BLOCKS, false), Slice::new(index, 3))).collect();
                for done in bench.run_all(reads) {
                    assert!(matches!(&done, Done::ReadBatch(_, reads) if matches!(reads[..], [Read::Part(_)])), "{done:?}");
                }
            }
            let opened = bench.mount.take_trace().opened.len();
            // The draft head has a file beside each of the model's.
            assert_eq!(opened == 2 * files().len(), open_files_max > 2, "{opened} opens");
            bench.run(Job::CloseFiles(AttemptId::default()));
        }
    }
}

/// A load goes on when a file that it has opened or looked up is replaced.
pub fn files_replaced_amid_a_load() {
    let mut disk = Bench::new(Medium::Disk, 1, 0);
    let mut shared = Bench::new(Medium::Shared, 1, 0);
    for bench in [&mut disk, &mut shared] {
        bench.open_files_max = 1024;
        bench.restart();
        bench.open();
    }
    disk.run(CHAIN.write_run(0..2));
    assert_eq!(disk.read(read_job(CHAIN.read(0, 1))), Read::Bare);
    disk.run(CHAIN.write_run(0..5));
    assert_eq!(disk.read(read_job(CHAIN.read(0, 4))), Read::Bare);

    shared.run(CHAIN.write_group(0..3));
    assert_eq!(shared.read(CHAIN.read_shared(0, 4, false)), Read::Bare);
    shared.run(CHAIN.write_group(0..4));
    for at in 0..4 {
        assert_eq!(shared.read(CHAIN.read_shared(at, 4, false)), Read::Bare, "block {at}");
    }
}

/// The blocks of each file of the chain.
fn files() -> Vec<Range<u32>> {
    let in_runs = BLOCKS - BLOCKS % GROUP_BLOCKS;
    let runs = (0..in_runs).step_by(GROUP_BLOCKS as usize).map(|first| first..first + GROUP_BLOCKS);
    runs.chain((in_runs..BLOCKS).map(|at| at..at + 1)).collect()
}

fn file_key(blocks: &Range<u32>) -> Key {
    let mut key = CHAIN.key(blocks.start);
    key.name = CHAIN.hash(blocks.end - 1);
    key
}

fn stored_chain() -> Bench {
    stored_chain_of(Bench::new(Medium::Shared, 1, 0))
}

fn stored_chain_of(mut bench: Bench) -> Bench {
    bench.open();
    let firsts = (0..BLOCKS).step_by(GROUP_BLOCKS as usize);
    bench.run_all(firsts.map(|first| CHAIN.write_group(first..BLOCKS.min(first + GROUP_BLOCKS))).collect());
    bench
}

fn sweep(evictions: Vec<Evict>) -> Job {
    Job::Sweep(u64::MAX, Quotas::default(), evictions)
}

fn probe(bench: &mut Bench, known_blocks: u32, blocks: u32) -> u32 {
    let Done::Probed(_, stored) = bench.run(CHAIN.probe(known_blocks, blocks)) else { panic!("a probe ends as one") };
    stored
}

fn slice_of(mut job: Job, slice: Slice) -> Job {
    if let Job::ReadBatch(batch) = &mut job {
        Arc::get_mut(batch).expect("the job is new").first.slice = slice;
    }
    job
}

fn open_error(bench: &mut Bench) -> String {
    let Done::Opened(Err(error)) = bench.run(Job::Open) else { panic!("the tier opens") };
    error
}

fn assert_notices_loss(bench: &mut Bench, job: &Job) {
    bench.notes.clear();
    let done = bench.run(job.clone());
    let has_succeeded = matches!(done, Done::Touched(Ok(())) | Done::Swept(Ok(_)) | Done::WrittenShared(Ok(_)));
    assert!(!has_succeeded && bench.notes.iter().any(|note| matches!(note, Done::Gone(_))), "{job:?} ends as {done:?}");
}
