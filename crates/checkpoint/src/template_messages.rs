//! Checks OpenAI's `messages` and gives them the shape that chat templates expect, as vLLM's `chat_utils` does.

use crate::TextError;
use serde_json::{Map, Value, json};
use std::borrow::Cow;

/// Most messages of one chat.
pub const MESSAGES_MAX: usize = 1 << 14;
/// The names under which clients send, and templates read, an assistant's reasoning.
pub(crate) const REASONING_FIELDS: [&str; 3] = ["reasoning_content", "reasoning", "thinking"];

type Fields = Map<String, Value>;

/// The content of a normalized message, with its parts joined by line feeds.
pub fn message_text(message: &Value) -> Cow<'_, str> {
    match &message["content"] {
        Value::Array(parts) => parts.iter().filter_map(|part| part["text"].as_str()).collect::<Vec<_>>().join("\n").into(),
        text => text.as_str().unwrap_or_default().into(),
    }
}

/// The messages in one shape: `content` is a string or a list of several `text` parts, roles are named as models know them, empty fields
/// are left out (templates ask only whether a field is there), the legacy `function_call` is a tool call, and each tool call has a `type`,
/// a `function.name` and `function.arguments`. Applying it twice changes nothing more.
pub fn normalize_with_parts(messages: &Value) -> Result<Vec<Value>, TextError> {
    let Value::Array(list) = messages else { return Err(wrong("messages".into(), "is not an array")) };
    if list.is_empty() || list.len() > MESSAGES_MAX {
        return Err(wrong("messages".into(), &format!("has {} elements, expected 1 to {MESSAGES_MAX}", list.len())));
    }
    let mut legacy_id = None;
    let normalized = list.iter().enumerate().map(|(index, message)| {
        if is_plain(message) {
            return Ok(message.clone());
        }
        let mut fields = message.as_object().cloned().unwrap_or_default();
        fields.retain(|name, value| name == "content" || !(value.is_null() || value.as_array().is_some_and(Vec::is_empty)));
        if let Some(function) = fields.shift_remove("function_call") {
            let id = legacy_id.insert(format!("call_{index}"));
            fields.entry("tool_calls").or_insert_with(|| json!([{"id": id, "type": "function", "function": function}]));
        }
        normalize(&mut fields, &format!("messages[{index}]"), legacy_id.as_deref())?;
        Ok(Value::Object(fields))
    });
    normalized.collect()
}

/// Whether a message is only a role and a text, and so normalized already. Most of a long history is, and each turn passes all of it.
fn is_plain(message: &Value) -> bool {
    let mut has_role = false;
    let mut has_content = false;
    for (name, value) in message.as_object().into_iter().flatten() {
        match (name.as_str(), value.as_str()) {
            ("role", Some("system" | "user" | "assistant" | "tool")) => has_role = true,
            ("content", Some(_)) => has_content = true,
            ("name" | "tool_call_id", Some(_)) => {}
            _ => return false,
        }
    }
    has_role && has_content
}

fn wrong(field: String, reason: &str) -> TextError {
    TextError::Messages { field, reason: reason.into() }
}

fn normalize(fields: &mut Fields, place: &str, legacy_id: Option<&str>) -> Result<(), TextError> {
    let Some(Value::String(role)) = fields.get("role").cloned() else {
        return Err(wrong(format!("{place}.role"), "is not a string"));
    };
    match fields.entry("content").or_insert(Value::Null) {
        Value::String(_) => {}
        // OpenAI's schema makes content optional for these two roles only.
        Value::Null if !matches!(role.as_str(), "assistant" | "function") => {
            return Err(wrong(format!("{place}.content"), "is required"));
        }
        Value::Null => fields["content"] = "".into(),
        Value::Array(parts) => fields["content"] = text_parts(place, parts)?,
        _ => return Err(wrong(format!("{place}.content"), "is neither a string nor a list of parts")),
    }
    if let Some(refusal) = fields.get("refusal").filter(|refusal| refusal.is_string() && fields["content"] == "") {
        fields["content"] = refusal.clone();
    }
    match (role.as_str(), legacy_id) {
        ("developer", _) => fields["role"] = "system".into(),
        // Without a call before it, the role reaches the template as it is, as in vLLM.
        ("function", Some(id)) => {
            fields["role"] = "tool".into();
            fields.entry("tool_call_id").or_insert_with(|| id.into());
        }
        _ => {}
    }
    if let Some(reasoning) = REASONING_FIELDS.iter().find_map(|name| fields.get(*name).filter(|text| text.is_string()).cloned()) {
        fields.extend(REASONING_FIELDS.map(|name| (name.to_owned(), reasoning.clone())));
    }
    match fields.get_mut("tool_calls") {
        None => Ok(()),
        Some(Value::Array(calls)) => {
            calls.iter_mut().enumerate().try_for_each(|(index, call)| normalize_call(call, &format!("{place}.tool_calls[{index}]")))
        }
        Some(_) => Err(wrong(format!("{place}.tool_calls"), "is not an array")),
    }
}

fn normalize_call(call: &mut Value, place: &str) -> Result<(), TextError> {
    if !call["function"]["name"].is_string() {
        return Err(wrong(format!("{place}.function.name"), "is not a string"));
    }
    call["type"] = "function".into();
    match &mut call["function"]["arguments"] {
        arguments @ Value::Null => *arguments = "{}".into(),
        Value::String(_) | Value::Object(_) => {}
        _ => return Err(wrong(format!("{place}.function.arguments"), "is neither a JSON string nor an object")),
    }
    Ok(())
}

/// A tool call's arguments as an object. A model may have written broken JSON, which clients send back with every later turn: as in vLLM
/// it counts as no arguments, so that the conversation can go on.
pub fn call_arguments(call: &Value) -> Fields {
    match &call["function"]["arguments"] {
        Value::String(text) => serde_json::from_str(text).unwrap_or_default(),
        other => other.as_object().cloned().unwrap_or_default(),
    }
}

fn text_parts(place: &str, parts: &[Value]) -> Result<Value, TextError> {
    let texts = parts.iter().enumerate().map(|(index, part)| {
        let wrong = |reason: &str| wrong(format!("{place}.content[{index}]"), reason);
        let field = match (part.as_str(), part["type"].as_str()) {
            (Some(text), _) => return Ok(text),
            (_, Some("text" | "input_text" | "output_text")) => "text",
            (_, Some(field @ ("refusal" | "thinking"))) => field,
            (_, Some(other)) => {
                return Err(wrong(&format!("is not a part of type text: this server takes no {other:.40} input, only text")));
            }
            (_, None) => return Err(wrong("is not a part of type text")),
        };
        part[field].as_str().ok_or_else(|| wrong(&format!("has no string `{field}`")))
    });
    let texts = texts.collect::<Result<Vec<_>, _>>()?;
    Ok(if texts.len() < 2 {
        texts.concat().into()
    } else {
        texts.iter().map(|text| json!({"type": "text", "text": text})).collect()
    })
}
