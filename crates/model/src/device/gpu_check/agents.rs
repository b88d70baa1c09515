//! Times the steps of [`Agents`] on a random model that has the shape of one of eight tensor-parallel ranks of Llama 70B.
//!
//! It has as many layers as fit the device and the host. One GPU has no all-reduces, so a node's steps take longer by those.

use std::ops::ControlFlow;
use std::time::Instant;

use millrace_checkpoint::spec::GpuNeeds;
use millrace_checkpoint::{AttentionKind, ModelConfig, ModelSpec};
use millrace_types::engine::{Engine, StepInput};
use millrace_types::layout::KvLayout;
use serde_json::json;

use super::speed::{RESERVE_BYTES, llama_8b, median};
use super::{Outcome, Report, Target};
use crate::ModelEngine;
use crate::bench::Agents;
use crate::engine::{BackendChoice, Source};
use millrace_types::layout::Dtype;

const LAYERS: usize = 80;
/// The share of the host's free memory that the pool may take.
const HOST_PERCENT: u64 = 80;
/// Decode steps of one run with async scheduling.
const STEPS: usize = 32;

pub(super) fn measure((ordinal, target): (usize, Target), layers: Option<u16>, report: &mut Report) -> Outcome {
    let _no_grad = tch::no_grad_guard();
    millrace_c10d::memory::release_cached(target.device)?;
    let device_bytes = millrace_kernels::cuda::device_memory(ordinal)?.0;
    let most = layers.map_or(LAYERS, usize::from);
    let Some((config, layout)) = (2..=most).rev().map(rank_of_70b).find(|(config, layout)| fits(config, *layout, device_bytes))
    else {
        println!("agents: skipped, too large for the memory of the device or the host");
        return Ok(());
    };
    let agents = Agents::new(layout, config.vocab_size, Agents::CONTEXT);
    let backend = BackendChoice::Cuda { device_blocks: agents.blocks(), paths: target.paths };
    let (spec, settings) = (ModelSpec::new(&config), target.settings(Dtype::Bf16, agents.blocks()));
    let engine = &mut ModelEngine::new(Source::Random(&config, layout), &spec, settings, backend)?;
    println!(
        "{} agents at {} tokens, on {} of {LAYERS} layers of an eighth of Llama 70B:",
        Agents::SEQUENCES,
        Agents::CONTEXT,
        config.layers.len()
    );
    report.facts["agents"] = json!({"sequences": Agents::SEQUENCES, "context": Agents::CONTEXT, "layers": config.layers.len()});
    let mut note = |key: &str, what: &str, ms: f64| {
        println!("  {what}: {ms:.2} ms");
        report.facts["agents"][key] = json!(ms);
    };
    note("decode_ms", "a decode step", median(|| Ok(timed(engine, agents.decode(0))?.0))?);
    if engine.can_launch(&agents.decode(0)) {
        note("decode_ahead_ms", "with async scheduling", median(|| ahead(engine, &agents, false))?);
        note("decode_ahead_grammar_ms", "with grammars and penalties too", median(|| ahead(engine, &agents, true))?);
    }
    note("decode_beside_prefetch_ms", "the slowest beside a history's upload", median(|| beside_prefetch(engine, &agents))?);
    note("turn_ms", "a turn whose history is on the device", median(|| Ok(timed(engine, agents.turn())?.0))?);
    let from_host = median(|| {
        agents.evict(engine.slab());
        Ok(timed(engine, agents.turn())?.0)
    });
    note("turn_from_host_ms", "a turn whose history is in the host pool", from_host?);
    Ok(())
}

/// Milliseconds of one step, and whether a prefetch has ended.
fn timed(engine: &mut ModelEngine, step: StepInput) -> Outcome<(f64, bool)> {
    let begin = Instant::now();
    let output = engine.execute(step, &mut |_| ControlFlow::Continue(()))?;
    Ok((begin.elapsed().as_secs_f64() * 1e3, output.device.is_none_or(|report| !report.prefetched.is_empty())))
}

fn ahead(engine: &mut ModelEngine, agents: &Agents, has_grammar: bool) -> Outcome<f64> {
    let begin = Instant::now();
    agents.decode_ahead(engine, STEPS, has_grammar)?;
    Ok(begin.elapsed().as_secs_f64() * 1e3 / STEPS as f64)
}

fn beside_prefetch(engine: &mut ModelEngine, agents: &Agents) -> Outcome<f64> {
    agents.evict(engine.slab());
    let mut slowest = 0.0;
    loop {
        let (ms, has_ended) = timed(engine, agents.beside_prefetch())?;
        slowest = ms.max(slowest);
        if has_ended {
            return Ok(slowest);
        }
    }
}

fn fits(config: &ModelConfig, layout: KvLayout, device_bytes: u64) -> bool {
    let pool_bytes = (Agents::new(layout, config.vocab_size, Agents::CONTEXT).blocks() * layout.block_bytes()) as u64;
    let weight_bytes = GpuNeeds::weight_bytes(&ModelSpec::new(config), Dtype::Bf16);
    let fits_host = crate::memory::room::free_bytes(0).is_none_or(|free| pool_bytes <= free / 100 * HOST_PERCENT);
    fits_host && weight_bytes + pool_bytes + RESERVE_BYTES <= device_bytes
}

/// Rank 0, which has the whole LM head.
fn rank_of_70b(layers: usize) -> (ModelConfig, KvLayout) {
    let (mut config, layout) = llama_8b(layers);
    config.name = "random-70b-rank".into();
    config.hidden_size = 8192;
    config.mlp.width = 28_672 / 8;
    config.max_positions = 131_072;
    config.attention.heads = 64 / 8;
    if let AttentionKind::Grouped(grouped) = &mut config.attention.kind {
        grouped.kv_heads = 1;
    }
    (config, KvLayout { kv_heads: 1, ..layout })
}
