//! Replaces the media of a tool's result with a sentence, where the model cannot take them.
//!
//! The model itself can ask a tool for an image, and an agent sends that result again with every turn, so a refusal would end the
//! session. Media that a user attaches are still refused. The images for a vision model have become text marks before this runs.

use data_encoding::BASE64;
use serde_json::{Value, json};

/// The first bytes of the formats that Anthropic's API takes.
const SIGNATURES: [&[u8]; 5] = [b"\x89PNG", b"\xff\xd8\xff", b"GIF8", b"RIFF", b"%PDF"];
/// Base64 characters that hold the longest signature.
const SIGNATURE_CHARACTERS: usize = 8;

/// The text part that stands for a media part of any API, with its cache mark. `None` for other parts.
pub(super) fn notice(part: &Value) -> Option<Value> {
    let untyped = part.get("image_url").map(|_| "image_url");
    let what = match part["type"].as_str().or(untyped)? {
        "image" | "image_url" | "input_image" => "an image, which this model cannot see",
        "input_audio" | "audio_url" => "audio, which this model cannot hear",
        "video_url" | "input_video_reference" => "a video, which this model cannot see",
        "document" if matches!(part["source"]["type"].as_str(), Some("text" | "content")) => return None,
        "document" | "file" | "input_file" => "a file, which this model cannot read",
        _ => return None,
    };
    let mut notice = json!({"type": "text", "text": format!("[The tool returned {what}.]")});
    for name in ["cache_control", "prompt_cache_breakpoint"] {
        if let Some(mark) = part.get(name) {
            notice[name] = mark.clone();
        }
    }
    Some(notice)
}

/// Replaces the media in the tool messages of a chat in OpenAI's form.
pub(super) fn replace_in_chat(messages: &mut Value) {
    let is_result = |message: &&mut Value| message["role"] == "tool" || message["role"] == "function";
    for message in messages.as_array_mut().into_iter().flatten().filter(is_result) {
        let Some(Value::Array(parts)) = message.get_mut("content") else { continue };
        for part in parts {
            if let Some(notice) = notice(part) {
                *part = notice;
            }
        }
    }
}

/// Whether one of Anthropic's media blocks names a file, or has data that begin as an image or a PDF does.
pub(super) fn has_file(block: &Value) -> bool {
    let source = &block["source"];
    let Some(data) = source["data"].as_str() else { return source["url"].is_string() || source["file_id"].is_string() };
    let start = data.as_bytes().get(..SIGNATURE_CHARACTERS).and_then(|start| BASE64.decode(start).ok());
    start.is_some_and(|start| SIGNATURES.iter().any(|signature| start.starts_with(signature)))
}
