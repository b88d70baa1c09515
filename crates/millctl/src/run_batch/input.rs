//! Reads a batch's requests a line at a time.

use std::collections::HashSet;
use std::iter::Enumerate;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use millrace_api::batch::{Checker, Request, Row, unknown_fields};
use millrace_api::fields::Object;
use millrace_files::text::Lines;
use millrace_files::{Error, json};
use serde_json::Value;

pub(super) struct Input {
    path: PathBuf,
    lines: Enumerate<Lines>,
    checker: Checker,
    unknown_fields: HashSet<String>,
}

/// The rows that a file will give; `None` for a pipe, which can be read only once. A file in another encoding fails here, before
/// anything is sent or written.
pub(super) fn count(path: &Path) -> Result<Option<u64>> {
    ensure!(path.exists() || !path.to_string_lossy().contains("://"), "{}: a URL is not read; download it first", path.display());
    if !path.is_file() {
        return Ok(None);
    }
    let mut rows = 0;
    for line in json::lines(path)? {
        line?;
        rows += 1;
    }
    ensure!(rows > 0, "{}: the file has no requests", path.display());
    Ok(Some(rows))
}

impl Input {
    pub fn open(path: &Path, model: Option<String>) -> Result<Self> {
        let lines = Lines::open(path)?.enumerate();
        Ok(Self { path: path.into(), lines, checker: Checker::with_model(model), unknown_fields: HashSet::new() })
    }

    /// The next request, or the row that says why its line is none. Fails only if the file cannot be read.
    pub fn next(&mut self) -> Result<Option<Result<Request, Box<Row>>>> {
        let Some((index, text)) = self.lines.find(|(_, line)| !line.as_ref().is_ok_and(json::is_filler)) else { return Ok(None) };
        let line = index + 1;
        let fields: Object = match text.and_then(|text| json::record(&self.path, &text)) {
            Ok(fields) => fields,
            Err(Error::Invalid { message, .. }) => return Ok(Some(Err(Row::bad_line(line, Value::Null, message)))),
            // Only a pipe gets here. Its earlier lines have been sent, so the job goes on to collect their answers.
            Err(Error::NotText { cause, .. }) => return Ok(Some(Err(Row::bad_line(line, Value::Null, cause.to_string())))),
            Err(error) => return Err(error.into()),
        };

        for name in unknown_fields(&fields) {
            if self.unknown_fields.insert(name.clone()) {
                millrace_files::warn(&self.path, format_args!("line {line}: {name:?} is not sent, because it is outside `body`"));
            }
        }
        Ok(Some(self.checker.check(line, fields)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_a_line_in_another_encoding_is_refused_whole() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, b"{}\n{\"prompt\": \"\xcd\xe0\xe7\xee\xe2\xe8\"}\n").unwrap();
        let cause = "line 2, column 13: byte 0xcd is not valid UTF-8; save the file as UTF-8 text";
        assert_eq!(count(file.path()).unwrap_err().to_string(), format!("{}: {cause}", file.path().display()));
    }
}
