//! Reads the keyword arguments of a Python call, and passes them on as JSON while they arrive.
//!
//! Values are Python's literals, and JSON's `true`, `false` and `null`. Tuples and sets become arrays. As in `json.rs`, a slip with
//! one meaning is repaired, and after any other fault the text passes as it is and the call counts as broken.

use super::json::{DEPTH_MAX, escape, json_literal, string_contents, until_marker};
use super::scan::{Cursor, Miss};
use serde_json::{Number, Value};

#[derive(Clone, Debug, Default)]
pub(super) struct PythonCall {
    at: At,
    /// The call's own bracket first.
    open: Vec<Bracket>,
    /// JSON that is not given out yet, because a bracket before it is [`Kind::Undecided`].
    json: String,
    /// A quote that was not escaped has been taken for part of its string.
    pub has_bare_quote: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum At {
    #[default]
    Start,
    /// After an opening bracket or a comma.
    Item,
    Value,
    String(Quote),
    /// Another string may continue it.
    AfterString,
    AfterValue,
    Broken,
    Ended {
        valid: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Quote {
    marks: &'static str,
    is_raw: bool,
    is_formatted: bool,
}

#[derive(Clone, Debug)]
struct Bracket {
    close: char,
    kind: Kind,
    has_items: bool,
    /// The present item is a key.
    in_key: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Object,
    Array,
    /// What follows the first item tells a dict from a set, and a tuple from a value in parentheses. It begins here in the JSON.
    Undecided(usize),
}

impl PythonCall {
    /// Once the call has ended, whether the text that was given out is valid.
    pub fn ended(&self) -> Option<bool> {
        if let At::Ended { valid } = self.at { Some(valid) } else { None }
    }

    /// As `JsonObject::step`.
    pub fn step(&mut self, text: &str, ended: bool, markers: &[&str], out: &mut String) -> Option<usize> {
        let taken = match self.at {
            At::Ended { .. } => return None,
            At::Broken => {
                let (taken, is_last) = until_marker(text, ended, markers, &mut self.json)?;
                self.at = if is_last { At::Ended { valid: false } } else { At::Broken };
                taken
            }
            At::String(quote) => self.string(text, ended, quote)?,
            _ if markers.iter().any(|marker| text.starts_with(marker)) => {
                self.close(out);
                0
            }
            _ if !ended && markers.iter().any(|marker| marker.starts_with(text)) => return None,
            _ => self.token(text, ended).ok()?,
        };
        if self.ended().is_some() || self.open.iter().all(|bracket| !matches!(bracket.kind, Kind::Undecided(_))) {
            out.push_str(&std::mem::take(&mut self.json));
        }
        Some(taken)
    }

    /// The model has ended the call. Adds the missing brackets, unless an item is unfinished.
    pub fn close(&mut self, out: &mut String) {
        self.end_string();
        while self.open.last().is_some_and(|inner| self.may_leave(inner) && !(self.at == At::Item && inner.has_items)) {
            self.leave();
        }
        self.cut_off(out);
    }

    /// The output limit has ended the call.
    pub fn cut_off(&mut self, out: &mut String) {
        self.at = At::Ended { valid: self.ended() == Some(true) };
        out.push_str(&std::mem::take(&mut self.json));
    }

    /// Takes what `text` begins with outside a string.
    fn token(&mut self, text: &str, ended: bool) -> Result<usize, Miss> {
        let (mut cursor, first) = (Cursor::new(text, ended), text.chars().next().ok_or(Miss::More)?);
        if first.is_whitespace() || cursor.starts_with("\\\n")? {
            return Ok(first.len_utf8());
        }
        if first == '#' && cursor.attempt(|cursor| cursor.until("\n"))?.is_some() {
            return Ok(cursor.taken);
        }
        let Some(inner) = self.open.last() else { return Ok(self.enter(first)) };
        if first == inner.close && self.may_leave(inner) {
            self.end_string();
            self.leave();
            return Ok(1);
        }
        match (self.at, cursor.attempt(quote)?) {
            (At::AfterString, Some(quote)) => self.at = At::String(quote),
            (At::AfterString, None) => self.end_string(),
            (At::AfterValue, None) => return self.punctuation(first, cursor),
            (At::Item, _) => {
                self.begin_item();
                return Ok(0);
            }
            (At::Value, Some(quote)) => self.give("\"", At::String(quote)),
            (At::Value, None) if matches!(first, '(' | '[' | '{') => return Ok(self.enter(first)),
            (At::Value, None) => return self.word(cursor),
            _ => return Ok(self.fail()),
        }
        Ok(cursor.taken)
    }

    fn begin_item(&mut self) {
        let inner = self.inner();
        let is_first = !std::mem::replace(&mut inner.has_items, true);
        inner.in_key = inner.kind == Kind::Object;
        self.give(if is_first { "" } else { ", " }, At::Value);
    }

    /// What follows a key or a value.
    fn punctuation(&mut self, first: char, cursor: Cursor<'_>) -> Result<usize, Miss> {
        let Bracket { close, kind, in_key, .. } = *self.inner();
        let ends_first_key = close == '}' && matches!(kind, Kind::Undecided(start) if self.json[start..].starts_with('"'));
        if first == ':' && ends_first_key || matches!(first, ':' | '=') && in_key {
            self.decide(Kind::Object);
            self.inner().in_key = false;
            self.give(": ", At::Value);
            return Ok(1);
        }
        // A comma may be missing before a keyword.
        if in_key || first != ',' && !(self.open.len() == 1 && sees_keyword(cursor)?) {
            return Ok(self.fail());
        }
        self.decide(Kind::Array);
        self.at = At::Item;
        Ok(usize::from(first == ','))
    }

    /// A key without quotes, a number or a constant.
    fn word(&mut self, mut cursor: Cursor<'_>) -> Result<usize, Miss> {
        let signs = cursor.word(|c| matches!(c, '+' | '-' | ' '))?;
        let word = [signs, cursor.word(|c| is_identifier_char(c) || matches!(c, '.' | '+' | '-' | '$'))?].concat();
        let constant = Some(json_literal(&word)).filter(|json| matches!(*json, "true" | "false" | "null"));
        let json = constant.map(str::to_owned).or_else(|| number(&word));
        let Bracket { close, kind, in_key, .. } = *self.inner();
        let is_key = in_key || close == '}' && matches!(kind, Kind::Undecided(_)) && cursor.sees(":")?;
        match json {
            _ if word.is_empty() || is_key && self.open.len() == 1 && !cursor.sees("=")? && !cursor.sees(":")? => {
                return Ok(self.fail());
            }
            Some(json) if !is_key => self.give(&json, At::AfterValue),
            _ if !is_key => return Ok(self.fail()),
            json => self.give(&Value::from(json.filter(|_| close == '}').unwrap_or(word)).to_string(), At::AfterValue),
        }
        Ok(cursor.taken)
    }

    fn enter(&mut self, bracket: char) -> usize {
        let undecided = Kind::Undecided(self.json.len());
        let (close, kind, json) = match (bracket, self.open.last()) {
            ('(', None) => (')', Kind::Object, "{"),
            (_, inner) if inner.is_none_or(|inner| inner.in_key) || self.open.len() >= DEPTH_MAX => return self.fail(),
            ('(', _) => (')', undecided, ""),
            ('{', _) => ('}', undecided, ""),
            _ => (']', Kind::Array, "["),
        };
        self.open.push(Bracket { close, kind, has_items: false, in_key: false });
        self.give(json, At::Item);
        1
    }

    fn may_leave(&self, inner: &Bracket) -> bool {
        matches!(self.at, At::Item | At::AfterString | At::AfterValue) && !inner.in_key
    }

    fn leave(&mut self) {
        match *self.inner() {
            Bracket { close: ')', has_items: true, .. } => {}
            Bracket { close: '}', has_items: false, .. } => self.decide(Kind::Object),
            _ => self.decide(Kind::Array),
        }
        let json = match self.open.pop().map(|inner| inner.kind) {
            Some(Kind::Object) => "}",
            Some(Kind::Array) => "]",
            _ => "",
        };
        self.give(json, if self.open.is_empty() { At::Ended { valid: true } } else { At::AfterValue });
    }

    /// Gives the innermost bracket its kind, if it has none yet.
    fn decide(&mut self, kind: Kind) {
        if let Kind::Undecided(start) = self.inner().kind {
            self.inner().kind = kind;
            self.json.insert(start, if kind == Kind::Object { '{' } else { '[' });
        }
    }

    fn string(&mut self, text: &str, ended: bool, quote: Quote) -> Option<usize> {
        let is_special = |c: char| c == '\\' || quote.marks.starts_with(c) || quote.is_formatted && matches!(c, '{' | '}');
        let (mut cursor, plain) = (Cursor::new(text, ended), text.find(is_special).unwrap_or(text.len()));
        let (meant, taken) = match text.as_bytes()[0] {
            _ if plain > 0 => (&text[..plain], plain),
            b'\\' if quote.is_raw => {
                let both = cursor.starts_with("\\\\").ok()? || text[1..].starts_with(&quote.marks[..1]);
                (&text[..1 + usize::from(both)], 1 + usize::from(both))
            }
            b'\\' => return self.escape(text, ended),
            b'{' | b'}' if cursor.starts_with(&text[..1].repeat(2)).ok()? => (&text[..1], 2),
            // A placeholder has no value.
            b'{' | b'}' => return Some(self.fail()),
            _ if cursor.accept_here(quote.marks).ok()? && (quote.marks.len() > 1 || may_follow_string(cursor).ok()?) => {
                self.at = At::AfterString;
                return Some(quote.marks.len());
            }
            _ => {
                self.has_bare_quote |= quote.marks.len() == 1;
                (&text[..1], 1)
            }
        };
        self.json.push_str(&string_contents(meant));
        Some(taken)
    }

    /// Takes the escape that `text` begins with. Those that JSON has too are read by its rules.
    fn escape(&mut self, text: &str, ended: bool) -> Option<usize> {
        let (meant, taken) = match text.as_bytes().get(1) {
            Some(b'\n') => return Some(2),
            Some(b'a') => ('\x07', 2),
            Some(b'v') => ('\x0b', 2),
            Some(b'/') => ('\\', 1),
            Some(b'0'..=b'7') => code_point(text, ended, 1, (8, 3))?,
            Some(b'x') => code_point(text, ended, 2, (16, 2))?,
            Some(b'U') => code_point(text, ended, 2, (16, 8))?,
            // Characters by name would need Unicode's table of them.
            Some(b'N') if Cursor::new(text, ended).starts_with("\\N{").ok()? => return Some(self.fail()),
            _ => {
                let (json, taken) = escape(text, ended)?;
                self.json.push_str(json);
                return Some(taken);
            }
        };
        self.json.push_str(&string_contents(meant.encode_utf8(&mut [0; 4])));
        Some(taken)
    }

    fn end_string(&mut self) {
        if self.at == At::AfterString {
            self.give("\"", At::AfterValue);
        }
    }

    fn inner(&mut self) -> &mut Bracket {
        self.open.last_mut().expect("the call's bracket is open")
    }

    fn give(&mut self, json: &str, next: At) {
        self.json.push_str(json);
        self.at = next;
    }

    /// Takes no bytes.
    fn fail(&mut self) -> usize {
        (self.at, self.open) = (At::Broken, Vec::new());
        0
    }
}

/// The JSON for a number as Python writes it, such as `+3`, `.5`, `1_000` or `0x1f`. Leading zeros are allowed.
pub(super) fn number(text: &str) -> Option<String> {
    let unsigned = text.trim_start_matches(['+', '-', ' ']);
    let is_negative = text[..text.len() - unsigned.len()].matches('-').count() % 2 == 1;
    let digits = Some(unsigned).filter(|text| text.starts_with(|c: char| c.is_ascii_digit() || c == '.'))?.replace('_', "");
    let prefix = digits.get(..2).unwrap_or_default().to_ascii_lowercase();
    let json = match [("0x", 16), ("0o", 8), ("0b", 2)].into_iter().find(|(known, _)| *known == prefix) {
        Some((_, radix)) => u128::from_str_radix(&digits[2..], radix).ok()?.to_string(),
        None if digits.parse::<Number>().is_ok() => digits,
        None if digits.bytes().all(|byte| byte.is_ascii_digit()) => digits.parse::<u128>().ok()?.to_string(),
        None => Number::from_f64(digits.parse().ok()?)?.to_string(),
    };
    Some(if is_negative { format!("-{json}") } else { json })
}

/// Whether the arguments of a call with keywords only come next.
pub(super) fn sees_arguments(mut cursor: Cursor<'_>) -> Result<bool, Miss> {
    Ok(cursor.accept_here("(")? && (cursor.sees(")")? || sees_keyword(cursor)?))
}

fn sees_keyword(mut cursor: Cursor<'_>) -> Result<bool, Miss> {
    Ok(!cursor.word(is_identifier_char)?.is_empty() && cursor.sees("=")?)
}

fn is_identifier_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Takes the prefix and the opening quotes of a string.
fn quote(cursor: &mut Cursor<'_>) -> Result<Quote, Miss> {
    let prefix = cursor.word(|c| "rRuUfF".contains(c))?;
    for marks in ["\"\"\"", "'''", "\"", "'"].into_iter().filter(|_| prefix.len() <= 2) {
        if cursor.accept_here(marks)? {
            return Ok(Quote { marks, is_raw: prefix.contains(['r', 'R']), is_formatted: prefix.contains(['f', 'F']) });
        }
    }
    Err(Miss::No)
}

/// Before other text a quote is one that the model did not escape, as in `'it's'`.
fn may_follow_string(mut cursor: Cursor<'_>) -> Result<bool, Miss> {
    for piece in [",", ")", "]", "}", ":", "=", "#", "<", "\\"] {
        if cursor.sees(piece)? {
            return Ok(true);
        }
    }
    Ok(cursor.is_blank()? || sees_keyword(cursor)? || cursor.attempt(quote)?.is_some())
}

/// The character of an escape whose digits begin at `start`, and the escape's bytes. Only octal ones may have fewer than `count`.
/// An invalid escape is a backslash. `None` if more text is needed.
fn code_point(text: &str, ended: bool, start: usize, (radix, count): (u32, usize)) -> Option<(char, usize)> {
    let end = start + text[start..].chars().take(count).take_while(|c| c.is_digit(radix)).count();
    let is_whole = end == start + count;
    if !is_whole && end == text.len() && !ended {
        return None;
    }
    let meant = u32::from_str_radix(&text[start..end], radix).ok().filter(|_| is_whole || radix == 8).and_then(char::from_u32);
    Some(meant.map_or(('\\', 1), |meant| (meant, end)))
}
