//! Sends a response: one JSON body here, or server-sent events in `streaming`. The API's adapter decides what they contain.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{SystemTime, UNIX_EPOCH};

use axum::http::header;
use axum::response::{IntoResponse, Response};
use millrace_api::adapters::{Answer, Api, Head, Writer};
use millrace_api::transcript::{Counts, End, Token};
use millrace_control::route::policy::Fallback;
use millrace_control::types::{FailureKind, RequestStats, SessionHold};
use millrace_host::Hold;
use serde_json::{Value, json};

use super::answer::{Choice, Piece};
use super::clock::Clock;
use super::error::ApiError;
use super::limits::Permit;
use super::metrics::TenantMeter;
use super::parsing::{Turns, Work};
use super::pause::Pause;
use super::stored::Keeper;
use crate::accounting::Bill;
use crate::journal::Call;

/// Tokens and log probabilities that are written on a thread that carries everybody's tokens.
pub(super) const INLINE_ITEMS_MAX: usize = 4096;
/// Memory of a token, and of a log probability, that waits for the end of its response.
const KEPT_BYTES: [usize; 2] = [size_of::<Token>() + 128, 16];
/// Memory of a token while its response is written.
const WRITTEN_TOKEN_BYTES: u64 = 256;
/// The text of so many log probabilities takes the memory that one takes as a JSON object.
const TEXTS_PER_OBJECT: usize = 8;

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
    pub(super) bill: Arc<Bill>,
    /// Its place among the tenant's requests.
    pub permit: Permit,
    pub clock: Clock,
    pub turns: Arc<Turns>,
    /// For its prompts, and for the tokens of a response that is not streamed.
    pub memory: Hold,
}

/// For the `created` field.
pub(crate) fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

impl Reply {
    /// Runs the choices to their end, or starts to stream them. Dropping the response cancels them.
    pub async fn send(self, choices: Vec<(usize, Choice)>) -> Result<Response, ApiError> {
        if self.stream {
            return super::streaming::respond(self, choices).await;
        }
        let bill = self.count.bill.clone();
        let response = self.whole(choices).await?;
        Ok(([(super::ENGINE_TIME_HEADER, bill.engine_us())], response).into_response())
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
        // Each sample may repeat its prompt. Only one choice at a time is made of JSON objects, and the others are text.
        let scores = scores.into_inner();
        let tokens = self.total.output as usize + self.total.prompt as usize * (self.n - 1);
        let largest = answers.iter().map(|answer| answer.tokens.iter().map(scores_of).sum()).max().unwrap_or(0);
        let items = scores + tokens;
        let work = self.writing(largest + (scores - largest) / TEXTS_PER_OBJECT, tokens / answers.len().clamp(1, TEXTS_PER_OBJECT));

        let turns = self.count.turns.clone();
        let id = self.head.id;
        let Some(keeper) = self.keeper.take() else {
            let text = write(&turns, (items, work), move || self.writer.whole_text(&self.head, answers, self.total)).await?;
            return Ok(([(header::CONTENT_TYPE, "application/json")], text).into_response());
        };
        let whole = move || self.writer.whole(&self.head, answers, self.total);
        let finished = write(&turns, (items, work), move || keeper.with_body(whole())).await?;
        Ok(finished.keep(id).await)
    }

    /// A log probability is a JSON object before it is text, and outside completions one that lists its token's bytes.
    pub(super) fn writing(&self, scores: usize, tokens: usize) -> Work {
        let score_bytes = if self.api == Api::Completions { 1 << 10 } else { 2 << 10 };
        Work::Response(scores as u64 * score_bytes + tokens as u64 * WRITTEN_TOKEN_BYTES)
    }

    pub(super) fn diagnose(&mut self) {
        if let Some(diagnosis) = self.call.as_ref().and_then(|call| call.diagnosis()) {
            self.writer.set_diagnosis(diagnosis);
        }
    }

    pub(super) fn ended(&mut self, choice: usize, end: End, stats: &RequestStats) -> End {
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
}

/// Writes a response of so many tokens and log probabilities: here if they are few, and else in the tenant's turn.
async fn write<T: Send + 'static>(
    turns: &Arc<Turns>,
    (items, work): (usize, Work),
    write: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    if items > INLINE_ITEMS_MAX { turns.run(work, write).await } else { Ok(write()) }
}

/// The log probabilities that come with a token: for each position, two more than its alternatives.
pub(super) fn scores_of(token: &Token) -> usize {
    token.scores.token.iter().chain(&token.scores.prompt).map(|logprobs| logprobs.top.len() + 2).sum()
}

/// `scores` counts the log probabilities of all choices. How long an answer gets is not known beforehand, so only `memory` bounds it.
async fn collect(mut choice: Choice, scores: &AtomicUsize, memory: &Hold) -> Result<(Answer, Box<RequestStats>), ApiError> {
    let mut tokens = Vec::new();
    loop {
        match choice.next().await {
            Some(Piece::Token(token)) => {
                let more = scores_of(&token);
                scores.fetch_add(more, Relaxed);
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
        "route_fallback": stats.fallback.map(Fallback::as_str), "engine_us": stats.engine_us, "charged_us": stats.charged_us,
    })
}
