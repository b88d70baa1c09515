//! Reads the keywords that bound a branch's strings, numbers and counts, and keeps the work that they take within a budget.

use std::collections::HashMap;
use std::sync::Arc;

use llguidance::derivre::Regex;
use serde_json::Value;

use super::super::numbers::{Bound, Numbers};
use super::super::rules::{Count, Rules};
use super::super::strings::Spelling;
use super::Values;
use crate::chat::schema::branches::{Branch, Types};
use crate::chat::schema::pattern::{Language, Pattern};
use crate::chat::schema::{Steps, formats};

/// No answer is this long, so a larger `maxItems` or `maxLength` is no limit.
const COUNT_MAX: u64 = 1 << 24;
/// The largest count that a schema which is not strict gets enforced. Each character of a bounded string takes states of the lexer,
/// and a request fails when those run out.
const LENIENT_COUNT_MAX: u64 = 1 << 14;
/// The largest `maxLength` that the grammar of a call enforces. The lexer's states run out before a longer string ends, so only
/// `validate.rs` checks a larger one.
const ARGUMENT_LENGTH_MAX: u32 = 1 << 15;
/// The same beside a pattern that has negative look-ahead or markup. To find a string of such a pattern, the lexer may first try one of
/// each length.
const SEARCHED_LENGTH_MAX: u32 = 128;
/// The largest `minLength` that a grammar enforces on an argument without quotes. The lexer must find such a string without a closing
/// tag, one character at a time. `validate.rs` checks a larger one.
const RAW_LENGTH_MIN_MAX: u32 = 1 << 12;
/// Automata that one request may build, each in about a millisecond.
const AUTOMATA_MAX: usize = 256;

/// The strings of a branch that lists none.
#[derive(Clone, Debug, Default)]
pub(in crate::chat::grammar) struct Text {
    pub length: Count,
    /// Each must find a match.
    pub patterns: Vec<Arc<Pattern>>,
}

impl Text {
    pub fn is_free(&self) -> bool {
        self.patterns.is_empty() && self.length == Count::default()
    }

    pub fn language(&self) -> Language {
        let mut parts: Vec<Language> = self.patterns.iter().map(|pattern| pattern.language.clone()).collect();
        if parts.is_empty() || self.length != Count::default() {
            parts.push(Language::any(self.length.min, self.length.max));
        }
        Language::Intersection(parts)
    }

    /// The expression of its characters.
    pub fn contents(&self, spelling: Spelling, rules: &mut Rules) -> String {
        let mut parts: Vec<String> = self.patterns.iter().map(|pattern| spelling.pattern(pattern, rules)).collect();
        if parts.is_empty() || self.length != Count::default() {
            let min = if spelling == Spelling::Raw { self.length.min.min(RAW_LENGTH_MIN_MAX) } else { self.length.min };
            parts.push(spelling.free(Count { min, ..self.length }, rules));
        }
        parts.join(" & ")
    }

    fn identity(&self) -> String {
        let sources: Vec<&str> = self.patterns.iter().map(|pattern| pattern.source.as_str()).collect();
        format!("{:?} {sources:?}", self.length)
    }
}

/// What the schemas of one request may still cost, and the results that they share.
#[derive(Default)]
pub(in crate::chat::grammar) struct Budget {
    pub(super) steps: Steps,
    /// The sum of the squares of the objects' counts of properties.
    pub(super) properties_squared: usize,
    patterns: HashMap<String, Result<Arc<Pattern>, String>>,
    /// `None` where building one was too much work.
    automata: HashMap<String, Option<Regex>>,
}

impl Budget {
    pub(super) fn pattern(&mut self, source: &str) -> Result<Arc<Pattern>, String> {
        self.steps.spend(source.len() / 64)?;
        let parsed =
            self.patterns.entry(source.to_owned()).or_insert_with(|| Pattern::parse(source, &mut self.steps).map(Arc::new));
        parsed.clone().map_err(|reason| format!("the pattern `{source:.64}` cannot be enforced: {reason}"))
    }

    /// Whether `text` has this string. Where that is too much work to tell, it has.
    pub(super) fn admits(&mut self, text: &Text, string: &str) -> Result<bool, String> {
        if text.patterns.is_empty() {
            return Ok(text.length.allows(string.chars().count() as u32));
        }
        let identity = text.identity();
        self.steps.spend(1 + string.len() / 8 + identity.len() / 64)?;
        Ok(self.automaton(identity, || text.language()).is_none_or(|automaton| automaton.is_match(string)))
    }

    /// Whether a language has a string; `None` if that is too much work to tell. A grammar must not lead to one that has none.
    pub(super) fn is_inhabited(&mut self, identity: String, language: impl FnOnce() -> Language) -> Option<bool> {
        self.automaton(identity, language).map(|automaton| !automaton.always_empty())
    }

    fn automaton(&mut self, identity: String, language: impl FnOnce() -> Language) -> Option<&mut Regex> {
        if self.automata.len() == AUTOMATA_MAX && !self.automata.contains_key(&identity) {
            return None;
        }
        self.automata.entry(identity).or_insert_with(|| language().automaton()).as_mut()
    }
}

impl<'s> Values<'_, 's> {
    /// `None` if the branch allows no string.
    pub(super) fn text(&mut self, branch: &Branch<'s>) -> Result<Option<Text>, String> {
        let mut length = self.count(branch, ["minLength", "maxLength"])?;
        if length.max.is_some_and(|max| max < length.min) {
            return Ok(None);
        }
        if !self.is_answer {
            let mut sources = branch.each("pattern").filter_map(Value::as_str);
            let is_searched = sources.any(|source| source.contains("(?!") || source.contains('<'));
            let enforced_max = if is_searched { SEARCHED_LENGTH_MAX } else { ARGUMENT_LENGTH_MAX };
            length.max = length.max.filter(|max| *max <= enforced_max);
        }

        let is_strict = self.document.is_strict;
        let formats = branch.each("format").filter_map(|format| formats::pattern(format.as_str()?, is_strict));
        let formatted = Text { length, patterns: formats.collect() };
        let mut text = formatted.clone();
        for source in branch.each("pattern") {
            let source = source.as_str().ok_or_else(|| "`pattern` must be a string".to_owned());
            match source.and_then(|source| self.budget.pattern(source)) {
                Ok(pattern) => text.patterns.push(pattern),
                Err(problem) => self.document.unenforced(|| problem)?,
            }
        }

        if text.patterns.iter().any(|pattern| pattern.language.is_none()) {
            return Ok(None);
        }
        let is_surely_inhabited = match &text.patterns[..] {
            [] => true,
            [only] => length == Count::default() && only.language.is_surely_inhabited(),
            _ => false,
        };
        if is_surely_inhabited {
            return Ok(Some(text));
        }

        let identity = text.identity();
        self.budget.steps.spend(identity.len() / 64)?;
        Ok(match self.budget.is_inhabited(identity, || text.language()) {
            Some(is_inhabited) => is_inhabited.then_some(text),
            None if is_strict => Some(text),
            None => Some(formatted),
        })
    }

    pub(super) fn numbers(&mut self, branch: &Branch<'s>) -> Result<Numbers<'s>, String> {
        let mut numbers = Numbers { only_integers: !branch.types.has(Types::FRACTION), ..Numbers::default() };
        for schema in &branch.schemas {
            for bound in self.bounds(schema, ["minimum", "exclusiveMinimum"])? {
                numbers.raise_min(bound);
            }
            for bound in self.bounds(schema, ["maximum", "exclusiveMaximum"])? {
                numbers.lower_max(bound);
            }
        }

        for divisor in branch.each("multipleOf") {
            match divisor.as_number().filter(|divisor| divisor.as_f64().is_some_and(|divisor| divisor > 0.0)) {
                Some(divisor) => numbers.divisors.push(divisor),
                None => self.document.unenforced(|| "`multipleOf` must be a positive number".into())?,
            }
        }
        // Writing the terminals of a bound takes longer than reading a schema.
        self.budget.steps.spend(8 * numbers.min.iter().chain(&numbers.max).count())?;
        Ok(numbers)
    }

    fn bounds(&self, schema: &'s Value, [inclusive, exclusive]: [&str; 2]) -> Result<Vec<Bound<'s>>, String> {
        let mut bounds = Vec::new();
        for keyword in [inclusive, exclusive] {
            // Draft 4 has a boolean beside the bound.
            let is_exclusive = keyword == exclusive || schema[exclusive] == true;
            match schema.get(keyword) {
                Some(Value::Number(value)) => bounds.push(Bound { value, is_exclusive }),
                Some(Value::Bool(_)) if keyword == exclusive => {}
                Some(_) => self.document.unenforced(|| format!("`{keyword}` must be a number"))?,
                None => {}
            }
        }
        Ok(bounds)
    }

    pub(super) fn count(&self, branch: &Branch<'s>, [min, max]: [&'static str; 2]) -> Result<Count, String> {
        let enforced_max = if self.document.is_strict { COUNT_MAX } else { LENIENT_COUNT_MAX };
        let mut count = Count::default();
        for keyword in [min, max] {
            for value in branch.each(keyword) {
                match value.as_f64().filter(|number| *number >= 0.0 && number.fract() == 0.0).map(|number| number as u64) {
                    Some(number) if number > enforced_max && keyword == max => {}
                    Some(number) if number > enforced_max => self.document.unenforced(|| format!("`{keyword}` is too large"))?,
                    Some(number) if keyword == min => count.min = count.min.max(number as u32),
                    Some(number) => count.max = Some(count.max.unwrap_or(u32::MAX).min(number as u32)),
                    None => self.document.unenforced(|| format!("`{keyword}` must be an integer of at least 0"))?,
                }
            }
        }
        Ok(count)
    }

    /// No grammar enforces these keywords. Zod writes `uniqueItems: false`, which demands nothing.
    pub(super) fn refuse_any_of(&self, branch: &Branch<'s>, keywords: &[&'static str]) -> Result<(), String> {
        let demands = |keyword: &&&'static str| branch.each(keyword).any(|value| **keyword != "uniqueItems" || *value != false);
        let found = keywords.iter().find(demands);
        found.map_or(Ok(()), |keyword| self.document.unenforced(|| format!("`{keyword}` cannot be enforced")))
    }
}
