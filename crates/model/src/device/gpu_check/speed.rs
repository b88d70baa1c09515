//! Times whole steps, from tokens to sampled tokens with the KV in host memory, beside the device's own matmul and copy.
//!
//! The model is the user's, or a random one of Llama-3-8B's shape. `millload timing fit` reads the steps in the report.

use std::ops::ControlFlow;
use std::time::Instant;

use millrace_checkpoint::spec::GpuNeeds;
use millrace_checkpoint::{
    Attention, AttentionKind, Checkpoint, Grouped, Mlp, MlpKind, ModelConfig, ModelSpec, Positions, Rope, Scaling,
};
use millrace_types::device::Prefetch;
use millrace_types::engine::{Engine, StepInput, StepRow};
use millrace_types::ids::{RequestId, TokenId};
use millrace_types::layout::{KvDtype, KvLayout};
use millrace_types::sampling::mix;
use serde_json::json;
use tch::{Cuda, Device, Kind, Tensor};

use super::{Outcome, Report, Target, start};
use crate::bench::{add_agent_options, greedy_row};
use crate::engine::{BackendChoice, Source};
use crate::{ModelEngine, pool_size};
use millrace_types::layout::Dtype;

/// New and cached tokens of a prompt.
const PREFILLS: [(usize, usize); 8] =
    [(16, 0), (256, 0), (2048, 0), (8192, 0), (16, 4096), (256, 4096), (2048, 4096), (512, 15_360)];
const BATCHES: [usize; 5] = [1, 8, 32, 64, 128];
const CONTEXTS: [usize; 2] = [256, 4096];
const MIXED: [Shape; 2] =
    [Shape { prefill: (256, 0), decodes: 16, context: 4096 }, Shape { prefill: (2048, 4096), decodes: 64, context: 256 }];
/// The step that is timed again while [`ARRIVAL_TOKENS`] are uploaded.
const BESIDE_ARRIVAL: Shape = Shape { prefill: (0, 0), decodes: 8, context: 256 };
const ARRIVAL_TOKENS: usize = 8192;
/// The step that is timed again with sampling options.
const WITH_OPTIONS: Shape = Shape { prefill: (0, 0), decodes: 64, context: 256 };
/// The step whose history is uploaded first, and then layer by layer.
const ON_HISTORY: Shape = Shape { prefill: (512, 15_360), decodes: 0, context: 0 };
/// The step on a device that holds a quarter of its context.
const STREAMED: Shape = Shape { prefill: (0, 0), decodes: 1, context: POSITIONS - 1 };
const POSITIONS: usize = 16_384;
const LAYERS: usize = 32;
const BLOCK_TOKENS: usize = 16;
/// Device memory for the activations of these steps, and for CUDA itself.
pub(super) const RESERVE_BYTES: u64 = 4 << 30;
/// Tokens of the pool, which is also page-locked on the host: enough for 32 contexts of 4,096 tokens.
const POOL_TOKENS_MAX: usize = 33 * 4096;
/// Timed runs, after [`WARM_UPS`] that are not timed. The median counts.
const RUNS: usize = 9;
const WARM_UPS: usize = 3;
const MATMUL_SIDE: i64 = 8192;
const COPY_BYTES: i64 = 512 << 20;

/// A step: at most one prompt's chunk, and sequences that decode.
#[derive(Clone, Copy)]
pub(super) struct Shape {
    pub(super) prefill: (usize, usize),
    pub(super) decodes: usize,
    pub(super) context: usize,
}

pub(super) fn measure(
    (ordinal, target): (usize, Target),
    own: Option<&Checkpoint>,
    layers: Option<u16>,
    report: &mut Report,
) -> Outcome {
    let _no_grad = tch::no_grad_guard();
    let (flops, bytes) = (matmul_flops(target.device), copied_bytes(target.device));
    println!("bf16 matmul {:.0} TFLOP/s, copy {:.2} TB/s", flops / 1e12, bytes / 1e12);
    millrace_c10d::memory::release_cached(target.device)?;
    if let Some(checkpoint) = own {
        start::time_measurement(checkpoint, (ordinal, target), report)?;
    }
    let free_bytes = millrace_kernels::cuda::device_memory(ordinal)?.0;
    let (name, spec, mut engine) = load(target, own, layers.map(usize::from), free_bytes)?;
    let (layout, weight_bytes) = (engine.layout(), engine.weight_bytes());
    println!("{name}: {:.1} GB of weights, and a KV pool of {} blocks", weight_bytes as f64 / 1e9, engine.slab().slots());
    report.facts["speed"] = json!({
        "matmul_flops_per_s": flops, "copy_bytes_per_s": bytes, "model": name, "layers": spec.layers.len(),
        "parameters": spec.parameters(), "decode_weight_bytes": weight_bytes, "matmuls": engine.used().matmuls,
        "kv_bytes_per_token": layout.block_bytes() / usize::from(layout.block_tokens),
    });
    let prefills = PREFILLS.map(|prefill| Shape { prefill, decodes: 0, context: 0 });
    let decodes = CONTEXTS.iter().flat_map(|&context| BATCHES.map(|decodes| Shape { prefill: (0, 0), decodes, context }));
    for shape in prefills.into_iter().chain(decodes).chain(MIXED) {
        let Shape { prefill: (new, cached), decodes, context } = shape;
        print!("prefill {new:4} on {cached:5} cached, decode {decodes:3} at {context:4}: ");
        let Some(rows) = shape.rows(&engine, spec.max_positions) else {
            println!("skipped, too large for the pool or the model");
            continue;
        };
        let ms = median(|| Ok(timed(&mut engine, &rows, Vec::new())?.0))?;
        println!("{ms:8.2} ms, {:8.0} tokens/s", (new + decodes) as f64 * 1e3 / ms);
        report.steps.push(json!({
            "prefill_chunk": new, "prefill_cached": cached, "decodes": decodes, "decode_context": context, "ms": ms, "model": name,
        }));
    }
    if let Some(ms) = beside_an_arrival(&mut engine, spec.max_positions)? {
        println!(
            "decode {} at {} while {ARRIVAL_TOKENS} tokens are uploaded: {ms:.2} ms",
            BESIDE_ARRIVAL.decodes, BESIDE_ARRIVAL.context
        );
        report.facts["speed"]["decode_beside_upload_ms"] = json!(ms);
    }
    with_options(&mut engine, spec.max_positions, report)?;
    if spec.kv_offload_obstacle().is_some() {
        return Ok(());
    }
    on_history(&mut engine, spec.max_positions, report)?;
    drop(engine);
    millrace_c10d::memory::release_cached(target.device)?;
    let offloading = Target { paths: target.paths.offloading_kv(true), ..target };
    let (_, spec, mut engine) = load(offloading, own, layers.map(usize::from), free_bytes)?;
    start::time_warm_up(&mut engine, &spec, (ordinal, offloading), report)?;
    streamed(&mut engine, spec.max_positions, report)
}

fn with_options(engine: &mut ModelEngine, positions: usize, report: &mut Report) -> Outcome {
    let Some(mut rows) = WITH_OPTIONS.rows(engine, positions) else { return Ok(()) };
    let plain_ms = median(|| Ok(timed(engine, &rows, Vec::new())?.0))?;
    for (request, row) in (0..).zip(&mut rows) {
        row.attempt.request = RequestId(request);
        add_agent_options(row, engine.vocab(), 0.05);
    }
    let ms = median(|| Ok(timed(engine, &rows, Vec::new())?.0))?;
    println!("decode {} with sampling options: {ms:.2} ms, and {plain_ms:.2} without", rows.len());
    report.facts["speed"]["sampling_options"] = json!({"ms": ms, "plain_ms": plain_ms});
    Ok(())
}

/// The history is only in host memory.
fn on_history(engine: &mut ModelEngine, positions: usize, report: &mut Report) -> Outcome {
    let Some(rows) = ON_HISTORY.rows(engine, positions) else { return Ok(()) };
    let mut run = |is_by_layer: bool| {
        median(|| {
            rows[0].table.iter().for_each(|slot| drop(engine.slab().write(slot.0 as usize, 0)));
            let (mut step, begin) = (StepInput::new(rows.clone()), Instant::now());
            step.repeatable = is_by_layer;
            engine.execute(step, &mut |_| ControlFlow::Continue(()))?;
            Ok(begin.elapsed().as_secs_f64() * 1e3)
        })
    };
    let (ms, serial_ms, (new, cached)) = (run(true)?, run(false)?, ON_HISTORY.prefill);
    println!("prefill {new} on {cached} in host memory: {ms:.2} ms with uploads by layer, and {serial_ms:.2} after one upload");
    report.facts["speed"]["history_by_layer"] = json!({"ms": ms, "serial_ms": serial_ms});
    Ok(())
}

fn streamed(engine: &mut ModelEngine, positions: usize, report: &mut Report) -> Outcome {
    let offload = engine.device_report().and_then(|report| report.offload);
    let Some((rows, offload)) = STREAMED.rows(engine, positions).zip(offload) else { return Ok(()) };
    if rows[0].table.len() > offload.longest_blocks() {
        return Ok(());
    }
    let ms = median(|| Ok(timed(engine, &rows, Vec::new())?.0))?;
    let upload_ms = offload.upload_us(rows[0].table.len(), offload.blocks as usize) as f64 / 1e3;
    println!(
        "decode 1 at {POSITIONS} with --kv-offload on a quarter of that: {ms:.2} ms, and {upload_ms:.2} for its uploads alone"
    );
    report.facts["speed"]["kv_offload"] = json!({"ms": ms, "upload_ms": upload_ms});
    Ok(())
}

/// The model's name, its spec and its engine. The random model has as many layers as fit.
fn load(
    target: Target,
    own: Option<&Checkpoint>,
    layers: Option<usize>,
    free_bytes: u64,
) -> Outcome<(String, ModelSpec, ModelEngine)> {
    let slots = |spec: &ModelSpec, layout: KvLayout| {
        let stored = own.map(|checkpoint| pool_size::weight_bytes(checkpoint, spec, Dtype::Bf16, target.paths));
        let rest = free_bytes.checked_sub(stored.unwrap_or_else(|| GpuNeeds::weight_bytes(spec, Dtype::Bf16)) + RESERVE_BYTES)?;
        let slots = (rest as usize / layout.block_bytes()).min(layout.blocks(POOL_TOKENS_MAX));
        (slots >= layout.blocks(POSITIONS)).then_some(slots)
    };
    let device_blocks = |slots| if target.paths.kv_offload { POSITIONS / BLOCK_TOKENS / 4 } else { slots };
    let too_small = || format!("{:.1} GB of device memory are free: too little for the timed model", free_bytes as f64 / 1e9);
    if let Some(checkpoint) = own {
        let spec = checkpoint.spec();
        let slots = slots(&spec, checkpoint.kv_layout(KvDtype::Bf16, BLOCK_TOKENS as u16)).ok_or_else(too_small)?;
        return Ok((
            checkpoint.path().display().to_string(),
            spec,
            target.load(checkpoint, Dtype::Bf16, [slots, device_blocks(slots)])?,
        ));
    }
    let fitting = layers.map_or(2..=LAYERS, |layers| layers..=layers).rev().map(llama_8b).find_map(|(config, layout)| {
        let spec = ModelSpec::new(&config);
        Some((slots(&spec, layout)?, config, layout, spec))
    });
    let (slots, config, layout, spec) = fitting.ok_or_else(too_small)?;
    let backend = BackendChoice::Cuda { device_blocks: device_blocks(slots), paths: target.paths };
    let engine = ModelEngine::new(Source::Random(&config, layout), &spec, target.settings(Dtype::Bf16, slots), backend)?;
    let name = if config.layers.len() == LAYERS { "llama-8b".into() } else { format!("llama-8b-{}-layers", config.layers.len()) };
    Ok((name, spec, engine))
}

impl Shape {
    fn rows(self, engine: &ModelEngine, positions: usize) -> Option<Vec<StepRow>> {
        let (rows, blocks) = self.rows_in(engine.layout(), engine.vocab());
        (blocks <= engine.slab().slots() && rows.iter().all(|row| row.end() as usize <= positions)).then_some(rows)
    }

    /// The rows and their number of blocks. Each sequence has blocks of its own, from slot 0 on. What they hold does not change the
    /// time, so no context is computed.
    pub(super) fn rows_in(self, layout: KvLayout, vocab: usize) -> (Vec<StepRow>, usize) {
        let (mut rows, mut used) = (Vec::new(), 0);
        for (new, cached) in std::iter::repeat_n((1, self.context), self.decodes).chain([self.prefill]).filter(|(new, _)| *new > 0)
        {
            let token = |at: usize| (mix(((rows.len() << 32) + at) as u64) % vocab as u64) as TokenId;
            let (tokens, blocks): (Vec<_>, _) = ((0..new).map(token).collect(), layout.blocks(cached + new));
            rows.push(greedy_row(&tokens, cached, used..used + blocks));
            used += blocks;
        }
        (rows, used)
    }
}

/// Milliseconds of one step, and whether a prefetch has ended.
fn timed(engine: &mut ModelEngine, rows: &[StepRow], prefetches: Vec<Prefetch>) -> Outcome<(f64, bool)> {
    let (mut step, begin) = (StepInput::new(rows.to_vec()), Instant::now());
    step.prefetches = prefetches;
    let output = engine.execute(step, &mut |_| ControlFlow::Continue(()))?;
    Ok((begin.elapsed().as_secs_f64() * 1e3, output.device.is_none_or(|report| !report.prefetched.is_empty())))
}

/// Milliseconds of the slowest decode step while KV from another node is prefetched into the pool's last blocks.
fn beside_an_arrival(engine: &mut ModelEngine, positions: usize) -> Outcome<Option<f64>> {
    let Some(rows) = BESIDE_ARRIVAL.rows(engine, positions) else { return Ok(None) };
    let slots = engine.slab().slots();
    let arrival = greedy_row(&[], 0, slots - engine.layout().blocks(ARRIVAL_TOKENS)..slots);
    let slowest = median(|| {
        arrival.table.iter().for_each(|slot| drop(engine.slab().write(slot.0 as usize, 0)));
        let mut slowest = 0.0;
        loop {
            let (ms, has_ended) = timed(engine, &rows, vec![Prefetch::new(arrival.attempt, arrival.table.clone())])?;
            slowest = ms.max(slowest);
            if has_ended {
                return Ok(slowest);
            }
        }
    });
    slowest.map(Some)
}

pub(super) fn median(mut run: impl FnMut() -> Outcome<f64>) -> Outcome<f64> {
    let mut times = (0..WARM_UPS + RUNS).map(|_| run()).collect::<Outcome<Vec<_>>>()?.split_off(WARM_UPS);
    times.sort_by(f64::total_cmp);
    Ok(times[RUNS / 2])
}

/// Llama-3-8B's shape.
pub(super) fn llama_8b(layers: usize) -> (ModelConfig, KvLayout) {
    let grouped = Grouped { kv_heads: 8, head_dim: 128, joined: false, norms: false };
    let attention = Attention::new(32, AttentionKind::Grouped(grouped));
    let config = ModelConfig {
        name: "random-8b".into(),
        vocab_size: 128_256,
        positions: Positions::Rotary(Rope { theta: 5e5, scaling: Scaling::Plain }),
        max_positions: POSITIONS,
        ..ModelConfig::dense(4096, layers, attention, Mlp::new(14_336, MlpKind::SwiGlu))
    };
    let (parts, kv_heads, head_dim) = config.attention.cached();
    let (kv_heads, head_dim, block_tokens) = (kv_heads as u16, head_dim as u16, BLOCK_TOKENS as u16);
    (config, KvLayout { layers: layers as u16, parts, kv_heads, head_dim, block_tokens, dtype: KvDtype::Bf16 })
}

/// Operations a second of LibTorch's bf16 matmul.
fn matmul_flops(device: Device) -> f64 {
    let sides = [MATMUL_SIDE, MATMUL_SIDE];
    let (a, b) = (Tensor::randn(sides, (Kind::BFloat16, device)), Tensor::randn(sides, (Kind::BFloat16, device)));
    2.0 * (MATMUL_SIDE as f64).powi(3) / repeated(device, || drop(a.matmul(&b)))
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
