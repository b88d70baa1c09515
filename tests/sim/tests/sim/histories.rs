//! Worlds with long sessions and full pools, in which no hit may be missed and no miss be explained falsely.

use millrace_control::history::Cause;
use millrace_sim::tiers::histories::{Reached, run};

/// One world of each kind, and those that add disaggregated routes, shared storage, slow or full storage and a tier that goes down.
const SEEDS: [u64; 17] = [1, 2, 3, 4, 5, 7, 8, 10, 15, 16, 26, 27, 30, 37, 46, 77, 226];

/// What the worlds must reach together, and how often at least.
const FLOORS: &[(&str, u64)] = &[
    ("answers", 700),
    ("disaggregated answers", 20),
    ("answers after a preemption", 2),
    ("branches", 40),
    ("bursts", 50),
    ("tokens from disk", 100_000),
    ("tokens from shared storage", 10_000),
    ("tokens forwarded by a decode node", 200),
    ("tokens from a peer", 50_000),
    ("tokens loaded for a device", 20_000),
    ("blocks that only the disk of a busy holder has", 3_000),
    ("long deletions during another tenant's load", 1),
    ("StoragePause during a load", 3),
    ("LinkPause during a load", 2),
    ("LinkCut during a load", 3),
    ("Stop", 5),
    ("Stop during a load", 2),
    ("Kill during a load", 3),
    ("cut files", 8),
    ("deleted files", 5),
    ("gaps after which a load went on", 10),
    ("blocks computed: NotLoaded(SlowStorage)", 500),
    ("blocks computed: NotLoaded(Stalled)", 50),
    ("blocks computed: NotLoaded(HolderLost)", 200),
    ("tokens explained as damaged", 1_000),
    ("tokens explained as deleted", 1_000),
    ("tokens explained as evicted", 1_000),
    ("tokens explained as in_flight", 200),
    ("tokens explained as node_lost", 1_000),
    ("tokens explained as passed_over", 1_000),
    ("tokens explained as slow_storage", 1_000),
    ("tokens explained as stalled", 200),
    ("tokens explained as storage_down", 200),
    ("tokens explained as unwritten", 1_000),
];

#[test]
fn worlds_with_long_histories_miss_no_hit() {
    let mut reached = Reached::default();
    for seed in SEEDS {
        reached.merge(&run(seed, false));
    }
    println!("{reached:#?}");
    for (situation, least) in FLOORS {
        let count = reached.of(situation);
        assert!(count >= *least, "{count} of \"{situation}\", expected at least {least}");
    }
    let explained = |cause: &Cause| reached.of(&format!("tokens explained as {}", cause.as_str()));
    let avoidable: u64 = Cause::ALL.iter().filter(|cause| **cause != Cause::New).map(explained).sum();
    assert!(20 * explained(&Cause::Unknown) <= avoidable, "I23: under 95 % of {avoidable} missed tokens have a known cause");
    assert_eq!(run(7, false), run(7, false), "a seed is one history");
}

/// Few seeds draw storage that cannot keep up, where causes are hardest to tell apart.
#[test]
fn causes_are_true_where_storage_drops_writes() {
    let mut reached = Reached::default();
    for seed in [5028, 7067, 7158, 7449, 7946, 8049, 8240, 8258, 8520, 8707, 8807, 9308, 10970, 12177, 334_742_477] {
        reached.merge(&run(seed, false));
    }
    for situation in ["blocks computed: SlowWrites", "tokens explained as unwritten", "tokens explained as stalled"] {
        assert!(reached.of(situation) >= 1_000, "{situation}: {reached:#?}");
    }
}
