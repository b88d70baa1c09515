//! A stream on its way through the front. When its gateway is lost it goes on at another one, and the client sees no seam; when none
//! can go on with it, it ends with one typed error. A client that leaves drops it, at whatever point it is, and with it the request.

use std::convert::Infallible;
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::{self, Stream};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::failover::{Move, Waiter};
use super::kept::{Boundary, EVENT_BYTES_MAX, Kept, Stage, Taken};
use super::send::{GONE, SILENT};
use super::{Front, Gateway, MOVES_MAX, Wanted, end_to_end, is_stream};
use millrace_api::adapters::{Api, Head};
use millrace_api::error::ApiError;
use millrace_api::front::{ADAPTER_CHANGED, EVENTS_HEADER, HEADER, NOTED};

/// How long what a gateway has lost waits for one that takes it: longer than gateways wait for nodes.
pub const MOVE_WAIT_MAX: Duration = Duration::from_secs(15);
/// How long it waits while gateways say that they are full: as long as the SDKs do.
pub(crate) const FULL_WAIT_MAX: Duration = Duration::from_secs(600);
/// How long it waits while gateways say that its adapter is gone: one may not have heard from the node that declares it yet.
const ADAPTER_WAIT_MAX: Duration = Duration::from_secs(2);
/// Time for the body of a refusal.
const REFUSAL_WAIT_MAX: Duration = Duration::from_secs(2);
/// A stream asks the failover rules only after this much silence, so that a token takes none of their locks.
const QUIET: Duration = Duration::from_millis(200);
const DONE: &[u8] = b"data: [DONE]\n\n";

/// A stream and where it comes from now.
pub(super) struct Live {
    front: Front,
    wanted: Wanted,
    /// `None` if its gateway writes no notes.
    kept: Option<Kept>,
    gateway: Gateway,
    body: Incoming,
    boundary: Boundary,
    quiet: std::pin::Pin<Box<tokio::time::Sleep>>,
    /// Its gateway will bring nothing more, and why.
    lost: Option<String>,
    moves: u32,
    /// Named events that the client has, which the Responses API numbers.
    events: u64,
}

/// What a client gets next.
enum Step {
    More(Bytes),
    Last(Bytes),
}

impl Live {
    pub(super) fn new(front: Front, wanted: Wanted, kept: Option<Kept>, (gateway, body): (Gateway, Incoming)) -> Self {
        Self {
            front,
            wanted,
            kept,
            gateway,
            body,
            boundary: Boundary::default(),
            quiet: Box::pin(tokio::time::sleep(QUIET)),
            lost: None,
            moves: 0,
            events: 0,
        }
    }

    /// The events for the client, whole ones only.
    pub(super) fn events(self) -> impl Stream<Item = Result<Bytes, Infallible>> + Send {
        stream::unfold(Some(Box::new(self)), |live| async move {
            let mut live = live?;
            Some(match live.next().await {
                Step::More(bytes) => (Ok(bytes), Some(live)),
                Step::Last(bytes) => (Ok(bytes), None),
            })
        })
    }

    async fn next(&mut self) -> Step {
        loop {
            if let Some(why) = self.lost.take()
                && let Some(last) = Box::pin(self.move_on(&why)).await
            {
                if !last.is_empty() && last != DONE {
                    self.front.0.metrics.streams_failed.inc();
                    self.wanted.span.failed("gateway_lost");
                    self.wanted.span.log(|| tracing::warn!("the stream could not be resumed"));
                }
                return Step::Last(last);
            }
            match self.piece().await {
                Ok(Some(data)) => {
                    let whole = self.boundary.push(&data);
                    let out = self.take(whole);
                    if !out.is_empty() {
                        let line_starts = memchr::memchr_iter(b'\n', &out).map(|at| at + 1).chain([0]);
                        self.events += line_starts.filter(|at| out[*at..].starts_with(b"event: ")).count() as u64;
                        return Step::More(out);
                    }
                }
                Ok(None) => return Step::Last(self.boundary.rest()),
                Err(why) => self.lost = Some(why),
            }
        }
    }

    /// What the gateway brings next; an error when it is lost. Meanwhile the stream may move to a better gateway.
    async fn piece(&mut self) -> Result<Option<Bytes>, String> {
        let heard = Instant::now();
        self.quiet.as_mut().reset(heard + QUIET);
        let frame = tokio::select! {
            biased;
            frame = self.body.frame() => frame,
            () = &mut self.quiet => Box::pin(self.frame_after_silence(heard)).await?,
        };

        let frame = frame.transpose().map_err(|error| self.front.connection_failed(self.gateway.address, error))?;
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }

    async fn frame_after_silence(&mut self, heard: Instant) -> Result<Option<hyper::Result<hyper::body::Frame<Bytes>>>, String> {
        let mut waiter = Waiter::new(heard.into_std(), self.gateway.address);
        let frame = loop {
            let health = &self.front.0.health;
            let better = tokio::select! {
                biased;
                frame = self.body.frame() => break frame,
                next = health.next_move(waiter) => match next {
                    Move::Leave => return Err(GONE.into()),
                    Move::Try(address) => self.front.gateway_at(address),
                },
            };
            waiter.note_try(Instant::now().into_std());
            let resume = match &self.kept {
                Some(kept) if kept.stage() >= Stage::Closed => return Err(SILENT.into()),
                Some(kept) if kept.can_resume() => kept.given().map(|given| json!(given).to_string()),
                _ => continue,
            };

            // Whatever its own gateway sends first outdates the offer.
            self.wanted.headers.insert(EVENTS_HEADER, self.events.into());
            let offer = self.wanted.send(&self.front, better.clone(), resume.as_ref().map(String::as_bytes), true);
            let offered = offer.waiter;
            let answer = tokio::select! {
                biased;
                frame = self.body.frame() => break frame,
                answer = offer.into_answer() => answer,
                _ = health.settled(waiter, offered) => continue,
            };
            if self.wanted.is_taken(&answer)
                && let Some(response) = answer.ok().filter(is_noted_stream)
            {
                self.wanted.span.lost(&self.gateway.name, SILENT);
                waiter = Waiter::new(Instant::now().into_std(), better.address);
                self.resume_at(better, response);
            }
        };
        Ok(frame)
    }

    fn resume_at(&mut self, gateway: Gateway, response: Response<Incoming>) {
        // Half an event is the next gateway's to write.
        self.boundary = Boundary::default();
        self.gateway = gateway;
        self.body = end_to_end(response).1;
        self.front.0.metrics.streams_resumed.inc();
        self.wanted.span.log(|| tracing::info!(gateway = self.gateway.name, "stream resumed"));
    }

    fn take(&mut self, whole: Bytes) -> Bytes {
        let Some(kept) = &mut self.kept else { return whole };
        if whole.is_empty() {
            return whole;
        }
        match kept.take(&whole) {
            Taken::Pass(out) => out,
            Taken::PassAndForget(out) => {
                self.wanted.body = Bytes::new();
                out
            }
            Taken::Elsewhere(out) => {
                self.lost = Some("it can reach no nodes".into());
                out
            }
        }
    }

    fn error(&self, body: Value) -> Bytes {
        let head = Head { id: self.wanted.order.id, created: self.wanted.order.created_s, model: String::new() };
        let is_within_event = self.kept.as_ref().is_some_and(Kept::is_within_event);
        let mut text = String::from(if is_within_event { "\n\n" } else { "" });
        for event in self.wanted.api().failure_events(&head, &body, self.events) {
            text.extend([&event.0, "\n\n"]);
        }
        text.into()
    }

    /// Finds a gateway that goes on where this one stopped; the last event when there is none, or nothing is left to say.
    async fn move_on(&mut self, why: &str) -> Option<Bytes> {
        self.moves += 1;
        self.wanted.span.lost(&self.gateway.name, why);
        let api = self.wanted.api();
        let kept = match &self.kept {
            Some(kept) if kept.can_resume() && self.moves <= MOVES_MAX => kept,
            Some(kept) if kept.stage() >= Stage::Closed && !kept.is_within_event() => kept,
            _ => return Some(self.error(lost(api, &self.gateway.name, why))),
        };
        let resume = match kept.stage() {
            Stage::Over => return Some(Bytes::new()),
            Stage::Closed => return Some(Bytes::from_static(DONE)),
            Stage::Nothing | Stage::Begun => kept.given().map(|given| json!(given).to_string()),
        };
        self.wanted.headers.insert(EVENTS_HEADER, self.events.into());
        let (since, mut changed_since) = (Instant::now(), None);
        loop {
            let opened = self.front.open(&self.wanted, resume.as_ref().map(String::as_bytes), Some(self.gateway.address)).await;
            match opened {
                Ok((gateway, response)) if is_noted_stream(&response) => {
                    self.resume_at(gateway, response);
                    return None;
                }
                Ok((_, response)) => {
                    let error = error_of(response).await.unwrap_or_else(|| lost(api, "the gateway", "the next one refuses"));
                    return Some(self.error(error));
                }
                Err(refusal) => {
                    let may_wait = refusal.pause(since).await;
                    let changed = adapter_changed(refusal.busy).await;
                    changed_since = changed.as_ref().map(|_| changed_since.unwrap_or_else(Instant::now));
                    if !may_wait || changed_since.is_some_and(|since| since.elapsed() >= ADAPTER_WAIT_MAX) {
                        return Some(self.error(changed.unwrap_or_else(|| lost(api, &self.gateway.name, why))));
                    }
                }
            }
        }
    }
}

fn is_noted_stream(response: &Response<Incoming>) -> bool {
    is_stream(response) && response.headers().get(&HEADER) == Some(&NOTED)
}

/// The error that ends a stream whose gateway is lost, in the format of `api`.
fn lost(api: Api, gateway: &str, why: &str) -> Value {
    let message =
        format!("{gateway}, which served this response, was lost ({why}), and no gateway could resume it; retry the request");
    api.error_body(&ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "gateway_lost", message))
}

/// The error with which a gateway refuses a request.
async fn error_of(response: Response<Incoming>) -> Option<Value> {
    let body = timeout(REFUSAL_WAIT_MAX, Limited::new(response.into_body(), EVENT_BYTES_MAX).collect()).await.ok()?.ok()?;
    serde_json::from_slice::<Value>(&body.to_bytes()).ok().filter(|error| error["error"].is_object())
}

/// The error of a gateway that no longer has the stream's adapter.
async fn adapter_changed(busy: Option<Response<Incoming>>) -> Option<Value> {
    error_of(busy?).await.filter(|error| error["error"]["code"] == ADAPTER_CHANGED)
}
