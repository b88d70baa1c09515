//! Histories under faults are linearizable; planted bugs are found by the same search. A failure names its seed, which gives the same history
//! again.

use super::world::{Story, World};
use crate::driver::Planted;
use crate::testing::linear::check;

/// Virtual time of one history, milliseconds.
const HISTORY_MS: u64 = 12_000;
const SEEDS: u64 = 24;
/// A planted bug must be found within so many seeds.
const PLANTED_SEEDS: u64 = 40;

fn story(seed: u64, planted: Planted) -> Story {
    World::new(seed, planted).run(HISTORY_MS)
}

fn found(planted: Planted) -> Option<u64> {
    (0..PLANTED_SEEDS).find(|seed| check(&story(*seed, planted).history).is_err())
}

mod slow {
    use super::*;

    #[test]
    fn histories_under_faults_are_linearizable() {
        let mut all = Story::default();
        for seed in 0..SEEDS {
            let story = story(seed, Planted::Nothing);
            if let Err(run) = check(&story.history) {
                panic!("seed {seed}: no order for {run:#?}");
            }
            let answered = story.history.iter().filter(|op| op.ret.is_some()).count();
            assert!(answered > 100, "seed {seed}: only {answered} operations were answered");
            all.crashes += story.crashes;
            all.fills += story.fills;
            all.leaders += story.leaders;
            all.snapshots_installed += story.snapshots_installed;
            all.history.extend(story.history);
        }
        println!(
            "{SEEDS} seeds: {} operations, {} crashes, {} full disks, {} leaders, {} snapshots installed",
            all.history.len(),
            all.crashes,
            all.fills,
            all.leaders,
            all.snapshots_installed
        );
        assert!(all.crashes > 20 && all.fills > 10 && all.leaders > 40 && all.snapshots_installed > 5, "the faults are too tame");
    }

    #[test]
    fn a_seed_gives_the_same_history_again() {
        assert!(story(3, Planted::Nothing) == story(3, Planted::Nothing));
    }

    #[test]
    fn a_read_that_asks_no_quorum_is_found() {
        let seed = found(Planted::StaleRead).expect("a planted bug that no seed finds is a missing test");
        println!("stale read: found by seed {seed}");
    }

    #[test]
    fn extended_an_acknowledgement_before_the_sync_is_found() {
        let seed = found(Planted::EarlyAck).expect("a planted bug that no seed finds is a missing test");
        println!("early acknowledgement: found by seed {seed}");
    }
}
