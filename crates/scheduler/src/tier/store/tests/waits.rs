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
fn a_pool_that_always_waits_gives_its_disk_up_after_30_s_until_that_has_caught_up() {
    for ticks_of_a_waiter in [100, u64::MAX] {
        let mut rig = awaited_disk(100_000_000);
        let waited_us = wait_us(&mut rig, 8, |tick| tick / ticks_of_a_waiter).unwrap();
        assert!((30 * SECOND..31 * SECOND).contains(&waited_us), "{waited_us} µs");

        rig.demand = Demand::None;
        let last = chain(1, 4000)[3999];
        for _ in 0..50 {
            write_run(&mut rig);
            assert!(!rig.store.guards(&last));
        }
        while !rig.jobs.is_empty() {
            write_run(&mut rig);
        }
        rig.wait(2 * SECOND);
        let later = chain(2, 40);
        rig.compute(&later);
        assert!(rig.store.guards(&later[39]));
    }
}

#[test]
fn a_pool_that_waits_half_of_the_time_for_a_disk_that_keeps_up_with_the_engine_loses_nothing() {
    let mut rig = awaited_disk(100_000_000);
    let last = chain(1, 4000)[3999];
    for run in 0..200 {
        rig.demand = if run % 20 < 10 { Demand::Awaited } else { Demand::Soon };
        write_run(&mut rig);
        assert!(rig.store.guards(&last), "after {run} runs");
    }
}

/// Ends the oldest write after 0.8 s.
fn write_run(rig: &mut Rig) {
    rig.wait(8 * TICK_US);
    rig.jobs.pop_front().expect("a write is in flight");
    rig.done(Done::WrittenRun(Ok(RUN_BLOCKS)));
}
