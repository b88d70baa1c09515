//! An allocation that waits for writes.

use super::*;

const TICK_US: u64 = SECOND / 10;

/// A disk with 4,000 unwritten blocks, for which an allocation has begun to wait.
fn awaited_disk(block_compute_ns: u64) -> Rig {
    let mut rig = Rig::new(Vec::new());
    rig.block_compute_ns = block_compute_ns;
    rig.compute(&chain(1, 4000));
    rig.demand = Demand::Awaited;
    rig.turn();
    rig
}

/// Writes a run in so many ticks, and returns the time until the pool may evict unwritten blocks. `None` if that takes a minute.
fn wait_us(rig: &mut Rig, run_ticks: u64, waiter: impl Fn(u64) -> u64) -> Option<u64> {
    let last = chain(1, 4000)[3999];
    for tick in 1..600 {
        rig.waiter = Some(waiter(tick));
        rig.wait(TICK_US);
        let has_ended = tick % run_ticks == 0 && rig.jobs.pop_front().is_some();
        rig.done(if has_ended { Done::WrittenRun(Ok(RUN_BLOCKS)) } else { Done::Progress });
        if !rig.store.guards(&last) {
            return Some(tick * TICK_US);
        }
    }
    None
}

#[test]
fn a_slow_disk_is_given_up_before_its_rate_is_known() {
    for run_ticks in [10, 40, 1000] {
        // New sequences at the head of the queue do not begin the wait anew.
        let waited_us = wait_us(&mut awaited_disk(1_000_000), run_ticks, |tick| tick.min(9)).unwrap();
        assert!((2 * SECOND..5 * SECOND / 2).contains(&waited_us), "{waited_us} µs at {run_ticks} ticks a run");
    }
}

#[test]
fn a_disk_that_nobody_reads_is_awaited_for_30_s_and_again_after_a_minute() {
    for ticks_of_a_waiter in [100, u64::MAX] {
        let mut rig = awaited_disk(100_000_000);
        let waited_us = wait_us(&mut rig, 8, |tick| tick / ticks_of_a_waiter).unwrap();
        assert!((30 * SECOND..31 * SECOND).contains(&waited_us), "{waited_us} µs");

        rig.demand = Demand::None;
        let last = chain(1, 4000)[3999];
        let is_guarded = |_: &u64| {
            write_run(&mut rig);
            rig.store.guards(&last)
        };
        let unguarded_us = 8 * TICK_US * (1..200).find(is_guarded).unwrap();
        assert!((60 * SECOND..70 * SECOND).contains(&unguarded_us), "{unguarded_us} µs");
    }
}

#[test]
fn a_disk_whose_reads_save_the_time_of_waiting_loses_nothing() {
    let mut rig = awaited_disk(100_000_000);
    let blocks = chain(1, 4000);
    for run in 0..200 {
        rig.waiter = Some(run);
        write_run(&mut rig);
        for block in 0..RUN_BLOCKS {
            rig.read(&blocks, block, Read::Hit);
        }
        assert!(rig.store.guards(&blocks[3999]), "after {run} runs");
    }
}

/// Ends the oldest write after 0.8 s.
fn write_run(rig: &mut Rig) {
    rig.wait(8 * TICK_US);
    rig.jobs.pop_front().expect("a write is in flight");
    rig.done(Done::WrittenRun(Ok(RUN_BLOCKS)));
}
