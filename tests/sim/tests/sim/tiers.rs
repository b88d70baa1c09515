//! Worlds with storage tiers and fetches.

use millrace_sim::tiers::{Reached, run};

#[test]
fn worlds_with_tiers_hold_every_invariant() {
    let runs: Vec<Reached> = (1..=120).map(|seed| run(seed, 10_000)).collect();
    let sum = |of: fn(&Reached) -> u64| runs.iter().map(of).sum::<u64>();
    let reached = [
        ("answers", sum(|r| r.answers), 1_000),
        ("tokens from disk", sum(|r| r.hits.disk), 1_000),
        ("tokens from shared storage", sum(|r| r.hits.shared), 1_000),
        ("tokens forwarded by a decode node", sum(|r| r.hits.forwarded), 200),
        ("tokens from a peer", sum(|r| r.hits.peer), 500),
        ("reads into their slots", sum(|r| r.direct_reads), 300),
        ("such reads that were given up", sum(|r| r.abandoned_reads), 3),
        ("damaged records", sum(|r| r.damaged), 50),
        ("outages of a tier", sum(|r| r.outages), 5),
        ("writes to a full file system", sum(|r| r.full_writes), 50),
        ("runs that an eviction cut short", sum(|r| r.cut_runs), 5),
        ("repaired records", sum(|r| r.repairs), 5),
        ("reads of shared runs", sum(|r| r.shared_run_reads), 20),
        ("files that were cut or unreadable", sum(|r| r.broken_files), 20),
        ("lost drives", sum(|r| r.lost_drives), 3),
        ("writes that ended before an earlier one", sum(|r| r.overtaking_writes), 200),
        ("offers of a draining node", sum(|r| r.offers), 50),
        ("layers computed beside a fetch", sum(|r| r.overlapped_layers), 20),
        ("steps beside a fetch that were stopped", sum(|r| r.stopped_steps), 5),
    ];
    println!("{reached:?}");
    for (what, count, least) in reached {
        assert!(count >= least, "{count} {what}, expected at least {least}");
    }
    assert_eq!(run(7, 10_000), runs[6], "a seed is one history");
}
