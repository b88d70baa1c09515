//! Resolves `$ref`, `allOf`, `anyOf` and `oneOf`. What remains of a schema is a list of branches, of which a value must satisfy one.
//!
//! A branch is a list of schemas that all apply. They are never merged or copied, so a recursive schema has finitely many branches.

use std::ptr;

use serde_json::{Map, Value};

use super::{Steps, resolve};

/// Deepest property by which the branches of a `oneOf` are told apart.
const DISCRIMINATOR_DEPTH_MAX: usize = 3;
/// Keywords that say nothing of a value by themselves.
const STRUCTURAL: [&str; 12] = [
    "$ref",
    "allOf",
    "anyOf",
    "oneOf",
    "$defs",
    "definitions",
    "$schema",
    "$comment",
    "title",
    "description",
    "default",
    "examples",
];

/// A set of JSON types. A number is an integer or a fraction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::chat) struct Types(u8);

impl Types {
    pub const NULL: Self = Self(1);
    pub(crate) const BOOLEAN: Self = Self(2);
    pub(crate) const INTEGER: Self = Self(4);
    pub(crate) const FRACTION: Self = Self(8);
    pub(crate) const STRING: Self = Self(16);
    pub(crate) const ARRAY: Self = Self(32);
    pub(crate) const OBJECT: Self = Self(64);
    const ALL: Self = Self(127);

    /// Whether the two have a type in common.
    pub const fn has(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn of(value: &Value) -> Self {
        match value {
            Value::Null => Self::NULL,
            Value::Bool(_) => Self::BOOLEAN,
            Value::Number(number) if number.as_f64().is_some_and(|number| number.fract() == 0.0) => Self::INTEGER,
            Value::Number(_) => Self::FRACTION,
            Value::String(_) => Self::STRING,
            Value::Array(_) => Self::ARRAY,
            Value::Object(_) => Self::OBJECT,
        }
    }

    /// Those of a `type` keyword, if it has only JSON Schema's names.
    fn named(keyword: &Value) -> Option<Self> {
        let mut types = 0;
        for name in keyword.as_array().map_or(std::slice::from_ref(keyword), Vec::as_slice) {
            types |= match name.as_str()? {
                "null" => Self::NULL.0,
                "boolean" => Self::BOOLEAN.0,
                "integer" => Self::INTEGER.0,
                "number" => Self::INTEGER.0 | Self::FRACTION.0,
                "string" => Self::STRING.0,
                "array" => Self::ARRAY.0,
                "object" => Self::OBJECT.0,
                _ => return None,
            };
        }
        Some(Self(types))
    }
}

/// Schemas that all apply to a value.
#[derive(Clone, Debug)]
pub(in crate::chat) struct Branch<'s> {
    /// Objects, in the order in which their properties are written.
    pub schemas: Vec<&'s Value>,
    pub types: Types,
    /// For each `oneOf` on the way here, its list and the option that was taken.
    exclusive: Vec<(&'s [Value], usize)>,
}

impl<'s> Branch<'s> {
    /// The values of a keyword, in the schemas that have it.
    pub fn each(&self, keyword: &'static str) -> impl Iterator<Item = &'s Value> + '_ {
        self.schemas.iter().filter_map(move |schema| schema.get(keyword))
    }

    pub fn has(&self, keyword: &'static str) -> bool {
        self.each(keyword).next().is_some()
    }

    pub(crate) fn is_option_of_one_of(&self) -> bool {
        !self.exclusive.is_empty()
    }

    /// The lists of `const` and `enum`. A value must be in each.
    pub fn lists(&self) -> impl Iterator<Item = &'s [Value]> + '_ {
        let constants = self.each("const").map(std::slice::from_ref);
        constants.chain(self.each("enum").filter_map(|list| Some(list.as_array()?.as_slice())))
    }

    pub fn required(&self) -> impl Iterator<Item = &'s str> + '_ {
        self.each("required").filter_map(Value::as_array).flatten().filter_map(Value::as_str)
    }

    /// The same for the same schemas.
    pub fn identity(&self) -> Vec<usize> {
        let mut addresses: Vec<usize> = self.schemas.iter().map(|schema| ptr::from_ref(*schema).addr()).collect();
        addresses.sort_unstable();
        addresses
    }

    fn declared(&self, key: &str) -> Vec<&'s Value> {
        self.each("properties").filter_map(|properties| properties.get(key)).collect()
    }
}

/// A branch of which some schemas are not resolved yet.
#[derive(Clone)]
struct Partial<'s> {
    branch: Branch<'s>,
    visited: Vec<&'s Value>,
    /// The last comes first.
    todo: Vec<Task<'s>>,
    /// The lists of `anyOf` and `oneOf`, and whether each is exclusive.
    choices: Vec<(&'s [Value], bool)>,
}

#[derive(Clone, Copy)]
enum Task<'s> {
    /// Follow this schema's references and lists.
    Visit(&'s Value),
    /// Add this schema's own keywords to the branch.
    Apply(&'s Value),
}

/// Reads the schemas of one document. An error names what cannot be enforced. Unless the document is strict, only a lack of steps is
/// one, and all else that cannot be read allows any value.
pub(in crate::chat) struct Document<'s> {
    /// Its references are [localised](super::references::localised).
    pub root: &'s Value,
    pub is_strict: bool,
}

impl<'s> Document<'s> {
    pub const fn new(root: &'s Value, is_strict: bool) -> Self {
        Self { root, is_strict }
    }

    /// A strict document fails at something that cannot be enforced, and any other goes on without it.
    pub(crate) fn unenforced(&self, what: impl FnOnce() -> String) -> Result<(), String> {
        if self.is_strict { Err(what()) } else { Ok(()) }
    }

    /// The branches of a value to which all of `schemas` apply.
    pub fn branches(&self, schemas: &[&'s Value], steps: &mut Steps) -> Result<Vec<Branch<'s>>, String> {
        let branches = self.expand(schemas, steps)?;
        if !self.is_strict {
            return Ok(branches);
        }

        // A grammar takes `oneOf` as `anyOf`, which is the same only if no value satisfies two options.
        for (index, one) in branches.iter().enumerate().filter(|(_, branch)| branch.is_option_of_one_of()) {
            for other in &branches[..index] {
                let differs = |(list, taken): &(&[Value], usize)| {
                    other.exclusive.iter().any(|(same, own)| ptr::eq(*list, *same) && taken != own)
                };
                steps.spend(1)?;
                if one.exclusive.iter().any(differs) && !self.are_disjoint(one, other, 0, steps)? {
                    return Err("the branches of `oneOf` may overlap, which cannot be enforced; use `anyOf`".into());
                }
            }
        }
        Ok(branches)
    }

    fn expand(&self, schemas: &[&'s Value], steps: &mut Steps) -> Result<Vec<Branch<'s>>, String> {
        let branch = Branch { schemas: Vec::new(), types: Types::ALL, exclusive: Vec::new() };
        let todo = schemas.iter().rev().map(|schema| Task::Visit(schema)).collect();
        let mut open = vec![Partial { branch, visited: Vec::new(), todo, choices: Vec::new() }];

        let mut branches = Vec::new();
        while let Some(mut partial) = open.pop() {
            if !self.follow(&mut partial, steps)? {
                continue;
            }
            let Some((options, is_exclusive)) = partial.choices.pop() else {
                branches.push(partial.branch);
                continue;
            };
            steps.spend(options.len() * (1 + (partial.visited.len() + partial.choices.len()) / 8))?;
            for (index, option) in options.iter().enumerate().rev() {
                let mut taken = partial.clone();
                taken.todo.push(Task::Visit(option));
                taken.branch.exclusive.extend(is_exclusive.then_some((options, index)));
                open.push(taken);
            }
        }
        Ok(branches)
    }

    /// Does all tasks of a partial branch. Returns whether a value can still satisfy it.
    fn follow(&self, partial: &mut Partial<'s>, steps: &mut Steps) -> Result<bool, String> {
        while let Some(task) = partial.todo.pop() {
            steps.spend(1 + partial.visited.len() / 64)?;
            match task {
                Task::Apply(schema) => self.apply(schema, &mut partial.branch)?,
                Task::Visit(Value::Bool(true)) => {}
                Task::Visit(Value::Bool(false)) => return Ok(false),
                // Zod writes `undefined` so.
                Task::Visit(schema) if schema["not"].as_object().is_some_and(Map::is_empty) => return Ok(false),
                Task::Visit(schema) if partial.visited.iter().any(|visited| ptr::eq(*visited, schema)) => {}
                Task::Visit(schema @ Value::Object(keywords)) => {
                    steps.spend((keywords.len() + schema["type"].as_array().map_or(0, Vec::len)) / 8)?;
                    partial.visited.push(schema);
                    self.visit(schema, keywords, partial, steps)?;
                }
                Task::Visit(_) => self.unenforced(|| "a schema must be an object or a boolean".into())?,
            }
        }
        Ok(true)
    }

    fn visit(
        &self,
        schema: &'s Value,
        keywords: &'s Map<String, Value>,
        partial: &mut Partial<'s>,
        steps: &mut Steps,
    ) -> Result<(), String> {
        let mut tasks = Vec::new();
        let constrains = keywords.keys().any(|keyword| !STRUCTURAL.contains(&keyword.as_str()));
        if constrains && !keywords.contains_key("properties") {
            tasks.push(Task::Apply(schema));
        }

        for (keyword, value) in keywords {
            match (keyword.as_str(), value) {
                ("properties", _) => tasks.push(Task::Apply(schema)),
                ("$ref", Value::String(reference)) => {
                    steps.spend(reference.len() / 64)?;
                    match resolve(self.root, reference) {
                        Some(target) => tasks.push(Task::Visit(target)),
                        None => self.unenforced(|| format!("`$ref` names `{reference:.128}`, which is not in the schema"))?,
                    }
                }
                ("$ref", Value::Array(_)) => {
                    self.unenforced(|| format!("`$ref` names several schemas: {:.256}", value.to_string()))?
                }
                ("allOf", Value::Array(parts)) => tasks.extend(parts.iter().map(Task::Visit)),
                ("anyOf" | "oneOf", Value::Array(options)) if !options.is_empty() => {
                    partial.choices.push((options, keyword == "oneOf"));
                }
                ("$ref" | "allOf" | "anyOf" | "oneOf", _) => self.unenforced(|| format!("`{keyword}` is malformed"))?,
                ("enum", list) if !list.is_array() => self.unenforced(|| "`enum` must be an array".into())?,
                ("not" | "if" | "$dynamicRef" | "$recursiveRef", _) => {
                    self.unenforced(|| format!("`{keyword}` cannot be enforced"))?
                }
                _ => {}
            }
        }
        partial.todo.extend(tasks.into_iter().rev());
        Ok(())
    }

    fn apply(&self, schema: &'s Value, branch: &mut Branch<'s>) -> Result<(), String> {
        branch.schemas.push(schema);
        let Some(keyword) = schema.get("type") else { return Ok(()) };
        let Some(mut types) = Types::named(keyword) else {
            return self.unenforced(|| format!("`type` is {:.64}, which is no type of JSON Schema", keyword.to_string()));
        };
        // This is OpenAPI's keyword. Validators of JSON Schema ignore it, so a strict schema does.
        if !self.is_strict && schema["nullable"] == true {
            types.0 |= Types::NULL.0;
        }
        branch.types.0 &= types.0;
        Ok(())
    }

    /// Whether the types, the listed values or a required property show that no value satisfies both branches.
    fn are_disjoint(&self, one: &Branch<'s>, other: &Branch<'s>, depth: usize, steps: &mut Steps) -> Result<bool, String> {
        let common = Types(one.types.0 & other.types.0);
        if common.is_empty() {
            return Ok(true);
        }

        for (listing, rest) in [(one, other), (other, one)] {
            let Some(list) = listing.lists().min_by_key(|list| list.len()) else { continue };
            let compared: usize = rest.lists().map(<[Value]>::len).sum();
            steps.spend(list.len() * (1 + compared) / 16)?;
            let is_in_both = |value: &Value| {
                common.has(Types::of(value)) && rest.lists().all(|list| list.iter().any(|own| is_equal(own, value)))
            };
            if !list.iter().any(is_in_both) {
                return Ok(true);
            }
        }

        if common != Types::OBJECT || depth == DISCRIMINATOR_DEPTH_MAX {
            return Ok(false);
        }
        let forbids = |branch: &Branch<'s>, key: &str| {
            let is_closed = |schema: &&&Value| schema["additionalProperties"] == false && schema.get("patternProperties").is_none();
            branch.schemas.iter().filter(is_closed).any(|schema| schema["properties"].get(key).is_none())
        };
        'keys: for key in one.required().chain(other.required()) {
            steps.spend(1)?;
            if forbids(one, key) || forbids(other, key) {
                return Ok(true);
            }
            let others = self.expand(&other.declared(key), steps)?;
            for own in self.expand(&one.declared(key), steps)? {
                for theirs in &others {
                    steps.spend(1)?;
                    if !self.are_disjoint(&own, theirs, depth + 1, steps)? {
                        continue 'keys;
                    }
                }
            }
            return Ok(true);
        }
        Ok(false)
    }
}

/// `1` and `1.0` are the same number.
pub(in crate::chat) fn is_equal(one: &Value, other: &Value) -> bool {
    one == other || one.is_number() && one.as_f64() == other.as_f64()
}
