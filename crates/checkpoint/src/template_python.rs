//! Where minijinja differs from Python's Jinja in ways that chat templates meet: how values print, `tojson`, type tests, methods.

use crate::control_tokens::BREAK;
use minijinja::value::{Enumerator, Kwargs, Object, ObjectRepr, Rest, Serde, ValueKind, ValueOrKwargs, from_args};
use minijinja::{Environment, Error, ErrorKind, State, Value};
use serde_json::Value as Json;
use std::fmt::{self, Write};
use std::sync::Arc;

/// Widest indentation that `tojson` gives.
const INDENT_MAX: usize = 16;
/// Widest indentation that `indent` gives.
const MARGIN_MAX: usize = 256;
/// Deepest value that is printed. Requests nest less; a template can build a cycle.
const DEPTH_MAX: usize = 160;

pub(crate) fn install(environment: &mut Environment<'_>) {
    environment.set_formatter(|out, _, value| Ok(out.write_str(&text_of(value)?)?));
    environment.set_unknown_method_callback(call_method);
    environment.add_filter("tojson", to_json);
    environment.add_filter("string", text_of);
    environment.add_filter("indent", indent);
    environment.add_test("iterable", |value: &Value| is_container(value) || value.is_undefined());
    environment.add_test("sequence", |value: &Value| is_container(value) || value.is_undefined());
    environment
        .add_test("number", |value: &Value| matches!(value.kind(), ValueKind::Number | ValueKind::Bool) || float(value).is_some());
    environment.add_test("float", |value: &Value| float(value).is_some());
}

/// JSON as a template's value.
pub(crate) fn value_of(json: &Json) -> Value {
    let inner: Value = match json {
        Json::Array(items) => items.iter().map(value_of).collect(),
        Json::Object(fields) => Value::from_pairs(fields.iter().map(|(key, value)| (key.as_str(), value_of(value)))),
        Json::Number(number) if number.is_f64() => {
            let number = number.as_f64().unwrap_or_default();
            return if float_text(number).contains('e') { Value::from_object(Exponent(number)) } else { number.into() };
        }
        scalar => return Serde(scalar).into(),
    };
    Value::from_object(Container(inner))
}

/// A list or dict that prints as Python's does under `~` too, and whose methods are not hidden by its keys: schemas have a key `items`.
#[derive(Debug)]
struct Container(Value);

impl Object for Container {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        if self.0.kind() == ValueKind::Map { ObjectRepr::Map } else { ObjectRepr::Seq }
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        self.0.as_object()?.get_value(key)
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        self.0.as_object().map_or(Enumerator::Empty, |object| object.enumerate())
    }

    fn call_method(self: &Arc<Self>, _: &mut State<'_, '_>, _: &str, _: &[Value]) -> Result<Value, Error> {
        Err(ErrorKind::UnknownMethod.into())
    }

    fn render(self: &Arc<Self>, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&text_of(&self.0).unwrap_or_default())
    }
}

/// A number that Python prints with an exponent, as it must under `~` and `join` too.
#[derive(Debug)]
struct Exponent(f64);

impl Object for Exponent {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Plain
    }

    fn render(self: &Arc<Self>, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&float_text(self.0))
    }
}

fn float(value: &Value) -> Option<f64> {
    let plain = || f64::try_from(value.clone()).ok().filter(|_| value.kind() == ValueKind::Number && !value.is_integer());
    value.downcast_object_ref::<Exponent>().map(|number| number.0).or_else(plain)
}

/// Jinja's `indent(s, width=4, first=False, blank=False)`, which keeps a final line feed.
fn indent(text: &str, args: Rest<ValueOrKwargs>) -> Result<String, Error> {
    let args = args.into_values();
    let (positional, named): (&[Value], Kwargs) = from_args(&args)?;
    let argument = |place: usize, name: &str| positional.get(place).cloned().or_else(|| named.get::<Value>(name).ok());
    let flag = |place: usize, name: &str| argument(place, name).is_some_and(|value| value.is_true());
    let width = argument(0, "width").unwrap_or_else(|| 4.into());
    let margin = width.as_str().map_or_else(|| " ".repeat(width.as_usize().unwrap_or(0).min(MARGIN_MAX)), str::to_owned);
    let (first, blank) = (flag(1, "first"), flag(2, "blank"));
    let mut out = String::new();
    for (number, line) in format!("{text}\n").lines().enumerate() {
        let indented = if number == 0 { first } else { blank || !line.is_empty() };
        out.extend([if number > 0 { "\n" } else { "" }, if indented { &margin } else { "" }, line]);
        if out.len() > crate::template::CHAT_TEXT_BYTES_MAX {
            return Err(invalid("a text is too large to indent"));
        }
    }
    Ok(out)
}

fn is_container(value: &Value) -> bool {
    matches!(value.kind(), ValueKind::String | ValueKind::Seq | ValueKind::Map | ValueKind::Iterable)
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidOperation, message.into())
}

/// The string methods that minijinja-contrib lacks, then those that it has.
fn call_method(state: &mut State<'_, '_>, value: &Value, method: &str, args: &[Value]) -> Result<Value, Error> {
    let argument = || from_args::<(&str,)>(args).map(|(text,)| text);
    Ok(match (value.as_str(), method) {
        (Some(text), "removeprefix") => text.strip_prefix(argument()?).unwrap_or(text).into(),
        (Some(text), "removesuffix") => text.strip_suffix(argument()?).unwrap_or(text).into(),
        (Some(text), "partition") => {
            let separator = argument()?;
            Value::from_iter(text.split_once(separator).map_or([text, "", ""], |(left, right)| [left, separator, right]))
        }
        (Some(text), "rpartition") => {
            let separator = argument()?;
            Value::from_iter(text.rsplit_once(separator).map_or(["", "", text], |(left, right)| [left, separator, right]))
        }
        (Some(text), "rsplit") => {
            let (separator, splits): (&str, Option<usize>) = from_args(args)?;
            let parts: Vec<&str> = text.rsplitn(splits.map_or(usize::MAX, |n| n.saturating_add(1)), separator).collect();
            parts.into_iter().rev().collect()
        }
        _ => return minijinja_contrib::pycompat::unknown_method_callback(state, value, method, args),
    })
}

/// Python's `str`.
fn text_of(value: &Value) -> Result<String, Error> {
    match value.kind() {
        ValueKind::String | ValueKind::Undefined => Ok(value.to_string()),
        _ => Printer { python: true, ..Printer::default() }.print(value),
    }
}

/// transformers' `tojson(x, ensure_ascii=False, indent=None, separators=None, sort_keys=False)`, which is `json.dumps`.
fn to_json(value: &Value, args: Rest<ValueOrKwargs>) -> Result<String, Error> {
    let args = args.into_values();
    let (positional, named): (&[Value], Kwargs) = from_args(&args)?;
    let argument = |place: usize, name: &str| {
        let found = positional.get(place).cloned().or_else(|| named.get::<Value>(name).ok());
        found.filter(|value| !value.is_none() && !value.is_undefined())
    };
    let indent = argument(1, "indent").map(|indent| match indent.as_str() {
        Some(text) => text.chars().take(INDENT_MAX).collect(),
        None => " ".repeat(indent.as_usize().unwrap_or(0).min(INDENT_MAX)),
    });
    let separators = match argument(2, "separators") {
        Some(pair) => Some((pair.get_item_by_index(0)?.to_string(), pair.get_item_by_index(1)?.to_string())),
        None => indent.is_some().then(|| (",".into(), ": ".into())),
    };
    let flag = |place: usize, name: &str| argument(place, name).is_some_and(|value| value.is_true());
    Printer { ascii: flag(0, "ensure_ascii"), sorted: flag(3, "sort_keys"), indent, separators, ..Printer::default() }.print(value)
}

/// `json.dumps(json, ensure_ascii=False)`: JSON as models have seen it in their prompts.
pub fn python_json(json: &Json) -> String {
    Printer::default().print(&value_of(json)).unwrap_or_else(|_| json.to_string())
}

/// Python's `str` of JSON.
pub(crate) fn python_str(json: &Json) -> String {
    text_of(&value_of(json)).unwrap_or_else(|_| json.to_string())
}

/// Writes Python's `json.dumps`, or its `repr`.
#[derive(Default)]
struct Printer {
    python: bool,
    ascii: bool,
    sorted: bool,
    indent: Option<String>,
    /// Between items, and after keys.
    separators: Option<(String, String)>,
    out: String,
}

impl Printer {
    fn print(mut self, value: &Value) -> Result<String, Error> {
        self.value(value, 0)?;
        Ok(self.out)
    }

    fn value(&mut self, value: &Value, depth: usize) -> Result<(), Error> {
        if depth > DEPTH_MAX || self.out.len() > crate::template::CHAT_TEXT_BYTES_MAX {
            return Err(invalid("a value is too deep or too large to print"));
        }
        if let Some(number) = float(value) {
            self.out.push_str(&float_text(number));
            return Ok(());
        }
        match value.kind() {
            ValueKind::String => self.string(value.as_str().unwrap_or_default())?,
            ValueKind::Seq | ValueKind::Iterable | ValueKind::Map => self.container(value, depth)?,
            ValueKind::Bool if !self.python => write!(self.out, "{}", value.is_true())?,
            ValueKind::None | ValueKind::Undefined if !self.python => self.out.push_str("null"),
            _ => write!(self.out, "{value}")?,
        }
        Ok(())
    }

    fn container(&mut self, value: &Value, depth: usize) -> Result<(), Error> {
        let is_map = value.kind() == ValueKind::Map;
        let mut items: Vec<Value> = value.try_iter()?.collect();
        if is_map && self.sorted {
            items.sort();
        }
        self.out.push(if is_map { '{' } else { '[' });
        for (place, item) in items.iter().enumerate() {
            if place > 0 {
                self.out.push_str(self.separators.as_ref().map_or(", ", |(between, _)| between));
            }
            self.new_line(depth + 1);
            if !is_map {
                self.value(item, depth + 1)?;
                continue;
            }
            if self.python {
                self.value(item, depth + 1)?
            } else {
                self.string(&item.to_string())?
            }
            self.out.push_str(self.separators.as_ref().map_or(": ", |(_, after_key)| after_key));
            self.value(&value.get_item(item)?, depth + 1)?;
        }
        if !items.is_empty() {
            self.new_line(depth);
        }
        self.out.push(if is_map { '}' } else { ']' });
        Ok(())
    }

    fn new_line(&mut self, depth: usize) {
        if let Some(indent) = &self.indent {
            self.out.push('\n');
            self.out.extend(std::iter::repeat_n(indent.as_str(), depth));
        }
    }

    fn string(&mut self, text: &str) -> fmt::Result {
        let quote = if self.python && (!text.contains('\'') || text.contains('"')) { '\'' } else { '"' };
        self.out.push(quote);
        for c in text.chars() {
            match c {
                '\n' | '\r' | '\t' | '\\' => self.out.extend(c.escape_default()),
                _ if c == quote => self.out.extend(['\\', c]),
                '\0'..='\x1f' | '\x7f'..='\u{a0}' | '\u{ad}' if self.python => write!(self.out, "\\x{:02x}", u32::from(c))?,
                '\u{2000}'..='\u{200f}' | '\u{2028}'..='\u{202f}' | '\u{3000}' | '\u{feff}' if self.python => {
                    write!(self.out, "\\u{:04x}", u32::from(c))?;
                }
                '\x08' => self.out.push_str("\\b"),
                '\x0c' => self.out.push_str("\\f"),
                _ if c < ' ' || (self.ascii && c > '~' && c != BREAK) => {
                    c.encode_utf16(&mut [0; 2]).iter().try_for_each(|unit| write!(self.out, "\\u{unit:04x}"))?;
                }
                _ => self.out.push(c),
            }
        }
        self.out.push(quote);
        Ok(())
    }
}

/// Python and Rust switch to an exponent at the same sizes; Python gives it a sign and two digits.
fn float_text(number: f64) -> String {
    let text = format!("{number:?}");
    match text.split_once('e').and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?))) {
        Some((digits, exponent)) => format!("{digits}e{exponent:+03}"),
        None => text,
    }
}
