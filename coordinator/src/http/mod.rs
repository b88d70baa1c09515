//! The OpenAI gateway: HTTP in, checked requests to the dispatcher, answers out.
//!
//! `listen` takes connections and `body` reads bodies, for a front too. `auth` says who asks, `limits` how much they may have at a time,
//! `request` what may be asked, `answer` turns tokens to text, `stop` finds stop strings, `respond` writes JSON and events, `front` is what
//! a front adds to a request and reads beside its answer, `begin` starts or resumes the choices of a request, `error` shapes errors, `clock`
//! times, `metrics` counts. Where a request goes is the dispatcher's business.

mod answer;
mod begin;
mod clock;
mod limits;
mod metrics;
mod models;
mod respond;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use data_encoding::HEXLOWER;
use millrace_api::key_file::KeyFile;
use millrace_api::probes::{HealthServer, Probe, STALE_HEADER, metrics_response, ready_response};
use millrace_api::server::Server;
pub use millrace_api::{auth, front, request, stop};
use millrace_api::{body, error, listen};
use millrace_control::models::Served;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tracing::debug;

use self::auth::{Caller, authenticate_with};
use self::begin::{Begin, Context};
use self::clock::Clock;
use self::error::ApiError;
use self::front::{FINGERPRINT_HEADER, Order};
use self::limits::Limiter;
use self::metrics::Metrics;
use self::request::{ChatBody, CompletionBody, Rules, Wanted};
use self::respond::Count;
use crate::App;
use crate::dispatch::REQUEST_BUDGET;
use crate::models::Checkpoints;

/// A client's own objective for the time to the first token, milliseconds: 429 when it is predicted to be missed.
pub const TTFT_HEADER: &str = "x-millrace-ttft-ms";
/// The answer's id, which an error has nowhere else; OpenAI's clients show it.
const ID_HEADER: &str = "x-request-id";
/// Bytes of a body that does not wait for larger ones to be parsed.
const SMALL_BODY_BYTES_MAX: usize = 64 << 10;

/// What handlers share.
#[derive(Clone)]
struct Gateway {
    app: Arc<App>,
    checkpoints: Checkpoints,
    metrics: Arc<Metrics>,
    limiter: Arc<Limiter>,
    parsing: Parsing,
    keys: Option<KeyFile>,
}

/// The API's port and how clients get in.
pub(crate) struct Port {
    pub(crate) listener: TcpListener,
    pub(crate) server: Server,
    pub(crate) keys: Option<KeyFile>,
}

/// Turns to parse a body, one for each processor: a body takes many times its length in memory, and the log is to have its share.
/// Small bodies have turns of their own: to tokenize megabytes takes seconds, also when they are refused after it.
#[derive(Clone)]
struct Parsing {
    small: Arc<Semaphore>,
    large: Arc<Semaphore>,
}

impl Parsing {
    fn new(processors: usize) -> Self {
        let turns = || Arc::new(Semaphore::new(processors));
        Self { small: turns(), large: turns() }
    }

    fn turns(&self, body_bytes: usize) -> &Arc<Semaphore> {
        if body_bytes <= SMALL_BODY_BYTES_MAX { &self.small } else { &self.large }
    }
}

/// Serves until `app.shutdown` begins, then ends the open connections.
pub(crate) fn serve(
    app: Arc<App>,
    checkpoints: Checkpoints,
    port: Port,
    health: &HealthServer,
) -> impl Future<Output = ()> + use<> {
    let (shutdown, metrics) = (app.shutdown.clone(), Metrics::new(&app));
    let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let gateway =
        Gateway { app, checkpoints, metrics, limiter: Arc::default(), parsing: Parsing::new(processors), keys: port.keys };
    health.attach(Arc::new(gateway.clone()));
    listen::serve_as(port.server, port.listener, router(gateway), async move { drop(shutdown.wait().await) })
}

fn router(gateway: Gateway) -> Router {
    Router::new()
        .route("/v1/completions", post(completions))
        .route("/v1/chat/completions", post(chat))
        .route("/v1/models", get(models::list))
        .route("/v1/models/{*id}", get(models::get))
        .route("/livez", get(|| async { "ok" }))
        .route("/health", get(ready))
        .route("/readyz", get(ready))
        .route("/metrics", get(metrics_text))
        .method_not_allowed_fallback(|| async {
            ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", "this path takes another method")
        })
        .fallback(|request: Request| async move {
            let message = format!("Unknown request URL: {} {}", request.method(), request.uri().path());
            ApiError::new(StatusCode::NOT_FOUND, "unknown_url", message)
        })
        .with_state(gateway)
}

async fn completions(State(gateway): State<Gateway>, headers: HeaderMap, body: Body) -> Response {
    let answered = gateway.answer(&headers, body, CompletionBody::model, |rules, body: CompletionBody| body.check(rules)).await;
    gateway.count(answered)
}

async fn chat(State(gateway): State<Gateway>, headers: HeaderMap, body: Body) -> Response {
    let answered = gateway.answer(&headers, body, ChatBody::model, |rules, body: ChatBody| body.check(rules)).await;
    gateway.count(answered)
}

impl Gateway {
    fn caller(&self, headers: &HeaderMap) -> Result<Caller, ApiError> {
        authenticate_with(self.app.cluster.read().policy(), self.keys.as_ref(), headers)
    }

    /// Counts a request that never ran.
    fn count(&self, answered: Result<Response, ApiError>) -> Response {
        answered.unwrap_or_else(|error| {
            self.metrics.refused(error.code);
            // Not louder: clients try again and again.
            debug!(status = error.status.as_u16(), code = error.code, reason = error.message, "request refused");
            error.into_response()
        })
    }

    async fn answer<T: DeserializeOwned + Send + 'static>(
        &self,
        headers: &HeaderMap,
        body: Body,
        model: fn(&T) -> Option<&str>,
        check: impl FnOnce(&Rules, T) -> Result<Wanted, ApiError> + Send + 'static,
    ) -> Result<Response, ApiError> {
        let mut clock = Clock::start();
        let (caller, order) = (self.caller(headers)?, Order::of(headers)?);
        let mut bytes = body::read(headers, body, order.map_or(0, |order| order.resume_bytes)).await?;
        clock.read();
        let (gateway, required) = (self.clone(), models::required_fingerprint(headers)?);
        // Parsing and tokenizing megabytes takes tens of milliseconds: not on a thread that carries everybody's tokens.
        let answer_max = caller.limits.answer_tokens_max;
        let turns = self.parsing.turns(bytes.len());
        let parse = move || {
            let resume = begin::resume(order, &mut bytes)?;
            let (body, dispatcher) = (from_json(&bytes)?, &gateway.app.dispatcher);
            // `check` reports a missing name.
            let served = model(&body).map_or(Ok(gateway.models().first()), |name| gateway.served(name))?;
            if required.is_some() {
                // Another model's vocabulary and context length must not fail a stream that the next gateway can resume.
                dispatcher.bind(served, required)?;
            }
            let checkpoint = &gateway.checkpoints[served.name()];
            // The request may use an alias.
            let asked = model(&body).unwrap_or(served.name()).to_owned();
            let rules = Rules { checkpoint, model: &asked, answer_max, tokens_max: dispatcher.tokens_max() };
            Begin::new(checkpoint, check(&rules, body)?, order, resume).map(|begin| (served.clone(), begin))
        };
        let (served, begin) = in_turn(turns, parse).await??;
        clock.parsed();
        let submitted = self.submit(&caller, &served, begin, headers, clock).await;
        submitted.inspect_err(|error| self.metrics.of_tenant(&caller.tenant, served.name()).refused(error.code))
    }

    async fn submit(
        &self,
        caller: &Caller,
        served: &Arc<Served>,
        begin: Begin,
        headers: &HeaderMap,
        clock: Clock,
    ) -> Result<Response, ApiError> {
        let (ttft_max, trace) = (ttft_max(headers)?, trace(headers));
        let dispatcher = self.app.dispatcher.bind(served, models::required_fingerprint(headers)?)?;
        let fingerprint = HEXLOWER.encode(&dispatcher.gateway().fingerprint().0);
        // What is resumed counts like anything else: a front's word is anybody's.
        let (requests, tokens) = begin.size(caller.limits.prompt_tokens_per_minute);
        let permit = self.limiter.admit(caller, requests, tokens)?;
        let tokens_left = permit.tokens;
        let count = Count { meter: self.metrics.of_tenant(&caller.tenant, served.name()), permit, clock };
        let context = Context { tenant: &caller.tenant, ttft_max, trace, count };
        let (envelope, choices) = begin.start(&dispatcher, context)?;
        let id = envelope.id.clone();
        let answered = match envelope.shape.stream {
            true => respond::streamed(envelope, choices).await,
            false => respond::whole(envelope, choices).await,
        };
        // What has run is counted, also where it failed.
        let mut response = ([(ID_HEADER, id), (FINGERPRINT_HEADER, fingerprint)], answered).into_response();
        if let Some(left) = tokens_left {
            left.write(response.headers_mut());
        }
        Ok(response)
    }
}

/// Does long work on a thread of its own when a turn is free. The work itself has the turn: it goes on when its client has left.
async fn in_turn<T: Send + 'static>(turns: &Arc<Semaphore>, work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    let turn = turns.clone().acquire_owned().await;
    let work = move || {
        let _turn = turn;
        work()
    };
    let crashed = |_| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "internal_error", "the request could not be read");
    tokio::task::spawn_blocking(work).await.map_err(crashed)
}

/// Reads JSON of the API's shape. No field has to be there, so one that is to blame does not fit by itself either.
fn from_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    // RFC 8259, section 8.1: JSON is UTF-8, and a parser may ignore a byte order mark.
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    serde_json::from_slice(bytes).map_err(|error| {
        let what = if error.is_data() { "the body does not fit the API" } else { "the body is not valid JSON" };
        let utf8 = str::from_utf8(bytes).is_ok() && !matches!(bytes, [0, ..] | [_, 0, ..]);
        let what = if utf8 { what } else { "the body is not valid JSON (its encoding must be UTF-8)" };
        let fields: serde_json::Map<String, Value> = serde_json::from_slice(bytes).unwrap_or_default();
        let misfit = fields.into_iter().find(|(name, value)| serde_json::from_value::<T>(json!({name: value})).is_err());
        let param = misfit.map(|(name, _)| name);
        ApiError { code: "invalid_json", param, ..ApiError::invalid(None, format!("{what}: {error}")) }
    })
}

/// What [`TTFT_HEADER`] says.
fn ttft_max(headers: &HeaderMap) -> Result<Option<Duration>, ApiError> {
    let Some(value) = headers.get(TTFT_HEADER) else { return Ok(None) };
    let ms = value.to_str().ok().and_then(|text| text.trim().parse().ok()).map(Duration::from_millis);
    let wrong =
        || ApiError::invalid(TTFT_HEADER, format!("{TTFT_HEADER} must be milliseconds, from 1 to {}", REQUEST_BUDGET.as_millis()));
    ms.filter(|ms| (Duration::from_millis(1)..=REQUEST_BUDGET).contains(ms)).map(Some).ok_or_else(wrong)
}

/// W3C `traceparent`: version, trace id, span id, flags; zeros when there is none or it is malformed.
fn trace(headers: &HeaderMap) -> [u8; 25] {
    let parse = || {
        let text = headers.get("traceparent")?.to_str().ok()?;
        let parts: Vec<&str> = text.split('-').collect();
        let [version, trace, span, flags] = parts[..] else { return None };
        let digits = format!("{trace}{span}{flags}");
        if version.len() != 2 || trace.len() != 32 || digits.len() != 50 || !digits.is_ascii() {
            return None;
        }
        let mut bytes = [0; 25];
        for (i, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&digits[2 * i..2 * i + 2], 16).ok()?;
        }
        Some(bytes)
    };
    parse().unwrap_or_default()
}

async fn ready(State(gateway): State<Gateway>) -> Response {
    let stale = gateway.app.raft.status().leader.is_none().then_some([(STALE_HEADER, "true")]);
    (stale, ready_response(gateway.ready())).into_response()
}

async fn metrics_text(State(gateway): State<Gateway>) -> Response {
    metrics_response(gateway.metrics())
}

impl Probe for Gateway {
    fn ready(&self) -> Result<(), String> {
        self.app.dispatcher.ready()
    }

    fn metrics(&self) -> Result<String, String> {
        self.metrics.text()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_is_ignored_and_other_encodings_are_named() {
        let clean = from_json::<Value>(include_bytes!("../../../tests/data/files/body.clean.json")).unwrap();
        assert_eq!(from_json::<Value>(include_bytes!("../../../tests/data/files/body.bom.json")).unwrap(), clean);
        for body in [&b"\xff\xfe{\0}\0"[..], b"{\0}\0", b"{\"prompt\":\"\xe9\"}"] {
            assert!(from_json::<CompletionBody>(body).unwrap_err().message.contains("UTF-8"));
        }
    }

    #[test]
    fn a_field_of_the_wrong_type_is_named() {
        let param = |body: &str| from_json::<CompletionBody>(body.as_bytes()).unwrap_err().param;
        assert_eq!(param(r#"{"model": "m", "max_tokens": "100"}"#).as_deref(), Some("max_tokens"));
        assert_eq!(param(r#"{"model": "m", "echo": 1}"#).as_deref(), Some("echo"));
        assert_eq!(param("[1, 2]"), None);
        let stop = from_json::<CompletionBody>(br#"{"stop": 5}"#).unwrap_err();
        assert!(stop.message.contains("stop must be a string or a list of strings"), "{}", stop.message);
    }

    #[test]
    fn a_small_body_does_not_wait_for_large_ones() {
        let parsing = Parsing::new(1);
        let _large = parsing.turns(body::BODY_BYTES_MAX).try_acquire().unwrap();
        assert!(parsing.turns(SMALL_BODY_BYTES_MAX + 1).try_acquire().is_err());
        assert!(parsing.turns(SMALL_BODY_BYTES_MAX).try_acquire().is_ok());
    }

    #[tokio::test]
    async fn work_keeps_its_turn_when_nobody_waits_for_it_any_more() {
        let turns = Arc::new(Semaphore::new(1));
        let (begin, begun) = tokio::sync::oneshot::channel();
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let work = move || {
            begin.send(()).unwrap();
            ended.recv().is_err()
        };
        tokio::select! {
            _ = in_turn(&turns, work) => panic!("it cannot have ended"),
            begun = begun => begun.unwrap(),
        }
        assert_eq!(turns.available_permits(), 0);
        drop(end);
        drop(turns.acquire().await.unwrap());
    }
}
