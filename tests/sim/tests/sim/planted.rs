//! The list of seeds that `make sim MUTANTS=1` replays.

use std::collections::BTreeSet;
use std::fmt::Debug;

use millrace_core::planted::{Bug, OperationBug, QueueBug, RoleBug, ScheduleBug, TierBug};

fn names(bugs: &[impl Debug]) -> Vec<String> {
    bugs.iter().map(|bug| format!("{bug:?}")).collect()
}

#[test]
fn every_planted_bug_has_a_recorded_seed() {
    let bugs = [names(Bug::ALL), names(TierBug::ALL), names(QueueBug::ALL), names(ScheduleBug::ALL), names(RoleBug::ALL)].concat();
    let bugs = [bugs, names(OperationBug::ALL)].concat();
    let planted: BTreeSet<&str> = bugs.iter().map(String::as_str).collect();
    assert_eq!(planted.len(), bugs.len(), "two bugs have the same name");
    let rows = include_str!("../../planted.txt").lines().filter_map(|line| line.split_once(' '));
    let recorded: BTreeSet<&str> = rows.filter(|(_, seed)| seed.parse::<u64>().is_ok()).map(|(name, _)| name).collect();
    let differing: Vec<_> = planted.symmetric_difference(&recorded).collect();
    assert!(differing.is_empty(), "run `make sim MUTANTS=1 RECORD=1` for {differing:?}");
}
