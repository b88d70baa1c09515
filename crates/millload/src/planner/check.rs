//! `millload timing check`: replays measured serving runs on one simulated node, and compares TTFT and TPOT.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::{Args, value_parser};
use millload::command::Verdict;
use millload::figures::median;
use millload::plan::{Piece, Plan, Planned, Role, Slo};
use millload::record::Record;
use millload::report::text::{ms, percent};
use millload::workload::Workload;
use millrace_checkpoint::spec::Parallel;
use millrace_files::escape::terminal;
use millrace_files::table::{Row, Table};
use millrace_options::{FromNode, StepFlags};
use millrace_simulator::{Setup, Simulator};
use millrace_timing::Precision;
use millrace_types::layout::KvDtype;

use super::flags::NodeArgs;
use super::map_parallel;
use super::measurements::{cell, count, locate, milliseconds, tensor_parallel_size};
use super::replay::{Options, Replay};

// The step describes the measured server, so its defaults do not follow the device.
#[derive(Args, Debug)]
#[command(
    mut_arg("step_tokens", |arg| arg.default_value("8192").help("Token budget of a step while sequences decode")),
    mut_arg("max_num_seqs", |arg| arg.default_value("256").help("Most sequences that the measured server ran at a time"))
)]
pub struct CheckArgs {
    /// Requests of one run (arrival_ms, input_tokens, output_tokens, ttft_ms, e2e_ms), or closed-loop runs (input_tokens,
    /// output_tokens, concurrency, ttft_ms, tpot_ms, and optionally model, gpu, weights, tp)
    table: PathBuf,
    #[arg(from_node = "tensor-parallel-size", help = "GPUs of the node")]
    tensor_parallel_size: u8,
    /// Also print each closed-loop run
    #[arg(short, long)]
    verbose: bool,
    /// Simulations that run at a time [default: one for each CPU]
    #[arg(short, long, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    jobs: Option<u16>,
    #[command(flatten)]
    nodes: NodeArgs,
    #[command(flatten, next_help_heading = "Simulated nodes")]
    step: StepFlags,
}

/// Milliseconds.
#[derive(Clone, Copy)]
struct Times {
    ttft: f64,
    tpot: f64,
}

struct ClosedLoop {
    group: String,
    nodes: NodeArgs,
    tensor: usize,
    tokens: (u32, u32),
    users: u32,
    measured: Times,
}

pub fn main(args: &CheckArgs) -> Result<Verdict> {
    let table = Table::open(&args.table, &[&["input_tokens"], &["output_tokens"], &["ttft_ms"]])?;
    let rows = table.rows().collect::<Result<Vec<_>, _>>()?;
    ensure!(!rows.is_empty(), "{}: no rows", args.table.display());
    if table.find(&["concurrency"])?.is_some() { args.check_loops(&table, &rows) } else { args.check_requests(&table, &rows) }?;
    Ok(Verdict::Holds)
}

/// Requests that share nothing, each given as its due time and its two lengths.
fn plan(requests: impl Iterator<Item = (f64, (u32, u32))>, users: Option<u32>) -> Result<Plan> {
    let mut header = "random --requests 1".parse::<Workload>()?.plan()?.header;
    header.users = users;
    let planned = |(i, (due_ms, (tokens, out))): (u32, (f64, (u32, u32)))| {
        let prompt = vec![Piece { key: i.into(), tokens, role: Role::User }];
        Planned { i, due_ns: (due_ms * 1e6) as u64, prompt, out, class: 0, session: None, turn: 0, after_ms: 0 }
    };
    Plan::new(header, (0..).zip(requests).map(planned).collect())
}

fn mean(values: impl Iterator<Item = f64>) -> f64 {
    let (sum, count) = values.filter(|value| value.is_finite()).fold((0.0, 0.0), |(sum, count), value| (sum + value, count + 1.0));
    sum / count
}

fn times(record: &Record) -> Times {
    Times { ttft: record.ttft_ms().unwrap_or(f64::NAN), tpot: record.tpot_ms().unwrap_or(f64::NAN) }
}

impl CheckArgs {
    /// The measured servers had no host tier, unless a flag says so.
    fn setup(&self, nodes: &NodeArgs, tensor: usize) -> Result<Setup> {
        let mut setup = nodes.setup(&Slo::default(), self.step)?;
        let has_one_node = setup.other_devices.is_empty() && nodes.prefill_kv_blocks.is_none();
        ensure!(has_one_node, "a check runs one node; give one --device, and no --prefill-device or --prefill-kv-blocks");
        setup.decode.parallel = Parallel::new(tensor, 1, false);
        setup.host_bytes.get_or_insert(0);
        Ok(setup)
    }

    fn check_requests(&self, table: &Table, rows: &[Row<'_>]) -> Result<()> {
        let (mut requests, mut measured) = (Vec::new(), Vec::new());
        for row in rows {
            let (input, output) = (count(table, row, "input_tokens")?, count(table, row, "output_tokens")?);
            let (ttft, end) = (milliseconds(table, row, "ttft_ms")?, milliseconds(table, row, "e2e_ms")?);
            requests.push((
                row.number_where(table.column(&["arrival_ms"])?, "0 to 1e9 ms", |ms| (0.0..=1e9).contains(&ms))?,
                (input, output),
            ));
            measured.push(Times { ttft, tpot: (end - ttft) / (f64::from(output) - 1.0) });
        }
        let (plan, mut simulator) =
            (plan(requests.into_iter(), None)?, Simulator::new(self.setup(&self.nodes, self.tensor_parallel_size.into())?)?);
        let records =
            Replay::new(&mut simulator, &plan, &Options { speed: 1.0, ..Options::default() }).run(|_| ControlFlow::Continue(()));
        let failed = records.iter().filter(|record| !record.ok()).count();
        println!("{} requests, of which {failed} failed in simulation", rows.len());
        println!("mean ms   measured  simulated  error of the mean  median error of a request");
        for (name, pick) in [("TTFT", (|times| times.ttft) as fn(Times) -> f64), ("TPOT", |times| times.tpot)] {
            let pairs = || measured.iter().zip(&records).map(|(measured, record)| (pick(*measured), pick(times(record))));
            let (measured, simulated) = (mean(pairs().map(|pair| pair.0)), mean(pairs().map(|pair| pair.1)));
            let each: Vec<_> =
                pairs().map(|(measured, simulated)| (simulated / measured - 1.0).abs()).filter(|e| e.is_finite()).collect();
            let (of_mean, of_each) = (percent(simulated / measured - 1.0), percent(median(&each)));
            println!("{name:<8}{:>10}{:>11}{of_mean:>19}{of_each:>27}", ms(measured), ms(simulated));
        }
        Ok(())
    }

    fn closed_loop(&self, table: &Table, row: &Row<'_>) -> Result<ClosedLoop> {
        let (mut nodes, users) = (self.nodes.clone(), count(table, row, "concurrency")?);
        ensure!((1..=4096).contains(&users), "a concurrency of {users}; expected 1 to 4096");
        cell(table, row, "model")?.into_iter().for_each(|model| nodes.model = model.into());
        cell(table, row, "gpu")?.into_iter().for_each(|gpu| nodes.device = gpu.into());
        if let Some(weights) = cell(table, row, "weights")? {
            nodes.weights = weights.parse()?;
            nodes.kv_dtype = if nodes.weights == Precision::Fp8 { KvDtype::Fp8 } else { nodes.kv_dtype };
        }
        let tensor = tensor_parallel_size(table, row)?.unwrap_or(self.tensor_parallel_size.into());
        let engine = cell(table, row, "engine")?.unwrap_or_default();
        let group = format!("{} {} {engine} {:?}", nodes.model, nodes.device, nodes.weights).to_lowercase();
        let measured = Times { ttft: milliseconds(table, row, "ttft_ms")?, tpot: milliseconds(table, row, "tpot_ms")? };
        let tokens = (count(table, row, "input_tokens")?, count(table, row, "output_tokens")?);
        Ok(ClosedLoop { group, nodes, tensor, tokens, users, measured })
    }

    /// The steady state: each user's second request, between the burst at the start and the drain at the end. `None` if it does not fit.
    fn simulate_loop(&self, run: &ClosedLoop) -> Result<Option<Times>> {
        let (mut setup, users) = (self.setup(&run.nodes, run.tensor)?, run.users as usize);
        setup.sequences_max = setup.sequences_max.max(run.users);
        let Ok(mut simulator) = Simulator::new(setup) else { return Ok(None) };
        let (plan, mut left) = (plan(std::iter::repeat_n((0.0, run.tokens), 4 * users), Some(run.users))?, users);
        let records = Replay::new(&mut simulator, &plan, &Options { speed: 1.0, ..Options::default() }).run(|record| {
            left -= usize::from((users..2 * users).contains(&(record.i as usize)));
            if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let second = || records[users..2 * users].iter().map(times);
        let simulated = Times { ttft: mean(second().map(|times| times.ttft)), tpot: mean(second().map(|times| times.tpot)) };
        Ok(records[users..2 * users].iter().all(Record::ok).then_some(simulated))
    }

    fn check_loops(&self, table: &Table, rows: &[Row<'_>]) -> Result<()> {
        let run = |row: &Row<'_>| self.closed_loop(table, row).map_err(|error| locate(error, &self.table, row));
        let runs = rows.iter().map(run).collect::<Result<Vec<_>>>()?;
        let simulated = map_parallel(&runs, self.jobs, |run| self.simulate_loop(run))?;
        let mut groups: BTreeMap<(bool, String), Vec<Times>> = BTreeMap::new();
        for (run, simulated) in runs.iter().zip(&simulated).filter_map(|(run, simulated)| Some((run, (*simulated)?))) {
            if self.verbose {
                let ClosedLoop { group, tensor, tokens: (input, output), users, measured, .. } = run;
                let [ttft, tpot] = [(measured.ttft, simulated.ttft), (measured.tpot, simulated.tpot)]
                    .map(|(measured, simulated)| format!("{} measured, {} simulated", ms(measured), ms(simulated)));
                println!("{} TP{tensor} {input}+{output} x {users}: TTFT {ttft}; TPOT {tpot}", terminal(group));
            }
            let error = Times { ttft: simulated.ttft / run.measured.ttft - 1.0, tpot: simulated.tpot / run.measured.tpot - 1.0 };
            for key in [(false, run.group.clone()), (true, format!("TP{}", run.tensor)), (true, "all".into())] {
                groups.entry(key).or_default().push(error);
            }
        }
        println!("Error of the simulated steady state against the measured mean");
        println!("{:<32} runs  TPOT: mean |e|  median |e|  median e  TTFT: mean |e|  median |e|  median e", "");
        for ((_, group), errors) in groups {
            let cells = |pick: fn(&Times) -> f64| {
                let signed: Vec<f64> = errors.iter().map(pick).filter(|error| error.is_finite()).collect();
                let sizes: Vec<f64> = signed.iter().map(|error| error.abs()).collect();
                format!(
                    "{:>16}{:>12}{:>10}",
                    percent(mean(sizes.iter().copied())),
                    percent(median(&sizes)),
                    percent(median(&signed))
                )
            };
            println!("{:<32}{:>5}{}{}", terminal(&group), errors.len(), cells(|error| error.tpot), cells(|error| error.ttft));
        }
        println!("{} runs do not fit the simulated GPUs", simulated.iter().filter(|times| times.is_none()).count());
        Ok(())
    }
}
