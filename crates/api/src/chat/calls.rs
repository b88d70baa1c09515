//! Finds tool calls in the text after the reasoning.
//!
//! A call is announced once its header is whole: the markers, a name, and the start of its arguments. Until then the text may still turn
//! out to be content; from then on the arguments stream as the model writes them. A tool that was not declared is called too, so that
//! the client can tell the model its mistake.

use super::format::{Body, CALL_ID, Syntax};
use super::gemma::KeyReader;
use super::json::{JsonObject, repaired};
use super::markdown::Markdown;
use super::parser::{Delta, Ending, emit};
use super::python::{self, PythonCall};
use super::scan::{Cursor, Miss, Rereads, Trimmer};
use super::tagged::{Tagged, stray_text};
use super::tools::{Tools, is_name, is_name_char};
use super::typed::Typed;
use super::unescaped::Context;
use super::validate::satisfies;
use serde_json::{Map, Value};
use std::sync::Arc;

#[derive(Clone, Debug)]
pub(super) struct Calls {
    syntaxes: &'static [Syntax],
    tools: Arc<Tools>,
    /// One for each callable tool, if calls are in Gemma's notation.
    key_readers: Arc<[KeyReader]>,
    /// The tags that may follow a call's arguments.
    pub markers: Arc<[&'static str]>,
    /// Calls after so many are dropped.
    calls_max: usize,
    pub expected: Expected,
    /// Calls that have begun.
    count: usize,
    /// A call was given out whose arguments are not valid JSON.
    pub broken: bool,
    /// The text has ended at the output limit.
    pub is_cut_off: bool,
    /// The place of the present call's tool, if it is declared.
    tool: Option<usize>,
    typed: Typed,
    /// The answer has a grammar, so the calls of strict tools must satisfy their schemas.
    pub has_grammar: bool,
    /// The arguments so far, if they are to be checked against the schema.
    unchecked: Option<String>,
    content: Trimmer,
    /// The code that is open in the text outside calls.
    pub markdown: Markdown,
    pub quoting: Quoting,
    /// Counts the text outside calls, for `quoted.rs`.
    pub text_bytes: usize,
    pub rereads: Rereads,
    state: State,
}

/// What becomes of a call in a code span or block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Quoting {
    /// It may be quoted.
    Possible,
    /// The text begins with one, and the parser must find out whether it is quoted.
    Suspected,
    /// It counts.
    Impossible,
    /// It counts, because this is the copy that reads ahead.
    Probing,
    /// One could not be decided, so the rest of the answer is text.
    Undecided,
}

/// What the request lets the answer be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expected {
    TextAndCalls,
    /// Structured output, whose strings may hold anything, or else calls.
    Structured,
    /// Other text is dropped.
    Calls,
}

#[derive(Clone, Debug)]
enum State {
    Text(Place),
    /// Arguments in JSON.
    Json(&'static Syntax, JsonObject),
    Python(&'static Syntax, PythonCall),
    Held(Held),
    /// Arguments in tags.
    Tagged(&'static Syntax, Tagged),
    /// The markers after a call; models leave out any of them.
    Tail(&'static Syntax),
}

/// An envelope that does not begin with the name and the arguments is held until it ends.
#[derive(Clone, Debug)]
struct Held {
    syntax: &'static Syntax,
    object: JsonObject,
    /// As the model wrote it, with its markers.
    text: String,
    json: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Start,
    AfterCall,
    Middle,
}

impl Calls {
    pub fn new(syntaxes: &'static [Syntax], tools: Arc<Tools>, calls_max: usize, expected: Expected) -> Self {
        let markers = syntaxes.iter().flat_map(Syntax::closing_markers).collect();
        let (content, state) = (Trimmer::default(), State::Text(Place::Start));
        let is_gemma = syntaxes.iter().any(|syntax| matches!(syntax.body, Body::Gemma));
        let key_readers = tools.callable.iter().filter(|_| is_gemma).map(|tool| KeyReader::of(&tool.parameters)).collect();
        Self {
            syntaxes,
            tools,
            key_readers,
            markers,
            calls_max,
            expected,
            count: 0,
            broken: false,
            is_cut_off: false,
            tool: None,
            typed: Typed::default(),
            has_grammar: false,
            unchecked: None,
            content,
            markdown: Markdown::default(),
            quoting: if expected == Expected::Structured { Quoting::Impossible } else { Quoting::Possible },
            text_bytes: 0,
            rereads: Rereads::default(),
            state,
        }
    }

    /// Whether a call of this name is reported.
    pub fn takes(&self, name: &str) -> bool {
        !self.tools.callable.is_empty() && is_name(name) && !self.tools.barred.iter().any(|barred| barred == name)
    }

    /// Whether it is reported from this syntax. Structured output can look like a call without markers.
    fn takes_in(&self, syntax: &Syntax, name: &str) -> bool {
        self.takes(name) && (syntax.is_marked() || self.expected != Expected::Structured || self.tool(name).is_some())
    }

    fn tool(&self, name: &str) -> Option<usize> {
        self.tools.callable.iter().position(|tool| tool.name == name)
    }

    /// The pieces that announce a call in the middle of text.
    pub(crate) fn triggers(&self) -> impl Iterator<Item = &'static str> {
        self.syntaxes.iter().filter(|_| !self.tools.callable.is_empty()).filter_map(Syntax::trigger)
    }

    /// Whether `text` begins with a call's header.
    pub(crate) fn sees_call(&self, text: &str, ended: bool) -> Result<bool, Miss> {
        Ok(self.any_header(Place::Middle, text, ended)?.is_some())
    }

    /// Whether the markup that comes next is in open code. The step must then take nothing, so that the parser can look ahead.
    pub(crate) fn suspects_quote(&mut self) -> bool {
        self.markdown.skip_call();
        if self.quoting == Quoting::Possible && self.markdown.is_in_code() && !self.tools.callable.is_empty() {
            self.quoting = Quoting::Suspected;
        }
        self.quoting == Quoting::Suspected
    }

    /// Makes this the copy that reads ahead, for which only a call's syntax matters.
    pub(crate) fn begin_probing(&mut self) {
        self.quoting = Quoting::Probing;
        self.calls_max = usize::MAX;
        self.has_grammar = false;
        self.broken = false;
    }

    /// Gives text as content, whatever markup it holds.
    pub fn quote(&mut self, text: &str, out: &mut Vec<Delta>) {
        self.state = State::Text(Place::Middle);
        self.give_content(text, out);
    }

    /// Takes note of text outside calls.
    pub(crate) fn note_text(&mut self, text: &str) {
        self.text_bytes += text.len();
        self.markdown.push_str(text);
    }

    fn is_strict(&self) -> bool {
        self.has_grammar && self.tool.is_some_and(|tool| self.tools.callable[tool].strict)
    }

    pub fn begin(&mut self, name: &str, out: &mut Vec<Delta>) {
        self.content.held.clear();
        (self.tool, self.typed) = (self.tool(name), Typed::default());
        self.unchecked = self.is_strict().then(String::new);
        if self.count < self.calls_max {
            out.push(Delta::ToolCall { index: self.count, name: name.to_owned() });
        }
        self.count += 1;
    }

    /// Gives the next part of the arguments. `valid` is known with the last.
    pub fn arguments(&mut self, json: String, valid: Option<bool>, out: &mut Vec<Delta>) {
        if self.count <= self.calls_max {
            self.broken |= valid == Some(false);
            let parameters = self.tools.parameters(self.tool);
            let mut json = self.typed.push(json, valid.is_some(), parameters);
            if let Some(arguments) = &mut self.unchecked {
                arguments.push_str(&json);
                if valid == Some(true) && !satisfies(parameters, arguments) {
                    // Some agents run any call whose arguments parse, so the last brace is left out.
                    json.truncate(json.rfind('}').unwrap_or(json.len()));
                    self.broken = true;
                }
            }
            emit(out, Delta::Arguments { index: self.count - 1, json });
        }
    }

    /// As `Parser::step`.
    pub fn step(&mut self, text: &str, ended: bool, out: &mut Vec<Delta>) -> Option<usize> {
        if self.tools.callable.is_empty() {
            emit(out, Delta::Content(text.to_owned()));
            return Some(text.len());
        }
        let mut json = String::new();
        let mut context = Context {
            parameters: self.tools.parameters(self.tool),
            is_strict: self.is_strict(),
            ending: self.ending(ended),
            follows_call: self.count > 1,
            is_eager: self.quoting == Quoting::Probing,
            rereads: &mut self.rereads,
        };
        let taken = match &mut self.state {
            &mut State::Text(place) => return self.text(place, text, ended, out),
            &mut State::Tail(syntax) => {
                let Ok(taken) = tail(syntax, self.syntaxes, Cursor::new(text, false)) else { return ended.then_some(text.len()) };
                self.state = State::Text(Place::AfterCall);
                return Some(taken);
            }
            State::Json(_, object) if object.is_in_verbatim_value() => object.verbatim_value(text, &mut context, &mut json),
            State::Json(_, object) => object.step(text, ended, &self.markers, &mut json),
            State::Python(_, call) => call.step(text, ended, &self.markers, &mut json),
            State::Tagged(_, tagged) => tagged.step(text, &mut context, &mut json),
            State::Held(held) => {
                held.object.step(text, ended, &self.markers, &mut held.json).inspect(|&taken| held.text.push_str(&text[..taken]))
            }
        };
        self.pass_on(json, out);
        taken
    }

    /// Why the text ends, if it has `ended`.
    pub fn ending(&self, ended: bool) -> Option<Ending> {
        ended.then_some(if self.is_cut_off { Ending::CutOff } else { Ending::ByModel })
    }

    /// Gives what the state holds.
    pub fn finish(&mut self, ending: Ending, out: &mut Vec<Delta>) {
        let mut json = String::new();
        match (&mut self.state, ending) {
            (State::Json(_, object), Ending::ByModel) => object.close(&mut json),
            (State::Json(_, object), Ending::CutOff) => object.cut_off(&mut json),
            (State::Held(held), Ending::ByModel) => held.object.close(&mut held.json),
            (State::Held(held), Ending::CutOff) => held.object.cut_off(&mut held.json),
            (State::Python(_, call), Ending::ByModel) => call.close(&mut json),
            (State::Python(_, call), Ending::CutOff) => call.cut_off(&mut json),
            (State::Tagged(_, tagged), Ending::ByModel) => tagged.close(&mut json),
            (State::Tagged(_, tagged), Ending::CutOff) => tagged.cut_off(&mut json),
            (State::Text(Place::AfterCall), _) => self.content.held.clear(),
            _ => {}
        }
        self.pass_on(json, out);
        emit(out, Delta::Content(std::mem::take(&mut self.content.held)));
    }

    /// Gives what was read of a call's arguments, and moves on if they have ended.
    fn pass_on(&mut self, json: String, out: &mut Vec<Delta>) {
        let (syntax, valid) = match &self.state {
            State::Json(syntax, object) => (*syntax, object.ended()),
            State::Python(syntax, call) => {
                // A quoted call that breaks off in a string would otherwise reach to the end of the next call.
                let is_doubtful = call.has_bare_quote && self.quoting == Quoting::Probing && self.markdown.has_prose;
                (*syntax, call.ended().map(|valid| valid && !is_doubtful))
            }
            State::Tagged(syntax, tagged) => (*syntax, tagged.ended()),
            State::Held(held) if held.object.ended().is_some() => return self.release(held.clone(), out),
            _ => return,
        };
        self.arguments(json, valid, out);
        if valid.is_some() {
            self.state = State::Tail(syntax);
        }
    }

    fn say(&mut self, text: &str, out: &mut Vec<Delta>) {
        self.note_text(text);
        if self.may_be_fenced_calls() {
            self.content.held.push_str(text);
        } else {
            self.give_content(text, out);
        }
    }

    fn give_content(&mut self, text: &str, out: &mut Vec<Delta>) {
        if self.expected == Expected::TextAndCalls || self.expected == Expected::Structured && self.count == 0 {
            emit(out, Delta::Content(self.content.pass(text, self.count > 0)));
        }
    }

    /// Whether the text so far could be the fences around an answer of calls alone, which are no content.
    fn may_be_fenced_calls(&self) -> bool {
        self.expected == Expected::TextAndCalls && !self.markdown.has_prose
    }

    fn text(&mut self, place: Place, text: &str, ended: bool, out: &mut Vec<Delta>) -> Option<usize> {
        let may_begin = |c: char| match place {
            Place::Middle if self.expected == Expected::Structured => false,
            Place::Middle => self.triggers().any(|trigger| trigger.starts_with(c)),
            _ => !c.is_whitespace(),
        };
        let plain = text.find(may_begin).unwrap_or(text.len());
        if plain > 0 {
            self.say(&text[..plain], out);
            return Some(plain);
        }
        if let Some((syntax, name, taken)) = self.any_header(place, text, ended).ok()? {
            // Code is full of JSON and Python that call no tool.
            let is_code = !syntax.is_marked() && self.markdown.is_in_code() && name.and_then(|name| self.tool(name)).is_none();
            if !is_code {
                if self.suspects_quote() {
                    return Some(0);
                }
                self.state = self.enter(syntax, name, &text[..taken], out);
                return Some(taken);
            }
        }
        let first = &text[..text.ceil_char_boundary(1)];
        self.say(first, out);
        if !self.may_be_fenced_calls() {
            self.state = State::Text(Place::Middle);
        }
        Some(first.len())
    }

    /// The syntax of the header that `text` begins with, the result of [`Self::header`], and its bytes.
    fn any_header<'a>(&self, place: Place, text: &'a str, ended: bool) -> Result<Option<Header<'a>>, Miss> {
        for syntax in self.syntaxes {
            let mut cursor = Cursor::new(text, ended);
            if let Some(name) = cursor.attempt(|cursor| self.header(syntax, place, cursor))? {
                return Ok(Some((syntax, name, cursor.taken)));
            }
        }
        Ok(None)
    }

    /// Reads up to a call's arguments and gives its name; or up to an envelope that has to be held, and gives none.
    fn header<'a>(&self, syntax: &Syntax, place: Place, cursor: &mut Cursor<'a>) -> Result<Option<&'a str>, Miss> {
        let separated = place == Place::AfterCall && cursor.accept(syntax.separator)?;
        let opened = if syntax.open.is_empty() { place != Place::Middle } else { cursor.accept(syntax.open)? };
        if syntax.head.is_empty() && !opened && !separated {
            return Err(Miss::No);
        }
        expect(syntax, syntax.head, cursor)?;
        if let Body::Envelope(_) = syntax.body {
            return self.envelope(syntax, cursor);
        }
        let name = cursor.word(is_name_char)?;
        let is_declared = self.tool(name).is_some();
        // Prose may mention an inner tag.
        let is_certain = opened && !syntax.open.is_empty() || syntax.head.len() > 1 || !matches!(syntax.body, Body::Tags(_));
        let begins = match &syntax.body {
            // Without a marker, text such as `[see(1)]` is no call, and without a bracket only one of a declared tool is.
            Body::Python if syntax.open.is_empty() => is_declared && python::sees_arguments(*cursor)?,
            Body::Python if syntax.is_marked() || is_declared => cursor.starts_with("(")?,
            Body::Python => self.takes_in(syntax, name) && python::sees_arguments(*cursor)?,
            // The name's tag may be left open in a call without arguments.
            Body::Tags(_) if self.sees_marker(*cursor)? => true,
            _ => {
                for &piece in syntax.middle {
                    if piece == CALL_ID { cursor.word(is_name_char).map(drop)? } else { expect(syntax, &[piece], cursor)? }
                }
                sees_arguments(syntax, is_certain, *cursor)?
                    || self.sees_marker(*cursor)?
                    || is_declared && is_certain && cursor.is_blank()? && !self.is_cut_off
            }
        };
        cursor.skip_space();
        if begins && self.takes(name) { Ok(Some(name)) } else { Err(Miss::No) }
    }

    /// Whether the end of a call or the next one comes next.
    fn sees_marker(&self, cursor: Cursor<'_>) -> Result<bool, Miss> {
        cursor.sees_tag(&self.markers)
    }

    fn envelope<'a>(&self, syntax: &Syntax, cursor: &mut Cursor<'a>) -> Result<Option<&'a str>, Miss> {
        cursor.skip_space();
        let mut inside = *cursor;
        inside.expect(&["{"])?;
        let first = inside.attempt(Cursor::quoted)?;
        let name = if first == Some("name") && inside.accept(&[":"])? { inside.attempt(Cursor::quoted)? } else { None };
        if let Some(name) = name.filter(|name| self.takes_in(syntax, name))
            && (inside.accept(&[",", "\"arguments\"", ":"])? || inside.accept(&[",", "\"parameters\"", ":"])?)
            && inside.sees("{")?
        {
            inside.skip_space();
            *cursor = inside;
            return Ok(Some(name));
        }
        // Without a marker, an object is held only if it begins like a call: an answer in JSON should stream.
        let may_be_call = match first {
            _ if syntax.is_marked() => true,
            Some("name") => name.is_some_and(|name| self.tool(name).is_some()),
            Some("type") => inside.accept(&[":", "\"function\""])?,
            _ => matches!(first, Some("arguments" | "parameters" | "id")),
        };
        if may_be_call { Ok(None) } else { Err(Miss::No) }
    }

    fn enter(&mut self, syntax: &'static Syntax, name: Option<&str>, header: &str, out: &mut Vec<Delta>) -> State {
        let Some(name) = name else {
            return State::Held(Held { syntax, object: JsonObject::default(), text: header.to_owned(), json: String::new() });
        };
        self.begin(name, out);
        self.typed = Typed::new(syntax);
        match &syntax.body {
            Body::Tags(tags) => State::Tagged(syntax, Tagged::new(self.syntaxes, tags)),
            Body::Python => State::Python(syntax, PythonCall::default()),
            Body::Gemma => {
                let key_reader = self.tool.map(|tool| self.key_readers[tool].clone()).unwrap_or_default();
                State::Json(syntax, JsonObject::gemma(key_reader.constrained(self.has_grammar)))
            }
            _ => State::Json(syntax, JsonObject::default()),
        }
    }

    /// A held envelope is a call, or else content.
    fn release(&mut self, held: Held, out: &mut Vec<Delta>) {
        let envelope = serde_json::from_str(&held.json).ok().filter(|_| held.object.ended() == Some(true));
        let call = envelope.and_then(|envelope| unpack(envelope, held.syntax.is_marked() || self.count > 0));
        let Some((name, arguments)) = call.filter(|(name, _)| self.takes_in(held.syntax, name)) else {
            self.state = State::Text(Place::Middle);
            return self.say(&held.text, out);
        };
        self.begin(&name, out);
        self.arguments(arguments, Some(true), out);
        self.state = State::Tail(held.syntax);
    }
}

type Header<'a> = (&'static Syntax, Option<&'a str>, usize);

/// The name and the arguments in an envelope. Members beside the arguments are arguments too. Unless it is `marked` as a call, an
/// object without `arguments` or `parameters` is more likely an answer.
fn unpack(mut envelope: Map<String, Value>, marked: bool) -> Option<(String, String)> {
    if let Some(Value::Object(function)) = envelope.get("function").filter(|_| !envelope.contains_key("name")) {
        envelope = function.clone();
    }
    let name = envelope.shift_remove("name")?.as_str()?.to_owned();
    let given = envelope.shift_remove("arguments").or_else(|| envelope.shift_remove("parameters"));
    envelope.retain(|key, value| !(key == "type" && *value == "function" || key == "id" && given.is_some()));
    let json = match given {
        Some(object @ Value::Object(_)) => object.to_string(),
        Some(Value::String(json)) => repaired(&json)?,
        None | Some(Value::Null) if marked => "{}".into(),
        _ => return None,
    };
    if envelope.is_empty() {
        return Some((name, json));
    }
    let mut arguments: Map<String, Value> = serde_json::from_str(&json).ok()?;
    envelope.into_iter().for_each(|(key, value)| _ = arguments.entry(key).or_insert(value));
    Some((name, Value::Object(arguments).to_string()))
}

/// As `Cursor::expect`, but a syntax of tags has some freedom in writing them.
fn expect(syntax: &Syntax, pieces: &[&str], cursor: &mut Cursor<'_>) -> Result<(), Miss> {
    if matches!(syntax.body, Body::Tags(_)) { cursor.expect_tags(pieces) } else { cursor.expect(pieces) }
}

/// Whether arguments come next. If it `is_certain` that this is a call, text may stand between the name's tag and theirs.
fn sees_arguments(syntax: &Syntax, is_certain: bool, cursor: Cursor<'_>) -> Result<bool, Miss> {
    Ok(match &syntax.body {
        Body::Tags(tags) => {
            let may_stray = is_certain && syntax.middle.first().is_some_and(|piece| piece.ends_with('>'));
            cursor.sees_tag(&[tags.key_open])? || may_stray && stray_text(cursor, &[tags.key_open, syntax.tail[0]])?.is_some()
        }
        Body::Gemma => cursor.sees("{")? || cursor.starts_with("(")?,
        _ => cursor.sees("{")?,
    })
}

/// The bytes of what closes a call, and the list of calls if it is the last. Any of `all` syntaxes may have opened that list.
fn tail(syntax: &Syntax, all: &[Syntax], mut cursor: Cursor<'_>) -> Result<usize, Miss> {
    // The envelope's brace, or one too many.
    if matches!(syntax.body, Body::Envelope(_) | Body::Gemma) {
        cursor.accept(&["}"])?;
    }
    for piece in syntax.tail {
        cursor.accept(&[piece])?;
    }
    let mut after = cursor;
    let is_separated = !syntax.separator.concat().trim().is_empty() && after.accept(syntax.separator)?;
    if is_separated && (after.is_blank()? || after.sees("]")? || after.sees("<")?) {
        cursor = after;
    }
    for piece in syntax.close.iter().chain(all.iter().flat_map(|other| other.close).filter(|piece| piece.starts_with('<'))) {
        cursor.accept(&[piece])?;
    }
    Ok(cursor.taken)
}
