//! The result of one line, in the format of OpenAI's output files.

use serde::Serialize;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use super::{Reply, Request};

#[derive(Serialize)]
pub struct Row {
    pub id: String,
    pub custom_id: Value,
    response: Option<Response>,
    pub error: Option<Failure>,
}

#[derive(Serialize)]
struct Response {
    status_code: u16,
    request_id: String,
    body: Box<RawValue>,
}

#[derive(Serialize)]
pub struct Failure {
    pub code: String,
    pub message: String,
    /// The line of the input, counted from 1.
    pub line: usize,
}

impl Row {
    #[must_use]
    pub fn bad_line(line: usize, custom_id: Value, message: String) -> Box<Self> {
        let error = Some(Failure { code: "invalid_line".into(), message, line });
        Box::new(Self { id: format!("batch_req_line_{line}"), custom_id, response: None, error })
    }

    /// Of a request that was not sent, or not answered.
    #[must_use]
    pub fn unanswered(request: &Request, code: &str, cause: &str) -> Self {
        let error = Some(Failure { code: code.into(), message: format!("line {}: {cause}", request.line), line: request.line });
        Self { id: request.id.clone(), custom_id: request.custom_id.clone(), response: None, error }
    }

    #[must_use]
    pub fn of(request: &Request, reply: &Reply) -> Self {
        // JSON has line ends only between its tokens, and a row has none.
        let text = String::from_utf8_lossy(&reply.body);
        let json = RawValue::from_string(text.replace(['\n', '\r'], " ")).ok();
        let is_answer = reply.status == 200 && json.as_ref().is_some_and(|json| json.get().starts_with('{'));
        let body = json.unwrap_or_else(|| to_raw_value(&text).expect("a string is JSON"));

        let request_id = reply.header("x-request-id").unwrap_or_default().into();
        let response = Some(Response { status_code: reply.status, request_id, body });
        if is_answer {
            return Self { id: request.id.clone(), custom_id: request.custom_id.clone(), response, error: None };
        }
        let (code, message) = reply.error();
        Self { response, ..Self::unanswered(request, &code, &message) }
    }

    /// The body of its response.
    #[must_use]
    pub fn body(&self) -> Option<&RawValue> {
        self.response.as_ref().map(|response| &*response.body)
    }
}
