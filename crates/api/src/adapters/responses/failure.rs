//! The two events that end a failed Responses stream. OpenAI's SDKs raise on `error`, and Codex reads only `response.failed`.

use serde_json::{Value, json};

use crate::adapters::{Api, Event, Head};

/// The API specifies flat fields. The nested `error` stays, because it is what makes OpenAI's SDKs raise.
pub(in crate::adapters) fn error_event(mut body: Value, sequence_number: u64) -> Event {
    for name in ["code", "message", "param"] {
        body[name] = body["error"][name].clone();
    }
    body["type"] = "error".into();
    body["sequence_number"] = sequence_number.into();
    Event::typed(&body)
}

/// `response` is the response object so far, and `body` the error's. `error` is for clients that read only the last event.
pub(in crate::adapters) fn failed_event(mut response: Value, body: &Value, sequence_number: u64) -> Event {
    let error = &body["error"];
    response["status"] = "failed".into();
    response["error"] = json!({"code": response_code(error), "message": error["message"]});
    Event::typed(&json!({"type": "response.failed", "sequence_number": sequence_number, "response": response, "error": error}))
}

/// The response object of a failover proxy, which knows neither the request's settings nor its output.
pub(in crate::adapters) fn bare_response(head: &Head) -> Value {
    json!({
        "id": Api::Responses.response_id(head.id), "object": "response", "created_at": head.created, "model": head.model,
        "output": [], "incomplete_details": null, "usage": null,
    })
}

/// OpenAI's code for the kind of error, by which Codex decides whether to retry and how long to wait.
fn response_code(error: &Value) -> &'static str {
    match (error["type"].as_str(), error["code"].as_str()) {
        (Some("rate_limit_error"), _) => "rate_limit_exceeded",
        (_, Some("context_length_exceeded")) => "context_length_exceeded",
        (Some("invalid_request_error"), code) if code != Some("slow_client") => "invalid_prompt",
        _ => "server_error",
    }
}
