//! The types of arguments in formats that write each between tags (Qwen3-Coder, GLM, DSML).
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
    /// A string is written in JSON, as one is that has a keyword which only a JSON grammar enforces.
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

    /// With what the argument's tag says about the value, as far as the schema allows that.
    pub fn marked(self, is_string: Option<bool>) -> Self {
        match is_string {
            Some(true) if self.string => Self { string: true, ..Self::default() },
            Some(false) => Self { restricted: true, ..self },
            _ => self,
        }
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
    let branches = branches(schema);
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
        _ if !types.other && takes_any_string(&types, schema) => Form::Text(0, None),
        _ => Form::Json,
    }
}

/// The forms of an argument whose tag says whether it is a string, so that one with several types can have both.
pub(super) fn marked_forms<'a>(parameters: &'a Value, key: &str) -> Vec<Form<'a>> {
    let (types, schema) = (Types::of(parameters, key), resolve(parameters, &parameters["properties"][key]));
    let listed = branches(schema).into_iter().map(|branch| resolve(parameters, branch)).chain([schema]).filter_map(values);
    let choices: Vec<&str> = listed.flatten().filter_map(Value::as_str).collect();
    if types.is_text() {
        vec![form(parameters, key)]
    } else if takes_any_string(&types, schema) {
        vec![Form::Text(0, None), Form::Json]
    } else if types.string && !choices.is_empty() {
        vec![Form::Choice(choices), Form::Json]
    } else {
        vec![Form::Json]
    }
}

fn takes_any_string(types: &Types, schema: &Value) -> bool {
    let plain = |schema: &Value| ["enum", "const", "minLength", "maxLength", "$ref"].iter().all(|key| schema.get(key).is_none());
    types.string && !types.restricted && plain(schema) && branches(schema).into_iter().all(plain)
}

fn branches(schema: &Value) -> Vec<&Value> {
    ["anyOf", "oneOf"].iter().filter_map(|key| schema[key].as_array()).flatten().collect()
}

pub(super) fn values(schema: &Value) -> Option<&[Value]> {
    schema["enum"].as_array().map(Vec::as_slice).or_else(|| schema.get("const").map(std::slice::from_ref))
}

/// Follows local references.
pub(super) fn resolve<'a>(root: &'a Value, mut schema: &'a Value) -> &'a Value {
    for _ in 0..STEPS_MAX {
        match schema["$ref"].as_str().and_then(|target| root.pointer(target.strip_prefix('#')?)) {
            Some(target) => schema = target,
            None => break,
        }
    }
    schema
}
