//! Checks a request's tools and `tool_choice`.

use super::ToolChoice;
use super::schema::{self, SCHEMA_DEPTH_MAX};
use crate::error::ApiError;
use serde_json::{Value, json};

/// Most tools of one request.
const TOOLS_MAX: usize = 512;
/// Most bytes of all tools together, as compact JSON.
const TOOLS_BYTES_MAX: usize = 1 << 20;
/// Longest function name, in bytes.
const NAME_BYTES_MAX: usize = 128;

/// A function that the model may call.
#[derive(Debug)]
pub(super) struct Tool {
    pub name: String,
    /// The JSON schema of its arguments, always that of an object.
    pub parameters: Value,
    pub strict: bool,
}

pub(super) fn is_name_char(c: char) -> bool {
    c.is_alphanumeric() || matches!(c, '_' | '-' | '.' | '/')
}

/// Checks all tools and gives those that `choice` lets the model call.
pub(super) fn callable(tools: &[Value], choice: &ToolChoice) -> Result<Vec<Tool>, ApiError> {
    let mut tools = checked(tools).map_err(|message| ApiError::invalid("tools", message))?;
    match choice {
        ToolChoice::Auto => return Ok(tools),
        ToolChoice::None => return Ok(Vec::new()),
        ToolChoice::Required => {}
        ToolChoice::Named(name) => tools.retain(|tool| tool.name == *name),
    }
    match choice {
        _ if !tools.is_empty() => Ok(tools),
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
    let name =
        function["name"].as_str().filter(|name| (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_name_char));
    let name = name.ok_or_else(|| format!("function.name must be 1 to {NAME_BYTES_MAX} letters, digits, `_`, `-`, `.` or `/`"))?;
    if !matches!(function["description"], Value::Null | Value::String(_)) {
        return Err("function.description must be a string".into());
    }
    if !matches!(function["strict"], Value::Null | Value::Bool(_)) {
        return Err("function.strict must be true or false".into());
    }
    let parameters = parameters(&function["parameters"]).map_err(|problem| format!("function.parameters {problem}"))?;
    Ok(Tool { name: name.to_owned(), parameters, strict: function["strict"] == true })
}

fn parameters(given: &Value) -> Result<Value, String> {
    let mut parameters = match given {
        Value::Null => json!({}),
        Value::Object(_) if schema::depth(given) <= SCHEMA_DEPTH_MAX => given.clone(),
        Value::Object(_) => return Err(format!("is nested deeper than {SCHEMA_DEPTH_MAX} levels, which is the limit")),
        _ => return Err("must be a JSON schema object".into()),
    };
    let allows_object = match &parameters["type"] {
        Value::Array(types) => types.contains(&json!("object")),
        one => one.is_null() || one == "object",
    };
    if !allows_object {
        return Err("must have type \"object\"".into());
    }
    // No parameters means no arguments; `{"type": "object"}` means any.
    if parameters == json!({}) || parameters["properties"] == json!({}) && parameters["required"].get(0).is_none() {
        parameters["additionalProperties"] = parameters.get("additionalProperties").cloned().unwrap_or(false.into());
    }
    parameters["type"] = "object".into();
    Ok(parameters)
}
