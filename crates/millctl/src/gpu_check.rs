//! `millctl gpu-check`. millctl has no engine, so it hands over to the decode node's program, which is installed beside it.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use clap::Args;

use crate::exit::Exit;

#[derive(Args, Clone, Debug)]
#[command(
    after_help = "Example:\n  millctl gpu-check\n  millctl gpu-check --device cuda:1 --model Qwen/Qwen3-8B --report h100.json\n  millctl gpu-check --tensor-parallel-size 8"
)]
pub struct GpuCheckArgs {
    /// `cuda:N`; `cpu` runs the golden models without a GPU, and times nothing
    #[arg(long, default_value = "cuda:0")]
    device: String,
    /// Also check this model's fast paths, and time it in place of a random Llama 8B: directory, GGUF file or Hugging Face id
    #[arg(long)]
    model: Option<PathBuf>,
    /// Folder of the golden models; tests/data in a checkout [default: the package's own]
    #[arg(long, value_name = "DIR")]
    models: Option<PathBuf>,
    /// Where the report is written
    #[arg(long, value_name = "FILE", default_value = "millrace-gpu-check.json")]
    report: PathBuf,
    /// Layers of the random model [default: 32, or as many as fit]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(2..), conflicts_with = "model")]
    layers: Option<u16>,
    /// Also start models on this many GPUs from --device on, and check their collectives and decode steps; timings stay on one GPU, without --model
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=64), conflicts_with = "no_check")]
    tensor_parallel_size: Option<u8>,
    /// Fail such a start when it makes no progress for this many seconds; 0 turns this off
    #[arg(long, value_name = "SECONDS", requires = "tensor_parallel_size")]
    #[arg(default_value_t = millrace_options::defaults::STARTUP_TIMEOUT_S)]
    startup_timeout: u32,
    /// Skip the checks
    #[arg(long)]
    no_check: bool,
    /// Skip the timings
    #[arg(long, conflicts_with = "no_check")]
    no_speed: bool,
    /// Fast paths to turn off: kernels, flash, packed-matmul, graphs, chunked-scan, fused-moe, marlin-moe, marlin, paged-flash,
    /// grouped-gemm, sparse-attention, sparse-top-k, sparse-flash
    #[arg(long, value_name = "PATHS")]
    disable_fast_paths: Option<String>,
}

/// Returns only if the node's program cannot be started.
pub fn run(args: GpuCheckArgs) -> Result<()> {
    let program = std::env::current_exe().context("finding this program's own file")?.with_file_name("decode-node");
    if !program.is_file() {
        return Err(Exit::NotFound.error(format!("gpu-check needs {}, beside millctl", program.display())));
    }
    let values = [
        ("--device", Some(args.device.into())),
        ("--model", args.model),
        ("--models", args.models),
        ("--report", Some(args.report)),
        ("--layers", args.layers.map(|layers| layers.to_string().into())),
        ("--tensor-parallel-size", args.tensor_parallel_size.map(|size| size.to_string().into())),
        ("--startup-timeout", Some(args.startup_timeout.to_string().into())),
        ("--disable-fast-paths", args.disable_fast_paths.map(Into::into)),
    ];
    let mut command = Command::new(&program);
    command.arg("gpu-check").args(args.no_check.then_some("--no-check")).args(args.no_speed.then_some("--no-speed"));
    for (flag, value) in values.into_iter().filter_map(|(flag, value)| Some((flag, value?))) {
        command.arg(flag).arg(value);
    }
    Err(command.exec()).with_context(|| format!("starting {}", program.display()))
}
