//! Background responses. The job streams its request as a failover proxy does, and writes the events and their tokens into its log.
//! So any gateway can show the stream from any event on, and go on with the answer.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use millrace_api::adapters::Event;
use millrace_api::adapters::stored::ResponseId;
use millrace_api::batch::Retry;
use millrace_api::front::{self, ADAPTER_HEADER, FINGERPRINT_HEADER, Given, JOINT, Note, Order, Resume};
use millrace_api::session;
use millrace_control::jobs::Ending;
use millrace_types::ids::TokenId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::log::{self, LOG, Log};
use super::runner::{Running, Task};
use super::{Halt, Job, WINDOW_S, persist};
use crate::http::Gateway;
use crate::http::error::ApiError;
use crate::http::internal::whole;
use crate::http::parsing::Work;
use crate::http::stored::items::{Charge, ItemId, ItemKind, Meta, Shelf, unreadable};
use crate::http::stored::objects;
use crate::http::stored::routes::{Answer, Asked, json};
use crate::tenant::Client;

/// The request's body, and the response object as it is now. One that has ended well is an ordinary stored response instead.
const REQUEST: &str = "request";
const RESPONSE: &str = "response";
/// The job stays for an hour beyond the time that it may take.
const TTL_S: u64 = WINDOW_S + 3600;
/// Between writes of events that a client may follow, and of others.
const STREAM_FLUSH_INTERVAL: Duration = Duration::from_millis(250);
const FLUSH_INTERVAL: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A stream looks so often whether its job still exists.
const POLLS_PER_CHECK: u32 = 50;
/// A cancellation waits so long for the job's gateway, or for its successor.
const CANCEL_WAIT_MAX: Duration = Duration::from_secs(30);
const LAST_EVENTS: [&str; 3] = ["response.completed", "response.incomplete", "response.failed"];

type BackgroundMeta = Meta<Job<Spec, ()>>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Spec {
    is_streamed: bool,
    seed: u64,
    /// The client's headers that name its session.
    headers: Vec<(String, String)>,
}

/// A row of the log.
#[derive(Clone, Serialize, Deserialize)]
enum Step {
    /// With its number, as the client gets it.
    Event(String),
    Token {
        token: TokenId,
        cached_tokens: u32,
    },
    /// The headers that name the weights which have begun the answer.
    Weights(Vec<(String, String)>),
}

/// The answer so far.
#[derive(Default)]
struct Transcript {
    given: Given,
    weights: Vec<(String, String)>,
    events: u64,
    /// The output items that are whole.
    items: Vec<Value>,
    /// The response object of the last event.
    last: Option<Value>,
    /// The steps that the ledger has, and those that it has not been given yet.
    logged: u32,
    new_steps: Vec<Step>,
}

pub(super) const fn leftovers(spec: &Spec) -> &'static [&'static str] {
    if spec.is_streamed { &[REQUEST] } else { &[REQUEST, LOG] }
}

const fn item_id(id: ResponseId) -> ItemId {
    ItemId { kind: ItemKind::Background, number: id.0 }
}

impl Gateway {
    /// Starts the job of a request that has passed its checks. `response` is its response object before any output.
    pub(in crate::http) async fn start_background(
        &self,
        caller: &Client,
        headers: &HeaderMap,
        body: Bytes,
        mut response: Value,
    ) -> Answer {
        let shelf = self.shelf(caller)?;
        let id = ItemKind::Background.parse(response["id"].as_str().unwrap_or_default())?;
        self.jobs.admit(shelf.space.tenant)?;

        let (gateway, work) = (self.clone(), Work::Files(body.len()));
        let as_stream = move || {
            let mut body = gateway.parse(&body)?;
            let is_streamed = body.insert("stream".into(), true.into()) == Some(true.into());
            Ok::<_, ApiError>((is_streamed, Value::Object(body).to_string()))
        };
        let (is_streamed, body) = self.parsing.of(&caller.tenant).run(work, as_stream).await??;

        response["status"] = "queued".into();
        tokio::try_join!(
            shelf.put(id, REQUEST, body.into(), Charge::Checked),
            shelf.put_json(id, RESPONSE, &response, Charge::Checked)
        )?;
        let seed = Order::of(headers)?.map_or_else(millrace_api::seeds::next, |order| order.seed);
        let spec = Spec { is_streamed, seed, headers: pairs(headers, &session::HEADERS) };
        let meta: BackgroundMeta = Meta::new(Some(TTL_S), "", Job { creator: caller.identity(), spec, end: None });
        Task::create(self, &shelf, id, &meta).await?;
        if is_streamed { Ok(follow(shelf, id, 0)) } else { json(&response) }
    }
}

fn pairs(headers: &HeaderMap, names: &[&str]) -> Vec<(String, String)> {
    names.iter().filter_map(|name| Some(((*name).to_owned(), headers.get(*name)?.to_str().ok()?.to_owned()))).collect()
}

/// The response object of a job that is open, or has not ended well.
pub(in crate::http::stored) async fn response(shelf: &Shelf, id: ResponseId) -> Result<Option<Value>, ApiError> {
    let Some(meta): Option<BackgroundMeta> = shelf.meta(item_id(id)).await? else { return Ok(None) };
    let mut response: Option<Value> = shelf.get_json(item_id(id), RESPONSE).await?;
    if let Some((response, Err(cause))) = response.as_mut().zip(meta.item.end.map(|end| end.outcome)) {
        (response["status"], response["error"]) = ("failed".into(), json!({"code": "server_error", "message": cause}));
    }
    Ok(response)
}

/// The events from the number `first` on.
pub(in crate::http::stored) async fn events(shelf: Shelf, id: ResponseId, first: u64) -> Answer {
    let meta: Option<BackgroundMeta> = shelf.meta(item_id(id)).await?;
    if !meta.is_some_and(|meta| meta.item.spec.is_streamed) {
        let message = "stream needs a response that was created with `background: true` and `stream: true` in the last 25 hours";
        return Err(ApiError { code: "unsupported_parameter", ..ApiError::invalid("stream", message) });
    }
    Ok(follow(shelf, item_id(id), first))
}

/// Returns whether there was a job. One that is open stops.
pub(in crate::http::stored) async fn delete(gateway: &Gateway, shelf: &Shelf, id: ResponseId) -> Result<bool, ApiError> {
    let Some(meta): Option<BackgroundMeta> = shelf.meta(item_id(id)).await? else { return Ok(false) };
    if meta.item.end.is_none() {
        stop(gateway, shelf, item_id(id)).await?;
    }
    shelf.delete(item_id(id), &meta).await.map(|()| true)
}

/// Cancels a job, and waits for its end. It may end well first.
async fn stop(gateway: &Gateway, shelf: &Shelf, id: ItemId) -> Result<(), ApiError> {
    let began = Instant::now();
    let is_open = async || Ok::<_, ApiError>(shelf.find::<Job<Spec, ()>>(id).await?.item.end.is_none());
    if is_open().await? {
        gateway.jobs.cancel(shelf, id).await?;
    }
    while is_open().await? {
        if began.elapsed() > CANCEL_WAIT_MAX {
            return Err(ApiError {
                message: "the response will be cancelled, but has not stopped yet".into(),
                ..objects::unavailable()
            });
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

pub(in crate::http::stored) async fn cancel(asked: Asked, _: Body) -> Answer {
    let id = asked.id(ItemKind::Background)?;
    stop(&asked.gateway, &asked.shelf, id).await?;
    asked.gateway.stored_response(&asked.caller, ResponseId(id.number)).await
}

/// Streams a job's events as its log gets them.
fn follow(shelf: Shelf, id: ItemId, first: u64) -> Response {
    let texts = stream::unfold(Some((shelf, 0, 0)), move |state| async move {
        let (shelf, position, mut events) = state?;
        let mut polls = 0;
        let entry = loop {
            if let Some(entry) = persist(|| log::entry::<Step>(&shelf, id, position)).await.ok()? {
                break entry;
            }
            polls += 1;
            if polls % POLLS_PER_CHECK == 0 {
                let meta: BackgroundMeta = persist(|| shelf.meta(id)).await.ok()??;
                meta.item.end.is_none_or(|end| end.outcome.is_ok()).then_some(())?;
            }
            sleep(POLL_INTERVAL).await;
        };

        let mut text = String::new();
        for (_, step) in entry.rows {
            if let Step::Event(event) = step {
                text.extend([event.as_str(), "\n\n"].into_iter().filter(|_| events >= first));
                events += 1;
            }
        }
        Some((text, entry.ending.is_none().then_some((shelf, position + 1, events))))
    });

    let body = Body::from_stream(texts.filter(|text| std::future::ready(!text.is_empty())).map(Ok::<_, Infallible>));
    let headers = [(header::CONTENT_TYPE, "text/event-stream; charset=utf-8"), (header::CACHE_CONTROL, "no-cache")];
    (headers, [("x-accel-buffering", "no")], body).into_response()
}

impl Transcript {
    fn apply(&mut self, step: &Step) {
        match step {
            Step::Token { token, cached_tokens } => {
                self.given.tokens.push(*token);
                self.given.cached_tokens = *cached_tokens;
            }
            Step::Weights(headers) => self.weights.clone_from(headers),
            Step::Event(text) => {
                self.events += 1;
                let name = text.lines().next().and_then(|line| line.strip_prefix("event: ")).unwrap_or_default();
                if name == "response.output_item.done" {
                    self.items.push(Event(text.clone()).json()["item"].take());
                } else if LAST_EVENTS.contains(&name) {
                    self.last = Some(Event(text.clone()).json()["response"].take());
                }
            }
        }
    }

    fn push(&mut self, step: Step) {
        self.apply(&step);
        self.new_steps.push(step);
    }

    /// Each try of the request numbers its events anew, so the job does.
    fn push_event(&mut self, mut data: Value) {
        data["sequence_number"] = self.events.into();
        self.push(Step::Event(Event::typed(&data).0));
    }

    /// The events of one token, after their note. Returns false if another try must go on with the answer.
    fn push_group(&mut self, group: &str) -> bool {
        let (note, events) = group.split_once('\n').filter(|_| group.starts_with(':')).unwrap_or(("", group));
        match Note::parse(note) {
            Some(Note::Elsewhere) => return false,
            Some(Note::Token { token, cached_tokens, .. }) => self.push(Step::Token { token, cached_tokens }),
            _ => {}
        }
        for data in events.split(JOINT).map(|text| Event(text.to_owned()).json()) {
            if data.is_object() && data["type"] != "response.created" {
                self.push_event(data);
            }
        }
        true
    }

    fn ended_as(&self, queued: &Value, status: &str) -> Value {
        let mut response = queued.clone();
        (response["status"], response["output"]) = (status.into(), self.items.clone().into());
        response
    }

    fn fail(&mut self, queued: &Value, code: &str, message: &str) {
        let mut response = self.ended_as(queued, "failed");
        response["error"] = json!({"code": code, "message": message});
        self.push_event(json!({"type": "response.failed", "response": response}));
    }

    fn hand_over(&mut self, log: &mut Log<'_, Step>) {
        for step in self.new_steps.drain(..) {
            log.ledger.add(self.logged, step);
            self.logged += 1;
        }
    }
}

pub(super) fn run<'a>(task: &'a Task, meta: &'a BackgroundMeta) -> Running<'a, ()> {
    let work = async move {
        let Task { shelf, id, .. } = task;
        let mut transcript = Transcript::default();
        let mut log = Log::open(task, |entry| {
            entry.rows.iter().for_each(|(_, step)| transcript.apply(step));
            transcript.logged += entry.rows.len() as u32;
        })
        .await?;
        let queued: Value = persist(|| shelf.get_json(*id, RESPONSE)).await?.unwrap_or_default();
        if log.ledger.ending().is_none() {
            transcript = fill_log(task, meta, &mut log, transcript, &queued).await?;
        }

        // A response that has ended well was stored before its last event.
        let last = transcript.last.take().unwrap_or_else(|| transcript.ended_as(&queued, "cancelled"));
        if matches!(last["status"].as_str(), Some("completed" | "incomplete")) && last["store"] == true {
            shelf.discard(*id, &[RESPONSE]).await;
        } else {
            persist(|| shelf.put_json(*id, RESPONSE, &last, Charge::Free)).await?;
        }
        Ok((log.ledger.ending().expect("a full log has its ending"), ()))
    };
    work.boxed()
}

/// Runs the request to its end, and ends the log.
async fn fill_log(
    task: &Task,
    meta: &BackgroundMeta,
    log: &mut Log<'_, Step>,
    mut transcript: Transcript,
    queued: &Value,
) -> Result<Transcript, Halt> {
    let Task { shelf, id, .. } = task;
    let body = persist(|| shelf.get(*id, REQUEST)).await?.filter(|_| queued.is_object());
    let body = body.ok_or_else(|| Halt::Broken(unreadable(*id, "has lost its request").message))?;
    if transcript.events == 0 {
        ["response.created", "response.queued"]
            .iter()
            .for_each(|kind| transcript.push_event(json!({"type": kind, "response": queued})));
    }

    let (acting, shared) = (task.acting(meta), Mutex::new(transcript));
    let flushes = async {
        let mut is_shown_running = false;
        loop {
            let has_begun = {
                let mut transcript = shared.lock();
                transcript.hand_over(log);
                !transcript.given.tokens.is_empty()
            };
            log.flush().await?;
            if has_begun && !is_shown_running {
                let running = Transcript::default().ended_as(queued, "in_progress");
                is_shown_running = shelf.put_json(*id, RESPONSE, &running, Charge::Free).await.is_ok();
            }
            sleep(if meta.item.spec.is_streamed { STREAM_FLUSH_INTERVAL } else { FLUSH_INTERVAL }).await;
        }
    };
    let order =
        Order { id: id.number, created_s: queued["created_at"].as_u64().unwrap_or(0), seed: meta.item.spec.seed, resume_bytes: 0 };
    let ending = tokio::select! {
        biased;
        ending = task.interruption(&acting, meta.created_s) => ending,
        ending = answer(&acting, (order, &meta.item.spec.headers, &body), queued, &shared) => Ok(ending),
        halt = flushes => halt,
    };

    let mut transcript = shared.into_inner();
    let ending = match ending {
        Ok(_) if transcript.last.is_some() => Ending::Finished,
        Ok(ending) => ending,
        Err(Halt::Stopped) => {
            transcript.hand_over(log);
            return log.flush_all(|_| {}).await.and(Err(Halt::Stopped));
        }
        Err(halt) => return Err(halt),
    };
    match ending {
        Ending::Expired => transcript.fail(queued, "server_error", "the response has not ended within 24 hours"),
        Ending::Revoked => transcript.fail(queued, "invalid_prompt", "the response's API key was revoked"),
        Ending::Finished | Ending::Cancelled => {}
    }
    transcript.hand_over(log);
    log.end(ending, |_| {}).await.map(|()| transcript)
}

/// Sends the request, with the tokens so far, until the transcript has its last event.
async fn answer(
    acting: &Gateway,
    request: (Order, &[(String, String)], &Bytes),
    queued: &Value,
    shared: &Mutex<Transcript>,
) -> Ending {
    let mut retry = Retry::new(Duration::MAX);
    while shared.lock().last.is_none() {
        let (sent, (headers, body)) = (Instant::now(), next_try(request, &shared.lock()));
        let response = acting.post("responses", headers, body).await;
        if response.status() == StatusCode::OK {
            read_stream(response, shared).await;
            if shared.lock().last.is_none() {
                sleep(FLUSH_INTERVAL).await;
            }
            continue;
        }

        let reply = whole(response).await;
        match retry.wait_after(sent, reply.as_ref().map_err(String::as_str)) {
            Ok(Some(wait)) => sleep(wait).await,
            Ok(None) => {
                let (status, message) = reply.map_or_else(|cause| (500, cause), |reply| (reply.status, reply.error().1));
                shared.lock().fail(queued, if status < 500 { "invalid_prompt" } else { "server_error" }, &message);
            }
            Err(_) => return Ending::Revoked,
        }
    }
    Ending::Finished
}

fn next_try((order, session, body): (Order, &[(String, String)], &Bytes), transcript: &Transcript) -> (HeaderMap, Bytes) {
    let is_resumed = !transcript.given.tokens.is_empty();
    let resume = if is_resumed { json!(Resume { choices: vec![transcript.given.clone()] }).to_string() } else { String::new() };
    let pairs = session.iter().chain(transcript.weights.iter().filter(|_| is_resumed));
    let header = |(name, value): &(String, String)| HeaderName::try_from(name).ok().zip(HeaderValue::try_from(value).ok());

    let mut headers = HeaderMap::from_iter(pairs.filter_map(header));
    headers.insert(front::HEADER, Order { resume_bytes: resume.len(), ..order }.value());
    (headers, [resume.as_bytes(), body].concat().into())
}

/// Within the process, each piece of a stream has whole groups of events.
async fn read_stream(response: Response, shared: &Mutex<Transcript>) {
    shared.lock().push(Step::Weights(pairs(response.headers(), &[FINGERPRINT_HEADER, ADAPTER_HEADER])));
    let mut pieces = response.into_body().into_data_stream();
    while let Some(Ok(piece)) = pieces.next().await {
        let mut transcript = shared.lock();
        if !String::from_utf8_lossy(&piece).split("\n\n").all(|group| transcript.push_group(group)) {
            return;
        }
    }
}
