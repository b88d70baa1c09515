//! Checks and measures a CUDA device: the tiny models against their golden rows, hand-overs between the processor and the device, then prefill
//! and decode of a random model of Llama-8B's shape beside what the device could do.
//!
//! `make gpu-check` builds it; `deploy/gpu-check` runs it with a LibTorch for CUDA. With `--device cpu` the first half
//! runs anywhere, with the reference set of kernels.
#![allow(deprecated)]

mod speed;
#[path = "../../tests/support/mod.rs"]
mod support;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;
use millrace_model::{DeviceChoice, Dtype};
use tch::Device;

use self::support::in_tensors;

/// Panics where the model in this folder is computed wrongly.
type Check = fn(&Path, Device);

/// What is checked of each model, and how.
const CHECKS: [(&str, Check); 6] = [
    ("golden rows in f32, chunks of 1, 7, 16, 64, batched and alone", |model, device| {
        support::golden_rows(model, &mut in_tensors(model, device, Dtype::F32));
    }),
    ("cached prefixes", |model, device| support::cached_prefixes(model, &mut in_tensors(model, device, Dtype::F32), 5)),
    ("bf16 near the golden logits", |model, device| support::bf16_near(model, &mut in_tensors(model, device, Dtype::Bf16))),
    ("processor to device and back, token by token", |model, device| {
        support::handed_over(model, &mut in_tensors(model, device, Dtype::F32));
    }),
    ("sampling on the device", |model, device| support::sampling(model, &mut in_tensors(model, device, Dtype::F32))),
    ("blocks evicted to host memory and prefetched", support::host_tier),
];

/// Checks and measures a CUDA device.
#[derive(Parser)]
struct Args {
    /// The device: cuda:N; with `cpu` only what is computed is checked, not how fast
    #[arg(long, default_value = "cuda:0")]
    device: DeviceChoice,
    /// Folder of the tiny models with their golden rows
    #[arg(long)]
    models: Option<PathBuf>,
    /// Do not measure
    #[arg(long)]
    no_speed: bool,
    /// Do not check
    #[arg(long)]
    no_check: bool,
    /// Layers of the measured model; by default 32, or as many as fit in the device's free memory
    #[arg(long, value_parser = clap::value_parser!(u16).range(2..))]
    layers: Option<u16>,
}

fn main() -> ExitCode {
    let args = Args::parse();
    match run(&args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("gpu-check: {reason}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Result<(), String> {
    let device = args.device.open().map_err(|error| error.to_string())?;
    println!("device {}: {}", args.device, name(device)?);
    if !args.no_check {
        check(device, args.models.as_deref())?;
    }
    match device {
        Device::Cuda(ordinal) if !args.no_speed => {
            speed::measure(ordinal, args.layers.map(usize::from)).map_err(|error| error.to_string())
        }
        _ => Ok(()),
    }
}

/// Runs every check of every model, says what came out, and fails when one did.
fn check(device: Device, folder: Option<&Path>) -> Result<(), String> {
    let mut wrong = 0;
    for model in folder.map_or_else(|| Ok(support::models()), found)? {
        for (what, check) in CHECKS {
            let run = || check(&model, device);
            let right = catch_unwind(AssertUnwindSafe(run)).is_ok();
            wrong += usize::from(!right);
            let name = model.file_name().unwrap_or_default().to_string_lossy();
            println!("{:5} {name}: {what}", if right { "ok" } else { "WRONG" });
        }
    }
    if wrong == 0 { Ok(()) } else { Err(format!("{wrong} checks went wrong")) }
}

fn found(folder: &Path) -> Result<Vec<PathBuf>, String> {
    let entries = std::fs::read_dir(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    let mut found: Vec<PathBuf> =
        entries.flatten().map(|entry| entry.path()).filter(|path| path.join("golden.jsonl").is_file()).collect();
    found.sort();
    if found.is_empty() { Err(format!("no model with golden.jsonl in {}", folder.display())) } else { Ok(found) }
}

fn name(device: Device) -> Result<String, String> {
    match device {
        Device::Cuda(ordinal) => millrace_kernels::cuda::device_name(ordinal).map_err(|error| error.to_string()),
        _ => Ok("LibTorch's operations in place of CUDA's kernels".into()),
    }
}
