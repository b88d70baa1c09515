//! Traces in Mooncake's form: each request is a time, two lengths and the ids of its blocks, where an id names the block and all before
//! it. Every id becomes `block_tokens` tokens, so a trace of 512-token blocks fits a small model with its sharing exactly as it was.

mod published;

use std::collections::{HashMap, VecDeque};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use millrace_files::json::{self, Lenient};
use millrace_files::warn;
use serde::Deserialize;
use serde_json::{Map, Value};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::describe::factor;
use super::lengths::CACHED_INPUT;
use super::plan::{Class, Plan, Planned, Role, Slo};
use super::time_unit;
use super::workload::{Common, Maker, file_name};

/// The default of `--trace-block`.
const MOONCAKE_BLOCK: u32 = 512;

/// Which trace, and how it is made smaller.
#[derive(Args, Clone, Debug)]
pub struct TraceArgs {
    /// JSON lines with timestamp (ms), input_length, output_length, hash_ids; a usage log; or agent sessions, in a file or a folder
    pub file: PathBuf,
    /// Tokens that an id stands for in the trace
    #[arg(long, default_value_t = MOONCAKE_BLOCK)]
    pub trace_block: u32,
    /// Factor for output lengths; by default that of the prompts, --block-tokens / --trace-block
    #[arg(long)]
    pub output_scale: Option<f64>,
    /// Turns of a session wait for the previous response and its recorded delay, instead of their recorded time
    #[arg(long)]
    pub by_session: bool,
    /// What holds for every workload
    #[command(flatten)]
    pub common: Common,
}

/// A line of a trace.
#[derive(Clone, Debug, Deserialize)]
#[serde(try_from = "RawRow")]
pub struct TraceRow {
    /// Milliseconds from the start.
    pub timestamp: f64,
    /// Tokens of the prompt.
    pub input_length: u64,
    /// Tokens of the answer.
    pub output_length: u64,
    /// Its blocks.
    pub hash_ids: Vec<u64>,
    /// Its session.
    pub session: Option<u32>,
    /// Milliseconds since the answer before.
    pub delay_ms: f64,
    /// Its kind.
    pub cls: Option<String>,
}

/// A [`TraceRow`] as files spell it.
#[derive(Deserialize)]
#[serde(expecting = "an object with timestamp, input_length, output_length and hash_ids")]
struct RawRow {
    timestamp: Option<Time>,
    input_length: Option<Lenient<u64>>,
    output_length: Option<Lenient<u64>>,
    #[serde(default)]
    hash_ids: Vec<Lenient<u64>>,
    session: Option<Value>,
    delay_ms: Option<Lenient<f64>>,
    cls: Option<String>,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

/// A number, or a date and time of day as Unix milliseconds.
#[derive(Deserialize)]
#[serde(try_from = "Value")]
struct Time(f64);

impl TryFrom<Value> for Time {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        let text = value.as_str().unwrap_or_default().trim().replacen(' ', "T", 1);
        let date = [text.clone(), text + "Z"].into_iter().find_map(|text| OffsetDateTime::parse(&text, &Rfc3339).ok());
        let number = Lenient::<f64>::deserialize(&value).ok().map(|number| number.0);
        let time = number.or(date.map(|date| date.unix_timestamp_nanos() as f64 / 1e6));
        time.map(Self).ok_or_else(|| format!("{value} is not a number, nor a time such as 2024-01-31T18:15:46Z"))
    }
}

impl RawRow {
    /// Its time, and the seconds of the unit if the row tells it.
    fn time(&self) -> Result<(f64, Option<f64>)> {
        if let Some(Time(time)) = self.timestamp {
            // Qwen-Bailian's traces count seconds.
            return Ok((time, self.rest.contains_key("parent_chat_id").then_some(1.0)));
        }
        let mut names =
            time_unit::NAMED.map(|(name, unit)| (name, Some(unit))).into_iter().chain([("created", None), ("created_at", None)]);
        let (value, unit) =
            names.find_map(|(name, unit)| Some((self.rest.get(name)?, unit))).context("missing field `timestamp`")?;
        Ok((Time::try_from(value.clone()).map_err(anyhow::Error::msg)?.0, unit))
    }

    /// A count of an API's `usage`, in the row itself or in a response that it logs.
    fn usage(&self, name: &str) -> Result<Option<u64>> {
        let nested = |response: &str| self.rest.get(response)?.get("usage")?.get(name);
        let own = self.rest.get(name).or_else(|| self.rest.get("usage")?.get(name));
        let value = own.or_else(|| nested("response")).or_else(|| nested("message")).filter(|value| !value.is_null());
        value.map(|value| Ok(Lenient::deserialize(value).with_context(|| name.to_owned())?.0)).transpose()
    }

    fn input_length(&self) -> Result<u64> {
        if let Some(Lenient(tokens)) = self.input_length {
            return Ok(tokens);
        }
        if let Some(tokens) = self.usage("prompt_tokens")? {
            return Ok(tokens);
        }
        let uncached = self.usage("input_tokens")?.context("missing field `input_length`, `prompt_tokens` or `input_tokens`")?;
        CACHED_INPUT.iter().try_fold(uncached, |sum, name| Ok(sum.saturating_add(self.usage(name)?.unwrap_or(0))))
    }

    fn output_length(&self) -> Result<u64> {
        if let Some(Lenient(tokens)) = self.output_length {
            return Ok(tokens);
        }
        let tokens = self.usage("completion_tokens")?.or(self.usage("output_tokens")?);
        tokens.context("missing field `output_length`, `completion_tokens` or `output_tokens`")
    }
}

impl TryFrom<RawRow> for TraceRow {
    type Error = anyhow::Error;

    fn try_from(raw: RawRow) -> Result<Self> {
        let (time, unit) = raw.time()?;
        let timestamp = unit.map_or(time, |unit| time * (unit * 1e3));
        ensure!(timestamp.abs() < 1e19, "{}", out_of_range(timestamp));
        Ok(Self {
            timestamp,
            input_length: raw.input_length()?,
            output_length: raw.output_length()?,
            hash_ids: raw.hash_ids.into_iter().map(|id| id.0).collect(),
            session: raw.session.as_ref().map(session_number).transpose()?,
            delay_ms: raw.delay_ms.map_or(0.0, |delay| delay.0),
            cls: raw.cls,
        })
    }
}

fn out_of_range(timestamp: f64) -> String {
    format!("timestamp {timestamp:e} is out of range; the unit is milliseconds")
}

/// A session's own number, or a hash of its name.
fn session_number(session: &Value) -> Result<u32> {
    if let Ok(Lenient(number)) = Lenient::deserialize(session) {
        return Ok(number);
    }
    ensure!(session.is_string() || session.is_number(), "session {session:.40} is neither a number nor a string");
    Ok(u32::from_le_bytes(*blake3::hash(session_name(session).as_bytes()).as_bytes().first_chunk().expect("32 bytes")))
}

fn session_name(session: &Value) -> String {
    Lenient::<u32>::deserialize(session).map_or_else(|_| session.to_string(), |number| number.0.to_string())
}

/// Reads a trace, at most `rows_max` rows of it.
///
/// # Errors
/// Names the line that is wrong.
pub fn read(path: &Path, rows_max: usize) -> Result<Vec<TraceRow>> {
    Ok(Recorded::read(path, rows_max)?.rows.into_iter().map(|(_, row)| row).collect())
}

/// The rows of a trace with their line numbers, and the tokens of its blocks if it states them.
#[derive(Default)]
struct Recorded {
    rows: Vec<(usize, TraceRow)>,
    block: Option<u32>,
}

impl Recorded {
    /// Times are milliseconds afterwards.
    fn read(path: &Path, rows_max: usize) -> Result<Self> {
        if let Some(files) = published::files(path)? {
            return published::read(&files, rows_max);
        }
        let mut rows = read_numbered(path, rows_max)?;
        let ms = time_unit::seconds(path, rows.iter().map(|(_, row)| row.timestamp), 1e-3) * 1e3;
        for (line, row) in &mut rows {
            row.timestamp *= ms;
            ensure!(
                row.timestamp.abs() * 1e6 < i64::MAX as f64,
                "{}: line {line}: {}",
                path.display(),
                out_of_range(row.timestamp)
            );
        }
        Ok(Self { rows, block: None })
    }
}

fn read_numbered(path: &Path, rows_max: usize) -> Result<Vec<(usize, TraceRow)>, millrace_files::Error> {
    #[derive(Deserialize)]
    struct Named {
        session: Option<Value>,
    }
    let (mut rows, mut names) = (Vec::new(), HashMap::new());
    for line in json::lines(path)?.take(rows_max) {
        let line = line?;
        let mut row: TraceRow = json::record(path, &line)?;
        if let Some(number) = &mut row.session {
            // Two names may have one hash.
            let name = json::record::<Named>(path, &line)?.session.as_ref().map(session_name);
            while *names.entry(*number).or_insert_with(|| name.clone()) != name {
                *number = number.wrapping_add(1);
            }
        }
        rows.push((line.number, row));
    }
    Ok(rows)
}

/// Tokens of a row's prompt at `block_tokens` for each id: every block whole but the last, which keeps its share.
#[must_use]
pub fn scaled_tokens(row: &TraceRow, trace_block: u32, block_tokens: u32) -> u64 {
    row.input_length.saturating_mul(block_tokens.into()).div_ceil(u64::from(trace_block)).max(1)
}

/// Makes the plan of a trace.
///
/// # Errors
/// A row whose ids do not fit its length; what [`read`] finds.
pub fn plan(args: &TraceArgs) -> Result<Plan> {
    plan_with(args.clone(), false)
}

/// With `keeps_lengths`, each id becomes as many tokens as it stands for.
#[doc(hidden)]
pub fn plan_with(mut args: TraceArgs, keeps_lengths: bool) -> Result<Plan> {
    ensure!(args.trace_block > 0, "--trace-block must be above 0");
    let Recorded { rows, block } = Recorded::read(&args.file, args.common.requests.unwrap_or(usize::MAX))?;
    if let Some(block) = block {
        let given = std::mem::replace(&mut args.trace_block, block);
        ensure!([block, MOONCAKE_BLOCK].contains(&given), "--trace-block {given}: the sessions state a block_size of {block}");
        if args.common.arrivals.is_none() && rows.iter().any(|(_, row)| row.session != Some(0)) {
            warn(&args.file, "the sessions have no start times, so all begin at once; choose a rate or a closed loop");
        }
    }
    if keeps_lengths {
        args.common.block_tokens = args.trace_block;
    }
    plan_of(&args, rows)
}

fn plan_of(args: &TraceArgs, mut rows: Vec<(usize, TraceRow)>) -> Result<Plan> {
    let common = &args.common;
    ensure!(!rows.is_empty(), "{}: no rows", args.file.display());
    rows.sort_by(|(_, a), (_, b)| a.timestamp.total_cmp(&b.timestamp));
    let (lines, rows): (Vec<usize>, Vec<TraceRow>) = rows.into_iter().unzip();
    if args.by_session && rows.iter().all(|row| row.session.is_none()) {
        warn(&args.file, "--by-session has no effect: no row has a field named `session`");
    }
    let has_ids = rows.iter().any(|row| !row.hash_ids.is_empty());
    if !has_ids {
        warn(&args.file, "no row has hash_ids, so the prompts share nothing");
    }
    let origin_ms = rows[0].timestamp.min(0.0);
    let what = format!("trace {}, {} tokens for each block of {}", file_name(&args.file), common.block_tokens, args.trace_block);
    let mut maker = Maker::new(common, what)?;
    let classes = classes(&mut maker.header.classes, common, &rows);
    let output_scale = args.output_scale.unwrap_or(f64::from(common.block_tokens) / f64::from(args.trace_block));
    warn_of_scaling(args, output_scale);
    let mut requests: Vec<(usize, Planned)> = Vec::with_capacity(rows.len());
    // Of each session: its arrival, its last turn, and how long after the arrival that is due.
    let mut sessions: HashMap<u32, (usize, u32, u64)> = HashMap::new();
    let mut first_times = Vec::new();
    for (at, row) in rows.iter().enumerate() {
        let unshared = |maker: &mut Maker| {
            let tokens = scaled_tokens(row, args.trace_block, common.block_tokens).min(common.prompt_max.into());
            Ok(vec![maker.piece(0, at as u64, tokens as u32, Role::User)])
        };
        let prompt = if has_ids { prompt(&mut maker, args, row) } else { unshared(&mut maker) };
        let prompt =
            prompt.with_context(|| format!("{}: line {} (row {} by time), hash_ids", args.file.display(), lines[at], at + 1))?;
        let out = ((row.output_length as f64 * output_scale).round() as u32).clamp(1, common.output_max.max(1));
        let class = row.cls.as_ref().and_then(|cls| classes.get(cls)).copied().unwrap_or(0);
        let mut planned = Planned { i: 0, due_ns: 0, prompt, out, class, session: None, turn: 0, after_ms: 0 };
        let mut arrival = first_times.len();
        if let (true, Some(session)) = (args.by_session, row.session) {
            planned.session = Some(session);
            if let Some((first, turn, due_ns)) = sessions.get_mut(&session) {
                *turn += 1;
                planned.after_ms = (row.delay_ms / common.speed) as u32;
                *due_ns = due_ns.saturating_add(u64::from(planned.after_ms) * 1_000_000);
                (arrival, planned.turn, planned.due_ns) = (*first, *turn, *due_ns);
            } else {
                sessions.insert(session, (arrival, 0, 0));
            }
        }
        if arrival == first_times.len() {
            first_times.push(((row.timestamp - origin_ms) * 1e6) as u64);
        }
        requests.push((arrival, planned));
    }
    let firsts = first_times.len();
    let arrivals = maker.arrivals(Some(first_times))?;
    maker.finish(&arrivals, firsts, requests)
}

fn warn_of_scaling(args: &TraceArgs, output_scale: f64) {
    let (sent, recorded) = (args.common.block_tokens, args.trace_block);
    if sent != recorded {
        let (prompts, outputs) = (factor(f64::from(sent) / f64::from(recorded)), factor(output_scale));
        let scaled = format!("prompt lengths are scaled by {prompts} and output lengths by {outputs}");
        warn(&args.file, format!("{scaled}; pass --block-tokens {recorded} to keep the recorded lengths"));
    }
}

/// The classes of the rows, by name; those that the command line does not name have no objective of their own.
fn classes(known: &mut Vec<Class>, common: &Common, rows: &[TraceRow]) -> HashMap<String, u16> {
    if rows.iter().any(|row| row.cls.is_some()) && common.classes.is_empty() {
        known.clear();
    }
    for name in rows.iter().filter_map(|row| row.cls.as_ref()) {
        if !known.iter().any(|class| class.name == *name) {
            known.push(Class { name: name.clone(), slo: Slo::default() });
        }
    }
    known.iter().zip(0..).map(|(class, at)| (class.name.clone(), at)).collect()
}

fn prompt(maker: &mut Maker, args: &TraceArgs, row: &TraceRow) -> Result<Vec<super::plan::Piece>> {
    let (block, blocks) = (args.common.block_tokens, row.hash_ids.len() as u64);
    let recorded = row.input_length.div_ceil(u64::from(args.trace_block));
    let hint = "--trace-block gives the tokens of a block";
    ensure!(recorded == blocks, "{} tokens are {recorded} blocks of {}, not {blocks}; {hint}", row.input_length, args.trace_block);
    let mut left = scaled_tokens(row, args.trace_block, block).min(u64::from(args.common.prompt_max));
    let (mut pieces, mut before) = (Vec::with_capacity(row.hash_ids.len()), 0);
    for id in &row.hash_ids {
        let tokens = left.min(u64::from(block)) as u32;
        if tokens == 0 {
            break;
        }
        let piece = maker.piece(before, *id, tokens, Role::User);
        (left, before) = (left - u64::from(tokens), piece.key);
        pieces.push(piece);
    }
    Ok(pieces)
}

/// Compares a plan with the trace that it was made from, row by row: as many tokens, and one key for each id all over the file. Together
/// with [`super::verify::verify`] this proves that the plan shares exactly what the trace shared.
///
/// # Errors
/// The first row that differs.
pub fn agrees(plan: &Plan, rows: &[TraceRow], trace_block: u32) -> Result<()> {
    ensure!(plan.requests.len() == rows.len(), "{} requests, {} rows", plan.requests.len(), rows.len());
    let by_session = plan.requests.iter().any(|request| request.session.is_some());
    let mut rows: Vec<&TraceRow> = rows.iter().collect();
    rows.sort_by(|a, b| a.timestamp.total_cmp(&b.timestamp));
    // Turns that wait for answers are planned for other times than recorded: only within a session is the order the trace's.
    let mut sessions: HashMap<Option<u32>, VecDeque<&TraceRow>> = HashMap::new();
    for row in rows {
        sessions.entry(row.session.filter(|_| by_session)).or_default().push_back(row);
    }
    let (mut by_id, mut by_key) = (HashMap::new(), HashMap::new());
    for request in &plan.requests {
        let i = request.i;
        let row = sessions.get_mut(&request.session).and_then(VecDeque::pop_front);
        let row = row.with_context(|| format!("request {i}: its session has fewer rows"))?;
        let tokens = scaled_tokens(row, trace_block, plan.header.block_tokens);
        ensure!(request.prompt_tokens() == tokens, "request {i}: {} tokens, the trace says {tokens}", request.prompt_tokens());
        ensure!(request.prompt.len() == row.hash_ids.len().max(1), "request {i}: another number of blocks");
        for (piece, id) in request.prompt.iter().zip(&row.hash_ids) {
            let (key, name) = (*by_id.entry(*id).or_insert(piece.key), *by_key.entry(piece.key).or_insert(*id));
            ensure!(key == piece.key && name == *id, "request {i}: block {id} has two keys, or a key two blocks");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::verify::verify;
    use super::super::workload::Workload;
    use super::*;

    const ROWS: &str = r#"{"timestamp": 0, "input_length": 1500, "output_length": 320, "hash_ids": [0, 1, 2], "cls": "chat"}
{"timestamp": 0, "input_length": 1024, "output_length": 5, "hash_ids": [0, 3], "cls": "tool", "session": 4}
{"timestamp": 3000, "input_length": 1537, "output_length": 64, "hash_ids": [0, 3, 5, 6], "cls": "tool", "session": 4, "turn": 1, "delay_ms": 250}
{"timestamp": 6000, "input_length": 1500, "output_length": 64, "hash_ids": [0, 1, 2], "cls": "chat"}
"#;

    fn made(rows: &str, options: &str) -> Result<(Plan, Vec<TraceRow>)> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("t.jsonl");
        std::fs::write(&path, rows)?;
        let workload: Workload = format!("trace {} {options}", path.display()).parse()?;
        Ok((workload.plan()?, read(&path, usize::MAX)?))
    }

    #[test]
    fn blocks_scale_and_sharing_stays() {
        let (plan, rows) = made(ROWS, "--speed 2 --class tool:1:ttft=1s").unwrap();
        let tokens: Vec<u64> = plan.requests.iter().map(Planned::prompt_tokens).collect();
        assert_eq!(tokens, [47, 32, 49, 47], "ceil(length x 16 / 512)");
        assert_eq!(plan.requests.iter().map(|r| r.out).collect::<Vec<_>>(), [10, 1, 2, 2]);
        assert_eq!(plan.requests.iter().map(|r| r.due_ns / 1_000_000).collect::<Vec<_>>(), [0, 0, 1500, 3000]);
        let class = |at: usize| &plan.header.classes[usize::from(plan.requests[at].class)];
        assert_eq!((class(0).name.as_str(), class(1).slo.ttft_ms), ("chat", Some(1000.0)));
        assert_eq!(verify(&plan).wrong, 0);
        agrees(&plan, &rows, 512).unwrap();
        let common = |a: usize, b: usize| {
            let (a, b) = (plan.prompt(&plan.requests[a], &[]), plan.prompt(&plan.requests[b], &[]));
            a.iter().zip(&b).take_while(|(a, b)| a == b).count()
        };
        assert_eq!((common(0, 1), common(1, 2), common(0, 3)), (16, 32, 47));
    }

    #[test]
    fn a_plan_of_another_trace_is_found() {
        let (plan, mut rows) = made(ROWS, "").unwrap();
        rows[2].hash_ids[1] = 9;
        assert!(agrees(&plan, &rows, 512).is_err());
        let broken = ROWS.replace("1537", "2500");
        assert!(format!("{:#}", made(&broken, "").unwrap_err()).contains("row 3"));
    }

    #[test]
    fn sessions_wait_for_their_answers_when_asked_to() {
        // The last row was recorded before the session's second turn, which is due after 250 ms.
        let (plan, rows) = made(&ROWS.replace("6000", "2000"), "--by-session").unwrap();
        agrees(&plan, &rows, 512).unwrap();
        let (plan, _) = made(ROWS, "--by-session --prompt-max 40").unwrap();
        let turns: Vec<_> = plan.requests.iter().filter(|r| r.session == Some(4)).map(|r| (r.turn, r.after_ms)).collect();
        assert_eq!(turns, [(0, 0), (1, 250)]);
        assert!(plan.requests.iter().all(|request| request.prompt_tokens() <= 40));
    }
}
