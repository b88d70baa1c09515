//! Prompt caching hints: Anthropic's and OpenAI's breakpoints, `prompt_cache_options`, `prompt_cache_retention` and `prompt_cache_key`.
//!
//! Every prompt is cached anyway. Hints only say how long a prefix should outlive others.

use millrace_types::message::{Options, Retain};
use millrace_types::sampling::mix;
use serde_json::{Value, json};

use super::rendered::Rendered;
use crate::chat::Chat;
use crate::error::ApiError;
use crate::fields::Fields;

/// Marks that count; of more, the last ones. Each costs a rendering of the template.
const MARKS_MAX: usize = 4;
const SHORT_S: u32 = 5 * 60;
/// OpenAI's default lifetime.
const OPENAI_S: u32 = 30 * 60;
/// Stands for the lifetime in `prompt_cache_options` until [`read`] replaces it.
const INHERITED: u32 = 0;

/// Claude Code puts this line into its system prompt. It may differ in every request.
const BILLING_HEADER: &str = "x-anthropic-billing-header";
/// Beyond so many bytes, a mark at the end of a chat is placed without rendering the chat again.
const RENDERED_AGAIN_BYTES_MAX: usize = 32 << 10;

/// The prefix of a chat that ends with a marked tool, message or part.
pub(super) struct Mark {
    messages: usize,
    /// Parts of the last of those messages.
    parts: usize,
    seconds: u32,
}

/// Removes that line from system messages, and a part or message that has nothing else.
pub(super) fn drop_billing_header(chat: &mut Chat) {
    // Whether anything is left.
    let strip = |text: &mut Value| match text {
        Value::String(text) if text.contains(BILLING_HEADER) => {
            *text = text.split_inclusive('\n').filter(|line| !line.starts_with(BILLING_HEADER)).collect();
            !text.is_empty()
        }
        _ => true,
    };
    let keeps = |message: &mut Value| {
        let is_system = matches!(message["role"].as_str(), Some("system" | "developer"));
        match message.get_mut("content").filter(|_| is_system) {
            Some(Value::Array(parts)) if !parts.is_empty() => {
                parts.retain_mut(|part| if part.is_string() { strip(part) } else { part.get_mut("text").is_none_or(strip) });
                !parts.is_empty()
            }
            content => content.is_none_or(strip),
        }
    };
    chat.messages.as_array_mut().into_iter().for_each(|messages| messages.retain_mut(keeps));
}

/// Removes every mark from a chat, because templates would print it, and gives the last marks in order.
pub(super) fn take_marks(chat: &mut Chat) -> Result<Vec<Mark>, ApiError> {
    let mut found = Vec::new();
    let mut take = |item: &mut Value, messages, parts| -> Result<(), ApiError> {
        let mut remove = |name| item.as_object_mut()?.shift_remove(name).filter(|marker: &Value| !marker.is_null());
        let anthropic = remove("cache_control").as_ref().map(lifetime).transpose()?;
        let openai =
            remove("prompt_cache_breakpoint").map(|marker| openai_lifetime(&marker, "prompt_cache_breakpoint")).transpose()?;
        found.extend(anthropic.max(openai.map(|seconds| seconds.unwrap_or(INHERITED))).map(|seconds| Mark {
            messages,
            parts,
            seconds,
        }));
        Ok(())
    };
    // Templates put tools into the system message.
    let system = usize::from(matches!(chat.messages[0]["role"].as_str(), Some("system" | "developer")));
    for tool in &mut chat.tools {
        take(tool, system, usize::MAX)?;
        tool.get_mut("function").map_or(Ok(()), |function| take(function, system, usize::MAX))?;
    }
    for (index, message) in chat.messages.as_array_mut().into_iter().flatten().enumerate() {
        for (at, part) in message.get_mut("content").and_then(Value::as_array_mut).into_iter().flatten().enumerate() {
            take(part, index + 1, at + 1)?;
        }
        take(message, index + 1, usize::MAX)?;
    }
    Ok(found.split_off(found.len().saturating_sub(MARKS_MAX)))
}

fn lifetime(control: &Value) -> Result<u32, ApiError> {
    match (control["type"].as_str(), &control["ttl"]) {
        (Some("ephemeral"), ttl) if ttl.is_null() || ttl == "5m" => Ok(SHORT_S),
        (Some("ephemeral"), ttl) if ttl == "1h" => Ok(3600),
        _ => Err(ApiError::invalid("cache_control", r#"cache_control must be {"type": "ephemeral"}, with a ttl of "5m" or "1h""#)),
    }
}

fn openai_lifetime(marker: &Value, param: &'static str) -> Result<Option<u32>, ApiError> {
    match &marker["ttl"] {
        Value::Null => Ok(None),
        ttl if ttl == "30m" => Ok(Some(OPENAI_S)),
        ttl if ttl == "12h" => Ok(Some(12 * 3600)),
        _ => Err(ApiError::invalid(param, format!("{param}: ttl must be 30m or 12h"))),
    }
}

/// The length of each mark in the prompt: the chat is cut there and rendered again, and the common beginning counts.
pub(super) fn prefixes(prompt: &Rendered, mut chat: Chat, mut marks: Vec<Mark>) -> Vec<Retain> {
    let mut offsets = Vec::new();
    let mut lifetimes = Vec::new();
    let is_last = |mark: &mut Mark| {
        let messages = chat.messages.as_array().map_or(&[][..], Vec::as_slice);
        mark.messages == messages.len() && messages.last().is_some_and(|last| last["content"].get(mark.parts).is_none())
    };
    if let Some(mark) = marks.pop_if(|mark| prompt.text.len() > RENDERED_AGAIN_BYTES_MAX && is_last(mark)) {
        offsets.push(prompt.text.floor_char_boundary(prompt.text.len().saturating_sub(opening_bytes(prompt, &chat))));
        lifetimes.push(mark.seconds);
    }
    chat.add_generation_prompt = false;
    chat.continue_final_message = false;
    for mark in marks.into_iter().rev() {
        let Some(messages) = chat.messages.as_array_mut() else { break };
        messages.truncate(mark.messages);
        if let Some(content) = messages.last_mut().and_then(|last| last.get_mut("content")?.as_array_mut()) {
            content.truncate(mark.parts);
        }
        // Some templates insist on a user's message.
        if !messages.iter().any(|message| message["role"] == "user") {
            messages.push(json!({"role": "user", "content": "\u{e000}"}));
        }
        if let Some(offset) = prompt.shared_with(&chat) {
            offsets.push(offset);
            lifetimes.push(mark.seconds);
        }
    }
    prompt.tokens_before(&offsets).into_iter().zip(lifetimes).rev().map(|(tokens, seconds)| Retain::new(tokens, seconds)).collect()
}

/// What the template adds after the last message to open the answer.
fn opening_bytes(prompt: &Rendered, chat: &Chat) -> usize {
    let length = |add_generation_prompt| {
        let messages = json!([{"role": "user", "content": "Hi"}]);
        let short = Chat { messages, template_kwargs: chat.template_kwargs.clone(), add_generation_prompt, ..Chat::default() };
        prompt.text_of(&short).map_or(0, |text| text.len())
    };
    length(chat.add_generation_prompt).saturating_sub(length(false))
}

/// Adds the hints that cover the whole prompt of `tokens`.
pub(super) fn read(fields: Fields, tokens: usize, options: &mut Options) -> Result<(), ApiError> {
    let retention = match fields.string("prompt_cache_retention")? {
        None => None,
        Some("in_memory" | "in-memory") => Some(SHORT_S),
        Some("24h") => Some(24 * 3600),
        Some(_) => return Err(fields.invalid("prompt_cache_retention", "must be in_memory or 24h")),
    };
    let control = fields.get("cache_control").map(lifetime).transpose()?;
    let openai = fields.get("prompt_cache_options");
    let seconds = openai.map_or(Ok(None), |options| openai_lifetime(options, "prompt_cache_options"))?.unwrap_or(OPENAI_S);
    options.retain.iter_mut().filter(|retain| retain.seconds == INHERITED).for_each(|retain| retain.seconds = seconds);
    let implicit = openai.filter(|options| options["mode"] != "explicit").map(|_| seconds);
    options.retain.extend(retention.max(control).max(implicit).map(|seconds| Retain::new(tokens as u32, seconds)));
    if let Some(key) = fields.string("prompt_cache_key")?.filter(|key| !key.is_empty()) {
        options.cache_key = key.bytes().fold(1, |hash, byte| mix(hash ^ u64::from(byte))).max(1);
    }
    Ok(())
}
