//! Many small worlds, and the proof that they repeat, in this process and in another.

use std::process::Command;

use millrace_sim::{Coverage, Options, Outcome, run, run_with_coverage};

fn outcome(seed: u64, steps: u64) -> Outcome {
    run(Options { seed, steps, trace: false })
}

/// The invariants on admission, hot prefixes and drains say nothing unless the worlds get there.
fn assert_gateway_rules_are_reached(coverage: &[Coverage]) {
    let sum = |of: fn(&Coverage) -> u64| coverage.iter().map(of).sum::<u64>();
    let reached = [
        ("refusals for the cluster's SLO", sum(|c| c.cluster_slo_refusals), 70),
        ("refusals for a request's SLO", sum(|c| c.own_slo_refusals), 50),
        ("later attempts exempt from the SLO", sum(|c| c.slo_exemptions), 50),
        ("placements with a hot prefix", sum(|c| c.hot_placements), 500),
        ("replications of a hot prefix", sum(|c| c.hot_replications), 20),
        ("migrations off a draining node", sum(|c| c.drain_migrations), 3),
        ("role changes", sum(|c| c.role_changes), 20),
        ("KV transfers to a prefill node in the decode role", sum(|c| c.transfers_to_prefill_nodes), 10),
    ];
    assert_reached(&reached);
}

/// Rolling restarts, options and the entries about storage all occur.
fn assert_restarts_and_options_are_reached(coverage: &[Coverage]) {
    let sum = |of: fn(&Coverage) -> u64| coverage.iter().map(of).sum::<u64>();
    assert_reached(&[
        ("hosts of a rolling restart", sum(|c| c.restarted_hosts), 20),
        ("quotas and evictions in the log", sum(|c| c.storage_entries), 100),
        ("priorities", sum(|c| c.priorities), 500),
        ("granted priorities", sum(|c| c.granted_priorities), 20),
        ("steps ahead", sum(|c| c.steps_ahead), 200),
        ("steps behind another in a pipeline", sum(|c| c.pipelined_steps), 2_000),
        ("blocked engines", sum(|c| c.blocked_engines), 5),
        ("KV transfers with logits options", sum(|c| c.transfers_with_options), 200),
        ("tokens with scores", sum(|c| c.scored_tokens), 1_000),
        ("prompts with scores", sum(|c| c.scored_prompts), 100),
    ]);
}

/// Coordinators send the storage policy, the router names nodes to fetch from, and prompts load blocks from every source.
fn assert_tiers_are_reached(coverage: &[Coverage]) {
    let sum = |of: fn(&Coverage) -> u64| coverage.iter().map(of).sum::<u64>();
    assert_reached(&[
        ("storage policies", sum(|c| c.storage_policies), 300),
        ("fetches that the router advised", sum(|c| c.advised_fetches), 50),
        ("tokens from disk", sum(|c| c.hits.disk), 500),
        ("tokens from shared storage", sum(|c| c.hits.shared), 500),
        ("tokens from a peer", sum(|c| c.hits.peer), 200),
    ]);
}

/// Nodes use what they ship with: live migration, zones and data-parallel groups.
fn assert_abilities_are_reached(coverage: &[Coverage]) {
    let sum = |of: fn(&Coverage) -> u64| coverage.iter().map(of).sum::<u64>();
    assert_reached(&[
        ("rounds of pre-copies", sum(|c| c.precopy_rounds), 5),
        ("live migrations", sum(|c| c.live_migrations), 3),
        ("KV streams between zones", sum(|c| c.cross_zone_streams), 200),
        ("path samples", sum(|c| c.path_samples), 100),
        ("rounds of a group", sum(|c| c.rounds), 1_000),
        ("rounds joined without a step", sum(|c| c.joined_rounds), 200),
        ("groups that ended", sum(|c| c.ended_groups), 5),
        ("groups that drained", sum(|c| c.drained_groups), 2),
    ]);
}

/// Each row is what was counted, how often, and the least that is expected.
pub fn assert_reached(reached: &[(&str, u64, u64)]) {
    println!("{reached:?}");
    for (what, count, least) in reached {
        assert!(count >= least, "{count} {what}, expected at least {least}");
    }
}

/// What the program prints for some seeds, in a process of its own.
fn printed(seed: u64) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_millrace-sim"))
        .args(["--seed", &seed.to_string(), "--seeds", "3", "--steps", "5000"])
        .output()
        .expect("the program starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn check_repeats(seed: u64) {
    let text = printed(seed);
    assert_eq!(text, printed(seed));
    let here: String = (seed..seed + 3).map(|seed| format!("{}\n", outcome(seed, 5_000))).collect();
    assert_eq!(text, here);
}

#[test]
fn a_seed_is_one_history_in_every_process() {
    check_repeats(3);
    assert_ne!(outcome(3, 1_000).trace, outcome(4, 1_000).trace);
}

mod slow {
    use super::*;

    #[test]
    fn extended_further_seeds_are_one_history_in_every_process() {
        check_repeats(17);
        check_repeats(41);
    }

    #[test]
    fn over_a_hundred_worlds_hold_every_invariant() {
        let worlds = (1..=160).map(|seed| run_with_coverage(Options { seed, steps: 15_000, trace: false }));
        let (outcomes, coverage): (Vec<_>, Vec<_>) = worlds.unzip();
        assert_abilities_are_reached(&coverage);
        assert_gateway_rules_are_reached(&coverage);
        assert_restarts_and_options_are_reached(&coverage);
        assert_tiers_are_reached(&coverage);
        // No request of these worlds ends a node. One under which two die by chance looks the same, and that must be rare.
        let blamed: u64 = coverage.iter().map(|world| world.quarantined).sum();
        assert!(blamed * 1_000 <= outcomes.iter().map(|outcome| outcome.ends[0]).sum(), "{blamed} requests are quarantined");
        let sum = |of: fn(&Outcome) -> u64| outcomes.iter().map(of).sum::<u64>();
        // The worlds must be worth running: answers, hand-overs and faults in numbers.
        let (whole, split, broken) = (sum(|o| o.ends[0]), sum(|o| o.split), sum(|o| o.broken.values().sum()));
        assert!(whole > 1_000 && split > 500 && broken > 100, "{whole} whole, {split} handed over, {broken} broken");
        let resumed = sum(|o| o.resumed);
        assert!(resumed > 20, "{resumed} hand-overs went on after their link was cut");
        // Gateways are lost, leaders too, and operators see a history worth judging.
        let (moved, leaders, answered) = (sum(|o| o.moved), sum(|o| o.leaders), sum(|o| o.answered));
        assert!(moved > 200 && leaders > 110 && answered > 600, "{moved} moved, {leaders} terms, {answered} answered");
        // Some of them over QUIC that loses datagrams.
        let (sent, lost) = (sum(|o| o.datagrams.0), sum(|o| o.datagrams.1));
        assert!(sent > 50_000 && lost > 500, "{sent} datagrams, {lost} lost");
        // Each world came to rest, so each index is that of its caches; some were wrong before and must have been found to be.
        let (planted, found, mended) = (sum(|o| o.drift_planted), sum(|o| o.drift.found), sum(|o| o.drift.repaired));
        assert!(planted > 10 && found > 5 && mended > 5, "{planted} planted, {found} found, {mended} mended");
    }
}
