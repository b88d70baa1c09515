//! Worlds with long sessions and full pools, in which no hit may be missed.

use millrace_sim::tiers::histories::{Reached, run};

/// What the worlds must reach together, and how often at least.
const FLOORS: &[(&str, u64)] = &[("answers", 500)];

#[test]
fn twenty_worlds_with_long_histories_miss_no_hit() {
    let runs: Vec<Reached> = (1..=20).map(|seed| run(seed, false)).collect();
    let mut reached = Reached::default();
    for run in &runs {
        reached.merge(run);
    }
    println!("{reached:#?}");
    for (situation, least) in FLOORS {
        let count = reached.of(situation);
        assert!(count >= *least, "{count} of \"{situation}\", expected at least {least}");
    }
    assert_eq!(run(7, false), runs[6], "a seed is one history");
}
