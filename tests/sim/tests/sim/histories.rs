//! Worlds with long sessions and full pools, in which no hit may be missed and no miss be explained falsely.

use millrace_control::history::Cause;
use millrace_sim::tiers::histories::{Reached, run};

/// One world of each kind, and mixed ones with hybrid models, one or three gateways, and shared, full or no storage.
const SEEDS: [u64; 20] = [1, 2, 3, 4, 5, 6, 7, 8, 9, 13, 14, 15, 17, 20, 26, 27, 29, 30, 36, 39];

/// What the worlds must reach together, and how often at least.
const FLOORS: &[(&str, u64)] = &[
    ("answers", 1_000),
    ("answers after a retry", 30),
    ("answers of a hybrid model", 30),
    ("disaggregated answers", 100),
    ("branches", 40),
    ("bursts", 50),
    ("closing turns that hit", 100),
    ("blocks in files at the end", 100_000),
    ("tokens from disk", 100_000),
    ("tokens from shared storage", 10_000),
    ("tokens from a peer", 50_000),
    ("blocks that only the disk of a busy holder has", 3_000),
    ("files Cut", 8),
    ("files Deleted", 5),
    ("blocks computed: Damaged", 1_000),
    ("blocks computed: Deleted", 1_000),
    ("blocks computed: Killed", 1_000),
    ("blocks computed: NoRoom", 1_000),
    ("blocks computed: PassedOver", 1_000),
    ("tokens explained as damaged", 1_000),
    ("tokens explained as deleted", 1_000),
    ("tokens explained as evicted", 1_000),
    ("tokens explained as node_lost", 1_000),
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
    assert_eq!(run(30, false), run(30, false), "a seed is one history");
}
