//! The calls that a vendor's servers have made in an earlier part of a history. The model sees them as calls of functions.

use serde_json::{Value, json};

/// The items of the Responses API that hold a call and its result.
const CALL_ITEMS: [&str; 5] = ["code_interpreter_call", "file_search_call", "image_generation_call", "mcp_call", "web_search_call"];
const RESULT_FIELDS: [&str; 4] = ["results", "outputs", "output", "error"];
/// Fields that mean nothing to a model. `result` is a generated image.
const OTHER_FIELDS: [&str; 6] = ["id", "type", "status", "name", "container_id", "result"];

/// The name, the arguments and the result of such an item.
pub(super) fn call_of_item(item: &Value) -> Option<(String, Value, String)> {
    let kind = item["type"].as_str().filter(|kind| CALL_ITEMS.contains(kind))?;
    let name = item["name"].as_str().unwrap_or(kind.trim_end_matches("_call"));
    let fields = item.as_object()?.iter().filter(|(name, value)| !OTHER_FIELDS.contains(&name.as_str()) && !value.is_null());
    let (results, arguments): (Vec<_>, Vec<_>) = fields.partition(|(name, _)| RESULT_FIELDS.contains(&name.as_str()));

    let object = |fields: Vec<(&String, &Value)>| {
        Value::Object(fields.into_iter().map(|(name, value)| (name.clone(), value.clone())).collect())
    };
    let arguments = item.get("arguments").cloned().unwrap_or_else(|| object(arguments));
    Some((name.to_owned(), arguments, readable(&object(results)).to_string()))
}

/// One of Anthropic's messages as the messages that a client's own tools would have given. `None` if it has no such block.
pub(super) fn split_message(message: &Value) -> Option<Vec<Value>> {
    let blocks = message["content"].as_array().filter(|blocks| blocks.iter().any(|block| as_own(block).is_some()))?;
    let mut messages: Vec<Value> = Vec::new();
    for block in blocks {
        let own = as_own(block).unwrap_or_else(|| block.clone());
        let role = if own["type"] == "tool_result" { json!("user") } else { message["role"].clone() };
        match messages.last_mut().filter(|last| last["role"] == role).and_then(|last| last["content"].as_array_mut()) {
            _ if own.is_null() => {}
            Some(content) => content.push(own),
            None => messages.push(json!({"role": role, "content": [own]})),
        }
    }
    Some(messages)
}

/// Null for a block that the model need not see.
fn as_own(block: &Value) -> Option<Value> {
    let mut own = match block["type"].as_str()? {
        "server_tool_use" | "mcp_tool_use" => {
            json!({"type": "tool_use", "id": block["id"], "name": block["name"], "input": block["input"]})
        }
        "mcp_tool_listing" | "fallback" => return Some(Value::Null),
        kind if kind.ends_with("_tool_result") => {
            let text = block["content"].as_str().map_or_else(|| readable(&block["content"]).to_string(), str::to_owned);
            json!({"type": "tool_result", "tool_use_id": block["tool_use_id"], "content": text, "is_error": block["is_error"]})
        }
        _ => return None,
    };
    block.get("cache_control").into_iter().for_each(|control| own["cache_control"] = control.clone());
    Some(own)
}

/// Without what only the vendor can decrypt, and without the bytes of files.
fn readable(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(readable).collect(),
        Value::Object(fields) => {
            let is_opaque = |name: &str| name.starts_with("encrypted_") || name == "data" && value["type"] == "base64";
            fields.iter().filter(|(name, _)| !is_opaque(name)).map(|(name, value)| (name.clone(), readable(value))).collect()
        }
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_becomes_a_call_and_its_result_without_the_encrypted_pages() {
        let message = json!({"role": "assistant", "content": [
            {"type": "server_tool_use", "id": "s", "name": "web_search", "input": {"query": "mill"}, "caller": {"type": "direct"}},
            {"type": "web_search_tool_result", "tool_use_id": "s", "content": [{"title": "Mills", "encrypted_content": "Eq"}]},
            {"type": "text", "text": "Found."},
        ]});
        let expected = json!([
            {"role": "assistant", "content": [{"type": "tool_use", "id": "s", "name": "web_search", "input": {"query": "mill"}}]},
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "s", "content": r#"[{"title":"Mills"}]"#, "is_error": null}]},
            {"role": "assistant", "content": [{"type": "text", "text": "Found."}]},
        ]);
        assert_eq!(json!(split_message(&message)), expected);

        let item = json!({"type": "file_search_call", "id": "f", "queries": ["mill"], "results": [{"text": "A mill."}]});
        let call = ("file_search".into(), json!({"queries": ["mill"]}), r#"{"results":[{"text":"A mill."}]}"#.into());
        assert_eq!(call_of_item(&item), Some(call));
    }
}
