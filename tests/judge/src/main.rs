//! Runs the judge on many seeds, and prints Markdown tables.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};

use clap::{Parser, Subcommand};
use millrace_judge::mix::Mix;
use millrace_judge::{cases, loads, properties};

/// The share of the mixes that may miss a property.
const MISSED_MAX: f64 = 0.02;

#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    part: Part,
    /// The first seed.
    #[arg(long, global = true, default_value_t = 1)]
    seed: u64,
    /// How many seeds to run.
    #[arg(long, global = true, default_value_t = 1)]
    seeds: u64,
    /// Run only the properties, cases or loads whose name contains this.
    #[arg(long, global = true, default_value = "")]
    only: String,
}

#[derive(Subcommand)]
enum Part {
    /// Check the properties on generated mixes.
    Mixes,
    /// Run the small loads that each need one rule.
    Cases,
    /// Measure the loads of real size.
    Loads,
}

fn main() -> ExitCode {
    let Arguments { part, seed, seeds, only } = Arguments::parse();
    let seeds = Vec::from_iter(seed..seed + seeds);
    let holds = match part {
        Part::Mixes => judge_mixes(&seeds, &only),
        Part::Cases => run_cases(&seeds, &only),
        Part::Loads => measure_loads(&seeds, &only),
    };
    if holds { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn judge_mixes(seeds: &[u64], only: &str) -> bool {
    let results = in_parallel(seeds, |seed| properties::misses(&Mix::new(*seed), only));
    let mut counts = BTreeMap::new();
    for (seed, missed) in seeds.iter().zip(&results) {
        for (name, seen) in missed {
            println!("{name}: {seen}, in {}", Mix::new(*seed));
            *counts.entry(*name).or_insert(0) += 1;
        }
    }

    println!("\n| Property | Mixes that miss it |\n|---|--:|");
    for (name, _) in properties::PROPERTIES.iter().filter(|(name, _)| name.contains(only)) {
        println!("| {name} | {} |", counts.get(name).unwrap_or(&0));
    }
    let missing = results.iter().filter(|missed| !missed.is_empty()).count();
    println!("| any | {missing} of {} |", seeds.len());
    missing as f64 <= MISSED_MAX * seeds.len() as f64
}

fn run_cases(seeds: &[u64], only: &str) -> bool {
    let chosen = cases::all().filter(|(name, _)| name.contains(only));
    let runs = Vec::from_iter(chosen.flat_map(|case| seeds.iter().map(move |seed| (case, *seed))));
    let results = in_parallel(&runs, |((_, case), seed)| std::panic::catch_unwind(|| case(*seed)).ok());
    for (((name, _), seed), result) in runs.iter().zip(&results) {
        println!("{name}, seed {seed}: {}", result.as_deref().unwrap_or("FAILED"));
    }
    results.iter().all(Option::is_some)
}

fn measure_loads(seeds: &[u64], only: &str) -> bool {
    let loads = loads::all();
    let chosen = loads.iter().filter(|load| load.name.contains(only));
    let runs = Vec::from_iter(chosen.flat_map(|load| seeds.iter().map(move |seed| (load, *seed))));
    println!(
        "| Load | Kind | Answers a minute | TTFT, s: median; p99 | History computed again | Retried |\n|---|---|--:|--:|--:|--:|"
    );
    for row in in_parallel(&runs, |(load, seed)| load.rows(*seed)).concat() {
        println!("{row}");
    }
    !runs.is_empty()
}

/// Maps the inputs on all cores, and keeps their order.
fn in_parallel<Input: Sync, Output: Send>(inputs: &[Input], map: impl Fn(&Input) -> Output + Sync) -> Vec<Output> {
    let next = AtomicUsize::new(0);
    let work = || {
        let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        Vec::from_iter(numbers.map_while(|at| Some((at, map(inputs.get(at)?)))))
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let outputs: BTreeMap<_, _> = std::thread::scope(|scope| {
        let workers = Vec::from_iter((0..threads).map(|_| scope.spawn(work)));
        workers.into_iter().flat_map(|worker| worker.join().expect("a run has failed")).collect()
    });
    outputs.into_values().collect()
}
