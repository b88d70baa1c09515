//! `millctl chat`: a conversation in the terminal with any OpenAI-compatible server, with the flags of `vllm chat`.
//!
//! Standard output gets only the model's output. Reasoning, prompts and figures go to standard error.

pub mod sse;

use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use millrace_net::telemetry::tell;
use reqwest::blocking::{Client, RequestBuilder, Response};
use reqwest::{StatusCode, Url};
use serde_json::{Value, json};

use self::sse::{Chunks, EVENT_BYTES_MAX};
use crate::exit::Exit;
use crate::local::{Endpoint, Secret};
use crate::output::write_out;
use crate::running;

const DEFAULT_URL: &str = "http://localhost:8000";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for the next bytes. A long prompt on a CPU takes minutes.
const READ_TIMEOUT: Duration = Duration::from_secs(900);

#[derive(Args, Clone, Debug)]
#[command(after_help = "Example:\n  millctl chat\n  millctl chat --url http://10.0.0.1:8000/v1 -q 'Why is the sky blue?'")]
pub struct ChatArgs {
    /// The server, with or without /v1 [default: the newest local cluster, or http://localhost:8000]
    #[arg(long, value_parser = parse_url)]
    url: Option<Url>,
    /// The directory of a local cluster, in place of --url
    #[arg(long, env = "MILLRACE_DIR")]
    dir: Option<PathBuf>,
    /// The model [default: the server's first]
    #[arg(long, visible_alias = "model", value_name = "NAME")]
    model_name: Option<String>,
    /// The API key [default: the local cluster's --api-key, or else OPENAI_API_KEY]
    #[arg(long, value_name = "KEY")]
    api_key: Option<Secret>,
    /// A system message
    #[arg(long, value_name = "TEXT")]
    system_prompt: Option<String>,
    /// Send one message, print the response and exit
    #[arg(short, long, value_name = "MESSAGE")]
    quick: Option<String>,
    /// Most tokens of a response
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_tokens: Option<u32>,
    /// Sampling temperature [default: the model's]
    #[arg(long)]
    temperature: Option<f64>,
    /// Print the TTFT and the output speed after each response
    #[arg(long)]
    stats: bool,
}

fn parse_url(text: &str) -> Result<Url, String> {
    let url = Url::parse(&if text.contains("://") { text.into() } else { format!("http://{text}") }).map_err(|e| e.to_string())?;
    if ["http", "https"].contains(&url.scheme()) { Ok(url) } else { Err("expected an http or https URL".into()) }
}

/// Blocks, so it must not run on the async runtime.
pub fn run(args: &ChatArgs) -> Result<()> {
    let server = Server::of(args)?;
    let model = args.model_name.clone().map_or_else(|| server.first_model(), Ok)?;
    let system: Vec<Value> = args.system_prompt.iter().map(|text| json!({"role": "system", "content": text})).collect();
    let mut chat = Chat { args, server, model, messages: system.clone() };
    if let Some(message) = &args.quick {
        return chat.turn(message);
    }
    let is_terminal = io::stdin().is_terminal();
    if is_terminal {
        tell(&format!("{} at {}. /clear starts over, Ctrl-D exits.", chat.model, chat.server.base));
    }
    while let Some(line) = read_line(is_terminal)? {
        match line.trim() {
            "" => {}
            "/clear" => chat.messages.clone_from(&system),
            "/exit" => break,
            message => match chat.turn(message) {
                Err(error) if is_terminal => tell(&format!("error: {error:#}")),
                result => result?,
            },
        }
    }
    Ok(())
}

fn read_line(is_terminal: bool) -> Result<Option<String>> {
    if is_terminal {
        write!(io::stderr(), "> ")?;
    }
    let mut line = String::new();
    Ok((io::stdin().read_line(&mut line).context("reading standard input")? > 0).then_some(line))
}

struct Server {
    client: Client,
    /// Ends in `/v1`.
    base: String,
    key: Option<String>,
}

impl Server {
    fn of(args: &ChatArgs) -> Result<Self> {
        let dir = args.dir.clone().or_else(running::newest).filter(|_| args.url.is_none());
        let local = dir.map(|dir| Endpoint::of(&dir)).transpose()?;
        let url = args.url.as_ref().map(Url::as_str).or(local.as_ref().map(|local| local.url.as_str())).unwrap_or(DEFAULT_URL);
        let base = format!("{}/v1", url.trim_end_matches('/').trim_end_matches("/v1"));
        let client = Client::builder().connect_timeout(CONNECT_TIMEOUT).timeout(READ_TIMEOUT);
        let client = if args.url.is_some() { client } else { client.no_proxy() };
        let key = args.api_key.clone().map(|key| key.0).or(local.and_then(|local| local.key));
        Ok(Self { client: client.build()?, base, key: key.or_else(|| std::env::var("OPENAI_API_KEY").ok()) })
    }

    fn first_model(&self) -> Result<String> {
        let models: Value = self.send(self.client.get(format!("{}/models", self.base)))?.json().context("the list of models")?;
        Ok(models["data"][0]["id"].as_str().context("the server lists no model")?.into())
    }

    fn send(&self, request: RequestBuilder) -> Result<Response> {
        let response = self.key.iter().fold(request, RequestBuilder::bearer_auth).send().map_err(|error| {
            let message = format!("{:#}", anyhow::Error::from(error));
            Exit::Unavailable.hinted(message, "start a server with `millctl serve MODEL`, or give its --url")
        })?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body: Value = serde_json::from_reader(response.take(EVENT_BYTES_MAX as u64)).unwrap_or_default();
        let message = format!("{status}: {}", body["error"]["message"].as_str().unwrap_or(&self.base));
        Err(match status {
            StatusCode::UNAUTHORIZED => Exit::Denied.hinted(message, "give --api-key, or set OPENAI_API_KEY"),
            StatusCode::NOT_FOUND => Exit::NotFound.error(message),
            _ => Exit::Failed.error(message),
        })
    }
}

struct Chat<'a> {
    args: &'a ChatArgs,
    server: Server,
    model: String,
    messages: Vec<Value>,
}

impl Chat<'_> {
    /// A turn that fails is left out of the conversation.
    fn turn(&mut self, message: &str) -> Result<()> {
        let mut messages = self.messages.clone();
        messages.push(json!({"role": "user", "content": message}));
        let mut body =
            json!({"model": self.model, "messages": messages, "stream": true, "stream_options": {"include_usage": true}});
        self.args.max_tokens.into_iter().for_each(|tokens| body["max_tokens"] = tokens.into());
        self.args.temperature.into_iter().for_each(|temperature| body["temperature"] = temperature.into());
        let asked = Instant::now();
        let response = self.server.send(self.server.client.post(format!("{}/chat/completions", self.server.base)).json(&body))?;
        let reply = Reply::read(BufReader::new(response), |text| write_out(text).map(drop));
        write_out("\n")?;
        let reply = reply?;
        if let Some(first) = reply.first.filter(|_| self.args.stats) {
            let speed = reply.tokens.saturating_sub(1) as f64 / first.elapsed().as_secs_f64();
            tell(&format!("TTFT {} ms, {} tokens, {speed:.1} tokens/s", (first - asked).as_millis(), reply.tokens));
        }
        messages.push(json!({"role": "assistant", "content": reply.content}));
        self.messages = messages;
        Ok(())
    }
}

#[derive(Debug, Default)]
struct Reply {
    content: String,
    tokens: u64,
    /// When the first text came.
    first: Option<Instant>,
}

impl Reply {
    /// Reads server-sent events up to `[DONE]`, and gives each piece of content to `show`.
    fn read(mut events: impl BufRead, mut show: impl FnMut(&str) -> Result<()>) -> Result<Self> {
        let (mut reply, mut chunks) = (Self::default(), Chunks::default());
        while !chunks.is_done() {
            let mut line = Vec::new();
            if events.by_ref().take(EVENT_BYTES_MAX as u64).read_until(b'\n', &mut line).context("the stream broke")? == 0 {
                bail!("the stream ended early");
            }
            // The stream may end without a newline.
            if line.len() < EVENT_BYTES_MAX {
                line.push(b'\n');
            }
            chunks.push(&line);
            while let Some(chunk) = chunks.pop()? {
                show(reply.take(&chunk))?;
            }
        }
        Ok(reply)
    }

    /// Returns the chunk's content.
    fn take<'a>(&mut self, chunk: &'a Value) -> &'a str {
        let delta = &chunk["choices"][0]["delta"];
        let reasoning = delta["reasoning"].as_str().or(delta["reasoning_content"].as_str()).unwrap_or_default();
        let content = delta["content"].as_str().unwrap_or_default();
        if !reasoning.is_empty() || !content.is_empty() {
            self.first.get_or_insert_with(Instant::now);
        }
        let _ = write!(io::stderr(), "{reasoning}");
        self.tokens = chunk["usage"]["completion_tokens"].as_u64().unwrap_or(self.tokens);
        self.content.push_str(content);
        content
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(events: &str) -> Result<Reply> {
        Reply::read(events.as_bytes(), |_| Ok(()))
    }

    #[test]
    fn a_reply_is_complete_only_after_done() {
        let piece = |text: &str| format!("data: {}\r\n\r\n", json!({"choices": [{"delta": {"content": text}}]}));
        let begun = format!(": ping\n\n{}{}", piece("Grü"), piece("ß"));
        let reply =
            read(&format!("{begun}data:{{\"choices\":[],\"usage\":{{\"completion_tokens\":2}}}}\n\ndata: [DONE]\n\n")).unwrap();
        assert_eq!((reply.content.as_str(), reply.tokens), ("Grüß", 2));
        assert!(read(&begun).unwrap_err().to_string().contains("ended early"));
        assert_eq!(read(&format!("{begun}data: {{\"error\":{{\"message\":\"gone\"}}}}\n\n")).unwrap_err().to_string(), "gone");
    }
}
