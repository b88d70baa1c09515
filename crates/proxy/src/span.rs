//! The proxy's span of a request. It is the parent of each gateway's span, so a request that fails over is still one trace.

use std::sync::Mutex;
use std::time::Instant;

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use millrace_telemetry::trace::{self, Context, Span, SpanKind};

/// Characters of a path that a span keeps.
const PATH_CHARS_MAX: usize = 128;

/// Ends when it is dropped.
pub(crate) struct ProxySpan {
    arrived: Instant,
    context: Context,
    /// `None` for what is not traced: probes, scrapes and the live page.
    span: Option<Mutex<Span>>,
}

impl ProxySpan {
    pub(crate) fn begin(request: &Parts, request_id: u128) -> Self {
        let parent = request.headers.get(trace::HEADER).and_then(|header| Context::parse(header.to_str().ok()?));
        let context = Context::begin_or(parent, request_id);
        // A proxy that exports nothing leaves the caller's context, and the decision to sample, to the gateway.
        let span = (request.method == Method::POST && trace::is_enabled()).then(|| {
            let mut span = Span::new("POST", SpanKind::Server, context, parent);
            span.set("http.request.method", "POST");
            span.set(
                "url.path",
                millrace_api::request_id::redact(request.uri.path()).chars().take(PATH_CHARS_MAX).collect::<String>(),
            );
            Mutex::new(span)
        });
        Self { arrived: Instant::now(), context, span }
    }

    pub(crate) fn propagate(&self, headers: &mut HeaderMap) {
        if let Some(value) = self.span.as_ref().and_then(|_| HeaderValue::try_from(self.context.header()).ok()) {
            headers.insert(trace::HEADER, value);
        }
    }

    pub(crate) fn responded(&self, status: StatusCode) {
        self.edit(|span| span.count("http.response.status_code", status.as_u16()));
        if status.is_server_error() {
            self.failed(status.as_str());
        }
    }

    /// A gateway did not answer. Logged at debug level, because all gateways are tried ten times a second during an outage.
    pub(crate) fn unanswered(&self, gateway: &str, reason: &str) {
        self.log(|| tracing::debug!(gateway, reason, "gateway did not answer"));
        self.record_loss(gateway);
    }

    /// A gateway was lost during its answer.
    pub(crate) fn lost(&self, gateway: &str, reason: &str) {
        self.log(|| tracing::warn!(gateway, reason, "gateway lost during a response"));
        self.record_loss(gateway);
    }

    /// Gives the lines that `log` writes the request's trace id.
    pub(crate) fn log(&self, log: impl FnOnce()) {
        self.context.log_scope().in_scope(log);
    }

    fn record_loss(&self, gateway: &str) {
        self.edit(|span| span.event("gateway lost", Instant::now(), ("millrace.gateway", gateway)));
    }

    pub(crate) fn failed(&self, kind: &str) {
        self.edit(|span| span.fail(kind));
    }

    fn edit(&self, edit: impl FnOnce(&mut Span)) {
        if let Some(mut span) = self.span.as_ref().and_then(|span| span.lock().ok()) {
            edit(&mut span);
        }
    }
}

impl Drop for ProxySpan {
    fn drop(&mut self) {
        self.edit(|span| span.end(self.arrived, Instant::now()));
    }
}
