//! Background prompts among random faults.

use millrace_sim::pause::{Reached, run};

#[test]
fn worlds_with_background_prompts_hold_every_invariant() {
    let runs: Vec<Reached> = (1..=24).map(|seed| run(seed, 15_000)).collect();
    let sum = |of: fn(&Reached) -> u64| runs.iter().map(of).sum::<u64>();
    let reached = [
        ("tokens computed", sum(|r| r.computed_tokens), 500),
        ("tokens used", sum(|r| r.used_tokens), 20),
        ("prompts taken over", sum(|r| r.taken_over), 5),
    ];
    println!("{reached:?}");
    for (what, count, least) in reached {
        assert!(count >= least, "{count} {what}, expected at least {least}");
    }
}
