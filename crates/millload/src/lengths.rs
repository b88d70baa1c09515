//! How long prompts and answers are: a range, a log-normal spread around a median, or the rows of a recorded file.

use std::path::Path;

use anyhow::{Result, ensure};
use millrace_files::table::{self, Names, Table};

use super::rng::Draws;
use super::time_unit;
use super::trace::{Request, TraceRow};
use super::usage::{self, Details, Id, Log, Skip};

/// A distribution of token counts.
#[derive(Clone, Debug, PartialEq)]
pub enum Lengths {
    /// Evenly between two values, both included.
    Range(u32, u32),
    /// Around a median, with this standard deviation of the logarithm.
    LogNormal {
        /// Half are shorter.
        median: f64,
        /// 0 is constant, 1 is wide.
        sigma: f64,
    },
}

impl std::str::FromStr for Lengths {
    type Err = String;

    /// `128`, `64..512`, or `~300:0.8` for a median and a spread.
    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("{text:?}: expected N, N..M or ~MEDIAN:SIGMA");
        if let Some(rest) = text.strip_prefix('~') {
            let (median, sigma) = rest.split_once(':').unwrap_or((rest, "0.5"));
            let (median, sigma): (f64, f64) = (median.parse().map_err(|_| wrong())?, sigma.parse().map_err(|_| wrong())?);
            let fine = median >= 1.0 && median.is_finite() && (0.0..=5.0).contains(&sigma);
            return if fine { Ok(Self::LogNormal { median, sigma }) } else { Err(wrong()) };
        }
        let (low, high) = text.split_once("..").unwrap_or((text, text));
        let (low, high): (u32, u32) = (low.parse().map_err(|_| wrong())?, high.parse().map_err(|_| wrong())?);
        if low >= 1 && low <= high { Ok(Self::Range(low, high)) } else { Err(wrong()) }
    }
}

impl Lengths {
    /// One length, at least 1.
    pub fn draw(&self, draws: &mut Draws) -> u32 {
        match self {
            Self::Range(low, high) => low + draws.below(u64::from(high - low) + 1) as u32,
            Self::LogNormal { median, sigma } => (median * (sigma * draws.normal()).exp()).round().clamp(1.0, 1e6) as u32,
        }
    }
}

/// A row of a recorded file.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Row {
    /// Nanoseconds from the first; `None` in files of lengths only.
    pub at_ns: Option<u64>,
    /// Tokens of the prompt.
    pub prompt: u32,
    /// Tokens of the answer.
    pub answer: u32,
}

/// Column names in Azure, BurstGPT and Vidur files, and in logs of an API's `usage`.
const PROMPT: Names<'_> = &["ContextTokens", "Request tokens", "num_prefill_tokens"];
const ANSWER: Names<'_> = &["GeneratedTokens", "Response tokens", "num_decode_tokens"];
const TIME: Names<'_> = &["arrived_at", "timestamp"];
const USAGE_PROMPT: Names<'_> = &["prompt_tokens", "input_tokens"];
const USAGE_ANSWER: Names<'_> = &["completion_tokens", "output_tokens"];
const USAGE_TIME: Names<'_> = &["created", "created_at", "response.created", "response.created_at", "response.body.created"];
/// What stands before the name of a count in a log that was flattened from JSON.
const USAGE_PREFIXES: [&str; 5] = ["", "usage.", "response.usage.", "message.usage.", "response.body.usage."];
/// How exports write a missing value, in lower case.
const MISSING: [&str; 4] = ["", "null", "none", "\\n"];
/// Added to Unix times before they become floats. It fixes how due times round, and so the digests of existing plans.
const EPOCH_OFFSET_S: u64 = 719_469 * 86_400;

/// Reads times and lengths from a usage log in CSV, or a file of Azure's, BurstGPT's or Vidur's shape. Failed requests are left out
/// with a warning; times are sorted and counted from the first.
///
/// # Errors
/// Names the line that is wrong.
pub(crate) fn read_csv(path: &Path) -> Result<Vec<Row>> {
    Ok(read_requests(path)?.iter().map(Row::of).collect())
}

/// [`read_csv`] for a workload whose prompts share nothing.
pub(crate) fn read_unshared(path: &Path) -> Result<Vec<Row>> {
    let requests = read_requests(path)?;
    if requests.iter().any(|request| request.details.cached_tokens > Some(0)) {
        millrace_files::warn(
            path,
            "--lengths does not use the cached tokens, so the prompts share nothing; `plan trace` uses them",
        );
    }
    Ok(requests.iter().map(Row::of).collect())
}

impl Row {
    fn of(Request { at_ns, row, .. }: &Request) -> Self {
        let count = |tokens: u64| u32::try_from(tokens).unwrap_or(u32::MAX);
        Self { at_ns: *at_ns, prompt: count(row.input_length), answer: count(row.output_length) }
    }
}

/// The requests of a table, in the order of their times.
pub(crate) fn read_requests(path: &Path) -> Result<Vec<Request>> {
    let prompts = count_names(PROMPT, USAGE_PROMPT);
    let answers = count_names(ANSWER, USAGE_ANSWER);
    let table = Table::open(path, &[&borrowed(&prompts), &borrowed(&answers)])?;
    let columns = Columns::find(&table, path, &borrowed(&prompts), &borrowed(&answers))?;
    let mut log = Log::default();
    let mut numeric = None;
    let mut first_gap = None;
    for row in table.rows() {
        let row = row?;
        if let Some(column) = [columns.prompt, columns.answer].into_iter().find(|column| cell(&row, *column).is_none()) {
            first_gap.get_or_insert_with(|| row.expected(column, "a whole number"));
            log.skip(Skip::NoUsage, row.line(), columns.id(&row));
            continue;
        }
        // The first row decides between seconds and dates, which have different origins.
        let is_numeric = |column| row.is_number(column) || !row.text(column).contains([':', '-']);
        let time = columns.time.map(|column| seconds(&row, column, *numeric.get_or_insert_with(|| is_numeric(column))));
        let mut request = columns.request(&row, time.transpose()?)?;
        if request.row.input_length == 0 || request.row.output_length == 0 {
            log.skip(Skip::ZeroTokens, row.line(), request.details.id.take());
        } else {
            log.requests.push(request);
        }
    }
    if let Some(error) = first_gap
        && log.requests.is_empty()
    {
        return Err(error.into());
    }
    if columns.time.is_some() {
        let times = log.requests.iter().map(|request| request.row.timestamp);
        let guess = || if numeric == Some(true) { time_unit::seconds(path, times, 1.0) } else { 1.0 };
        let unit_s = columns.time_unit_s.unwrap_or_else(guess);
        count_from_first(&mut log.requests, unit_s);
    }
    let requests = log.finish(path);
    ensure!(!requests.is_empty(), "{}: no rows", path.display());
    Ok(requests)
}

/// Sorts requests whose times are in units of `unit_s` seconds, and counts them from the first.
fn count_from_first(requests: &mut [Request], unit_s: f64) {
    requests.sort_by(|a, b| a.row.timestamp.total_cmp(&b.row.timestamp));
    let first = requests.first().map_or(0.0, |request| request.row.timestamp);
    for request in requests {
        let at_ns = ((request.row.timestamp - first) * (unit_s * 1e9)) as u64;
        request.at_ns = Some(at_ns);
        request.row.timestamp = at_ns as f64 / 1e6;
    }
}

/// The names of a column of token counts: the `plain` ones, and the `usage` fields with each prefix.
fn count_names(plain: Names<'_>, usage: Names<'_>) -> Vec<String> {
    let prefixed = USAGE_PREFIXES.into_iter().flat_map(|prefix| usage.iter().map(move |name| format!("{prefix}{name}")));
    plain.iter().map(|name| (*name).to_owned()).chain(prefixed).collect()
}

fn borrowed(names: &[String]) -> Vec<&str> {
    names.iter().map(String::as_str).collect()
}

fn cell<'a>(row: &'a table::Row<'_>, column: usize) -> Option<&'a str> {
    let text = row.text(column);
    (!MISSING.iter().any(|missing| text.eq_ignore_ascii_case(missing))).then_some(text)
}

/// Where a table has what.
struct Columns {
    prompt: usize,
    answer: usize,
    /// The counts that the prompt's column leaves out.
    rest_of_prompt: Vec<usize>,
    cached: Vec<usize>,
    time: Option<usize>,
    time_unit_s: Option<f64>,
    message_id: Option<usize>,
    other_id: Option<usize>,
    conversation: Option<usize>,
    subagent: Option<usize>,
    model: Option<usize>,
    delay_ms: Option<usize>,
    duration_ms: Option<usize>,
}

impl Columns {
    fn find(table: &Table, path: &Path, prompts: Names<'_>, answers: Names<'_>) -> Result<Self> {
        let usage_column = |name: &str| table.find(&borrowed(&count_names(&[], &[name])));
        let usage_columns =
            |names: Names<'_>| names.iter().filter_map(|name| usage_column(name).transpose()).collect::<Result<_, _>>();
        // A table reads without these columns, so two of one name are no reason to refuse it.
        let optional = |names: Names<'_>| table.find(names).ok().flatten();
        let prompt = table.column(prompts)?;
        let is_usage_log = table.find(PROMPT)?.is_none();
        let leaves_out_cached = usage_column("input_tokens")? == Some(prompt);
        let (time, time_unit_s) = time_column(table)?.unzip();
        Ok(Self {
            prompt,
            answer: table.column(answers)?,
            rest_of_prompt: if leaves_out_cached { usage_columns(&usage::CACHED_INPUT)? } else { Vec::new() },
            cached: cached_columns(table, path),
            time,
            time_unit_s: time_unit_s.flatten(),
            message_id: if is_usage_log { optional(&[usage::MESSAGE_ID]) } else { None },
            other_id: if is_usage_log { optional(&usage::OTHER_ID) } else { None },
            conversation: optional(&usage::CONVERSATION),
            subagent: optional(&usage::SUBAGENT),
            model: optional(&usage::MODEL),
            delay_ms: optional(&["delay_ms"]),
            duration_ms: optional(&usage::DURATION_MS),
        })
    }

    fn id(&self, row: &table::Row<'_>) -> Option<Id> {
        text(row, self.message_id).map(Id::Message).or_else(|| text(row, self.other_id).map(Id::Other))
    }

    /// The request of a row, with `time` still in the table's unit.
    fn request(&self, row: &table::Row<'_>, time: Option<f64>) -> Result<Request> {
        let is_filled = |column: &&usize| cell(row, **column).is_some();
        let mut input_length = u64::from(row.count(self.prompt)?);
        for column in self.rest_of_prompt.iter().filter(is_filled) {
            if !usage::is_not_available(row.text(*column)) {
                input_length += u64::from(row.count(*column)?);
            }
        }
        let ms = |column: Option<usize>| {
            let stated = column.filter(|column| cell(row, *column).is_some_and(|text| !usage::is_not_available(text)));
            stated.map(|column| row.number_where(column, "a number of milliseconds from 0 on", |ms| ms >= 0.0)).transpose()
        };
        let delay_ms = ms(self.delay_ms)?;
        let duration_ms = ms(self.duration_ms);
        let lengths = TraceRow {
            timestamp: time.unwrap_or(0.0),
            input_length,
            output_length: row.count(self.answer)?.into(),
            hash_ids: Vec::new(),
            session: None,
            delay_ms: delay_ms.unwrap_or(0.0),
            cls: None,
        };
        let mut request = Request::new(row.line(), lengths);
        let mut cache_columns = self.cached.iter().chain(&self.rest_of_prompt).filter(is_filled);
        request.details = Details {
            id: self.id(row),
            cached_tokens: self.cached.iter().filter(is_filled).find_map(|column| row.count(*column).ok()).map(u64::from),
            has_unknown_cached_tokens: cache_columns.any(|column| row.count(*column).is_err()),
            conversation: text(row, self.conversation),
            subagent: text(row, self.subagent),
            model: text(row, self.model),
            lacks_pause: delay_ms.is_none(),
            has_unknown_duration: duration_ms.is_err(),
            duration_ms: duration_ms.ok().flatten(),
        };
        Ok(request)
    }
}

/// The columns of cached tokens. A table reads without them, so two of one name are left out with a warning.
fn cached_columns(table: &Table, path: &Path) -> Vec<usize> {
    let mut columns = Vec::new();
    for name in usage::CACHED {
        match table.find(&borrowed(&count_names(&[], &[name]))) {
            Ok(column) => columns.extend(column),
            Err(_) => millrace_files::warn(path, format_args!("two columns are named {name}, so that count is taken as unknown")),
        }
    }
    columns
}

fn text(row: &table::Row<'_>, column: Option<usize>) -> Option<String> {
    cell(row, column?).map(str::to_owned)
}

/// The column of the times, and the seconds of their unit if its name states it.
fn time_column(table: &Table) -> Result<Option<(usize, Option<f64>)>> {
    if let Some(column) = table.find(TIME)? {
        return Ok(Some((column, None)));
    }
    for (name, unit) in time_unit::NAMED {
        if let Some(column) = table.find(&[name])? {
            return Ok(Some((column, Some(unit))));
        }
    }
    Ok(table.find(USAGE_TIME)?.map(|column| (column, None)))
}

/// A number, or seconds for a date and time of day as `2023-11-16 18:15:46.6805900`.
fn seconds(row: &table::Row<'_>, column: usize, numeric: bool) -> Result<f64> {
    if numeric {
        return Ok(row.number(column)?);
    }
    let unix = row.timestamp(column)?;
    Ok((unix.as_secs() + EPOCH_OFFSET_S) as f64 + f64::from(unix.subsec_nanos()) / 1e9)
}

#[cfg(test)]
mod tests {
    use super::super::rng::Stream;
    use super::*;

    #[test]
    fn lengths_are_read_and_drawn() {
        assert_eq!("7".parse::<Lengths>().unwrap().draw(&mut Draws::new(1, Stream::Prompts, 0)), 7);
        let range: Lengths = "3..5".parse().unwrap();
        let mut drawn: Vec<u32> = (0..100).map(|i| range.draw(&mut Draws::new(1, Stream::Prompts, i))).collect();
        drawn.sort_unstable();
        drawn.dedup();
        assert_eq!(drawn, [3, 4, 5]);
        let wide: Lengths = "~300:0.8".parse().unwrap();
        let mut drawn: Vec<u32> = (0..9999).map(|i| wide.draw(&mut Draws::new(1, Stream::Prompts, i))).collect();
        drawn.sort_unstable();
        assert!((280..320).contains(&drawn[5000]), "median {}", drawn[5000]);
        for bad in ["0", "5..3", "~x", "", "~10:9"] {
            assert!(bad.parse::<Lengths>().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn files_of_three_shapes_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let read = |text: &str| {
            let path = dir.path().join("x.csv");
            std::fs::write(&path, text).unwrap();
            read_csv(&path)
        };
        let azure = "TIMESTAMP,ContextTokens,GeneratedTokens\n2023-11-30 23:59:59.5,374,44\n2023-12-01 00:00:01.0000000,396,109\n";
        let rows = read(azure).unwrap();
        assert_eq!((rows[1].at_ns, rows[1].prompt, rows[0].answer), (Some(1_500_000_000), 396, 44));
        let burst = "Timestamp,Model,Request tokens,Response tokens,Total tokens,Log Type\n5,ChatGPT,472,18,490,x\n45,GPT-4,10,0,10,x\n7,ChatGPT,1,2,3,x\n";
        let rows = read(burst).unwrap();
        assert_eq!(
            rows.iter().map(|row| row.at_ns).collect::<Vec<_>>(),
            [Some(0), Some(2_000_000_000)],
            "the failed one is left out"
        );
        assert_eq!(
            read("num_prefill_tokens,num_decode_tokens\n3772,54\n").unwrap()[0],
            Row { at_ns: None, prompt: 3772, answer: 54 }
        );
        let rows = read("arrived_at,num_prefill_tokens,num_decode_tokens\n0,100,20\n1.5,200,30\n").unwrap();
        assert_eq!(rows[1], Row { at_ns: Some(1_500_000_000), prompt: 200, answer: 30 });
        assert!(read("a,b\n1,2\n").is_err());
        assert!(format!("{:#}", read("TIMESTAMP,ContextTokens,GeneratedTokens\nsoon,1,2\n").unwrap_err()).contains("line 2"));
    }
}
