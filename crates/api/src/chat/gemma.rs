//! Gemma 4's notation for arguments, and the end of its prompt. `json.rs` reads the notation, and `grammar/values/notation.rs` enforces it.
//!
//! It is JSON with bare keys, and with strings that stand unescaped between two [`QUOTE`] tokens.

use super::scan::LOOKAHEAD_BYTES_MAX;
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

/// A key with its colon; in quotes if it could not be read back without them.
pub(super) fn key(name: &str) -> String {
    let plain = name.trim() == name && name.chars().all(|c| is_key_char(c) && !matches!(c, '"' | '\''));
    let bare = plain && (1..LOOKAHEAD_BYTES_MAX).contains(&name.len());
    if bare { format!("{name}:") } else { format!("{QUOTE}{name}{QUOTE}:") }
}

pub(super) fn is_key_char(c: char) -> bool {
    !matches!(c, ':' | '=' | ',' | '{' | '}' | '[' | ']' | '(' | ')' | '<' | '\n')
}

/// The template writes an assistant's text after the results of its calls, closes the turn, and then opens none for the answer.
pub(super) fn open_turn(prompt: &mut String) {
    let closed = prompt.strip_suffix("<|channel>thought\n").unwrap_or(prompt);
    if closed.ends_with("<turn|>\n") {
        prompt.insert_str(closed.len(), "<|turn>model\n");
    }
}
