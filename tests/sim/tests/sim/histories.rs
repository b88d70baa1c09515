//! Worlds with long sessions and full pools, in which no hit may be missed.

use millrace_sim::tiers::histories::{Reached, run};

/// One world of each kind, and those that add disaggregated routes, shared storage, slow storage and a tier that goes down.
const SEEDS: [u64; 15] = [1, 2, 3, 4, 5, 7, 8, 10, 15, 17, 26, 27, 37, 76, 77];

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
    assert_eq!(run(7, false), run(7, false), "a seed is one history");
}
