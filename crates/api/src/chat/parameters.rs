//! The types of arguments in formats that write each between tags (Qwen3-Coder, GLM).
//!
//! There a string is written without quotes, so only the tool's schema tells the string `1` from the number.

use super::json::{json_literal, repaired};
use serde_json::Value;

/// References and alternatives that are followed to find the types of one argument.
const STEPS_MAX: usize = 64;

/// The JSON types that a schema allows.
#[derive(Clone, Debug, Default)]
pub(super) struct Types {
    string: bool,
    null: bool,
    /// Numbers, booleans, arrays or objects.
    other: bool,
    /// A string has a keyword that only a JSON grammar enforces.
    restricted: bool,
}

/// How an argument's value is written.
pub(super) enum Form<'a> {
    /// One of these strings, without quotes.
    Choice(Vec<&'a str>),
    /// Any text, without quotes, of so many characters at least and at most.
    Text(u64, Option<u64>),
    Json,
}

impl Types {
    /// Of the argument `key` of a tool with these parameters. One that is not declared may have any type.
    pub fn of(parameters: &Value, key: &str) -> Self {
        let (mut types, mut todo) = (Self::default(), vec![&parameters["properties"][key]]);
        for _ in 0..STEPS_MAX {
            let Some(schema) = todo.pop().map(|schema| resolve(parameters, schema)) else { return types };
            let branches = ["anyOf", "oneOf"].iter().find_map(|key| schema[key].as_array()).filter(|_| schema["type"].is_null());
            match branches {
                Some(branches) => todo.extend(branches),
                None => types.add(schema),
            }
        }
        types.add(&Value::Null);
        types
    }

    fn add(&mut self, schema: &Value) {
        let kind = |value: &Value| {
            if value.is_string() {
                "string"
            } else if value.is_null() {
                "null"
            } else {
                "other"
            }
        };
        let names: Vec<&str> = match (&schema["type"], values(schema)) {
            (Value::String(name), _) => vec![name],
            (Value::Array(names), _) => names.iter().filter_map(Value::as_str).collect(),
            (_, Some(values)) => values.iter().map(kind).collect(),
            _ => vec!["string", "null", "other"],
        };
        self.string |= names.contains(&"string");
        self.null |= names.contains(&"null");
        self.other |= names.iter().any(|name| !matches!(*name, "string" | "null"));
        self.restricted |= ["pattern", "format", "allOf"].iter().any(|key| schema.get(key).is_some());
    }

    /// Whether the value is a string whatever it says, so that it can be streamed.
    pub fn is_text(&self) -> bool {
        self.string && !(self.null || self.other || self.restricted)
    }

    /// The value that a text stands for. What fits none of the types is passed on as a string, for the client to refuse.
    pub fn read(&self, text: &str) -> String {
        let json = json_literal(text.trim());
        let fits = match serde_json::from_str::<Value>(json) {
            Err(_) => return self.read_repaired(json).unwrap_or_else(|| Value::from(text).to_string()),
            Ok(Value::Null) => self.null || !self.string,
            Ok(value) => self.other || value.is_string(),
        };
        if fits { json.to_owned() } else { Value::from(text).to_string() }
    }

    /// An array or object with the slips that [`repaired`] knows, where the schema takes no string.
    fn read_repaired(&self, text: &str) -> Option<String> {
        let wrapped = (!self.string && text.starts_with(['[', '{'])).then(|| repaired(&format!("{{v:{text}}}")))??;
        let value = wrapped.strip_prefix("{\"v\":")?.strip_suffix('}')?;
        serde_json::from_str::<Value>(value).is_ok().then(|| value.to_owned())
    }
}

/// The form that a grammar gives to the argument `key`, such that [`Types::read`] gets a valid value back.
pub(super) fn form<'a>(parameters: &'a Value, key: &str) -> Form<'a> {
    let (types, schema) = (Types::of(parameters, key), resolve(parameters, &parameters["properties"][key]));
    let plain = |schema: &Value| ["enum", "const", "minLength", "maxLength", "$ref"].iter().all(|key| schema.get(key).is_none());
    let branches = ["anyOf", "oneOf"].iter().filter_map(|key| schema[key].as_array()).flatten().collect::<Vec<_>>();
    match values(schema) {
        Some(values) if types.is_text() => Form::Choice(values.iter().filter_map(Value::as_str).collect()),
        None if types.is_text() && branches.is_empty() => {
            Form::Text(schema["minLength"].as_u64().unwrap_or(0), schema["maxLength"].as_u64())
        }
        _ if types.is_text() => {
            let choices: Vec<_> = branches.iter().filter_map(|branch| values(resolve(parameters, branch))).flatten().collect();
            if choices.is_empty() {
                Form::Text(0, None)
            } else {
                Form::Choice(choices.into_iter().filter_map(Value::as_str).collect())
            }
        }
        _ if types.string && !types.other && !types.restricted && plain(schema) && branches.into_iter().all(plain) => {
            Form::Text(0, None)
        }
        _ => Form::Json,
    }
}

fn values(schema: &Value) -> Option<&[Value]> {
    schema["enum"].as_array().map(Vec::as_slice).or_else(|| schema.get("const").map(std::slice::from_ref))
}

/// Follows local references.
fn resolve<'a>(root: &'a Value, mut schema: &'a Value) -> &'a Value {
    for _ in 0..STEPS_MAX {
        match schema["$ref"].as_str().and_then(|target| root.pointer(target.strip_prefix('#')?)) {
            Some(target) => schema = target,
            None => break,
        }
    }
    schema
}
