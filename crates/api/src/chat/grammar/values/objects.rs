//! Which keys an object may have, and the values of each.

use std::collections::HashSet;
use std::sync::Arc;

use regex_syntax::hir::Hir;
use serde_json::{Map, Value};

use super::super::rules::{Count, Member};
use super::{Alternative, Text, Values};
use crate::chat::schema::branches::Branch;
use crate::chat::schema::pattern::{Language, Pattern};

/// Most properties of an object. The parser has items for all of them before the first key. The objects of one grammar together may
/// cost as much as one of this size.
const PROPERTIES_MAX: usize = 1500;
/// Keywords by which an object may have other keys than those of its `properties`.
const OPENING: [&str; 8] = [
    "additionalProperties",
    "patternProperties",
    "propertyNames",
    "minProperties",
    "unevaluatedProperties",
    "if",
    "dependencies",
    "dependentSchemas",
];

/// The members that a branch's objects may have.
pub(in crate::chat::grammar) struct Fields<'s> {
    pub named: Vec<Field<'s>>,
    pub others: Vec<OtherField<'s>>,
    pub count: Count,
}

pub(in crate::chat::grammar) struct Field<'s> {
    pub key: &'s str,
    pub required: bool,
    pub value: Vec<Alternative<'s>>,
}

/// Members whose keys the schema does not name.
pub(in crate::chat::grammar) struct OtherField<'s> {
    /// `None` for any key.
    pub keys: Option<Language>,
    pub value: Vec<Alternative<'s>>,
}

/// An entry of `patternProperties`.
struct Patterned<'s> {
    /// The schema that has it.
    owner: &'s Value,
    keys: Text,
    value: &'s Value,
}

/// What a branch says about the keys that its `properties` do not settle.
struct KeyRules<'s> {
    patterned: Vec<Patterned<'s>>,
    /// The schemas whose `additionalProperties` can be enforced.
    closing: Vec<&'s Value>,
    /// The strings of `propertyNames`; `None` for any.
    names: Option<Vec<Alternative<'s>>>,
}

impl<'s> Values<'_, 's> {
    /// `None` if no object satisfies the branch.
    pub(super) fn fields(&mut self, branch: &Branch<'s>) -> Result<Option<Fields<'s>>, String> {
        self.refuse_any_of(branch, &["dependencies", "dependentRequired", "dependentSchemas", "unevaluatedProperties"])?;
        self.check_object_keywords(branch)?;
        let count = self.count(branch, ["minProperties", "maxProperties"])?;
        let rules = self.key_rules(branch)?;

        let declared = branch.each("properties").filter_map(Value::as_object).flat_map(Map::keys).map(String::as_str);
        let listed =
            rules.names.iter().flatten().filter_map(|name| if let Alternative::Choice(key) = name { Some(*key) } else { None });
        let mut seen = HashSet::new();
        let keys: Vec<&'s str> = declared.chain(branch.required()).chain(listed).filter(|key| seen.insert(*key)).collect();
        self.spend_on(&keys, count)?;

        let required: HashSet<&str> = branch.required().collect();
        let mut named = Vec::new();
        for key in keys.iter().copied() {
            let is_required = required.contains(key);
            self.path.push(key);
            let value = self.value_of(key, is_required, branch, &rules)?;
            self.path.pop();
            if !value.is_empty() {
                named.push(Field { key, required: is_required, value });
            } else if is_required {
                return Ok(None);
            }
        }

        let others = if names_all_keys(branch) { Vec::new() } else { self.other_fields(&keys, &rules)? };
        let fewest = required.len().max(count.min as usize);
        let is_possible = count.max.is_none_or(|max| fewest <= max as usize) && (fewest <= named.len() || !others.is_empty());
        Ok(is_possible.then_some(Fields { named, others, count }))
    }

    pub(super) fn any_fields(&mut self) -> Fields<'s> {
        Fields { named: Vec::new(), others: vec![OtherField { keys: None, value: self.any() }], count: Count::default() }
    }

    /// The body of an object's rule.
    pub(super) fn object(&mut self, fields: Fields<'s>) -> Option<String> {
        let mut named = Vec::new();
        for Field { key, required, value } in &fields.named {
            named.push(Member::new(format!("{} {}", self.key(key), self.expression(value)), *required));
        }
        let others = self.other_members(&fields);
        self.braced(named, others, fields.count)
    }

    pub(in crate::chat::grammar) fn other_members(&mut self, fields: &Fields<'s>) -> Vec<String> {
        let member = |other: &OtherField<'s>| format!("{} {}", self.other_key(other.keys.as_ref()), self.expression(&other.value));
        fields.others.iter().map(member).collect()
    }

    fn check_object_keywords(&self, branch: &Branch<'s>) -> Result<(), String> {
        for keyword in ["properties", "patternProperties"] {
            if !branch.each(keyword).all(Value::is_object) {
                self.document.unenforced(|| format!("`{keyword}` must be an object"))?;
            }
        }
        let is_list_of_names = |list: &Value| list.as_array().is_some_and(|names| names.iter().all(Value::is_string));
        if !branch.each("required").all(is_list_of_names) {
            self.document.unenforced(|| "`required` must be an array of strings".into())?;
        }
        Ok(())
    }

    fn spend_on(&mut self, keys: &[&str], count: Count) -> Result<(), String> {
        let squared = self.budget.properties_squared + keys.len().pow(2);
        if squared > PROPERTIES_MAX.pow(2) {
            return Err(format!("too many properties: one object may have {PROPERTIES_MAX}, and several fewer each"));
        }
        self.budget.properties_squared = squared;

        // A bound on the count takes a rule for each key and each count.
        let counts = count.max.unwrap_or(count.min).min(keys.len() as u32) as usize;
        let key_bytes: usize = keys.iter().map(|key| key.len()).sum();
        self.budget.steps.spend(keys.len() * (1 + 8 * counts) + key_bytes / 64)
    }

    fn key_rules(&mut self, branch: &Branch<'s>) -> Result<KeyRules<'s>, String> {
        let mut rules = KeyRules { patterned: Vec::new(), closing: Vec::new(), names: None };
        for owner in branch.schemas.iter().copied() {
            let mut knows_its_keys = true;
            for (source, value) in owner["patternProperties"].as_object().into_iter().flatten() {
                self.budget.steps.spend(1)?;
                match self.budget.pattern(source) {
                    Ok(pattern) if pattern.language.is_none() => {}
                    Ok(pattern) => rules.patterned.push(Patterned { owner, keys: matching([pattern]), value }),
                    Err(problem) => {
                        self.document.unenforced(|| problem)?;
                        knows_its_keys = false;
                    }
                }
            }
            if knows_its_keys && owner.get("additionalProperties").is_some() {
                rules.closing.push(owner);
            }
        }

        let schemas: Vec<&'s Value> = branch.each("propertyNames").collect();
        if !schemas.is_empty() {
            let mut names = self.alternatives(&schemas)?;
            names.retain(|name| matches!(name, Alternative::Choice(_) | Alternative::Text(_)));
            let allows_any = names.iter().any(|name| matches!(name, Alternative::Text(text) if text.is_free()));
            rules.names = (!allows_any).then_some(names);
        }
        Ok(rules)
    }

    /// The values of a key that the schema names.
    fn value_of(
        &mut self,
        key: &'s str,
        is_required: bool,
        branch: &Branch<'s>,
        rules: &KeyRules<'s>,
    ) -> Result<Vec<Alternative<'s>>, String> {
        self.budget.steps.spend((branch.schemas.len() + rules.names.as_ref().map_or(0, Vec::len) / 8) / 4)?;
        let mut is_allowed = rules.names.is_none() || !self.document.is_strict;
        for name in rules.names.iter().flatten() {
            is_allowed = match name {
                _ if is_allowed => break,
                Alternative::Text(text) => self.budget.admits(text, key)?,
                other => matches!(other, Alternative::Choice(own) if *own == key),
            };
        }
        if !is_allowed {
            return Ok(Vec::new());
        }

        let mut schemas: Vec<&'s Value> = branch.each("properties").filter_map(|properties| properties.get(key)).collect();
        let mut closing: Vec<&'s Value> =
            rules.closing.iter().copied().filter(|owner| owner["properties"].get(key).is_none()).collect();
        for patterned in &rules.patterned {
            if self.budget.admits(&patterned.keys, key)? {
                schemas.push(patterned.value);
                closing.retain(|owner| !std::ptr::eq(*owner, patterned.owner));
            }
        }
        schemas.extend(closing.iter().map(|owner| &owner["additionalProperties"]));
        if is_required { self.required(&schemas) } else { self.alternatives(&schemas) }
    }

    /// One entry for the keys of each pattern, and one for the keys that match none.
    fn other_fields(&mut self, named: &[&str], rules: &KeyRules<'s>) -> Result<Vec<OtherField<'s>>, String> {
        self.check_disjoint(&rules.patterned)?;
        let mut common = Vec::new();
        if let Some(names) = &rules.names {
            let texts =
                names.iter().filter_map(|name| if let Alternative::Text(text) = name { Some(text.language()) } else { None });
            common.push(Language::Union(texts.collect()));
        }
        if common.iter().any(Language::is_none) {
            return Ok(Vec::new());
        }
        if !named.is_empty() {
            let keys = Hir::alternation(named.iter().map(|key| Hir::literal(key.as_bytes())).collect());
            common.push(Language::Complement(Box::new(Language::Regex(keys))));
        }

        let mut others = Vec::new();
        for patterned in rules.patterned.iter().map(Some).chain([None]) {
            let is_closing = |owner: &&&'s Value| patterned.is_none_or(|patterned| !std::ptr::eq(**owner, patterned.owner));
            let additional = rules.closing.iter().filter(is_closing).map(|owner| &owner["additionalProperties"]);
            let schemas: Vec<&'s Value> = patterned.map(|patterned| patterned.value).into_iter().chain(additional).collect();
            let value = self.alternatives(&schemas)?;
            if value.is_empty() {
                continue;
            }

            self.budget.steps.spend(named.len() + rules.patterned.len())?;
            let mut parts = vec![patterned.map_or(Language::any(0, None), |patterned| patterned.keys.language())];
            parts.extend(common.iter().cloned());
            if patterned.is_none() {
                parts.extend(rules.patterned.iter().map(|other| Language::Complement(Box::new(other.keys.language()))));
            }
            let keys = (patterned.is_some() || parts.len() > 1).then_some(Language::Intersection(parts));

            let has_patterns = !rules.patterned.is_empty() || rules.names.is_some();
            if let Some(keys) = keys.as_ref().filter(|_| has_patterns) {
                let identity = format!("{keys:?}");
                self.budget.steps.spend(identity.len() / 256)?;
                if self.budget.is_inhabited(identity, || keys.clone()) == Some(false) {
                    continue;
                }
            }
            others.push(OtherField { keys, value });
        }
        Ok(others)
    }

    /// A key that matches two patterns would get the values of either, where it must satisfy both.
    fn check_disjoint(&mut self, patterned: &[Patterned<'s>]) -> Result<(), String> {
        if !self.document.is_strict {
            return Ok(());
        }
        for (index, one) in patterned.iter().enumerate() {
            for other in patterned[..index].iter().filter(|other| other.value != one.value) {
                self.budget.steps.spend(64)?;
                let both = matching(one.keys.patterns.iter().chain(&other.keys.patterns).cloned());
                let identity = format!("both {:?}", [&both.patterns[0].source, &both.patterns[1].source]);
                if self.budget.is_inhabited(identity, || both.language()) == Some(true) {
                    return Err("the patterns of `patternProperties` overlap, which cannot be enforced".into());
                }
            }
        }
        Ok(())
    }
}

fn matching(patterns: impl IntoIterator<Item = Arc<Pattern>>) -> Text {
    Text { length: Count::default(), patterns: patterns.into_iter().collect() }
}

/// Whether one schema names the object's properties, and nothing hints at others. The object then gets no others: a small model would
/// invent keys without end.
fn names_all_keys(branch: &Branch<'_>) -> bool {
    let mut describing =
        branch.schemas.iter().filter(|schema| schema.get("properties").is_some() || schema.get("required").is_some());
    let (Some(only), None) = (describing.next(), describing.next()) else { return false };
    let Some(properties) = only["properties"].as_object().filter(|properties| !properties.is_empty()) else { return false };

    let is_silent = !OPENING.iter().any(|keyword| branch.has(keyword)) && !branch.is_option_of_one_of();
    is_silent && branch.required().all(|key| properties.contains_key(key))
}
