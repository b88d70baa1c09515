//! `millctl cache record`: writes the cluster's traffic as a Mooncake trace.

use std::collections::BTreeSet;
use std::io::{BufWriter, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use millrace_api::response_store::parse_time;
use millrace_net::shutdown::Shutdown;
use millrace_net::telemetry::tell;
use serde_json::{Value, json};

use crate::context::Which;
use crate::exit::Exit;
use crate::output::{Line, Shape, seconds};
use crate::prompt::OfModel;
use crate::table::{Page, list, text};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The fields of a gateway's row that go into the file unchanged. A gateway of 0.4.0 sends only the first three.
const COPIED_FIELDS: [&str; 5] = ["input_length", "output_length", "hash_ids", "cached_tokens", "fine_blocks"];

#[derive(Args, Debug)]
pub struct Record {
    /// The trace to create
    file: PathBuf,
    /// How long to record: seconds, or a time such as 30m or 1h [default: until Ctrl-C]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    duration: Option<Duration>,
    #[command(flatten)]
    model: OfModel,
    /// Only this tenant's requests
    #[arg(long)]
    tenant: Option<String>,
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    shape: Shape,
}

#[derive(Default)]
struct Written {
    requests: u64,
    dropped: u64,
    /// Gateways that missed a poll.
    missing: BTreeSet<String>,
}

pub(super) fn duration(text: &str) -> Result<Duration, String> {
    if text.parse::<f64>().is_ok() {
        return seconds(text).map(Duration::from_secs_f64);
    }
    parse_time(text).map_err(|_| "expected seconds, or a positive whole number and s, m, h or d, such as 90m".into())
}

pub(super) async fn run(args: Record) -> Result<()> {
    let written = Line::with(&args.which, async |line| record(&args, line).await).await?;
    let Written { requests, dropped, missing } = written;
    let page = Page::new().line(format_args!("{}: {requests} recorded, {dropped} dropped", args.file.display()));
    let page = missing
        .iter()
        .fold(page, |page, name| page.line(format_args!("requests of {name} may be missing: it did not always answer")));
    args.shape.print(&json!({"file": args.file, "requests": requests, "dropped": dropped, "missing": missing}), &page)
}

async fn record(args: &Record, line: &mut Line) -> Result<Written> {
    let path = || args.file.display().to_string();
    if args.file.exists() {
        return Err(Exit::Conflict.error(format!("{} exists already", path())));
    }
    let shutdown = Shutdown::new();
    shutdown.on_signals().context("signal handlers")?;
    let mut query = args.model.select(json!({"q": "trace", "recorder": rand::random::<u32>(), "tenant": args.tenant}));
    let start_ms = line.ask(&query).await?["now_ms"].as_u64().unwrap_or(0);
    let end = args.duration.map(|duration| Instant::now() + duration);
    let (mut file, mut written) = (BufWriter::new(std::fs::File::create_new(&args.file).with_context(path)?), Written::default());
    tell("recording; Ctrl-C ends it");
    loop {
        let is_last =
            tokio::time::timeout(POLL_INTERVAL, shutdown.wait()).await.is_ok() || end.is_some_and(|end| Instant::now() >= end);
        query["last"] = json!(is_last);
        let answer = line.ask(&query).await.with_context(|| format!("{} ends after {} requests", path(), written.requests))?;
        written.add(&answer, start_ms, &mut file).with_context(path)?;
        if is_last {
            return Ok(written);
        }
    }
}

impl Written {
    fn add(&mut self, answer: &Value, start_ms: u64, file: &mut impl Write) -> std::io::Result<()> {
        for row in list(&answer["rows"]) {
            let timestamp = row["timestamp"].as_u64().unwrap_or(0).saturating_sub(start_ms);
            let mut line = json!({"timestamp": timestamp});
            for name in COPIED_FIELDS {
                if let Some(value) = row.get(name) {
                    line[name] = value.clone();
                }
            }
            writeln!(file, "{line}")?;
            self.requests += 1;
        }
        self.dropped += answer["dropped"].as_u64().unwrap_or(0);
        self.missing.extend(list(&answer["missing"]).iter().map(text));
        file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_seconds_or_has_a_unit() {
        for (text, ms) in [("0.5", 500), ("3600", 3_600_000), ("90s", 90_000), ("30m", 1_800_000), ("1h", 3_600_000)] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)));
        }
        for text in ["0", "0h", "-1", "nan", "soon", ""] {
            assert!(duration(text).unwrap_err().starts_with("expected"), "{text}");
        }
    }
}
