//! Reads the arguments of a call that gives each its own tags (Qwen3-Coder, GLM, DSML), and passes them on as JSON while they arrive.
//!
//! Values are not escaped, and models leave out closing tags, so `unescaped.rs` decides where a value ends.

mod markup;
mod value;

use self::markup::TagMarkup;
use self::value::TaggedValue;
use super::format::{Syntax, Tags};
use super::parameters::Types;
use super::scan::{Cursor, Miss};
use super::unescaped::{Context, Keys, Piece, Unescaped};
use serde_json::Value;

#[derive(Clone, Debug)]
pub(super) struct Tagged {
    markup: TagMarkup,
    at: At,
    keys: Keys,
    /// Finds the end of the present value.
    extent: Box<Unescaped>,
    /// The bytes of the value's leading padding that have not been passed. An empty value shares them with its end.
    padding_bytes: usize,
    value: Box<TaggedValue>,
    /// A value has ended that was given in part and is not valid. The call is read to its end, but nothing more is given.
    is_broken: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum At {
    /// Before an argument, or the end of the call.
    Key,
    ValueStart,
    Value,
    Ended {
        valid: bool,
    },
}

/// An argument's opening tag.
struct Key<'a> {
    name: &'a str,
    /// What the tag says of the value, if anything.
    is_string: Option<bool>,
    /// No part of the tag is missing.
    is_whole: bool,
}

impl Tagged {
    pub fn new(syntaxes: &'static [Syntax], tags: &'static Tags) -> Self {
        Self {
            markup: TagMarkup { syntaxes, tags, is_padded: false, is_scalar: false },
            at: At::Key,
            keys: Keys::default(),
            extent: Box::default(),
            padding_bytes: 0,
            value: Box::default(),
            is_broken: false,
        }
    }

    /// Once the arguments have ended, whether the text that was given out is valid.
    pub fn ended(&self) -> Option<bool> {
        if let At::Ended { valid } = self.at { Some(valid) } else { None }
    }

    /// As `Parser::step`.
    pub fn step(&mut self, text: &str, context: &mut Context<'_>, out: &mut String) -> Option<usize> {
        let mut dropped = String::new();
        let out = if self.is_broken { &mut dropped } else { out };
        match self.at {
            At::Ended { .. } => None,
            At::Key => self.begin_value(Cursor::new(text, context.ending.is_some()), context, out).ok(),
            At::ValueStart => {
                let padding = self.markup.tags.padding;
                self.markup.is_padded = text.starts_with(padding);
                self.markup.is_scalar = self.value.is_scalar();
                self.padding_bytes = if self.markup.is_padded { padding.len() } else { 0 };
                *self.extent = Unescaped::default();
                self.at = At::Value;
                Some(0)
            }
            At::Value => self.value(text, context, out),
        }
    }

    /// The model has ended the call.
    pub fn close(&mut self, out: &mut String) {
        match self.at {
            At::Ended { .. } => return,
            _ if self.is_broken || self.keys.may_have_lost_one() => return self.cut_off(out),
            At::Value if !self.extent.may_end_unclosed() => return self.cut_off(out),
            At::ValueStart => return self.cut_off(out),
            At::Value => self.end_value(out),
            At::Key => {}
        }
        if !self.is_broken {
            out.push_str(if self.keys.given.is_empty() { "{}" } else { "}" });
        }
        self.at = At::Ended { valid: !self.is_broken };
    }

    /// The output limit has ended the call, which may lack arguments.
    pub fn cut_off(&mut self, out: &mut String) {
        if self.at == At::Value && !self.is_broken {
            std::mem::take(&mut self.value).cut_off(out);
        }
        if self.ended().is_none() {
            self.at = At::Ended { valid: false };
        }
    }

    fn begin_value(&mut self, mut cursor: Cursor<'_>, context: &Context<'_>, out: &mut String) -> Result<usize, Miss> {
        let TagMarkup { syntaxes, tags, .. } = self.markup;
        let Some(Key { name: key, is_string, .. }) = cursor.attempt(|cursor| key(tags, cursor))? else {
            if let Some(stray) = stray_text(cursor, &[tags.key_open, syntaxes[0].tail[0]])? {
                return Ok(stray);
            } else if cursor.sees_tag(&[tags.key_open])? {
                self.cut_off(out)
            } else {
                self.close(out)
            }
            return Ok(0);
        };
        let before = if self.keys.given.is_empty() { "{" } else { ", " };
        out.push_str(&format!("{before}{}: ", Value::from(key)));
        *self.value = TaggedValue::begin(Types::of(context.parameters, key).marked(is_string), out);
        self.keys.given.insert(key.to_owned());
        self.at = At::ValueStart;
        Ok(cursor.taken)
    }

    fn value(&mut self, text: &str, context: &mut Context<'_>, out: &mut String) -> Option<usize> {
        let bytes = match self.extent.step(text, &self.markup, &mut self.keys, context)? {
            Piece::Value(bytes) => bytes,
            Piece::End(bytes) => {
                self.end_value(out);
                return Some(bytes);
            }
        };
        let part = &text[std::mem::take(&mut self.padding_bytes)..bytes];
        self.value.push(part, out);
        Some(bytes)
    }

    fn end_value(&mut self, out: &mut String) {
        let mut value = std::mem::take(&mut self.value);
        if !value.end(out) {
            value.cut_off(out);
            self.is_broken = true;
        }
        self.at = At::Key;
    }
}

/// Reads up to a value and gives its key.
fn key<'a>(tags: &Tags, cursor: &mut Cursor<'a>) -> Result<Key<'a>, Miss> {
    if !cursor.accept_tag(tags.key_open)? {
        return Err(Miss::No);
    }
    let is_quote = |c: char| c == '"' || c == '\'' && tags.key_open.ends_with('"');
    let unquoted = |text: &'a str| text.trim().trim_matches(is_quote).trim();
    let key = cursor.word(|c| !matches!(c, '<' | '>' | '\n'))?;
    let attribute = key.rsplit_once(" string=").filter(|_| tags.typed);
    let (name, is_string) = attribute.map_or((unquoted(key), None), |(name, flag)| (unquoted(name), unquoted(flag).parse().ok()));
    let mut is_whole = true;
    for piece in tags.key_close {
        // A closing quote is taken with the key.
        is_whole &= cursor.accept(&[piece])? || *piece == "\"";
    }
    if name.is_empty() { Err(Miss::No) } else { Ok(Key { name, is_string, is_whole }) }
}

/// The bytes of text that stands outside any tag, if one of `tags` follows it.
pub(super) fn stray_text(mut cursor: Cursor<'_>, tags: &[&str]) -> Result<Option<usize>, Miss> {
    let is_stray = !cursor.word(|c| c != '<')?.is_empty() && cursor.sees_tag(tags)?;
    Ok(is_stray.then_some(cursor.taken))
}
