//! Guesses the API of a request body whose route is unknown.
//!
//! Chat Completions and Messages both have `messages`, and many bodies are valid in both. Structure that only one API has decides
//! first, and then the habits of each API's clients.

use serde_json::Value;

use super::Api;
use crate::fields::Object;

const CHAT_ROLES: [&str; 3] = ["tool", "developer", "function"];
const CHAT_PARTS: [&str; 4] = ["image_url", "input_audio", "file", "refusal"];
const CHAT_MESSAGE_FIELDS: [&str; 4] = ["tool_calls", "reasoning_content", "reasoning", "name"];
const CHAT_FIELDS: [&str; 14] = [
    "max_completion_tokens",
    "response_format",
    "reasoning_effort",
    "stream_options",
    "parallel_tool_calls",
    "n",
    "stop",
    "seed",
    "logprobs",
    "logit_bias",
    "frequency_penalty",
    "presence_penalty",
    "add_generation_prompt",
    "continue_final_message",
];
const MESSAGES_BLOCKS: [&str; 6] = ["tool_use", "tool_result", "thinking", "redacted_thinking", "document", "image"];
const MESSAGES_FIELDS: [&str; 6] =
    ["system", "stop_sequences", "output_config", "output_format", "context_management", "diagnostics"];

pub(super) fn api_of(body: &Object) -> Api {
    if !body.contains_key("messages") {
        return if body.contains_key("input") { Api::Responses } else { Api::Completions };
    }
    if has_chat_structure(body) {
        Api::Chat
    } else if has_messages_structure(body) {
        Api::Messages
    } else if has_chat_habits(body) || !has_messages_habits(body) {
        Api::Chat
    } else {
        Api::Messages
    }
}

fn has_chat_structure(body: &Object) -> bool {
    let is_chat_message = |message: &Value| {
        is_one_of(&message["role"], &CHAT_ROLES) || CHAT_MESSAGE_FIELDS.iter().any(|name| !message[name].is_null())
    };
    list(body, "messages").iter().any(is_chat_message)
        || has_block(body, &CHAT_PARTS)
        || list(body, "tools").iter().any(|tool| tool["function"].is_object())
        || body.get("tool_choice").is_some_and(Value::is_string)
}

fn has_messages_structure(body: &Object) -> bool {
    has_field(body, &MESSAGES_FIELDS)
        || has_block(body, &MESSAGES_BLOCKS)
        || list(body, "tools").iter().any(|tool| tool["name"].is_string())
}

/// Messages requires `max_tokens`, and its clients put the system prompt in a field of its own.
fn has_chat_habits(body: &Object) -> bool {
    let has_system_message = list(body, "messages").first().is_some_and(|message| message["role"] == "system");
    has_system_message || has_field(body, &CHAT_FIELDS) || !has_field(body, &["max_tokens"])
}

/// In Messages, a final assistant message is the start of the answer. A chat rarely ends with one.
fn has_messages_habits(body: &Object) -> bool {
    has_field(body, &["thinking"]) || list(body, "messages").last().is_some_and(|message| message["role"] == "assistant")
}

fn has_field(body: &Object, names: &[&str]) -> bool {
    names.iter().any(|name| body.get(*name).is_some_and(|value| !value.is_null()))
}

fn has_block(body: &Object, types: &[&str]) -> bool {
    let mut blocks = list(body, "messages").iter().filter_map(|message| message["content"].as_array()).flatten();
    blocks.any(|block| is_one_of(&block["type"], types))
}

fn is_one_of(value: &Value, words: &[&str]) -> bool {
    value.as_str().is_some_and(|word| words.contains(&word))
}

fn list<'a>(body: &'a Object, name: &str) -> &'a [Value] {
    body.get(name).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}
