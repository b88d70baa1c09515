//! The keywords under which a schema holds the schemas of a valid value's parts. `not` and `if` describe no such part.

use serde_json::Value;

/// Keywords whose value is a schema or a list of schemas.
const DIRECT: [&str; 11] = [
    "items",
    "prefixItems",
    "additionalItems",
    "contains",
    "additionalProperties",
    "unevaluatedProperties",
    "anyOf",
    "oneOf",
    "allOf",
    "then",
    "else",
];
/// Keywords whose value is an object with a schema under each key.
const KEYED: [&str; 4] = ["properties", "patternProperties", "dependentSchemas", "dependencies"];

pub(super) fn holds_schemas(keyword: &str) -> bool {
    DIRECT.contains(&keyword) || KEYED.contains(&keyword)
}

/// The schemas in a keyword's value.
pub(super) fn of<'a>(keyword: &str, value: &'a Value) -> Vec<&'a Value> {
    match value {
        Value::Object(schemas) if KEYED.contains(&keyword) => schemas.values().collect(),
        Value::Array(schemas) if DIRECT.contains(&keyword) => schemas.iter().collect(),
        schema if DIRECT.contains(&keyword) => vec![schema],
        _ => Vec::new(),
    }
}

/// A copy of a keyword's value in which `change` has replaced each schema. It gets the schema's key, if there is one.
pub(super) fn map<'a>(keyword: &str, value: &'a Value, mut change: impl FnMut(Option<&'a str>, &'a Value) -> Value) -> Value {
    match value {
        Value::Object(schemas) if KEYED.contains(&keyword) => {
            schemas.iter().map(|(key, schema)| (key.clone(), change(Some(key), schema))).collect()
        }
        Value::Array(schemas) if DIRECT.contains(&keyword) => schemas.iter().map(|schema| change(None, schema)).collect(),
        schema if DIRECT.contains(&keyword) => change(None, schema),
        other => other.clone(),
    }
}
