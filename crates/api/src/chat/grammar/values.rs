//! The grammar of a schema's values, in JSON or in the notation of a tool-call format.
//!
//! It forbids no ordinary value of the schema, in any spelling that a model uses: a model that may not write its value writes another,
//! and the answer is still valid. llguidance's `%json` has one spelling for a pattern, a listed string and a bounded number, and only
//! JSON's notation, so the rules are written here. What cannot be enforced is refused in a strict schema, and allows more in any other.

mod keywords;
mod notation;
mod objects;

use std::borrow::Cow;
use std::collections::HashMap;

use serde_json::Value;

pub(super) use self::keywords::{Budget, Text};
pub(super) use self::notation::{COMMA, Notation};
pub(super) use self::objects::Fields;
use super::super::schema::branches::{Branch, Document, Types, is_equal};
use super::super::schema::references::localised;
use super::super::validate;
use super::numbers::{self, NUMBER, Written};
use super::rules::{Count, Member, Members, Rules};

/// Containers that are written inside each other. Deeper ones wait in a list, since references may form a long chain.
const RECURSION_MAX: usize = 24;
/// Once a grammar has this size, a schema that is not strict allows any value, so that the grammar stays within its limit.
const LENIENT_BYTES_MAX: usize = 640 << 10;

/// One kind of value that a schema allows. A format with tags writes each kind in its own way.
#[derive(Clone, Debug)]
pub(super) enum Alternative<'s> {
    /// `null`, `true` or `false`.
    Constant(&'static str),
    /// A terminal, or a literal.
    Number(String),
    /// One listed string.
    Choice(&'s str),
    Text(Text),
    /// An array, an object or a multiple, with a regular expression for its first character.
    Rule(String, &'static str),
}

pub(super) const ARRAY_START: &str = r"\[";
pub(super) const OBJECT_START: &str = r"\{";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Container {
    Array,
    Object,
}

/// The rule of a container that has been reached.
enum Progress {
    /// It is being written. It has a name if something inside it refers to it.
    Open(Option<String>),
    /// `None` if no value satisfies it.
    Done(Option<String>),
}

/// A container that has a name, and no rule yet.
struct Deferred<'s> {
    name: String,
    container: Container,
    branch: Branch<'s>,
    path: Vec<&'s str>,
}

/// Writes the rules of one schema.
pub(super) struct Values<'a, 's> {
    pub rules: &'a mut Rules,
    budget: &'a mut Budget,
    document: Document<'s>,
    notation: Notation,
    /// The value is a structured answer, and no argument. Its properties come in the schema's order, and nothing checks it afterwards.
    is_answer: bool,
    containers: HashMap<(Container, Vec<usize>), Progress>,
    deferred: Vec<Deferred<'s>>,
    depth: usize,
    /// The keys from the root to the present value. An error leaves it as it is, to name the property.
    path: Vec<&'s str>,
    /// The first required property that no value satisfies.
    unsatisfied: Option<Vec<&'s str>>,
}

/// The expression of a structured answer. The error names the property and what cannot be enforced.
pub(in crate::chat) fn answer(schema: &Value, is_strict: bool, rules: &mut Rules) -> Result<String, String> {
    let schema = match localised(schema) {
        Ok(schema) => schema,
        Err(problem) if is_strict => return Err(format!("the schema {problem}")),
        Err(_) => Cow::Owned(Value::Bool(true)),
    };
    let schema = schema.as_ref();

    let mut budget = Budget::default();
    let mut values = Values::new(Document::new(schema, is_strict), Notation::Json, rules, &mut budget);
    values.is_answer = true;
    values.write(|values| {
        let alternatives = values.required(&[schema])?;
        Ok((!alternatives.is_empty()).then(|| values.expression(&alternatives)))
    })
}

impl<'a, 's> Values<'a, 's> {
    pub fn new(document: Document<'s>, notation: Notation, rules: &'a mut Rules, budget: &'a mut Budget) -> Self {
        Self {
            rules,
            budget,
            document,
            notation,
            is_answer: false,
            containers: HashMap::new(),
            deferred: Vec::new(),
            depth: 0,
            path: Vec::new(),
            unsatisfied: None,
        }
    }

    /// The expression of a tool's arguments as one object.
    pub(crate) fn arguments_as_object(&mut self) -> Result<String, String> {
        self.write(|values| {
            let mut objects = values.required(&[values.document.root])?;
            objects.retain(|alternative| matches!(alternative, Alternative::Rule(_, OBJECT_START)));
            Ok((!objects.is_empty()).then(|| values.expression(&objects)))
        })
    }

    /// A tool's arguments one by one, for each branch of its schema.
    pub fn arguments(&mut self) -> Result<Vec<Fields<'s>>, String> {
        self.write(|values| {
            let each = match values.root_fields() {
                Ok(each) if !each.is_empty() => each,
                failed if values.document.is_strict => failed?,
                _ => vec![values.any_fields()],
            };
            Ok((!each.is_empty()).then_some(each))
        })
    }

    fn root_fields(&mut self) -> Result<Vec<Fields<'s>>, String> {
        let mut each = Vec::new();
        for branch in self.document.branches(&[self.document.root], &mut self.budget.steps)? {
            if branch.lists().next().is_some() {
                self.document.unenforced(|| "`enum` or `const` for all arguments cannot be enforced in this format".into())?;
            }
            if branch.types.has(Types::OBJECT) {
                each.extend(self.fields(&branch)?);
            }
        }
        Ok(each)
    }

    /// Runs `root`, which gives `None` if no value satisfies the schema, and writes the rules that it has deferred.
    fn write<T>(&mut self, root: impl FnOnce(&mut Self) -> Result<Option<T>, String>) -> Result<T, String> {
        let written = root(self).and_then(|written| self.write_deferred().map(|()| written));
        let (path, problem) = match written {
            Ok(Some(written)) => return Ok(written),
            Ok(None) => (self.unsatisfied.take().unwrap_or_default(), "no value satisfies the schema".to_owned()),
            Err(problem) => (std::mem::take(&mut self.path), problem),
        };
        Err(if path.is_empty() { problem } else { format!("property `{:.200}`: {problem}", path.join(".")) })
    }

    fn write_deferred(&mut self) -> Result<(), String> {
        while let Some(Deferred { name, container, branch, path }) = self.deferred.pop() {
            self.path = path;
            let body = self.container_body(container, &branch)?;
            self.rules.define(&name, &body.ok_or("no value satisfies the schema")?);
        }
        Ok(())
    }

    /// As [`Self::alternatives`], for a value that cannot be left out.
    fn required(&mut self, schemas: &[&'s Value]) -> Result<Vec<Alternative<'s>>, String> {
        let alternatives = self.alternatives(schemas)?;
        if !alternatives.is_empty() {
            return Ok(alternatives);
        }
        self.unsatisfied.get_or_insert_with(|| self.path.clone());
        Ok(if self.document.is_strict { Vec::new() } else { self.any() })
    }

    /// The values to which all of `schemas` apply. Only a strict schema fails.
    fn alternatives(&mut self, schemas: &[&'s Value]) -> Result<Vec<Alternative<'s>>, String> {
        if self.document.is_strict {
            return self.of_branches(schemas);
        }
        if self.rules.bytes() > LENIENT_BYTES_MAX {
            return Ok(self.any());
        }
        Ok(self.of_branches(schemas).unwrap_or_else(|_| self.any()))
    }

    fn of_branches(&mut self, schemas: &[&'s Value]) -> Result<Vec<Alternative<'s>>, String> {
        let branches = self.document.branches(schemas, &mut self.budget.steps)?;
        let mut all = Vec::new();
        let mut unenforced_pattern = None;
        for branch in &branches {
            if branch.schemas.is_empty() {
                return Ok(self.any());
            }
            let mut types = branch.types;
            let text = match types.has(Types::STRING).then(|| self.text(branch)).transpose() {
                Ok(text) => text.flatten(),
                Err(problem) => {
                    unenforced_pattern = Some(problem);
                    types = types.without(Types::STRING);
                    None
                }
            };

            let own = match branch.lists().min_by_key(|list| list.len()) {
                Some(list) => self.listed(list, branch, text.as_ref())?,
                None => self.typed(branch, text)?,
            };
            // Keywords that contradict each other, as a boolean's list of strings does, do not say what their author meant.
            if own.is_empty() && !types.is_empty() && !self.document.is_strict {
                return Ok(self.any());
            }
            all.extend(own);
        }

        // A strict schema can do without the strings of one branch, if it has other values.
        if let Some(problem) = unenforced_pattern
            && all.iter().all(|alternative| matches!(alternative, Alternative::Constant("null")))
        {
            return Err(problem);
        }
        let is_contradictory = all.is_empty() && !branches.is_empty();
        Ok(if is_contradictory && !self.document.is_strict { self.any() } else { all })
    }

    /// The values of a branch that lists none.
    fn typed(&mut self, branch: &Branch<'s>, text: Option<Text>) -> Result<Vec<Alternative<'s>>, String> {
        let mut each = Vec::new();
        each.extend(text.map(Alternative::Text));
        if branch.types.has(Types::NULL) {
            each.push(Alternative::Constant("null"));
        }
        if branch.types.has(Types::BOOLEAN) {
            each.extend(["true", "false"].map(Alternative::Constant));
        }
        if branch.types.has(Types::INTEGER) {
            let numbers = self.numbers(branch)?;
            each.extend(numbers.write(self.rules).map(|written| match written {
                Written::Terminal(terminal) => Alternative::Number(terminal),
                Written::Rule(rule) => Alternative::Rule(rule, "[-0-9]"),
            }));
        }
        if branch.types.has(Types::ARRAY) {
            each.extend(self.container(Container::Array, branch)?.map(|rule| Alternative::Rule(rule, ARRAY_START)));
        }
        if branch.types.has(Types::OBJECT) {
            each.extend(self.container(Container::Object, branch)?.map(|rule| Alternative::Rule(rule, OBJECT_START)));
        }
        Ok(each)
    }

    /// The values of `list` that the branch's other keywords allow. `text` has its strings.
    fn listed(&mut self, list: &'s [Value], branch: &Branch<'s>, text: Option<&Text>) -> Result<Vec<Alternative<'s>>, String> {
        let others: Vec<&[Value]> = branch.lists().filter(|other| !std::ptr::eq(*other, list)).collect();
        let compared: usize = others.iter().map(|other| other.len()).sum();
        self.budget.steps.spend(list.len() + list.len() * compared / 16)?;
        let numbers = list.iter().any(Value::is_number).then(|| self.numbers(branch)).transpose()?;

        let mut each = Vec::new();
        for value in list {
            let is_in_others = others.iter().all(|other| other.iter().any(|own| is_equal(own, value)));
            if !is_in_others || !branch.types.has(Types::of(value)) {
                continue;
            }
            let is_allowed = match value {
                Value::String(choice) => text.map_or(Ok(false), |text| self.budget.admits(text, choice))?,
                Value::Number(number) => numbers.as_ref().zip(number.as_f64()).is_some_and(|(all, one)| all.contains(one)),
                Value::Array(_) | Value::Object(_) => {
                    self.budget.steps.spend(branch.schemas.len() * (value.to_string().len() + list.len() / 16))?;
                    branch.schemas.iter().all(|schema| validate::is_valid(self.document.root, schema, value))
                }
                Value::Null | Value::Bool(_) => true,
            };
            if is_allowed {
                each.push(self.exactly(value)?);
            }
        }
        Ok(each)
    }

    fn exactly(&mut self, value: &'s Value) -> Result<Alternative<'s>, String> {
        self.budget.steps.spend(value.as_str().map_or(1, |text| text.len() / 64))?;
        Ok(match value {
            Value::Null => Alternative::Constant("null"),
            Value::Bool(is_true) => Alternative::Constant(if *is_true { "true" } else { "false" }),
            Value::Number(number) => Alternative::Number(numbers::exactly(number, self.rules)),
            Value::String(text) => Alternative::Choice(text),
            Value::Array(items) => {
                let mut each = Vec::new();
                for item in items {
                    let item = self.exactly(item)?;
                    each.push(self.expression(&[item]));
                }
                let body = format!(r#""[" {} "]""#, each.join(&format!(" {} ", self.notation.comma())));
                Alternative::Rule(self.rules.shared_rule(&body), ARRAY_START)
            }
            Value::Object(fields) => {
                let mut named = Vec::new();
                for (key, field) in fields {
                    let field = self.exactly(field)?;
                    named.push(Member::new(format!("{} {}", self.key(key), self.expression(&[field])), true));
                }
                let body = self.braced(named, Vec::new(), Count::default()).expect("any count is allowed");
                Alternative::Rule(self.rules.shared_rule(&body), OBJECT_START)
            }
        })
    }

    /// The rule of a branch's arrays or objects. `None` if it allows none.
    fn container(&mut self, container: Container, branch: &Branch<'s>) -> Result<Option<String>, String> {
        let key = (container, branch.identity());
        match self.containers.get_mut(&key) {
            Some(Progress::Done(rule)) => return Ok(rule.clone()),
            Some(Progress::Open(name)) => return Ok(Some(name.get_or_insert_with(|| self.rules.reserve()).clone())),
            None => {}
        }
        if self.depth == RECURSION_MAX {
            let name = self.rules.reserve();
            self.budget.steps.spend(self.path.len() / 8).or_else(|problem| self.document.unenforced(|| problem))?;
            self.deferred.push(Deferred { name: name.clone(), container, branch: branch.clone(), path: self.path.clone() });
            self.containers.insert(key, Progress::Done(Some(name.clone())));
            return Ok(Some(name));
        }

        self.containers.insert(key.clone(), Progress::Open(None));
        self.depth += 1;
        let body = self.container_body(container, branch)?;
        self.depth -= 1;

        let rule = match self.containers.remove(&key) {
            Some(Progress::Open(Some(name))) => {
                self.rules.define(&name, &body.ok_or("no value satisfies the schema")?);
                Some(name)
            }
            _ => body.map(|body| self.rules.shared_rule(&body)),
        };
        self.containers.insert(key, Progress::Done(rule.clone()));
        Ok(rule)
    }

    /// Only a strict schema fails or has no body.
    fn container_body(&mut self, container: Container, branch: &Branch<'s>) -> Result<Option<String>, String> {
        let keys = self.path.len();
        let body = match container {
            Container::Array => self.array(branch),
            Container::Object => self.fields(branch).map(|fields| fields.and_then(|fields| self.object(fields))),
        };
        if self.document.is_strict {
            return body;
        }
        self.path.truncate(keys);
        Ok(Some(body.ok().flatten().unwrap_or_else(|| self.any_container(container))))
    }

    fn array(&mut self, branch: &Branch<'s>) -> Result<Option<String>, String> {
        self.refuse_any_of(branch, &["contains", "uniqueItems", "unevaluatedItems"])?;
        let mut count = self.count(branch, ["minItems", "maxItems"])?;

        // Drafts before 2020 have the tuple in `items`, and the rest in `additionalItems`.
        let split = |schema: &&'s Value| match (&schema["prefixItems"], &schema["items"]) {
            (_, Value::Array(tuple)) => (tuple.as_slice(), schema.get("additionalItems")),
            (tuple, _) => (tuple.as_array().map_or(&[][..], Vec::as_slice), schema.get("items")),
        };
        let parts: Vec<(&'s [Value], Option<&'s Value>)> = branch.schemas.iter().map(split).collect();
        let tuple_items = parts.iter().map(|(tuple, _)| tuple.len()).max().unwrap_or(0);

        // The item after the tuple stands for all later ones.
        let mut items = Vec::new();
        for index in (0..=tuple_items as u32).take_while(|index| count.max.is_none_or(|max| *index < max)).collect::<Vec<_>>() {
            let schemas: Vec<_> = parts.iter().filter_map(|(tuple, rest)| tuple.get(index as usize).or(*rest)).collect();
            let item = if index < count.min { self.required(&schemas)? } else { self.alternatives(&schemas)? };
            if item.is_empty() {
                count.max = Some(index);
                break;
            }
            items.push(self.expression(&item));
        }
        if count.max.is_some_and(|max| max < count.min) {
            return Ok(None);
        }

        let comma = self.notation.comma();
        let later = (items.len() > tuple_items).then(|| items.remove(tuple_items));
        let mut rest = later.map(|item| count.after(tuple_items as u32).list(&item, comma, tuple_items == 0)).unwrap_or_default();
        for (index, item) in items.iter().enumerate().rev() {
            let before = if index == 0 { "" } else { comma };
            let is_optional = index as u32 >= count.min;
            rest = self.rules.shared_rule(&format!("{before} {item} {rest}")) + if is_optional { "?" } else { "" };
        }
        Ok(Some(format!(r#""[" {rest} "]""#)))
    }

    /// The rule of an object's members, between braces. `None` if their count cannot be met.
    fn braced(&mut self, named: Vec<Member>, others: Vec<String>, count: Count) -> Option<String> {
        let members = Members { named, others, count, separator: self.notation.comma(), end: r#""}""# };
        let members = if self.is_answer { self.rules.in_order(&members) } else { self.rules.any_order(members, None) };
        Some(format!(r#""{{" {}"#, members?))
    }

    /// Every value. It takes no steps, so it is what remains when they have run out.
    fn any(&mut self) -> Vec<Alternative<'s>> {
        let [array, object] = [Container::Array, Container::Object].map(|container| self.any_container(container));
        self.any_with(array, object)
    }

    fn any_with(&mut self, array: String, object: String) -> Vec<Alternative<'s>> {
        let number = self.rules.terminal(&format!("/{NUMBER}/"));
        let mut each = vec![Alternative::Text(Text::default()), Alternative::Number(number)];
        each.extend(["null", "true", "false"].map(Alternative::Constant));
        each.extend([Alternative::Rule(array, ARRAY_START), Alternative::Rule(object, OBJECT_START)]);
        each
    }

    fn any_container(&mut self, container: Container) -> String {
        let prefix = format!("any_{}", self.notation.name());
        let (array, object) = (format!("{prefix}_array"), format!("{prefix}_object"));
        let mut is_new = false;
        self.rules.remembered(prefix, |_| {
            is_new = true;
            String::new()
        });

        if is_new {
            let any = self.any_with(array.clone(), object.clone());
            let value = self.expression(&any);
            let member = format!("{} {value}", self.other_key(None));
            let list = |item: &str| Count::default().list(item, self.notation.comma(), true);
            let (items, members) = (list(&value), list(&member));
            self.rules.define(&array, &format!(r#""[" {items} "]""#));
            self.rules.define(&object, &format!(r#""{{" {members} "}}""#));
        }
        if container == Container::Array { array } else { object }
    }
}
