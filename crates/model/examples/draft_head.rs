//! Times decode steps with a draft head against plain ones, on a random model of 1B parameters that it writes to a temporary folder.
//!
//! The real scheduler plans the steps. The head is random too, so every draft is rejected and each step gives one token.

use std::error::Error;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Instant;

use clap::Parser;
use millrace_core::batch::{Batch, BatchConfig, SchedulerInput, SchedulerOutput};
use millrace_model::args::ComputeArgs;
use millrace_model::open::{ModelOptions, Opened};
use millrace_model::pool_size::{PoolSize, StepLimits};
use millrace_model::{Dtype, sampler};
use millrace_types::identity::TenantKey;
use millrace_types::ids::{AttemptId, ReplicaId, RequestId, Time};
use millrace_types::message::{Assignment, Ticket};
use millrace_types::sampling::{Sampling, mix};
use serde_json::json;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The shape of Llama 3.2 1B.
const HIDDEN: usize = 2048;
const KV_WIDTH: usize = 512;
const MLP_WIDTH: usize = 8192;
const VOCAB: usize = 128_256;
const SLOTS: usize = 128;
const PROMPT_TOKENS: u32 = 64;
/// Each is compared with a plain node: what it is called, its flags, and the steps before the timed ones.
const NODES: [(&str, &[&str], usize); 3] = [
    ("drafts and verifies 1 token", &[r#"--speculative-config={"method":"mtp","num_speculative_tokens":1}"#], 4),
    ("drafts and verifies 2 tokens", &[r#"--speculative-config={"method":"mtp","num_speculative_tokens":2}"#], 4),
    ("has backed off", &[r#"--speculative-config={"method":"mtp"}"#], 64),
];

#[derive(Parser)]
struct Args {
    #[arg(long, default_value_t = 16)]
    layers: usize,
    /// Timed steps of each node
    #[arg(long, default_value_t = 128)]
    steps: usize,
    /// By default, all cores
    #[arg(long)]
    threads: Option<usize>,
    /// More flags for the nodes, such as --weights q8_0
    #[arg(last = true)]
    flags: Vec<String>,
}

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    pool_size: PoolSize,
    #[arg(long)]
    kv_blocks: Option<usize>,
    #[command(flatten)]
    compute: ComputeArgs,
}

/// An engine and a scheduler with one request that never ends.
struct Node {
    opened: Opened,
    batch: Batch,
    now: Time,
}

fn main() -> Result<()> {
    let (args, folder) = (Args::parse(), tempfile::tempdir()?);
    write_model(folder.path(), args.layers)?;
    let mut plain = Node::open(folder.path(), &args, &["--speculative-tokens=0"])?;
    plain.step()?;
    for (name, flags, untimed) in NODES {
        let mut node = Node::open(folder.path(), &args, flags)?;
        (0..untimed).try_for_each(|_| node.step().map(drop))?;
        // They take turns, so that both see the same machine.
        let pairs = (0..args.steps).map(|_| Ok([node.step()?, plain.step()?])).collect::<Result<Vec<_>>>()?;
        let [own, other] = [0, 1].map(|side| pairs.iter().map(|pair| pair[side]).sum::<f64>() / pairs.len() as f64);
        println!("a step that {name}: {:.1} ms, {:.3} plain steps of {:.1} ms", own * 1e3, own / other, other * 1e3);
    }
    Ok(())
}

impl Node {
    fn open(path: &Path, args: &Args, own: &[&str]) -> Result<Self> {
        let flags = Flags::try_parse_from(["node"].iter().chain(own).copied().chain(args.flags.iter().map(String::as_str)))?;
        let threads = args.threads.map_or_else(|| std::thread::available_parallelism().map(usize::from), Ok)?;
        let model =
            ModelOptions { path, name: None, dtype: Dtype::Bf16, block_tokens: 16, slots: flags.kv_blocks.unwrap_or(SLOTS) };
        let opened = flags.compute.open_sized(&model, threads, flags.pool_size, StepLimits::new(PROMPT_TOKENS, 16))?;
        let mut batch = Batch::new(BatchConfig {
            block_tokens: 16,
            slots: opened.slab.slots() as u32,
            step_tokens_max: PROMPT_TOKENS,
            prompt_step_us: 0,
            rows_max: 16,
            context_max: opened.positions as u32,
            headroom_blocks: 1,
            waiting_max: 1,
            fingerprint: opened.identity.fingerprint(),
        });
        batch.enable_speculation(opened.engine.speculation());
        batch.feed(Time(0), SchedulerInput::Add { assignment: Assignment::new(ticket()), keep_windows: false });
        Ok(Self { opened, batch, now: Time(0) })
    }

    /// Computes the next step, and returns its seconds.
    fn step(&mut self) -> Result<f64> {
        let began = Instant::now();
        self.batch.feed(self.now, SchedulerInput::Schedule);
        let step = |output| if let SchedulerOutput::Step(step) = output { Some(step) } else { None };
        let step = std::iter::from_fn(|| self.batch.poll_output()).find_map(step).ok_or("the request has ended; lower --steps")?;
        let output = self.opened.engine.execute(step, &mut |_| ControlFlow::Continue(()))?;
        self.now = self.now.after(began.elapsed().as_micros() as u64);
        self.batch.feed(self.now, SchedulerInput::Stepped(Ok(output)));
        Ok(began.elapsed().as_secs_f64())
    }
}

/// It samples at a high temperature, so that its output does not repeat.
fn ticket() -> Ticket {
    Ticket {
        attempt: AttemptId { request: RequestId(1), attempt: 0 },
        gateway: ReplicaId(1),
        decode: None,
        prompt_tokens: PROMPT_TOKENS,
        tokens: (0..PROMPT_TOKENS).collect(),
        sampling: Sampling { max_new: u32::MAX, temperature: 2.0, ..sampler::greedy() },
        tenant_key: TenantKey([1; 32]),
        cache_salt: Vec::new(),
        budget_us: u32::MAX.into(),
        trace: [0; 25],
    }
}

/// The names and shapes of a Llama with an MTP head after its last layer.
fn tensors(layers: usize) -> Vec<(String, Vec<usize>)> {
    let of_layer = [
        ("input_layernorm", vec![HIDDEN]),
        ("post_attention_layernorm", vec![HIDDEN]),
        ("self_attn.q_proj", vec![HIDDEN, HIDDEN]),
        ("self_attn.k_proj", vec![KV_WIDTH, HIDDEN]),
        ("self_attn.v_proj", vec![KV_WIDTH, HIDDEN]),
        ("self_attn.o_proj", vec![HIDDEN, HIDDEN]),
        ("mlp.gate_proj", vec![MLP_WIDTH, HIDDEN]),
        ("mlp.up_proj", vec![MLP_WIDTH, HIDDEN]),
        ("mlp.down_proj", vec![HIDDEN, MLP_WIDTH]),
    ];
    let of_head = [
        ("enorm", vec![HIDDEN]),
        ("hnorm", vec![HIDDEN]),
        ("shared_head.norm", vec![HIDDEN]),
        ("eh_proj", vec![HIDDEN, 2 * HIDDEN]),
    ];
    let parts = (0..=layers).flat_map(|layer| of_layer.clone().map(|part| (layer, part))).chain(of_head.map(|part| (layers, part)));
    let ends = [("model.embed_tokens.weight".into(), vec![VOCAB, HIDDEN]), ("model.norm.weight".into(), vec![HIDDEN])];
    parts.map(|(layer, (name, shape))| (format!("model.layers.{layer}.{name}.weight"), shape)).chain(ends).collect()
}

fn write_model(folder: &Path, layers: usize) -> Result<()> {
    let config = json!({
        "model_type": "llama", "vocab_size": VOCAB, "hidden_size": HIDDEN, "intermediate_size": MLP_WIDTH, "num_hidden_layers": layers,
        "num_attention_heads": 32, "num_key_value_heads": 8, "max_position_embeddings": 16 * SLOTS, "tie_word_embeddings": true,
    });
    std::fs::write(folder.join("config.json"), config.to_string())?;
    let (mut header, mut end) = (serde_json::Map::new(), 0);
    for (name, shape) in tensors(layers) {
        let start = end;
        end += 2 * shape.iter().product::<usize>();
        header.insert(name, json!({"dtype": "BF16", "shape": shape, "data_offsets": [start, end]}));
    }
    let (mut file, header) = (BufWriter::new(File::create(folder.join("model.safetensors"))?), serde_json::to_vec(&header)?);
    file.write_all(&(header.len() as u64).to_le_bytes())?;
    file.write_all(&header)?;
    // Numbers of either sign between 1/128 and 1/64. Their count is a prime, so that no two rows are equal.
    let numbers: Vec<u8> = (0..1_000_003).flat_map(|index| (mix(index) as u16 & 0x807f | 0x3c00).to_le_bytes()).collect();
    (0..end).step_by(numbers.len()).try_for_each(|start| file.write_all(&numbers[..numbers.len().min(end - start)]))?;
    Ok(file.flush()?)
}
