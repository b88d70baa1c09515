//! Sends a response as server-sent events, with keep-alives while it has nothing to say.
//!
//! A client gets only events with data. The standard allows comments, but openai-go 3.42 and SGLang's benchmark fail at one.
//!
//! For a failover proxy, the events of each token follow a note (`front`), which clients never see.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Write;
use std::pin::Pin;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use futures_util::stream::{self, BoxStream, Peekable, SelectAll, Stream, StreamExt};
use millrace_api::adapters::Event;
use millrace_api::transcript::{Counts, End, Token};
use millrace_control::types::RequestStats;
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::answer::{Choice, Piece};
use super::error::ApiError;
use super::respond::{INLINE_ITEMS_MAX, Reply, scores_of};
use millrace_api::front::{HEADER, JOINT, NO_EVENT, NOTED, Note, OVER};

/// The longest silence of a stream, from the request on. Many load balancers close a connection that is idle for a minute.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// Tokens that have piled up are written together, up to about this size.
const BATCH_BYTES: usize = 16 << 10;
/// The field with the response's engine time, in the event that ends its last choice.
const ENGINE_TIME_FIELD: &str = "millrace_engine_us";

struct EventStream {
    reply: Reply,
    pieces: Peekable<SelectAll<BoxStream<'static, (usize, Piece)>>>,
    /// The counts of each choice that has not ended.
    open: BTreeMap<usize, Counts>,
    /// Only events postpone the keep-alive. A token has none while the parser holds its text back.
    keep_alive_at: Instant,
    /// Moved to `keep_alive_at` and not made anew, which would take the runtime's lock for each token.
    timer: Pin<Box<Sleep>>,
    is_over: bool,
}

pub(super) async fn respond(reply: Reply, choices: Vec<(usize, Choice)>) -> Result<Response, ApiError> {
    let noted = reply.noted.then_some((HEADER, NOTED));
    let open = choices.iter().map(|(index, choice)| (*index, choice.counts())).collect();
    let each = |(index, choice): (usize, Choice)| {
        stream::unfold(choice, move |mut choice| async move { Some(((index, choice.next().await?), choice)) }).boxed()
    };
    let pieces = stream::select_all(choices.into_iter().map(each));
    let pieces = if reply.resumed { pieces.peekable() } else { begun(pieces, SILENCE_MAX).await? };
    reply.hold.begin_response();
    let mut events = Box::new(EventStream {
        reply,
        pieces,
        open,
        keep_alive_at: Instant::now() + SILENCE_MAX,
        timer: Box::pin(sleep(SILENCE_MAX)),
        is_over: false,
    });
    let opening = events.opening();
    // The request's permit and record are released before the client has the last event.
    let rest = stream::unfold(Some(events), |events| async move {
        let (text, events) = events?.next_text().await?;
        Some((text, (!events.is_over).then_some(events)))
    });
    let texts = stream::iter([opening]).chain(rest);
    let body = Body::from_stream(texts.filter(|text| std::future::ready(!text.is_empty())).map(Ok::<_, Infallible>));
    let headers = [
        (header::CONTENT_TYPE, "text/event-stream; charset=utf-8"),
        (header::CACHE_CONTROL, "no-cache"),
        // nginx would collect events before it passes them on.
        (HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    let mut response = (headers, body).into_response();
    response.headers_mut().extend(noted);
    Ok(response)
}

impl EventStream {
    /// A stream that begins without its first token begins with a keep-alive, unless it has opening events.
    fn opening(&mut self) -> String {
        self.reply.diagnose();
        if self.reply.resumed {
            return String::new();
        }
        let events = self.reply.writer.open(&self.reply.head);
        let is_waiting = Pin::new(&mut self.pieces).peek().now_or_never().is_none();
        if events.is_empty() && is_waiting { self.keep_alive() } else { self.group(None::<Note>, events) }
    }

    async fn next_text(mut self: Box<Self>) -> Option<(String, Box<Self>)> {
        self.timer.as_mut().reset(self.keep_alive_at);
        let piece = tokio::select! {
            biased;
            piece = self.pieces.next() => piece,
            () = &mut self.timer => return Some((self.keep_alive(), self)),
        };

        let text = match piece {
            Some((index, Piece::Token(token))) if scores_of(&token) > INLINE_ITEMS_MAX => {
                return Box::pin(self.large_token(index, token)).await;
            }
            Some((index, Piece::Token(token))) => self.tokens(index, token).await,
            Some((index, Piece::End(end, stats))) => Box::pin(self.end(index, end, &stats)).await,
            Some((_, Piece::Failed(error))) => self.failure(error),
            None => self.closing(),
        };
        Some((text, self))
    }

    /// Writes a token, and those that have arrived behind it. It waits for none.
    async fn tokens(&mut self, choice: usize, token: Token) -> String {
        let is_small_token =
            |(_, piece): &(usize, Piece)| matches!(piece, Piece::Token(token) if scores_of(token) <= INLINE_ITEMS_MAX);
        let mut text = self.token(choice, token);
        while text.len() < BATCH_BYTES {
            let next = futures_util::future::poll_immediate(Pin::new(&mut self.pieces).next_if(is_small_token)).await;
            let Some(Some((choice, Piece::Token(token)))) = next else { break };
            text += &self.token(choice, token);
        }
        text
    }

    fn keep_alive(&mut self) -> String {
        self.keep_alive_at = Instant::now() + SILENCE_MAX;
        let Some((&choice, &counts)) = self.open.first_key_value() else { return String::new() };
        let events = self.reply.writer.keep_alive(&self.reply.head, choice, counts);
        self.group(None::<Note>, events)
    }

    /// Writes a token with many log probabilities in the tenant's turn.
    async fn large_token(mut self: Box<Self>, choice: usize, token: Token) -> Option<(String, Box<Self>)> {
        let turns = self.reply.count.turns.clone();
        let work = self.reply.writing(scores_of(&token), 1);
        let written = turns.run_or_refuse(work, move |memory| match memory {
            Ok(()) => (self.token(choice, token), self),
            Err(shortage) => (self.failure(shortage.into()), self),
        });
        written.await.ok()
    }

    fn token(&mut self, choice: usize, token: Token) -> String {
        let reply = &mut self.reply;
        // The first token of what is resumed was another gateway's.
        if !reply.resumed {
            reply.count.clock.token();
        }
        if let Some(pause) = &mut reply.pause {
            pause.token(&token);
        }
        self.open.insert(choice, token.counts);
        let note = Note::Token { choice, token: token.id, cached_tokens: token.counts.cached };
        let events = reply.writer.token(&reply.head, choice, token);
        self.group(Some(note), events)
    }

    async fn end(&mut self, choice: usize, end: End, stats: &RequestStats) -> String {
        self.open.remove(&choice);
        let reply = &mut self.reply;
        let end = reply.ended(choice, end, stats);
        let mut events = reply.writer.end(&reply.head, choice, end);
        if let Some((keeper, last)) = reply.keeper.take().zip(events.last_mut()) {
            keeper.keep_streamed(reply.head.id, reply.writer.as_mut(), last).await;
        }
        if let Some(last) = events.last_mut().filter(|_| self.open.is_empty()) {
            last.add_count(ENGINE_TIME_FIELD, reply.count.bill.engine_us());
        }
        self.group(Some(Note::End { choice, timed: self.reply.timings }), events)
    }

    fn failure(&mut self, mut error: ApiError) -> String {
        if let Some(seconds) = error.retry_after_s {
            error = error.with_retry_after(seconds);
        }
        let Reply { api, writer, head, .. } = &self.reply;
        let body = api.error_body(&error);
        let mut events = vec![api.error_event(body.clone(), writer.events())];
        events.extend(writer.failed(head, &body));
        self.is_over = true;
        // After a 503 this gateway cannot go on; the cluster may.
        if error.status == StatusCode::SERVICE_UNAVAILABLE {
            self.group(Some(Note::Elsewhere), events)
        } else {
            self.group(Some(OVER), events)
        }
    }

    fn closing(&mut self) -> String {
        self.is_over = true;
        let (usage, end_mark) = self.reply.writer.close(&self.reply.head, self.reply.total);
        let usage = usage.map(|usage| self.group(Some(Note::Close), vec![usage])).unwrap_or_default();
        usage + &self.group(end_mark.is_none().then_some(OVER), Vec::from_iter(end_mark))
    }

    /// Events that a proxy passes on together, after the note that says what they mean.
    fn group(&mut self, note: Option<impl std::fmt::Display>, events: Vec<Event>) -> String {
        if !events.is_empty() {
            self.keep_alive_at = Instant::now() + SILENCE_MAX;
        }

        let mut text = String::with_capacity(events.iter().map(|event| event.0.len() + JOINT.len()).sum::<usize>() + 64);
        if let Some(note) = note.filter(|_| self.reply.noted) {
            writeln!(text, "{note}").expect("a string takes any text");
            if events.is_empty() {
                text += NO_EVENT;
            }
        }
        for (index, event) in events.iter().enumerate() {
            if index > 0 {
                text += if self.reply.noted { JOINT } else { "\n\n" };
            }
            text += &event.0;
        }
        if !text.is_empty() {
            text += "\n\n";
        }
        text
    }
}

/// Waits a while for the first piece: clients try again by the status, and an error after it is too late for that.
async fn begun<S>(pieces: S, wait_max: Duration) -> Result<Peekable<S>, ApiError>
where
    S: Stream<Item = (usize, Piece)> + Unpin,
{
    let mut pieces = pieces.peekable();
    match timeout(wait_max, Pin::new(&mut pieces).peek()).await {
        Ok(Some((_, Piece::Failed(error)))) => Err(error.clone()),
        _ => Ok(pieces),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use millrace_control::types::FailureKind;

    #[tokio::test]
    async fn an_answer_that_never_begins_has_the_status_of_its_error() {
        let full = || (0, Piece::Failed(ApiError::failed(FailureKind::NoCapacity, "every pool is full")));
        let refused = begun(stream::iter([full()]), SILENCE_MAX).await.err().unwrap();
        assert_eq!((refused.status, refused.retry_after_s), (StatusCode::TOO_MANY_REQUESTS, Some(1)));
        let token = Token { id: 1, deltas: Vec::new(), offset: 0, counts: Counts::default(), scores: Default::default() };
        let broken = begun(stream::iter([(0, Piece::Token(token)), full()]), SILENCE_MAX).await.unwrap();
        assert_eq!(broken.count().await, 2, "what has begun fails in its events");
        assert!(begun(stream::pending(), Duration::ZERO).await.is_ok(), "what takes long begins without its first piece");
    }
}
