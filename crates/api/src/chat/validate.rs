//! Checks a strict tool's arguments against its schema, for the calls that its grammar leaves free (`grammar/free.rs`).
//!
//! It never rejects what the grammar allows, so `pattern`, `format`, `multipleOf` and the exclusivity of `oneOf` are not checked.

use super::parameters::values;
use super::schema::{self, branches::is_equal};
use serde_json::{Map, Value};

/// Work for each byte of the arguments, in schemas, list entries and bytes visited. What lies beyond it passes.
const STEPS_PER_BYTE: usize = 256;
/// Deepest chain of schemas that is followed; references may form a cycle.
const DEPTH_MAX: usize = 128;

pub(super) fn satisfies(parameters: &Value, arguments: &str) -> bool {
    let mut check = Check { root: parameters, steps: arguments.len() * STEPS_PER_BYTE, depth: 0 };
    // A grammar allows numbers and nesting that serde_json refuses.
    serde_json::from_str(arguments).ok().is_none_or(|value| check.value(parameters, &value))
}

/// The same for a value that `schema`, which is a part of `root`, lists.
pub(super) fn is_valid(root: &Value, schema: &Value, value: &Value) -> bool {
    Check { root, steps: value.to_string().len() * STEPS_PER_BYTE, depth: 0 }.value(schema, value)
}

struct Check<'a> {
    root: &'a Value,
    steps: usize,
    depth: usize,
}

impl Check<'_> {
    fn value(&mut self, schema: &Value, value: &Value) -> bool {
        let lists = ["type", "enum", "required", "allOf", "anyOf", "oneOf", "$ref"];
        let cost = 1 + size(value) + lists.iter().map(|keyword| size(&schema[keyword])).sum::<usize>();
        self.steps = self.steps.saturating_sub(cost);
        if self.steps == 0 || self.depth == DEPTH_MAX || !schema.is_object() {
            return *schema != false;
        }
        self.depth += 1;
        let is_listed = values(schema).is_none_or(|listed| listed.iter().any(|one| is_equal(one, value)));
        let is_valid = is_listed && has_type(&schema["type"], value) && self.combined(schema, value) && self.typed(schema, value);
        self.depth -= 1;
        is_valid
    }

    fn combined(&mut self, schema: &Value, value: &Value) -> bool {
        let target = schema["$ref"].as_str().and_then(|target| schema::resolve(self.root, target));
        let mut all = schema["allOf"].as_array().into_iter().flatten().chain(target);
        let mut choices = ["anyOf", "oneOf"].into_iter().filter_map(|keyword| schema[keyword].as_array());
        all.all(|part| self.value(part, value)) && choices.all(|branches| branches.iter().any(|branch| self.value(branch, value)))
    }

    fn typed(&mut self, schema: &Value, value: &Value) -> bool {
        let is_within = |amount: f64, [min, max]: [&str; 2]| {
            schema[min].as_f64().is_none_or(|min| amount >= min) && schema[max].as_f64().is_none_or(|max| amount <= max)
        };
        match value {
            Value::String(text) => is_within(text.chars().count() as f64, ["minLength", "maxLength"]),
            Value::Array(items) => is_within(items.len() as f64, ["minItems", "maxItems"]) && self.items(schema, items),
            Value::Object(fields) => {
                is_within(fields.len() as f64, ["minProperties", "maxProperties"]) && self.fields(schema, fields)
            }
            _ => value.as_f64().is_none_or(|number| {
                let exclusive = ["exclusiveMinimum", "exclusiveMaximum"];
                let is_on_bound = exclusive.iter().any(|bound| schema[bound].as_f64() == Some(number));
                is_within(number, ["minimum", "maximum"]) && is_within(number, exclusive) && !is_on_bound
            }),
        }
    }

    fn items(&mut self, schema: &Value, items: &[Value]) -> bool {
        items.iter().enumerate().all(|(index, item)| self.value(schema["prefixItems"].get(index).unwrap_or(&schema["items"]), item))
    }

    fn fields(&mut self, schema: &Value, fields: &Map<String, Value>) -> bool {
        let other = if schema.get("patternProperties").is_some() { &Value::Null } else { &schema["additionalProperties"] };
        let mut required = schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
        required.all(|key| fields.contains_key(key))
            && fields.iter().all(|(key, field)| self.value(schema["properties"].get(key).unwrap_or(other), field))
    }
}

fn has_type(name: &Value, value: &Value) -> bool {
    match name.as_str() {
        Some("string") => value.is_string(),
        Some("integer") => value.as_f64().is_some_and(|number| number.fract() == 0.0),
        Some("number") => value.is_number(),
        Some("boolean") => value.is_boolean(),
        Some("null") => value.is_null(),
        Some("array") => value.is_array(),
        Some("object") => value.is_object(),
        _ => name.as_array().is_none_or(|names| names.iter().any(|name| !name.is_string() || has_type(name, value))),
    }
}

fn size(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.len(),
        Value::Object(fields) => fields.len(),
        _ => 0,
    }
}
