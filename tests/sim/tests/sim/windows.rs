//! Worlds with tiers in which layers have sliding windows, so that transfers, fetches and records lack pages.

use millrace_sim::tiers::{Reached, places, run_with_windows};

#[test]
fn twenty_worlds_with_sliding_windows_hold_every_invariant() {
    let runs: Vec<Reached> = (1..=20).map(|seed| run_with_windows(seed, 10_000)).collect();
    let sum = |of: fn(&Reached) -> u64| runs.iter().map(of).sum::<u64>();
    let reached = [
        ("answers", sum(|r| r.answers), 1_000),
        ("tokens from disk", sum(|r| r.hits.disk), 2_000),
        ("tokens from shared storage", sum(|r| r.hits.shared), 500),
        ("tokens from a peer", sum(|r| r.hits.peer), 1_000),
        ("layers computed beside a load", sum(|r| r.overlapped_layers), 20),
        ("steps beside a load that were stopped", sum(|r| r.stopped_steps), 5),
    ];
    println!("{reached:?}");
    for (what, count, least) in reached {
        assert!(count >= least, "{count} {what}, expected at least {least}");
    }
}

#[test]
fn twelve_worlds_with_windows_or_states_hit_at_every_breakpoint_and_mark() {
    let runs: Vec<places::Reached> = (1..=12).map(places::run).collect();
    let sum = |of: fn(&places::Reached) -> u64| runs.iter().map(of).sum::<u64>();
    let reached = [
        ("new questions", sum(|r| r.questions), 40),
        ("edits", sum(|r| r.edits), 15),
        ("second chats", sum(|r| r.chats), 12),
        ("marks", sum(|r| r.marks), 25),
        ("disaggregated turns", sum(|r| r.disaggregated), 50),
        ("restarts", sum(|r| r.restarts), 8),
        ("tokens from disk", sum(|r| r.hits.disk), 500),
        ("tokens from shared storage", sum(|r| r.hits.shared), 500),
        ("tokens from a peer", sum(|r| r.hits.peer), 1_000),
    ];
    println!("{reached:?}");
    for (what, count, least) in reached {
        assert!(count >= least, "{count} {what}, expected at least {least}");
    }
}
