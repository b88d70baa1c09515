//! Where a grammar sets the rest of the answer free, because markup may be text: in a code block, or in an unescaped value.
//!
//! Only later text shows what such markup is, and the lexer cannot follow two readings. Forcing one would cut a file short or run a
//! quoted call. So the parser decides, and `validate.rs` checks the calls of strict tools.

use super::super::constraint::literal;
use super::super::format::Body;
use super::super::gemma::{CALL_BEGIN, QUOTE};
use super::super::tools::Tool;
use super::{Builder, TEXT, without};

/// A string with a smaller `maxLength` stays constrained whatever it holds.
const LENGTH_MIN: u32 = 64;

/// A lexeme of a syntax.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Atom {
    Text(&'static str),
    Token(&'static str),
}

/// What may follow a string argument's closing delimiter, if that was part of the string.
pub(super) struct Continuations {
    /// Text that begins neither an argument nor the end of the call.
    pub always: String,
    /// Once the required arguments are given: text that only begins like the end of the call.
    pub when_complete: String,
    /// Once all arguments are given: text that begins like another.
    pub when_full: String,
}

impl Builder<'_> {
    /// Text after which no code span or block is open. It has only the common forms of those that `markdown.rs` reads.
    /// Intersecting it with [`without`] exceeds llguidance's budget.
    pub(super) fn outside_code(&mut self) -> String {
        let span = r"`[^`\n]*[^`\n\t (]`|``[^`\n]*[^`\n\t (]``";
        let prose = format!(r"({span}|~~?|\\+)?[^`~\\]");
        let block = |mark: char| format!(r" *{mark}{{3}}[^`~\n]*\n({mark}{{0,2}}[^{mark}])*\n {{0,3}}{mark}{{3}}\n");
        let blocks = format!("({}|{})*", block('`'), block('~'));
        self.rules.terminal(&format!(r"/{blocks}({prose}|\n{blocks})*({span})?/"))
    }

    /// Any text and markers, to the end of the answer.
    pub(super) fn free(&mut self) -> String {
        let rest = self.tokens_except(&[]).map(|tokens| format!("({tokens} {TEXT})*"));
        self.rules.shared_rule(&format!("{TEXT} {}", rest.unwrap_or_default()))
    }

    /// Text in which code may be open, a marker's special token, and the rest of the answer.
    pub(super) fn token_in_code(&mut self) -> Option<String> {
        let tokens = self.tokens_except(&[])?;
        let outside = self.outside_code();
        Some(format!("{} {tokens} {}", self.rules.terminal(&format!("{TEXT} & ~{outside}")), self.free()))
    }

    /// Whether the model may go on with a string after its closing delimiter. One that was not trained on the format, or that
    /// `max` characters have stopped, needs the grammar to lead it to the end of its call.
    pub(super) fn may_continue(&self, max: Option<u32>) -> bool {
        self.dialect.native && max.is_none() && !self.is_compact
    }

    /// A string of at most `max` characters that holds markup, after its opening delimiter, and the rest of the answer.
    pub(super) fn string_with_markup(&mut self, tool: &Tool, max: Option<u32>) -> Option<String> {
        if self.is_compact || !(self.dialect.native || tool.strict) || max.is_some_and(|max| max < LENGTH_MIN) {
            return None;
        }
        let (open, padding, close) = match &self.syntax.body {
            Body::Tags(tags) => (tags.key_open.split([' ', '=']).next()?, tags.padding, tags.value_close),
            _ => (CALL_BEGIN, "", QUOTE),
        };
        let length = max.map_or_else(|| TEXT.into(), |max| format!("/(?s:.{{0,{max}}})/"));
        let text = format!("({length} & {})", without(close));
        // Where Gemma's opening quote is spelled, it is in the lexeme of its string.
        let text = if close == QUOTE && self.special(QUOTE).is_none() { format!("{} {text}", literal(QUOTE)) } else { text };
        let mut spelled = format!("{text} {}", literal(open));
        if !padding.is_empty() {
            spelled += &format!(" | ({text} & ~({TEXT} {})) {}", literal(padding), literal(close));
        }
        // The lexeme goes on, so that it outlasts that of a string which ends at the first delimiter.
        let mut each = vec![self.rules.terminal(&format!("({spelled}) {TEXT}"))];
        if let Some(tokens) = self.tokens_except(&self.atoms(&[close])) {
            each.push(format!("{} {tokens}", self.rules.terminal(&text)));
        }
        each.extend(self.inner_token_in_string(&text, close));
        self.has_free_strings = true;
        let body = format!("({}) {}", each.join(" | "), self.free());
        Some(self.rules.shared_rule(&body))
    }

    /// The terminal `text` and a tag that shares its special token with the closing tag `close`.
    fn inner_token_in_string(&mut self, text: &str, close: &'static str) -> Option<String> {
        let [Atom::Text(before), token, after] = self.atoms(&[close])[..] else { return None };
        let other = self.rules.terminal(&format!("{text} & ~({TEXT} {})", literal(before)));
        let closing = self.rules.terminal(&format!("{text} {}", literal(before)));
        let token = self.atom(token);
        Some(format!("{other} {token} | {closing} {token} {}", self.departure(&[vec![after]])))
    }

    /// Text that departs from `pieces`, and the rest of the answer.
    pub(super) fn instead_of(&mut self, pieces: &[&'static str]) -> String {
        format!("{} {}", self.departure(&[self.atoms(pieces)]), self.free())
    }

    pub(super) fn continuations(&mut self) -> Continuations {
        let syntax = self.syntax;
        let (key, closing, tail) = match &syntax.body {
            Body::Tags(tags) => (tags.key_open, "</", syntax.tail.to_vec()),
            _ => (",", "}", [&["}"], syntax.tail].concat()),
        };
        let first_token = self.atoms(&tail).into_iter().take(1).filter(|atom| matches!(atom, Atom::Token(_)));
        let always = self.departure(&[self.atoms(&[key]), vec![Atom::Text(closing)], first_token.collect()]);
        let mut paths = vec![self.atoms(&[key])];
        if self.allows_several {
            paths.push(self.atoms(&[&tail, syntax.separator, &syntax.head[..1]].concat()));
        }
        // No text is the empty token, so anything departs from it.
        paths.push([self.atoms(&[&tail, syntax.close].concat()), vec![Atom::Token("")]].concat());
        let complete = self.departure(&paths);
        let free = self.free();
        Continuations {
            always: format!("{always} {free}"),
            when_complete: format!("{complete} {free}"),
            when_full: format!("{} {free}", self.piece(key)),
        }
    }

    /// Text that follows one of `paths` for a while and then leaves them all. It has their lexemes, so it cuts none of them off.
    fn departure(&mut self, paths: &[Vec<Atom>]) -> String {
        let mut firsts: Vec<Atom> = Vec::new();
        for first in paths.iter().filter_map(|path| path.first()) {
            if !firsts.contains(first) {
                firsts.push(*first);
            }
        }
        let mut other = "/(?s:.+)/".to_owned();
        for text in firsts.iter().filter_map(|first| first.text()) {
            let prefixes: Vec<String> = text.char_indices().skip(1).map(|(at, _)| format!(" | {}", literal(&text[..at]))).collect();
            other += &format!(" & ~({} {TEXT}{})", literal(text), prefixes.concat());
        }
        let mut each = vec![self.rules.terminal(&other)];
        each.extend(self.tokens_except(&firsts));
        for first in firsts {
            let rests: Vec<Vec<Atom>> = paths.iter().filter_map(|path| first.strip_from(path)).collect();
            if rests.iter().all(|rest| !rest.is_empty()) {
                each.push(format!("{} {}", self.atom(first), self.departure(&rests)));
            }
        }
        self.rules.shared_rule(&each.join(" | "))
    }

    /// The lexemes into which [`Self::pieces`] cuts them.
    fn atoms(&self, pieces: &[&'static str]) -> Vec<Atom> {
        let mut atoms = Vec::new();
        for piece in pieces {
            match self.first_token(piece) {
                Some((at, token)) => {
                    atoms.extend([Atom::Text(&piece[..at]), Atom::Token(token), Atom::Text(&piece[at + token.len()..])])
                }
                None => atoms.push(Atom::Text(piece)),
            }
        }
        atoms.retain(|atom| *atom != Atom::Text(""));
        atoms
    }

    fn atom(&self, atom: Atom) -> String {
        let (Atom::Text(piece) | Atom::Token(piece)) = atom;
        self.piece(piece)
    }

    /// Any marker that is a special token and is not `excluded`.
    fn tokens_except(&self, excluded: &[Atom]) -> Option<String> {
        let allowed = self.markers.iter().filter(|(marker, _)| !excluded.contains(&Atom::Token(marker)));
        let each: Vec<String> = allowed.filter_map(|(marker, _)| self.special(marker)).collect();
        (!each.is_empty()).then(|| format!("({})", each.join(" | ")))
    }
}

impl Atom {
    fn text(self) -> Option<&'static str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    /// What remains of a path that begins with this atom, or with a longer text.
    fn strip_from(self, path: &[Self]) -> Option<Vec<Self>> {
        let (&first, rest) = path.split_first()?;
        if first == self {
            return Some(rest.to_vec());
        }
        Some(vec![Self::Text(first.text()?.strip_prefix(self.text()?)?)])
    }
}
