//! Crashes the storage driver at every file operation of a scenario, and opens the tier again.
//!
//! Then no wrong page is served, what was deleted before the surviving mark stays deleted, every intact record can be read, and the
//! scenario can run again. If only the process was killed, every finished write is there too.

use std::ops::Range;
use std::sync::Arc;

use millrace_scheduler::tier::run::RunPages;
use millrace_scheduler::tier::{Done, Job, Medium, PlainWrite, Quotas, Read};
use millrace_types::message::{Evict, FaultKind, StorageFault};

use super::bench::{Bench, Chain, GROUP_BLOCKS, read_job};
use super::mount::Trouble;
use crate::random::Random;

/// The chains: one that stays, one whose tenant is deleted, one that loses its end or is evicted, and one that is written last.
const KEPT: Chain = Chain(1);
const DELETED: Chain = Chain(2);
const SHORTENED: Chain = Chain(3);
const LATE: Chain = Chain(4);

/// Longer than any change takes to become durable.
const WRITEBACK_US: u64 = 60_000_000;

/// What the crashes of a scenario have reached.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reached {
    /// The scenario's file operations. The driver was crashed at each.
    pub operations: u64,
    /// Blocks that were read after a crash.
    pub surviving_blocks: u64,
    /// Reads and listings that met a torn file.
    pub torn_files: u64,
    /// Openings that found a mark, so that deletions had to last.
    pub marks: u64,
}

/// Some consecutive blocks. On a disk they are in the run that begins with block `run`.
struct Blocks {
    chain: Chain,
    run: u32,
    positions: Range<u32>,
    fate: Fate,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// The blocks are stored once this phase is over.
    WrittenIn(usize),
    /// The blocks are deleted before the mark gets this index.
    DeletedBefore(u64),
}

struct Scenario {
    /// The jobs of a phase are submitted together.
    phases: Vec<Vec<Job>>,
    blocks: Vec<Blocks>,
}

/// Crashes a disk of so many drives, or shared storage, at each operation: once by a kill, and once by a power cut.
///
/// # Panics
/// When a promise is broken.
#[must_use]
pub fn run(medium: Medium, drives: usize, seed: u64) -> Reached {
    let scenario = if medium == Medium::Disk { disk_scenario() } else { shared_scenario() };
    let mut undisturbed = Bench::new(medium, drives, seed);
    assert_eq!(scenario.play(&mut undisturbed), scenario.phases.len());
    let mut reached = Reached { operations: undisturbed.mount.take_trace().operations, ..Reached::default() };
    for operation in 0..=reached.operations {
        for loses_power in [false, true] {
            let mut bench = Bench::new(medium, drives, seed);
            bench.mount.set_trouble(Trouble::DiesAfter(operation));
            let finished_phases = scenario.play(&mut bench);
            bench.restart();
            if loses_power {
                let mut random = Random::new(seed << 32 | operation);
                let now = bench.machine.now();
                for volume in &bench.volumes {
                    bench.machine.volume(volume).cut_power(now, &mut random);
                }
            }
            let context = format!("seed {seed}, operation {operation}, power lost: {loses_power}");
            scenario.check_survivors(&mut bench, if loses_power { 0 } else { finished_phases }, &context, &mut reached);
            scenario.check_recovery(&mut bench, &context);
        }
    }
    reached
}

impl Scenario {
    /// Returns the number of phases that ended before the process died.
    fn play(&self, bench: &mut Bench) -> usize {
        for (phase, jobs) in self.phases.iter().enumerate() {
            bench.machine.set_time(bench.machine.now().after(if phase == 2 { WRITEBACK_US } else { 0 }));
            let results = bench.run_all(jobs.clone());
            if bench.mount.trouble() == Trouble::Dead {
                return phase;
            }
            assert!(results.len() == jobs.len() && results.iter().all(has_succeeded), "phase {phase}: {results:?}");
        }
        self.phases.len()
    }

    fn check_survivors(&self, bench: &mut Bench, durable_phases: usize, context: &str, reached: &mut Reached) {
        let opened = bench.open();
        reached.marks += u64::from(opened.mark > 0);
        reached.torn_files += opened.faults.len() as u64;
        let intact = bench.intact_blocks();
        for blocks in &self.blocks {
            for at in blocks.positions.clone() {
                let result = bench.read(blocks.read(bench.medium, at));
                reached.surviving_blocks += u64::from(result.is_intact());
                // On a disk, the records that the scenario has truncated read as cut.
                let is_torn = |fault: &StorageFault| fault.is_shared || fault.kind() == FaultKind::Corrupt;
                reached.torn_files += u64::from(matches!(&result, Read::Lost(fault) if is_torn(fault)));
                let block = || format!("block {at} of {:?} reads as {result:?} ({context})", blocks.chain);
                assert!(!matches!(result, Read::Failed(_)), "{}", block());
                match blocks.fate {
                    Fate::DeletedBefore(mark) if opened.mark >= mark => {
                        assert!(!result.is_intact() && !bench.has_any_page(blocks.chain, at), "I8: the deleted {}", block());
                    }
                    Fate::WrittenIn(phase) if phase < durable_phases => assert!(result.is_intact(), "the written {}", block()),
                    _ => {}
                }
                // On shared storage, a torn run hides the single records that a power cut has brought back.
                let is_hidden = bench.medium == Medium::Shared && matches!(result, Read::Lost(_));
                assert!(result.is_intact() || is_hidden || !intact.contains(&blocks.chain.hash(at)), "the intact {}", block());
            }
        }
    }

    /// The reads so far have shown the driver what is damaged, so the same writes must repair it.
    fn check_recovery(&self, bench: &mut Bench, context: &str) {
        assert_eq!(self.play(bench), self.phases.len());
        for blocks in &self.blocks {
            for at in blocks.positions.clone() {
                let result = bench.read(blocks.read(bench.medium, at));
                let is_kept = matches!(blocks.fate, Fate::WrittenIn(_));
                assert_eq!(result.is_intact(), is_kept, "block {at} of {:?} reads as {result:?} at last ({context})", blocks.chain);
                assert!(!is_kept || bench.has_read_head() || bench.medium == Medium::Shared, "the head is lost ({context})");
            }
        }
    }
}

impl Blocks {
    const fn new(chain: Chain, run: u32, positions: Range<u32>, fate: Fate) -> Self {
        Self { chain, run, positions, fate }
    }

    /// The last block is read with its window.
    fn read(&self, medium: Medium, at: u32) -> Job {
        let window = at + 1 == self.positions.end;
        if medium == Medium::Shared {
            return self.chain.read_shared(at, self.positions.end, window);
        }
        let mut read = self.chain.read(self.run, at);
        read.window = window;
        read_job(read)
    }
}

fn has_succeeded(done: &Done) -> bool {
    match done {
        Done::Opened(result) => result.is_ok(),
        Done::Written(_, result) => result.is_ok(),
        Done::Touched(result) | Done::Removed(_, result) => result.is_ok(),
        Done::Swept(result) => result.is_ok(),
        Done::WrittenRun(result) => result.as_ref().is_ok_and(|blocks| *blocks > 0),
        Done::WrittenShared(result) => result.as_ref().is_ok_and(|added| added.dropped == 0),
        other => matches!(other, Done::Extended(_)),
    }
}

fn disk_scenario() -> Scenario {
    let window = |chain: Chain, at: u32| Job::WriteRun(Arc::new(chain.write(at..at + 1, RunPages::Window)));
    let truncate = |chain: Chain, run: u32, at: u32| Job::Truncate(chain.key(at), chain.location(run, at));
    let patch = KEPT.write(3..4, RunPages::Bare).replacing(Some(KEPT.location(0, 3)));
    let phases = vec![
        vec![Job::Open],
        vec![KEPT.write_run(0..7), KEPT.write_run(7..9), DELETED.write_run(0..3), window(DELETED, 2), SHORTENED.write_run(0..5)],
        vec![
            Job::WriteRun(Arc::new(patch)),
            KEPT.write_run(7..12),
            window(KEPT, 6),
            Job::Touch(KEPT.key(7), 1_000_000),
            truncate(SHORTENED, 0, 2),
            Job::RemoveWindows(vec![DELETED.key(2)]),
            Job::Remove(vec![DELETED.key(0)]),
            Job::Mark(5),
        ],
        vec![LATE.write_run(0..1), LATE.write_run(1..4), truncate(LATE, 1, 2), Job::Mark(9)],
    ];
    let blocks = vec![
        Blocks::new(KEPT, 0, 0..7, Fate::WrittenIn(1)),
        Blocks::new(KEPT, 7, 7..9, Fate::WrittenIn(1)),
        Blocks::new(KEPT, 7, 9..12, Fate::WrittenIn(2)),
        Blocks::new(DELETED, 0, 0..3, Fate::DeletedBefore(5)),
        Blocks::new(SHORTENED, 0, 0..2, Fate::WrittenIn(1)),
        Blocks::new(SHORTENED, 0, 2..5, Fate::DeletedBefore(5)),
        Blocks::new(LATE, 0, 0..1, Fate::WrittenIn(3)),
        Blocks::new(LATE, 1, 1..2, Fate::WrittenIn(3)),
        Blocks::new(LATE, 1, 2..4, Fate::DeletedBefore(9)),
    ];
    Scenario { phases, blocks }
}

fn shared_scenario() -> Scenario {
    let window = |chain: Chain, at: u32| Job::WriteShared(Arc::new(chain.write(at..at + 1, RunPages::Window)));
    let plain = |chain: Chain, at: u32| Job::WritePlain(chain.plain(at));
    let bare = |chain: Chain, at: u32| Job::WritePlain(PlainWrite { keep_us: 1_000_000, is_bare: true, ..chain.plain(at) });
    // The prompt ends inside the second run. Both runs go as a whole, since no other prompt continues them.
    let prompt = (0..GROUP_BLOCKS + 2).map(|at| SHORTENED.hash(at)).collect();
    let evictions = vec![Evict::Owner(DELETED.key(0).owner), Evict::Prompt(prompt)];
    let phases = vec![
        vec![Job::Open],
        vec![
            KEPT.write_group(0..2),
            plain(DELETED, 0),
            SHORTENED.write_group(0..4),
            SHORTENED.write_group(4..8),
            window(SHORTENED, 7),
        ],
        vec![KEPT.write_group(0..4), KEPT.write_group(4..6), window(KEPT, 5), Job::Sweep(u64::MAX, Quotas::default(), evictions)],
        vec![Job::Mark(5), bare(LATE, 0), plain(LATE, 0)],
    ];
    let blocks = vec![
        Blocks::new(KEPT, 0, 0..4, Fate::WrittenIn(2)),
        Blocks::new(KEPT, 4, 4..6, Fate::WrittenIn(2)),
        Blocks::new(DELETED, 0, 0..1, Fate::DeletedBefore(5)),
        Blocks::new(SHORTENED, 0, 0..4, Fate::DeletedBefore(5)),
        Blocks::new(SHORTENED, 4, 4..8, Fate::DeletedBefore(5)),
        Blocks::new(LATE, 0, 0..1, Fate::WrittenIn(3)),
    ];
    Scenario { phases, blocks }
}
