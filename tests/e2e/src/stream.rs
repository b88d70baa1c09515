//! Answers that come as server-sent events, and what they add up to.

use std::net::SocketAddr;

use serde_json::Value;
use tokio::task::JoinSet;

use crate::http::{self, Header, Response};

/// One event.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// A JSON chunk.
    Chunk(Value),
    /// `[DONE]`.
    Done,
}

/// An answer on its way. Dropping it is a client that goes away.
#[derive(Debug)]
pub struct Events {
    /// Its head, which comes with the first token.
    head: JoinSet<Result<Response, String>>,
    response: Option<Response>,
    /// What came and is not read yet; a piece may end within a letter.
    buffer: Vec<u8>,
}

/// How an answer ended.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum End {
    /// Not yet.
    #[default]
    Open,
    /// With a finish reason and `[DONE]`.
    Whole,
    /// With one error of OpenAI's shape: its `error` object.
    Error(Value),
    /// In a way that no client can understand.
    Broken(String),
}

/// What an answer added up to.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Answer {
    /// Every chunk, in order.
    pub chunks: Vec<Value>,
    /// Token ids, if they were asked for.
    pub ids: Vec<u32>,
    /// Text.
    pub text: String,
    /// The finish reason.
    pub finish: Option<String>,
    /// The usage, if it was asked for.
    pub usage: Value,
    /// Where the time went, if that was asked for.
    pub timings: Value,
    /// How it ended.
    pub end: End,
}

impl Events {
    /// Asks for a stream, with one header more if there is one, and does not wait for its head, which comes with the first token.
    #[must_use]
    pub fn ask(at: SocketAddr, path: &str, body: &Value, more: Option<Header>) -> Self {
        let (path, body) = (path.to_owned(), body.to_string());
        let mut head = JoinSet::new();
        head.spawn(async move { http::open(at, "POST", &path, body, more).await });
        Self { head, response: None, buffer: Vec::new() }
    }

    /// Asks for a stream and waits until it has begun, or has failed.
    ///
    /// # Errors
    /// Neither a stream nor an error of OpenAI's shape comes: what does.
    pub async fn open(at: SocketAddr, path: &str, body: &Value) -> Result<Self, String> {
        let mut events = Self::ask(at, path, body, None);
        events.begin().await?;
        Ok(events)
    }

    /// Waits for the head. An error that has a status of its own is read as the event that it would be in a stream.
    ///
    /// # Errors
    /// As [`Events::open`].
    pub async fn begin(&mut self) -> Result<(), String> {
        let Some(head) = self.head.join_next().await else { return Ok(()) };
        let response = self.response.insert(head.map_err(|e| e.to_string())??);
        let kind = response.headers.get("content-type").and_then(|kind| kind.to_str().ok()).unwrap_or_default();
        if response.status == 200 && kind.starts_with("text/event-stream") {
            return Ok(());
        }
        let mut text = Vec::new();
        while let Some(piece) = response.piece().await? {
            text.extend_from_slice(&piece);
        }
        let text = String::from_utf8_lossy(&text);
        let shape = http::error_shape(&serde_json::from_str(&text).unwrap_or_default());
        shape.map_err(|_| format!("no stream: {} {text}", response.status))?;
        self.buffer = format!("data: {text}\n\n").into();
        Ok(())
    }

    /// The next event, `None` at the end of the body.
    ///
    /// # Errors
    /// The stream broke, or is no stream of events.
    pub async fn next(&mut self) -> Result<Option<Event>, String> {
        self.begin().await?;
        let Some(response) = &mut self.response else { return Ok(None) };
        loop {
            if let Some(end) = self.buffer.windows(2).position(|pair| pair == b"\n\n") {
                let event: Vec<u8> = self.buffer.drain(..end + 2).collect();
                if let Some(event) = parse(std::str::from_utf8(&event[..end]).map_err(|e| e.to_string())?)? {
                    return Ok(Some(event));
                }
            } else if let Some(piece) = response.piece().await? {
                self.buffer.extend_from_slice(&piece);
            } else if self.buffer.trim_ascii().is_empty() {
                return Ok(None);
            } else {
                return Err(format!("half an event at the end: {:?}", String::from_utf8_lossy(&self.buffer)));
            }
        }
    }

    /// Everything that still comes, added to what came.
    pub async fn collect(mut self, mut answer: Answer) -> Answer {
        loop {
            let reason = match self.next().await {
                Ok(Some(event)) => {
                    answer.add(event);
                    continue;
                }
                Ok(None) => "the stream ended without a word".into(),
                Err(reason) => reason,
            };
            if answer.end == End::Open {
                answer.end = End::Broken(reason);
            }
            return answer;
        }
    }
}

/// Whether an event only says that the stream lives. A completion's is known only if the request asks for token ids.
#[must_use]
pub fn is_keep_alive(chunk: &Value) -> bool {
    let choice = &chunk["choices"][0];
    let has_no_delta = choice["delta"].as_object().is_some_and(serde_json::Map::is_empty);
    let has_no_token = choice["token_ids"].as_array().is_some_and(Vec::is_empty);
    chunk["type"] == "ping" || ((has_no_delta || has_no_token) && choice["finish_reason"].is_null())
}

fn parse(event: &str) -> Result<Option<Event>, String> {
    // Clients of server-sent events skip a block that has only comments.
    if event.lines().all(|line| line.starts_with(':') || line.is_empty()) {
        return Ok(None);
    }
    match event.strip_prefix("data: ") {
        Some("[DONE]") => Ok(Some(Event::Done)),
        Some(data) => {
            let chunk = serde_json::from_str(data).map_err(|e| format!("{e}: {data:?}"))?;
            Ok((!is_keep_alive(&chunk)).then_some(Event::Chunk(chunk)))
        }
        None => Err(format!("no event: {event:?}")),
    }
}

impl Answer {
    /// Takes the next event in.
    pub fn add(&mut self, event: Event) {
        self.end = match (&self.end, event) {
            (End::Open, Event::Chunk(chunk)) => {
                let end = self.chunk(&chunk);
                self.chunks.push(chunk);
                end
            }
            (End::Open, Event::Done) if self.finish.is_some() => End::Whole,
            (End::Open, Event::Done) => End::Broken("[DONE] before a finish reason".into()),
            (end, event) => End::Broken(format!("{event:?} came after {end:?}")),
        };
    }

    /// Whether a client cannot tell it from `want`, but by time, cached tokens and its name.
    ///
    /// # Errors
    /// What differs.
    pub fn same(&self, want: &Self) -> Result<(), String> {
        let seen = |answer: &Self| {
            let usage = ["prompt_tokens", "completion_tokens"].map(|key| answer.usage[key].clone());
            (answer.end.clone(), answer.ids.clone(), answer.text.clone(), answer.finish.clone(), usage, answer.chunks.len())
        };
        if seen(self) != seen(want) {
            return Err(format!("{:?}\ninstead of\n{:?}", seen(self), seen(want)));
        }
        for key in ["id", "created", "object"] {
            if self.chunks.iter().any(|chunk| chunk[key] != self.chunks[0][key]) {
                return Err(format!("{key} changes in the middle: {:?}", self.chunks));
            }
        }
        Ok(())
    }

    /// Whether it took more than one attempt.
    ///
    /// # Panics
    /// When it has no timings.
    #[must_use]
    pub fn moved(&self) -> bool {
        self.timings["attempts"].as_u64().expect("the request asks for millrace_timings") > 1
    }

    fn chunk(&mut self, chunk: &Value) -> End {
        if chunk.get("error").is_some() {
            return http::error_shape(chunk).map_or_else(End::Broken, End::Error);
        }
        let choice = &chunk["choices"][0];
        let text = choice["text"].as_str().or(choice["delta"]["content"].as_str());
        self.text.push_str(text.unwrap_or_default());
        let ids = choice["token_ids"].as_array().into_iter().flatten();
        self.ids.extend(ids.filter_map(Value::as_u64).map(|id| id as u32));
        if let Some(reason) = choice["finish_reason"].as_str() {
            self.finish = Some(reason.to_owned());
        }
        for (kept, key) in [(&mut self.usage, "usage"), (&mut self.timings, "millrace")] {
            if !chunk[key].is_null() {
                kept.clone_from(&chunk[key]);
            }
        }
        End::Open
    }
}

/// Streams an answer from its beginning to its end.
pub async fn complete(at: SocketAddr, path: &str, body: &Value) -> Answer {
    match Events::open(at, path, body).await {
        Ok(events) => events.collect(Answer::default()).await,
        Err(reason) => Answer { end: End::Broken(reason), ..Answer::default() },
    }
}
