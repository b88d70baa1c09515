//! Reads a JSON object as a model writes it, and passes it on as valid JSON while it arrives.
//!
//! Valid JSON passes unchanged. A slip with one meaning is repaired: Python's quotes and literals, a key without quotes, a comma too
//! many or too few, a raw control character, an unknown escape, and closing brackets that are missing or come too early. After any other
//! fault the text passes as it is and the object counts as broken, because a guess could make a tool run with other arguments.

mod container;
mod lenient;
mod verbatim;

pub(super) use self::container::Container;
use self::lenient::Bare;
use super::gemma::{KeyReader, QUOTE};
use super::scan::{Cursor, Miss, before};
use super::unescaped::{Keys, Unescaped};
use serde_json::Value;

/// Deepest nesting. JSON readers, serde_json among them, refuse more than 128 levels.
pub(super) const DEPTH_MAX: usize = 100;
/// Members of a call's envelope that models write after the arguments.
const ENVELOPE_KEYS: [&str; 3] = ["id", "type", "name"];

#[derive(Clone, Debug, Default)]
pub(super) struct JsonObject {
    at: At,
    /// The closing bracket of each open object or array.
    open: Vec<char>,
    /// Whitespace and a comma, held until it is known what follows them.
    held: String,
    has_members: bool,
    /// Gemma has written the outermost level as `(key=value)`.
    keywords: bool,
    /// Keys may be any bare text, and strings may stand between Gemma's quotes.
    gemma: bool,
    key_reader: KeyReader,
    bare: Bare,
    verbatim: Box<Unescaped>,
    /// The arguments of a call in Gemma's notation.
    keys: Keys,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum At {
    #[default]
    Start,
    Key,
    Colon,
    Value,
    /// Before an element of an array, or its end.
    Element,
    String {
        quote: char,
        is_key: bool,
    },
    /// Between Gemma's quotes, where nothing is escaped.
    Verbatim {
        is_key: bool,
    },
    /// In a value that Gemma began without a quote.
    Bare,
    AfterValue,
    /// After the last brace, which is held because more members may follow it.
    Closed,
    Broken,
    Ended {
        valid: bool,
    },
}

impl JsonObject {
    /// Reads Gemma 4's notation.
    pub fn gemma(key_reader: KeyReader) -> Self {
        Self { gemma: true, key_reader, ..Self::default() }
    }

    /// Once the object has ended, whether the text that was given out is valid.
    pub fn ended(&self) -> Option<bool> {
        if let At::Ended { valid } = self.at { Some(valid) } else { None }
    }

    /// As `Parser::step`. Outside strings, each of `markers` ends the object and is not taken.
    pub fn step(&mut self, text: &str, ended: bool, markers: &[&str], out: &mut String) -> Option<usize> {
        match self.at {
            At::Ended { .. } => None,
            At::String { quote, is_key } => self.string(text, ended, (quote, is_key), out),
            At::Verbatim { .. } => self.verbatim_key(text, ended, out),
            At::Bare => self.bare(text, ended, markers, out).ok(),
            At::Closed if self.gemma => {
                self.close(out);
                Some(0)
            }
            At::Closed => self.after_close(Cursor::new(text, ended), out).ok(),
            At::Broken => {
                let (taken, is_last) = until_marker(text, ended, markers, out)?;
                self.at = if is_last { At::Ended { valid: false } } else { At::Broken };
                Some(taken)
            }
            _ if markers.iter().any(|marker| text.starts_with(marker)) => {
                self.close(out);
                Some(0)
            }
            _ if !ended && markers.iter().any(|marker| marker.starts_with(text)) => None,
            _ => self.token(text, ended, out),
        }
    }

    /// The model has ended the call. Adds the missing brackets, unless a member is unfinished.
    pub fn close(&mut self, out: &mut String) {
        if self.at == At::Bare {
            self.end_bare(out);
        }
        let rest = match self.at {
            At::Ended { .. } => return,
            _ if self.keys.may_have_lost_one() => None,
            At::Start => Some("{}".to_owned()),
            At::Closed => Some("}".to_owned()),
            At::AfterValue | At::Key | At::Element if self.gemma || !self.held.contains(',') => {
                Some(self.open.iter().rev().collect())
            }
            _ => None,
        };
        self.at = At::Ended { valid: rest.is_some() };
        out.push_str(rest.as_deref().unwrap_or(&self.held));
    }

    /// The output limit has ended the call. Only an object that the model has closed is valid.
    pub fn cut_off(&mut self, out: &mut String) {
        if !matches!(self.at, At::Closed | At::Ended { .. }) {
            self.held.push_str(&std::mem::take(&mut self.bare).text);
            self.at = At::Broken;
        }
        self.close(out);
    }

    fn token(&mut self, text: &str, ended: bool, out: &mut String) -> Option<usize> {
        let (first, inner) = (text.chars().next()?, self.open.last().copied());
        let is_value = matches!(self.at, At::Value | At::Element);
        if self.gemma && (is_value || self.at == At::Key) && Cursor::new(text, ended).starts_with(QUOTE).ok()? {
            self.give("\"", At::Verbatim { is_key: !is_value }, out);
            return Some(QUOTE.len());
        }
        if self.gemma && self.at == At::Key && !first.is_whitespace() && !matches!(first, ',' | '}' | '"' | '\'') {
            let key = self.key_reader.read(&mut Cursor::new(text, ended)).ok()?;
            if !key.is_empty() {
                return Some(self.word(key, out));
            }
        }
        // Gemma sometimes writes a call's outer brackets as Python does.
        self.keywords |= self.gemma && self.at == At::Start && first == '(';
        let first = match first {
            '(' if self.keywords && self.at == At::Start => '{',
            ')' if self.gemma && self.open.len() == 1 => '}',
            '=' if self.gemma && self.at == At::Colon => ':',
            other => other,
        };
        match (self.at, first) {
            (At::Start, ' ' | '\t' | '\n' | '\r') => {}
            (_, ' ' | '\t' | '\n' | '\r') => self.held.push(first),
            (At::Start, '{') => self.enter(first, out),
            (_, '{' | '[') if is_value && self.open.len() < DEPTH_MAX => self.enter(first, out),
            (At::Key | At::Element | At::AfterValue, _) if Some(first) == inner => self.leave(first, out),
            (At::Colon, ':') => self.give(if text.starts_with('=') { ": " } else { ":" }, At::Value, out),
            (At::AfterValue, ',') => {
                self.held.push(',');
                self.at = if inner == Some('}') { At::Key } else { At::Element };
            }
            (At::Key | At::Element, ',') if self.gemma => {}
            // Gemma's values show where they end, so a comma may be missing before anything.
            (At::AfterValue, _) if self.gemma => {
                self.held.insert(0, ',');
                self.at = if inner == Some('}') { At::Key } else { At::Element };
                return Some(0);
            }
            (At::AfterValue, '"' | '\'') if inner == Some('}') && !self.held.is_empty() => {
                self.held.insert(0, ',');
                self.give("\"", At::String { quote: first, is_key: true }, out);
            }
            (At::Key | At::Value | At::Element, '"' | '\'') => self.give("\"", At::String { quote: first, is_key: !is_value }, out),
            (At::Value | At::Element, _) if self.gemma && !matches!((self.at, first), (_, '{' | '[') | (At::Element, '}')) => {
                self.at = At::Bare;
                return Some(0);
            }
            (At::Key | At::Value | At::Element, _) if is_word_char(first) => {
                return Some(self.word(Cursor::new(text, ended).word(is_word_char).ok()?, out));
            }
            _ => {
                self.give("", At::Broken, out);
                return Some(0);
            }
        }
        Some(1)
    }

    /// A key without quotes, a number or a literal.
    fn word(&mut self, word: &str, out: &mut String) -> usize {
        let is_argument = self.gemma && self.at == At::Key && self.open.len() == 1;
        self.keys.given.extend(is_argument.then(|| word.to_owned()));
        match json_literal(word) {
            _ if self.at == At::Key => self.give(&Value::from(word).to_string(), At::Colon, out),
            json if serde_json::from_str::<Value>(json).is_ok() => self.give(json, At::AfterValue, out),
            _ => self.give(word, At::Broken, out),
        }
        word.len()
    }

    fn enter(&mut self, bracket: char, out: &mut String) {
        let (text, close, at) = if bracket == '{' { ("{", '}', At::Key) } else { ("[", ']', At::Element) };
        self.open.push(close);
        self.give(text, at, out);
    }

    fn leave(&mut self, bracket: char, out: &mut String) {
        self.held.retain(|c| c != ',');
        self.open.pop();
        if self.open.is_empty() {
            self.give("", At::Closed, out);
        } else {
            self.give(&bracket.to_string(), At::AfterValue, out);
        }
    }

    fn give(&mut self, text: &str, next: At, out: &mut String) {
        out.push_str(&std::mem::take(&mut self.held));
        out.push_str(text);
        self.has_members |= next == At::Value;
        self.at = next;
    }

    fn string(&mut self, text: &str, ended: bool, (quote, is_key): (char, bool), out: &mut String) -> Option<usize> {
        let plain = text.find(|c| c == quote || c == '"' || c == '\\' || c < ' ').unwrap_or(text.len());
        if plain > 0 {
            out.push_str(&text[..plain]);
            return Some(plain);
        }
        if text.starts_with('\\') {
            let (json, taken) = escape(text, ended)?;
            out.push_str(json);
            return Some(taken);
        }
        if text.starts_with(quote) {
            self.give("\"", if is_key { At::Colon } else { At::AfterValue }, out);
        } else {
            out.push_str(&string_contents(&text[..1]));
        }
        Some(1)
    }

    /// Members after the last brace are arguments too, unless they are the envelope's.
    fn after_close(&mut self, mut cursor: Cursor<'_>, out: &mut String) -> Result<usize, Miss> {
        let mut member = cursor;
        let key = member.attempt(|cursor| {
            cursor.expect(&[","])?;
            let key = cursor.quoted()?;
            cursor.expect(&[":"]).map(|()| key)
        })?;
        match key {
            None => self.close(out),
            Some(key) if ENVELOPE_KEYS.contains(&key) && member.attempt(Cursor::quoted)?.is_some() => return Ok(member.taken),
            Some(_) => {
                cursor.expect(&[","])?;
                (self.at, self.open, self.held) = (At::Key, vec!['}'], if self.has_members { "," } else { "" }.into());
            }
        }
        Ok(cursor.taken)
    }
}

/// The object that all of `text` stands for, as valid JSON.
pub(super) fn repaired(mut text: &str) -> Option<String> {
    let (mut object, mut out) = (JsonObject::default(), String::new());
    while !text.is_empty()
        && let Some(taken) = object.step(text, true, &[], &mut out)
    {
        text = &text[taken..];
    }
    object.close(&mut out);
    (object.ended() == Some(true) && text.trim().is_empty()).then_some(out)
}

/// Passes on broken text up to any of `markers`. Gives its bytes, and whether a marker follows; `None` if more text is needed.
pub(super) fn until_marker(text: &str, ended: bool, markers: &[&str], out: &mut String) -> Option<(usize, bool)> {
    let (raw, marker) = before(text, markers, ended);
    out.push_str(raw);
    (!raw.is_empty() || marker.is_some()).then_some((raw.len(), marker.is_some()))
}

/// JSON's spelling of a Python literal; other text as it is.
pub(super) fn json_literal(text: &str) -> &str {
    match text {
        "True" => "true",
        "False" => "false",
        "None" => "null",
        other => other,
    }
}

/// `text` as a JSON string, without the quotes.
pub(super) fn string_contents(text: &str) -> String {
    let quoted = Value::from(text).to_string();
    quoted[1..quoted.len() - 1].to_owned()
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || matches!(c, '_' | '-' | '+' | '.' | '$')
}

/// The JSON for the escape that `text` begins with, and the bytes that it replaces. `None` if more text is needed.
pub(super) fn escape(text: &str, ended: bool) -> Option<(&str, usize)> {
    const BACKSLASH: (&str, usize) = ("\\\\", 1);
    Some(match text.as_bytes().get(1) {
        None if !ended => return None,
        Some(b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't') => (&text[..2], 2),
        Some(b'\'') => ("'", 2),
        _ => match code_unit(text, ended)? {
            None => BACKSLASH,
            Some(0xd800..0xdc00) if matches!(code_unit(&text[6..], ended)?, Some(0xdc00..0xe000)) => (&text[..12], 12),
            // Half of a surrogate pair is no character, and strict readers refuse it.
            Some(0xd800..0xe000) => ("\\ufffd", 6),
            Some(_) => (&text[..6], 6),
        },
    })
}

/// The value of the `\uXXXX` that `text` begins with, if it does. `None` if more text is needed.
fn code_unit(text: &str, ended: bool) -> Option<Option<u16>> {
    let fits = |(at, byte): (usize, u8)| b"\\u".get(at).map_or(byte.is_ascii_hexdigit(), |&wanted| byte == wanted);
    match text.bytes().take(6).enumerate().all(fits) {
        true if text.len() >= 6 => Some(u16::from_str_radix(&text[2..6], 16).ok()),
        true if !ended => None,
        _ => Some(None),
    }
}
