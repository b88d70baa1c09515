//! A decode step with sparse attention against the dense step of the same weights, in alternating steps.
//!
//! The model has GLM-5's attention with random weights, a few layers and a small MLP, so the ratio is that of attention.

use std::error::Error;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Instant;

use clap::Parser;
use half::bf16;
use millrace_checkpoint::Checkpoint;
use millrace_model::{Compute, Dtype, ModelEngine, Settings, Switch, sampler};
use millrace_types::engine::{Engine, StepInput, StepRow};
use millrace_types::ids::{AttemptId, Slot};
use millrace_types::sampling::mix;
use serde_json::{Map, Value, json};
use tch::Device;

/// Compares decode steps with and without an indexer.
#[derive(Parser)]
struct Args {
    /// Entries that a token attends to
    #[arg(long, default_value_t = 2048)]
    index_topk: usize,
    /// The context, in multiples of that
    #[arg(long, default_value_t = 32)]
    times: usize,
    /// Layers, each with an indexer
    #[arg(long, default_value_t = 2)]
    layers: usize,
    /// Timed pairs of steps
    #[arg(long, default_value_t = 15)]
    steps: usize,
    /// Compute threads
    #[arg(long, default_value_t = 2)]
    threads: usize,
}

fn main() -> Result<(), Box<dyn Error>> {
    let (args, folder) = (Args::parse(), tempfile::tempdir()?);
    let (context, sparse, dense) = (args.times * args.index_topk, folder.path().join("sparse"), folder.path().join("dense"));
    for (path, family) in [(&sparse, "glm_moe_dsa"), (&dense, "glm4_moe_lite")] {
        std::fs::create_dir(path)?;
        std::fs::write(path.join("config.json"), config(family, &args).to_string())?;
    }
    write_weights(&sparse)?;
    std::fs::hard_link(sparse.join("model.safetensors"), dense.join("model.safetensors"))?;
    let mut engines = [open(&sparse, context, args.threads)?, open(&dense, context, args.threads)?];
    let mut pairs = Vec::new();
    for _ in 0..=args.steps {
        pairs.push([decode_ms(&mut engines[0], context)?, decode_ms(&mut engines[1], context)?]);
    }
    let sorted = |of: fn(&[f64; 2]) -> f64| {
        let mut values: Vec<f64> = pairs[1..].iter().map(of).collect();
        values.sort_by(f64::total_cmp);
        values
    };
    let (sparse, dense, ratios, middle) = (sorted(|ms| ms[0]), sorted(|ms| ms[1]), sorted(|ms| ms[1] / ms[0]), args.steps / 2);
    println!("{context} tokens: sparse {:.1} ms a step, dense {:.1} ms", sparse[middle], dense[middle]);
    println!("speedup {:.2} ({:.2} to {:.2})", ratios[middle], ratios[0], ratios[args.steps - 1]);
    Ok(())
}

fn config(family: &str, args: &Args) -> Value {
    json!({
        "model_type": family, "vocab_size": 256, "hidden_size": 6144, "intermediate_size": 256, "num_hidden_layers": args.layers,
        "first_k_dense_replace": args.layers, "num_attention_heads": 64, "q_lora_rank": 2048, "index_topk": args.index_topk,
        "max_position_embeddings": (args.times + 1) * args.index_topk,
    })
}

/// Fills `bytes` with bf16 numbers within `±size`.
fn fill(bytes: &mut [u8], size: f32, seed: usize) {
    for (index, number) in bytes.chunks_exact_mut(2).enumerate() {
        let uniform = (mix((seed as u64) << 32 | index as u64) % 2001) as f32 / 1000.0 - 1.0;
        number.copy_from_slice(&bf16::from_f32(size * uniform).to_le_bytes());
    }
}

fn write_weights(folder: &Path) -> Result<(), Box<dyn Error>> {
    let (mut header, mut data) = (Map::new(), Vec::new());
    for (name, shape) in Checkpoint::open_without_weights(folder)?.tensors() {
        let start = data.len();
        data.resize(start + 2 * shape.iter().product::<usize>(), 0);
        fill(&mut data[start..], if shape.len() == 1 { 1.0 } else { 0.03 }, header.len());
        header.insert(name, json!({"dtype": "BF16", "shape": shape, "data_offsets": [start, data.len()]}));
    }
    let header = serde_json::to_vec(&header)?;
    Ok(std::fs::write(folder.join("model.safetensors"), [&(header.len() as u64).to_le_bytes()[..], &header, &data].concat())?)
}

/// An engine whose pool is one sequence of random KV.
fn open(model: &Path, context: usize, threads: usize) -> Result<ModelEngine, Box<dyn Error>> {
    let checkpoint = Checkpoint::open(model)?;
    let layout = checkpoint.kv_layout(Dtype::Bf16.into(), 16);
    let (slots, compute) = (layout.blocks(context + 1), Compute { threads, switch: Switch::Never, ..Compute::default() });
    let engine =
        ModelEngine::load(&checkpoint, Settings { device: Device::Cpu, dtype: Dtype::Bf16, slots, block_tokens: 16, compute })?;
    for page in 0..slots * usize::from(layout.layers) {
        fill(&mut engine.slab().write(page % slots, page / slots), 1.0, page);
    }
    Ok(engine)
}

fn decode_ms(engine: &mut ModelEngine, context: usize) -> Result<f64, Box<dyn Error>> {
    let table = (0..engine.layout().blocks(context + 1) as u32).map(Slot).collect();
    let mut row = StepRow::new(AttemptId::default(), vec![3], context as u32, table);
    row.sample = Some(sampler::greedy());
    let began = Instant::now();
    engine.execute(StepInput::new(vec![row]), &mut |_| ControlFlow::Continue(()))?;
    Ok(1e3 * began.elapsed().as_secs_f64())
}
