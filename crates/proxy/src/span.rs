//! The proxy's span of a request. It is the parent of each gateway's span, so a request that fails over is still one trace.

use std::sync::Mutex;
use std::time::Instant;

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use millrace_net::telemetry::trace::{self, Context, Span, SpanKind};

/// Characters of a path that a span keeps.
const PATH_CHARS_MAX: usize = 128;

/// Ends when it is dropped.
pub(crate) struct ProxySpan {
    arrived: Instant,
    /// `None` for what is not traced: probes, scrapes and the live page.
    context: Option<Context>,
    span: Option<Mutex<Span>>,
}

impl ProxySpan {
    pub(crate) fn begin(request: &Parts) -> Self {
        let parent = request.headers.get(trace::HEADER).and_then(|header| Context::parse(header.to_str().ok()?));
        // A proxy that exports nothing leaves the caller's context, and the decision to sample, to the gateway.
        let context = (request.method == Method::POST && trace::is_enabled()).then(|| Context::begin(parent));
        let span = context.map(|context| {
            let mut span = Span::new("POST", SpanKind::Server, context, parent);
            span.set("http.request.method", "POST");
            span.set("url.path", request.uri.path().chars().take(PATH_CHARS_MAX).collect::<String>());
            Mutex::new(span)
        });
        Self { arrived: Instant::now(), context, span }
    }

    pub(crate) fn propagate(&self, headers: &mut HeaderMap) {
        if let Some(value) = self.context.and_then(|context| HeaderValue::try_from(context.header()).ok()) {
            headers.insert(trace::HEADER, value);
        }
    }

    pub(crate) fn responded(&self, status: StatusCode) {
        self.edit(|span| span.count("http.response.status_code", status.as_u16()));
        if status.is_server_error() {
            self.failed(status.as_str());
        }
    }

    /// A gateway did not answer, or was lost during its answer.
    pub(crate) fn lost(&self, gateway: &str) {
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
