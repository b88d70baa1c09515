//! Reads gpt-oss's harmony format, in which an answer is a series of messages.
//!
//! Each is `<|start|>assistant HEADER <|message|> TEXT <|end|>`; the prompt has written the first `<|start|>assistant`. The header names a
//! channel and, for a call, a recipient, in either order. `analysis` is reasoning; `final` and `commentary` without a recipient are content.

use super::calls::{Calls, Expected};
use super::parser::{Delta, emit};
use super::scan::{Cursor, JsonEnd, Miss, before};
use super::tools::is_name_char;

/// What ends a message's text. `<|start|>` belongs to the next one.
const ENDS: [&str; 4] = ["<|end|>", "<|call|>", "<|return|>", "<|start|>"];

#[derive(Clone, Debug)]
pub(super) struct Harmony {
    /// `None` before a header.
    message: Option<Kind>,
    /// The kind of the last message that had text.
    last: Option<Kind>,
    /// The present message has had text.
    begun: bool,
    /// In a call's arguments, whose strings may spell out any marker.
    json: Option<JsonEnd>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Reasoning,
    Content,
    Call,
}

impl Harmony {
    pub fn new(in_message: bool) -> Self {
        Self { message: in_message.then_some(Kind::Content), last: None, begun: false, json: None }
    }

    /// As `Parser::step`.
    pub fn step(&mut self, text: &str, ended: bool, calls: &mut Calls, out: &mut Vec<Delta>) -> Option<usize> {
        let Some(kind) = self.message else { return self.open(text, ended, calls, out) };
        if let Some((json, done)) = self.json.as_mut().map(|end| end.scan(text)) {
            calls.arguments(json, out);
            self.json.take_if(|_| done);
            return Some(json.len());
        }
        // So may structured output, which is the last message.
        let ends: &[&str] = if kind == Kind::Content && calls.expected == Expected::Structured { &[] } else { &ENDS };
        let (body, end) = before(text, ends, ended);
        if !body.is_empty() {
            let gap = if !self.begun && self.last == Some(kind) { "\n" } else { "" };
            match kind {
                Kind::Reasoning => emit(out, Delta::Reasoning([gap, body].concat())),
                Kind::Content => emit(out, Delta::Content([gap, body].concat())),
                Kind::Call => calls.arguments(body, out),
            }
            (self.begun, self.last) = (true, Some(kind));
        }
        if end.is_some() {
            (self.message, self.begun) = (None, false);
        }
        Some(body.len() + end.map_or(0, str::len)).filter(|&taken| taken > 0)
    }

    fn open(&mut self, text: &str, ended: bool, calls: &mut Calls, out: &mut Vec<Delta>) -> Option<usize> {
        let mut cursor = Cursor::new(text, false);
        let header = match cursor.attempt(header) {
            Ok(header) => header.unwrap_or_default(),
            // A header that is cut off is markup, not content.
            Err(_) if ended && text.contains("<|") => return Some(text.len()),
            Err(_) if ended => "",
            Err(_) => return None,
        };
        let after =
            |marker: &str| header.split_once(marker).and_then(|(_, rest)| rest.trim_start().split(|c| !is_name_char(c)).next());
        let tool = after("to=functions.").and_then(|name| calls.tool(name));
        self.message = Some(match (tool, after("<|channel|>")) {
            (Some(tool), _) => {
                calls.begin(tool, out);
                self.json = Some(JsonEnd::default());
                Kind::Call
            }
            (None, Some("analysis")) => Kind::Reasoning,
            (None, _) => Kind::Content,
        });
        Some(cursor.taken)
    }
}

fn header<'a>(cursor: &mut Cursor<'a>) -> Result<&'a str, Miss> {
    cursor.accept(&["<|start|>"])?;
    cursor.accept(&["assistant"])?;
    if cursor.sees("<|")? || cursor.sees("to=")? { cursor.until("<|message|>") } else { Err(Miss::No) }
}
