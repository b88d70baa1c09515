//! Runs the steps that standard input names, on an engine that is opened as a node's is. `tests/cuda/counts.py` counts what each one
//! asks of the null device.
//!
//! A line is `open MODEL`, or a step as groups of `SEQUENCES,NEW_TOKENS,CACHED_TOKENS`. The word `options` before a step gives its
//! rows the sampling options of agents. Each line is answered with one line.
//!
//! `agents CONTEXT WHAT` runs a step of [`Agents`]: `decode`, or `turn` or `prefetch` with a history from the host pool. `ahead STEPS`
//! and `grammar STEPS` run decode steps with async scheduling. The answer is the CPU time of the engine's thread, in microseconds.

use std::error::Error;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use clap::Parser;
use millrace_checkpoint::spec::GpuStep;
use millrace_model::args::ComputeArgs;
use millrace_model::bench::Agents;
use millrace_model::open::{ModelOptions, Opened};
use millrace_model::sampler;
use millrace_options::PoolSize;
use millrace_types::engine::{StepInput, StepRow};
use millrace_types::ids::{AttemptId, RequestId, Slot};
use millrace_types::layout::Dtype;

#[derive(Parser)]
struct Args {
    // Before `kv_blocks`, which takes its match away.
    #[command(flatten)]
    pool_size: PoolSize,
    #[arg(long, default_value = "bf16")]
    dtype: Dtype,
    #[arg(long, default_value_t = 2048)]
    kv_blocks: usize,
    #[arg(long, default_value_t = 256)]
    step_tokens: u32,
    #[arg(long, default_value_t = 64)]
    max_num_seqs: u32,
    #[command(flatten)]
    engine: millrace_options::EngineFlags,
}

fn main() -> Result<(), Box<dyn Error>> {
    let (args, mut opened, mut vocab) = (Args::parse(), None, 0);
    let compute = ComputeArgs::from(args.engine).paged_on_gpu();
    let options = ModelOptions { path: Path::new(""), name: None, dtype: args.dtype, block_tokens: 16, slots: args.kv_blocks };
    if millrace_model::ranks::child_rank().is_some() {
        compute.follow(&options, 1, &|| (), Arc::new(|_| millrace_c10d::exit_now(1)));
        millrace_c10d::exit_now(1);
    }
    for line in std::io::stdin().lines() {
        let line = line?;
        if let Some(words) = line.strip_prefix("agents ") {
            let before_us = thread_cpu_us()?;
            agents(opened.as_mut().ok_or("no model is open")?, vocab, words)?;
            println!("{}", thread_cpu_us()? - before_us);
            continue;
        }
        match line.strip_prefix("open ") {
            Some(path) => {
                drop(opened.take());
                vocab = millrace_checkpoint::Checkpoint::open(Path::new(path))?.config.vocab_size;
                let model = ModelOptions { path: Path::new(path), ..options.clone() };
                let steps = GpuStep::new(args.step_tokens, args.max_num_seqs);
                let Opened { engine, identity, .. } = opened.insert(compute.open_sized(&model, 1, args.pool_size, steps)?);
                let blocks = engine.device_report().map_or(0, |report| report.blocks);
                println!("{}", blocks * u32::from(identity.layout.block_tokens));
            }
            None => {
                step(opened.as_mut().ok_or("no model is open")?, vocab, &line)?;
                println!("done");
            }
        }
    }
    Ok(())
}

fn agents(Opened { engine, slab, identity, .. }: &mut Opened, vocab: usize, line: &str) -> Result<(), Box<dyn Error>> {
    let (context, what) = line.split_once(' ').ok_or("agents need a context and a step")?;
    let agents = Agents::new(identity.layout, vocab, context.parse()?);
    let step = match what.split(' ').collect::<Vec<_>>()[..] {
        [kind @ ("ahead" | "grammar"), steps] => {
            return Ok(agents.decode_ahead(engine.as_mut(), steps.parse()?, kind == "grammar")?);
        }
        ["decode"] => agents.decode(0),
        ["turn"] => agents.turn(),
        ["prefetch"] => agents.beside_prefetch(),
        _ => return Err(format!("{what} is no step of agents").into()),
    };
    if what != "decode" {
        agents.evict(slab);
    }
    engine.execute(step, &mut |_| ControlFlow::Continue(()))?;
    Ok(())
}

fn thread_cpu_us() -> Result<u64, Box<dyn Error>> {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    Ok(stat.split(' ').next().unwrap_or_default().parse::<u64>()? / 1000)
}

/// Each sequence has blocks of its own, the same in every step of one shape.
fn step(Opened { engine, slab, identity, .. }: &mut Opened, vocab: usize, line: &str) -> Result<(), Box<dyn Error>> {
    let (mut rows, mut slots) = (Vec::new(), (0..).map(Slot));
    for group in line.trim_start_matches("options ").split(' ') {
        let numbers = group.split(',').map(str::parse).collect::<Result<Vec<usize>, _>>()?;
        let [sequences, new, cached] = numbers[..] else { return Err(format!("{group} is not three numbers").into()) };
        for _ in 0..sequences {
            let table = slots.by_ref().take(identity.layout.blocks(cached + new)).collect();
            let attempt = AttemptId { request: RequestId(rows.len() as u128), attempt: 0 };
            let mut row = StepRow::new(attempt, vec![1; new], cached as u32, table);
            row.sample = Some(sampler::greedy());
            if line.starts_with("options ") {
                millrace_model::bench::add_agent_options(&mut row, vocab, 0.05);
            }
            rows.push(row);
        }
    }
    // A node's event loop does this for models with sliding windows.
    for slot in rows.iter().flat_map(|row| &row.table) {
        (0..slab.layers()).for_each(|page| slab.set_mapped(slot.0 as usize, page, true));
    }
    engine.execute(StepInput::new(rows), &mut |_| ControlFlow::Continue(()))?;
    Ok(())
}
