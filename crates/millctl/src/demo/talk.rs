//! The demo's client of the OpenAI API: asks, and reads the answer event by event. An answer that does not reach `[DONE]` is an error.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};

use crate::chat::sse::Chunks;
use millrace_proxy::{HttpClient, http_client};

/// Characters of an error's body that are shown.
const ERROR_CHARS_MAX: usize = 400;

pub(crate) struct Talk {
    client: HttpClient,
    base: String,
    model: String,
}

#[derive(Clone, Debug, Default)]
pub struct Answer {
    pub text: String,
    /// OpenAI's `usage`.
    pub usage: Value,
    /// Millrace's own figures.
    pub timings: Value,
    /// Time from the question to the first token, as the client saw it.
    pub ttft: Duration,
    /// Time from the first token to the last.
    pub generation: Duration,
}

impl Talk {
    /// A client of the cluster served at `http`; asks what it serves.
    pub async fn new(http: SocketAddr) -> Result<Self> {
        let (client, base) = (http_client(), format!("http://{http}"));
        let request = hyper::Request::get(format!("{base}/v1/models")).body(Full::default()).context("a request")?;
        let body = client.request(request).await?.into_body().collect().await?.to_bytes();
        let models: Value = serde_json::from_slice(&body).context("the list of models")?;
        let model = models["data"][0]["id"].as_str().context("no model is served")?.to_owned();
        Ok(Self { client, base, model })
    }

    /// Asks; the answer is streamed. `body` has the messages and limits; the rest is added.
    pub async fn ask(&self, mut body: Value) -> Result<Running> {
        let ours = json!({"model": self.model, "temperature": 0, "stream": true,
            "stream_options": {"include_usage": true}, "millrace_timings": true});
        if let (Some(body), Value::Object(ours)) = (body.as_object_mut(), ours) {
            body.extend(ours);
        }
        let request = hyper::Request::post(format!("{}/v1/chat/completions", self.base))
            .header("content-type", "application/json")
            .body(Full::new(Bytes::from(body.to_string())))
            .context("a request")?;
        let asked = Instant::now();
        let response = self.client.request(request).await?;
        let status = response.status();
        if !status.is_success() {
            let text = response.into_body().collect().await?.to_bytes();
            let text: String = String::from_utf8_lossy(&text).chars().take(ERROR_CHARS_MAX).collect();
            bail!("the cluster answers {status}: {text}");
        }
        let chunks = Chunks::new(response.into_body().into_data_stream());
        Ok(Running { chunks, parser: Parser::default(), asked, first: None, last: asked })
    }

    /// Asks and waits for the whole answer.
    pub(crate) async fn ask_whole(&self, body: Value) -> Result<Answer> {
        let mut running = self.ask(body).await?;
        while running.next().await?.is_some() {}
        Ok(running.answer())
    }
}

/// An answer on its way.
pub struct Running {
    chunks: Chunks,
    parser: Parser,
    asked: Instant,
    first: Option<Instant>,
    last: Instant,
}

impl Running {
    /// The next piece of text, which may be empty; `None` after the end.
    pub async fn next(&mut self) -> Result<Option<String>> {
        while let Some(chunk) = self.chunks.next().await? {
            if let Some(text) = self.parser.read(&chunk) {
                self.last = Instant::now();
                self.first.get_or_insert(self.last);
                return Ok(Some(text));
            }
        }
        Ok(None)
    }

    pub fn tokens(&self) -> u32 {
        self.parser.tokens
    }

    /// All that was said.
    pub fn answer(self) -> Answer {
        let first = self.first.unwrap_or(self.last);
        let mut answer = self.parser.answer;
        (answer.ttft, answer.generation) = (first - self.asked, self.last - first);
        answer
    }
}

/// An answer out of events.
#[derive(Default)]
struct Parser {
    answer: Answer,
    tokens: u32,
}

impl Parser {
    /// Returns the chunk's text, if it has any or is a token.
    fn read(&mut self, value: &Value) -> Option<String> {
        for (field, place) in [("usage", &mut self.answer.usage), ("millrace", &mut self.answer.timings)] {
            if let Some(figures) = value.get(field).filter(|figures| figures.is_object()) {
                *place = figures.clone();
            }
        }
        let choice = value["choices"].get(0)?;
        let text = choice["delta"]["content"].as_str().unwrap_or_default();
        self.answer.text.push_str(text);
        // The first chunk says who speaks and the last why it ended; neither is a token. Nor is a keep-alive, whose delta is empty.
        let has_output = choice["delta"].as_object().is_some_and(|delta| !delta.is_empty() && !delta.contains_key("role"));
        let token = has_output && choice["finish_reason"].is_null();
        self.tokens += u32::from(token);
        (token || !text.is_empty()).then(|| text.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_chunks_with_output_count_as_tokens() {
        let chunks = [
            json!({"choices": [{"delta": {}, "finish_reason": null}]}),
            json!({"choices": [{"delta": {"role": "assistant", "content": ""}, "finish_reason": null}]}),
            json!({"choices": [{"delta": {"content": "Grüß"}, "finish_reason": null}], "usage": null}),
            json!({"choices": [{"delta": {"content": ""}, "finish_reason": null}]}),
            json!({"choices": [{"delta": {"content": "!"}, "finish_reason": "stop"}], "millrace": {"attempts": 1}}),
            json!({"choices": [], "usage": {"prompt_tokens": 7}}),
        ];
        let mut parser = Parser::default();
        let texts = Vec::from_iter(chunks.iter().filter_map(|chunk| parser.read(chunk)));
        assert_eq!(texts, ["Grüß", "", "!"]);
        assert_eq!((parser.answer.text.as_str(), parser.tokens), ("Grüß!", 2));
        assert_eq!((&parser.answer.usage["prompt_tokens"], &parser.answer.timings["attempts"]), (&json!(7), &json!(1)));
    }
}
