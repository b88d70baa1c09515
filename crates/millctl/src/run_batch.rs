//! `millctl run-batch`: answers a file in OpenAI's batch format, as a client of the ordinary API at the flex tier.
//!
//! The output file is the only state, so a job can be killed at any time and run again.

mod input;
mod output;
mod send;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use millrace_api::batch::{Pool, Request, Row};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::time::{Instant, Interval, interval_at};

use self::input::Input;
use self::output::Output;
use crate::api_client::{ApiArgs, Server};
use crate::exit::Exit;

/// The bytes of open requests at which no further one is sent.
const OPEN_BYTES_MAX: usize = 128 << 20;
/// The bytes of requests that are read ahead and put in order together.
const SORTED_BYTES_MAX: usize = 256 << 20;
/// The files that the process needs beside its connections.
const OTHER_FILES: u64 = 64;
/// A flex request waits for all other work, and a gateway ends it within a day.
const READ_TIMEOUT: Duration = Duration::from_secs(25 * 3600);
/// The time between two lines of progress where standard error is no terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  millctl run-batch -i requests.jsonl -o results.jsonl")]
pub struct RunBatchArgs {
    /// The requests: a JSON object on each line, with custom_id, method, url and body
    #[arg(short, long, value_name = "FILE")]
    input_file: PathBuf,
    /// The results, in the order in which they end. Its responses are kept, and its errors are tried again
    #[arg(short, long, value_name = "FILE")]
    output_file: PathBuf,
    /// Requests that are open at a time
    #[arg(long, default_value_t = 1024, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    max_concurrency: u16,
    #[command(flatten)]
    api: ApiArgs,
}

struct Job {
    output: Output,
    open: Pool<Result<Row>>,
    failed: u64,
    /// Those of the failed lines whose `model` the server lacks.
    unknown_models: u64,
    bar: ProgressBar,
    reports: Interval,
}

pub async fn run(args: &RunBatchArgs) -> Result<()> {
    let total = input::count(&args.input_file)?;
    let mut input = Input::open(&args.input_file, args.api.model_name.clone())?;
    let server = Arc::new(Server::with_timeout(&args.api, READ_TIMEOUT)?);
    // A wrong address or key fails here, before the output changes.
    let models = server.models().await?;

    let open = Pool::new(connections_max(args.max_concurrency), OPEN_BYTES_MAX);
    let mut job = Job::new(Output::open(&args.output_file, &args.input_file)?, open, total)?;
    // The next line of a pipe may take long to come.
    let sorted_bytes_max = if total.is_some() { SORTED_BYTES_MAX } else { 1 };
    while let Some(requests) = job.read_ahead(&mut input, sorted_bytes_max)? {
        for request in requests {
            let server = server.clone();
            job.open.start(request.body.len(), async move { send::answer(&server, &request).await });
            while job.open.is_full() {
                job.wait().await?;
            }
        }
    }
    while !job.open.is_empty() {
        job.wait().await?;
    }

    job.output.sync()?;
    job.bar.finish_and_clear();
    job.report();
    if job.failed > 0 {
        let cure = match job.unknown_models {
            0 => "the same command tries them again".to_owned(),
            lines => format!(
                "{lines} name a model that this server lacks, and `--model {}` replaces it in every line",
                served_name(&models)
            ),
        };
        let hint = format!("their rows in {} have an `error`; {cure}", args.output_file.display());
        return Err(Exit::Failed.hinted(format!("{} of {} lines failed", job.failed, job.bar.position()), hint));
    }
    Ok(())
}

/// The first entry of `/v1/models`, as a word of a command line.
fn served_name(models: &[serde_json::Value]) -> String {
    let name = models.first().and_then(|model| model["id"].as_str()).unwrap_or("NAME");
    millrace_files::escape::shell(name)
}

impl Job {
    fn new(output: Output, open: Pool<Result<Row>>, total: Option<u64>) -> Result<Self> {
        let style = ProgressStyle::with_template("{wide_bar} {pos}/{len} done, {eta} left {msg}")?;
        let bar = total.map_or_else(ProgressBar::no_length, ProgressBar::new).with_style(style);
        bar.tick();
        let reports = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        Ok(Self { output, open, failed: 0, unknown_models: 0, bar, reports })
    }

    /// The next requests that need an answer, with those of a common prefix together. `None` at the end.
    fn read_ahead(&mut self, input: &mut Input, bytes_max: usize) -> Result<Option<Vec<Request>>> {
        let (mut requests, mut bytes) = (Vec::new(), 0);
        while bytes < bytes_max {
            match input.next()? {
                None => break,
                Some(Err(row)) => self.write(&row)?,
                Some(Ok(request)) if self.output.has_answer(&request)? => self.skip(),
                Some(Ok(request)) => {
                    bytes += request.body.len() + size_of::<Request>();
                    requests.push(request);
                }
            }
        }
        requests.sort_by(|a, b| a.prefix.cmp(&b.prefix));
        Ok(Some(requests).filter(|requests| !requests.is_empty()))
    }

    /// Waits until a request has ended, or progress is due.
    async fn wait(&mut self) -> Result<()> {
        tokio::select! {
            Some(row) = self.open.next() => self.write(&row?)?,
            _ = self.reports.tick(), if self.bar.is_hidden() => self.report(),
        }
        Ok(())
    }

    fn write(&mut self, row: &Row) -> Result<()> {
        self.output.append(row)?;
        self.bar.inc(1);
        if let Some(error) = &row.error {
            if self.failed == 0 {
                self.bar.suspend(|| eprintln!("first failure: {}", millrace_files::escape::terminal(&error.message)));
            }
            self.failed += 1;
            self.unknown_models += u64::from(error.code == "model_not_found");
            self.bar.set_message(format!("({} failed)", self.failed));
        }
        Ok(())
    }

    /// Counts a request that an earlier run has answered.
    fn skip(&self) {
        self.bar.inc(1);
        self.bar.reset_eta();
    }

    fn report(&self) {
        let total = self.bar.length().map_or(String::new(), |total| format!(" of {total}"));
        eprintln!("{}{total} done, {} failed", self.bar.position(), self.failed);
    }
}

/// Raises the limit on open files, and returns how many of the `wanted` connections it allows.
fn connections_max(wanted: u16) -> usize {
    let files = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let allowed = files.saturating_sub(OTHER_FILES).clamp(1, wanted.into());
    if allowed < wanted.into() {
        eprintln!("warning: the limit of {files} open files allows only {allowed} requests at a time");
    }
    allowed as usize
}
