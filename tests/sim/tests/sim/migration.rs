//! Live migration: undisturbed, with each party killed at each stage, and among random faults.

use millrace_sim::migration::{self, Party, Stage};

#[test]
fn a_sequence_decodes_during_its_copy_and_nothing_is_computed_again() {
    let tokens: Vec<usize> = (1..=12).map(migration::run_drain).collect();
    assert!(tokens.iter().all(|tokens| *tokens > 0), "tokens during each copy: {tokens:?}");
}

#[test]
fn the_tokens_are_the_same_with_each_party_killed_at_each_stage() {
    for (seed, (stage, party)) in (1..).zip(Stage::ALL.into_iter().flat_map(|stage| Party::ALL.map(|party| (stage, party)))) {
        println!("{party:?} at {stage:?}");
        // With SIGTERM and with an operator's drain.
        [seed, seed + 1].into_iter().for_each(|seed| migration::run_kill(seed, stage, party));
    }
}

#[test]
fn the_schedulers_own_moves_copy_ahead() {
    (1..=4).for_each(migration::run_relief);
}

#[test]
fn under_a_deadline_the_longest_sequences_move_first() {
    (1..=4).for_each(migration::run_deadline);
}

#[test]
fn worlds_with_faults_and_frequent_drains_hold_every_invariant() {
    let paused: usize = (1..=24).map(|seed| migration::run_faults(seed, 15_000)).sum();
    assert!(paused >= 20, "only {paused} sequences paused for a migration");
}

#[test]
fn a_drained_sequence_decodes_until_its_target_has_a_row() {
    (1..=4).for_each(|seed| println!("{}", migration::run_full_target(seed)));
}
