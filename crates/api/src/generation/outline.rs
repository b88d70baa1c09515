//! Hashes of a chat's parts, by which a later request is found to have changed one of them.

use millrace_control::types::Outline;
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64_with_seed as hash;

use crate::chat::Chat;

/// The chat has lost its cache breakpoints already.
pub(super) fn of(chat: &Chat) -> Outline {
    let messages = chat.messages.as_array().map_or(&[][..], Vec::as_slice);
    let systems = messages.iter().take_while(|message| matches!(message["role"].as_str(), Some("system" | "developer"))).count();
    let tools = crate::chat::shown_tools(&chat.tools);
    let variables = chat.template_kwargs.iter().map(|(name, value)| whole(hash(name.as_bytes(), 0), value));

    Outline {
        system: messages[..systems].iter().fold(0, |all, message| hash(&of_message(message).to_le_bytes(), all)),
        messages: messages[systems..].iter().map(of_message).collect(),
        tools: tools.iter().fold(0, whole),
        tool_set: tools.iter().map(name_hash).fold(0, u64::wrapping_add),
        settings: variables.chain(chat.documents.iter().map(|documents| whole(1, documents))).fold(0, u64::wrapping_add),
    }
}

/// A tool's name and description. To hash its schema a second time would cost every turn more than it tells.
fn name_hash(tool: &Value) -> u64 {
    let function = tool.get("function").unwrap_or(tool);
    whole(whole(0, &function["name"]), &function["description"])
}

/// Clients change the order of fields, and write a text as a string or as a part. Neither changes the prompt.
fn of_message(message: &Value) -> u64 {
    let fields = message.as_object().into_iter().flatten();
    fields
        .map(|(name, value)| (hash(name.as_bytes(), 0), value))
        .map(|(name, value)| texts(name, value) ^ name)
        .fold(0, u64::wrapping_add)
}

fn texts(seed: u64, value: &Value) -> u64 {
    match value {
        Value::String(text) if !text.is_empty() => hash(text.as_bytes(), seed),
        Value::Array(items) => items.iter().fold(seed, texts),
        Value::Object(fields) => fields.iter().filter(|(name, _)| *name != "type").map(|(_, value)| value).fold(seed, texts),
        Value::Number(_) | Value::Bool(_) => whole(seed, value),
        _ => seed,
    }
}

fn whole(seed: u64, value: &Value) -> u64 {
    match value {
        Value::String(text) => hash(text.as_bytes(), seed),
        Value::Array(items) => items.iter().fold(!seed, whole),
        Value::Object(fields) => fields.iter().fold(!seed, |all, (name, value)| whole(hash(name.as_bytes(), all), value)),
        other => hash(other.to_string().as_bytes(), seed),
    }
}
