//! Decode speed with a different LoRA adapter in each row, against the base model, in alternating steps of one engine.

#[path = "../tests/support/adapter.rs"]
mod adapter;

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Instant;

use clap::Parser;
use millrace_checkpoint::Checkpoint;
use millrace_model::{Compute, Dtype, ModelEngine, Settings, Switch, sampler};
use millrace_types::engine::{Engine, StepInput, StepRow};
use millrace_types::ids::{AttemptId, RequestId, Slot};
use millrace_types::message::{Adapter, Options};
use tch::Device;

const BLOCK_TOKENS: u16 = 16;

/// Compares decode steps with and without LoRA adapters.
#[derive(Parser)]
struct Args {
    /// Model directory or GGUF file
    #[arg(long)]
    model: PathBuf,
    /// Random adapters, each on every projection
    #[arg(long, default_value_t = 8)]
    adapters: usize,
    /// Their rank
    #[arg(long, default_value_t = 16)]
    rank: usize,
    /// Sequences of a step; the adapters take turns
    #[arg(long, value_delimiter = ',', default_value = "8,32")]
    rows: Vec<u32>,
    /// Tokens of each sequence
    #[arg(long, default_value_t = 256)]
    context: u32,
    /// Timed pairs of steps
    #[arg(long, default_value_t = 40)]
    steps: usize,
    /// Compute threads
    #[arg(long, default_value_t = 2)]
    threads: usize,
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args = Args::parse();
    let (checkpoint, folder) = (Checkpoint::open(&args.model)?, tempfile::tempdir()?);
    let blocks = args.context / u32::from(BLOCK_TOKENS) + 1;
    let slots = (args.rows.iter().max().unwrap_or(&1) * blocks) as usize;
    let compute = Compute { threads: args.threads, switch: Switch::Never, ..Compute::default() };
    let settings = Settings { device: Device::Cpu, dtype: Dtype::Bf16, slots, block_tokens: BLOCK_TOKENS, compute };
    let mut engine = ModelEngine::load(&checkpoint, settings)?;
    // Pages that were never written all read one page of zeros, which would make attention look free.
    engine.slab().populate()?;
    let load = |seed: usize| {
        adapter::write(&checkpoint, folder.path(), (args.rank, 0.01), seed as u64);
        adapter::load(&engine, folder.path())
    };
    let adapters: Vec<Adapter> = (0..args.adapters).map(load).collect();
    for &rows in &args.rows {
        let steps = [&[][..], &adapters].map(|adapters| step(rows, (args.context, blocks), adapters));
        let mut pairs = Vec::new();
        for _ in 0..=args.steps {
            let mut seconds = [0.0; 2];
            for (step, seconds) in steps.clone().into_iter().zip(&mut seconds) {
                let began = Instant::now();
                engine.execute(step, &mut |_| ControlFlow::Continue(()))?;
                *seconds = began.elapsed().as_secs_f64();
            }
            pairs.push(seconds);
        }
        let median = |of: fn(&[f64; 2]) -> f64| {
            let mut values: Vec<f64> = pairs.iter().map(of).collect();
            values.sort_by(f64::total_cmp);
            values[values.len() / 2]
        };
        let (base, adapted, ratio) = (1e3 * median(|pair| pair[0]), 1e3 * median(|pair| pair[1]), median(|pair| pair[0] / pair[1]));
        println!("{rows} rows: base {base:.2} ms a step, with adapters {adapted:.2} ms, speed ratio {ratio:.3}");
    }
    Ok(())
}

fn step(rows: u32, (context, blocks): (u32, u32), adapters: &[Adapter]) -> StepInput {
    let row = |index: u32| {
        let attempt = AttemptId { request: RequestId(index.into()), attempt: 0 };
        let mut row = StepRow::new(attempt, vec![3 + index], context, (index * blocks..(index + 1) * blocks).map(Slot).collect());
        row.sample = Some(sampler::greedy());
        let mut options = Options::default();
        options.adapter = adapters.iter().cycle().nth(index as usize).cloned();
        if options.adapter.is_some() { adapter::with_options(row, options, context as usize) } else { row }
    };
    StepInput::new((0..rows).map(row).collect())
}
