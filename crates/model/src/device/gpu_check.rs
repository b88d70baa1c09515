//! `millctl gpu-check`, which a node's program runs because it has the engine: checks a GPU, times it, and writes one report.
//!
//! Each model gets the fast-path check that a node starts with. `golden` then compares it with transformers' answers, and `start` runs a
//! node's measurement and warm-up. `speed` times steps, as `agents` does with long contexts. `fallbacks` times each fast path against
//! what replaces it. `ranks` starts models on several GPUs. The report is written whatever goes wrong, because that is when it is needed.

mod agents;
mod fallbacks;
mod golden;
mod ranks;
mod sampling;
mod speed;
mod start;

use std::error::Error;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;
use millrace_checkpoint::Checkpoint;
use millrace_kernels::cuda;
use serde_json::{Value, json};
use tch::Device;

use crate::device::probe::Probe;
use crate::engine::{BackendChoice, Source};
use crate::fast_paths::FastPaths;
use crate::{Compute, DeviceChoice, ModelEngine, ModelError, Settings, device, open};
use millrace_types::layout::Dtype;

/// The first argument by which a node's program is asked for this.
const COMMAND: &str = "gpu-check";
/// Where a package has the golden models, seen from its programs.
const PACKAGED_MODELS: &str = "../share/golden";

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

/// Check and time a GPU. `millctl gpu-check --help` describes the flags.
#[derive(Parser)]
#[command(name = COMMAND)]
struct Args {
    #[arg(long, default_value = "cuda:0")]
    device: DeviceChoice,
    #[arg(long)]
    models: Option<PathBuf>,
    #[arg(long)]
    model: Option<PathBuf>,
    #[arg(long, default_value = "millrace-gpu-check.json")]
    report: PathBuf,
    #[arg(long)]
    no_speed: bool,
    #[arg(long)]
    no_check: bool,
    #[arg(long, value_parser = clap::value_parser!(u16).range(2..), conflicts_with = "model")]
    layers: Option<u16>,
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=64))]
    tensor_parallel_size: u8,
    #[arg(long, default_value_t = millrace_options::defaults::STARTUP_TIMEOUT_S)]
    startup_timeout: u32,
    /// Set for the processes of `ranks`, as is the next.
    #[arg(long, hide = true)]
    ranks_model: Option<PathBuf>,
    #[arg(long, hide = true)]
    ranks_golden: bool,
    #[command(flatten)]
    fast_paths: millrace_options::FastPathFlags,
}

/// The device, and the fast paths that it uses.
#[derive(Clone, Copy)]
struct Target {
    device: Device,
    paths: FastPaths,
}

/// What is known so far.
struct Report {
    facts: Value,
    checks: Vec<Value>,
    steps: Vec<Value>,
}

/// Runs the check if the program's first argument is `gpu-check`, and returns its exit code.
#[must_use]
pub fn run_if_asked() -> Option<ExitCode> {
    std::env::args_os().nth(1).filter(|word| word == COMMAND)?;
    let args = Args::parse_from(std::env::args_os().skip(1));
    if let Some(model) = &args.ranks_model {
        ranks::run_rank(&args, model);
    }
    let fail = |reason: String| {
        eprintln!("gpu-check: {reason}");
        Some(ExitCode::FAILURE)
    };
    let unwritable = |error: std::io::Error| format!("cannot write the report {}: {error}", args.report.display());
    let file = match std::fs::File::create(&args.report) {
        Ok(file) => file,
        Err(error) => return fail(unwritable(error)),
    };
    let mut report = Report { facts: json!({"millrace": env!("CARGO_PKG_VERSION")}), checks: Vec::new(), steps: Vec::new() };
    let error = caught(|| run(&args, &mut report)).err();
    let wrong = report.checks.iter().filter(|check| check["ok"] == false).count();
    let error = error.or((wrong > 0).then(|| format!("{wrong} of {} checks failed", report.checks.len())));
    let Report { mut facts, checks, steps } = report;
    (facts["ok"], facts["error"], facts["checks"], facts["steps"]) =
        (json!(error.is_none()), json!(error), json!(checks), json!(steps));
    if let Err(error) = serde_json::to_writer_pretty(file, &facts) {
        return fail(unwritable(error.into()));
    }
    println!("report: {}", args.report.display());
    error.map_or(Some(ExitCode::SUCCESS), fail)
}

fn run(args: &Args, report: &mut Report) -> Outcome {
    let asked = Target { device: args.device.open()?, paths: FastPaths::from(&args.fast_paths) };
    device::check_mock_driver(asked.device, asked.paths)?;
    report.facts["device"] = asked.describe()?;
    println!("device {}: {}", args.device, report.facts["device"]["name"].as_str().unwrap_or_default());
    tch::set_num_threads(1);
    let (own, mut timed) = (args.model.as_deref().map(open::checkpoint).transpose()?, asked);
    if !args.no_check {
        let folders = golden_models(args.models.as_deref())?;
        for folder in &folders {
            golden::check(folder, asked, report)?;
            asked.refuse_if_lost()?;
        }
        if let Some(checkpoint) = &own {
            timed = asked.checked(checkpoint, Dtype::Bf16, report);
            asked.refuse_if_lost()?;
        }
        if args.tensor_parallel_size > 1 {
            millrace_c10d::memory::release_cached(asked.device)?;
            ranks::check(args, &folders, own.as_ref(), report)?;
        }
    }
    match asked.device {
        Device::Cuda(ordinal) if !args.no_speed => {
            let whole = match own.as_ref().filter(|_| args.tensor_parallel_size == 1) {
                Some(checkpoint) => speed::measure((ordinal, timed), Some(checkpoint), args.layers, report),
                // A model that needs several GPUs does not fit on the one that is timed.
                None => speed::measure((ordinal, asked), None, args.layers, report),
            };
            // A few layers fit where the whole model does not.
            let paths = fallbacks::measure(timed, own.as_ref(), report);
            let agents = agents::measure((ordinal, asked), args.layers, report);
            whole.and(paths).and(agents)
        }
        _ => Ok(()),
    }
}

impl Target {
    fn describe(self) -> Outcome<Value> {
        let Some(ordinal) = self.paths.driver_of(self.device) else {
            return Ok(json!({"name": "the CPU, with LibTorch's operators in place of the CUDA kernels", "gpu": false}));
        };
        let ((free, total), (major, minor)) = (cuda::device_memory(ordinal)?, cuda::device_capability(ordinal)?);
        let version = |version: Option<u32>| version.map(|version| format!("{}.{}", version / 1000, version % 1000 / 10));
        Ok(json!({
            "name": cuda::device_name(ordinal)?, "gpu": self.device.is_cuda(), "memory_bytes": total, "free_bytes": free,
            "compute_capability": format!("{major}.{minor}"), "cuda_driver": version(cuda::driver_version()),
            "cuda_runtime": version(cuda::runtime_version()),
            "libtorch": cuda::libtorch_version().map(|(major, minor)| format!("{major}.{minor}")),
        }))
    }

    /// Every later check would fail, and blame what is sound.
    fn refuse_if_lost(self) -> Outcome {
        match device::probe::is_lost(self.device, self.paths) {
            true => Err("the device has become unusable; the first failed check names the cause".into()),
            false => Ok(()),
        }
    }

    fn settings(self, dtype: Dtype, slots: usize) -> Settings {
        Settings { device: self.device, dtype, slots, block_tokens: 16, compute: Compute::fixed(1) }
    }

    /// With the fast paths that a node would keep for this model.
    fn checked(self, checkpoint: &Checkpoint, dtype: Dtype, report: &mut Report) -> Self {
        let mut paths = self.paths;
        if paths.driver_of(self.device).is_some() {
            report.check(&checkpoint.default_name(), &format!("fast paths in {}", dtype.as_str()), || {
                let probe = Probe { checkpoint, spec: &checkpoint.spec(), settings: self.settings(dtype, 0) };
                let probed = probe.run(self.paths, true, None)?.expect("there is a driver");
                let mut faults: Vec<String> = probed.failed.iter().map(|(path, fault)| format!("{path}: {fault}")).collect();
                faults.extend(probed.unrepeated.map(|fault| format!("only once: {fault}")));
                paths = probed.paths;
                if faults.is_empty() { Ok(()) } else { Err(faults.join("; ").into()) }
            });
        }
        Self { paths, ..self }
    }

    /// The device holds `device_blocks` of the `slots` blocks.
    fn load(self, checkpoint: &Checkpoint, dtype: Dtype, [slots, device_blocks]: [usize; 2]) -> Result<ModelEngine, ModelError> {
        let backend = BackendChoice::Cuda { device_blocks, paths: self.paths };
        ModelEngine::new(Source::Checkpoint(checkpoint), &checkpoint.spec(), self.settings(dtype, slots), backend)
    }
}

impl Report {
    fn check(&mut self, model: &str, what: &str, check: impl FnOnce() -> Outcome) {
        let error = caught(check).err();
        match &error {
            None => println!("ok    {model}: {what}"),
            Some(error) => println!("WRONG {model}: {what}: {error}"),
        }
        self.checks.push(json!({"model": model, "check": what, "ok": error.is_none(), "error": error}));
    }
}

/// The error with its causes, or the panic, as text.
fn caught(run: impl FnOnce() -> Outcome) -> Result<(), String> {
    let causes = |error: Box<dyn Error>| {
        let chain = std::iter::successors(Some(&*error), |&error| error.source());
        chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
    };
    match catch_unwind(AssertUnwindSafe(run)) {
        Ok(outcome) => outcome.map_err(causes),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
            Err(format!("panic: {}", text.unwrap_or_default()))
        }
    }
}

/// `named` is one such model, or a folder of them.
fn golden_models(named: Option<&Path>) -> Outcome<Vec<PathBuf>> {
    let packaged = std::env::current_exe()?.with_file_name(PACKAGED_MODELS);
    let folder = named.unwrap_or(&packaged);
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    // The test data also has answers without a model, for one that is downloaded.
    let is_golden_model = |path: &PathBuf| [golden::FILE, "config.json"].iter().all(|file| path.join(file).is_file());
    let mut found: Vec<PathBuf> = entries.chain([folder.to_owned()]).filter(is_golden_model).collect();
    found.sort();
    match found.is_empty() {
        true => Err(format!(
            "no model with config.json and {} in {}; in a checkout, pass --models tests/data",
            golden::FILE,
            folder.display()
        )
        .into()),
        false => Ok(found),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_folder_that_the_error_advises_gives_the_tiny_models() {
        let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data");
        let listed = std::fs::read_to_string(data.join("tiny.txt")).unwrap();
        let listed: Vec<PathBuf> = listed.lines().skip(1).map(|line| data.join(line.split(' ').next().unwrap())).collect();
        assert_eq!(golden_models(Some(&data)).unwrap(), listed);
    }
}
