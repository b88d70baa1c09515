//! Runs the simulator over seeds and says how to repeat the one that fails.

use std::panic::catch_unwind;
use std::process::ExitCode;

use anstream::println;
use clap::Parser;
use millrace_sim::{Options, run, run_large};

/// Runs the whole cluster deterministically, with faults, and checks every invariant after every event.
#[derive(Parser)]
struct Arguments {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Events of each run before faults and clients stop.
    #[arg(long, default_value_t = 10_000)]
    steps: u64,
    /// Seeds, one after another.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// Print every event.
    #[arg(long)]
    trace: bool,
    /// Print a digest of the nodes' outputs after each seed, to compare two versions of the code.
    #[arg(long)]
    digest: bool,
    /// Run the worlds with storage tiers and fetches.
    #[arg(long)]
    tiers: bool,
    /// Give those worlds a model with sliding windows.
    #[arg(long, requires = "tiers")]
    windows: bool,
    /// Run the worlds with long sessions, in which no hit may be missed.
    #[arg(long)]
    histories: bool,
    /// Run the worlds in which a model with windows or states must hit at its breakpoints and marks.
    #[arg(long)]
    places: bool,
    /// Run the worlds with a request that ends its nodes, and those with a run of lost nodes.
    #[arg(long)]
    poison: bool,
    /// Run the worlds with rollouts, slow disks and stalls.
    #[arg(long)]
    operations: bool,
    /// Run the worlds that lose their quorum.
    #[arg(long)]
    no_quorum: bool,
    /// Run the worlds with live migration: scripted ones, and one with random faults.
    #[arg(long)]
    migration: bool,
    /// Run large worlds, of so many nodes.
    #[arg(long, value_parser = clap::value_parser!(u16).range(4..=1024))]
    nodes: Option<u16>,
    /// Virtual seconds of a large world before faults and clients stop.
    #[arg(long, default_value_t = 12)]
    seconds: u64,
    /// Damage so many hand-overs and see that none is decoded, hand ten times as many blocks over undamaged, and abort a tenth as many.
    #[arg(long)]
    corruptions: Option<u64>,
    /// Plant each bug whose name has one of these comma-separated words in it (all have nothing), and see whether the seeds find it.
    #[cfg(millrace_planted)]
    #[arg(long)]
    mutants: Option<String>,
    /// Seeds for a bug that the first ones do not find.
    #[cfg(millrace_planted)]
    #[arg(long, default_value_t = 1_000)]
    seeds_max: u64,
    /// Try each bug's seed in tests/sim/planted.txt first.
    #[cfg(millrace_planted)]
    #[arg(long, requires = "mutants")]
    replay: bool,
    /// Save a new seed for each bug that has none, or that its seed no longer finds.
    #[cfg(millrace_planted)]
    #[arg(long, requires = "replay")]
    record: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    #[cfg(millrace_planted)]
    if let Some(only) = &arguments.mutants {
        return if finds_planted(&arguments, only) { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    if let Some(corruptions) = arguments.corruptions {
        return corrupt(arguments.seed, corruptions);
    }
    let Arguments { seed, steps, seeds, trace, tiers, histories, poison, no_quorum, migration, nodes, seconds, .. } = arguments;
    for seed in seed..seed.saturating_add(seeds) {
        let world = || match nodes {
            Some(nodes) => run_large(seed, nodes.into(), seconds).to_string(),
            None if arguments.windows => format!("seed {seed}: {:?}", millrace_sim::tiers::run_with_windows(seed, steps)),
            None if tiers => format!("seed {seed}: {:?}", millrace_sim::tiers::run(seed, steps)),
            None if histories => format!("seed {seed}: {:?}", millrace_sim::tiers::histories::run(seed, trace)),
            None if arguments.places => format!("seed {seed}: {:?}", millrace_sim::tiers::places::run(seed)),
            None if arguments.operations => {
                for (name, scenario) in millrace_sim::operations::SCENARIOS {
                    println!("seed {seed}, {name}");
                    scenario(seed);
                }
                format!("seed {seed}: every invariant holds")
            }
            None if poison => {
                millrace_sim::poison::run_losses(seed);
                let outcomes = [millrace_sim::poison::run(seed), millrace_sim::poison::run_without_quorum(seed)];
                format!("seed {seed}: {outcomes:?}")
            }
            None if no_quorum => format!("seed {seed}: {} requests served without a quorum", millrace_sim::quorum::run(seed)),
            None if migration => migrate(seed, steps),
            None => run(Options { seed, steps, trace }).to_string(),
        };
        let world = || {
            if !arguments.digest {
                return world();
            }
            let (outcome, digest) = millrace_sim::outputs::digest_of(world);
            format!("{outcome}\nseed {seed}: outputs {digest:016x}")
        };
        match catch_unwind(world) {
            Ok(outcome) => println!("{outcome}"),
            Err(_) => return ExitCode::FAILURE,
        }
    }
    ExitCode::SUCCESS
}

#[cfg(millrace_planted)]
fn finds_planted(arguments: &Arguments, only: &str) -> bool {
    use millrace_sim::mutants::{self, Search, recorded};
    let Arguments { seed, steps, seeds, seeds_max, .. } = *arguments;
    let search = Search { seed, steps, seeds, seeds_max };
    if !arguments.replay {
        return mutants::search(&search, only);
    }
    recorded::replay(&search, only, arguments.record).unwrap_or_else(|error| {
        anstream::eprintln!("{}: {error}", recorded::PATH);
        false
    })
}

fn migrate(seed: u64, steps: u64) -> String {
    use millrace_sim::migration::{self, Party, Stage};
    let (tokens, paused) = (migration::run_drain(seed), migration::run_faults(seed, steps));
    Stage::ALL.into_iter().for_each(|stage| Party::ALL.into_iter().for_each(|party| migration::run_kill(seed, stage, party)));
    migration::run_relief(seed);
    migration::run_deadline(seed);
    _ = migration::run_full_target(seed);
    format!("seed {seed}: {tokens} tokens during a copy; {paused} sequences paused among faults")
}

fn corrupt(seed: u64, corruptions: u64) -> ExitCode {
    let report = millrace_sim::corruption::run(seed, corruptions, corruptions * 10);
    println!("{report}\n");
    println!("{}", millrace_sim::aborts::run(seed, corruptions / 10));
    if report.holds() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
