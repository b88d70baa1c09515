//! W3C trace context, and spans for the OTLP exporter.
//!
//! A request's phases are known from state machines and from other processes' reports, often after the fact. So a span is built from
//! two instants, not by entering and leaving a scope. Every request has a context, exported or not: logs and `millctl` show its trace id.

use std::borrow::Cow;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

pub use opentelemetry::trace::SpanKind;
use opentelemetry::trace::{Event, SpanContext, SpanId, Status, TraceContextExt, TraceFlags, TraceId, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue, Value};
use opentelemetry_sdk::trace::{SamplingDecision, SpanData, SpanEvents, SpanLinks, SpanProcessor};

use super::otlp::TRACES;

/// The HTTP header that carries a [`Context`].
pub const HEADER: &str = "traceparent";
/// Events of one span; later ones are only counted.
const EVENTS_MAX: usize = 32;

/// Names a span within its trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Context {
    trace: u128,
    span: u64,
    sampled: bool,
}

impl Context {
    /// The context of a process's first span for a request. `OTEL_TRACES_SAMPLER` decides whether it is exported.
    #[must_use]
    pub fn begin(parent: Option<Self>) -> Self {
        Self::begin_or(parent, rand::random())
    }

    /// As [`Self::begin`], with `trace` as the trace id if there is no parent. The proxy and its gateways use the proxy's request id,
    /// so their logs agree without a `traceparent`, which would also decide the sampling.
    #[must_use]
    pub fn begin_or(parent: Option<Self>, trace: u128) -> Self {
        let trace = parent.map_or(trace.max(1), |parent| parent.trace);
        let sampled = TRACES.get().is_some_and(|traces| {
            let parent = parent.map(|parent| opentelemetry::Context::new().with_remote_span_context(parent.to_otel(true)));
            let result = traces.sampler.should_sample(parent.as_ref(), trace.into(), "", &SpanKind::Server, &[], &[]);
            result.decision == SamplingDecision::RecordAndSample
        });
        Self { trace, span: 0, sampled }.child()
    }

    /// The context of a new span in the same trace.
    #[must_use]
    pub fn child(self) -> Self {
        Self { span: rand::random::<u64>().max(1), ..self }
    }

    /// Reads a `traceparent` header; `None` if it is malformed (W3C Trace Context, 3.2).
    #[must_use]
    pub fn parse(header: &str) -> Option<Self> {
        let mut fields = header.trim().split('-');
        let mut hex = |digits: usize| {
            let valid = |field: &&str| field.len() == digits && field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            u128::from_str_radix(fields.next().filter(valid)?, 16).ok()
        };
        let (version, trace, span, flags) = (hex(2)?, hex(32)?, hex(16)? as u64, hex(2)?);
        // Later versions may append fields.
        let known = version != 0xff && (version != 0 || fields.next().is_none());
        (known && trace != 0 && span != 0).then_some(Self { trace, span, sampled: flags & 1 == 1 })
    }

    /// The value of a `traceparent` header.
    #[must_use]
    pub fn header(self) -> String {
        format!("00-{:032x}-{:016x}-{:02x}", self.trace, self.span, u8::from(self.sampled))
    }

    /// Reads the field of a request assignment; `None` for zeros.
    #[must_use]
    pub fn from_bytes(bytes: &[u8; 25]) -> Option<Self> {
        let (trace, span) = (u128::from_be_bytes(*bytes.first_chunk()?), u64::from_be_bytes(*bytes[16..].first_chunk()?));
        (trace != 0 && span != 0).then_some(Self { trace, span, sampled: bytes[24] & 1 == 1 })
    }

    /// The field of a request assignment.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 25] {
        let mut bytes = [u8::from(self.sampled); 25];
        bytes[..16].copy_from_slice(&self.trace.to_be_bytes());
        bytes[16..24].copy_from_slice(&self.span.to_be_bytes());
        bytes
    }

    /// The trace id.
    #[must_use]
    pub fn trace_id(self) -> TraceId {
        self.trace.into()
    }

    /// Whether this process exports the spans of this trace.
    #[must_use]
    pub fn is_exported(self) -> bool {
        self.sampled && is_enabled()
    }

    /// A scope whose log lines carry the trace id, whatever their level.
    #[must_use]
    pub fn log_scope(self) -> tracing::Span {
        tracing::error_span!("request", trace_id = %self.trace_id())
    }

    fn to_otel(self, remote: bool) -> SpanContext {
        let flags = TraceFlags::default().with_sampled(self.sampled);
        SpanContext::new(self.trace.into(), self.span.into(), flags, remote, TraceState::NONE)
    }
}

/// Whether this process exports traces.
#[must_use]
pub fn is_enabled() -> bool {
    TRACES.get().is_some()
}

/// An instant as milliseconds since 1970, for operators.
#[must_use]
pub fn unix_ms(at: Instant) -> u64 {
    wall(at).duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

fn wall(at: Instant) -> SystemTime {
    SystemTime::now() - at.elapsed()
}

/// A span that is being described. It costs nothing unless its trace is exported.
#[derive(Debug)]
#[must_use = "a span is exported by `end`"]
pub struct Span(Option<Box<SpanData>>);

impl Span {
    /// The span that `context` names.
    pub fn new(name: impl Into<Cow<'static, str>>, kind: SpanKind, context: Context, parent: Option<Context>) -> Self {
        Self(context.is_exported().then(|| {
            Box::new(SpanData {
                span_context: context.to_otel(false),
                parent_span_id: parent.map_or(SpanId::INVALID, |parent| parent.span.into()),
                parent_span_is_remote: parent.is_some() && kind == SpanKind::Server,
                span_kind: kind,
                name: name.into(),
                start_time: UNIX_EPOCH,
                end_time: UNIX_EPOCH,
                attributes: Vec::new(),
                dropped_attributes_count: 0,
                events: SpanEvents::default(),
                links: SpanLinks::default(),
                status: Status::Unset,
                instrumentation_scope: InstrumentationScope::builder("millrace").build(),
            })
        }))
    }

    /// An internal span without children.
    pub fn leaf(name: &'static str, parent: Context) -> Self {
        Self::new(name, SpanKind::Internal, parent.child(), Some(parent))
    }

    /// Sets an attribute.
    pub fn set(&mut self, key: impl Into<opentelemetry::Key>, value: impl Into<Value>) {
        if let Some(data) = &mut self.0 {
            data.attributes.push(KeyValue::new(key, value));
        }
    }

    /// Sets an attribute to a count.
    pub fn count(&mut self, key: impl Into<opentelemetry::Key>, value: impl Into<u64>) {
        self.set(key, i64::try_from(value.into()).unwrap_or(i64::MAX));
    }

    /// Adds an event with one attribute.
    pub fn event(&mut self, name: &'static str, at: Instant, (key, value): (&'static str, &str)) {
        let Some(SpanData { events, .. }) = self.0.as_deref_mut() else { return };
        if events.events.len() < EVENTS_MAX {
            events.events.push(Event::new(name, wall(at), vec![KeyValue::new(key, value.to_owned())], 0));
        } else {
            events.dropped_count = events.dropped_count.saturating_add(1);
        }
    }

    /// Marks the span as failed. `kind` is one of a few fixed words.
    pub fn fail(&mut self, kind: &str) {
        if let Some(data) = &mut self.0 {
            data.status = Status::error(kind.to_owned());
            data.attributes.push(KeyValue::new("error.type", kind.to_owned()));
        }
    }

    /// Queues the span for export, or drops it if the queue is full. Never blocks; later calls do nothing.
    pub fn end(&mut self, start: Instant, end: Instant) {
        let Some((mut data, traces)) = self.0.take().zip(TRACES.get()) else { return };
        data.start_time = wall(start);
        data.end_time = data.start_time + end.saturating_duration_since(start);
        traces.processor.on_end(*data);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = "00-0123456789abcdef0123456789abcdef-00000000000000ff-01";

    #[test]
    fn a_context_survives_the_header_and_the_wire() {
        let context = Context::parse(EXAMPLE).unwrap();
        assert_eq!((context.header().as_str(), Context::from_bytes(&context.to_bytes())), (EXAMPLE, Some(context)));
        assert_eq!((context.to_bytes()[0], context.to_bytes()[23], context.to_bytes()[24]), (1, 0xff, 1));
        assert_eq!(Context::from_bytes(&[0; 25]), None);
        let child = Context::begin(Some(context));
        assert!(child.trace == context.trace && child.span != context.span);
    }

    #[test]
    fn a_malformed_header_is_ignored() {
        assert!(Context::parse(&format!("01{}-more", &EXAMPLE[2..])).is_some());
        let zero_trace = format!("00-{:032x}-00000000000000ff-01", 0);
        let (longer, upper) = (format!("{EXAMPLE}-more"), EXAMPLE.to_uppercase());
        let edits = [("00-", "ff-"), ("-01", "-+1"), ("ff-", "00-"), ("ff-", "f-"), ("ff-", "é-")];
        for header in
            edits.map(|(from, to)| EXAMPLE.replacen(from, to, 1)).into_iter().chain([zero_trace, longer, upper, String::new()])
        {
            assert_eq!(Context::parse(&header), None, "{header}");
        }
    }
}
