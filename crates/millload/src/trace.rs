//! Traces in Mooncake's form: each request is a time, two lengths and the ids of its blocks, where an id names the block and all before
//! it. A plan keeps the recorded lengths. With `--block-tokens`, every id becomes that many tokens, so a trace of 512-token blocks fits a
//! small model with its sharing exactly as it was.
//!
//! `lines` and `published` read the JSON formats, and [`crate::lengths`] the tables. `sharing` cuts their prompts into blocks.

mod fields;
mod folder;
mod lines;
mod published;
mod sharing;
mod turns;

use std::collections::{HashMap, HashSet, VecDeque};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use millrace_files::{json, timestamp, warn};
use serde::Deserialize;
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use self::sharing::{Block, Scale, Source};
use super::lengths;
use super::plan::{Class, Piece, Plan, Planned, Role, Slo};
use super::usage::{CONVERSATION, Details};
use super::workload::{ArrivalKind, Common, Maker, file_name};

/// The default of `--trace-block`.
const MOONCAKE_BLOCK: u32 = 512;
/// Ends the description of a plan that has the lengths and the block size of a recording.
const AS_RECORDED: &str = "with its recorded lengths and block size";

/// Which trace, and how it is made smaller.
#[derive(Args, Clone, Debug)]
pub struct TraceArgs {
    /// JSON lines with timestamp (ms), input_length, output_length, hash_ids; a table; or usage logs or agent sessions, in a file or a folder
    pub file: PathBuf,
    /// Tokens that an id stands for in the trace
    #[arg(long, default_value_t = MOONCAKE_BLOCK)]
    pub trace_block: u32,
    /// Factor for output lengths; by default that of the prompts, which is 1 without --block-tokens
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
#[serde(try_from = "Value")]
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

/// A request with all that its file says about it.
#[derive(Debug)]
pub(crate) struct Request {
    pub line: usize,
    pub row: TraceRow,
    /// In a table with times: nanoseconds from its first row, which milliseconds in a float would round.
    pub at_ns: Option<u64>,
    pub details: Details,
    /// The size of its first fine block, if the row has `fine_blocks`.
    fine_block_size: Option<u32>,
    /// Its fine blocks at first, and later those that [`sharing::assign`] chooses.
    blocks: Vec<Block>,
    /// Its blocks are final, and have replaced its hash ids.
    has_joined_blocks: bool,
}

impl Request {
    pub(crate) fn new(line: usize, row: TraceRow) -> Self {
        Self {
            line,
            row,
            at_ns: None,
            details: Details::default(),
            fine_block_size: None,
            blocks: Vec::new(),
            has_joined_blocks: false,
        }
    }
}

/// A date and time of day in a JSON line, as Unix milliseconds.
fn date_ms(value: &Value) -> Result<f64> {
    let text = value.as_str().unwrap_or_default().trim();
    // RFC 3339 is by far the commonest form, and the fastest to parse.
    if let Ok(date) = OffsetDateTime::parse(text, &Rfc3339) {
        return Ok(date.unix_timestamp_nanos() as f64 / 1e6);
    }
    match timestamp::readings(text) {
        [Some(first), Some(second)] if first != second => {
            bail!("the order of day and month in {value} is ambiguous; write YYYY-MM-DD")
        }
        [Some(time), _] | [_, Some(time)] => Ok(time.as_nanos() as f64 / 1e6),
        [None, None] => bail!("{value} is not a number, nor a time such as 2024-01-31T18:15:46Z"),
    }
}

/// Reads a trace, at most `rows_max` rows of it.
///
/// # Errors
/// Names the line that is wrong.
pub fn read(path: &Path, rows_max: usize) -> Result<Vec<TraceRow>> {
    Ok(Recorded::read(path, rows_max)?.requests.into_iter().map(|request| request.row).collect())
}

/// The requests of a file, with their times in milliseconds.
#[derive(Default)]
struct Recorded {
    requests: Vec<Request>,
    /// The tokens of a hash id, if the file states them.
    block: Option<u32>,
    is_table: bool,
}

impl Recorded {
    fn read(path: &Path, rows_max: usize) -> Result<Self> {
        Self::read_for(path, rows_max, false)
    }

    fn read_for(path: &Path, rows_max: usize, joins_blocks: bool) -> Result<Self> {
        if let Some(files) = published::files(path)? {
            return published::read(&files, rows_max, joins_blocks);
        }
        let is_table = !path.is_dir() && is_table(path)?;
        let mut requests = if is_table { lengths::read_requests(path)? } else { lines::read(path, rows_max)? };
        requests.truncate(rows_max);
        turns::number_sessions(&mut requests);
        Ok(Self { requests, block: None, is_table })
    }

    /// The tokens of a hash id, given the value of `--trace-block`.
    fn trace_block(&self, given: u32) -> Result<u32> {
        ensure!(given > 0, "--trace-block must be above 0");
        if let Some(block) = self.block {
            ensure!([block, MOONCAKE_BLOCK].contains(&given), "--trace-block {given}: the sessions state a block_size of {block}");
            return Ok(block);
        }
        if let Source::FineBlocks(finest) = Source::of(&self.requests, false) {
            ensure!([finest, MOONCAKE_BLOCK].contains(&given), "--trace-block {given}: the trace states the sizes of its blocks");
            return Ok(MOONCAKE_BLOCK);
        }
        Ok(given)
    }

    /// Sorts the requests by time, and cuts their prompts into blocks.
    fn assign_blocks(&mut self, scale: Scale) -> Result<Source> {
        self.requests.sort_by(|a, b| a.row.timestamp.total_cmp(&b.row.timestamp));
        let source = Source::of(&self.requests, scale.is_scaled());
        sharing::assign(&mut self.requests, source, scale)?;
        Ok(source)
    }
}

/// The first line tells a table from JSON. The file's name decides where that line could be a title.
fn is_table(path: &Path) -> Result<bool> {
    let Some(first) = json::lines(path)?.next().transpose()? else { return Ok(false) };
    let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
    Ok(match first.text.trim_start().chars().next() {
        Some('{') => false,
        Some('[') => extension == "csv" || extension == "tsv",
        _ => extension != "jsonl" && extension != "json",
    })
}

/// Makes the plan of a trace, with the recorded lengths unless `--block-tokens` is given.
///
/// # Errors
/// A row whose ids do not fit its length; what [`read`] finds.
pub fn plan(args: &TraceArgs) -> Result<Plan> {
    make_plan(args.clone(), false)
}

/// A plan with the recorded lengths and sharing, in as few pieces as is easy. `plan verify --against` does not apply to it.
pub fn compact_plan(args: TraceArgs) -> Result<Plan> {
    make_plan(args, true)
}

/// With `joins_blocks`, the blocks of published sessions are joined into longer pieces.
fn make_plan(mut args: TraceArgs, joins_blocks: bool) -> Result<Plan> {
    let mut recorded = Recorded::read_for(&args.file, args.common.requests.unwrap_or(usize::MAX), joins_blocks)?;
    let file = args.file.display().to_string();
    let expected = "`input_length` and `output_length`, or the token counts of an API's `usage`";
    ensure!(!recorded.requests.is_empty(), "{file}: no rows with {expected}");
    check_times(&args, &recorded)?;
    let trace_block = recorded.trace_block(args.trace_block)?;
    let scaled_to = args.common.block_tokens.filter(|tokens| *tokens != args.trace_block);
    let scale = Scale { recorded: trace_block, sent: scaled_to.unwrap_or(trace_block) };
    let source = recorded.assign_blocks(scale).context(file)?;
    if args.by_session {
        turns::infer_pauses(&args.file, &mut recorded.requests);
    }
    sharing::warn_of_limits(&args.file, &recorded.requests, source);
    let name = file_name(&args.file);
    let what = match source.fine_block_tokens() {
        Some(tokens) if !scale.is_scaled() => {
            args.common.block_tokens = Some(tokens);
            let how = if source == Source::CachedTokens { "with sharing from its cached tokens" } else { AS_RECORDED };
            format!("trace {name}, {how}")
        }
        // This is the plan that `random --lengths` makes of the table, so it gets the same digest.
        None if scaled_to.is_none() && recorded.is_table => format!("random, lengths of {name}"),
        _ => {
            args.common.block_tokens = Some(scale.sent);
            format!("trace {name}, {} tokens for each block of {trace_block}", scale.sent)
        }
    };
    plan_of(&args, Maker::new(&args.common, what)?, &recorded.requests, scale)
}

/// The KV block size of the cluster that recorded the trace of `plan`, if `millctl cache record` wrote it.
#[must_use]
pub fn recorded_block_tokens(plan: &Plan) -> Option<u16> {
    let tokens = [16, 32, 64, 128, 256].into_iter().find(|tokens| u32::from(*tokens) == plan.header.block_tokens)?;
    plan.header.workload.ends_with(AS_RECORDED).then_some(tokens)
}

/// Refuses or warns if the plan is to use times that the file lacks.
fn check_times(args: &TraceArgs, recorded: &Recorded) -> Result<()> {
    let requests = &recorded.requests;
    if matches!(args.common.arrivals, None | Some(ArrivalKind::Trace)) && args.common.shape.is_none() {
        let has_times = !recorded.is_table || requests[0].at_ns.is_some();
        let hint = "give --rate, and to `millload plan` also --arrivals poisson";
        ensure!(has_times, "{} has no column arrived_at or timestamp; {hint}", args.file.display());
        if recorded.block.is_some() && requests.iter().any(|request| request.row.session != Some(0)) {
            warn(&args.file, "the sessions have no start times, so all begin at once; choose a rate or a closed loop");
        }
    }
    if args.by_session && requests.iter().all(|request| request.row.session.is_none()) {
        warn(&args.file, format_args!("--by-session has no effect: no row has a field named `{}`", CONVERSATION.join("`, `")));
    }
    Ok(())
}

fn plan_of(args: &TraceArgs, mut maker: Maker, recorded: &[Request], scale: Scale) -> Result<Plan> {
    let common = &args.common;
    let origin_ms = recorded[0].row.timestamp.min(0.0);
    let classes = classes(&mut maker.header.classes, common, recorded);
    let output_scale = args.output_scale.unwrap_or(f64::from(scale.sent) / f64::from(scale.recorded));
    let mut requests: Vec<(usize, Planned)> = Vec::with_capacity(recorded.len());
    // Of each session: its arrival, its last turn, and how long after the arrival that is due.
    let mut sessions: HashMap<u32, (usize, u32, u64)> = HashMap::new();
    let mut first_times = Vec::new();
    for Request { row, at_ns, blocks, .. } in recorded {
        let prompt = prompt(&mut maker, blocks, scale);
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
            first_times.push(at_ns.unwrap_or(((row.timestamp - origin_ms) * 1e6) as u64));
        }
        requests.push((arrival, planned));
    }
    let firsts = first_times.len();
    let arrivals = maker.arrivals(Some(first_times))?;
    maker.finish(&arrivals, firsts, requests)
}

/// The classes of the rows, by name; those that the command line does not name have no objective of their own.
fn classes(known: &mut Vec<Class>, common: &Common, requests: &[Request]) -> HashMap<String, u16> {
    if requests.iter().any(|request| request.row.cls.is_some()) && common.classes.is_empty() {
        known.clear();
    }
    for name in requests.iter().filter_map(|request| request.row.cls.as_ref()) {
        if !known.iter().any(|class| class.name == *name) {
            known.push(Class { name: name.clone(), slo: Slo::default() });
        }
    }
    known.iter().zip(0..).map(|(class, at)| (class.name.clone(), at)).collect()
}

/// One piece for each block, up to `--prompt-max`.
fn prompt(maker: &mut Maker, blocks: &[Block], scale: Scale) -> Vec<Piece> {
    let mut pieces: Vec<Piece> = Vec::with_capacity(blocks.len());
    let mut start = 0;
    for block in blocks {
        let end = scale.apply(block.end).min(maker.common.prompt_max.into());
        if end > start {
            let before = pieces.last().map_or(0, |piece| piece.key);
            pieces.push(maker.piece(before, block.id, (end - start) as u32, Role::User));
            start = end;
        }
    }
    pieces
}

/// Compares a plan with the trace that it was made from, row by row: as many tokens, and one key for each id all over the file. Together
/// with [`super::verify::verify`] this proves that the plan shares exactly what the trace shared.
///
/// # Errors
/// The first row that differs.
pub fn agrees(plan: &Plan, rows: &[TraceRow], trace_block: u32) -> Result<()> {
    let requests = (1..).zip(rows).map(|(line, row)| Request::new(line, row.clone())).collect();
    let mut recorded = Recorded { requests, ..Recorded::default() };
    let scale = scale_of(plan, &recorded.requests, recorded.trace_block(trace_block)?);
    recorded.assign_blocks(scale)?;
    // Rows do not carry a log's cached tokens, so without ids only their lengths can be compared.
    for request in recorded.requests.iter_mut().filter(|request| request.row.hash_ids.is_empty()) {
        request.blocks.clear();
    }
    compare(plan, &recorded.requests, scale)
}

/// Does what [`agrees`] does, with all that the file says about its blocks. The outer error is that of a file that cannot be read.
///
/// A plan does not name the release that made it, so one that reads the file as 0.4.0 did agrees too.
pub(crate) fn agrees_with_file(plan: &Plan, path: &Path, trace_block: u32) -> Result<Result<()>> {
    let mut recorded = Recorded::read(path, plan.requests.len())?;
    let scale = scale_of(plan, &recorded.requests, recorded.trace_block(trace_block)?);
    let compared = recorded.assign_blocks(scale).and_then(|source| {
        // Sharing that is inferred from cached tokens differs between releases, so only the lengths are compared.
        if source == Source::CachedTokens {
            recorded.requests.iter_mut().for_each(|request| request.blocks.clear());
        }
        compare(plan, &recorded.requests, scale)
    });
    if compared.is_ok() {
        return Ok(compared);
    }
    let rows = if recorded.is_table {
        Ok(recorded.requests.into_iter().map(|request| request.row).collect())
    } else {
        lines::read_every_line(path, plan.requests.len())
    };
    if rows.is_ok_and(|rows| shares_only_by_hash_ids(plan, &rows) && agrees(plan, &rows, trace_block).is_ok()) {
        warn(
            path,
            "the plan has a request for each row and shares only by hash_ids, as in millload 0.4.0; a new plan would differ",
        );
        return Ok(Ok(()));
    }
    Ok(compared)
}

/// Whether `plan` has one piece for each hash id, or without ids, one piece of its own for each row.
fn shares_only_by_hash_ids(plan: &Plan, rows: &[TraceRow]) -> bool {
    let keys: Vec<u64> = plan.requests.iter().flat_map(|request| &request.prompt).map(|piece| piece.key).collect();
    match rows.iter().map(|row| row.hash_ids.len()).sum::<usize>() {
        0 => keys.len() == rows.len() && keys.iter().collect::<HashSet<_>>().len() == keys.len(),
        ids => keys.len() == ids,
    }
}

/// The scale at which `plan` was made.
fn scale_of(plan: &Plan, requests: &[Request], trace_block: u32) -> Scale {
    let planned: u128 = plan.requests.iter().map(|request| u128::from(request.prompt_tokens())).sum();
    let recorded: u128 = requests.iter().map(|request| u128::from(request.row.input_length)).sum();
    Scale { recorded: trace_block, sent: if planned == recorded { trace_block } else { plan.header.block_tokens } }
}

fn compare(plan: &Plan, recorded: &[Request], scale: Scale) -> Result<()> {
    ensure!(plan.requests.len() == recorded.len(), "{} requests, {} rows", plan.requests.len(), recorded.len());
    let by_session = plan.requests.iter().any(|request| request.session.is_some());
    // Turns that wait for answers are planned for other times than recorded: only within a session is the order the trace's.
    let mut sessions: HashMap<Option<u32>, VecDeque<&Request>> = HashMap::new();
    for request in recorded {
        sessions.entry(if by_session { request.row.session } else { None }).or_default().push_back(request);
    }
    let mut by_id = HashMap::new();
    let mut by_key = HashMap::new();
    for request in &plan.requests {
        let i = request.i;
        let row = sessions.get_mut(&request.session).and_then(VecDeque::pop_front);
        let Request { row, blocks, .. } = row.with_context(|| format!("request {i}: its session has fewer rows"))?;
        let tokens = scale.apply(row.input_length);
        ensure!(request.prompt_tokens() == tokens, "request {i}: {} tokens, the trace says {tokens}", request.prompt_tokens());
        // A plan may have finer pieces than the blocks. The piece that ends a block stands for it.
        let mut pieces = request.prompt.iter().scan(0, |end, piece| {
            *end += u64::from(piece.tokens);
            Some((*end, piece.key))
        });
        for Block { id, end } in blocks {
            let piece = pieces.find(|(piece_end, _)| *piece_end == scale.apply(*end));
            let (_, key) = piece.with_context(|| format!("request {i}: no piece ends with block {id}"))?;
            let is_one_to_one = *by_id.entry(*id).or_insert(key) == key && *by_key.entry(key).or_insert(*id) == *id;
            ensure!(is_one_to_one, "request {i}: block {id} has two keys, or a key two blocks");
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
        let (plan, rows) = made(ROWS, "--block-tokens 16 --speed 2 --class tool:1:ttft=1s").unwrap();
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
    fn a_plan_keeps_the_recorded_lengths_by_default() {
        let (plan, rows) = made(ROWS, "").unwrap();
        let lengths = Vec::from_iter(plan.requests.iter().map(|request| (request.prompt_tokens(), request.out)));
        assert_eq!(lengths, [(1500, 320), (1024, 5), (1537, 64), (1500, 64)]);
        agrees(&plan, &rows, 512).unwrap();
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
