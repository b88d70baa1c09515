//! What people see of a command's result: pages of lines and tables.
//!
//! A table of an admin response has a [`Field`] for each column, which reads a typed row. A table of JSON that a command has made itself has
//! [`Column`]s, which name a field. Columns are as wide as their widest cell, two spaces between, figures to the right; a cell may have a
//! tone, which becomes a colour on a terminal and nothing elsewhere.

use std::fmt::Display;

use millrace_files::escape::terminal;
use millrace_files::units::duration;
use serde_json::Value;

/// A column is not shortened to less than this.
const SHORTENED_MIN: usize = 8;

/// What a cell means, for its colour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Tone {
    #[default]
    Plain,
    /// As it should be.
    Good,
    /// To be looked at.
    Warn,
    /// Broken.
    Bad,
    Head,
}

impl Tone {
    const fn code(self) -> Option<&'static str> {
        match self {
            Self::Plain => None,
            Self::Good => Some("32"),
            Self::Warn => Some("33"),
            Self::Bad => Some("31;1"),
            Self::Head => Some("1"),
        }
    }
}

/// A piece of text with a tone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cell {
    text: String,
    tone: Tone,
}

impl Cell {
    pub(crate) fn tone(self, tone: Tone) -> Self {
        Self { tone, ..self }
    }

    fn paint(&self, padded: &str, colour: bool) -> String {
        match self.tone.code().filter(|_| colour) {
            Some(code) => format!("\x1b[{code}m{padded}\x1b[0m"),
            None => padded.to_owned(),
        }
    }
}

pub fn cell(value: impl Display) -> Cell {
    Cell { text: terminal(&value.to_string()), tone: Tone::Plain }
}

/// A value as people read it: `-` for nothing, commas between several.
pub fn text(value: &Value) -> String {
    match value {
        Value::Null => "-".into(),
        Value::String(text) => text.clone(),
        Value::Array(all) if all.is_empty() => "-".into(),
        Value::Array(all) => all.iter().map(text).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

/// The elements of a list; none of anything else.
pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// A value, or `-` for none.
pub(crate) fn or_dash(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".into(), |value| value.to_string())
}

/// The cell of [`or_dash`].
pub fn optional(value: Option<impl Display>) -> Cell {
    cell(or_dash(value))
}

/// The word that JSON has for a variant without fields.
pub fn variant(variant: &impl serde::Serialize) -> String {
    text(&serde_json::to_value(variant).unwrap_or_default())
}

/// Names with commas between them, or `-` for none.
pub fn joined(names: &[String]) -> String {
    if names.is_empty() { "-".into() } else { names.join(",") }
}

/// `yes`, or `no` in the tone of a warning.
pub fn flag(yes: bool) -> Cell {
    word(if yes { "yes" } else { "no" }, yes)
}

/// [`flag`] of a JSON value.
pub(crate) fn yes_no(value: &Value) -> Cell {
    flag(*value == true)
}

/// A word as it should be (`good`), or to be looked at.
pub fn word(text: impl Display, good: bool) -> Cell {
    cell(text).tone(if good { Tone::Good } else { Tone::Warn })
}

/// A node's state: `up` is as it should be.
pub fn state(value: &Value) -> Cell {
    word(text(value), value == "up")
}

/// A count that is to be looked at unless it is 0.
pub fn unwanted(count: u64) -> Cell {
    cell(count).tone(if count == 0 { Tone::Plain } else { Tone::Warn })
}

/// A problem in `tone`, or `-` for none.
pub fn problem(text: Option<&str>, tone: Tone) -> Cell {
    optional(text).tone(if text.is_some() { tone } else { Tone::Plain })
}

/// A time in microseconds, such as `57.7 s`; `-` for none.
pub fn time(us: Option<u64>) -> String {
    or_dash(us.map(|us| duration(us as f64 / 1e3)))
}

pub fn size(bytes: u64) -> Cell {
    cell(bytesize::ByteSize(bytes))
}

/// One column of a table of typed rows.
pub struct Field<Row> {
    title: &'static str,
    /// Whether it is shown without `-o wide`, and with it.
    is_shown: [bool; 2],
    cell: fn(&Row) -> Cell,
}

impl<Row> Field<Row> {
    pub const fn new(title: &'static str, cell: fn(&Row) -> Cell) -> Self {
        Self { title, is_shown: [true, true], cell }
    }

    /// A column that `-o wide` adds.
    pub const fn wide(title: &'static str, cell: fn(&Row) -> Cell) -> Self {
        Self { title, is_shown: [false, true], cell }
    }

    /// A column that `-o wide` leaves out, since it has a longer form of it.
    pub const fn narrow(title: &'static str, cell: fn(&Row) -> Cell) -> Self {
        Self { title, is_shown: [true, false], cell }
    }

    /// The same, but for `-o wide` only unless it `matters`.
    pub(crate) const fn wide_unless(self, matters: bool) -> Self {
        Self { is_shown: [matters, true], ..self }
    }
}

/// One column of a table of JSON rows.
#[derive(Clone, Copy)]
pub struct Column {
    title: &'static str,
    field: &'static str,
    /// Whether it is shown without `-o wide`, and with it.
    is_shown: [bool; 2],
    cell: fn(&Value) -> Cell,
}

/// A column that shows a field of each row: `blocks.free` is in an object of the row, and no name is the whole row.
pub const fn column(title: &'static str, field: &'static str) -> Column {
    Column { title, field, is_shown: [true; 2], cell: |value| cell(text(value)) }
}

/// A column that `-o wide` adds.
pub const fn wide(title: &'static str, field: &'static str) -> Column {
    column(title, field).wide()
}

impl Column {
    /// The same, for `-o wide` only.
    pub const fn wide(self) -> Self {
        Self { is_shown: [false, true], ..self }
    }

    /// The same with cells of another form.
    pub const fn by(self, cell: fn(&Value) -> Cell) -> Self {
        Self { cell, ..self }
    }

    fn of(&self, row: &Value) -> Cell {
        let pointer: String = self.field.split_terminator('.').map(|name| format!("/{name}")).collect();
        (self.cell)(row.pointer(&pointer).unwrap_or(&Value::Null))
    }
}

#[derive(Clone, Debug)]
struct Table {
    head: Vec<(&'static str, [bool; 2])>,
    rows: Vec<Vec<Cell>>,
}

#[derive(Clone, Debug)]
enum Part {
    Line(Vec<Cell>),
    Table(Table),
}

/// What is shown of an answer, from top to bottom.
#[derive(Clone, Debug, Default)]
pub struct Page {
    parts: Vec<Part>,
    /// The width that it keeps to, except with `-o wide`.
    columns_max: Option<usize>,
    /// `KIND/NAME` of each object in it.
    pub names: Vec<String>,
}

impl Page {
    pub fn new() -> Self {
        Self::default()
    }

    /// Keeps to this width. Lines break between their cells, long names are shortened, and a row's last cell may move below it.
    pub(crate) fn fit(self, columns: usize) -> Self {
        Self { columns_max: Some(columns), ..self }
    }

    /// Adds a line of one text.
    pub fn line(self, text: impl Display) -> Self {
        self.cells([cell(text)])
    }

    /// Adds a line of cells, three spaces between them.
    pub fn cells(mut self, cells: impl IntoIterator<Item = Cell>) -> Self {
        self.parts.push(Part::Line(cells.into_iter().collect()));
        self
    }

    /// Adds a table; an empty line before it unless it is first.
    pub fn table<'a>(mut self, columns: &[Column], rows: impl IntoIterator<Item = &'a Value>) -> Self {
        let head = columns.iter().map(|column| (column.title, column.is_shown)).collect();
        let rows = rows.into_iter().map(|row| columns.iter().map(|column| column.of(row)).collect()).collect();
        self.parts.push(Part::Table(Table { head, rows }));
        self
    }

    /// [`Self::table`] of typed rows.
    pub fn rows<'a, Row: 'a>(mut self, fields: &[Field<Row>], rows: impl IntoIterator<Item = &'a Row>) -> Self {
        let head = fields.iter().map(|field| (field.title, field.is_shown)).collect();
        let rows = rows.into_iter().map(|row| fields.iter().map(|field| (field.cell)(row)).collect()).collect();
        self.parts.push(Part::Table(Table { head, rows }));
        self
    }

    /// Adds the names of objects of one kind, for `-o name`.
    pub(crate) fn with_names(mut self, kind: &str, names: impl IntoIterator<Item = impl Display>) -> Self {
        self.names.extend(names.into_iter().map(|name| format!("{kind}/{}", terminal(&name.to_string()))));
        self
    }

    /// [`Self::with_names`] of JSON objects; `field` has the name of each that has one.
    pub fn named<'a>(mut self, kind: &str, field: &str, objects: impl IntoIterator<Item = &'a Value>) -> Self {
        let names = objects.into_iter().map(|object| &object[field]).filter(|name| !name.is_null());
        self.names.extend(names.map(|name| format!("{kind}/{}", terminal(&text(name)))));
        self
    }

    /// Adds a table of a list of such objects, and their names.
    pub fn objects(self, kind: &str, field: &str, columns: &[Column], objects: &Value) -> Self {
        self.table(columns, list(objects)).named(kind, field, list(objects))
    }

    /// The page as text that ends with a newline.
    pub fn render(&self, wide: bool, colour: bool) -> String {
        let columns_max = self.columns_max.filter(|_| !wide).unwrap_or(usize::MAX);
        let mut out = String::new();
        for part in &self.parts {
            match part {
                Part::Line(cells) => render_line(cells, colour, columns_max, &mut out),
                Part::Table(table) => {
                    if !out.is_empty() {
                        out.push('\n');
                    }
                    table.render(wide, colour, columns_max, &mut out);
                }
            }
        }
        out
    }
}

fn render_line(cells: &[Cell], colour: bool, columns_max: usize, out: &mut String) {
    let (mut line, mut used) = (String::new(), 0);
    for (at, cell) in cells.iter().enumerate() {
        let text = shortened(&cell.text, columns_max - 2);
        let width = text.chars().count();
        if at > 0 {
            let fits = used + 3 + width <= columns_max;
            line.push_str(if fits { "   " } else { "\n  " });
            used = if fits { used + 3 } else { 2 };
        }
        line.push_str(&cell.paint(&text, colour));
        used += width;
    }
    out.push_str(line.trim_end());
    out.push('\n');
}

/// `text` without its middle, if it is longer than `width`. The names of pods differ at their ends.
fn shortened(text: &str, width: usize) -> String {
    let chars = Vec::from_iter(text.chars());
    if chars.len() <= width {
        return text.to_owned();
    }
    let head = width / 3;
    chars[..head].iter().chain(&['…']).chain(&chars[chars.len() - (width - head - 1)..]).collect()
}

impl Table {
    fn render(&self, wide: bool, colour: bool, columns_max: usize, out: &mut String) {
        let head: Vec<Cell> = self.head.iter().map(|(title, _)| cell(title).tone(Tone::Head)).collect();
        let shown: Vec<usize> = (0..head.len()).filter(|&i| self.head[i].1[usize::from(wide)]).collect();
        let lines = || std::iter::once(&head).chain(&self.rows);
        let width = |i: usize| lines().map(|row| row[i].text.chars().count()).max().unwrap_or(0);
        let figures = |i: usize| !self.rows.is_empty() && self.rows.iter().all(|row| is_figure(&row[i].text));
        let mut shape: Vec<(usize, usize, bool)> = shown.iter().map(|&i| (i, width(i), figures(i))).collect();
        let Some((last, last_width, is_last_figure)) = shape.pop() else { return };

        // A last column of text needs room only for its title, since a cell that is too long moves to the next line.
        let reserved = if is_last_figure { last_width } else { head[last].text.len() };
        while shape.iter().map(|(_, width, _)| width + 2).sum::<usize>() + reserved > columns_max {
            let names = shape.iter_mut().filter(|(i, width, right)| !right && *width > SHORTENED_MIN.max(head[*i].text.len()));
            let Some((_, widest, _)) = names.max_by_key(|(_, width, _)| *width) else { break };
            *widest -= 1;
        }

        let used: usize = shape.iter().map(|(_, width, _)| width + 2).sum();
        for row in lines() {
            let mut line = String::new();
            for &(i, width, right) in &shape {
                let text = shortened(&row[i].text, width);
                let padded = if right { format!("{text:>width$}") } else { format!("{text:<width$}") };
                line.push_str(&row[i].paint(&padded, colour));
                line.push_str("  ");
            }
            let mut text = shortened(&row[last].text, columns_max - 2);
            if is_last_figure {
                text = format!("{text:>last_width$}");
            } else if used + text.chars().count() > columns_max {
                line = format!("{}\n  ", line.trim_end());
            }
            line.push_str(&row[last].paint(&text, colour));
            out.push_str(line.trim_end());
            out.push('\n');
        }
    }
}

/// Whether a cell is a number, perhaps with the unit of a time or a share.
fn is_figure(text: &str) -> bool {
    let number = [" ms", " s", " min", " %"].iter().find_map(|unit| text.strip_suffix(unit)).unwrap_or(text);
    text == "-" || number.starts_with(|c: char| c.is_ascii_digit()) && number.chars().all(|c| c.is_ascii_digit() || c == '.')
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const COLUMNS: &[Column] = &[column("NAME", "name"), column("TERM", "log.term"), wide("UP", "up").by(yes_no)];

    fn rows(rows: &[(&str, Option<u32>, bool)]) -> Vec<Value> {
        rows.iter().map(|(name, term, up)| json!({"name": name, "log": {"term": term}, "up": up})).collect()
    }

    #[test]
    fn control_characters_are_escaped_before_columns_are_measured() {
        let rows = json!(rows(&[("a\n\x1b[2J", Some(7), true)]));
        let page = Page::new().line("b\r").objects("pin", "name", COLUMNS, &rows);
        assert_eq!(page.render(false, false), "b\\r\n\nNAME          TERM\na\\n\\u{1b}[2J     7\n");
        assert_eq!(page.names, [r"pin/a\n\u{1b}[2J"]);
    }

    #[test]
    fn columns_line_up_and_figures_stand_right() {
        let rows = rows(&[("coordinator-1", Some(7), true), ("c", Some(12345), false), ("d", None, true)]);
        let page = Page::new().table(COLUMNS, &rows);
        let expected = "NAME            TERM\ncoordinator-1      7\nc              12345\nd                  -\n";
        assert_eq!(page.render(false, false), expected);
        assert!(page.render(true, false).starts_with("NAME            TERM  UP\ncoordinator-1      7  yes\n"));
    }

    #[test]
    fn a_page_is_lines_and_tables_and_an_empty_table_is_its_head() {
        let page = Page::new().line("first").cells([cell("a"), cell("b")]).table(COLUMNS, &[]);
        assert_eq!(page.render(false, false), "first\na   b\n\nNAME  TERM\n");
    }

    #[test]
    fn colours_change_nothing_but_the_colour() {
        let page = Page::new().table(COLUMNS, &rows(&[("x", Some(1), false), ("longer", None, true)]));
        let (plain, coloured) = (page.render(true, false), page.render(true, true));
        assert!(!plain.contains('\x1b') && coloured.contains("\x1b[33mno\x1b[0m"), "{coloured:?}");
        let stripped = coloured.replace("\x1b[0m", "").replace("\x1b[1m", "").replace("\x1b[33m", "").replace("\x1b[32m", "");
        assert_eq!(stripped, plain);
    }

    #[test]
    fn values_read_as_people_write_them() {
        let all = json!([null, "a", 3, true, [], ["b", 4]]);
        assert_eq!(list(&all).iter().map(text).collect::<Vec<_>>(), ["-", "a", "3", "true", "-", "b,4"]);
        let page = Page::new().named("node", "name", &[json!({"name": "a"}), json!({"name": null}), json!({"name": 7})]);
        assert_eq!(page.names, ["node/a", "node/7"]);
    }
}
