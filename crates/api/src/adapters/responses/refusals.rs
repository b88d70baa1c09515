//! Refuses the fields of a Responses request that are not implemented, where they would have an effect.

use serde_json::Value;

use crate::adapters::chat::check_callers;
use crate::adapters::foreign::{self, Route};
use crate::error::ApiError;
use crate::fields::Fields;
use crate::images::described;

const NO_STORE: &str = "it needs a response store, so start the coordinators with --response-store";

/// The fields that would change the prompt.
pub(super) fn check(fields: Fields) -> Result<(), ApiError> {
    // A gateway with a store has taken these out.
    fields.refuse(&["conversation", "background"]).map_err(|error| with_advice(error, NO_STORE))?;
    fields.refuse(&["prompt"])?;
    foreign::refuse(Route::Responses, fields)?;
    if fields.get("personality").is_some_and(|style| style != "none" && style != "default") {
        fields.refuse(&["personality"])?;
    }
    if let Some(agents) = fields.object("multi_agent")? {
        agents.refuse(&["enabled"])?;
    }
    if let Some(image) = fields.object("image")?
        && image.string("context_compression")? == Some("enabled")
        && !described(fields)?.is_empty()
    {
        return Err(image.unsupported("context_compression", "enabled"));
    }
    check_tools(fields.get("tool_choice"), "tools", fields.list("tools")?)?;
    for item in fields.get("input").and_then(Value::as_array).into_iter().flatten() {
        // An item may be stored, and then outlives this request's `tool_choice`.
        check_tools(None, "input", tools_of(item))?;
    }
    Ok(())
}

/// The fields that would change only the answer, and so no count of tokens.
pub(super) fn check_answer(fields: Fields) -> Result<(), ApiError> {
    for entry in fields.list("context_management")? {
        let entry = Fields::within("context_management", entry)?;
        let kind = entry.required("type", Fields::string)?;
        if kind != "compaction" {
            return Err(entry.unsupported("type", format!("{kind:.40}")));
        }
    }
    let Some(reasoning) = fields.object("reasoning")? else { return Ok(()) };
    if let Some(mode) = reasoning.string("mode")?.filter(|mode| *mode != "standard") {
        return Err(reasoning.unsupported("mode", format!("{mode:.40}")));
    }
    reasoning.object("experimental")?.map_or(Ok(()), |experimental| experimental.refuse(&["persistent"]))
}

fn check_tools(choice: Option<&Value>, param: &'static str, tools: &[Value]) -> Result<(), ApiError> {
    for tool in tools.iter().filter(|tool| !super::is_hosted(tool)) {
        if tool["type"] == "namespace" {
            check_tools(choice, param, tools_of(tool))?;
        } else {
            check_callers(choice, Fields::within(param, tool)?)?;
        }
    }
    Ok(())
}

/// The tools that a namespace groups or an input item adds.
fn tools_of(holder: &Value) -> &[Value] {
    match (holder["type"].as_str(), holder["tools"].as_array()) {
        (Some("namespace" | "additional_tools" | "tool_search_output"), Some(tools)) => tools,
        _ => &[],
    }
}

pub(super) fn with_advice(error: ApiError, advice: &str) -> ApiError {
    ApiError { message: format!("{}: {advice}", error.message), ..error }
}
