//! `millctl chat`: a conversation in the terminal with any OpenAI-compatible server, with the flags of `vllm chat`.
//!
//! Standard output gets only the model's output, with its control characters escaped. Reasoning, prompts and figures go to standard error.

mod editor;
pub mod sse;

use std::future::pending;
use std::io::{self, IsTerminal};
use std::time::Instant;

use anyhow::{Context, Result};
use clap::Args;
use http_body_util::BodyExt;
use millrace_files::escape::terminal_lines;
use millrace_telemetry::tell;
use reqwest::Response;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};

use self::editor::{Editor, Input};
use self::sse::Chunks;
use crate::api_client::{ApiArgs, Server};
use crate::output::write_out;

#[derive(Args, Clone, Debug)]
#[command(after_help = "Example:\n  millctl chat\n  millctl chat --url http://10.0.0.1:8000/v1 -q 'Why is the sky blue?'")]
pub struct ChatArgs {
    #[command(flatten)]
    api: ApiArgs,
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

/// Blocks, so it must run on a blocking thread of the async runtime.
pub fn run(args: &ChatArgs) -> Result<()> {
    let (server, runtime) = (Server::of(&args.api)?, Handle::current());
    let model = args.api.model_name.clone().map_or_else(|| runtime.block_on(server.first_model()), Ok)?;
    let mut chat = Chat { args, server, model, messages: Vec::new() };
    match &args.quick {
        Some(message) => runtime.block_on(chat.turn(message, pending())),
        None if io::stdin().is_terminal() => in_terminal(&mut chat, &runtime),
        None => from_pipe(&mut chat, &runtime),
    }
}

/// Each line is a message, and an error or Ctrl-C ends the program.
fn from_pipe(chat: &mut Chat<'_>, runtime: &Handle) -> Result<()> {
    for line in io::stdin().lines() {
        match line.context("reading standard input")?.trim() {
            "" => {}
            "/clear" => chat.messages.clear(),
            "/exit" => break,
            message => runtime.block_on(chat.turn(message, pending()))?,
        }
    }
    Ok(())
}

fn in_terminal(chat: &mut Chat<'_>, runtime: &Handle) -> Result<()> {
    let mut editor = Editor::open()?;
    tell(&format!("{} at {}. /help lists the commands, Ctrl-D exits.", chat.model, chat.server.base));
    loop {
        match editor.read()? {
            Input::Exit => return Ok(()),
            Input::Clear => chat.messages.clear(),
            Input::Message(message) => {
                let mut interrupts = signal(SignalKind::interrupt()).context("listening for Ctrl-C")?;
                let interrupted = async move { _ = interrupts.recv().await };
                if let Err(error) = runtime.block_on(chat.turn(&message, interrupted)) {
                    tell(&format!("error: {error:#}"));
                }
            }
        }
    }
}

struct Chat<'a> {
    args: &'a ChatArgs,
    server: Server,
    model: String,
    /// Without the system message.
    messages: Vec<Value>,
}

impl Chat<'_> {
    /// A turn that fails is left out of the conversation. One that is `stopped` stays as far as it came, if it has any content.
    async fn turn(&mut self, message: &str, stopped: impl Future<Output = ()>) -> Result<()> {
        let question = json!({"role": "user", "content": message});
        let (asked, mut reply) = (Instant::now(), Reply::default());
        // Dropping the response closes its connection, which cancels the request.
        tokio::select! {
            result = self.answer(&question, &mut reply) => result?,
            () = stopped => {
                write_out("\n")?;
                if reply.content.is_empty() {
                    return Ok(());
                }
            }
        }
        if let Some(first) = reply.first.filter(|_| self.args.stats && reply.is_complete) {
            let speed = reply.tokens.saturating_sub(1) as f64 / first.elapsed().as_secs_f64();
            tell(&format!("TTFT {} ms, {} tokens, {speed:.1} tokens/s", (first - asked).as_millis(), reply.tokens));
        }
        self.messages.extend([question, json!({"role": "assistant", "content": reply.content})]);
        Ok(())
    }

    async fn answer(&self, question: &Value, reply: &mut Reply) -> Result<()> {
        let system = self.args.system_prompt.as_ref().map(|text| json!({"role": "system", "content": text}));
        let messages: Vec<_> = system.iter().chain(&self.messages).chain([question]).collect();
        let mut body =
            json!({"model": self.model, "messages": messages, "stream": true, "stream_options": {"include_usage": true}});
        self.args.max_tokens.into_iter().for_each(|tokens| body["max_tokens"] = tokens.into());
        self.args.temperature.into_iter().for_each(|temperature| body["temperature"] = temperature.into());
        let request = self.server.client.post(format!("{}/chat/completions", self.server.base)).json(&body);
        let read = reply.read(self.server.send(request).await?, |text| write_out(text).map(drop)).await;
        write_out("\n")?;
        read
    }
}

#[derive(Debug, Default)]
struct Reply {
    is_complete: bool,
    content: String,
    tokens: u64,
    /// When the first text came.
    first: Option<Instant>,
}

impl Reply {
    /// Reads server-sent events up to `[DONE]`, and gives each piece of content to `show`, escaped for a terminal.
    async fn read(&mut self, response: Response, mut show: impl FnMut(&str) -> Result<()>) -> Result<()> {
        let mut chunks = Chunks::new(reqwest::Body::from(response).into_data_stream());
        while let Some(chunk) = chunks.next().await? {
            show(&terminal_lines(self.take(&chunk)))?;
        }
        self.is_complete = true;
        Ok(())
    }

    /// Returns the chunk's content.
    fn take<'a>(&mut self, chunk: &'a Value) -> &'a str {
        let delta = &chunk["choices"][0]["delta"];
        let reasoning = delta["reasoning"].as_str().or(delta["reasoning_content"].as_str()).unwrap_or_default();
        let content = delta["content"].as_str().unwrap_or_default();
        if !reasoning.is_empty() || !content.is_empty() {
            self.first.get_or_insert_with(Instant::now);
        }
        eprint!("{reasoning}");
        self.tokens = chunk["usage"]["completion_tokens"].as_u64().unwrap_or(self.tokens);
        self.content.push_str(content);
        content
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(events: &str) -> Result<Reply> {
        let (mut reply, response) = (Reply::default(), hyper::Response::new(events.to_owned()));
        tokio::runtime::Builder::new_current_thread().build()?.block_on(reply.read(response.into(), |_| Ok(())))?;
        Ok(reply)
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

    #[tokio::test]
    async fn escape_sequences_are_shown_as_text_and_stay_in_the_history() {
        let content = "a\x1b]0;title\x07\n\tb";
        let events = format!("data: {}\n\ndata: [DONE]\n\n", json!({"choices": [{"delta": {"content": content}}]}));
        let mut shown = String::new();
        let show = |text: &str| {
            shown.push_str(text);
            Ok(())
        };
        let mut reply = Reply::default();
        reply.read(hyper::Response::new(events).into(), show).await.unwrap();
        assert_eq!((shown.as_str(), reply.content.as_str()), ("a\\u{1b}]0;title\\u{7}\n\tb", content));
    }
}
