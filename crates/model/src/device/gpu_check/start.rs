//! What a node does after its fast-path check: it measures its largest step, and warms up. Both have a context beyond the device's pool.

use std::time::Instant;

use millrace_checkpoint::{Checkpoint, ModelSpec};
use millrace_options::defaults;
use millrace_types::engine::Engine;
use serde_json::json;

use super::{Outcome, Report, Target};
use crate::ModelEngine;
use crate::device::default_step;
use crate::device::probe::Probe;
use crate::engine::{BackendChoice, Source};
use crate::warm_up::WarmUp;
use millrace_checkpoint::spec::GpuStep;
use millrace_types::layout::Dtype;

/// The context that a tiny model is given. The pools of its measurement and of its warm-up hold about half of it.
const POSITIONS: usize = 2048;
const DEVICE_BLOCKS: usize = 64;
/// The largest step of a tiny model.
const STEP_TOKENS: usize = 64;
const STEP_ROWS: usize = 8;

/// Starts a tiny model in bf16 with `--kv-offload`, if it allows that and a longer context.
pub(super) fn check(checkpoint: &Checkpoint, target: Target, report: &mut Report) {
    let mut spec = checkpoint.spec();
    spec.max_positions = POSITIONS;
    if spec.ropes.is_empty() || spec.kv_offload_obstacle().is_some() {
        return;
    }
    let target = Target { paths: target.paths.offloading_kv(true), ..target };
    let limits = GpuStep { tokens: STEP_TOKENS, rows: STEP_ROWS };
    report.check(&checkpoint.default_name(), "measurement and warm-up in bf16", || {
        let settings = target.settings(Dtype::Bf16, 2 * DEVICE_BLOCKS);
        Probe { checkpoint, spec: &spec, settings }.measured(target.paths, limits)?;
        let backend = BackendChoice::Cuda { device_blocks: DEVICE_BLOCKS, paths: target.paths };
        warm_up(&mut ModelEngine::new(Source::Checkpoint(checkpoint), &spec, settings, backend)?, &spec, target, limits)
    });
}

/// Times the measurement of the user's model, for the default step of GPU `ordinal`.
pub(super) fn time_measurement(checkpoint: &Checkpoint, (ordinal, target): (usize, Target), report: &mut Report) -> Outcome {
    let began = Instant::now();
    let probe = Probe { checkpoint, spec: &checkpoint.spec(), settings: target.settings(Dtype::Bf16, 0) };
    let gpu = probe.measured(target.paths, default_limits(ordinal))?;
    let seconds = began.elapsed().as_secs_f64();
    println!("the largest step takes {:.2} GB, measured in {seconds:.1} s", gpu.step_bytes as f64 / 1e9);
    report.facts["start"]["measurement"] =
        json!({"seconds": seconds, "step_bytes": gpu.step_bytes, "context_token_bytes": gpu.context_token_bytes});
    Ok(())
}

/// Times the warm-up of an engine with `--kv-offload`, for the default step of GPU `ordinal`.
pub(super) fn time_warm_up(
    engine: &mut ModelEngine,
    spec: &ModelSpec,
    (ordinal, target): (usize, Target),
    report: &mut Report,
) -> Outcome {
    let began = Instant::now();
    warm_up(engine, spec, target, default_limits(ordinal))?;
    let seconds = began.elapsed().as_secs_f64();
    println!("warm-up with --kv-offload: {seconds:.1} s");
    report.facts["start"]["warm_up"] = json!({"seconds": seconds});
    Ok(())
}

fn default_limits(ordinal: usize) -> GpuStep {
    let step = default_step(ordinal).unwrap_or(defaults::CPU_STEP);
    GpuStep::new(step.tokens, step.sequences)
}

/// Also fails where a node would only warn.
fn warm_up(engine: &mut ModelEngine, spec: &ModelSpec, Target { device, paths }: Target, limits: GpuStep) -> Outcome {
    let blocks = engine.device_report().map_or(0, |report| report.blocks as usize);
    let warm_up = WarmUp { device, paths, limits, blocks, positions: spec.max_positions, captures: true };
    warm_up.run(engine)?.map_or(Ok(()), |error| Err(error.into()))
}
