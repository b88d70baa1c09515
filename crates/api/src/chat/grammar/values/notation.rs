//! How each notation writes strings, constants and keys.
//!
//! Values stand on one line, with at most one space after `,` and `:`, so that a model cannot go on writing whitespace.

use super::super::rules::Count;
use super::super::strings::Spelling;
use super::super::without;
use super::{Alternative, Values};
use crate::chat::constraint::literal;
use crate::chat::gemma::{self, QUOTE};
use crate::chat::schema::pattern::Language;

pub(in crate::chat::grammar) const COMMA: &str = "/, ?/";
const COLON: &str = "/: ?/";
/// An undeclared key that Gemma's parser reads without quotes. Its only colons are those of a URL's scheme, which no value can follow.
const BARE_KEY: &str = r#"/[^\s,{}\])<:="'\x00-\x1f](?:(?:[^,{}<:=\x00-\x1f]|:\/\/){0,126}[^\s,{}<:="'\x00-\x1f])?/"#;
/// What such a key may have after another colon, as in `dc:title`, with the next colon.
const KEY_SEGMENT: &str = r"/[0-9A-Za-z_][0-9A-Za-z_.\/#-]{0,63}:/";
const KEY_SEGMENTS: Count = Count { min: 0, max: Some(4) };

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::chat::grammar) enum Notation {
    Json,
    /// Python's literals, and JSON's.
    Python,
    /// Bare keys, and unescaped strings between two quote markers. It has the marker's token, if that is a special one.
    Gemma(Option<String>),
}

impl Notation {
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Json => "json",
            Self::Python => "python",
            Self::Gemma(_) => "gemma",
        }
    }

    pub const fn comma(&self) -> &'static str {
        if matches!(self, Self::Gemma(_)) { r#"",""# } else { COMMA }
    }

    const fn spellings(&self) -> &'static [Spelling] {
        match self {
            Self::Json => &[Spelling::Json],
            Self::Python => &[Spelling::Python('"'), Spelling::Python('\'')],
            Self::Gemma(_) => &[Spelling::Raw],
        }
    }
}

impl Alternative<'_> {
    /// The terminal of a constant or a number. `in_python` adds Python's names of the constants.
    pub fn scalar(&self, in_python: bool) -> Option<String> {
        match self {
            Self::Number(terminal) => Some(terminal.clone()),
            Self::Constant(json) if !in_python => Some(literal(json)),
            Self::Constant("null") => Some(r#""null" | "None""#.into()),
            Self::Constant("true") => Some(r#""true" | "True""#.into()),
            Self::Constant(_) => Some(r#""false" | "False""#.into()),
            _ => None,
        }
    }
}

impl<'s> Values<'_, 's> {
    /// The name of a rule or terminal for any of these values, of which there is at least one.
    pub(in crate::chat::grammar) fn expression(&mut self, alternatives: &[Alternative<'s>]) -> String {
        let mut each = self.strings(alternatives);
        let scalars: Vec<String> = alternatives.iter().filter_map(|one| one.scalar(self.notation == Notation::Python)).collect();
        if !scalars.is_empty() {
            each.push(self.rules.terminal(&scalars.join(" | ")));
        }
        each.extend(
            alternatives.iter().filter_map(|one| if let Alternative::Rule(rule, _) = one { Some(rule.clone()) } else { None }),
        );

        assert!(!each.is_empty(), "a value has an alternative");
        if each.len() == 1 { each.remove(0) } else { self.rules.shared_rule(&each.join(" | ")) }
    }

    /// The names for the strings among these values, with their quotes. In JSON they are terminals.
    pub(in crate::chat::grammar) fn strings(&mut self, alternatives: &[Alternative<'s>]) -> Vec<String> {
        let mut each = Vec::new();
        for spelling in self.notation.spellings() {
            let mut choices = Vec::new();
            for alternative in alternatives {
                match alternative {
                    Alternative::Choice(choice) => choices.push(spelling.text(choice, self.rules)),
                    Alternative::Text(text) => {
                        let contents = text.contents(*spelling, self.rules);
                        each.push(self.quoted(*spelling, &contents));
                    }
                    _ => {}
                }
            }
            if !choices.is_empty() {
                each.push(self.quoted(*spelling, &choices.join(" | ")));
            }
        }
        each
    }

    fn quoted(&mut self, spelling: Spelling, contents: &str) -> String {
        let Notation::Gemma(token) = &self.notation else { return self.rules.terminal(&spelling.quoted(contents)) };
        let contents = format!("({contents}) & {}", without(QUOTE));
        match token {
            Some(token) => {
                let contents = self.rules.terminal(&contents);
                self.rules.shared_rule(&format!("{token} {contents} {token}"))
            }
            None => self.rules.terminal(&format!("{0} ({contents}) {0}", literal(QUOTE))),
        }
    }

    /// A key that the schema names, with its colon.
    pub(in crate::chat::grammar) fn key(&mut self, key: &'s str) -> String {
        if matches!(self.notation, Notation::Gemma(_)) {
            return self.gemma_key(key);
        }

        let has_one_spelling = self.notation == Notation::Json && Spelling::Json.text(key, self.rules) == literal(key);
        let quoted = if has_one_spelling { literal(&literal(key)) } else { self.expression(&[Alternative::Choice(key)]) };
        format!("{quoted} {COLON}")
    }

    /// The template writes every key without quotes. One with punctuation may have them too.
    fn gemma_key(&mut self, key: &'s str) -> String {
        if gemma::is_plain(key) {
            return literal(&format!("{key}:"));
        }
        let quoted = format!(r#"{} ":""#, self.expression(&[Alternative::Choice(key)]));
        if gemma::is_readable(key) { format!("({} | {quoted})", colon_lexemes(key)) } else { quoted }
    }

    /// One of `keys`, or else any key, with its colon.
    pub(super) fn other_key(&mut self, keys: Option<&Language>) -> String {
        let mut each = Vec::new();
        for spelling in self.notation.spellings() {
            let contents = match keys {
                Some(keys) => spelling.language(keys, self.rules),
                None => spelling.free(Count::default(), self.rules),
            };
            let quoted = self.quoted(*spelling, &contents);
            if *spelling == Spelling::Raw {
                each.push(format!(r#"{quoted} ":""#));
                let bare = self.rules.terminal(&format!(r#"({BARE_KEY} & {contents}) ":""#));
                // A language of keys cannot be checked across several lexemes.
                let segments = if keys.is_none() { KEY_SEGMENTS.repeat(KEY_SEGMENT) } else { String::new() };
                each.push(format!("{bare} {segments}"));
            } else {
                each.push(format!("{quoted} {COLON}"));
            }
        }
        format!("({})", each.join(" | "))
    }
}

/// A key and its colon, with a lexeme for the text up to each colon. The lexer does not go back, so a single one for `a:title:` would
/// take the `t` of `a:true`. A URL's scheme ends no lexeme, as in [`BARE_KEY`].
fn colon_lexemes(key: &str) -> String {
    let mut lexemes: Vec<String> = Vec::new();
    for piece in format!("{key}:").split_inclusive(':') {
        match lexemes.last_mut().filter(|_| piece.starts_with("//")) {
            Some(scheme) => scheme.push_str(piece),
            None => lexemes.push(piece.to_owned()),
        }
    }
    lexemes.iter().map(|lexeme| literal(lexeme)).collect::<Vec<_>>().join(" ")
}
