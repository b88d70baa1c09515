//! `millload timing`, and its `fit`, which writes a device from measurements.

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand, value_parser};
use millload::command::Verdict;
use millload::figures::median;
use millload::report::text::percent;
use millrace_files::escape::terminal;
use millrace_timing::{Datasheet, Device, Precision, errors, fit};

use super::check;
use super::flags::positive;
use super::measurements::{Reader, Source};

/// Fewer steps cannot separate the coefficients.
const SAMPLES_MIN: usize = 6;
/// The mean error of a source's steps after the fit. The measurements behind the bundled devices have 3 to 20%.
const ERROR_MAX: f64 = 0.3;
/// No engine beats the starting device by this factor on the same hardware.
const SPEEDUP_MAX: f64 = 4.0;
/// A table that is so much slower has another unit. The fit would follow it without a large error.
const SLOWDOWN_MAX: f64 = 100.0;

#[derive(Subcommand, Debug)]
pub enum Timing {
    /// Fit a device to measured steps
    Fit(Box<FitArgs>),
    /// Simulate measured serving runs, and report the error of TTFT and TPOT
    Check(Box<check::CheckArgs>),
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  millload timing fit gpu-check.json --model ./model --device h100 -o mine.json\n  \
    millload timing fit http://10.0.0.7:9090 --model llama-70b --tensor-parallel-size 4 --device h100 -o mine.json")]
pub struct FitArgs {
    /// Tables of steps or kernels, reports of `millctl gpu-check`, or the --health addresses of running nodes as http://HOST:PORT
    #[arg(required = true, value_name = "SOURCE")]
    sources: Vec<String>,
    /// A source that is left out of the fit, and whose error is reported; may be repeated
    #[arg(long, value_name = "SOURCE")]
    held_out: Vec<String>,
    /// The file to write, for --device
    #[arg(short, long, default_value = "device.json", value_name = "FILE")]
    out: PathBuf,
    /// The model that was measured, where a source does not say
    #[arg(long)]
    model: Option<String>,
    /// The format of its matrices, where a source does not say: bf16 or fp8
    #[arg(long, default_value = "bf16")]
    weights: Precision,
    /// The data type of its KV [default: fp8 where a table says fp8 weights, else bf16]
    #[arg(long, visible_alias = "kv-cache-dtype", value_name = "TYPE")]
    kv_dtype: Option<millrace_types::layout::KvDtype>,
    /// Its tensor-parallel size, where a source does not say
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = value_parser!(u8).range(1..))]
    tensor_parallel_size: u8,
    /// Use only the measurements with this value in the column `gpu`
    #[arg(long, value_name = "NAME")]
    gpu: Option<String>,
    /// The device to start from; what the measurements do not cover stays as it has it
    #[arg(long)]
    device: Option<String>,
    /// The new device's name [default: that of the output file]
    #[arg(long)]
    name: Option<String>,
    /// Where the measurements come from [default: the names of the sources]
    #[arg(long, value_name = "TEXT")]
    credit: Option<String>,
    /// A GPU's memory
    #[arg(long, value_name = "GIB", value_parser = positive, help_heading = "Datasheet")]
    memory_gib: Option<f64>,
    /// Its memory bandwidth
    #[arg(long, value_name = "GB/S", value_parser = positive, help_heading = "Datasheet")]
    memory_gb_per_s: Option<f64>,
    /// Its dense bf16 peak
    #[arg(long, value_parser = positive, help_heading = "Datasheet")]
    tflops: Option<f64>,
    /// Its bandwidth to another GPU, in one direction [default: 32]
    #[arg(long, value_name = "GB/S", value_parser = positive, help_heading = "Datasheet")]
    peer_gb_per_s: Option<f64>,
    /// Its bandwidth from host memory [default: 32]
    #[arg(long, value_name = "GB/S", value_parser = positive, help_heading = "Datasheet")]
    host_gb_per_s: Option<f64>,
}

impl Timing {
    pub fn main(&self) -> Result<Verdict> {
        match self {
            Self::Fit(args) => args.main(),
            Self::Check(args) => check::main(args),
        }
    }
}

impl FitArgs {
    fn start(&self) -> Result<Device> {
        let mut device = match (&self.device, self.memory_gib, self.memory_gb_per_s, self.tflops) {
            (Some(device), ..) => Device::open(device)?,
            (None, Some(memory), Some(bandwidth), Some(tflops)) => {
                Device::unfitted(String::new(), Datasheet::new(memory, bandwidth, tflops))
            }
            _ => bail!("give --device to start from, or all of --memory-gib, --memory-gb-per-s and --tflops"),
        };
        let sheet = &mut device.datasheet;
        for (figure, given) in [
            (&mut sheet.memory_gib, self.memory_gib),
            (&mut sheet.memory_gb_per_s, self.memory_gb_per_s),
            (&mut sheet.tflops, self.tflops),
            (&mut sheet.peer_gb_per_s, self.peer_gb_per_s),
            (&mut sheet.host_gb_per_s, self.host_gb_per_s),
        ] {
            *figure = given.unwrap_or(*figure);
        }
        device.name = self.name.clone().unwrap_or_else(|| self.out.file_stem().unwrap_or_default().to_string_lossy().into_owned());
        let names: Vec<_> = self.sources.iter().filter_map(|source| source.trim_end_matches('/').rsplit('/').next()).collect();
        device.credit = self.credit.clone().unwrap_or_else(|| format!("fitted to {}", names.join(", ")));
        Ok(device)
    }

    fn main(&self) -> Result<Verdict> {
        let inputs = Vec::from_iter(self.sources.iter().chain(&self.held_out).chain(&self.device));
        millrace_files::overwrite::check(&self.out, &inputs)?;
        let start = self.start()?;
        let mut reader = Reader::new(&start, self.model.clone(), self.weights, self.tensor_parallel_size.into());
        (reader.gpu, reader.kv_dtype) = (self.gpu.clone(), self.kv_dtype);
        let sources = self.sources.iter().map(|source| reader.read(source)).collect::<Result<Vec<_>>>()?;
        let held_out = self.held_out.iter().map(|source| reader.read(source)).collect::<Result<Vec<_>>>()?;
        for Source { name, kind, samples, .. } in &sources {
            println!("{}: {} measurements of {}", terminal(name), samples.len(), kind.as_str());
        }
        let samples: Vec<_> = sources.iter().flat_map(|source| source.samples.iter().cloned()).collect();
        ensure!(samples.len() >= SAMPLES_MIN, "only {} measurements; a fit needs {SAMPLES_MIN}", samples.len());
        sources.iter().try_for_each(|source| check_scale(source, &start))?;
        let device = fit(&start, &samples);
        check_errors(&sources, &device)?;
        std::fs::write(&self.out, serde_json::to_string_pretty(&device)? + "\n").with_context(|| self.out.display().to_string())?;
        println!("{} measurements; error of a step's time:", samples.len());
        for (when, errors) in [("before", errors(&start, &samples)), ("fitted", errors(&device, &samples))] {
            println!("  {when}  mean {}, max {}", percent(errors.mean), percent(errors.max));
        }
        for Source { name, samples, .. } in &held_out {
            let errors = errors(&device, samples);
            let [mean, max] = [errors.mean, errors.max].map(percent);
            println!("held out {}: {} measurements, mean {mean}, max {max}", terminal(name), samples.len());
        }
        println!("written {}", self.out.display());
        Ok(Verdict::Holds)
    }
}

const CAUSES: &str =
    "Check that times are in milliseconds, and --model, --weights, --tensor-parallel-size and the device's datasheet";

/// Looks at the timed part alone, because a wrong unit in a small part hardly shows in the error of a step.
fn check_scale(source: &Source, start: &Device) -> Result<()> {
    let (name, kind, ratio) = (&source.name, source.kind.as_str(), median(&source.log_ratios(start)).exp());
    let (factor, way) = if ratio < 1.0 { (ratio.recip(), "shorter") } else { (ratio, "longer") };
    let is_plausible = ratio * SPEEDUP_MAX >= 1.0 && (ratio <= SLOWDOWN_MAX || !source.is_table);
    ensure!(is_plausible, "{name}: read as {kind}, its times are {factor:.0} times {way} than the starting device's. {CAUSES}");
    Ok(())
}

/// Names the worst source, since it bends the fit away from the others too.
fn check_errors(sources: &[Source], fitted: &Device) -> Result<()> {
    let each = sources.iter().map(|source| (errors(fitted, &source.samples).mean, source));
    let (error, Source { name, kind, .. }) = each.max_by(|a, b| a.0.total_cmp(&b.0)).context("no source")?;
    let (kind, [off, allowed]) = (kind.as_str(), [error, ERROR_MAX].map(percent));
    ensure!(
        error <= ERROR_MAX,
        "{name}: read as {kind}, the best fit is off by {off} on average; the limit is {allowed}. {CAUSES}"
    );
    Ok(())
}
