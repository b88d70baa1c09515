//! The list of seeds that `make sim MUTANTS=1` replays.

use std::collections::BTreeSet;

use millrace_types::planted::Bug;

#[test]
fn every_planted_bug_has_a_recorded_seed() {
    let bugs: Vec<_> = Bug::ALL.iter().map(|bug| format!("{bug:?}")).collect();
    let planted: BTreeSet<&str> = bugs.iter().map(String::as_str).collect();
    let rows = include_str!("../../planted.txt").lines().filter_map(|line| line.split_once(' '));
    let recorded: BTreeSet<&str> = rows.filter(|(_, seed)| seed.parse::<u64>().is_ok()).map(|(name, _)| name).collect();
    let differing: Vec<_> = planted.symmetric_difference(&recorded).collect();
    assert!(differing.is_empty(), "run `make sim MUTANTS=1 RECORD=1` for {differing:?}");
}
