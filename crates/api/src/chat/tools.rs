//! Checks a request's tools and `tool_choice`.

use super::ToolChoice;
use super::schema::references::localised;
use super::schema::{self, SCHEMA_DEPTH_MAX};
use crate::error::ApiError;
use serde_json::{Value, json};
use std::borrow::Cow;

/// Most tools of one request.
const TOOLS_MAX: usize = 512;
/// Most bytes of all tools together, as compact JSON.
const TOOLS_BYTES_MAX: usize = 1 << 20;
/// Longest function name, in bytes.
const NAME_BYTES_MAX: usize = 128;
const TOOL_ORDER: [&str; 2] = ["type", "function"];
const FUNCTION_ORDER: [&str; 3] = ["name", "description", "parameters"];

/// An adapter sets this flag on a tool that the prompt's list leaves out, because a message defines it. Adding it to the list would
/// change the beginning of the prompt, and so lose the cached prefix.
pub(crate) const UNLISTED: &str = "x-unlisted";
/// An adapter sets this flag on a tool that the model knows of and may not call.
pub(crate) const BARRED: &str = "x-barred";

/// The tools of a request, as its parser and grammar see them.
#[derive(Debug, Default)]
pub(super) struct Tools {
    pub callable: Vec<Tool>,
    /// Names whose calls stay content.
    pub barred: Vec<String>,
}

impl Tools {
    /// The schema of the callable tool at this place; null for an undeclared one.
    pub fn parameters(&self, tool: Option<usize>) -> &Value {
        tool.map_or(&Value::Null, |tool| &self.callable[tool].parameters)
    }
}

/// A function that the model may call.
#[derive(Debug)]
pub(super) struct Tool {
    pub name: String,
    /// The JSON schema of its arguments, always that of an object. Its references are pointers from its root.
    pub parameters: Value,
    pub strict: bool,
}

pub(super) fn is_name_char(c: char) -> bool {
    c.is_alphanumeric() || matches!(c, '_' | '-' | '.' | '/')
}

pub(crate) fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_name_char)
}

/// The tools of the prompt's list, without the adapters' flags. Their fields have one order, since templates print them as JSON.
pub(crate) fn shown(tools: &[Value]) -> Cow<'_, [Value]> {
    let is_ordered = |object: &Value, order: &[&str]| {
        object.as_object().is_none_or(|fields| fields.keys().is_sorted_by_key(|key| rank(key, order)))
    };
    let is_plain = |tool: &Value| {
        tool[UNLISTED] != true
            && tool[BARRED] != true
            && is_ordered(tool, &TOOL_ORDER)
            && is_ordered(&tool["function"], &FUNCTION_ORDER)
    };
    if tools.iter().all(is_plain) {
        return tools.into();
    }
    // Without any list, a template would not explain how to call a tool.
    let none_listed = tools.iter().all(|tool| tool[UNLISTED] == true);
    let plain = |tool: &Value| {
        let mut tool = ordered(tool, &TOOL_ORDER);
        tool.get_mut("function").into_iter().for_each(|function| *function = ordered(function, &FUNCTION_ORDER));
        tool
    };
    tools.iter().filter(|tool| tool[if none_listed { BARRED } else { UNLISTED }] != true).map(plain).collect()
}

fn ordered(object: &Value, order: &[&str]) -> Value {
    let mut fields: Vec<_> =
        object.as_object().into_iter().flatten().filter(|(key, _)| *key != UNLISTED && *key != BARRED).collect();
    fields.sort_by_key(|(key, _)| rank(key, order));
    Value::Object(fields.into_iter().map(|(key, value)| (key.clone(), value.clone())).collect())
}

/// Fields that `order` lacks come last, by name.
fn rank<'k>(key: &'k str, order: &[&str]) -> (usize, &'k str) {
    (order.iter().position(|name| *name == key).unwrap_or(order.len()), key)
}

/// Checks all tools and gives those that `choice` lets the model call.
pub(super) fn callable(given: &[Value], choice: &ToolChoice) -> Result<Tools, ApiError> {
    let mut tools = Tools::default();
    for (tool, given) in checked(given).map_err(|message| ApiError::invalid("tools", message))?.into_iter().zip(given) {
        match choice {
            _ if given[BARRED] == true => tools.barred.push(tool.name),
            ToolChoice::None => {}
            ToolChoice::Named(name) if tool.name != *name => {}
            _ => tools.callable.push(tool),
        }
    }
    match choice {
        _ if !tools.callable.is_empty() => Ok(tools),
        ToolChoice::Auto | ToolChoice::None => Ok(tools),
        ToolChoice::Named(name) => {
            Err(ApiError::invalid("tool_choice", format!("tool_choice names `{name:.128}`, which is not in tools")))
        }
        _ => Err(ApiError::invalid("tool_choice", "tool_choice requires a call, but there are no tools")),
    }
}

fn checked(tools: &[Value]) -> Result<Vec<Tool>, String> {
    if tools.len() > TOOLS_MAX {
        return Err(format!("there are {} tools, the limit is {TOOLS_MAX}", tools.len()));
    }
    let (mut checked, mut bytes) = (Vec::<Tool>::new(), 0);
    for (index, tool) in tools.iter().enumerate() {
        bytes += tool.to_string().len();
        if bytes > TOOLS_BYTES_MAX {
            return Err(format!("the tools have more than {TOOLS_BYTES_MAX} bytes, which is the limit"));
        }
        let tool = read(tool).map_err(|problem| format!("tools[{index}].{problem}"))?;
        if checked.iter().any(|other| other.name == tool.name) {
            return Err(format!("tools[{index}].function.name: `{}` is there twice", tool.name));
        }
        checked.push(tool);
    }
    Ok(checked)
}

fn read(tool: &Value) -> Result<Tool, String> {
    if !tool["type"].is_null() && tool["type"] != "function" {
        return Err("type must be \"function\"; other kinds of tools are not supported".into());
    }
    let function = &tool["function"];
    let name = function["name"].as_str().filter(|name| is_name(name));
    let name = name.ok_or_else(|| format!("function.name must be 1 to {NAME_BYTES_MAX} letters, digits, `_`, `-`, `.` or `/`"))?;
    if !matches!(function["description"], Value::Null | Value::String(_)) {
        return Err("function.description must be a string".into());
    }
    if !matches!(function["strict"], Value::Null | Value::Bool(_)) {
        return Err("function.strict must be true or false".into());
    }
    let strict = function["strict"] == true;
    let parameters =
        parameters(&function["parameters"], strict).map_err(|problem| format!("function.parameters of `{name}` {problem}"))?;
    Ok(Tool { name: name.to_owned(), parameters, strict })
}

/// Unless the tool is strict, any object will do as its schema: other servers only show it to the model.
fn parameters(given: &Value, strict: bool) -> Result<Value, String> {
    let mut parameters = match given {
        Value::Null => json!({}),
        Value::Object(_) if schema::depth(given) <= SCHEMA_DEPTH_MAX => match localised(given) {
            Ok(localised) => localised.into_owned(),
            Err(problem) if strict => return Err(problem),
            Err(_) => json!({"type": "object"}),
        },
        Value::Object(_) if !strict => json!({"type": "object"}),
        Value::Object(_) => return Err(format!("is nested deeper than {SCHEMA_DEPTH_MAX} levels, which is the limit")),
        _ => return Err("must be a JSON schema object".into()),
    };
    let allows_object = match &parameters["type"] {
        Value::Array(types) => types.contains(&json!("object")),
        one => one.is_null() || one == "object",
    };
    if strict && !allows_object {
        return Err("must have type \"object\"".into());
    }
    // No parameters means no arguments; `{"type": "object"}` means any.
    let has_other_parts = ["$ref", "allOf", "anyOf", "oneOf"].iter().any(|keyword| parameters.get(keyword).is_some());
    let declares_none = parameters["properties"] == json!({}) && parameters["required"].get(0).is_none() && !has_other_parts;
    if parameters == json!({}) || declares_none {
        parameters["additionalProperties"] = parameters.get("additionalProperties").cloned().unwrap_or(false.into());
    }
    parameters["type"] = "object".into();
    Ok(parameters)
}
