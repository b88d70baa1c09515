//! `millctl model test`: requests a short completion from each model, as a client would. `helm test` runs it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::{Value, json};

use crate::api_address::client_for;
use crate::exit::Exit;
use crate::local::Endpoint;
use crate::output::Shape;
use crate::servers;
use crate::table::{Column, Page, column};

const OUTPUT_TOKENS: u64 = 4;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const COLUMNS: &[Column] = &[column("MODEL", "name"), column("TOKENS", "tokens")];

#[derive(Args, Debug)]
pub struct TestArgs {
    /// The names under which the models are served
    #[arg(required = true)]
    models: Vec<String>,
    /// Base URL of the API
    #[arg(long, default_value = "http://127.0.0.1:8080")]
    url: String,
    /// The API port of a server on this machine, in place of --url
    #[arg(long, conflicts_with = "url")]
    port: Option<u16>,
    /// API key
    #[arg(long, env = "MILLRACE_API_KEY", hide_env_values = true)]
    key: Option<String>,
    #[command(flatten)]
    shape: Shape,
}

pub async fn run(args: &TestArgs) -> Result<()> {
    if !args.url.starts_with("http://") && !args.url.starts_with("https://") {
        return Err(Exit::Usage.error(format!("{:?}: expected an http:// or https:// URL", args.url)));
    }
    let base = match args.port {
        Some(port) => Endpoint::of(&servers::at_port(port)?)?.api.local_url(),
        None => args.url.clone(),
    };
    let url = format!("{}/v1/completions", base.trim_end_matches('/').trim_end_matches("/v1"));
    let client = client_for(&url)?.connect_timeout(CONNECT_TIMEOUT).timeout(REQUEST_TIMEOUT).build()?;
    // Secrets made from files often end in a newline.
    let key = args.key.as_deref().map(str::trim).filter(|key| !key.is_empty());
    let mut rows = Vec::new();
    for model in &args.models {
        let request = key.into_iter().fold(client.post(&url), reqwest::RequestBuilder::bearer_auth);
        rows.push(complete(request, model).await.with_context(|| format!("model {model}: {url}"))?);
    }
    args.shape.print(&json!({"models": rows}), &Page::new().table(COLUMNS, &rows).named("model", "name", &rows))
}

async fn complete(request: reqwest::RequestBuilder, model: &str) -> Result<Value> {
    // Token ids also work for models without a tokenizer.
    let body = json!({"model": model, "prompt": [5, 6, 7, 8], "max_tokens": OUTPUT_TOKENS, "ignore_eos": true});
    let response = request.json(&body).send().await.map_err(reqwest::Error::without_url)?;
    let (status, response) = (response.status(), response.json::<Value>().await);
    if !status.is_success() {
        return Err(refusal(status, &response.unwrap_or_default()));
    }
    let response = response.context("the response is not JSON")?;
    let tokens = &response["usage"]["completion_tokens"];
    ensure!(*tokens == OUTPUT_TOKENS, "expected {OUTPUT_TOKENS} tokens, got {response}");
    Ok(json!({"name": model, "tokens": tokens}))
}

/// An error with the server's message and a matching exit code.
fn refusal(status: reqwest::StatusCode, body: &Value) -> anyhow::Error {
    let exit = match status.as_u16() {
        401 | 403 => Exit::Denied,
        404 => Exit::NotFound,
        _ => Exit::Failed,
    };
    match body["error"].as_str().or(body["error"]["message"].as_str()) {
        Some(message) => exit.error(format!("HTTP {status}: {}", message.replace(char::is_control, " "))),
        None => exit.error(format!("HTTP {status}")),
    }
}
