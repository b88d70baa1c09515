//! A few worlds for `make test`. The other modules run many more, and hold the floors of their coverage.

use millrace_sim::{Coverage, Options, corruption, run_with_coverage, tiers};

use crate::seeds::assert_reached;

#[test]
fn quick_cluster_worlds_hold_every_invariant() {
    let worlds = (1..=16).map(|seed| run_with_coverage(Options { seed, steps: 8_000, trace: false }));
    let (outcomes, coverage): (Vec<_>, Vec<_>) = worlds.unzip();
    let sum = |of: fn(&Coverage) -> u64| coverage.iter().map(of).sum::<u64>();
    assert_reached(&[
        ("whole answers", outcomes.iter().map(|outcome| outcome.ends[0]).sum(), 100),
        ("KV transfers with logits options", sum(|c| c.transfers_with_options), 10),
        ("tokens from a storage tier", sum(|c| c.hits.disk + c.hits.shared), 20),
        ("tokens with scores", sum(|c| c.scored_tokens), 50),
    ]);
}

#[test]
fn quick_tier_worlds_hold_every_invariant() {
    let runs: Vec<_> = (1..=4).flat_map(|seed| [tiers::run(seed, 5_000), tiers::run_with_windows(seed, 5_000)]).collect();
    let loaded = runs.iter().map(|run| run.hits.disk + run.hits.shared + run.hits.peer).sum();
    assert_reached(&[("answers", runs.iter().map(|run| run.answers).sum(), 50), ("tokens that were loaded", loaded, 50)]);
}

#[test]
fn quick_damaged_transfers_are_not_decoded() {
    let report = corruption::run(1, 300, 1_000);
    assert!(report.holds(), "{report}");
}
