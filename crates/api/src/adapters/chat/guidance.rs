//! OpenAI's `verbosity`, the `description` of an output format, and its schema. No chat template has a variable for them, so they
//! become text at the end of the system prompt, which stays the same from turn to turn.

use millrace_checkpoint::python_json;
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

/// Shows the answer's schema to a model that has tools too. Its grammar forbids prose, so it would otherwise know only one form of
/// answer, and call its tools without end. `tool_choice` does not matter, since agents change that between turns.
pub(in crate::adapters) fn add_schema(chat: &mut Chat) {
    let schema = chat.constraint.as_ref().and_then(|(constraint, _)| constraint.schema());
    if let Some(schema) = schema.filter(|_| !chat.tools.is_empty()).map(python_json) {
        append_to_system_prompt(
            chat,
            &format!("When you need no more tool calls, answer with JSON that follows this schema: {schema}"),
        );
    }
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
