//! Refuses the fields of a Messages request that need Anthropic's servers, where they would have an effect.

use serde_json::Value;

use super::thread;
use crate::adapters::foreign::{self, Route};
use crate::error::ApiError;
use crate::fields::Fields;

/// The fields that would change the prompt.
pub(super) fn check(fields: Fields) -> Result<(), ApiError> {
    // A gateway with a store has replaced the field with its history.
    if fields.get("thread").is_some() {
        return Err(thread::unsupported("this server has no response store"));
    }
    fields.refuse(&["mcp_servers", "container"])?;
    foreign::refuse(Route::Messages, fields)?;
    fields.object("resumption")?.map_or(Ok(()), |resumption| resumption.refuse(&["token"]))
}

/// The fields that would change only the answer, and so no count of tokens.
pub(super) fn check_answer(fields: Fields, prompt_tokens: usize, output_tokens_max: u32) -> Result<(), ApiError> {
    if output_tokens_max == 0 {
        return Ok(());
    }
    check_task_budget(fields, prompt_tokens as i64 + i64::from(output_tokens_max))?;
    check_citations("system", fields.get("system"))?;
    check_citations("messages", fields.get("messages"))
}

/// A budget has no effect on a request that cannot exceed it.
fn check_task_budget(fields: Fields, tokens_max: i64) -> Result<(), ApiError> {
    let Some(config) = fields.object("output_config")? else { return Ok(()) };
    let Some(budget) = config.get("task_budget").filter(|budget| **budget != false) else { return Ok(()) };
    let tokens = if budget["remaining"].is_null() { &budget["total"] } else { &budget["remaining"] };
    let Some(tokens) = crate::fields::integer(tokens).filter(|_| budget["type"] == "tokens") else {
        return Err(config.invalid("task_budget", "must have the type tokens and a whole number as its total"));
    };
    if tokens < tokens_max {
        return Err(config.unsupported("task_budget", format!("below the prompt and max_tokens ({tokens} < {tokens_max})")));
    }
    Ok(())
}

/// Looks for documents and search results in a list of messages or blocks, and in the content of each.
fn check_citations(param: &'static str, list: Option<&Value>) -> Result<(), ApiError> {
    for item in list.and_then(Value::as_array).into_iter().flatten() {
        if item["type"] == "document" || item["type"] == "search_result" {
            let document = Fields::within(param, item)?;
            if let Some(citations) = document.object("citations")?
                && citations.flag("enabled")?
            {
                return Err(document.unsupported("citations", ""));
            }
        }
        check_citations(param, item.get("content"))?;
    }
    Ok(())
}
