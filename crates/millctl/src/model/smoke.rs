//! `millctl model test`: requests a short completion from each model, as a client would. `helm test` runs it.

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::{Value, json};

use super::client::{Client, read_json};
use crate::output::Shape;
use crate::table::{Column, Page, column};

const OUTPUT_TOKENS: u64 = 4;
const COLUMNS: &[Column] = &[column("MODEL", "name"), column("TOKENS", "tokens")];

#[derive(Args, Debug)]
pub struct TestArgs {
    /// The names under which the models are served
    #[arg(required = true)]
    models: Vec<String>,
    /// Base URL of the API
    #[arg(long, default_value = "http://127.0.0.1:8080")]
    url: String,
    /// API key
    #[arg(long, env = "MILLRACE_API_KEY", hide_env_values = true)]
    key: Option<String>,
    #[command(flatten)]
    shape: Shape,
}

pub fn run(args: &TestArgs) -> Result<()> {
    let client = Client::new(args.url.trim_end_matches('/').trim_end_matches("/v1"), args.key.as_deref())?;
    let rows = args.models.iter().map(|model| complete(&client, model).with_context(|| format!("model {model}")));
    let rows = rows.collect::<Result<Vec<_>>>()?;
    args.shape.print(&json!({"models": rows}), &Page::new().table(COLUMNS, &rows).named("model", "name", &rows))
}

fn complete(client: &Client, model: &str) -> Result<Value> {
    // Token ids also work for models without a tokenizer.
    let request = json!({"model": model, "prompt": [5, 6, 7, 8], "max_tokens": OUTPUT_TOKENS, "ignore_eos": true});
    let response = read_json(client.post("v1/completions", &request)?)?;
    let tokens = &response["usage"]["completion_tokens"];
    ensure!(*tokens == OUTPUT_TOKENS, "expected {OUTPUT_TOKENS} tokens, got {response}");
    Ok(json!({"name": model, "tokens": tokens}))
}
