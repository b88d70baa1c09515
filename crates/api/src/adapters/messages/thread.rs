//! Anthropic's threads: what a turn stores, the body that a request has once its history is put in, and the errors from which clients
//! recover. Does no I/O; the gateway reads and writes the store.
//!
//! A stored message is one line of JSON, so a history is put together without being parsed.

use axum::http::StatusCode;
use bytes::Bytes;
use serde_json::{Value, json};

use crate::adapters::stored::{Finished, ResponseId};
use crate::adapters::{Api, Event};
use crate::error::ApiError;
use crate::fields::{Fields, Object};

/// On this code, clients send the whole history under a new thread.
pub(super) const NOT_FOUND: &str = "thread_not_found";
/// On this code, clients send the whole history and stop using threads.
pub(super) const UNSUPPORTED: &str = "thread_unsupported_request";

/// The fields that a thread keeps from its first request.
const HELD_FIELDS: [&str; 2] = ["system", "tools"];
/// A held field of this size is stored once for all turns and threads that have it.
const SHARED_BYTES_MIN: usize = 2 << 10;
/// Claude Code begins its system prompt with this line, which differs in every request and never reaches the model.
const BILLING_HEADER: &str = "x-anthropic-billing-header";

/// A request that creates or continues a thread.
pub struct Request {
    /// The message that it continues.
    pub previous: Option<ResponseId>,
    /// What it adds to the thread.
    pub turn: Turn,
    /// Its other fields, as a JSON object.
    rest: String,
}

/// What is stored for a request, beside the reply.
pub struct Turn {
    /// The lines of the request's own messages.
    messages: Vec<String>,
    /// The JSON of each of [`HELD_FIELDS`].
    held: [String; 2],
}

impl Request {
    /// `None` for a request without `thread`.
    ///
    /// # Errors
    /// Names the field.
    pub fn read(mut body: Object) -> Result<Option<Self>, ApiError> {
        let fields = Fields::new(&body);
        let Some(thread) = fields.object("thread")? else { return Ok(None) };
        let previous = match thread.required("type", Fields::string)? {
            "create" if thread.get("previous_message_id").is_some() => {
                return Err(thread.invalid("previous_message_id", "needs the type continue"));
            }
            "create" => None,
            "continue" => Some(parse_id(thread.required("previous_message_id", Fields::string)?)?),
            _ => return Err(thread.invalid("type", "must be create or continue")),
        };
        fields.required("messages", Fields::value)?;
        let messages = fields.list("messages")?.iter().map(Value::to_string).collect();
        let held = HELD_FIELDS.map(|name| body.shift_remove(name).unwrap_or_default().to_string());
        body.shift_remove("thread");
        body.shift_remove("messages");
        Ok(Some(Self { previous, turn: Turn { messages, held }, rest: Value::Object(body).to_string() }))
    }

    /// Takes over the thread's `system` and `tools`. `stored` is the [`Finished::json`] of the turn that the request continues.
    ///
    /// # Errors
    /// The request has other ones of its own, or `stored` is damaged.
    pub fn inherit(&mut self, stored: &[u8]) -> Result<(), ApiError> {
        let stored: Object = serde_json::from_slice(stored).map_err(|_| lost("its system prompt and tools are damaged"))?;
        for (name, own) in HELD_FIELDS.into_iter().zip(&mut self.turn.held) {
            let held = stored.get(name).unwrap_or(&Value::Null);
            let given = shown(serde_json::from_str(own).unwrap_or_default());
            if !given.is_empty() && given != shown(held.clone()) {
                return Err(unsupported(&format!("`{name}` differs from the thread's, and cannot change")));
            }
            *own = held.to_string();
        }
        Ok(())
    }

    /// The size of [`Self::body`], about.
    #[must_use]
    pub fn body_bytes(&self, history: &[Bytes]) -> usize {
        self.rest.len() + self.turn.bytes() + history.iter().map(|message| message.len() + 1).sum::<usize>()
    }

    /// Appends the body of a request that gives the same prompt without a thread.
    pub fn body(&self, history: &[Bytes], out: &mut Vec<u8>) {
        out.extend_from_slice(b"{\"messages\":[");
        let own = self.turn.messages.iter().map(String::as_bytes);
        for (index, message) in history.iter().map(Bytes::as_ref).chain(own).enumerate() {
            if index > 0 {
                out.push(b',');
            }
            out.extend_from_slice(message);
        }
        out.push(b']');
        for (name, value) in HELD_FIELDS.into_iter().zip(&self.turn.held) {
            out.extend_from_slice(format!(",\"{name}\":").as_bytes());
            out.extend_from_slice(value.as_bytes());
        }
        if self.rest != "{}" {
            out.push(b',');
        }
        out.extend_from_slice(&self.rest.as_bytes()[1..]);
    }
}

impl Turn {
    /// About the size of its JSON.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.messages.iter().chain(&self.held).map(|json| json.len() + 1).sum()
    }

    /// The turn with the `content` of its reply. The items are its messages, and the object has the thread's `system` and `tools`.
    #[must_use]
    pub fn finish(self, content: &Value) -> Finished {
        let mut items = self.messages;
        items.push(format!(r#"{{"role":"assistant","content":{content}}}"#));
        let mut json = String::new();
        let mut repeated = Vec::new();
        for (name, value) in HELD_FIELDS.into_iter().zip(&self.held) {
            json.push(if json.is_empty() { '{' } else { ',' });
            json.push_str(&format!("\"{name}\":"));
            if value.len() >= SHARED_BYTES_MIN {
                repeated.push(json.len()..json.len() + value.len());
            }
            json.push_str(value);
        }
        json.push('}');
        Finished { json: json.into(), items, repeated }
    }
}

/// A cheap test that spares most bodies without `thread` a second parsing. The adapter refuses a thread that it misses.
#[must_use]
pub fn may_have_thread(body: &[u8]) -> bool {
    str::from_utf8(body).is_ok_and(|text| text.contains("\"thread\""))
}

/// Says in a message that it could not be stored.
pub fn mark_unstored(message: &mut Value, reason: &ApiError) {
    message["millrace_store_error"] = json!({"code": reason.code, "message": reason.message});
}

/// The last event of a stream whose message could not be stored.
#[must_use]
pub fn unstored_event(reason: &ApiError) -> Event {
    let mut event = json!({"type": "message_stop"});
    mark_unstored(&mut event, reason);
    Event::typed(&event)
}

/// For a message that the caller's threads do not have.
#[must_use]
pub fn no_message(id: ResponseId) -> ApiError {
    no_such_id(&Api::Messages.response_id(id.0))
}

/// For a thread that cannot be continued, although a new one would work.
#[must_use]
pub fn lost(reason: &str) -> ApiError {
    let message = format!("thread cannot be continued: {reason}. Create a new thread with the whole history.");
    ApiError { status: StatusCode::NOT_FOUND, code: NOT_FOUND, ..ApiError::invalid("thread", message) }
}

/// For a request that works only without `thread`.
#[must_use]
pub fn unsupported(reason: &str) -> ApiError {
    let message = format!("thread is not supported for this request: {reason}. Send the whole history without `thread`.");
    ApiError { code: UNSUPPORTED, ..ApiError::invalid("thread", message) }
}

fn no_such_id(id: &str) -> ApiError {
    lost(&format!("the message '{id:.80}' has expired, or was never stored in a thread"))
}

fn parse_id(text: &str) -> Result<ResponseId, ApiError> {
    let number = text.strip_prefix("msg_").and_then(|digits| u128::from_str_radix(digits, 16).ok());
    number.filter(|number| Api::Messages.response_id(*number) == text).map(ResponseId).ok_or_else(|| no_such_id(text))
}

/// The blocks or tools of a held field, without what the model does not see of them.
fn shown(field: Value) -> Vec<Value> {
    let mut items = match field {
        Value::Null => Vec::new(),
        Value::Array(items) => items,
        text => vec![json!({"type": "text", "text": text})],
    };
    for item in items.iter_mut().filter_map(Value::as_object_mut) {
        item.shift_remove("cache_control");
    }
    let is_hidden = |text: &str| text.lines().all(|line| line.starts_with(BILLING_HEADER));
    items.retain(|item| !item["text"].as_str().is_some_and(is_hidden));
    items
}
