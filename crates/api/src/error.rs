//! Errors as the OpenAI API shapes them: a status, and `{"error": {message, type, param, code}}`.

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use millrace_checkpoint::{GrammarSubject, TextError};
use millrace_control::failure::FailureReason;
use millrace_host::Shortage;
use serde_json::{Value, json};

use millrace_control::models::Unbound;
use millrace_control::types::{FailureKind, RETRY_ADVICE, SubmitError};

/// A node puts this before the failure of any grammar, also one for tools.
const GRAMMAR_PREFIX: &str = "structured output: ";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    pub status: StatusCode,
    /// What is wrong, for the developer.
    pub message: String,
    /// The field that is wrong.
    pub param: Option<String>,
    /// A stable word for programs.
    pub code: &'static str,
    /// Seconds after which trying again may help.
    pub retry_after_s: Option<u32>,
}

impl ApiError {
    /// The request is wrong (400).
    pub fn invalid(param: impl Into<Option<&'static str>>, message: impl Into<String>) -> Self {
        let param = param.into().map(str::to_owned);
        Self { param, ..Self::new(StatusCode::BAD_REQUEST, "invalid_value", message) }
    }

    pub fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, message: message.into(), param: None, code, retry_after_s: None }
    }

    /// A parameter of the OpenAI API that this server does not offer (400). Better refused than ignored.
    pub fn unsupported(param: &'static str) -> Self {
        Self { code: "unsupported_parameter", ..Self::invalid(param, format!("{param} is not supported by this server")) }
    }

    /// No such model here (404).
    pub fn no_model(asked: &str, served: &str) -> Self {
        let message = format!("The model `{asked}` does not exist; this cluster serves `{served}`");
        Self { param: Some("model".into()), ..Self::new(StatusCode::NOT_FOUND, "model_not_found", message) }
    }

    /// A process lacks the memory for the request (429). If that `is_final`, clients are told not to retry.
    pub fn no_memory(message: impl Into<String>, is_final: bool) -> Self {
        Self { retry_after_s: (!is_final).then_some(1), ..Self::new(StatusCode::TOO_MANY_REQUESTS, "insufficient_memory", message) }
    }

    /// A request that was accepted and has no whole answer.
    pub fn failed(kind: FailureKind, detail: &str) -> Self {
        Self::failed_for(kind, None, detail)
    }

    /// [`Self::failed`], where a `reason` may choose a narrower code.
    pub fn failed_for(kind: FailureKind, reason: Option<FailureReason>, detail: &str) -> Self {
        if let Some(cause) = detail.strip_prefix(GRAMMAR_PREFIX).filter(|cause| GrammarSubject::blames_tools(cause)) {
            return Self { param: Some("tools".into()), ..Self::failed_for(kind, reason, cause) };
        }

        let advised_s = split_advice(detail).map_or(1, |(_, seconds)| seconds);
        let temporary = |status, code, seconds| Self { retry_after_s: Some(seconds), ..Self::new(status, code, detail) };
        match reason {
            Some(FailureReason::ImageMemory) => return Self::no_memory(detail, true),
            Some(FailureReason::MemoryShortage) => return Self::no_memory(detail, false),
            Some(FailureReason::SloMissed) => return temporary(StatusCode::TOO_MANY_REQUESTS, "objective", advised_s),
            Some(FailureReason::OverLimit) => return temporary(StatusCode::TOO_MANY_REQUESTS, "rate_limit_exceeded", advised_s),
            Some(FailureReason::SessionsFull) => {
                return temporary(
                    StatusCode::TOO_MANY_REQUESTS,
                    "session_capacity",
                    millrace_control::types::SESSION_RETRY_AFTER_S,
                );
            }
            Some(FailureReason::Suspended) => return temporary(StatusCode::SERVICE_UNAVAILABLE, "nodes_lost", advised_s),
            None => {}
        }

        let (status, code) = match kind {
            FailureKind::Deadline => (StatusCode::GATEWAY_TIMEOUT, "deadline_exceeded"),
            FailureKind::NoNodes => (StatusCode::SERVICE_UNAVAILABLE, "no_nodes"),
            FailureKind::NoCapacity => (StatusCode::TOO_MANY_REQUESTS, "capacity"),
            FailureKind::Attempts => (StatusCode::BAD_GATEWAY, "attempts_failed"),
            FailureKind::Rejected => (StatusCode::BAD_REQUEST, "rejected"),
            // Clients recognise an overflow by these words.
            FailureKind::TooLarge if !detail.contains("maximum context length") => {
                return Self::failed(
                    kind,
                    &format!("This model's maximum context length is exceeded, the prompt is too long: {detail}"),
                );
            }
            FailureKind::TooLarge => (StatusCode::BAD_REQUEST, "context_length_exceeded"),
            FailureKind::SlowClient => (StatusCode::REQUEST_TIMEOUT, "slow_client"),
            FailureKind::Stopping => (StatusCode::SERVICE_UNAVAILABLE, "stopping"),
            FailureKind::TenantGone => (StatusCode::UNAUTHORIZED, "tenant_deleted"),
            FailureKind::KeyRevoked => (StatusCode::UNAUTHORIZED, "invalid_api_key"),
        };
        let is_temporary = matches!(kind, FailureKind::NoCapacity | FailureKind::NoNodes | FailureKind::Stopping);
        let retry_after_s = is_temporary.then_some(advised_s);
        Self { retry_after_s, ..Self::new(status, code, detail) }
    }

    /// Sets the wait before a retry, and states it in the message too, because an error in a stream has no headers.
    #[must_use]
    pub fn with_retry_after(self, seconds: u32) -> Self {
        let cause = split_advice(&self.message).map_or(&self.message[..], |(cause, _)| cause);
        let message = format!("{cause}{RETRY_ADVICE}{seconds} s");
        Self { message, retry_after_s: Some(seconds), ..self }
    }

    pub fn body(&self) -> Value {
        let kind = match self.status {
            StatusCode::TOO_MANY_REQUESTS => "rate_limit_error",
            status if status.is_server_error() => "server_error",
            _ => "invalid_request_error",
        };
        json!({"error": {"message": self.message, "type": kind, "param": self.param, "code": self.code}})
    }
}

/// The cause and the seconds of a message that ends with [`RETRY_ADVICE`].
fn split_advice(message: &str) -> Option<(&str, u32)> {
    let (cause, wait) = message.rsplit_once(RETRY_ADVICE)?;
    Some((cause, wait.strip_suffix(" s")?.parse().ok()?))
}

impl From<SubmitError> for ApiError {
    fn from(error: SubmitError) -> Self {
        let message = error.to_string();
        match error {
            SubmitError::NoCapacity => Self::failed(FailureKind::NoCapacity, &message),
            SubmitError::OverLimit(_) => Self::failed_for(FailureKind::NoCapacity, Some(FailureReason::OverLimit), &message),
            SubmitError::TooLate { retry_after_s, .. } => {
                let error = Self::new(StatusCode::TOO_MANY_REQUESTS, "objective", message);
                Self { retry_after_s: Some(retry_after_s), ..error }
            }
            SubmitError::KeyRevoked => Self::failed(FailureKind::KeyRevoked, &message),
            SubmitError::NoNodes { .. } => Self::failed(FailureKind::NoNodes, &message),
            SubmitError::NotReady(_) => {
                let error = Self::new(StatusCode::SERVICE_UNAVAILABLE, "not_ready", message);
                Self { retry_after_s: Some(1), ..error }
            }
            SubmitError::TooLong { .. } => Self { code: "context_length_exceeded", ..Self::invalid(None, message) },
            SubmitError::Suspended(_) => Self::failed_for(FailureKind::Rejected, Some(FailureReason::Suspended), &message),
            SubmitError::Invalid(_) => Self::invalid(None, message),
        }
    }
}

impl From<Unbound> for ApiError {
    fn from(error: Unbound) -> Self {
        let unavailable = Self::failed(FailureKind::NoNodes, &error.to_string());
        match error {
            Unbound::NoNodes(_) => unavailable,
            Unbound::Fingerprint(_) => Self { code: "model_changed", ..unavailable },
        }
    }
}

impl From<Shortage> for ApiError {
    fn from(shortage: Shortage) -> Self {
        if !shortage.is_final {
            crate::resources::note(millrace_admin::health::Resource::Memory);
        }
        Self::no_memory(format!("the server cannot take this request: {shortage}"), shortage.is_final)
    }
}

impl From<TextError> for ApiError {
    fn from(error: TextError) -> Self {
        let param = match &error {
            TextError::Memory(shortage) => return (*shortage).into(),
            TextError::TooLong { .. } => Some("prompt"),
            TextError::Messages { .. } | TextError::NoTemplate { .. } | TextError::Template { .. } => Some("messages"),
            _ => None,
        };
        Self::invalid(param, error.to_string())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        self.response_with(self.body())
    }
}

impl ApiError {
    /// The response with this error's status and headers, and a body in some API's format.
    pub(crate) fn response_with(&self, body: Value) -> Response {
        let mut response = (self.status, Json(body)).into_response();
        if let Some(seconds) = self.retry_after_s {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
            if self.code == "nodes_lost" {
                // The proxy leaves such a retry to the client.
                response.headers_mut().insert("x-should-retry", HeaderValue::from_static("true"));
            }
        } else if matches!(self.status, StatusCode::TOO_MANY_REQUESTS | StatusCode::BAD_REQUEST) {
            // No wait helps, and OpenAI's clients try again after any 429 that does not say so.
            response.headers_mut().insert("x-should-retry", HeaderValue::from_static("false"));
        }
        response
    }
}
