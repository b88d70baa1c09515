//! `millctl cache record`: writes the cluster's traffic as a Mooncake trace.

use std::collections::{BTreeSet, HashMap};
use std::io::{BufWriter, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use millrace_admin::Request;
use millrace_admin::trace::{BlockRun, TracePoll, TraceRow, TraceRows};
use millrace_api::response_store::parse_time;
use millrace_net::shutdown::Shutdown;
use millrace_telemetry::tell;
use serde::Serialize;
use serde_json::json;

use crate::context::Which;
use crate::exit::Exit;
use crate::output::{Line, Shape, seconds};
use crate::prompt::OfModel;
use crate::table::Page;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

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
    /// By the gateways' key.
    sessions: HashMap<u64, Session>,
}

/// A line of the file.
#[derive(Serialize)]
struct FileRow {
    /// Since the recording began.
    timestamp: u64,
    input_length: u32,
    output_length: u32,
    hash_ids: Vec<u64>,
    cached_tokens: u32,
    fine_blocks: Vec<BlockRun>,
    duration_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<usize>,
    /// The pause since the session's last response.
    #[serde(skip_serializing_if = "Option::is_none")]
    delay_ms: Option<u64>,
}

struct Session {
    number: usize,
    /// When its last response ended, in Unix time.
    end_ms: u64,
}

pub(super) fn duration(text: &str) -> Result<Duration, String> {
    if text.parse::<f64>().is_ok() {
        return seconds(text).map(Duration::from_secs_f64);
    }
    parse_time(text).map_err(|_| "expected seconds, or a time in whole seconds such as 90m or 1h".into())
}

pub(super) async fn run(args: Record) -> Result<()> {
    let written = Line::with(&args.which, async |line| record(&args, line).await).await?;
    let Written { requests, dropped, missing, .. } = written;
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
    crate::init::shut_down_at_signals(&shutdown)?;
    let poll = TracePoll {
        recorder: rand::random::<u32>().into(),
        model: args.model.model.clone(),
        tenant: args.tenant.clone(),
        ..TracePoll::default()
    };
    let start_ms = line.ask::<TraceRows>(&Request::Trace(poll.clone())).await?.now_ms;
    let end = args.duration.map(|duration| Instant::now() + duration);
    let file = crate::private::options().write(true).create_new(true).open(&args.file).with_context(path)?;
    let (mut file, mut written) = (BufWriter::new(file), Written::default());
    tell("recording; Ctrl-C ends it");
    loop {
        let is_last =
            tokio::time::timeout(POLL_INTERVAL, shutdown.wait()).await.is_ok() || end.is_some_and(|end| Instant::now() >= end);
        let request = Request::Trace(TracePoll { last: is_last, ..poll.clone() });
        let answer = line.ask(&request).await.with_context(|| format!("{} ends after {} requests", path(), written.requests))?;
        written.add(answer, start_ms, &mut file).with_context(path)?;
        if is_last {
            return Ok(written);
        }
    }
}

impl Written {
    fn add(&mut self, mut answer: TraceRows, start_ms: u64, file: &mut impl Write) -> std::io::Result<()> {
        answer.rows.sort_by_key(|row| row.timestamp);
        for row in answer.rows {
            let (session, delay_ms) = self.add_turn(&row).unzip();
            let TraceRow { input_length, output_length, hash_ids, cached_tokens, fine_blocks, duration_ms, .. } = row;
            let timestamp = row.timestamp.saturating_sub(start_ms);
            let line = FileRow {
                timestamp,
                input_length,
                output_length,
                hash_ids,
                cached_tokens,
                fine_blocks,
                duration_ms,
                session,
                delay_ms,
            };
            writeln!(file, "{}", serde_json::to_string(&line)?)?;
            self.requests += 1;
        }
        self.dropped += answer.dropped;
        self.missing.extend(answer.missing);
        file.flush()
    }

    /// For a request with a session id: its session's number, and the pause before it.
    fn add_turn(&mut self, row: &TraceRow) -> Option<(usize, u64)> {
        let number = self.sessions.len();
        let session = self.sessions.entry(row.session?).or_insert(Session { number, end_ms: row.timestamp });
        let delay_ms = row.timestamp.saturating_sub(session.end_ms);
        session.end_ms = session.end_ms.max(row.timestamp + row.duration_ms);
        Some((session.number, delay_ms))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value};

    use super::*;

    #[test]
    fn turns_from_several_gateways_get_their_session_and_pause() {
        let row = |at_ms: u64, session: Option<u64>| json!({"timestamp": at_ms, "duration_ms": 30, "session": session});
        let mut written = Written::default();
        let mut file = Vec::new();
        for rows in [[row(1100, Some(u64::MAX)), row(1000, Some(u64::MAX))], [row(1200, None), row(1300, Some(7))]] {
            written.add(from_value(json!({"rows": rows})).unwrap(), 1000, &mut file).unwrap();
        }
        let lines = serde_json::Deserializer::from_slice(&file).into_iter::<Value>().map(Result::unwrap);
        let turns: Value = lines.map(|line| json!([line["session"], line["delay_ms"]])).collect();
        assert_eq!(turns, json!([[0, 0], [0, 70], [null, null], [1, 0]]));
    }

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
