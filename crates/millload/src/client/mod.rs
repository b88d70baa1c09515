//! Sends one request and listens to its answer. `body` writes requests, `pool` keeps connections, `sse` reads events.

pub mod body;
pub mod pool;
pub mod sse;
pub(crate) mod tls;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode};

use self::body::{Api, Writer};
use self::pool::{Pool, Target};
use self::sse::{Chunk, Events, Malformed};
use super::record::{Digest, Outcome, Record};
use super::retry::Refusal;

/// Limits on reading the body of an error.
const ERROR_BYTES_MAX: usize = 16 << 10;
const ERROR_WAIT_MAX: Duration = Duration::from_millis(100);

/// What a session needs of an answer, and its digest.
#[derive(Debug, Default)]
pub struct Answer {
    /// Its tokens, if the server gave them.
    pub tokens: Vec<u32>,
    /// Its text.
    pub text: String,
}

/// How one try of a request ended.
pub(crate) struct Ended {
    pub outcome: Outcome,
    /// Present if another try may succeed.
    pub refusal: Option<Refusal>,
    /// What the server said with an error status.
    pub message: Option<String>,
    /// The engine time that the server has charged.
    pub engine_us: Option<u64>,
}

impl From<Outcome> for Ended {
    fn from(outcome: Outcome) -> Self {
        Self { outcome, refusal: None, message: None, engine_us: None }
    }
}

/// How to listen.
#[derive(Clone, Copy, Debug)]
pub struct Listening {
    /// The beginning of all times.
    pub started: Instant,
    /// Whether every gap between chunks is kept.
    pub keep_gaps: bool,
    /// Tokens that the answer must have.
    pub tokens: u32,
}

impl Listening {
    /// Nanoseconds since the start, at least 1.
    #[must_use]
    pub fn now_ns(&self) -> u64 {
        (self.started.elapsed().as_nanos() as u64).max(1)
    }
}

/// The first model that a server names.
pub(crate) async fn default_model(writer: &Writer, tls: Option<&tls::Tls>) -> Result<String> {
    let target = &writer.target;
    let mut sender = Pool::new(target, 0).with_tls(tls).connect().await.with_context(|| target.address.to_string())?;
    let request = writer.begin(Method::GET, "/v1/models").body(Full::default())?;
    let response = sender.send_request(request).await?;
    let status = response.status();
    let body = response.into_body().collect().await?.to_bytes();
    ensure!(status.is_success(), "{status}");
    let models: serde_json::Value = serde_json::from_slice(&body)?;
    Ok(models["data"][0]["id"].as_str().context("no model")?.to_owned())
}

/// What writes completions for a server's first model, without a key.
///
/// # Errors
/// The server does not answer, or has no model.
pub async fn completions(url: &str) -> Result<Writer> {
    let (target, model) = (Target::parse(url)?, String::new());
    let mut writer = Writer { target, api: Api::Completions, model, key: None, headers: vec![], extensions: true };
    writer.model = default_model(&writer, None).await?;
    Ok(writer)
}

/// Sends `request` and fills in `record` and `answer` as the answer comes, so that what came is there also when this future is dropped.
pub async fn exchange(
    pool: &Pool,
    request: Request<Full<Bytes>>,
    how: Listening,
    record: &mut Record,
    answer: &mut Answer,
) -> Outcome {
    attempt(pool, request, how, record, answer).await.outcome
}

/// OpenAI's `error.message`, or else the whole body.
async fn error_message(response: Response<Incoming>) -> Option<String> {
    let body = Limited::new(response.into_body(), ERROR_BYTES_MAX).collect();
    let body = tokio::time::timeout(ERROR_WAIT_MAX, body).await.ok()?.ok()?.to_bytes();
    let json: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let message = json["error"]["message"].as_str().map_or_else(|| String::from_utf8_lossy(&body).trim().to_owned(), str::to_owned);
    (!message.is_empty()).then_some(message)
}

/// An [`exchange`] for a client that retries.
pub(crate) async fn attempt(
    pool: &Pool,
    request: Request<Full<Bytes>>,
    how: Listening,
    record: &mut Record,
    answer: &mut Answer,
) -> Ended {
    let Ok(mut sender) = pool.take().await else { return Outcome::Connect.into() };
    record.connected_ns = how.now_ns();
    let response = match sender.try_send_request(request).await {
        Ok(response) => response,
        // A kept connection that the server closed meanwhile gives the request back: it was not sent.
        Err(mut error) => match error.take_message() {
            Some(request) => match pool.connect().await {
                Ok(fresh) => {
                    sender = fresh;
                    record.connected_ns = how.now_ns();
                    match sender.send_request(request).await {
                        Ok(response) => response,
                        Err(_) => return Outcome::Closed.into(),
                    }
                }
                Err(_) => return Outcome::Connect.into(),
            },
            None => return Outcome::Closed.into(),
        },
    };
    if response.status() != StatusCode::OK {
        let is_refused = response.status() == StatusCode::TOO_MANY_REQUESTS;
        let refusal = if is_refused { Refusal::of_headers(response.headers()) } else { None };
        let outcome = Outcome::Status(response.status().as_u16());
        return Ended { outcome, refusal, message: error_message(response).await, engine_us: None };
    }
    let mut listener =
        Listener { how, record, answer, digest: Digest::default(), error: None, done: false, counted: 0, engine_us: None };
    let result = listener.listen(response).await;
    let engine_us = listener.engine_us;
    let outcome = listener.conclude(result);
    if outcome != Outcome::Closed {
        pool.give(sender);
    }
    let refusal = if record.chunks == 0 { Refusal::of_stream(&outcome) } else { None };
    Ended { outcome, refusal, message: None, engine_us }
}

struct Listener<'a> {
    how: Listening,
    record: &'a mut Record,
    answer: &'a mut Answer,
    digest: Digest,
    error: Option<String>,
    done: bool,
    counted: u32,
    engine_us: Option<u64>,
}

impl Listener<'_> {
    async fn listen(&mut self, response: Response<Incoming>) -> Result<(), Outcome> {
        let (mut body, mut events) = (response.into_body(), Events::default());
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|_| Outcome::Closed)?;
            let now_ns = self.how.now_ns();
            if let Some(bytes) = frame.data_ref() {
                events.push(bytes, |data| self.event(data, now_ns)).map_err(|Malformed| Outcome::Malformed)?;
            }
        }
        Ok(())
    }

    fn event(&mut self, data: &[u8], now_ns: u64) -> Result<(), Malformed> {
        if data == b"[DONE]" {
            self.done = true;
            return Ok(());
        }
        let chunk: Chunk = serde_json::from_slice(data).map_err(|_| Malformed)?;
        if let Some(times) = chunk.times() {
            self.record.server = Some(times);
        }
        self.engine_us = chunk.millrace.as_ref().and_then(|said| said["engine_us"].as_u64()).or(self.engine_us);
        if let Some(error) = chunk.error {
            self.error = Some(error.code.as_str().map_or_else(|| error.code.to_string(), str::to_owned));
        }
        if let Some(usage) = chunk.usage {
            self.record.prompt_tokens = usage.prompt_tokens;
            self.record.output_tokens = usage.completion_tokens;
            self.record.cached_tokens = usage.prompt_tokens_details.and_then(|details| details.cached_tokens);
        }
        for choice in chunk.choices {
            let text = choice.text.or(choice.delta.and_then(|delta| delta.content)).unwrap_or_default();
            let tokens = choice.token_ids.unwrap_or_default();
            if !text.is_empty() || !tokens.is_empty() {
                self.content(&text, &tokens, now_ns);
            }
            self.done |= choice.finish_reason.is_some();
        }
        Ok(())
    }

    fn content(&mut self, text: &str, tokens: &[u32], now_ns: u64) {
        let record = &mut *self.record;
        if record.first_ns == 0 {
            record.first_ns = now_ns;
        } else {
            let gap_us = u32::try_from((now_ns - record.last_ns) / 1000).unwrap_or(u32::MAX);
            record.gap_max_us = record.gap_max_us.max(gap_us);
            if self.how.keep_gaps {
                record.gaps_us.push(gap_us);
            }
        }
        record.last_ns = now_ns;
        record.chunks += 1;
        self.counted += (tokens.len() as u32).max(1);
        // Ids where the server gives them, else text: never both, so that the digest says one thing.
        if tokens.is_empty() {
            self.digest.text(text)
        } else {
            self.digest.tokens(tokens)
        }
        self.answer.tokens.extend_from_slice(tokens);
        self.answer.text.push_str(text);
    }

    fn conclude(&mut self, result: Result<(), Outcome>) -> Outcome {
        if self.record.output_tokens == 0 {
            self.record.output_tokens = self.counted;
        }
        self.record.answer = (self.counted > 0).then(|| self.digest.value());
        match (result, self.error.take()) {
            (Err(outcome), _) => outcome,
            (_, Some(code)) => Outcome::Event(code),
            _ if !self.done => Outcome::Closed,
            _ if self.record.output_tokens < self.how.tokens => Outcome::Short,
            _ => Outcome::Ok,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn who_asks_for_the_model_shows_the_key() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = Target::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let (model, key) = (String::new(), Some("secret".to_owned()));
        let writer = Writer { target, api: Api::Chat, model, key, headers: vec![], extensions: false };
        let serve = async {
            let (mut stream, mut head) = (listener.accept().await.unwrap().0, Vec::new());
            while !head.ends_with(b"\r\n\r\n") {
                stream.read_buf(&mut head).await.unwrap();
            }
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 21\r\n\r\n{\"data\":[{\"id\":\"m\"}]}").await.unwrap();
            String::from_utf8(head).unwrap()
        };
        let (model, head) = tokio::join!(default_model(&writer, None), serve);
        assert_eq!(model.unwrap(), "m");
        assert!(head.contains("authorization: Bearer secret\r\n"), "{head}");
    }
}
