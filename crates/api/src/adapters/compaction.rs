//! Compaction in the Responses and Messages APIs, as changes to a request's body. The gateway makes them before the adapter reads it.
//!
//! The served model writes the summary, in answer to the request's own history and one more message, so that history hits the cache.
//! The request then goes on as if its client had sent the summary back. One that asks only for the summary goes on without output,
//! which leaves the short history in the cache.

mod messages;
mod responses;

use axum::http::StatusCode;
use memchr::memmem::find;
use serde_json::{Value, json};

pub(super) use self::responses::{ITEM, is_readable};
use super::Api;
use crate::error::ApiError;
use crate::fields::Object;
use crate::generation::Context;

const INSTRUCTIONS: &str = "Summarize this conversation so far. Your summary will replace it, so keep what is needed to continue: \
    the task, the facts and names that were given, decisions, the results of tools, and what remains to be done. \
    Write only the summary.";
const PREAMBLE: &str = "This is a summary of our conversation so far. Continue from it.";
/// A last question up to this size is repeated after the summary, since the model may not have kept its words.
const QUESTION_BYTES_MAX: usize = 4096;
const SUMMARY_TOKENS_MAX: usize = 8192;
/// The least room that the instructions and a summary need.
const ROOM_TOKENS_MIN: usize = 384;

/// What a request says about compaction.
#[derive(Debug, Default)]
pub struct Policy {
    /// The request is for a summary, whatever its length.
    is_forced: bool,
    threshold_tokens: Option<usize>,
    /// The response ends with the summary.
    stops: bool,
    instructions: Option<String>,
}

/// The summary with which a response begins.
#[derive(Clone, Debug)]
pub struct Compaction {
    /// What the client gets, and sends back.
    pub(super) content: String,
    /// That of the request which wrote it, in the API's format.
    pub(super) usage: Value,
    pub(super) stops: bool,
}

/// Whether a body may ask for compaction or hold a summary. It is cheaper than parsing it.
#[must_use]
pub fn may_have_compaction(api: Api, body: &[u8]) -> bool {
    let words = [&b"\"compaction\""[..], b"\"compaction_trigger\"", b"\"compact_20260112\""];
    matches!(api, Api::Responses | Api::Messages) && words.iter().any(|word| find(body, word).is_some())
}

/// Replaces the history before the body's last summary with that summary, and takes out what asks for a new one.
///
/// # Errors
/// Names the field.
pub fn read(api: Api, body: &mut Object) -> Result<Option<Policy>, ApiError> {
    match api {
        Api::Responses => responses::read(body),
        Api::Messages => messages::read(body),
        Api::Chat | Api::Completions => Ok(None),
    }
}

/// The tokens of a body's prompt, and of the context.
///
/// # Errors
/// Names the field.
pub fn measure(api: Api, context: &Context, body: &Object) -> Result<(usize, usize), ApiError> {
    let count = if api == Api::Messages { super::count_tokens(context, body) } else { super::count_input_tokens(context, body) }?;
    Ok((count["input_tokens"].as_u64().unwrap_or(0) as usize, super::messages::window(context)))
}

impl Policy {
    /// The request for the summary of a body that has been [measured](measure), or `None` if none is due.
    ///
    /// # Errors
    /// A summary is asked for, and the context has no room for it.
    pub fn summary_request(&self, api: Api, body: &Object, (tokens, window): (usize, usize)) -> Result<Option<Object>, ApiError> {
        // The vendors' thresholds are for their own contexts, which may be larger than this model's.
        let threshold = self.threshold_tokens.filter(|threshold| threshold.saturating_add(ROOM_TOKENS_MIN) < window);
        if !self.is_forced && tokens < threshold.unwrap_or(window / 4 * 3) {
            return Ok(None);
        }

        let room = window.saturating_sub(tokens);
        if room < ROOM_TOKENS_MIN {
            let message = format!("the history has {tokens} tokens, which leaves no room for its summary in a context of {window}");
            return if self.is_forced {
                Err(ApiError { code: "context_length_exceeded", ..ApiError::invalid(None, message) })
            } else {
                Ok(None)
            };
        }

        let mut request = body.clone();
        for name in ["stream", "stream_options", "tool_choice", "stop", "stop_sequences", "max_tokens", "text", "output_format"] {
            request.shift_remove(name);
        }
        let summary_tokens = (room - ROOM_TOKENS_MIN / 2).min(window / 4).min(SUMMARY_TOKENS_MAX);
        let question = json!({"role": "user", "content": self.instructions.as_deref().unwrap_or(INSTRUCTIONS)});
        match api {
            Api::Messages => messages::ask(&mut request, question, summary_tokens),
            _ => responses::ask(&mut request, question, summary_tokens),
        }
        Ok(Some(request))
    }

    /// Puts the summary in `response` in place of the body's history.
    ///
    /// # Errors
    /// The model has written nothing.
    pub fn apply(&self, api: Api, body: &mut Object, response: &Value) -> Result<Compaction, ApiError> {
        let (history, mut summary) = match api {
            Api::Messages => (body.get("messages"), messages::text_of(response)),
            _ => (body.get("input"), responses::text_of(response)),
        };
        if summary.is_empty() {
            let message = "the model wrote no summary; try again, or turn its reasoning off";
            return Err(ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "compaction_failed", message));
        }
        if let Some(question) = history.and_then(open_question) {
            summary += &format!("\n\nThe user's last message, which is not answered yet:\n{question}");
        }

        let content = match api {
            Api::Messages => messages::replace_history(body, summary, self.stops),
            _ => responses::replace_history(body, &summary, self.stops),
        };
        Ok(Compaction { content, usage: response["usage"].clone(), stops: self.stops })
    }
}

/// The text of a history's last message, if that is a short one of the user.
fn open_question(history: &Value) -> Option<String> {
    let content = &history.as_array()?.last().filter(|last| last["role"] == "user")?["content"];
    let texts =
        content.as_str().into_iter().chain(content.as_array().into_iter().flatten().filter_map(|part| part["text"].as_str()));
    Some(Vec::from_iter(texts).join("\n")).filter(|text| (1..=QUESTION_BYTES_MAX).contains(&text.len()))
}

fn summary_part(summary: &str) -> Value {
    json!({"type": "text", "text": format!("{PREAMBLE}\n\n{summary}")})
}

/// The text of the parts of this type.
fn text_in<'a>(parts: impl Iterator<Item = &'a Value>, kind: &str) -> String {
    parts.filter(|part| part["type"] == kind).filter_map(|part| part["text"].as_str()).collect::<String>().trim().to_owned()
}

#[cfg(test)]
mod tests;
