//! Reads gpt-oss's harmony format, in which an answer is a series of messages.
//!
//! Each is `<|start|>assistant HEADER <|message|> TEXT <|end|>`; the prompt has written the first `<|start|>assistant`. The header names a
//! channel and, for a call, a recipient, in either order. `analysis` is reasoning; `final` and `commentary` without a recipient are content.

use super::calls::{Calls, Expected};
use super::json::JsonObject;
use super::parser::{Delta, Ending, emit};
use super::scan::{Cursor, Miss, before};
use super::tools::is_name_char;

const CHANNEL: &str = "<|channel|>";
/// What ends a message's text. The last two belong to the next header: models leave out the end of their reasoning.
const ENDS: [&str; 5] = ["<|end|>", "<|call|>", "<|return|>", "<|start|>", CHANNEL];
/// Any other recipient is a function whose namespace the model has left out.
const OTHER_RECIPIENTS: [&str; 4] = ["assistant", "browser", "container", "python"];

#[derive(Clone, Debug)]
pub(super) struct Harmony {
    /// `None` before a header.
    message: Option<Kind>,
    /// The kind of the last message that had text.
    last: Option<Kind>,
    /// The present message has had text.
    begun: bool,
    /// In a call's arguments, whose strings may spell out any marker.
    json: Option<JsonObject>,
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
        if let Some(object) = &mut self.json {
            let mut json = String::new();
            let taken = object.step(text, ended, &ENDS, &mut json);
            calls.arguments(json, object.ended(), out);
            self.json.take_if(|object| object.ended().is_some());
            return taken;
        }
        if kind == Kind::Call {
            // Text after the arguments is content, except for a brace too many.
            let rest = text.trim_start_matches(|c: char| c.is_whitespace() || c == '}');
            if !rest.is_empty() {
                self.message = Some(Kind::Content);
            }
            return Some(text.len() - rest.len());
        }
        // So may structured output, which is the last message.
        let ends: &[&str] = if kind == Kind::Content && calls.expected == Expected::Structured { &[] } else { &ENDS };
        let (body, end) = before(text, ends, ended);
        if !body.is_empty() {
            calls.note_text(body);
            self.say(body, out);
            return Some(body.len());
        }
        let end = end?;
        // Code that reasoning leaves open must not swallow the final message.
        let may_be_quoted = kind == Kind::Content || calls.markdown.is_in_code() && sees_call(text, ended).ok()?;
        if may_be_quoted && calls.suspects_quote() {
            return Some(0);
        }
        if kind == Kind::Reasoning {
            calls.markdown = Default::default();
        }
        (self.message, self.begun) = (None, false);
        Some(if end == CHANNEL { 0 } else { end.len() })
    }

    /// Gives text as part of the present message.
    pub fn say(&mut self, text: &str, out: &mut Vec<Delta>) {
        let gap = if !self.begun && self.last == self.message { "\n" } else { "" };
        emit(out, if self.message == Some(Kind::Reasoning) { Delta::Reasoning } else { Delta::Content }([gap, text].concat()));
        self.begun = true;
        self.last = self.message;
    }

    /// Ends the arguments of an open call.
    pub fn finish(&mut self, ending: Ending, calls: &mut Calls, out: &mut Vec<Delta>) {
        let (Some(mut object), mut json) = (self.json.take(), String::new()) else { return };
        if ending == Ending::ByModel {
            object.close(&mut json)
        } else {
            object.cut_off(&mut json)
        }
        calls.arguments(json, object.ended(), out);
    }

    fn open(&mut self, text: &str, ended: bool, calls: &mut Calls, out: &mut Vec<Delta>) -> Option<usize> {
        let mut cursor = Cursor::new(text, false);
        let header = match cursor.attempt(header) {
            // A marker that begins no header is dropped, or it would end the message again.
            Ok(None) if text.starts_with(CHANNEL) => return Some(CHANNEL.len()),
            Ok(header) => header.unwrap_or_default(),
            // A header that is cut off is markup, not content.
            Err(_) if ended && text.contains("<|") => return Some(text.len()),
            Err(_) if ended => "",
            Err(_) => return None,
        };
        let after =
            |marker: &str| header.split_once(marker).and_then(|(_, rest)| rest.trim_start().split(|c| !is_name_char(c)).next());
        let bare = || after("to=").filter(|name| !OTHER_RECIPIENTS.iter().any(|other| name.split('.').next() == Some(other)));
        let tool = after("to=functions.").or_else(bare).filter(|name| calls.takes(name));
        self.message = Some(match (tool, after(CHANNEL)) {
            (Some(tool), _) => {
                calls.begin(tool, out);
                self.json = Some(JsonObject::default());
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

/// Whether `text` begins with the header of a message that has a recipient.
fn sees_call(text: &str, ended: bool) -> Result<bool, Miss> {
    Ok(Cursor::new(text, ended).attempt(header)?.is_some_and(|header| header.contains("to=")))
}
