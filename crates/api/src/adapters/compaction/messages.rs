//! Compaction in the Messages API, whose block has the summary as plain text.

use serde_json::{Value, json};

use super::{Policy, summary_part, text_in};
use crate::adapters::messages::edits::{COMPACT, amount};
use crate::error::ApiError;
use crate::fields::{Fields, Object};

const BLOCK: &str = "compaction";
/// Anthropic's default.
const TRIGGER_TOKENS: usize = 150_000;

pub(super) fn read(body: &mut Object) -> Result<Option<Policy>, ApiError> {
    let policy = policy(Fields::new(body))?;
    body.shift_remove("compaction");
    if let Some(edits) = body.get_mut("context_management").and_then(|management| management.get_mut("edits")?.as_array_mut()) {
        edits.retain(|edit| edit["type"] != COMPACT);
    }
    if let Some(Value::Array(messages)) = body.get_mut("messages") {
        continue_from_summary(messages);
    }
    Ok(policy)
}

fn policy(fields: Fields) -> Result<Option<Policy>, ApiError> {
    let instructions = |holder: Fields| {
        Ok::<_, ApiError>(holder.string("instructions")?.filter(|text| !text.trim().is_empty()).map(str::to_owned))
    };
    if let Some(config) = fields.object("compaction")? {
        if config.required("type", Fields::string)? != "summarize" {
            return Err(config.invalid("type", "must be summarize"));
        }
        return Ok(Some(Policy { is_forced: true, stops: true, threshold_tokens: None, instructions: instructions(config)? }));
    }

    let edits = fields.object("context_management")?.map_or(Ok(&[][..]), |management| management.list("edits"))?;
    let Some(edit) = edits.iter().rfind(|edit| edit["type"] == COMPACT) else { return Ok(None) };
    let edit = Fields::within("context_management", edit)?;
    Ok(Some(Policy {
        is_forced: false,
        threshold_tokens: Some(amount(edit, "trigger", "input_tokens")?.unwrap_or(TRIGGER_TOKENS)),
        stops: edit.flag("pause_after_compaction")?,
        instructions: instructions(edit)?,
    }))
}

fn blocks(message: &Value) -> &[Value] {
    message["content"].as_array().map_or(&[], Vec::as_slice)
}

fn is_summary(block: &Value) -> bool {
    block["type"] == BLOCK && block["content"].is_string()
}

/// The summary becomes a message of the user, and what follows it in its own message stays the assistant's.
fn continue_from_summary(messages: &mut Vec<Value>) {
    if let Some(at) = messages.iter().rposition(|message| blocks(message).iter().any(is_summary)) {
        let own = blocks(&messages[at]);
        let place = own.iter().rposition(is_summary).expect("the message has one");
        let mut parts = vec![summary_part(own[place]["content"].as_str().unwrap_or_default())];
        if let Some(control) = own[place].get("cache_control") {
            parts[0]["cache_control"] = control.clone();
        }
        parts.extend(tool_changes(&messages[..at], &own[place]));

        messages[at]["content"] = Value::from(own[place + 1..].to_vec());
        let is_empty = blocks(&messages[at]).is_empty();
        messages.drain(..at + usize::from(is_empty));

        // Some templates refuse two messages of the user in a row.
        if let Some(next) = messages.extract_if(..messages.len().min(1), |next| next["role"] == "user").next() {
            parts.extend(next["content"].as_str().map(|text| json!({"type": "text", "text": text})));
            parts.extend(blocks(&next).iter().cloned());
        }
        messages.insert(0, json!({"role": "user", "content": parts}));
    }

    // A block without a summary has no effect.
    for content in messages.iter_mut().filter_map(|message| message.get_mut("content")?.as_array_mut()) {
        content.retain(|block| block["type"] != BLOCK);
    }
}

/// The blocks by which the summarized messages have loaded, added and removed tools.
fn tool_changes(summarized: &[Value], summary: &Value) -> Vec<Value> {
    if let Some(changes) = summary["tool_changes"].as_array() {
        return changes.clone();
    }
    let all = summarized.iter().flat_map(blocks).flat_map(|block| std::iter::once(block).chain(blocks(block)));
    all.filter(|block| matches!(block["type"].as_str(), Some("tool_reference" | "tool_addition" | "tool_removal")))
        .cloned()
        .collect()
}

pub(super) fn ask(request: &mut Object, question: Value, summary_tokens: usize) {
    request.shift_remove("diagnostics");
    if let Some(config) = request.get_mut("output_config").and_then(Value::as_object_mut) {
        config.retain(|name, _| name == "effort");
    }
    if request.get("tools").and_then(Value::as_array).is_some_and(|tools| !tools.is_empty()) {
        request.insert("tool_choice".into(), json!({"type": "none"}));
    }
    request.insert("max_tokens".into(), summary_tokens.into());

    let Some(Value::Array(messages)) = request.get_mut("messages") else { return };
    messages.push(question);
}

pub(super) fn text_of(response: &Value) -> String {
    text_in(blocks(response).iter(), "text")
}

/// Returns the block's content.
pub(super) fn replace_history(body: &mut Object, summary: String, stops: bool) -> String {
    if stops {
        body.insert("max_tokens".into(), 0.into());
    }
    if let Some(Value::Array(messages)) = body.get_mut("messages") {
        // A last message of the assistant is the beginning of the answer.
        let beginning = messages.pop_if(|last| last["role"] == "assistant" && !stops);
        messages.push(json!({"role": "assistant", "content": [{"type": BLOCK, "content": summary}]}));
        messages.extend(beginning);
        continue_from_summary(messages);
    }
    summary
}
