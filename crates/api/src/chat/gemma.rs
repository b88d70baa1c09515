//! Gemma 4's notation for arguments, and the end of its prompt. `json.rs` reads the notation, and `grammar/values/notation.rs` enforces it.
//!
//! It is JSON with bare keys, and with strings that stand unescaped between two [`QUOTE`] tokens.

mod keys;

pub(super) use self::keys::{KeyReader, is_plain, is_readable};
use serde_json::Value;

pub(super) const QUOTE: &str = "<|\"|>";
pub(super) const CALL_BEGIN: &str = "<|tool_call>";
pub(super) const CALL_END: &str = "<tool_call|>";
/// The markers of reasoning.
pub(super) const THOUGHT: (&str, &str) = ("<|channel>thought", "<channel|>");

/// A value as the model writes it.
pub(super) fn write(value: &Value) -> String {
    match value {
        Value::String(text) => [QUOTE, text, QUOTE].concat(),
        Value::Array(items) => format!("[{}]", items.iter().map(write).collect::<Vec<_>>().join(",")),
        Value::Object(fields) => {
            format!("{{{}}}", fields.iter().map(|(name, value)| key(name) + &write(value)).collect::<Vec<_>>().join(","))
        }
        scalar => scalar.to_string(),
    }
}

/// A key with its colon; in quotes if it has punctuation.
fn key(name: &str) -> String {
    if is_plain(name) { format!("{name}:") } else { format!("{QUOTE}{name}{QUOTE}:") }
}

/// The template writes an assistant's text after the results of its calls, closes the turn, and then opens none for the answer.
pub(super) fn open_turn(prompt: &mut String) {
    let closed = prompt.strip_suffix("<|channel>thought\n").unwrap_or(prompt);
    if closed.ends_with("<turn|>\n") {
        prompt.insert_str(closed.len(), "<|turn>model\n");
    }
}
