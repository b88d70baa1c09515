//! How fast the device computes: prefill and decode of a random model of Llama-3-8B's shape, beside what the device could do.
//!
//! Prefill is measured by its arithmetic (model FLOP utilisation: products of the layers and of attention below the diagonal, nothing else), decode
//! by its bytes (memory-bandwidth utilisation: weights once, KV of all contexts once). The times are of whole steps, from tokens to sampled tokens,
//! with the cells copied to this side.

use std::time::Instant;

use millrace_checkpoint::{
    Architecture, Attention, AttentionKind, Extras, Grouped, Mlp, MlpKind, ModelConfig, ModelSpec, Norm, NormKind, Positions, Rope,
    Scaling,
};
use millrace_core::device::Prefetch;
use millrace_core::engine::{Engine, EngineError, Row, Step};
use millrace_core::ids::TokenId;
use millrace_core::layout::{KvDtype, KvLayout};
use millrace_model::{Compute, Dtype, ModelEngine, Settings, bench};
use tch::{Cuda, Device, Kind, Tensor};

const PROMPTS: [usize; 3] = [512, 2048, 8192];
/// Cached and new tokens of a turn.
const TURNS: [(usize, usize); 3] = [(6144, 64), (6144, 512), (15_360, 512)];
const BATCHES: [usize; 5] = [1, 8, 32, 64, 128];
const CONTEXTS: [usize; 3] = [128, 512, 4096];
const POSITIONS: usize = 16_384;
const LAYERS: usize = 32;
/// Device memory for the activations of [`STEP_TOKENS`] tokens, and for CUDA itself.
const RESERVE_BYTES: u64 = 3 << 30;
/// Blocks of the pool, which is also page-locked on the host: enough for the longest turn, and for 32 contexts of 4,096 tokens.
const SLOTS_MIN: usize = POSITIONS / BLOCK_TOKENS;
const SLOTS_MAX: usize = 32 * (4096 / BLOCK_TOKENS + SPARE_BLOCKS);
/// Blocks of each sequence for the tokens that are decoded.
const SPARE_BLOCKS: usize = 1;
/// Tokens that arrive from another node beside a decode step.
const ARRIVAL_TOKENS: usize = 8192;
const BLOCK_TOKENS: usize = 16;
/// Tokens of one step while contexts are made.
const STEP_TOKENS: usize = 8192;
/// Timed runs, after as many that are not timed as [`WARM_UPS`]; the median counts.
const RUNS: usize = 9;
const WARM_UPS: usize = 3;
/// Side of the product that is measured as a limit.
const PRODUCT_SIDE: i64 = 8192;
/// Bytes that are copied to measure memory.
const COPY_BYTES: i64 = 512 << 20;

/// Dense bf16 TFLOP/s and TB/s by the vendor's datasheets, and a part of the driver's name; the first that fits.
const PEAKS: [(&str, f64, f64); 10] = [
    ("B200", 2250.0, 8.0),
    ("H200", 989.0, 4.8),
    ("H100 PCIe", 756.0, 2.0),
    ("H100", 989.0, 3.35),
    ("A100-SXM4-80GB", 312.0, 2.039),
    ("A100 80GB", 312.0, 1.935),
    ("A100", 312.0, 1.555),
    ("L40S", 362.0, 0.864),
    ("L40", 181.0, 0.864),
    ("L4", 121.0, 0.3),
];

/// What a device could do: operations and bytes a second.
struct Peak {
    flops: f64,
    bytes: f64,
}

/// Measures all and prints it.
pub fn measure(ordinal: usize, layers: Option<usize>) -> Result<(), Box<dyn std::error::Error>> {
    let _no_grad = tch::no_grad_guard();
    let (device, name) = (Device::Cuda(ordinal), millrace_kernels::cuda::device_name(ordinal)?);
    let measured = Peak { flops: product_flops(device), bytes: copied_bytes(device) };
    println!("measured: a bf16 product {:.0} TFLOP/s, a copy {:.2} TB/s", measured.flops / 1e12, measured.bytes / 1e12);
    let peak = PEAKS.iter().find(|(part, ..)| name.contains(part));
    let peak = match peak {
        Some((_, tflops, tbytes)) => Peak { flops: tflops * 1e12, bytes: tbytes * 1e12 },
        None => measured,
    };
    println!("taken as the peak: {:.0} TFLOP/s, {:.2} TB/s", peak.flops / 1e12, peak.bytes / 1e12);
    let (free_bytes, _) = millrace_kernels::cuda::device_memory(ordinal)?;
    let fitting = || (2..=LAYERS).rev().find(|&layers| slots(layers, free_bytes).is_some());
    let too_small = || format!("{:.1} GB of device memory are free: too little for the measured model", free_bytes as f64 / 1e9);
    let layers = layers.or_else(fitting).ok_or_else(too_small)?;
    let ((config, layout), slots) = (llama_8b(layers), slots(layers, free_bytes).ok_or_else(too_small)?);
    println!("{layers} layers, and a KV pool of {slots} blocks ({:.1} GB)", (slots * layout.block_bytes()) as f64 / 1e9);
    let compute = Compute { threads: std::thread::available_parallelism()?.get(), ..Compute::default() };
    let settings = Settings { device, dtype: Dtype::Bf16, slots, block_tokens: BLOCK_TOKENS as u16, compute };
    let begin = Instant::now();
    let mut engine = ModelEngine::random(&config, layout, settings)?;
    println!("a random model of {:.1} GB made in {:.1} s", engine.weight_bytes() as f64 / 1e9, begin.elapsed().as_secs_f64());
    for tokens in PROMPTS {
        let time = median(|| prefill(&mut engine, tokens))?;
        let flops = prefill_flops(&config, &engine, tokens);
        let share = flops / time / peak.flops;
        println!("prefill {tokens:5} tokens: {:8.0} tokens/s, {:5.1} % of the FLOP/s", tokens as f64 / time, 100.0 * share);
    }
    for (cached, new) in TURNS {
        let time = turn(&mut engine, cached, new)?;
        println!("prefill {new:5} tokens on {cached:5} cached: {:7.1} ms", time * 1e3);
    }
    for context in CONTEXTS {
        for batch in BATCHES {
            if batch * (context / BLOCK_TOKENS + SPARE_BLOCKS) > slots {
                println!("decode batch {batch:3}, context {context:4}: not measured, the pool is too small");
                continue;
            }
            let time = decode(&mut engine, batch, context)?;
            let bytes = engine.weight_bytes() + batch * context * layout.token_bytes() * usize::from(layout.layers);
            let share = bytes as f64 / time / peak.bytes;
            let rate = batch as f64 / time;
            println!("decode batch {batch:3}, context {context:4}: {rate:8.0} tokens/s, {:5.1} % of the bytes/s", 100.0 * share);
        }
    }
    let (alone, beside) = (decode(&mut engine, 8, 512)? * 1e3, beside_an_arrival(&mut engine, 8, 512)? * 1e3);
    println!("decode batch   8, context  512: {alone:.1} ms a step, {beside:.1} ms while {ARRIVAL_TOKENS} tokens are uploaded");
    Ok(())
}

/// Blocks of the pool beside a model of `layers` layers; `None` where too few fit.
fn slots(layers: usize, free_bytes: u64) -> Option<usize> {
    let (config, layout) = llama_8b(layers);
    let weights = ModelSpec::new(&config, &Extras::default()).parameters();
    let rest = free_bytes.checked_sub((weights * size_of::<half::bf16>()) as u64 + RESERVE_BYTES)?;
    Some((rest as usize / layout.block_bytes()).min(SLOTS_MAX)).filter(|slots| *slots >= SLOTS_MIN)
}

/// Llama-3-8B's shape.
fn llama_8b(layers: usize) -> (ModelConfig, KvLayout) {
    let grouped = Grouped { kv_heads: 8, head_dim: 128, joined: false, norms: false };
    let attention = Attention {
        heads: 32,
        kind: AttentionKind::Grouped(grouped),
        qkv_bias: false,
        output_bias: false,
        scale: 1.0 / 128f64.sqrt(),
        windows: vec![None; layers],
    };
    let config = ModelConfig {
        name: "random-8b".into(),
        architecture: Architecture::Llama,
        vocab_size: 128_256,
        hidden_size: 4096,
        layers,
        norm: Norm { kind: NormKind::Rms, eps: 1e-5 },
        positions: Positions::Rotary(Rope { theta: 5e5, scaling: Scaling::Plain }),
        attention,
        mlp: Mlp { width: 14_336, kind: MlpKind::SwiGlu },
        experts: None,
        max_positions: POSITIONS,
        tie_word_embeddings: false,
        bos: None,
        eos: vec![],
    };
    let (parts, kv_heads, head_dim) = config.attention.cached();
    let (kv_heads, head_dim, block_tokens) = (kv_heads as u16, head_dim as u16, BLOCK_TOKENS as u16);
    (config, KvLayout { layers: layers as u16, parts, kv_heads, head_dim, block_tokens, dtype: KvDtype::Bf16 })
}

/// `tokens` tokens of sequence `index` from position `start` on; sequences have `blocks` slots each.
fn row(index: usize, start: usize, tokens: usize, blocks: usize) -> Row {
    let tokens = (start..start + tokens).map(|at| ((at * 7919 + index * 104_729 + 11) % 100_000) as TokenId);
    bench::row(&tokens.collect::<Vec<_>>(), start, index * blocks..(index + 1) * blocks)
}

/// Seconds of one step.
fn timed(engine: &mut ModelEngine, rows: Vec<Row>) -> Result<f64, EngineError> {
    let begin = Instant::now();
    engine.step(&Step { rows }, &mut |_| ())?;
    Ok(begin.elapsed().as_secs_f64())
}

fn prefill(engine: &mut ModelEngine, tokens: usize) -> Result<f64, EngineError> {
    timed(engine, vec![row(0, 0, tokens, tokens / BLOCK_TOKENS)])
}

/// Seconds for `new` tokens after `cached` that are on the device.
fn turn(engine: &mut ModelEngine, cached: usize, new: usize) -> Result<f64, EngineError> {
    let blocks = (cached + new).div_ceil(BLOCK_TOKENS);
    for start in (0..cached).step_by(STEP_TOKENS) {
        timed(engine, vec![row(0, start, STEP_TOKENS.min(cached - start), blocks)])?;
    }
    median(|| timed(engine, vec![row(0, cached, new, blocks)]))
}

/// Seconds of the slowest step of the sequences that [`decode`] left, while KV from another node is prefetched into the slots after theirs.
fn beside_an_arrival(engine: &mut ModelEngine, batch: usize, context: usize) -> Result<f64, EngineError> {
    let blocks = context / BLOCK_TOKENS + SPARE_BLOCKS;
    let arrival = bench::row(&[], 0, batch * blocks..batch * blocks + ARRIVAL_TOKENS / BLOCK_TOKENS);
    let rows = || (0..batch).map(|index| row(index, context, 1, blocks)).collect();
    median(|| {
        arrival.table.iter().for_each(|slot| drop(engine.slab().write(slot.0 as usize, 0)));
        let mut times = Vec::new();
        while times.is_empty() || engine.device_report().is_some_and(|report| report.prefetched.is_empty()) {
            engine.prefetch(vec![Prefetch::new(arrival.attempt, arrival.table.clone())]);
            times.push(timed(engine, rows())?);
        }
        Ok(times.into_iter().fold(0.0, f64::max))
    })
}

/// Seconds of a decode step of `batch` sequences with `context` tokens behind them.
fn decode(engine: &mut ModelEngine, batch: usize, context: usize) -> Result<f64, EngineError> {
    let blocks = context / BLOCK_TOKENS + SPARE_BLOCKS;
    let sequences: Vec<usize> = (0..batch).collect();
    for together in sequences.chunks(STEP_TOKENS / context) {
        timed(engine, together.iter().map(|&index| row(index, 0, context, blocks)).collect())?;
    }
    let mut position = context;
    median(|| {
        position += 1;
        timed(engine, (0..batch).map(|index| row(index, position - 1, 1, blocks)).collect())
    })
}

fn median(mut run: impl FnMut() -> Result<f64, EngineError>) -> Result<f64, EngineError> {
    for _ in 0..WARM_UPS {
        run()?;
    }
    let mut times = (0..RUNS).map(|_| run()).collect::<Result<Vec<_>, _>>()?;
    times.sort_by(f64::total_cmp);
    Ok(times[RUNS / 2])
}

/// Operations of a prompt: two for each weight of the layers and token, the head once, and attention to what is before. The last layer counts as nothing: only
/// keys, values and queries of it are computed for all tokens.
fn prefill_flops(config: &ModelConfig, engine: &ModelEngine, tokens: usize) -> f64 {
    let head = config.vocab_size * config.hidden_size;
    let computed = config.layers - 1;
    let layers = (engine.weight_bytes() / size_of::<half::bf16>() - head) / config.layers * computed;
    let pairs = tokens as f64 * (tokens + 1) as f64 / 2.0;
    let attention = 4.0 * pairs * (config.attention.heads * config.attention.query_dim() * computed) as f64;
    2.0 * layers as f64 * tokens as f64 + 2.0 * head as f64 + attention
}

/// Operations a second of LibTorch's own product.
fn product_flops(device: Device) -> f64 {
    let sides = [PRODUCT_SIDE, PRODUCT_SIDE];
    let (a, b) = (Tensor::randn(sides, (Kind::BFloat16, device)), Tensor::randn(sides, (Kind::BFloat16, device)));
    2.0 * (PRODUCT_SIDE as f64).powi(3) / repeated(device, || drop(a.matmul(&b)))
}

/// Bytes a second, read and written, of a copy within the device.
fn copied_bytes(device: Device) -> f64 {
    let from = Tensor::zeros([COPY_BYTES], (Kind::Uint8, device));
    let mut to = from.zeros_like();
    2.0 * COPY_BYTES as f64 / repeated(device, || to.copy_(&from))
}

/// Seconds of one of many runs that follow one another.
fn repeated(device: Device, mut run: impl FnMut()) -> f64 {
    let Device::Cuda(ordinal) = device else { return f64::NAN };
    (0..WARM_UPS).for_each(|_| run());
    Cuda::synchronize(ordinal as i64);
    let begin = Instant::now();
    (0..RUNS).for_each(|_| run());
    Cuda::synchronize(ordinal as i64);
    begin.elapsed().as_secs_f64() / RUNS as f64
}
