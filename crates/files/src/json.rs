//! JSON and JSON Lines files, with errors that name line, column and field.

use std::path::Path;

use serde::de::{Deserialize, DeserializeOwned, Deserializer, Error as _};
use serde_json::Value;

use crate::Error;
use crate::text::{self, Line, Lines};

/// Above this, a float no longer identifies one integer.
const EXACT_MAX: f64 = ((1_u64 << f64::MANTISSA_DIGITS) - 1) as f64;

/// Reads a file that holds one JSON value.
///
/// # Errors
/// The file is unreadable or is not a `T`.
pub fn read<T: DeserializeOwned>(path: &Path) -> Result<T, Error> {
    parse(path, &text::read(path)?, 1)
}

/// The lines of a JSON Lines file, without blank lines, comments and Markdown fences. Parse each with [`record`].
///
/// # Errors
/// The file is unreadable or is not text.
pub fn lines(path: &Path) -> Result<impl Iterator<Item = Result<Line, Error>>, Error> {
    Ok(Lines::open(path)?.filter(|line| !line.as_ref().is_ok_and(is_filler)))
}

/// Whether [`lines`] leaves a line out.
pub fn is_filler(line: &Line) -> bool {
    let text = line.text.trim();
    text.is_empty() || ["#", "//", "```"].iter().any(|mark| text.starts_with(mark))
}

/// Parses one line of the JSON Lines file at `path`.
///
/// # Errors
/// The line is not a `T`.
pub fn record<T: DeserializeOwned>(path: &Path, line: &Line) -> Result<T, Error> {
    parse(path, &line.text, line.number).map_err(|error| {
        let cause = match line.text.trim() {
            "{" => "expected one JSON object per line, found a multi-line object; convert it with `jq -c .`",
            text if text.starts_with('[') => "expected one JSON object per line, found an array; convert it with `jq -c '.[]'`",
            _ => return error,
        };
        Error::at(path, line.number, 1, cause)
    })
}

fn parse<T: DeserializeOwned>(path: &Path, text: &str, first_line: usize) -> Result<T, Error> {
    serde_json::from_str(text).map_err(|error| {
        // Tracking field names is slow, so it runs only after a failure.
        let tracked = serde_path_to_error::deserialize::<_, T>(&mut serde_json::Deserializer::from_str(text)).err();
        let field = tracked.map(|error| error.path().to_string()).filter(|field| field != "." && field != "?");
        let column = field.map_or(error.column().to_string(), |field| format!("{} ({field})", error.column()));
        let message = error.to_string();
        let cause = message.rsplit_once(" at line ").map_or(message.as_str(), |(cause, _)| cause);
        let cause =
            if cause == "expected value" { "not a JSON value (NaN, Infinity and unquoted text are invalid)" } else { cause };
        Error::at(path, first_line + error.line().saturating_sub(1), column, cause)
    })
}

/// A number that also deserializes from the forms that data frames export: `600.0` and `"600"` for `600`.
#[derive(Clone, Copy, Debug)]
pub struct Lenient<T>(pub T);

impl<'de, T: DeserializeOwned> Deserialize<'de> for Lenient<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = Value::deserialize(deserializer)?;
        let number = value.as_number().cloned().or_else(|| value.as_str()?.trim().parse().ok());
        let number = number.ok_or_else(|| D::Error::custom(format_args!("{value} is not a number")))?;
        let whole = number.as_f64().filter(|float| float.fract() == 0.0 && float.abs() <= EXACT_MAX);
        T::deserialize(whole.map_or(Value::Number(number), |float| (float as i64).into())).map(Self).map_err(D::Error::custom)
    }
}
