//! A client of a server's OpenAI API, and the flags that name the server, for `chat`, `agent-config` and `run-batch`.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use reqwest::{Client, RequestBuilder, Response, StatusCode, Url};
use serde_json::Value;

use crate::api_address::client_for;
use crate::chat::sse::EVENT_BYTES_MAX;
use crate::exit::Exit;
use crate::local::{Endpoint, Secret};
use crate::servers::{Access, LocalServer};

/// The variable with the API key. OPENAI_API_KEY is never read, because it usually holds the key of another service.
pub(crate) const KEY_VARIABLE: &str = "MILLRACE_API_KEY";
const DEFAULT_URL: &str = "http://localhost:8000";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for the next bytes. A long prompt on a CPU takes minutes.
const READ_TIMEOUT: Duration = Duration::from_secs(900);

#[derive(Args, Clone, Debug)]
pub struct ApiArgs {
    /// The server, with or without /v1 [default: the newest local cluster, or http://localhost:8000]
    #[arg(long, value_parser = parse_url, conflicts_with = "port")]
    url: Option<Url>,
    #[command(flatten)]
    server: LocalServer,
    /// The model [default: the server's first]
    #[arg(long, visible_alias = "model", value_name = "NAME")]
    pub model_name: Option<String>,
    /// The API key [default: the local cluster's --api-key, or else MILLRACE_API_KEY]
    #[arg(long, value_name = "KEY")]
    api_key: Option<Secret>,
}

fn parse_url(text: &str) -> Result<Url, String> {
    let url = Url::parse(&if text.contains("://") { text.into() } else { format!("http://{text}") }).map_err(|e| e.to_string())?;
    if ["http", "https"].contains(&url.scheme()) { Ok(url) } else { Err("expected an http or https URL".into()) }
}

pub struct Server {
    pub client: Client,
    /// Ends in `/v1`.
    pub base: String,
    key: Option<String>,
}

impl Server {
    pub fn of(args: &ApiArgs) -> Result<Self> {
        Self::with_timeout(args, READ_TIMEOUT)
    }

    pub(crate) fn with_timeout(args: &ApiArgs, read_timeout: Duration) -> Result<Self> {
        let dir = if args.url.is_none() { args.server.resolve(Access::Read)? } else { None };
        let local = dir.map(|dir| Endpoint::of(&dir)).transpose()?;
        let (url, client) = match (&args.url, &local) {
            (Some(url), _) => (url.to_string(), client_for(url.as_str())?),
            (None, Some(local)) => (local.api.local_url(), local.api.client()?),
            (None, None) => (DEFAULT_URL.to_owned(), millrace_http_client::builder().no_proxy()),
        };
        let base = format!("{}/v1", url.trim_end_matches('/').trim_end_matches("/v1"));
        let client = client.connect_timeout(CONNECT_TIMEOUT).read_timeout(read_timeout);
        let key = args.api_key.clone().map(|key| key.0).or(local.and_then(|local| local.key));
        let key = key.or_else(|| std::env::var(KEY_VARIABLE).ok().filter(|key| !key.is_empty()));
        Ok(Self { client: client.build()?, base, key })
    }

    /// The entries of `/v1/models`.
    pub async fn models(&self) -> Result<Vec<Value>> {
        let response = self.send(self.client.get(format!("{}/models", self.base))).await?;
        let list: Value = response.json().await.context("the list of models")?;
        Ok(list["data"].as_array().cloned().unwrap_or_default())
    }

    pub(crate) async fn first_model(&self) -> Result<String> {
        let models = self.models().await?;
        Ok(models.first().and_then(|model| model["id"].as_str()).context("the server lists no model")?.into())
    }

    pub(crate) fn with_key(&self, request: RequestBuilder) -> RequestBuilder {
        self.key.iter().fold(request, RequestBuilder::bearer_auth)
    }

    pub async fn send(&self, request: RequestBuilder) -> Result<Response> {
        let mut response = self.with_key(request).send().await.map_err(|error| {
            let message = format!("{:#}", anyhow::Error::from(error));
            Exit::Unavailable.hinted(message, "start a server with `millctl serve MODEL`, or give its --url")
        })?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let mut body = Vec::new();
        while let Some(bytes) = response.chunk().await.ok().flatten().filter(|_| body.len() < EVENT_BYTES_MAX) {
            body.extend_from_slice(&bytes);
        }
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let message = format!("{status}: {}", body["error"]["message"].as_str().unwrap_or(&self.base));
        Err(match status {
            StatusCode::UNAUTHORIZED => {
                Exit::Denied.hinted(message, "give --api-key, or set MILLRACE_API_KEY; OPENAI_API_KEY is not sent")
            }
            StatusCode::NOT_FOUND => Exit::NotFound.error(message),
            _ => Exit::Failed.error(message),
        })
    }
}
