//! Finds the end of a key that Gemma 4 has written without quotes, although it may hold the notation's own punctuation.
//!
//! In the template's notation a key ends at the first colon that a value follows. But models also leave out the quotes of strings, so
//! `url:http://host:80` may have the key `url`. The tool's schema decides where it can; otherwise a key has a colon only where the other
//! reading makes no sense.

use std::collections::HashSet;
use std::sync::Arc;

use serde_json::Value;

use super::super::json::json_literal;
use super::super::scan::{Cursor, LOOKAHEAD_BYTES_MAX, Miss};
use super::{CALL_BEGIN, CALL_END, QUOTE};

/// Longest key with punctuation that is read without quotes. The parser must see the start of its value too.
const PUNCTUATED_BYTES_MAX: usize = LOOKAHEAD_BYTES_MAX / 2;

/// Reads the keys of one tool's calls.
#[derive(Clone, Debug, Default)]
pub(in crate::chat) struct KeyReader {
    /// The names of the schema's properties at any depth, and its other texts with punctuation that could be keys.
    declared: Arc<HashSet<String>>,
    /// A grammar has put every string in quotes.
    is_constrained: bool,
}

/// A key as the template's notation has it.
struct Exact<'a> {
    key: &'a str,
    /// Its value is a number or a constant, which could also be the end of a string without quotes.
    has_scalar: bool,
}

impl KeyReader {
    /// O(size of `parameters`).
    pub fn of(parameters: &Value) -> Self {
        let mut declared = HashSet::new();
        collect_keys(parameters, &mut declared);
        Self { declared: Arc::new(declared), is_constrained: false }
    }

    pub fn constrained(self, is_constrained: bool) -> Self {
        Self { is_constrained, ..self }
    }

    /// Takes a key without its colon. It is empty if none begins here.
    pub fn read<'a>(&self, cursor: &mut Cursor<'a>) -> Result<&'a str, Miss> {
        cursor.skip_space();
        if let Some(exact) = exact_key(*cursor)?.filter(|exact| self.is_meant(exact)) {
            cursor.accept_here(exact.key)?;
            return Ok(exact.key);
        }
        if cursor.starts_with("]")? || cursor.starts_with(")")? {
            return Ok("");
        }
        Ok(cursor.word(is_key_char)?.trim_end())
    }

    fn is_meant(&self, exact: &Exact<'_>) -> bool {
        if self.declared.contains(exact.key) {
            return true;
        }
        let Some((head, rest)) = exact.key.split_once(':') else { return false };
        if head.is_empty() || !exact.key.chars().all(|c| c == ':' || is_key_char(c)) {
            return false;
        }
        if self.is_constrained {
            return true;
        }

        // The other reading has the key `head`, and a string without quotes or a missing comma after it.
        let is_one_word = !exact.key.contains(|c: char| c.is_whitespace() || c == '"' || c == '\'');
        let is_url = rest.starts_with("//");
        is_one_word && !self.declared.contains(head) && (is_url || !exact.has_scalar)
    }
}

/// Whether a key has no punctuation of the notation, so that it is read without quotes whatever the schema says.
pub(in crate::chat) fn is_plain(key: &str) -> bool {
    let is_plain_char = |c: char| is_key_char(c) && !matches!(c, '"' | '\'' | '[' | ']' | '(' | ')');
    key.trim() == key && key.chars().all(is_plain_char) && (1..LOOKAHEAD_BYTES_MAX).contains(&key.len())
}

/// Whether a key is read without quotes if the schema declares it. One such as `a:1,b` is not, since it spells other members.
pub(in crate::chat) fn is_readable(key: &str) -> bool {
    if key.is_empty() || key.len() > PUNCTUATED_BYTES_MAX || key.starts_with(char::is_whitespace) {
        return false;
    }
    let member = format!("{key}:{QUOTE}");
    exact_key(Cursor::new(&member, true)).is_ok_and(|exact| exact.is_some_and(|exact| exact.key == key))
}

fn is_key_char(c: char) -> bool {
    !matches!(c, ':' | '=' | ',' | '{' | '}' | '<' | '\n')
}

/// The text up to the first colon that a value follows. `None` if a marker comes first, or if the text begins as no key does.
fn exact_key(start: Cursor<'_>) -> Result<Option<Exact<'_>>, Miss> {
    for other in [",", "}", "]", ")", "\"", "'", CALL_BEGIN] {
        if start.starts_with(other)? {
            return Ok(None);
        }
    }

    let mut cursor = start;
    loop {
        cursor.word(|c| c != ':' && c != '<')?;
        if cursor.is_at_end()? || cursor.starts_with(QUOTE)? || cursor.starts_with(CALL_END)? {
            return Ok(None);
        }
        if cursor.accept_here("<")? {
            continue;
        }

        let key = cursor.since(start);
        cursor.accept_here(":")?;
        if cursor.sees(QUOTE)? || cursor.sees("{")? || cursor.sees("[")? {
            return Ok(Some(Exact { key, has_scalar: false }));
        }
        if sees_scalar(cursor)? {
            return Ok(Some(Exact { key, has_scalar: true }));
        }
    }
}

/// Whether a number or a constant comes next, and then the end of its member.
fn sees_scalar(mut cursor: Cursor<'_>) -> Result<bool, Miss> {
    let word = cursor.word(|c| c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.'))?;
    let is_scalar = serde_json::from_str::<serde::de::IgnoredAny>(json_literal(word)).is_ok();
    Ok(is_scalar && (cursor.sees(",")? || cursor.sees("}")?))
}

/// Keys also come from `required`, `propertyNames` and listed objects, so any text of the schema may be one.
fn collect_keys(schema: &Value, keys: &mut HashSet<String>) {
    let add_if_punctuated = |text: &str, keys: &mut HashSet<String>| {
        if text.len() <= PUNCTUATED_BYTES_MAX && !is_plain(text) && is_readable(text) {
            keys.insert(text.to_owned());
        }
    };
    match schema {
        Value::String(text) => add_if_punctuated(text, keys),
        Value::Array(items) => {
            for item in items {
                collect_keys(item, keys);
            }
        }
        Value::Object(fields) => {
            let properties = schema["properties"].as_object().into_iter().flat_map(|properties| properties.keys());
            keys.extend(properties.filter(|name| is_plain(name)).cloned());
            for (key, field) in fields {
                add_if_punctuated(key, keys);
                collect_keys(field, keys);
            }
        }
        _ => {}
    }
}
