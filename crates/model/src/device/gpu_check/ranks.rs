//! Starts models on several GPUs as a node does, with its checks of collectives, replayed steps and steps ahead.
//!
//! Ranks end with their process, and a hang ends it too. So each start is this program again, whose verdict is a line of its output.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::spec::Parallel;
use millrace_options::EngineFlags;
use millrace_types::engine::EngineError;
use serde_json::{Value, json};

use super::{Args, Outcome, Report, caught, golden};
use crate::args::ComputeArgs;
use crate::backend::recurrent;
use crate::device::probe::WRONG_STEP_AHEAD;
use crate::fast_paths::FastPath;
use crate::open::ModelOptions;
use crate::ranks::child_rank;
use crate::startup;
use millrace_checkpoint::spec::GpuStep;
use millrace_options::PoolSize;
use millrace_types::layout::Dtype;

/// Begins a line with a verdict as JSON. NCCL logs to the same output.
const VERDICT: &str = "verdict ";
/// Of the pool, unless the golden answers need more.
const BLOCKS: usize = 16;
const BLOCK_TOKENS: u16 = 16;
const STEP_TOKENS: u32 = 64;
const STEP_ROWS: u32 = 8;

/// Of the golden models in `folders` that allow the split, starts one of each kind. Then the user's `own` model.
pub(super) fn check(args: &Args, folders: &[PathBuf], own: Option<&Checkpoint>, report: &mut Report) -> Outcome {
    let parallel = Parallel::new(args.tensor_parallel_size.into(), 1, false);
    let mut kinds = BTreeSet::new();
    for folder in folders {
        let checkpoint = Checkpoint::open(folder)?;
        let spec = checkpoint.spec();
        if spec.check_parallel(parallel).is_ok() && kinds.insert((spec.has_experts(), recurrent::is_recurrent(&spec))) {
            start(args, &checkpoint, Dtype::F32, report);
            start(args, &checkpoint, Dtype::Bf16, report);
        }
    }
    match own {
        Some(checkpoint) => start(args, checkpoint, Dtype::Bf16, report),
        None if kinds.is_empty() => {
            let size = parallel.tensor;
            return Err(format!("no golden model allows --tensor-parallel-size {size}; name one that does with --model").into());
        }
        None => {}
    }
    Ok(())
}

fn start(args: &Args, checkpoint: &Checkpoint, dtype: Dtype, report: &mut Report) {
    let (name, on) = (checkpoint.default_name(), format!("on {} ranks in {}", args.tensor_parallel_size, dtype.as_str()));
    let mut verdict = Value::Null;
    report.check(&name, &format!("{} {on}", if dtype == Dtype::F32 { "golden tokens" } else { "start" }), || {
        verdict = run_process(checkpoint.path(), dtype)?;
        as_outcome(&verdict["error"])
    });
    if verdict["has_graphs"] == true {
        report.check(&name, &format!("decode steps against eager ones {on}"), || as_outcome(&verdict["decode_error"]));
    }
    for warning in verdict["warnings"].as_array().into_iter().flatten() {
        println!("note  {name} {on}: {}", warning.as_str().unwrap_or_default());
    }
    if let Some(check) = report.checks.last_mut() {
        check["warnings"] = verdict["warnings"].take();
    }
}

fn as_outcome(error: &Value) -> Outcome {
    error.as_str().map_or(Ok(()), |error| Err(error.into()))
}

/// The first verdict of any rank.
fn run_process(model: &Path, dtype: Dtype) -> Outcome<Value> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1)).arg("--ranks-model").arg(model);
    let output = command.args((dtype == Dtype::F32).then_some("--ranks-golden")).output()?;
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    let mut verdicts = Vec::new();
    for line in text.lines() {
        match line.strip_prefix(VERDICT) {
            Some(verdict) => verdicts.push(verdict),
            None => eprintln!("{line}"),
        }
    }
    let first = verdicts.first().ok_or_else(|| format!("rank 0 ended with {}", output.status))?;
    Ok(serde_json::from_str(first)?)
}

/// Runs this process as one of the ranks.
pub(super) fn run_rank(args: &Args, model: &Path) -> ! {
    let mut verdict = json!({});
    let error = caught(|| {
        startup::watch(Duration::from_secs(args.startup_timeout.into()), |cause| say(&json!({"error": cause})))?;
        load_and_check(args, model, &mut verdict)
    });
    if let Err(error) = error {
        verdict["error"] = json!(error);
    }
    say(&verdict);
    // The exit handlers of NCCL may wait for ranks that are gone.
    millrace_c10d::exit_now(0)
}

fn say(verdict: &Value) {
    let mut output = std::io::stdout().lock();
    _ = output.write_all(format!("{VERDICT}{verdict}\n").as_bytes()).and_then(|()| output.flush());
}

fn load_and_check(args: &Args, path: &Path, verdict: &mut Value) -> Outcome {
    let compute = ComputeArgs::from(engine_flags(args)?);
    let dtype = if args.ranks_golden { Dtype::F32 } else { Dtype::Bf16 };
    let mut model = ModelOptions { path, name: None, dtype, block_tokens: BLOCK_TOKENS, slots: BLOCKS };
    if child_rank().is_some() {
        let on_end = Arc::new(|error: EngineError| say(&json!({"error": error.0})));
        return Err(compute.follow(&model, 1, &|| (), on_end).into());
    }
    if args.ranks_golden {
        model.slots = BLOCKS.max(golden::blocks(path, Checkpoint::open(path)?.kv_layout(dtype.into(), BLOCK_TOKENS))?);
    }
    let mut opened = compute.open_sized(&model, 1, PoolSize::Blocks, GpuStep::new(STEP_TOKENS, STEP_ROWS))?;
    let (gpu, graphs) = (opened.engine.gpu().unwrap_or_default(), FastPath::Graphs.to_string());
    let mut decode_faults = Vec::new();
    let mut other_faults = Vec::new();
    for (path, reason) in gpu.failed {
        let faults = if path == graphs { &mut decode_faults } else { &mut other_faults };
        faults.push(format!("{path}: {reason}"));
    }
    let mut warnings = Vec::new();
    for (what, cure) in opened.engine.info().warnings {
        match what.starts_with(WRONG_STEP_AHEAD) {
            true => decode_faults.push(what),
            false => warnings.push(format!("{what}; {cure}")),
        }
    }
    let is_compared = gpu.fast_paths.contains(&graphs);
    verdict["has_graphs"] = json!(is_compared || !decode_faults.is_empty());
    verdict["decode_error"] = json!((!decode_faults.is_empty()).then(|| decode_faults.join("; ")));
    verdict["warnings"] = json!(warnings);
    if args.ranks_golden {
        startup::enter(startup::Phase::Compare);
        golden::check_engine(path, opened.engine.as_mut(), opened.identity.layout)?;
    }
    if other_faults.is_empty() { Ok(()) } else { Err(other_faults.join("; ").into()) }
}

/// Without drafts, so that steps are launched ahead.
fn engine_flags(args: &Args) -> Outcome<EngineFlags> {
    let mut flags = EngineFlags {
        device: args.device.to_string().parse()?,
        libtorch_decoder: true,
        language_model_only: true,
        speculative_tokens: 0,
        fast_paths: args.fast_paths.clone(),
        ..EngineFlags::default()
    };
    flags.fast_paths.skip_fast_path_check = false;
    flags.parallel.tensor_parallel_size = args.tensor_parallel_size;
    Ok(flags)
}
