//! Compaction in the Responses API. An item's `encrypted_content` is not encrypted: it is Base64 of the summary and the instructions.

use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Policy, summary_part, text_in};
use crate::error::ApiError;
use crate::fields::{Fields, Object};

pub(in crate::adapters) const ITEM: &str = "compaction";
const TRIGGER: &str = "compaction_trigger";
/// Clients store items, so this names their format.
const PREFIX: &str = "millrace1:";
const FOREIGN: &str = "[An earlier part of this conversation was compacted by another server, and cannot be read here.]";

#[derive(Serialize, Deserialize)]
struct Content {
    summary: String,
    /// The items that a summary cannot stand for.
    kept: Vec<Value>,
}

fn content_of(item: &Value) -> Option<Content> {
    let base64 = item["encrypted_content"].as_str().filter(|_| item["type"] == ITEM)?.strip_prefix(PREFIX)?;
    serde_json::from_slice(&BASE64.decode(base64.as_bytes()).ok()?).ok()
}

/// Whether an item is a summary of ours, and so stands for all items before it.
pub(in crate::adapters) fn is_readable(item: &Value) -> bool {
    content_of(item).is_some()
}

pub(super) fn read(body: &mut Object) -> Result<Option<Policy>, ApiError> {
    let mut policy = None;
    for entry in Fields::new(body).list("context_management")?.iter().filter(|entry| entry["type"] == ITEM) {
        let threshold = Fields::within("context_management", entry)?.integer_in("compact_threshold", 1..=i64::MAX)?;
        policy = Some(Policy { threshold_tokens: threshold.map(|tokens| tokens as usize), ..Policy::default() });
    }

    if let Some(text) = body.get_mut("input").filter(|input| input.is_string()) {
        *text = json!([{"role": "user", "content": text.take()}]);
    }
    let Some(Value::Array(items)) = body.get_mut("input") else { return Ok(policy) };
    if items.last().is_some_and(|last| last["type"] == TRIGGER) {
        policy = Some(Policy { is_forced: true, stops: true, ..Policy::default() });
    }
    items.retain(|item| item["type"] != TRIGGER);
    continue_from_summary(items);
    Ok(policy)
}

fn continue_from_summary(items: &mut Vec<Value>) {
    if let Some((at, content)) = items.iter().enumerate().rev().find_map(|(at, item)| Some((at, content_of(item)?))) {
        // A client that sends its instructions again may have changed them.
        let own = kept_items(&items[..at]);
        let kept = if own.iter().any(|item| item["type"] != "additional_tools") { own } else { content.kept };
        items.splice(..=at, kept.into_iter().chain([json!({"role": "user", "content": [summary_part(&content.summary)]})]));
    }
    for foreign in items.iter_mut().filter(|item| item["type"] == ITEM) {
        *foreign = json!({"role": "developer", "content": FOREIGN});
    }
}

/// Instructions, and the tools that the history has loaded.
fn kept_items(items: &[Value]) -> Vec<Value> {
    let keep = |item: &Value| match (item["type"].as_str(), item["role"].as_str()) {
        (Some("tool_search_output" | "additional_tools"), _) => {
            Some(json!({"type": "additional_tools", "role": "developer", "tools": item["tools"]}))
        }
        (_, Some("system" | "developer")) => Some(item.clone()),
        _ => None,
    };
    items.iter().filter_map(keep).collect()
}

pub(super) fn ask(request: &mut Object, question: Value, summary_tokens: usize) {
    for name in ["context_management", "include", "top_logprobs", "prompt_cache_options"] {
        request.shift_remove(name);
    }
    if request.get("tools").and_then(Value::as_array).is_some_and(|tools| !tools.is_empty()) {
        request.insert("tool_choice".into(), "none".into());
    }
    request.insert("store".into(), false.into());
    request.insert("max_output_tokens".into(), summary_tokens.into());
    request.get_mut("input").and_then(Value::as_array_mut).into_iter().for_each(|items| items.push(question.clone()));
}

pub(super) fn text_of(response: &Value) -> String {
    let items = response["output"].as_array().into_iter().flatten();
    text_in(items.filter_map(|item| item["content"].as_array()).flatten(), "output_text")
}

/// Returns the item's content.
pub(super) fn replace_history(body: &mut Object, summary: &str, stops: bool) -> String {
    let earlier = body.get("input").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    let content = json!(Content { summary: summary.to_owned(), kept: kept_items(earlier) });
    let content = format!("{PREFIX}{}", BASE64.encode(content.to_string().as_bytes()));

    let mut items = vec![json!({"type": ITEM, "encrypted_content": content})];
    continue_from_summary(&mut items);
    body.insert("input".into(), items.into());
    if stops {
        body.insert("prompt_cache_options".into(), json!({"prewarm": true}));
    }
    content
}
