//! Gemma 4's strings that lack their opening delimiter, and its values without any.

use super::super::gemma::QUOTE;
use super::super::scan::{Cursor, Miss};
use super::{At, JsonObject, json_literal};
use serde_json::Value;

/// A value that began without a delimiter.
#[derive(Clone, Debug, Default)]
pub(super) struct Bare {
    pub text: String,
    /// The closing bracket of each that is open in it.
    open: Vec<char>,
}

impl JsonObject {
    pub(super) fn bare(&mut self, text: &str, ended: bool, markers: &[&str], out: &mut String) -> Result<usize, Miss> {
        let (cursor, first) = (Cursor::new(text, ended), text.chars().next().ok_or(Miss::More)?);
        if cursor.starts_with(QUOTE)? {
            let string = Value::from(std::mem::take(&mut self.bare).text);
            self.give(&string.to_string(), At::AfterValue, out);
            return Ok(QUOTE.len());
        }
        if self.bare.open.pop_if(|close| *close == first).is_none() && self.ends_bare(first, cursor, markers)? {
            self.end_bare(out);
            return Ok(0);
        }
        self.bare.open.extend([('(', ')'), ('[', ']'), ('{', '}')].iter().find(|(open, _)| *open == first).map(|pair| pair.1));
        self.bare.text.push(first);
        Ok(first.len_utf8())
    }

    /// Python's constants keep their spelling, because the schema may want them as strings. `typed.rs` reads them.
    pub(super) fn end_bare(&mut self, out: &mut String) {
        let text = std::mem::take(&mut self.bare).text;
        let (word, space) = text.split_at(text.trim_end().len());
        self.give(&if is_scalar(word) { word.to_owned() } else { Value::from(word).to_string() }, At::AfterValue, out);
        self.held.extend(space.chars().filter(|c| *c == ' '));
    }

    fn ends_bare(&self, first: char, mut cursor: Cursor<'_>, markers: &[&str]) -> Result<bool, Miss> {
        let in_object = self.open.last() == Some(&'}');
        Ok(match first {
            '}' => true,
            ']' => !in_object,
            ')' => self.keywords && self.open.len() == 1,
            // Text that reaches a delimiter before any colon is no key, but the rest of this string.
            ',' if in_object => {
                let rest = cursor.word(|c| !matches!(c, ':' | '=' | '<' | '{' | '}'))?;
                rest.trim_matches(|c: char| c == ',' || c.is_whitespace()).is_empty() || !cursor.starts_with(QUOTE)?
            }
            ',' => true,
            // A comma is missing before a key with a string, or before one on the line after a number.
            ' ' | '\n' if in_object => {
                let is_key = cursor.word(|c| c.is_alphanumeric() || c == '_')?.starts_with(char::is_alphabetic)
                    && cursor.accept_here(":")?;
                is_key && (cursor.sees(QUOTE)? || first == '\n' && is_scalar(&self.bare.text))
            }
            _ => markers.iter().try_fold(false, |found, marker| Ok(found || cursor.starts_with(marker)?))?,
        })
    }
}

fn is_scalar(word: &str) -> bool {
    word.len() <= super::super::scan::LOOKAHEAD_BYTES_MAX && serde_json::from_str::<Value>(json_literal(word)).is_ok()
}
