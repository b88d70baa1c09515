//! OpenAI's `verbosity` and the `description` of an output format. No chat template has a variable for them, so they become
//! text at the end of the system prompt.

use serde_json::{Value, json};

use crate::chat::Chat;
use crate::error::ApiError;
use crate::fields::Fields;

/// `options` is the object that holds `verbosity`, and `format` is the request's output format.
pub(in crate::adapters) fn add(chat: &mut Chat, options: Fields, format: Option<Fields>) -> Result<(), ApiError> {
    match options.string("verbosity")? {
        None | Some("medium") => {}
        Some("low") => append_to_system_prompt(chat, "Keep your answers concise."),
        Some("high") => append_to_system_prompt(chat, "Give thorough, detailed answers."),
        Some(_) => return Err(options.invalid("verbosity", "must be low, medium or high")),
    }
    let Some(format) = format else { return Ok(()) };
    let description = format.object("json_schema")?.unwrap_or(format).string("description")?;
    if let Some(description) = description.filter(|text| !text.is_empty()) {
        append_to_system_prompt(chat, &format!("The format of your answer: {description}"));
    }
    Ok(())
}

/// Malformed messages stay as they are, for [`Chat::plan`] to refuse.
fn append_to_system_prompt(chat: &mut Chat, text: &str) {
    let Some(messages) = chat.messages.as_array_mut().filter(|messages| !messages.is_empty()) else { return };
    let systems = messages.iter_mut().take_while(|message| matches!(message["role"].as_str(), Some("system" | "developer")));
    match systems.last().map(|last| &mut last["content"]) {
        None => messages.insert(0, json!({"role": "system", "content": text})),
        Some(Value::String(content)) => content.extend(["\n", text]),
        Some(Value::Array(parts)) => parts.push(json!({"type": "text", "text": text})),
        Some(_) => {}
    }
}
