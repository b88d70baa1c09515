//! Delimited tables: finds the delimiter and the header, and parses cells.
//!
//! A cell with two readings (`1,234`, `01/02/2024`) follows the unambiguous cells of the table. Without any, it is an error.

use std::cell::OnceCell;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use csv::{Reader, ReaderBuilder, StringRecord};

use crate::{Error, number, text, timestamp, warn};

/// The comma is last because it also occurs inside numbers.
const DELIMITERS: [u8; 4] = *b"\t;|,";
/// Lines searched for the start of the table.
const PREAMBLE_LINES_MAX: usize = 100;
/// First cells of the summary rows that spreadsheets add.
const SUMMARIES: [&str; 7] = ["total", "totals", "subtotal", "grandtotal", "sum", "average", "mean"];

/// The names that a column may have, preferred first. Case, spaces and punctuation are ignored.
pub type Names<'a> = &'a [&'a str];

/// A CSV or TSV file.
#[derive(Debug)]
pub struct Table {
    path: PathBuf,
    /// From the header on, or from the first row if there is none.
    text: String,
    start: Start,
    /// Which of [`number::readings`] and of [`timestamp::readings`] the table uses.
    decimal_mark: OnceCell<Option<usize>>,
    date_order: OnceCell<Option<usize>>,
}

#[derive(Debug)]
struct Start {
    line: usize,
    delimiter: u8,
    header: Vec<String>,
}

impl Table {
    /// Opens a table whose header has all `required` columns.
    ///
    /// # Errors
    /// The file is unreadable or lacks a column.
    pub fn open(path: &Path, required: &[Names<'_>]) -> Result<Self, Error> {
        let text = text::read(path)?;
        let start = find_header(&text, required).map_err(|cause| Error::invalid(path, cause))?;
        Ok(Self::new(path, text, start))
    }

    /// Opens a numeric table whose header is optional. Without one, it has exactly `columns`, in order.
    ///
    /// # Errors
    /// The file is unreadable or has no rows.
    pub fn open_positional(path: &Path, columns: &[Names<'_>]) -> Result<Self, Error> {
        let text = text::read(path)?;
        let header: Vec<String> = columns.iter().map(|names| names[0].to_owned()).collect();
        let empty = Error::invalid(path, format_args!("no rows; expected the columns {}", header.join(",")));
        let first_row = starts(&text).find(|start| start.header.iter().filter(|cell| is_number(cell)).count() >= 2);
        let start = find_header(&text, columns).ok().or(first_row.map(|start| Start { header, ..start })).ok_or(empty)?;
        Ok(Self::new(path, text, start))
    }

    fn new(path: &Path, mut text: String, start: Start) -> Self {
        let mut preamble_bytes = 0;
        for (number, line) in (1..start.line).zip(text.split_inclusive('\n')) {
            preamble_bytes += line.len();
            if !key(line).is_empty() && !is_comment(line) && !line.starts_with("sep=") {
                warn(path, format_args!("line {number}: skipped {:?} above the table", line.trim()));
            }
        }
        text.drain(..preamble_bytes);
        Self { path: path.into(), text, start, decimal_mark: OnceCell::new(), date_order: OnceCell::new() }
    }

    /// The index of an optional column.
    ///
    /// # Errors
    /// Two columns have its name.
    pub fn find(&self, names: Names<'_>) -> Result<Option<usize>, Error> {
        match self.start.positions(names)[..] {
            [] => Ok(None),
            [column] => Ok(Some(column)),
            [first, second, ..] => Err(self.error(self.start.line, second, format_args!("same name as column {}", first + 1))),
        }
    }

    /// The index of a required column.
    ///
    /// # Errors
    /// Not exactly one column has its name.
    pub fn column(&self, names: Names<'_>) -> Result<usize, Error> {
        self.find(names)?.ok_or_else(|| Error::invalid(&self.path, self.start.lacks(names)))
    }

    /// The data rows: no blank rows, comments or headers. Summary rows are skipped with a warning.
    pub fn rows(&self) -> impl Iterator<Item = Result<Row<'_>, Error>> {
        let mut warned = false;
        self.records().filter(|row| row.as_ref().map_or(true, Row::is_data)).map(move |row| {
            let row = row?;
            row.check_surplus()?;
            let (found, expected) = (row.cells.len(), self.start.width());
            if found < expected && !std::mem::replace(&mut warned, true) {
                warn(&self.path, format_args!("line {}: only {found} of {expected} fields; short rows are padded", row.line));
            }
            Ok(row)
        })
    }

    fn records(&self) -> impl Iterator<Item = Result<Row<'_>, Error>> {
        let mut records = reader(&self.text, self.start.delimiter).into_records();
        std::iter::from_fn(move || {
            let from = records.reader().position().clone();
            let record = records.next()?.map_err(|error| Error::invalid(&self.path, error));
            let raw = &self.text[from.byte() as usize..records.reader().position().byte() as usize];
            // The position precedes any empty lines that the reader skips.
            let line = self.start.line - 1 + from.line() as usize + raw.bytes().take_while(|byte| *byte == b'\n').count();
            Some(record.and_then(|cells| Row { table: self, line, cells }.check_quotes(raw)))
        })
    }

    /// The reading that all cells with only one reading share.
    fn convention<T>(&self, readings: fn(&str) -> [Option<T>; 2]) -> Option<usize> {
        let mut seen = [false; 2];
        for row in self.records().flatten() {
            for [first, second] in row.cells.iter().map(|cell| readings(trim(cell))) {
                seen[usize::from(second.is_some())] |= first.is_some() != second.is_some();
            }
        }
        (seen[0] != seen[1]).then_some(usize::from(seen[1]))
    }

    fn error(&self, line: usize, column: usize, cause: impl Display) -> Error {
        let name = self.start.header.get(column).filter(|name| !name.is_empty()).map_or(String::new(), |name| format!(" ({name})"));
        Error::at(&self.path, line, format_args!("{}{name}", column + 1), cause)
    }
}

/// One row. Columns are indexed from 0.
#[derive(Debug)]
pub struct Row<'a> {
    table: &'a Table,
    line: usize,
    cells: StringRecord,
}

impl Row<'_> {
    /// The line of the file on which the row starts, from 1.
    #[must_use]
    pub fn line(&self) -> usize {
        self.line
    }

    /// A trimmed cell; empty if the row is shorter.
    #[must_use]
    pub fn text(&self, column: usize) -> &str {
        trim(self.cells.get(column).unwrap_or_default())
    }

    /// Whether a cell holds a number.
    #[must_use]
    pub fn is_number(&self, column: usize) -> bool {
        is_number(self.text(column))
    }

    /// An error that names a cell, its content and what was expected there.
    #[must_use]
    pub fn expected(&self, column: usize, what: impl Display) -> Error {
        let found = match self.text(column) {
            "" => "an empty cell".to_owned(),
            text => format!("{text:?}"),
        };
        self.table.error(self.line, column, format_args!("expected {what}, found {found}"))
    }

    /// A finite number.
    ///
    /// # Errors
    /// The cell holds none, or is ambiguous.
    pub fn number(&self, column: usize) -> Result<f64, Error> {
        self.number_where(column, "a number", |_| true)
    }

    /// A whole number that is not negative.
    ///
    /// # Errors
    /// The cell holds none, or is ambiguous.
    pub fn count(&self, column: usize) -> Result<u32, Error> {
        let whole = |value: f64| f64::from(value as u32) == value;
        self.number_where(column, "a whole number from 0 to 4294967295", whole).map(|value| value as u32)
    }

    /// A number that is `valid`, which `what` describes.
    ///
    /// # Errors
    /// The cell holds none, or is ambiguous.
    pub fn number_where(&self, column: usize, what: &str, valid: impl Fn(f64) -> bool) -> Result<f64, Error> {
        let (table, text) = (self.table, self.text(column));
        let plain = text.parse().ok().filter(|value: &f64| value.is_finite() && table.start.delimiter == b',');
        let value = match plain.map_or_else(|| number::readings(text), |value| [Some(value), None]) {
            [Some(point), Some(comma)] if point != comma => {
                match table.decimal_mark.get_or_init(|| table.convention(number::readings)) {
                    Some(reading) => Some([point, comma][*reading]),
                    None if valid(point) && valid(comma) => {
                        return Err(self.expected(column, format_args!("an unambiguous number (write {point:.4} or {comma:.4})")));
                    }
                    None => Some(if valid(point) { point } else { comma }),
                }
            }
            [point, comma] => point.or(comma),
        };
        value.filter(|value| valid(*value)).ok_or_else(|| self.expected(column, what))
    }

    /// A date and time, as the time since the Unix epoch. A time without an offset is UTC.
    ///
    /// # Errors
    /// The cell holds none, or is ambiguous.
    pub fn timestamp(&self, column: usize) -> Result<Duration, Error> {
        match timestamp::readings(self.text(column)) {
            [None, None] => Err(self.expected(column, "a date and time such as 2024-01-31 18:15:46+00:00")),
            [Some(first), Some(second)] if first == second => Ok(first),
            readings => {
                let order = self.table.date_order.get_or_init(|| self.table.convention(timestamp::readings));
                let time = order.and_then(|order| readings[order]);
                time.ok_or_else(|| self.expected(column, "YYYY-MM-DD, as the order of day and month is ambiguous"))
            }
        }
    }

    fn is_data(&self) -> bool {
        let mut filled = self.cells.iter().map(trim).filter(|cell| !cell.is_empty());
        let Some(first) = filled.next() else { return false };
        if SUMMARIES.contains(&key(first).as_str()) {
            warn(&self.table.path, format_args!("line {}: skipped the summary row {first:?}", self.line));
            return false;
        }
        let header = self.table.start.header.iter().enumerate().all(|(column, name)| name.eq_ignore_ascii_case(self.text(column)));
        !(header || (is_comment(first) && !filled.any(is_number)))
    }

    /// Surplus fields usually come from an unquoted delimiter, which shifts the cells after it.
    fn check_surplus(&self) -> Result<(), Error> {
        let (start, found) = (&self.table.start, self.cells.len());
        match (start.width()..found).find(|column| found > start.header.len() && !self.text(*column).is_empty()) {
            Some(column) => Err(self.expected(column, format_args!("only {} fields (is a delimiter unquoted?)", start.width()))),
            None => Ok(()),
        }
    }

    /// A stray quote swallows the rows after it, up to the next quote or the end of the file.
    fn check_quotes(self, raw: &str) -> Result<Self, Error> {
        let Some(column) = self.cells.iter().position(|cell| cell.contains('\n')) else { return Ok(self) };
        let looks_like_row = |line: &str| {
            let cells = line.split(char::from(self.table.start.delimiter));
            cells.clone().count() > column && cells.filter(|cell| is_number(trim(cell))).count() >= 2
        };
        if raw.matches('"').count() % 2 == 1 || self.cells[column].lines().any(looks_like_row) {
            return Err(self.table.error(self.line, column, "the opening quote is not closed in this row"));
        }
        Ok(self)
    }
}

impl Start {
    /// Columns up to the last one that has a name.
    fn width(&self) -> usize {
        self.header.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1)
    }

    fn positions(&self, names: Names<'_>) -> Vec<usize> {
        let named = |name: &&str| (0..self.header.len()).filter(|at| key(&self.header[*at]) == key(name)).collect::<Vec<_>>();
        names.iter().map(named).find(|positions| !positions.is_empty()).unwrap_or_default()
    }

    fn lacks(&self, names: Names<'_>) -> String {
        format!("line {}: no column named {}; found {:?}", self.line, names.join(" or "), self.header)
    }
}

/// The first line that has all required columns, or what the closest line lacks.
fn find_header(text: &str, required: &[Names<'_>]) -> Result<Start, String> {
    let missing = |start: &Start| required.iter().filter(|names| start.positions(names).is_empty()).collect::<Vec<_>>();
    if let Some(start) = starts(text).find(|start| missing(start).is_empty()) {
        return Ok(start);
    }
    let closest = starts(text).min_by_key(|start| (missing(start).len(), start.width() < 2)).ok_or("the file is empty")?;
    Err(closest.lacks(missing(&closest)[0]))
}

/// Each of the first lines, split at each delimiter that it contains.
fn starts(text: &str) -> impl Iterator<Item = Start> {
    (1..=PREAMBLE_LINES_MAX).zip(text.lines()).flat_map(|(line, text)| {
        let delimiters = DELIMITERS.into_iter().filter(|delimiter| *delimiter == b',' || text.as_bytes().contains(delimiter));
        delimiters.filter_map(move |delimiter| {
            let cells = reader(text, delimiter).into_records().next()?.ok()?;
            Some(Start { line, delimiter, header: cells.iter().map(|cell| trim(cell).to_owned()).collect() })
        })
    })
}

fn reader(text: &str, delimiter: u8) -> Reader<&[u8]> {
    ReaderBuilder::new().has_headers(false).flexible(true).delimiter(delimiter).from_reader(text.as_bytes())
}

/// Also removes quotes that follow a space, which CSV treats as content.
fn trim(cell: &str) -> &str {
    let cell = cell.trim();
    cell.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(cell)
}

fn key(name: &str) -> String {
    name.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

fn is_number(cell: &str) -> bool {
    number::readings(cell) != [None; 2]
}

/// The space tells a comment from a spreadsheet error such as `#N/A`.
fn is_comment(text: &str) -> bool {
    text == "#" || text.starts_with("# ") || text.starts_with("```")
}
