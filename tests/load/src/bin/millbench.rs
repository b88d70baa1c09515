//! Prints measured figures as rows for `docs/benchmarks.md`. What they mean is said there.

use std::path::PathBuf;

use anstream::println;
use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use millload::network;
use millrace_load::report::{HEAD, Row};
use millrace_load::{beside, engine, events, exposed, faults, handover, index, machine, raft, route, tiers, wire};

/// Measures this machine and prints medians.
#[derive(Parser)]
struct Arguments {
    /// Sections to run; may be repeated. `veth`, `exposed`, `beside` and `faults` (an hour) want a network namespace: each runs only when named, and alone
    #[arg(long, value_enum)]
    only: Vec<Section>,
    /// Fewer and shorter runs: to see that it works, not to quote.
    #[arg(long)]
    quick: bool,
    /// Model directory or GGUF file.
    #[arg(long, env = "MILLRACE_MODEL")]
    model: Option<PathBuf>,
    /// Be one end of a path of `wire`.
    #[arg(long, hide = true, num_args = 1.., allow_hyphen_values = true)]
    wire_end: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Section {
    Engine,
    Handover,
    Tiers,
    Wire,
    Veth,
    Route,
    Raft,
    Index,
    Events,
    Exposed,
    Beside,
    Faults,
}

impl Section {
    /// It adds links, slows loopback down or cuts it, so it wants a network namespace of its own.
    const fn changes_network(&self) -> bool {
        matches!(self, Self::Veth | Self::Exposed | Self::Beside | Self::Faults)
    }
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    if !arguments.wire_end.is_empty() {
        return wire::end::run(&arguments.wire_end);
    }
    if arguments.only.iter().any(Section::changes_network) && !network::inside() {
        ensure!(arguments.only.len() == 1, "veth, exposed, beside and faults change the network that they run in: name one alone");
        let words: Vec<_> = std::env::args().skip(1).collect();
        if let Some(went_well) = network::run_inside(&words)? {
            ensure!(went_well, "the run in the namespace failed");
            return Ok(());
        }
    }
    println!("{}\n\n{HEAD}", machine::describe());
    let wanted = |section: &Section| match arguments.only.as_slice() {
        [] => !section.changes_network(),
        named => named.contains(section),
    };
    for section in Section::value_variants().iter().filter(|section| wanted(section)) {
        run(*section, &arguments)?;
    }
    Ok(())
}

fn run(section: Section, arguments: &Arguments) -> Result<()> {
    let (runs, quick) = (if arguments.quick { 3 } else { 5 }, arguments.quick);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let print = |row: Row| println!("{row}");
    match section {
        Section::Engine => {
            let model = model(arguments)?;
            engine::alone(&model, (runs, quick), &print)?;
            runtime.block_on(engine::measure(&model, "bf16", (runs, quick), &print))?;
            runtime.block_on(engine::measure(&model, "f32", (runs, quick), &print))?;
        }
        Section::Handover => runtime.block_on(handover::measure(&model(arguments)?, "bf16", runs, &print))?,
        Section::Tiers => runtime.block_on(tiers::measure(&model(arguments)?, (runs, quick), &print))?,
        Section::Wire => wire::measure(runs, if quick { 128 } else { 1024 }, &print)?,
        Section::Veth => wire::veth::measure(runs, if quick { 128 } else { 512 }, &print)?,
        Section::Route => route::measure(runs).into_iter().for_each(print),
        Section::Raft => raft::measure(runs.min(3), quick)?.into_iter().for_each(print),
        Section::Events => events::measure(runs.min(3), quick)?.into_iter().for_each(print),
        Section::Index => index::measure(runs, if quick { 1 } else { 10 }).into_iter().for_each(print),
        Section::Exposed => runtime.block_on(exposed::measure(&model(arguments)?, (runs, quick), &print))?,
        Section::Beside => runtime.block_on(beside::measure(&model(arguments)?, runs, &print))?,
        Section::Faults => runtime.block_on(faults::measure(quick, &print))?,
    }
    Ok(())
}

fn model(arguments: &Arguments) -> Result<PathBuf> {
    let path = arguments.model.clone().filter(|path| !path.as_os_str().is_empty());
    path.context("no model: set MILLRACE_MODEL or give --model (`make bench` does)")
}
