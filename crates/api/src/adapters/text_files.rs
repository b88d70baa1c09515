//! Replaces the text files of a request with their text, before the adapter reads it.

use std::collections::HashMap;

use bytes::Bytes;
use data_encoding::BASE64;
use memchr::memmem::find;
use serde_json::{Value, json};

use super::Api;
use crate::error::ApiError;
use crate::fields::Object;

/// The uploaded files that a request names, by id: the name and the content of each.
pub type Uploaded = HashMap<String, (String, Bytes)>;

/// Whether a body may hold a file. It is cheaper than parsing it.
#[must_use]
pub fn may_have_files(api: Api, body: &[u8]) -> bool {
    matches!(api, Api::Chat | Api::Responses)
        && [&b"\"file_data\""[..], b"\"file_id\""].iter().any(|word| find(body, word).is_some())
}

/// The ids of uploaded files, each as often as it is named.
pub fn file_ids(api: Api, body: &mut Object) -> Vec<String> {
    file_parts(api, body).filter_map(|(part, _)| file_of(part)["file_id"].as_str().map(str::to_owned)).collect()
}

/// A file that is no text stays if a tool returned it, and then becomes a notice.
///
/// # Errors
/// A file of the user's is no text.
pub fn inline(api: Api, body: &mut Object, uploaded: &Uploaded) -> Result<(), ApiError> {
    let param = if api == Api::Chat { "messages" } else { "input" };
    for (part, is_from_tool) in file_parts(api, body) {
        let file = file_of(part);
        let given_name = file["filename"].as_str().unwrap_or_default();
        let (name, text) = match (file["file_data"].as_str(), file["file_id"].as_str().and_then(|id| uploaded.get(id))) {
            (Some(data), _) => (given_name, decode(data).and_then(|bytes| text_of(&bytes))),
            (None, Some((name, bytes))) => (name.as_str(), text_of(bytes)),
            (None, None) => continue,
        };

        let text = match text {
            Ok(text) if name.is_empty() => text,
            Ok(text) => format!("File: {name}\n{text}"),
            Err(_) if is_from_tool => continue,
            Err(cause) => {
                let message = format!("{param}: the file {name:.80} is not supported, since only text files are read: {cause}");
                return Err(ApiError { code: "unsupported_parameter", ..ApiError::invalid(param, message) });
            }
        };
        let mark = part.get("prompt_cache_breakpoint").cloned();
        *part = json!({"type": "text", "text": text});
        mark.into_iter().for_each(|mark| part["prompt_cache_breakpoint"] = mark);
    }
    Ok(())
}

/// Each part that is a file, and whether it is in a tool's result.
fn file_parts(api: Api, body: &mut Object) -> impl Iterator<Item = (&mut Value, bool)> {
    let (list, kind) = if api == Api::Chat { ("messages", "file") } else { ("input", "input_file") };
    let items = body.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
    items.flat_map(move |item| {
        let has_output = item.get("output").is_some();
        let is_from_tool = has_output || item["role"] == "tool";
        let parts = item.get_mut(if has_output { "output" } else { "content" }).and_then(Value::as_array_mut);
        parts.into_iter().flatten().filter(move |part| part["type"] == kind).map(move |part| (part, is_from_tool))
    })
}

/// Chat Completions has the fields in an object of their own.
fn file_of(part: &Value) -> &Value {
    part.get("file").unwrap_or(part)
}

fn decode(data: &str) -> Result<Vec<u8>, String> {
    let base64 = data.strip_prefix("data:").and_then(|url| url.split_once(";base64,")).map_or(data, |(_, base64)| base64);
    BASE64.decode(base64.as_bytes()).map_err(|_| "`file_data` must be Base64, or a data URL with Base64".into())
}

fn text_of(bytes: &[u8]) -> Result<String, String> {
    // A PDF can be valid UTF-8, and the model would see its drawing commands.
    if bytes.starts_with(b"%PDF-") {
        return Err("it is a PDF".into());
    }
    millrace_files::text::decode(bytes).map(|text| text.replace("\r\n", "\n")).map_err(|cause| cause.to_string())
}
