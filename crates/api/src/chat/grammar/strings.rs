//! The terminals of strings, in every way that a model may spell their characters.
//!
//! A model that may not write `\u00f8` does not write `ø` instead. By then it has written `\u00`, and takes any escape that is left.
//! So each character has all its escapes, also in a pattern, a listed value or a key.

use std::fmt::Write;

use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, Hir, HirKind};

use super::super::constraint::literal;
use super::super::schema::pattern::{Language, Pattern};
use super::BYTES;
use super::rules::{Count, Rules};

/// Characters of a grammar's keys and listed strings that get escapes. Later ones have the spelling of JavaScript's serialiser.
const ESCAPED_CHARACTERS_MAX: usize = 8192;
/// The characters that JSON escapes with a letter or with themselves.
const SHORT_ESCAPES: [(char, &str); 7] =
    [('"', "\""), ('\\', r"\\"), ('\x08', "b"), ('\x0c', "f"), ('\n', "n"), ('\r', "r"), ('\t', "t")];
const ASTRAL_START: u32 = 0x1_0000;

/// How the characters of a string are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Spelling {
    /// As they are, between tags or special tokens.
    Raw,
    Json,
    /// In a Python string between these quotes.
    Python(char),
}

/// Whether no serialiser escapes this character. Where a string is not free, it then has one spelling, so that a grammar can
/// prescribe a key in the tokenizer's own tokens.
fn is_plain(character: char) -> bool {
    matches!(character, ' '..='~') && !"\"\\/<>&'".contains(character)
}

impl Spelling {
    /// `contents` between this spelling's quotes.
    pub fn quoted(self, contents: &str) -> String {
        match self {
            Self::Raw => contents.to_owned(),
            Self::Json | Self::Python('"') => format!(r#""\"" ({contents}) "\"""#),
            Self::Python(_) => format!(r#""'" ({contents}) "'""#),
        }
    }

    /// Any text of so many characters, each with any escape.
    pub fn free(self, length: Count, rules: &mut Rules) -> String {
        let character = rules.remembered(format!("any character {self:?}"), |rules| {
            let all = class([('\0', char::MAX)]);
            rules.terminal(&self.spelled(&all, &all))
        });
        length.repeat(&character)
    }

    /// Exactly this text.
    pub fn text(self, text: &str, rules: &mut Rules) -> String {
        if self == Self::Raw || text.chars().all(is_plain) {
            return literal(text);
        }
        rules.escaped_characters += text.chars().filter(|character| !is_plain(*character)).count();
        if rules.escaped_characters > ESCAPED_CHARACTERS_MAX {
            let json = serde_json::Value::from(text).to_string();
            let contents = &json[1..json.len() - 1];
            return literal(&if self == Self::Python('\'') { contents.replace('\'', r"\'") } else { contents.to_owned() });
        }
        self.characters(text, rules)
    }

    /// The strings in which a pattern finds a match. Its language must not be empty.
    pub fn pattern(self, pattern: &Pattern, rules: &mut Rules) -> String {
        rules.remembered(format!("pattern {self:?} {}", pattern.source), |rules| self.language(&pattern.language, rules))
    }

    pub fn language(self, language: &Language, rules: &mut Rules) -> String {
        let mut joined = |parts: &[Language], operator: &str| {
            assert!(!parts.is_empty(), "an empty language has no terminal");
            parts.iter().map(|part| self.language(part, rules)).collect::<Vec<_>>().join(operator)
        };
        let body = match language {
            Language::Concat(parts) => joined(parts, " "),
            Language::Union(parts) => joined(parts, " | "),
            Language::Intersection(parts) => joined(parts, " & "),
            Language::Complement(inner) => format!("~{}", self.language(inner, rules)),
            Language::Regex(hir) => self.regex(hir, rules),
            Language::Bytes => BYTES.to_owned(),
        };
        rules.terminal(&body)
    }

    /// A sequence without `|` at its top. Groups get names, since Lark's parser allows little nesting.
    fn regex(self, hir: &Hir, rules: &mut Rules) -> String {
        match hir.kind() {
            HirKind::Empty => literal(""),
            HirKind::Literal(bytes) => self.characters(&String::from_utf8_lossy(&bytes.0), rules),
            _ if has_only_plain_characters(hir) => format!("/{hir}/"),
            HirKind::Class(Class::Unicode(members)) => self.class(members, rules),
            HirKind::Class(Class::Bytes(members)) => {
                self.class(&members.to_unicode_class().unwrap_or(ClassUnicode::empty()), rules)
            }
            HirKind::Capture(group) => self.regex(&group.sub, rules),
            HirKind::Concat(parts) => parts.iter().map(|part| self.regex(part, rules)).collect::<Vec<_>>().join(" "),
            HirKind::Alternation(options) => {
                let each: Vec<String> = options.iter().map(|option| self.regex(option, rules)).collect();
                rules.terminal(&each.join(" | "))
            }
            HirKind::Repetition(repeated) => {
                let once = self.regex(&repeated.sub, rules);
                rules.terminal(&Count { min: repeated.min, max: repeated.max }.repeat(&once))
            }
            HirKind::Look(_) => unreachable!("a language has no anchors"),
        }
    }

    fn characters(self, text: &str, rules: &mut Rules) -> String {
        let mut pieces = Vec::new();
        for run in text.split_inclusive(|character| !is_plain(character)) {
            let escapable = run.chars().next_back().filter(|last| !is_plain(*last));
            let plain = &run[..run.len() - escapable.map_or(0, char::len_utf8)];
            if !plain.is_empty() {
                pieces.push(literal(plain));
            }
            if let Some(character) = escapable {
                pieces.push(self.class(&class([(character, character)]), rules));
            }
        }
        pieces.join(" ")
    }

    fn class(self, members: &ClassUnicode, rules: &mut Rules) -> String {
        rules.remembered(format!("class {self:?} {}", written(members)), |rules| {
            let mut escapable = members.clone();
            escapable.difference(&class((' '..='~').filter(|character| is_plain(*character)).map(|plain| (plain, plain))));
            rules.terminal(&self.spelled(members, &escapable))
        })
    }

    /// A regular expression for one of `members`, of which the `escapable` ones may be written by their code.
    fn spelled(self, members: &ClassUnicode, escapable: &ClassUnicode) -> String {
        let mut raw = members.clone();
        let mut short = SHORT_ESCAPES.to_vec();
        match self {
            Self::Raw => return format!("/{}/", written(members)),
            Self::Json => {
                raw.difference(&class([('\0', '\x1f'), ('"', '"'), ('\\', '\\')]));
                short.push(('/', r"\x2f"));
            }
            // Templates write tabs and line feeds as they are, and the parser reads them.
            Self::Python(quote) => {
                raw.difference(&class([('\0', '\x08'), ('\x0b', '\x1f'), (quote, quote), ('\\', '\\')]));
                short.push(('\'', "'"));
            }
        }

        let codes: Vec<(u32, u32)> = escapable.iter().map(|range| (range.start().into(), range.end().into())).collect();
        let is_member = |character: char| members.iter().any(|range| (range.start()..=range.end()).contains(&character));
        let mut escapes: Vec<String> =
            short.into_iter().filter(|(character, _)| is_member(*character)).map(|(_, letter)| letter.to_owned()).collect();
        let basic = [within(&codes, 0, 0xd7ff), within(&codes, 0xe000, 0xffff)].concat();
        escapes.extend(hexadecimal(&basic, 4).map(|digits| format!("u{digits}")));
        let astral = within(&codes, ASTRAL_START, char::MAX.into());
        escapes.extend(surrogate_pairs(&astral));
        if self != Self::Json {
            escapes.extend(hexadecimal(&within(&codes, 0, 0xff), 2).map(|digits| format!("x{digits}")));
            escapes.extend(hexadecimal(&astral, 6).map(|digits| format!("U00{digits}")));
        }

        let escaped = if escapes.is_empty() { String::new() } else { format!(r"|\\(?:{})", escapes.join("|")) };
        format!("/{}{escaped}/", written(&raw))
    }
}

fn has_only_plain_characters(hir: &Hir) -> bool {
    match hir.kind() {
        HirKind::Literal(bytes) => bytes.0.iter().all(|byte| is_plain(char::from(*byte))),
        HirKind::Class(Class::Unicode(members)) => members.iter().all(|range| (range.start()..=range.end()).all(is_plain)),
        HirKind::Class(Class::Bytes(_)) => false,
        other => other.subs().iter().all(has_only_plain_characters),
    }
}

fn class(ranges: impl IntoIterator<Item = (char, char)>) -> ClassUnicode {
    ClassUnicode::new(ranges.into_iter().map(|(first, last)| ClassUnicodeRange::new(first, last)))
}

/// A class in a regular expression.
fn written(members: &ClassUnicode) -> String {
    if members.ranges().is_empty() {
        return r"[^\x00-\x{10ffff}]".into();
    }
    let mut out = String::from("[");
    for range in members.iter() {
        let _ = write!(out, r"\x{{{:x}}}", u32::from(range.start()));
        if range.end() != range.start() {
            let _ = write!(out, r"-\x{{{:x}}}", u32::from(range.end()));
        }
    }
    out + "]"
}

/// The parts of sorted ranges that lie from `low` through `high`.
fn within(ranges: &[(u32, u32)], low: u32, high: u32) -> Vec<(u32, u32)> {
    ranges.iter().map(|(first, last)| (low.max(*first), high.min(*last))).filter(|(first, last)| first <= last).collect()
}

/// The numbers of sorted ranges, in so many hexadecimal digits of either case. `None` if there are none.
fn hexadecimal(ranges: &[(u32, u32)], digits: u32) -> Option<String> {
    if ranges.is_empty() {
        return None;
    }
    if digits == 0 {
        return Some(String::new());
    }
    if ranges == [(0, (1 << (4 * digits)) - 1)] {
        return Some(format!("[0-9a-fA-F]{{{digits}}}"));
    }

    // First digits with the same continuation share an alternative.
    let span = 1 << (4 * (digits - 1));
    let mut groups: Vec<(String, String)> = Vec::new();
    for digit in 0..16 {
        let start = digit * span;
        let rest: Vec<_> =
            within(ranges, start, start + span - 1).iter().map(|(first, last)| (first - start, last - start)).collect();
        let Some(rest) = hexadecimal(&rest, digits - 1) else { continue };
        let first = if digit < 10 { format!("{digit}") } else { format!("{digit:x}{digit:X}") };
        match groups.iter_mut().find(|(_, known)| *known == rest) {
            Some((firsts, _)) => firsts.push_str(&first),
            None => groups.push((first, rest)),
        }
    }
    let each: Vec<String> = groups.iter().map(|(firsts, rest)| format!("[{firsts}]{rest}")).collect();
    Some(if each.len() == 1 { each.concat() } else { format!("(?:{})", each.join("|")) })
}

/// The UTF-16 escapes of characters beyond the basic plane, each without its first backslash.
fn surrogate_pairs(ranges: &[(u32, u32)]) -> Vec<String> {
    const HIGH: u32 = 0xd800;
    const LOW: u32 = 0xdc00;

    // For each run of high surrogates, the low ones that may follow.
    let mut runs: Vec<(_, Vec<_>)> = Vec::new();
    let mut add = |highs: (u32, u32), lows: (u32, u32)| match runs.last_mut() {
        Some((last, known)) if *last == highs => known.push(lows),
        _ => runs.push((highs, vec![lows])),
    };
    let split = |code: u32| (HIGH + ((code - ASTRAL_START) >> 10), LOW + (code & 0x3ff));
    for (first, last) in ranges {
        let (mut first_high, first_low) = split(*first);
        let (mut last_high, last_low) = split(*last);
        if first_high == last_high {
            add((first_high, last_high), (first_low, last_low));
            continue;
        }
        if first_low != LOW {
            add((first_high, first_high), (first_low, LOW + 0x3ff));
            first_high += 1;
        }
        let partial = (last_low != LOW + 0x3ff).then_some(last_high);
        last_high -= u32::from(partial.is_some());
        if first_high <= last_high {
            add((first_high, last_high), (LOW, LOW + 0x3ff));
        }
        if let Some(high) = partial {
            add((high, high), (LOW, last_low));
        }
    }
    runs.iter().filter_map(|(highs, lows)| Some(format!(r"u{}\\u{}", hexadecimal(&[*highs], 4)?, hexadecimal(lows, 4)?))).collect()
}

#[cfg(test)]
mod tests {
    use llguidance::derivre::Regex;

    use super::*;

    #[test]
    fn a_class_has_the_escapes_of_its_members_and_no_others() {
        let members =
            class([('\n', '\n'), ('à', 'ÿ'), ('\u{d000}', '\u{e005}'), ('\u{1f3fe}', '\u{20001}'), ('\u{20003}', '\u{20003}')]);
        let spelled = Spelling::Json.spelled(&members, &members);
        let mut regex = Regex::new(&spelled[1..spelled.len() - 1]).unwrap();

        for character in '\0'..='\u{20500}' {
            let is_member = members.iter().any(|range| (range.start()..=range.end()).contains(&character));
            let escaped: String = character.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")).collect();
            assert_eq!(regex.is_match(&escaped), is_member, "{escaped}");
        }
        assert!(regex.is_match(r"\u00F8") && regex.is_match(r"\n") && regex.is_match("ø"));
        assert!(!regex.is_match(r"\ud83d") && !regex.is_match("\n") && !regex.is_match(r"\t"));
    }
}
