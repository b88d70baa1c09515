//! Finds tool calls in the text after the reasoning.
//!
//! A call is announced once its header is whole: the markers, the name of a declared tool, and the start of its arguments. Until then the
//! text may still turn out to be content; from then on the arguments stream as the model writes them.

use super::format::{Body, CALL_ID, Syntax, Tags};
use super::parameters::Types;
use super::parser::{Delta, emit};
use super::scan::{Cursor, JsonEnd, Miss, Trimmer, before};
use super::tools::{Tool, is_name_char};
use serde_json::Value;
use std::sync::Arc;

#[derive(Clone, Debug)]
pub(super) struct Calls {
    syntaxes: &'static [Syntax],
    tools: Arc<[Tool]>,
    /// Calls after so many are dropped.
    calls_max: usize,
    pub expected: Expected,
    /// Calls that have begun.
    count: usize,
    content: Trimmer,
    state: State,
}

/// What the request lets the answer be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expected {
    TextAndCalls,
    /// Structured output, whose strings may hold anything, or else calls.
    Structured,
    /// Other text can only be a call's header that was cut off.
    Calls,
}

#[derive(Clone, Debug)]
enum State {
    Text(Place),
    /// Arguments in JSON.
    Json(&'static Syntax, JsonEnd),
    /// An envelope that does not begin with the name and the arguments is held until it ends. Its object begins at `start`.
    Held {
        syntax: &'static Syntax,
        end: JsonEnd,
        text: String,
        start: usize,
    },
    /// Before an argument in tags, or the end of the call.
    Keys(Tagged),
    /// At a value's first character.
    ValueStart(Tagged, Types),
    /// In a value. One that need not be a string is held until it ends.
    Value(Tagged, Types, String),
    /// The markers after a call; models leave out any of them.
    Tail(&'static Syntax),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Start,
    AfterCall,
    Middle,
}

/// A call with arguments in tags.
#[derive(Clone, Copy, Debug)]
struct Tagged {
    syntax: &'static Syntax,
    tags: &'static Tags,
    tool: usize,
    /// An argument has been given out.
    begun: bool,
}

impl Calls {
    pub fn new(syntaxes: &'static [Syntax], tools: Arc<[Tool]>, calls_max: usize, expected: Expected) -> Self {
        Self { syntaxes, tools, calls_max, expected, count: 0, content: Trimmer::default(), state: State::Text(Place::Start) }
    }

    /// The place of a declared tool.
    pub fn tool(&self, name: &str) -> Option<usize> {
        self.tools.iter().position(|tool| tool.name == name)
    }

    pub fn begin(&mut self, tool: usize, out: &mut Vec<Delta>) {
        self.content.held.clear();
        if self.count < self.calls_max {
            out.push(Delta::ToolCall { index: self.count, name: self.tools[tool].name.clone() });
        }
        self.count += 1;
    }

    pub fn arguments(&self, json: &str, out: &mut Vec<Delta>) {
        if self.count <= self.calls_max {
            emit(out, Delta::Arguments { index: self.count - 1, json: json.to_owned() });
        }
    }

    /// As `Parser::step`.
    pub fn step(&mut self, text: &str, ended: bool, out: &mut Vec<Delta>) -> Option<usize> {
        if self.tools.is_empty() {
            emit(out, Delta::Content(text.to_owned()));
            return Some(text.len());
        }
        let (state, taken) = match std::mem::replace(&mut self.state, State::Text(Place::Middle)) {
            State::Text(place) => self.text(place, text, ended, out),
            State::Json(syntax, mut end) => {
                let (json, done) = end.scan(text);
                self.arguments(json, out);
                (if done { State::Tail(syntax) } else { State::Json(syntax, end) }, Some(json.len()))
            }
            State::Held { syntax, mut end, text: mut held, start } => {
                let (json, done) = end.scan(text);
                held.push_str(json);
                let state =
                    if done { self.release(syntax, &held, start, out) } else { State::Held { syntax, end, text: held, start } };
                (state, Some(json.len()))
            }
            State::Keys(call) => self.key(call, Cursor::new(text, ended), out),
            State::ValueStart(call, types) => {
                let padded = text.starts_with(call.tags.padding);
                (State::Value(call, types, String::new()), Some(if padded { call.tags.padding.len() } else { 0 }))
            }
            State::Value(call, types, held) => self.value((call, types, held), text, ended, out),
            State::Tail(syntax) => match tail(syntax, Cursor::new(text, false)) {
                Ok(taken) => (State::Text(Place::AfterCall), Some(taken)),
                Err(_) => (State::Tail(syntax), ended.then_some(text.len())),
            },
        };
        self.state = state;
        taken
    }

    /// Gives what the state holds. Arguments that were cut off stay unfinished JSON.
    pub fn finish(&mut self, out: &mut Vec<Delta>) {
        match std::mem::replace(&mut self.state, State::Text(Place::Middle)) {
            State::Held { text, .. } => self.say(&text, out),
            State::Keys(call) => self.arguments(if call.begun { "}" } else { "{}" }, out),
            State::Value(_, _, held) => self.arguments(&held, out),
            State::Text(Place::AfterCall) => self.content.held.clear(),
            _ => {}
        }
        emit(out, Delta::Content(std::mem::take(&mut self.content.held)));
    }

    fn say(&mut self, text: &str, out: &mut Vec<Delta>) {
        if self.expected != Expected::Calls {
            emit(out, Delta::Content(self.content.pass(text, self.count > 0)));
        }
    }

    fn text(&mut self, place: Place, text: &str, ended: bool, out: &mut Vec<Delta>) -> (State, Option<usize>) {
        let may_begin = |c: char| match place {
            Place::Middle if self.expected == Expected::Structured => false,
            Place::Middle => self.syntaxes.iter().filter_map(Syntax::trigger).any(|trigger| trigger.starts_with(c)),
            _ => !c.is_whitespace(),
        };
        let plain = text.find(may_begin).unwrap_or(text.len());
        if plain > 0 {
            self.say(&text[..plain], out);
            return (State::Text(place), Some(plain));
        }
        for syntax in self.syntaxes {
            let mut cursor = Cursor::new(text, ended);
            match self.header(syntax, place, &mut cursor) {
                Err(Miss::No) => {}
                Err(Miss::More) => return (State::Text(place), None),
                Ok(tool) => return (self.enter(syntax, tool, &text[..cursor.taken], out), Some(cursor.taken)),
            }
        }
        let first = text.ceil_char_boundary(1);
        self.say(&text[..first], out);
        (State::Text(Place::Middle), Some(first))
    }

    /// Reads up to a call's arguments and gives its tool; or up to an envelope that has to be held, and gives none.
    fn header(&self, syntax: &Syntax, place: Place, cursor: &mut Cursor<'_>) -> Result<Option<usize>, Miss> {
        let separated = place == Place::AfterCall && cursor.accept(syntax.separator)?;
        let opened = if syntax.open.is_empty() { place != Place::Middle } else { cursor.accept(syntax.open)? };
        if syntax.head.is_empty() && !opened && !separated {
            return Err(Miss::No);
        }
        cursor.expect(syntax.head)?;
        if let Body::Envelope(key) = syntax.body {
            return self.envelope(key, cursor);
        }
        let tool = self.tool(cursor.word(is_name_char)?).ok_or(Miss::No)?;
        for &piece in syntax.middle {
            if piece == CALL_ID { cursor.word(is_name_char).map(drop)? } else { cursor.expect(&[piece])? }
        }
        let begins = match &syntax.body {
            Body::Tags(tags) => cursor.sees(tags.key_open)? || cursor.sees(syntax.tail[0])?,
            _ => cursor.sees("{")?,
        };
        cursor.skip_space();
        if begins { Ok(Some(tool)) } else { Err(Miss::No) }
    }

    fn envelope(&self, key: &str, cursor: &mut Cursor<'_>) -> Result<Option<usize>, Miss> {
        cursor.skip_space();
        let mut inside = *cursor;
        inside.expect(&["{"])?;
        match inside.quoted()? {
            "name" => inside.expect(&[":"])?,
            "arguments" | "parameters" | "id" => return Ok(None),
            "type" => return inside.expect(&[":", "\"function\""]).map(|()| None),
            _ => return Err(Miss::No),
        }
        let tool = self.tool(inside.quoted()?).ok_or(Miss::No)?;
        if !(inside.accept(&[",", key, ":"])? && inside.sees("{")?) {
            return Ok(None);
        }
        inside.skip_space();
        *cursor = inside;
        Ok(Some(tool))
    }

    fn enter(&mut self, syntax: &'static Syntax, tool: Option<usize>, header: &str, out: &mut Vec<Delta>) -> State {
        let Some(tool) = tool else {
            return State::Held { syntax, end: JsonEnd::default(), text: header.to_owned(), start: header.len() };
        };
        self.begin(tool, out);
        match &syntax.body {
            Body::Tags(tags) => State::Keys(Tagged { syntax, tags, tool, begun: false }),
            _ => State::Json(syntax, JsonEnd::default()),
        }
    }

    /// A held envelope is a call, or else content.
    fn release(&mut self, syntax: &'static Syntax, held: &str, start: usize, out: &mut Vec<Delta>) -> State {
        let envelope: Value = serde_json::from_str(&held[start..]).unwrap_or_default();
        let arguments = match envelope.get("arguments").or(envelope.get("parameters")) {
            Some(object @ Value::Object(_)) => Some(object.to_string()),
            Some(Value::String(json)) => {
                serde_json::from_str::<Value>(json).is_ok_and(|value| value.is_object()).then(|| json.clone())
            }
            // Without a marker, `{"name": ...}` alone is more likely an answer.
            None | Some(Value::Null) if start > 0 => Some("{}".into()),
            _ => None,
        };
        let Some((tool, arguments)) = envelope["name"].as_str().and_then(|name| self.tool(name)).zip(arguments) else {
            self.say(held, out);
            return State::Text(Place::Middle);
        };
        self.begin(tool, out);
        self.arguments(&arguments, out);
        State::Tail(syntax)
    }

    fn key(&mut self, call: Tagged, mut cursor: Cursor<'_>, out: &mut Vec<Delta>) -> (State, Option<usize>) {
        let key = cursor.attempt(|cursor| {
            cursor.expect(&[call.tags.key_open])?;
            let key = cursor.until(call.tags.key_close[0])?;
            cursor.expect(&call.tags.key_close[1..]).map(|()| key.trim())
        });
        match key {
            Err(_) => (State::Keys(call), None),
            Ok(None) => {
                self.arguments(if call.begun { "}" } else { "{}" }, out);
                (State::Tail(call.syntax), Some(0))
            }
            Ok(Some(key)) => {
                let types = Types::of(&self.tools[call.tool].parameters, key);
                let (before, quote) = (if call.begun { ", " } else { "{" }, if types.is_text() { "\"" } else { "" });
                self.arguments(&format!("{before}{}: {quote}", Value::from(key)), out);
                (State::ValueStart(Tagged { begun: true, ..call }, types), Some(cursor.taken))
            }
        }
    }

    fn value(&mut self, state: (Tagged, Types, String), text: &str, ended: bool, out: &mut Vec<Delta>) -> (State, Option<usize>) {
        let (call, types, mut held) = state;
        let padded = [call.tags.padding, call.tags.value_close].concat();
        let (value, close) = before(text, &[&padded, call.tags.value_close], ended);
        if types.is_text() {
            let quoted = Value::from(value).to_string();
            self.arguments(&quoted[1..quoted.len() - usize::from(close.is_none())], out);
        } else {
            held.push_str(value);
        }
        let Some(close) = close else { return (State::Value(call, types, held), Some(value.len()).filter(|&taken| taken > 0)) };
        if !types.is_text() {
            self.arguments(&types.read(&held), out);
        }
        (State::Keys(call), Some(value.len() + close.len()))
    }
}

/// The bytes of what closes a call, and the list of calls if it is the last.
fn tail(syntax: &Syntax, mut cursor: Cursor<'_>) -> Result<usize, Miss> {
    if matches!(syntax.body, Body::Envelope(_)) {
        // Mistral writes an id after the arguments.
        let member = |cursor: &mut Cursor<'_>| {
            cursor.expect(&[","])?;
            cursor.quoted()?;
            cursor.expect(&[":"])?;
            cursor.quoted().map(drop)
        };
        while cursor.attempt(member)?.is_some() {}
        cursor.accept(&["}"])?;
    }
    for piece in syntax.tail.iter().chain(syntax.close) {
        cursor.accept(&[piece])?;
    }
    Ok(cursor.taken)
}
