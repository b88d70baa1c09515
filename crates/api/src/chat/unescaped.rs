//! Finds the end of a value in the formats that escape nothing, where a value may hold its own format's markup.
//!
//! A value streams up to the first markup that could end it. That end is taken at once if the value has no open markup and a new
//! declared argument or another call follows. Otherwise it is a candidate, and the text after it is held: a later end that nothing
//! after the candidate has opened replaces it. If two readings remain, the value never ends, so that its call is not valid JSON.
//!
//! `tagged/markup.rs` and `json/verbatim.rs` recognize the markup of their formats.

use super::parser::Ending;
use super::scan::{Cursor, HELD_BYTES_MAX, Miss, Rereads};
use serde_json::Value;
use std::collections::HashSet;

/// Entries of `required` that are searched for a key. Later ones count as optional.
const REQUIRED_MAX: usize = 256;
/// Bytes of plain text whose search counts as one step of [`Rereads`].
const BYTES_PER_STEP: usize = 32;

/// What a value's reader needs to know of its call and its answer.
pub(super) struct Context<'a> {
    /// The tool's schema, or null.
    pub parameters: &'a Value,
    pub is_strict: bool,
    /// Set once no more text comes.
    pub ending: Option<Ending>,
    pub follows_call: bool,
    /// The exact end of a call is taken at once.
    pub is_eager: bool,
    pub rereads: &'a mut Rereads,
}

/// Markup in or after a value.
pub(super) struct Mark {
    pub bytes: usize,
    pub role: Role,
    /// Set if the value could end here.
    pub end: Option<End>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Text,
    /// The header of a call. It is `exact` if it is spaced like the call around it.
    OpenCall {
        exact: bool,
    },
    OpenValue,
    CloseValue,
    CloseCall,
    CloseValueAndCall,
}

#[derive(Clone, Debug)]
pub(super) struct End {
    /// Of the value's closing delimiter, with its padding.
    pub bytes: usize,
    pub fit: Fit,
    pub next: Next,
}

/// How closely an end follows the template.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fit {
    /// It counts only if no closing delimiter ends the value later.
    LastResort,
    /// The closing delimiter is missing, or all those of the call are.
    Unclosed,
    /// Other markup or a line break is missing.
    Loose,
    Exact,
}

/// What follows a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Argument(String),
    /// More of the array or inner object that the value is in.
    Element,
    /// The call's end, and another call.
    Call,
    /// The call's end, and other text.
    Text,
    Nothing,
}

/// The names of one call's arguments.
#[derive(Clone, Debug, Default)]
pub(super) struct Keys {
    pub given: HashSet<String>,
    /// Declared arguments whose markup was read as part of a value.
    absorbed: HashSet<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyKind {
    Required,
    Optional,
    Undeclared,
    /// It was given before, or a strict tool lacks it.
    Impossible,
}

impl Keys {
    pub fn kind(&self, key: &str, context: &Context<'_>) -> KeyKind {
        let parameters = context.parameters;
        let declared = parameters["properties"].as_object().filter(|declared| !declared.is_empty());
        if key.is_empty() || self.given.contains(key) {
            KeyKind::Impossible
        } else if required(parameters).any(|name| name == key) {
            KeyKind::Required
        } else if declared.is_none_or(|declared| declared.contains_key(key)) {
            KeyKind::Optional
        } else if context.is_strict && parameters.get("additionalProperties").is_none_or(|other| *other == false) {
            KeyKind::Impossible
        } else {
            KeyKind::Undeclared
        }
    }

    /// Whether an argument is missing that may have been mistaken for text.
    pub(crate) fn may_have_lost_one(&self) -> bool {
        !self.absorbed.is_subset(&self.given)
    }
}

fn required(parameters: &Value) -> impl Iterator<Item = &str> {
    parameters["required"].as_array().into_iter().flatten().take(REQUIRED_MAX).filter_map(Value::as_str)
}

/// The markup of a format.
pub(super) trait Markup {
    fn may_begin_with(&self, first: char) -> bool;

    /// The mark at `cursor`, before which stands the character `previous`.
    fn read(&self, cursor: Cursor<'_>, previous: char, kind: &dyn Fn(&str) -> KeyKind) -> Result<Mark, Miss>;
}

impl Mark {
    /// One ASCII character that begins no markup.
    pub const TEXT: Self = Self { bytes: 1, role: Role::Text, end: None };
}

/// What a text begins with, and its bytes.
pub(super) enum Piece {
    Value(usize),
    End(usize),
}

/// The reader of one value.
#[derive(Clone, Debug, Default)]
pub(super) struct Unescaped {
    /// The end that the held text begins with.
    candidate: Option<Candidate>,
    /// Of the held text.
    scanned_bytes: usize,
    previous: char,
    /// Values and calls that the scanned text has opened and not closed.
    open_values: usize,
    open_calls: usize,
    extent: Extent,
    shape: Shape,
    is_ambiguous: bool,
}

/// How far the scanned text reaches if each exact end of a call is taken at its word.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Extent {
    #[default]
    Within,
    PastCall,
    InLaterCall,
}

/// The value so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Shape {
    #[default]
    Blank,
    /// One line without tags.
    Line,
    Other,
    /// It holds a former candidate.
    Markup,
}

#[derive(Clone, Debug)]
struct Candidate {
    end: End,
    trust: Trust,
    /// The value before it has no open markup.
    is_balanced: bool,
    /// The state of the text after it, supposing that it is the end.
    open_values: usize,
    is_in_call: bool,
    /// A later end could be the value's too.
    has_rival: bool,
    /// Declared arguments from here on, which a later end would absorb.
    keys: HashSet<String>,
}

/// When a candidate is the end of its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trust {
    AtOnce,
    UnlessReplaced,
    WithoutRival,
    Never,
}

impl Unescaped {
    /// Whether the end of the answer may stand for the missing end of the value.
    pub(crate) fn may_end_unclosed(&self) -> bool {
        !self.is_ambiguous && self.open_calls == 0
    }

    /// `text` is what has not been given as a piece. `None` if more text is needed.
    pub fn step(&mut self, text: &str, markup: &impl Markup, keys: &mut Keys, context: &mut Context<'_>) -> Option<Piece> {
        while !self.is_ambiguous {
            let rest = &text[self.scanned_bytes..];
            let plain = rest.find(|first| markup.may_begin_with(first)).unwrap_or(rest.len());
            if self.scanned_bytes > HELD_BYTES_MAX {
                break;
            } else if rest.is_empty() {
                context.ending?;
                context.rereads.add(text.len() / BYTES_PER_STEP + text.matches(|first| markup.may_begin_with(first)).count());
                match self.candidate.take().filter(|candidate| candidate.stands(context)) {
                    Some(candidate) => return Some(Piece::End(candidate.end.bytes)),
                    None => break,
                }
            }
            let cursor = Cursor::new(rest, context.ending.is_some());
            let mark = match plain {
                0 => markup.read(cursor, self.previous, &|key| keys.kind(key, context)).ok()?,
                bytes => Mark { bytes, ..Mark::TEXT },
            };
            if let Some(piece) = self.weigh(&mark, keys, context) {
                return Some(piece);
            }
            self.pass(&mark, &rest[..mark.bytes]);
            if self.candidate.is_none() {
                return Some(Piece::Value(mark.bytes));
            }
            self.scanned_bytes += mark.bytes;
        }
        self.is_ambiguous = true;
        Some(Piece::Value(text.len()))
    }

    /// Compares the mark's end with the candidate. A mark that replaces the candidate is read again by the next step.
    fn weigh(&mut self, mark: &Mark, keys: &mut Keys, context: &Context<'_>) -> Option<Piece> {
        let end = mark.end.as_ref()?;
        if let Some(replaced) = self.candidate.take_if(|candidate| mark.role != Role::OpenValue && candidate.yields_to(end)) {
            // With several calls, the surplus end could belong to a value of either.
            self.is_ambiguous = self.extent == Extent::InLaterCall || self.extent == Extent::PastCall && context.follows_call;
            self.shape = Shape::Markup;
            keys.absorbed.extend(replaced.keys);
            return Some(Piece::Value(std::mem::take(&mut self.scanned_bytes)));
        }
        let key = if let Next::Argument(key) = &end.next { Some(key) } else { None };
        let kind = key.map(|key| keys.kind(key, context));
        let mut candidate = match self.candidate.take() {
            Some(mut candidate) => {
                candidate.has_rival |= end.fit == Fit::Exact || mark.role == Role::CloseCall && !candidate.is_in_call;
                candidate
            }
            None => self.nominate(end.clone(), kind, keys, context),
        };
        if candidate.trust == Trust::AtOnce {
            return Some(Piece::End(end.bytes));
        }
        if end.fit == Fit::Exact && (kind == Some(KeyKind::Required) || kind == Some(KeyKind::Optional) && self.open_calls == 0) {
            candidate.keys.extend(key.cloned());
        }
        self.candidate = Some(candidate);
        self.is_ambiguous = context.rereads.is_spent();
        None
    }

    fn nominate(&self, mut end: End, kind: Option<KeyKind>, keys: &Keys, context: &Context<'_>) -> Candidate {
        let is_balanced = self.open_values == 0 && self.open_calls == 0;
        if end.fit == Fit::Unclosed && !is_balanced {
            end.fit = Fit::LastResort;
        }
        let trust = self.trust(&end, kind, keys, context);
        Candidate { end, trust, is_balanced, open_values: 0, is_in_call: true, has_rival: false, keys: HashSet::new() }
    }

    /// `kind` is that of the argument after the end.
    fn trust(&self, end: &End, kind: Option<KeyKind>, keys: &Keys, context: &Context<'_>) -> Trust {
        let is_past_call = self.extent != Extent::Within;
        let is_clean = self.open_values == 0 && self.open_calls == 0 && !is_past_call;
        let is_undeclared = kind == Some(KeyKind::Undeclared);
        match (end.fit, &end.next) {
            // The model may have stopped at the end of a call that it quoted.
            _ if self.open_calls > 0 && self.open_values > 0 => Trust::Never,
            _ if kind == Some(KeyKind::Impossible) => Trust::Never,
            (_, Next::Call | Next::Text | Next::Nothing) if keys.may_have_lost_one() => Trust::Never,
            (_, Next::Text) if is_past_call => Trust::Never,
            (Fit::Exact, _) if is_undeclared && is_clean && self.shape != Shape::Markup => Trust::UnlessReplaced,
            _ if is_undeclared => Trust::WithoutRival,
            (Fit::Exact | Fit::Loose, Next::Argument(_) | Next::Element) if is_clean => Trust::AtOnce,
            (Fit::Exact, Next::Call) if is_clean && required(context.parameters).all(|key| keys.given.contains(key)) => {
                Trust::AtOnce
            }
            (Fit::Exact, _) if is_clean && context.is_eager => Trust::AtOnce,
            (Fit::Exact, Next::Call | Next::Text) if self.open_calls > 0 => Trust::WithoutRival,
            (Fit::Exact, _) => Trust::UnlessReplaced,
            (Fit::Loose, Next::Call) if is_clean => Trust::UnlessReplaced,
            (Fit::Unclosed, _) if kind == Some(KeyKind::Required) => Trust::UnlessReplaced,
            (Fit::Unclosed, Next::Argument(_) | Next::Call) if self.shape == Shape::Line => Trust::UnlessReplaced,
            _ => Trust::WithoutRival,
        }
    }

    /// Moves over a mark, whose text is `written`.
    fn pass(&mut self, mark: &Mark, written: &str) {
        let is_exact = mark.end.as_ref().is_some_and(|end| end.fit == Fit::Exact);
        self.extent = match (self.extent, mark.role) {
            (Extent::Within, Role::CloseValueAndCall) if is_exact && self.open_calls == 0 => Extent::PastCall,
            (Extent::PastCall, Role::OpenCall { .. } | Role::OpenValue) => Extent::InLaterCall,
            (extent, _) => extent,
        };
        self.open_calls += usize::from(mark.role == Role::OpenCall { exact: true });
        self.open_calls = self.open_calls.saturating_sub(mark.role.closes_call().into());
        self.open_values += usize::from(mark.role == Role::OpenValue);
        self.open_values = self.open_values.saturating_sub(mark.role.closes_value().into());
        self.previous = written.trim_end_matches(' ').chars().next_back().unwrap_or(self.previous);
        match &mut self.candidate {
            Some(candidate) => candidate.pass(mark.role),
            None => self.shape = written.chars().fold(self.shape, Shape::with),
        }
    }
}

impl Candidate {
    /// Whether the later `end` shows that this candidate is part of the value.
    fn yields_to(&self, end: &End) -> bool {
        let is_surplus = self.open_values == 0 && end.fit >= self.end.fit;
        let repeats_key = matches!(end.next, Next::Argument(_)) && end.next == self.end.next && !self.has_rival && self.is_in_call;
        end.fit >= Fit::Loose && (self.end.fit == Fit::LastResort || is_surplus || repeats_key)
    }

    /// Whether it is the end, once the answer is over.
    fn stands(&self, context: &Context<'_>) -> bool {
        let is_trusted = self.trust == Trust::UnlessReplaced || self.trust == Trust::WithoutRival && !self.has_rival;
        is_trusted && (context.ending == Some(Ending::ByModel) || self.end.fit == Fit::Exact && self.is_balanced)
    }

    fn pass(&mut self, role: Role) {
        self.is_in_call |= matches!(role, Role::OpenCall { .. });
        self.open_values += usize::from(role == Role::OpenValue && self.is_in_call);
        self.open_values = self.open_values.saturating_sub(role.closes_value().into());
        self.is_in_call &= !(role.closes_call() && self.open_values == 0);
    }
}

impl Role {
    fn closes_value(self) -> bool {
        matches!(self, Self::CloseValue | Self::CloseValueAndCall)
    }

    fn closes_call(self) -> bool {
        matches!(self, Self::CloseCall | Self::CloseValueAndCall)
    }
}

impl Shape {
    fn with(self, next: char) -> Self {
        match (self, next) {
            (Self::Blank | Self::Line, '<') | (Self::Line, '\n') => Self::Other,
            (Self::Blank, _) if !next.is_whitespace() => Self::Line,
            _ => self,
        }
    }
}
