//! Finds the properties of tools that a renderer leaves out, by rendering copies in which each name has a mark of its own.
//!
//! A search for the names themselves would find them in descriptions and in other objects. A mark replaces the first character of its
//! name, because gpt-oss's template drops a type by the length of its text. The work is linear in the size of the tools.

use std::borrow::Borrow;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::ptr;

use serde_json::{Map, Value};

use super::subschemas;
use crate::chat::schema::resolve;

/// The marks are rare ideographs: they have no case, and Python's `repr` does not escape them.
const FIRST_MARK: u32 = 0x2_0000;
/// The size of that block of Unicode. Further names of a request count as shown.
const MARKS_MAX: usize = 42_720;

/// A part of a tool's schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    /// What the root has beside its `properties`, such as a reference or a union.
    Root,
    /// The entry of the root's `properties` at this index.
    Argument(usize),
}

/// A property that a call may have.
struct Property {
    tool: usize,
    part: Part,
    /// The renderer is known to leave out properties of this name.
    is_skipped: bool,
}

/// Where a schema applies.
#[derive(Clone, Copy)]
struct Place {
    part: Part,
    /// The number of the nearest property around it.
    parent: Option<usize>,
}

struct Marks<'a> {
    skipped_names: &'a [&'a str],
    /// By their numbers.
    properties: Vec<Property>,
    /// The number of each property, by the address of its schema.
    numbers: HashMap<*const Value, usize>,
}

/// For each tool, the parts of which `render` does not show every name. None has any if `render` fails.
pub(super) fn find(
    tools: &[impl Borrow<Value>],
    skipped_names: &[&str],
    render: impl Fn(&[Value]) -> Option<String>,
) -> Vec<BTreeSet<Part>> {
    let mut marks = Marks { skipped_names, properties: Vec::new(), numbers: HashMap::new() };
    let mut marked = Vec::new();
    for (index, tool) in tools.iter().map(Borrow::borrow).enumerate() {
        let known = marks.properties.len();
        if marks.add(index, &tool["function"]["parameters"]) {
            marked.push(marks.copy(tool));
        } else {
            marks.properties.truncate(known);
        }
    }

    let mut losses = vec![BTreeSet::new(); tools.len()];
    if marked.is_empty() {
        return losses;
    }
    let Some(prompt) = render(&marked) else { return losses };

    let shown: HashSet<char> = prompt.chars().filter(|character| u32::from(*character) >= FIRST_MARK).collect();
    for (number, property) in marks.properties.iter().enumerate() {
        if property.is_skipped || mark(number).is_some_and(|mark| !shown.contains(&mark)) {
            losses[property.tool].insert(property.part);
        }
    }
    losses
}

impl Marks<'_> {
    /// Numbers the properties of a tool. False if all are plain arguments, which every renderer shows.
    fn add(&mut self, tool: usize, root: &Value) -> bool {
        let mut may_lose_one = false;
        // The branches of a union may repeat a property, which needs to be shown only once.
        let mut named: HashMap<(Option<usize>, &str), usize> = HashMap::new();
        let mut visited = HashSet::new();
        let mut todo = vec![(root, Place { part: Part::Root, parent: None })];

        while let Some((schema, place)) = todo.pop() {
            let Some(keywords) = schema.as_object() else { continue };
            if !visited.insert(ptr::from_ref(schema)) {
                continue;
            }
            let is_root = ptr::eq(schema, root);

            for (index, (name, value)) in schema["properties"].as_object().into_iter().flatten().enumerate() {
                let part = if is_root { Part::Argument(index) } else { place.part };
                let is_skipped = self.skipped_names.contains(&name.as_str());
                may_lose_one |= is_skipped || !is_root;

                let number = *named.entry((place.parent, name)).or_insert(self.properties.len());
                if number == self.properties.len() {
                    self.properties.push(Property { tool, part, is_skipped });
                }
                self.numbers.insert(ptr::from_ref(value), number);
                todo.push((value, Place { part, parent: Some(number) }));
            }

            for (keyword, value) in keywords.iter().filter(|(keyword, _)| *keyword != "properties") {
                todo.extend(subschemas::of(keyword, value).into_iter().map(|inner| (inner, place)));
            }
            if let Some(target) = schema["$ref"].as_str().and_then(|reference| resolve(root, reference)) {
                todo.push((target, place));
            }
        }
        may_lose_one
    }

    /// A copy with marks in the names of the numbered properties.
    fn copy(&self, value: &Value) -> Value {
        let fields = match value {
            Value::Object(fields) => fields,
            Value::Array(items) => return items.iter().map(|item| self.copy(item)).collect(),
            other => return other.clone(),
        };

        let mut copy = Map::new();
        for (key, field) in fields {
            let copied = match field.as_array().filter(|_| key == "required") {
                Some(names) => names.iter().map(|name| self.required_name(name, &value["properties"])).collect(),
                None => self.copy(field),
            };
            copy.insert(self.name(key, field), copied);
        }
        copy.into()
    }

    fn required_name(&self, name: &Value, properties: &Value) -> Value {
        match name.as_str() {
            Some(name) => self.name(name, &properties[name]).into(),
            None => name.clone(),
        }
    }

    /// `name` with its mark, if `schema` is that of a numbered property.
    fn name(&self, name: &str, schema: &Value) -> String {
        match self.numbers.get(&ptr::from_ref(schema)).and_then(|number| mark(*number)) {
            Some(mark) => [mark].into_iter().chain(name.chars().skip(1)).collect(),
            None => name.to_owned(),
        }
    }
}

fn mark(number: usize) -> Option<char> {
    char::from_u32(FIRST_MARK + number as u32).filter(|_| number < MARKS_MAX)
}
