//! Sends a response: one JSON body, or server-sent events. The API's adapter decides what they contain. For a failover proxy, the
//! events of each token follow a note (`front`), which clients never see.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::Json;
use axum::body::Body;
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream::{self, Peekable, Stream, StreamExt};
use millrace_api::adapters::{Answer, Api, Event, Head, Writer};
use millrace_api::generation::RESPONSE_SCORES_MAX;
use millrace_api::transcript::{Counts, End, Token};
use millrace_control::types::{RequestStats, SessionHold};
use millrace_core::route::policy::Fallback;
use millrace_memory::Hold;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::answer::{Choice, Piece};
use super::clock::Clock;
use super::error::ApiError;
use super::front::{HEADER, JOINT, NO_EVENT, NOTED, Note, OVER};
use super::limits::Permit;
use super::metrics::TenantMeter;
use super::parsing::{Turns, Work};
use super::pause::Pause;
use super::stored::Keeper;
use crate::dispatch::FailureKind;
use crate::journal::Call;

/// A stream says something at least so often, from the request on: balancers end a connection that is silent, many after a minute.
pub const SILENCE_MAX: Duration = Duration::from_secs(15);
/// What it says for want of an event: a comment, which clients skip.
const PING: &str = ": ping\n\n";
/// Tokens and log probabilities that are written on a thread that carries everybody's tokens.
const INLINE_ITEMS_MAX: usize = 4096;
/// Memory of a token, and of a log probability, that waits for the end of its response.
const KEPT_BYTES: [usize; 2] = [size_of::<Token>() + 128, 16];
/// Memory of a token while its response is written.
const WRITTEN_TOKEN_BYTES: u64 = 256;

/// A response that is being written.
pub struct Reply {
    pub api: Api,
    pub head: Head,
    pub writer: Box<dyn Writer>,
    pub count: Count,
    /// Of the choices that have ended.
    pub total: Counts,
    /// Samples of each prompt.
    pub n: usize,
    pub stream: bool,
    pub timings: bool,
    /// A failover proxy carries it and reads notes.
    pub noted: bool,
    /// The client has its beginning.
    pub resumed: bool,
    pub(super) hold: SessionHold,
    /// Stores it before its end is sent.
    pub(super) keeper: Option<Keeper>,
    /// Its record, if the response tells of the cache miss.
    pub(super) call: Option<Arc<Call>>,
    /// Prepares the next question, if it is a chat.
    pub(super) pause: Option<Box<Pause>>,
}

/// Where a response is counted, for as long as it lasts.
pub struct Count {
    pub meter: TenantMeter,
    /// Its place among the tenant's requests.
    pub permit: Permit,
    pub clock: Clock,
    pub turns: Arc<Turns>,
    /// For its prompts, and for the tokens of a response that is not streamed.
    pub memory: Hold,
}

/// For the `created` field.
pub fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

impl Reply {
    /// Runs the choices to their end, or starts to stream them. Dropping the response cancels them.
    pub async fn send(self, choices: Vec<(usize, Choice)>) -> Result<Response, ApiError> {
        if self.stream { self.streamed(choices).await } else { self.whole(choices).await }
    }

    async fn whole(mut self, choices: Vec<(usize, Choice)>) -> Result<Response, ApiError> {
        let scores = AtomicUsize::new(0);
        let collecting = choices.into_iter().map(|(_, choice)| collect(choice, &scores, &self.count.memory));
        let collected = futures_util::future::try_join_all(collecting).await?;
        if let Some(pause) = &mut self.pause {
            for token in collected.iter().flat_map(|(answer, _)| &answer.tokens) {
                pause.token(token);
            }
        }
        let answer = |(index, (answer, stats)): (usize, (Answer, Box<RequestStats>))| Answer {
            end: self.ended(index, answer.end, &stats),
            ..answer
        };
        let answers: Vec<Answer> = collected.into_iter().enumerate().map(answer).collect();
        // Each sample may repeat its prompt.
        let (scores, tokens) = (scores.into_inner(), self.total.output as usize + self.total.prompt as usize * (self.n - 1));
        let (items, work) = (scores + tokens, self.writing(scores, tokens));
        let turns = self.count.turns.clone();
        let (id, keeper) = (self.head.id, self.keeper.take());
        let whole = move || self.writer.whole(&self.head, answers, self.total);
        let Some(keeper) = keeper else { return write(&turns, (items, work), move || Json(whole()).into_response()).await };
        let finished = write(&turns, (items, work), move || keeper.with_body(whole())).await?;
        Ok(finished.keep(id).await)
    }

    async fn streamed(mut self, choices: Vec<(usize, Choice)>) -> Result<Response, ApiError> {
        let noted = self.noted.then_some((HEADER, NOTED));
        let each = |(index, choice): (usize, Choice)| {
            stream::unfold(choice, move |mut choice| async move { Some(((index, choice.next().await?), choice)) }).boxed()
        };
        let pieces = stream::select_all(choices.into_iter().map(each));
        let pieces = if self.resumed { pieces.peekable() } else { begun(pieces, SILENCE_MAX, &self.hold).await? };
        self.diagnose();
        let opening = if self.resumed { Vec::new() } else { self.writer.open(&self.head) };
        let opening = self.group(None::<Note>, opening);
        let body = stream::unfold(Some((pieces, self)), |state| async move {
            let (mut pieces, mut reply) = state?;
            Some(match pieces.next().await {
                Some((index, Piece::Token(token))) if scores_of(&token) > INLINE_ITEMS_MAX => {
                    let (turns, work) = (reply.count.turns.clone(), reply.writing(scores_of(&token), 1));
                    let written = turns.run_or_refuse(work, move |memory| match memory {
                        Ok(()) => (reply.token(index, token), Some(reply)),
                        Err(shortage) => (reply.failure(&shortage.into()), None),
                    });
                    let (events, reply) = written.await.ok()?;
                    (events, reply.map(|reply| (pieces, reply)))
                }
                Some((index, Piece::Token(token))) => (reply.token(index, token), Some((pieces, reply))),
                Some((index, Piece::End(end, stats))) => (reply.end(index, end, &stats).await, Some((pieces, reply))),
                Some((_, Piece::Failed(error))) => (reply.failure(&error), None),
                None => (reply.closing(), None),
            })
        });
        let events = stream::iter([opening]).chain(body).filter(|events| std::future::ready(!events.is_empty())).map(Bytes::from);
        let headers = [
            (header::CONTENT_TYPE, "text/event-stream; charset=utf-8"),
            (header::CACHE_CONTROL, "no-cache"),
            // nginx would collect events before it passes them on.
            (HeaderName::from_static("x-accel-buffering"), "no"),
        ];
        let mut response = (headers, Body::from_stream(never_silent(events, SILENCE_MAX).map(Ok::<_, Infallible>))).into_response();
        response.headers_mut().extend(noted);
        Ok(response)
    }

    /// A log probability is a JSON object before it is text, and outside completions one that lists its token's bytes.
    fn writing(&self, scores: usize, tokens: usize) -> Work {
        let score_bytes = if self.api == Api::Completions { 1 << 10 } else { 2 << 10 };
        Work::Response(scores as u64 * score_bytes + tokens as u64 * WRITTEN_TOKEN_BYTES)
    }

    fn diagnose(&mut self) {
        if let Some(diagnosis) = self.call.as_ref().and_then(|call| call.diagnosis()) {
            self.writer.set_diagnosis(diagnosis);
        }
    }

    fn ended(&mut self, choice: usize, end: End, stats: &RequestStats) -> End {
        self.diagnose();
        if let Some(pause) = self.pause.take() {
            pause.end(&end, stats);
        }
        self.total.add(end.counts, choice.is_multiple_of(self.n));
        let timings = self.timings.then(|| {
            let mut timings = timings_json(stats, &self.count.clock);
            timings["cache_miss"] = self.call.as_ref().and_then(|call| call.cache_miss()).into();
            timings
        });
        End { timings, ..end }
    }

    fn token(&mut self, choice: usize, token: Token) -> String {
        // The first token of what is resumed was another gateway's.
        if !self.resumed {
            self.count.clock.token();
        }
        if let Some(pause) = &mut self.pause {
            pause.token(&token);
        }
        let note = Note::Token { choice, token: token.id, cached_tokens: token.counts.cached };
        let events = self.writer.token(&self.head, choice, token);
        self.group(Some(note), events)
    }

    async fn end(&mut self, choice: usize, end: End, stats: &RequestStats) -> String {
        let end = self.ended(choice, end, stats);
        let mut events = self.writer.end(&self.head, choice, end);
        if let Some((keeper, last)) = self.keeper.take().zip(events.last_mut()) {
            keeper.keep_streamed(self.head.id, self.writer.as_mut(), last).await;
        }
        self.group(Some(Note::End { choice, timed: self.timings }), events)
    }

    fn failure(&self, error: &ApiError) -> String {
        let event = vec![self.api.error_event(self.api.error_body(error), self.writer.events())];
        // After a 503 this gateway cannot go on; the cluster may.
        if error.status == StatusCode::SERVICE_UNAVAILABLE {
            self.group(Some(Note::Elsewhere), event)
        } else {
            self.group(Some(OVER), event)
        }
    }

    fn closing(&mut self) -> String {
        let (usage, end_mark) = self.writer.close(&self.head, self.total);
        let usage = usage.map(|usage| self.group(Some(Note::Close), vec![usage])).unwrap_or_default();
        usage + &self.group(end_mark.is_none().then_some(OVER), Vec::from_iter(end_mark))
    }

    /// Events that a proxy passes on together, after the note that says what they mean.
    fn group(&self, note: Option<impl std::fmt::Display>, events: Vec<Event>) -> String {
        let events: Vec<String> = events.into_iter().map(|event| event.0).collect();
        let events = events.join(if self.noted { JOINT } else { "\n\n" });
        match (note.filter(|_| self.noted), events.is_empty()) {
            (Some(note), true) => format!("{note}\n{NO_EVENT}\n\n"),
            (Some(note), false) => format!("{note}\n{events}\n\n"),
            (None, true) => events,
            (None, false) => events + "\n\n",
        }
    }
}

/// Writes a response of so many tokens and log probabilities: here if they are few, and else in the tenant's turn.
async fn write<T: Send + 'static>(
    turns: &Arc<Turns>,
    (items, work): (usize, Work),
    write: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    if items > INLINE_ITEMS_MAX { turns.run(work, write).await } else { Ok(write()) }
}

/// The log probabilities that come with a token, counted as for [`RESPONSE_SCORES_MAX`].
fn scores_of(token: &Token) -> usize {
    token.scores.token.iter().chain(&token.scores.prompt).map(|logprobs| logprobs.top.len() + 2).sum()
}

/// `scores` counts the log probabilities of all choices. How long an answer gets is not known beforehand.
async fn collect(mut choice: Choice, scores: &AtomicUsize, memory: &Hold) -> Result<(Answer, Box<RequestStats>), ApiError> {
    let mut tokens = Vec::new();
    loop {
        match choice.next().await {
            Some(Piece::Token(token)) => {
                let more = scores_of(&token);
                if scores.fetch_add(more, Relaxed) + more > RESPONSE_SCORES_MAX {
                    let message = format!("the response would have over {RESPONSE_SCORES_MAX} log probabilities; stream it");
                    let error = ApiError::invalid("logprobs", message);
                    choice.fail(&error);
                    return Err(error);
                }
                let kept = memory.grow(KEPT_BYTES[0] + more * KEPT_BYTES[1]);
                if let Err(error) = kept.map_err(ApiError::from) {
                    choice.fail(&error);
                    return Err(error);
                }
                tokens.push(token);
            }
            Some(Piece::End(end, stats)) => return Ok((Answer { tokens, end }, stats)),
            Some(Piece::Failed(error)) => return Err(error),
            None => return Err(ApiError::failed(FailureKind::Stopping, "generation ended without a finish reason")),
        }
    }
}

/// Waits a while for the first piece: clients try again by the status, and an error after it is too late for that. The wait goes
/// on while the request's session is held.
async fn begun<S>(pieces: S, wait_max: Duration, hold: &SessionHold) -> Result<Peekable<S>, ApiError>
where
    S: Stream<Item = (usize, Piece)> + Unpin,
{
    let mut pieces = pieces.peekable();
    loop {
        match timeout(wait_max, Pin::new(&mut pieces).peek()).await {
            Ok(Some((_, Piece::Failed(error)))) => return Err(error.clone()),
            Err(_) if hold.is_held() => {}
            _ => return Ok(pieces),
        }
    }
}

/// The same events, and a [`PING`] whenever none has come for `silence_max`.
fn never_silent(events: impl Stream<Item = Bytes> + Send, silence_max: Duration) -> impl Stream<Item = Bytes> + Send {
    stream::unfold(Box::pin(events), move |mut events| async move {
        let event = match timeout(silence_max, events.next()).await {
            Ok(event) => event?,
            Err(_) => PING.into(),
        };
        Some((event, events))
    })
}

/// Where the time of a request went; all times in microseconds.
fn timings_json(stats: &RequestStats, clock: &Clock) -> Value {
    let (timings, hits) = (&stats.usage.timings, &stats.hits);
    let prefill = timings
        .prefill
        .as_ref()
        .map(|p| json!({"node": p.node, "cached_tokens": p.cached_tokens, "queue_us": p.queue_us, "compute_us": p.compute_us}));
    let handover = timings.handover.as_ref().map(|h| {
        json!({
            "node": h.node, "bytes": h.bytes, "blocks_sent": h.blocks_sent, "blocks_had": h.blocks_had,
            "transfer_us": h.transfer_us, "exposed_us": h.exposed_us,
        })
    });
    let cache = json!({
        "memory_tokens": hits.memory, "disk_tokens": hits.disk, "shared_tokens": hits.shared, "peer_tokens": hits.peer,
        "forwarded_tokens": hits.forwarded,
    });
    json!({
        "prefill": prefill, "handover": handover, "decode_node": timings.decode_node, "attempts": timings.attempts,
        "recomputed_tokens": timings.recomputed_tokens, "gateway": clock.json(timings),
        "ttft_us": timings.ttft_us, "total_us": timings.total_us, "cache": cache,
        "draft_tokens": stats.speculation.draft_tokens, "accepted_draft_tokens": stats.speculation.accepted_tokens,
        "route_fallback": stats.fallback.map(Fallback::as_str),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_answer_that_never_begins_has_the_status_of_its_error() {
        let full = || (0, Piece::Failed(ApiError::failed(FailureKind::NoCapacity, "every pool is full")));
        let hold = SessionHold::default();
        let refused = begun(stream::iter([full()]), SILENCE_MAX, &hold).await.err().unwrap();
        assert_eq!((refused.status, refused.retry_after_s), (StatusCode::TOO_MANY_REQUESTS, Some(1)));
        let token = Token { id: 1, deltas: Vec::new(), offset: 0, counts: Counts::default(), scores: Default::default() };
        let broken = begun(stream::iter([(0, Piece::Token(token)), full()]), SILENCE_MAX, &hold).await.unwrap();
        assert_eq!(broken.count().await, 2, "what has begun fails in its events");
        assert!(begun(stream::pending(), Duration::ZERO, &hold).await.is_ok(), "what takes long begins without its first piece");
        hold.set(true);
        let late = Box::pin(stream::once(tokio::time::sleep(Duration::from_millis(20))).map(|()| full()));
        assert!(begun(late, Duration::from_millis(1), &hold).await.is_err(), "a held session keeps its status open");
    }

    #[tokio::test]
    async fn a_stream_without_news_says_that_it_lives() {
        let events = stream::iter([Bytes::from("data: x\n\n")]).chain(stream::pending());
        let said: Vec<Bytes> = never_silent(events, Duration::ZERO).take(3).collect().await;
        assert_eq!(said, ["data: x\n\n", PING, PING]);
    }
}
