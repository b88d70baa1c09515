//! `millload simulate`, `size` and `timing`. They run cluster code, so they belong to the program and not to the library.

mod agents;
mod bracket;
mod breakpoints;
mod caveats;
mod cheapest;
mod check;
mod control_plane;
mod drafts;
mod flags;
mod helm;
mod idle;
mod layouts;
mod length;
mod limits;
mod measurements;
mod output;
mod prices;
mod progress;
mod pruning;
mod recommendation;
mod replay;
mod report;
mod simulate;
mod size;
mod tenants;
mod timing;
mod traffic;
mod workload;

use std::sync::Mutex;

use anyhow::Result;
use clap::Subcommand;
use millload::command::Verdict;

#[derive(Subcommand, Debug)]
pub enum Planner {
    /// Replay a trace on a simulated GPU cluster, and report
    Simulate(Box<simulate::SimulateArgs>),
    /// Find the GPUs and memory that a trace or some agents need for an SLO, and their layout, by simulation
    Size(Box<size::SizeArgs>),
    /// Fit the simulator's GPU timing model to measurements, or check it
    #[command(subcommand)]
    Timing(timing::Timing),
}

impl Planner {
    pub fn main(&self) -> Result<Verdict> {
        match self {
            Self::Simulate(args) => simulate::main(args),
            Self::Size(args) => size::main(args),
            Self::Timing(command) => command.main(),
        }
    }
}

/// Maps `items` on `jobs` threads, or one for each CPU, and keeps their order.
fn map_parallel<T: Sync, R: Send>(items: &[T], jobs: Option<u16>, work: impl Fn(&T) -> Result<R> + Sync) -> Result<Vec<R>> {
    let jobs = jobs.map_or_else(|| std::thread::available_parallelism().map_or(1, usize::from), usize::from);
    let mut results: Vec<Option<Result<R>>> = items.iter().map(|_| None).collect();
    let queue = Mutex::new(items.iter().zip(&mut results));
    let next = || queue.lock().ok()?.next();
    std::thread::scope(|scope| {
        for _ in 0..jobs.clamp(1, items.len().max(1)) {
            scope.spawn(|| std::iter::from_fn(&next).for_each(|(item, result)| *result = Some(work(item))));
        }
    });
    results.into_iter().flatten().collect()
}
