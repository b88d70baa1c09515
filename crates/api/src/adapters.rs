//! One thin adapter for each API. It translates a request body into a [`Generation`](crate::generation::Generation), and the
//! events of [`crate::transcript`] into its own response, stream and error formats.

mod chat;
mod choices;
pub mod compaction;
mod completions;
mod diagnostics;
mod embeddings;
mod foreign;
mod guess;
mod infill;
mod logprobs;
mod messages;
mod parts;
mod responses;
mod server_tools;
pub mod text_files;
mod tokenize;
mod tool_media;

use axum::response::Response;
use millrace_control::history::Diagnosis;
use serde_json::Value;

use crate::error::ApiError;
use crate::fields::{Fields, Object};
use crate::generation::{Context, Generation, GrammarCheck};
use crate::transcript::{Counts, End, Token};

pub use crate::api_kind::Api;
pub use embeddings::{Embeddings, ScoreRequest, ScoreRoute, Scorer};
pub use messages::{count_tokens, thread};
pub use responses::{conversation, count_input_tokens, stored};
pub use tokenize::{detokenize, tokenize, tokenizer_info};

/// A request, and the writer of its response.
pub type Accepted = (Generation, Box<dyn Writer>);

impl Api {
    /// The API whose error format applies under `path`.
    #[must_use]
    pub fn of_path(path: &str) -> Self {
        match path {
            "/v1/completions" => Self::Completions,
            _ if path.starts_with("/v1/responses") => Self::Responses,
            _ if path.starts_with("/v1/messages") => Self::Messages,
            _ => Self::Chat,
        }
    }

    /// The API that a body seems to be for.
    #[must_use]
    pub fn of_body(body: &Object) -> Self {
        guess::api_of(body)
    }

    /// Validates and tokenizes a request whose `model` the caller has resolved.
    ///
    /// # Errors
    /// Names the field.
    pub fn accept(self, context: &Context, body: &Object) -> Result<Accepted, ApiError> {
        let mut accepted = self.read(context, body)?;
        let check = GrammarCheck::of(context, body, &accepted.0)?;
        if let Some(fallback) = check.map_or(Ok(None), GrammarCheck::run_with_fallback)? {
            accepted.0.extras.options.logits.grammar = Some(fallback);
        }
        Ok(accepted)
    }

    /// The first part of [`Self::accept`]. The caller makes the [`GrammarCheck`] itself, after its rate limits.
    ///
    /// # Errors
    /// Names the field.
    pub fn read(self, context: &Context, body: &Object) -> Result<Accepted, ApiError> {
        self.read_fields(context, Fields::new(body), false)
    }

    fn read_fields(self, context: &Context, fields: Fields, keeps_states: bool) -> Result<Accepted, ApiError> {
        match self {
            Self::Completions => completions::accept(context, fields),
            Self::Chat => chat::accept(context, fields, fields.get("messages").cloned(), keeps_states),
            Self::Responses => responses::accept(context, fields, keeps_states),
            Self::Messages => messages::accept(context, fields, keeps_states),
        }
    }

    /// [`Self::read`] that may take the prompt out of `body` instead of copying it. The other fields stay.
    /// A chat gets its breakpoints if the model `keeps_states`.
    ///
    /// # Errors
    /// Names the field.
    pub fn take(self, context: &Context, body: &mut Object, keeps_states: bool) -> Result<Accepted, ApiError> {
        if self != Self::Chat {
            return self.read_fields(context, Fields::new(body), keeps_states);
        }
        let messages = body.get_mut("messages").map(Value::take).filter(|messages| !messages.is_null());
        chat::accept(context, Fields::new(body), messages, keeps_states)
    }

    /// The id of a response, with this API's prefix.
    #[must_use]
    pub fn response_id(self, id: u128) -> String {
        let prefix = match self {
            Self::Completions => "cmpl-",
            Self::Chat => "chatcmpl-",
            Self::Responses => "resp_",
            Self::Messages => "msg_",
        };
        format!("{prefix}{id:032x}")
    }

    /// An error in this API's format.
    #[must_use]
    pub fn error_body(self, error: &ApiError) -> Value {
        if self == Self::Messages { messages::error(error) } else { error.body() }
    }

    /// An error as an HTTP response.
    #[must_use]
    pub fn error_response(self, error: ApiError) -> Response {
        error.response_with(self.error_body(&error))
    }

    /// An [error body](Self::error_body) as an event of a stream that has had `events` events.
    #[must_use]
    pub fn error_event(self, body: Value, events: u64) -> Event {
        match self {
            Self::Completions | Self::Chat => Event::data(&body),
            Self::Responses => responses::failure::error_event(body, events),
            Self::Messages => Event::typed(&body),
        }
    }

    /// The events that end a failed stream, for a failover proxy, which has no [`Writer`].
    #[must_use]
    pub fn failure_events(self, head: &Head, body: &Value, events: u64) -> Vec<Event> {
        let mut last = vec![self.error_event(body.clone(), events)];
        if self == Self::Responses {
            last.push(responses::failure::failed_event(responses::failure::bare_response(head), body, events + 1));
        }
        last
    }
}

/// The `model` of a request.
///
/// # Errors
/// It is not a string.
pub fn model(body: &Object) -> Result<Option<&str>, ApiError> {
    Fields::new(body).string("model")
}

/// One server-sent event, without the empty line that ends it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event(pub String);

impl Event {
    /// Its data, or null if that is not JSON.
    #[must_use]
    pub fn json(&self) -> Value {
        let text = self.0.lines().find_map(|line| line.strip_prefix("data: "));
        serde_json::from_str(text.unwrap_or_default()).unwrap_or_default()
    }

    fn data(value: &Value) -> Self {
        Self(format!("data: {value}"))
    }

    /// Adds a field to the event's data, which must be a JSON object with other fields.
    pub fn add_count(&mut self, name: &str, count: u64) {
        assert_eq!(self.0.pop(), Some('}'), "the event's data is an object");
        self.0 += &format!(r#","{name}":{count}}}"#);
    }

    /// An event that is named after its `type`.
    #[must_use]
    pub fn typed(value: &Value) -> Self {
        Self(format!("event: {}\ndata: {value}", value["type"].as_str().unwrap_or_default()))
    }
}

/// What names a response. It is the same on every gateway that writes a part of it, and so are the ids derived from it.
#[derive(Clone, Debug)]
pub struct Head {
    /// The request's number.
    pub id: u128,
    /// Seconds since 1970.
    pub created: u64,
    /// The served name.
    pub model: String,
}

impl Head {
    /// The id of a tool call or another item of a choice.
    fn item_id(&self, prefix: &str, choice: usize, item: usize) -> String {
        let low = millrace_types::sampling::mix(self.id as u64 ^ ((choice as u64) << 32 | item as u64));
        format!("{prefix}_{:08x}{low:016x}", (self.id >> 96) as u32)
    }
}

/// A whole choice.
#[derive(Clone, Debug)]
pub struct Answer {
    /// Its tokens.
    pub tokens: Vec<Token>,
    /// Its end.
    pub end: End,
}

/// Writes one response. A stream's events depend only on the calls so far, so a resumed stream repeats those and drops their result.
pub trait Writer: Send {
    /// The body of a response that is not streamed.
    fn whole(&mut self, head: &Head, answers: Vec<Answer>, total: Counts) -> Value;

    /// The same body as text. A format with several choices writes them one at a time, since a [`Value`] is ten times as large.
    fn whole_text(&mut self, head: &Head, answers: Vec<Answer>, total: Counts) -> String {
        self.whole(head, answers, total).to_string()
    }

    /// Says whether the response will be stored, and which one it continues. Comes before all other calls.
    fn set_state(&mut self, _is_stored: bool, _previous: Option<stored::ResponseId>) {}

    /// Sets a field of a Responses object that only the gateway knows. Comes before all output.
    fn set_field(&mut self, _name: &str, _value: Value) {}

    /// Gives the summary with which the output begins. Comes before all output.
    fn set_compaction(&mut self, _compaction: compaction::Compaction) {}

    /// After the end of a Messages stream that is stored: the content blocks that it has sent.
    fn take_content(&mut self) -> Value {
        Value::Null
    }

    /// Gives the comparison that [`Extras::compared`](millrace_control::types::Extras::compared) asked for, before the first token.
    fn set_diagnosis(&mut self, _diagnosis: Diagnosis) {}

    /// The events that precede the first token.
    fn open(&mut self, _head: &Head) -> Vec<Event> {
        Vec::new()
    }

    /// Events without content, which keep a silent stream's connection open. `choice` has not ended, and `counts` are its own.
    fn keep_alive(&mut self, head: &Head, choice: usize, counts: Counts) -> Vec<Event>;

    /// Says that another gateway began the stream, and how many numbered events the client has, or 0 if that is not known.
    /// Keep-alives are among them, and a replay of the tokens does not repeat those.
    fn resume(&mut self, _events: u64) {}

    /// The event that follows the [error event](Api::error_event) with this `body`, if the format has one.
    fn failed(&self, _head: &Head, _body: &Value) -> Option<Event> {
        None
    }

    /// The events of one token; there may be none.
    fn token(&mut self, head: &Head, choice: usize, token: Token) -> Vec<Event>;

    /// The events that end a choice.
    fn end(&mut self, head: &Head, choice: usize, end: End) -> Vec<Event>;

    /// Events written so far, for a format that numbers them.
    fn events(&self) -> u64 {
        0
    }

    /// After the last choice: the usage event if any, and the end mark if any.
    fn close(&mut self, _head: &Head, _total: Counts) -> (Option<Event>, Option<Event>) {
        (None, None)
    }
}
