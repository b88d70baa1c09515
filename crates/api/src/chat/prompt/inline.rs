//! Rewrites a tool's schema for renderers that follow only `type`, `properties` and `items`.
//!
//! Local references and `allOf` are merged into their schemas, and a union of one schema and null becomes that schema with `nullable`.
//! The result is only shown to the model: grammars and parsers keep the client's schema.
//!
//! A few references can describe an exponential or endless schema, and the gateway serves other tenants too. So what is copied is
//! bounded by a multiple of the tool's own size.

use std::collections::{HashMap, HashSet};
use std::ptr;

use serde_json::map::Entry;
use serde_json::{Map, Value, json};

use super::subschemas;
use crate::chat::schema::resolve;

/// The first copies of all targets may have so many times the schema's bytes. More than once is needed only where targets overlap.
const FIRST_COPIES_FACTOR: usize = 2;
/// The same for further copies. Beyond it, a reference only says where its target is shown.
const REPEATS_FACTOR: usize = 3;
/// No reference is followed from so many nested schemas on. Templates recurse for each.
const DEPTH_MAX: usize = 32;
/// References of one tool that say where their target is shown. Such a note is longer than the reference.
const NOTES_MAX: usize = 64;
/// Characters of a property's name in such a note.
const NOTED_CHARACTERS_MAX: usize = 64;

type Keywords = Map<String, Value>;

pub(super) struct Inlined {
    pub schema: Value,
    /// False if a bound has kept a target from being shown even once.
    pub is_whole: bool,
}

/// A schema that a reference names, and that has been copied.
struct Target<'a> {
    bytes: usize,
    /// The property that has the first copy; `None` for the arguments themselves.
    shown_at: Option<&'a str>,
    /// A copy is being made, so a reference to it is recursive.
    is_open: bool,
}

/// Where a schema stands in the result.
#[derive(Clone, Copy)]
struct Place<'a> {
    /// The nearest property around it.
    property: Option<&'a str>,
    depth: usize,
}

struct Inliner<'a> {
    root: &'a Value,
    targets: HashMap<*const Value, Target<'a>>,
    first_copy_bytes_left: usize,
    repeat_bytes_left: usize,
    notes_left: usize,
    is_whole: bool,
}

pub(super) fn inline(root: &Value) -> Inlined {
    let bytes = root.to_string().len();
    let mut inliner = Inliner {
        root,
        targets: HashMap::from([(ptr::from_ref(root), Target { bytes, shown_at: None, is_open: true })]),
        first_copy_bytes_left: FIRST_COPIES_FACTOR * bytes,
        repeat_bytes_left: REPEATS_FACTOR * bytes,
        notes_left: NOTES_MAX,
        is_whole: true,
    };
    let schema = inliner.schema(root, Place { property: None, depth: 0 });
    Inlined { schema, is_whole: inliner.is_whole }
}

impl<'a> Inliner<'a> {
    fn schema(&mut self, schema: &'a Value, place: Place<'a>) -> Value {
        let Some(given) = schema.as_object() else { return schema.clone() };
        let target = schema["$ref"].as_str().and_then(|reference| resolve(self.root, reference));
        let inside = Place { depth: place.depth + 1, ..place };

        let mut keywords = Keywords::new();
        for (keyword, value) in given {
            if keyword == "$defs" || keyword == "definitions" || keyword == "$ref" && target.is_some() {
                continue;
            }
            let inline = |key: Option<&'a str>, inner| self.schema(inner, Place { property: key.or(place.property), ..inside });
            keywords.insert(keyword.clone(), subschemas::map(keyword, value, inline));
        }

        let mut parts = Vec::new();
        if let Some(target) = target {
            parts.push(self.follow(target, inside, &mut keywords));
        }
        if let Some(Value::Array(all)) = keywords.shift_remove("allOf") {
            parts.extend(all);
        }
        parts.extend(take_only_option(&mut keywords, "anyOf"));
        parts.extend(take_only_option(&mut keywords, "oneOf"));
        for part in parts {
            merge(&mut keywords, part);
        }

        settle_type(&mut keywords);
        if let Some(Value::Array(required)) = keywords.get_mut("required") {
            let mut seen = HashSet::new();
            required.retain(|name| seen.insert(name.to_string()));
        }
        keywords.into()
    }

    /// A copy of `target`, or else its type. `referrer` has the keywords beside the reference.
    fn follow(&mut self, target: &'a Value, place: Place<'a>, referrer: &mut Keywords) -> Value {
        let address = ptr::from_ref(target);
        let is_shallow = place.depth < DEPTH_MAX;

        if let Some(known) = self.targets.get(&address) {
            if known.is_open || !is_shallow || known.bytes > self.repeat_bytes_left {
                let shown_at = known.shown_at;
                self.note(shown_at, referrer);
                return type_of(target);
            }
            self.repeat_bytes_left -= known.bytes;
        } else {
            // After one failure nothing is measured again, since measuring is work too.
            let bytes = if self.is_whole && is_shallow { target.to_string().len() } else { usize::MAX };
            if bytes > self.first_copy_bytes_left {
                self.is_whole = false;
                return type_of(target);
            }
            self.first_copy_bytes_left -= bytes;
            self.targets.insert(address, Target { bytes, shown_at: place.property, is_open: false });
        }

        self.targets.entry(address).and_modify(|known| known.is_open = true);
        let copy = self.schema(target, place);
        self.targets.entry(address).and_modify(|known| known.is_open = false);
        copy
    }

    /// Says in the description of `referrer` where its target is shown.
    fn note(&mut self, shown_at: Option<&str>, referrer: &mut Keywords) {
        if self.notes_left == 0 {
            return;
        }
        self.notes_left -= 1;

        let note = match shown_at {
            Some(name) => format!("Same structure as in `{name:.NOTED_CHARACTERS_MAX$}`."),
            None => "Same structure as the arguments.".to_owned(),
        };
        let description = match referrer.get("description").and_then(Value::as_str) {
            Some(own) => format!("{own} {note}"),
            None => note,
        };
        referrer.insert("description".into(), description.into());
    }
}

/// A schema with only the type of `schema`.
fn type_of(schema: &Value) -> Value {
    let names = ["object", "array", "string", "number", "integer", "boolean"];
    match names.into_iter().find(|name| schema["type"] == *name) {
        Some(name) => json!({"type": name}),
        None => json!({}),
    }
}

/// Removes a union that has one option beside null, and gives that option.
fn take_only_option(keywords: &mut Keywords, union: &str) -> Option<Value> {
    let is_null = |option: &Value| option["type"] == "null";
    let options = keywords.get_mut(union)?.as_array_mut()?;
    if options.iter().filter(|option| !is_null(option)).count() != 1 {
        return None;
    }

    let is_nullable = options.len() > 1;
    options.retain(|option| !is_null(option));
    let only = options.pop();
    keywords.shift_remove(union);
    if is_nullable {
        keywords.insert("nullable".into(), true.into());
    }
    only
}

/// Adds the keywords of `part`, which applies to the same value. Of two annotations or bounds the first stays, and no subschema is lost.
fn merge(keywords: &mut Keywords, part: Value) {
    let Value::Object(part) = part else { return };
    let mut conflicting = Vec::new();

    for (keyword, value) in part {
        let Some(own) = keywords.get_mut(&keyword) else {
            keywords.insert(keyword, value);
            continue;
        };
        match (keyword.as_str(), own, value) {
            ("properties", Value::Object(own), Value::Object(more)) => merge_properties(own, more),
            ("required" | "allOf", Value::Array(own), Value::Array(more)) => own.extend(more),
            (_, _, value) if subschemas::holds_schemas(&keyword) && !value.is_boolean() => {
                conflicting.push(Value::from_iter([(keyword.as_str(), value)]));
            }
            _ => {}
        }
    }

    if !conflicting.is_empty()
        && let Value::Array(all) = keywords.entry("allOf").or_insert_with(|| json!([]))
    {
        all.extend(conflicting);
    }
}

fn merge_properties(properties: &mut Keywords, more: Keywords) {
    for (name, schema) in more {
        match properties.entry(name) {
            Entry::Vacant(entry) => {
                entry.insert(schema);
            }
            Entry::Occupied(entry) => match entry.into_mut() {
                Value::Object(own) => merge(own, schema),
                other => *other = schema,
            },
        }
    }
}

/// Gives a schema the single `type` by which renderers decide to look inside it, where it has one.
fn settle_type(keywords: &mut Keywords) {
    match keywords.get("type").map(|given| given.as_array().map(Vec::as_slice)) {
        Some(Some([only])) => {
            keywords.insert("type".into(), only.clone());
        }
        Some(Some([only, null] | [null, only])) if null == "null" => {
            keywords.insert("type".into(), only.clone());
            keywords.insert("nullable".into(), true.into());
        }
        None if keywords.contains_key("properties") => {
            keywords.insert("type".into(), "object".into());
        }
        None if keywords.contains_key("items") => {
            keywords.insert("type".into(), "array".into());
        }
        _ => {}
    }

    // Without `properties`, Gemma 4's template shows an object's other keywords as its properties.
    if keywords.get("type").is_some_and(|name| name == "object") {
        keywords.entry("properties").or_insert_with(|| json!({}));
    }
}
