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
/// The answer of a tenant that gets none at all, and the lines that may wait for a better estimate.
const ANSWER_DEFAULT: Answer = Answer::Tokens(256);
const UNANSWERED_MAX: usize = 10_000;
/// A limit that is so many times that of the last answer was not meant to be reached.
const LIMIT_RATIO_MAX: u32 = 32;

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
    model: String,
    of_other_models: u64,
    /// The requests without a whole answer, whose output length is estimated.
    estimated: u64,
    /// By the gateways' key.
    sessions: HashMap<u64, Session>,
    /// Each tenant's last whole answer.
    answers: HashMap<String, Answer>,
    /// The lines that wait for their tenant's first answer, each with its `max_tokens`.
    unanswered: Vec<(FileRow, u32)>,
}

/// What stands in for the answer of a request that got none. Answers keep coming, so the estimates vary as they do.
#[derive(Clone, Copy)]
enum Answer {
    Tokens(u32),
    /// It ran up to its limit, as those of load tests do. Another request's limit may be far higher, so it has its length too.
    UpToLimit(u32),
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
    /// The tenant.
    cls: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    output_estimated: bool,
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
    let Written { requests, dropped, missing, model, of_other_models, estimated, .. } = written;
    let mut page = Page::new().line(format_args!("{}: {requests} recorded, {dropped} dropped", args.file.display()));
    if estimated > 0 {
        page = page.line(format_args!("{estimated} were refused or had not ended, so their output lengths are estimated"));
    }
    if of_other_models > 0 && args.model.model.is_none() {
        page =
            page.line(format_args!("the trace is of {model}; {of_other_models} requests for other models need their own --model"));
    }
    for name in &missing {
        page = page.line(format_args!("requests of {name} may be missing: it did not always answer"));
    }
    let answer = json!({
        "file": args.file, "model": model, "requests": requests, "estimated": estimated, "dropped": dropped, "missing": missing,
    });
    args.shape.print(&answer, &page)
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
        let added = match line.ask(&request).await {
            Ok(answer) => written.add(answer, start_ms, &mut file).with_context(path),
            Err(error) => Err(error.context(format!("{} ends after {} requests", path(), written.requests))),
        };
        if is_last || added.is_err() {
            written.write_estimates(Some(ANSWER_DEFAULT), &mut file).with_context(path)?;
            return added.map(|()| written);
        }
    }
}

impl Written {
    fn add(&mut self, mut answer: TraceRows, start_ms: u64, file: &mut impl Write) -> std::io::Result<()> {
        answer.rows.sort_by_key(|row| row.timestamp);
        for row in answer.rows {
            let (session, delay_ms) = self.add_turn(&row).unzip();
            if let Some(tokens) = row.output_length {
                let answer = if tokens >= row.max_tokens { Answer::UpToLimit(tokens) } else { Answer::Tokens(tokens) };
                self.answers.insert(row.tenant.clone(), answer);
            }
            // Its first try is in the trace. A cluster that is large enough would not have seen this one.
            if row.is_retry {
                continue;
            }

            let TraceRow { input_length, hash_ids, cached_tokens, fine_blocks, duration_ms, .. } = row;
            let line = FileRow {
                timestamp: row.timestamp.saturating_sub(start_ms),
                input_length,
                output_length: row.output_length.unwrap_or(0),
                hash_ids,
                cached_tokens,
                fine_blocks,
                duration_ms,
                cls: row.tenant,
                output_estimated: row.output_length.is_none(),
                session,
                delay_ms,
            };
            self.requests += 1;
            if line.output_estimated {
                self.unanswered.push((line, row.max_tokens));
            } else {
                writeln!(file, "{}", serde_json::to_string(&line)?)?;
            }
        }

        self.dropped += answer.dropped;
        self.missing.extend(answer.missing);
        self.model = answer.model;
        self.of_other_models += answer.of_other_models;
        self.write_estimates((self.unanswered.len() > UNANSWERED_MAX).then_some(ANSWER_DEFAULT), file)
    }

    /// Writes the lines without an answer whose tenant has had one, or with a `fallback`, all of them.
    fn write_estimates(&mut self, fallback: Option<Answer>, file: &mut impl Write) -> std::io::Result<()> {
        for (mut line, max_tokens) in std::mem::take(&mut self.unanswered) {
            line.output_length = match self.answers.get(&line.cls).copied().or(fallback) {
                Some(Answer::Tokens(tokens)) => tokens.min(max_tokens),
                Some(Answer::UpToLimit(tokens)) if max_tokens / LIMIT_RATIO_MAX > tokens => tokens,
                Some(Answer::UpToLimit(_)) => max_tokens,
                None => {
                    self.unanswered.push((line, max_tokens));
                    continue;
                }
            };
            self.estimated += 1;
            writeln!(file, "{}", serde_json::to_string(&line)?)?;
        }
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
        let row = |at_ms: u64, session: Option<u64>| json!({"timestamp": at_ms, "duration_ms": 30, "session": session, "output_length": 1});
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
    fn a_refused_request_gets_the_answer_of_its_own_tenant_and_a_retry_no_line() {
        let row = |tenant: &str, output: Option<u32>, max_tokens: u32| json!({"tenant": tenant, "output_length": output, "max_tokens": max_tokens});
        let retry = json!({"tenant": "chat", "output_length": 40, "max_tokens": 9000, "is_retry": true});
        let polls = [
            vec![row("chat", None, 9000), row("load", None, 70), row("never", None, 9000)],
            vec![retry, row("load", Some(50), 50), row("load", None, 32_000)],
        ];

        let (mut written, mut file) = (Written::default(), Vec::new());
        for rows in polls {
            written.add(from_value(json!({"rows": rows})).unwrap(), 0, &mut file).unwrap();
        }
        written.write_estimates(Some(ANSWER_DEFAULT), &mut file).unwrap();
        let lines = serde_json::Deserializer::from_slice(&file).into_iter::<Value>().map(Result::unwrap);
        let outputs: Value = lines.map(|line| json!([line["cls"], line["output_length"]])).collect();
        assert_eq!(outputs, json!([["load", 50], ["chat", 40], ["load", 70], ["load", 50], ["never", 256]]));
        assert_eq!((written.requests, written.estimated), (5, 4));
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
