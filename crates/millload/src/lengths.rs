//! How long prompts and answers are: a range, a log-normal spread around a median, or the rows of a recorded file.

use std::path::Path;

use anyhow::{Result, ensure};
use millrace_files::table::{self, Names, Table};
use millrace_files::warn;

use super::rng::Draws;
use super::time_unit;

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
const USAGE_PROMPT: Names<'_> = &["prompt_tokens", "input_tokens", "usage.prompt_tokens", "usage.input_tokens"];
const USAGE_ANSWER: Names<'_> = &["completion_tokens", "output_tokens", "usage.completion_tokens", "usage.output_tokens"];
const USAGE_TIME: Names<'_> = &["created", "created_at"];
/// What Anthropic's `input_tokens` leaves out of a prompt.
pub(crate) const CACHED_INPUT: [&str; 2] = ["cache_read_input_tokens", "cache_creation_input_tokens"];
/// Added to Unix times before they become floats. It fixes how due times round, and so the digests of existing plans.
const EPOCH_OFFSET_S: u64 = 719_469 * 86_400;

/// Reads times and lengths from a CSV file of Azure's, BurstGPT's or Vidur's shape. Rows without an answer (failed requests of BurstGPT)
/// are left out with a warning; times are sorted and counted from the first.
///
/// # Errors
/// Names the line that is wrong.
pub fn read_csv(path: &Path) -> Result<Vec<Row>> {
    let (prompts, answers) = ([PROMPT, USAGE_PROMPT].concat(), [ANSWER, USAGE_ANSWER].concat());
    let table = Table::open(path, &[&prompts, &answers])?;
    let first_of = |names, all| table.find(names)?.map_or_else(|| table.column(all), Ok);
    let (prompt, answer) = (first_of(PROMPT, &prompts)?, first_of(ANSWER, &answers)?);
    let mut cached = Vec::new();
    if table.find(&["input_tokens", "usage.input_tokens"])? == Some(prompt) {
        for name in CACHED_INPUT {
            cached.extend(table.find(&[name, &format!("usage.{name}")])?);
        }
    }
    let (time, unit) = time_column(&table)?.unzip();
    let (mut rows, mut skipped, mut numeric) = (Vec::new(), Vec::new(), None);
    for row in table.rows() {
        let row = row?;
        // The first row decides between seconds and dates, which have different origins.
        let is_numeric = |column| row.is_number(column) || !row.text(column).contains([':', '-']);
        let at_s = time.map(|column| seconds(&row, column, *numeric.get_or_insert_with(|| is_numeric(column)))).transpose()?;
        let mut filled = cached.iter().filter(|column| !row.text(**column).is_empty());
        let prompt = filled.try_fold(row.count(prompt)?, |sum, column| row.count(*column).map(|more| sum.saturating_add(more)))?;
        match (prompt, row.count(answer)?) {
            (0, _) | (_, 0) => skipped.push(row.line()),
            (prompt, answer) => rows.push((at_s, prompt, answer)),
        }
    }
    if let Some(first) = skipped.first() {
        warn(path, format_args!("line {first}: skipped a row with 0 prompt or output tokens ({} in total)", skipped.len()));
    }
    ensure!(!rows.is_empty(), "{}: no rows", path.display());
    rows.sort_by(|a, b| a.0.unwrap_or(0.0).total_cmp(&b.0.unwrap_or(0.0)));
    let guess = || if numeric == Some(true) { time_unit::seconds(path, rows.iter().filter_map(|row| row.0), 1.0) } else { 1.0 };
    let (first, unit_ns) = (rows[0].0.unwrap_or(0.0), unit.flatten().unwrap_or_else(guess) * 1e9);
    let row = |(at_s, prompt, answer): (Option<f64>, u32, u32)| Row {
        at_ns: at_s.map(|at| ((at - first) * unit_ns) as u64),
        prompt,
        answer,
    };
    Ok(rows.into_iter().map(row).collect())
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
