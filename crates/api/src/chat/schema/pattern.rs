//! A schema's `pattern`, as the set of whole strings in which it finds a match.
//!
//! A token mask needs a regular language, so anchors and look-ahead become intersections with the rest of the string. pydantic's
//! `Decimal` and Zod's e-mail addresses need that. Look-behind, word boundaries and backreferences are not supported.

use llguidance::derivre::{Regex, RegexAst, RegexBuilder};
use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Dot, Hir, HirKind, Look, Repetition};

use super::Steps;

/// The parser has no look-ahead, so it gets groups whose names begin with these.
const AHEAD: &str = "millrace_ahead_";
const NOT_AHEAD: &str = "millrace_not_ahead_";
/// Deepest nesting of groups, classes and repetitions.
const NESTING_MAX: u32 = 100;
/// Most copies of the rest of a pattern that its alternatives may need.
const COPIES_MAX: usize = 256;
/// Most anchors and look-aheads of a pattern. Each nests the language one level deeper.
const ASSERTIONS_MAX: usize = 64;
/// The steps of a Unicode property or a class without case, which may have hundreds of ranges.
const LARGE_CLASS_STEPS: usize = 1000;
/// derivre's fuel for finding a string in a language, as llguidance gives it to a schema.
const SEARCH_FUEL: u64 = 10_000;

/// A set of strings.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::chat) enum Language {
    /// It has no anchors, and matches whole strings.
    Regex(Hir),
    Concat(Vec<Self>),
    Union(Vec<Self>),
    Intersection(Vec<Self>),
    /// Only as a part of an intersection.
    Complement(Box<Self>),
    /// Whatever follows the match of a look-ahead, also only in an intersection. Unlike that of any text, its complement is plainly
    /// empty, so a lexer need not search it.
    Bytes,
}

/// A pattern with its text, by which its grammar is shared.
#[derive(Debug)]
pub(in crate::chat) struct Pattern {
    pub source: String,
    pub language: Language,
}

/// Where in the string a part of a pattern begins.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Start,
    Later,
    Unknown,
}

impl Pattern {
    /// The error says what cannot be enforced.
    pub fn parse(source: &str, steps: &mut Steps) -> Result<Self, String> {
        let mut large_classes = source.matches("\\p").count() + source.matches("\\P").count();
        if source.contains("(?i") {
            large_classes += source.matches('[').count();
        }
        steps.spend(source.len() + large_classes * LARGE_CLASS_STEPS)?;

        let mut parser = ParserBuilder::new().nest_limit(NESTING_MAX).build();
        let hir = parser.parse(&in_rust_syntax(source)).map_err(|error| {
            let text = error.to_string();
            text.lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned()
        })?;

        let mut translation = Translation { copies: 0, assertions: 0, steps, bytes: source.len() };
        let at_start = translation.followed_by(&hir, Language::any(0, None), Position::Start)?;
        let language = if hir.properties().look_set().contains(Look::Start) {
            let later = translation.followed_by(&hir, Language::any(0, None), Position::Later)?;
            Language::union(vec![at_start, Language::concat(Language::any(1, None), later)])
        } else {
            Language::concat(Language::any(0, None), at_start)
        };
        Ok(Self { source: source.to_owned(), language })
    }
}

impl Language {
    const NONE: Self = Self::Union(Vec::new());

    /// All strings of so many characters.
    pub fn any(min: u32, max: Option<u32>) -> Self {
        Self::Regex(Hir::repetition(Repetition { min, max, greedy: true, sub: Box::new(Hir::dot(Dot::AnyChar)) }))
    }

    /// Whether it surely has a string, so that no search is needed.
    pub(crate) fn is_surely_inhabited(&self) -> bool {
        match self {
            Self::Regex(hir) => hir.properties().minimum_len().is_some(),
            Self::Concat(parts) => parts.iter().all(Self::is_surely_inhabited),
            Self::Union(parts) => parts.iter().any(Self::is_surely_inhabited),
            Self::Intersection(parts) => matches!(&parts[..], [only] if only.is_surely_inhabited()),
            Self::Complement(_) => false,
            Self::Bytes => true,
        }
    }

    /// Its automaton, or `None` if finding one of its strings is too much work.
    pub(crate) fn automaton(&self) -> Option<Regex> {
        let mut builder = RegexBuilder::new();
        let expression = builder.mk(&self.ast()).ok()?;
        builder.into_regex_limited(expression, SEARCH_FUEL).ok()
    }

    fn ast(&self) -> RegexAst {
        let each = |parts: &[Self]| parts.iter().map(Self::ast).collect();
        match self {
            Self::Regex(hir) => RegexAst::Regex(hir.to_string()),
            Self::Concat(parts) => RegexAst::Concat(each(parts)),
            Self::Union(parts) => RegexAst::Or(each(parts)),
            Self::Intersection(parts) => RegexAst::And(each(parts)),
            Self::Complement(inner) => RegexAst::Not(Box::new(inner.ast())),
            Self::Bytes => RegexAst::Not(Box::new(RegexAst::NoMatch)),
        }
    }

    pub fn is_none(&self) -> bool {
        *self == Self::NONE
    }

    fn is_empty_string(&self) -> bool {
        matches!(self, Self::Regex(hir) if *hir.kind() == HirKind::Empty)
    }

    fn concat(first: Self, rest: Self) -> Self {
        if first.is_none() || rest.is_none() {
            return Self::NONE;
        }
        match rest {
            rest if rest.is_empty_string() => first,
            rest => Self::Concat(vec![first, rest]),
        }
    }

    fn union(mut parts: Vec<Self>) -> Self {
        parts.retain(|part| !part.is_none());
        if parts.len() == 1 { parts.remove(0) } else { Self::Union(parts) }
    }

    fn intersection(first: Self, second: Self) -> Self {
        if first.is_none() || second.is_none() { Self::NONE } else { Self::Intersection(vec![first, second]) }
    }
}

struct Translation<'a> {
    copies: usize,
    assertions: usize,
    steps: &'a mut Steps,
    /// The length of the pattern, which bounds that of a copy.
    bytes: usize,
}

impl Translation<'_> {
    /// The strings that begin with a match of `hir`, and go on with one of `rest`.
    fn followed_by(&mut self, hir: &Hir, rest: Language, at: Position) -> Result<Language, String> {
        if !has_assertion(hir) {
            let matches_nothing = hir.properties().minimum_len().is_none();
            return Ok(if matches_nothing { Language::NONE } else { Language::concat(Language::Regex(hir.clone()), rest) });
        }

        match hir.kind() {
            HirKind::Look(Look::Start) if at == Position::Start => Ok(rest),
            HirKind::Look(Look::Start) if at == Position::Later => Ok(Language::NONE),
            HirKind::Look(Look::End) if rest.is_empty_string() || rest == Language::any(0, None) || rest == Language::Bytes => {
                Ok(Language::Regex(Hir::empty()))
            }
            HirKind::Look(Look::End) => {
                self.count_assertion()?;
                Ok(Language::intersection(Language::Regex(Hir::empty()), rest))
            }
            HirKind::Capture(group) if is_look_ahead(hir) => {
                self.count_assertion()?;
                let ahead = self.followed_by(&group.sub, Language::Bytes, at)?;
                let is_negative = group.name.as_ref().is_some_and(|name| name.starts_with(NOT_AHEAD));
                Ok(match is_negative {
                    true if ahead.is_none() => rest,
                    true => Language::intersection(rest, Language::Complement(Box::new(ahead))),
                    false => Language::intersection(rest, ahead),
                })
            }
            HirKind::Capture(group) => self.followed_by(&group.sub, rest, at),
            HirKind::Concat(parts) => self.sequence(parts, rest, at),
            HirKind::Alternation(options) => self.either(options, &rest, at),
            HirKind::Repetition(repeated) if repeated.min == 0 && repeated.max == Some(1) => {
                self.either(&[Hir::empty(), (*repeated.sub).clone()], &rest, at)
            }
            HirKind::Repetition(_) => Err("an anchor or look-ahead inside a repetition is not supported".into()),
            _ => Err("a word boundary, or an anchor at this place, is not supported".into()),
        }
    }

    fn sequence(&mut self, parts: &[Hir], mut rest: Language, mut at: Position) -> Result<Language, String> {
        // Neighbours without assertions stay one expression.
        let mut runs = Vec::new();
        for run in parts.chunk_by(|one, next| !has_assertion(one) && !has_assertion(next)) {
            let run = Hir::concat(run.to_vec());
            let has_no_width = is_look_ahead(&run) || matches!(run.kind(), HirKind::Look(_));
            let takes_text = !has_assertion(&run) && run.properties().minimum_len() != Some(0);
            runs.push((run, at));
            if takes_text {
                at = Position::Later;
            } else if !has_no_width && at == Position::Start {
                at = Position::Unknown;
            }
        }
        if runs.len() > ASSERTIONS_MAX {
            return Err(format!("it has over {ASSERTIONS_MAX} anchors and look-aheads"));
        }

        for (run, at) in runs.iter().rev() {
            rest = self.followed_by(run, rest, *at)?;
        }
        Ok(rest)
    }

    fn either(&mut self, options: &[Hir], rest: &Language, at: Position) -> Result<Language, String> {
        let mut each = Vec::new();
        for option in options {
            // A rest that is one expression costs nothing to copy. Any other may hold copies itself.
            if !matches!(rest, Language::Regex(_) | Language::Bytes) {
                self.copies = 2 * self.copies + 1;
                self.steps.spend(self.bytes.saturating_mul(self.copies))?;
            }
            if self.copies > COPIES_MAX {
                return Err("it has too many alternatives with anchors or look-ahead".into());
            }
            each.push(self.followed_by(option, rest.clone(), at)?);
        }
        Ok(Language::union(each))
    }

    fn count_assertion(&mut self) -> Result<(), String> {
        self.assertions += 1;
        if self.assertions > ASSERTIONS_MAX { Err(format!("it has over {ASSERTIONS_MAX} anchors and look-aheads")) } else { Ok(()) }
    }
}

fn is_look_ahead(hir: &Hir) -> bool {
    let HirKind::Capture(group) = hir.kind() else { return false };
    group.name.as_ref().is_some_and(|name| name.starts_with(AHEAD) || name.starts_with(NOT_AHEAD))
}

fn has_assertion(hir: &Hir) -> bool {
    let has_groups = hir.properties().explicit_captures_len() > 0;
    !hir.properties().look_set().is_empty() || has_groups && (is_look_ahead(hir) || hir.kind().subs().iter().any(has_assertion))
}

/// Rewrites what JavaScript's syntax, which JSON Schema has, means otherwise than Rust's. `\d` and `\w` are ASCII.
fn in_rust_syntax(source: &str) -> String {
    const REWRITES: [(&str, &str); 4] = [(r"\d", "[0-9]"), (r"\D", "[^0-9]"), (r"\w", "[0-9A-Za-z_]"), (r"\W", "[^0-9A-Za-z_]")];

    let mut out = String::new();
    let mut rest = source;
    let mut is_in_class = false;
    while let Some(first) = rest.chars().next() {
        let mut taken = first.len_utf8();
        if let Some((from, to)) = REWRITES.iter().find(|(from, _)| rest.starts_with(from)) {
            out.push_str(to);
            taken = from.len();
        } else if first == '\\' {
            taken = rest.ceil_char_boundary(rest.len().min(2));
            // Rust reads `\<` and `\>` as word boundaries.
            let skipped = usize::from(rest[1..].starts_with(['<', '>']));
            out.push_str(&rest[skipped..taken]);
        } else if is_in_class && rest.starts_with("[:") && rest.get(..12).unwrap_or(rest).contains(":]") {
            taken = rest.find(":]").map_or(taken, |at| at + 2);
            out.push_str(&rest[..taken]);
        } else if is_in_class && first == '[' {
            out.push_str(r"\[");
        } else if !is_in_class && rest.starts_with("[^]") && !rest[3..].starts_with(['[', ']']) {
            out.push_str("(?s:.)");
            taken = 3;
        } else if !is_in_class && (rest.starts_with("(?=") || rest.starts_with("(?!")) {
            let kind = if rest.starts_with("(?=") { AHEAD } else { NOT_AHEAD };
            out.push_str(&format!("(?P<{kind}{}>", rest.len()));
            taken = 3;
        } else {
            is_in_class = first == '[' || is_in_class && first != ']';
            out.push(first);
        }
        rest = &rest[taken..];
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_is_the_strings_in_which_it_finds_a_match() {
        let cases: [(&str, &[&str], &[&str]); 10] = [
            ("b+", &["abc", "b"], &["", "ac"]),
            ("^a|b$", &["ax", "xb"], &["xa", "bx"]),
            (r"(^|/)a(/|$)", &["a", "x/a/y"], &["xa", "a.b"]),
            (r"^(?!^[-+.]*$)[+-]?0*\d*\.?\d*$", &["1.50", "-.5"], &["", "-.", "1e3"]),
            (r"^[+-]?0*(?:\d{0,2}|(?=[\d.]{1,5}0*$)\d{0,2}\.\d{0,2}0*$)$", &["12.34", "7"], &["1.234", "123"]),
            (r"^(?=.*\d)(?=.*[A-Z]).{4,}$", &["aB3d"], &["abcd", "aB3"]),
            (r"^[^[\]]+$", &["ø"], &["[", "]"]),
            (r"^[\w-.]+$", &["a-b.c"], &["ø"]),
            (r"^\<[[:alpha:]]\>[^]$", &["<a>\n"], &["<1>x"]),
            ("a(?!b)", &["ac", "aba"], &["ab"]),
        ];
        for (source, matching, others) in cases {
            let mut automaton = Pattern::parse(source, &mut Steps::default()).unwrap().language.automaton().unwrap();
            matching.iter().for_each(|text| assert!(automaton.is_match(text), "{source} on {text}"));
            others.iter().for_each(|text| assert!(!automaton.is_match(text), "{source} on {text}"));
        }
    }

    #[test]
    fn what_needs_backtracking_or_much_work_is_refused() {
        let doubling = "(a$|b)".repeat(40);
        let large_classes = r"\p{L}".repeat(1000);
        for source in [r"(a)\1", r"\bx", "(?<=a)b", "((?!a).)*", "(", &doubling, &large_classes] {
            assert!(Pattern::parse(source, &mut Steps::default()).is_err(), "{source}");
        }
    }
}
