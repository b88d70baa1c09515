//! The blocking HTTP client of `model pull` and `model test`. It uses the system's CA certificates and proxy variables.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;
use ureq::config::RedirectAuthHeaders;
use ureq::http::Response;
use ureq::tls::{Certificate, TlsConfig};
use ureq::{Agent, Body, RequestBuilder};

use crate::exit::Exit;

/// Bounds a whole request. A longer download resumes with a new one.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Client {
    agent: Agent,
    base_url: String,
    token: Option<String>,
}

impl Client {
    pub fn new(base_url: &str, token: Option<&str>) -> Result<Self> {
        if !base_url.starts_with("http://") && !base_url.starts_with("https://") {
            return Err(Exit::Usage.error(format!("{base_url:?}: expected an http:// or https:// URL")));
        }
        let roots = rustls_native_certs::load_native_certs().certs;
        let tls = TlsConfig::builder()
            .root_certs(roots.iter().map(|der| Certificate::from_der(der).to_owned()).into())
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = Agent::config_builder()
            .tls_config(tls.build())
            .http_status_as_error(false)
            .redirect_auth_headers(RedirectAuthHeaders::SameHost)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_global(Some(REQUEST_TIMEOUT));
        // Secrets made from files often end in a newline.
        let token = token.map(str::trim).filter(|token| !token.is_empty()).map(str::to_owned);
        Ok(Self { agent: config.build().into(), base_url: base_url.trim_end_matches('/').to_owned(), token })
    }

    /// Requests `path` from `offset_bytes` on. A server that ignores the offset answers 200 instead of 206.
    pub fn get(&self, path: &str, offset_bytes: u64) -> Result<Response<Body>> {
        let url = format!("{}/{path}", self.base_url);
        let mut request = self.authorized(self.agent.get(&url));
        if offset_bytes > 0 {
            request = request.header("range", format!("bytes={offset_bytes}-"));
        }
        successful(request.call()).context(url)
    }

    pub fn post(&self, path: &str, body: &Value) -> Result<Response<Body>> {
        let url = format!("{}/{path}", self.base_url);
        successful(self.authorized(self.agent.post(&url)).content_type("application/json").send(body.to_string())).context(url)
    }

    fn authorized<B>(&self, request: RequestBuilder<B>) -> RequestBuilder<B> {
        match &self.token {
            Some(token) => request.header("authorization", format!("Bearer {token}")),
            None => request,
        }
    }
}

pub fn read_json(mut response: Response<Body>) -> Result<Value> {
    serde_json::from_slice(&response.body_mut().read_to_vec()?).context("the response is not JSON")
}

/// Turns an error status into an error with the server's message and a matching exit code.
fn successful(response: Result<Response<Body>, ureq::Error>) -> Result<Response<Body>> {
    let response = response?;
    let status = response.status();
    let exit = match status.as_u16() {
        200..300 => return Ok(response),
        401 | 403 => Exit::Denied,
        404 => Exit::NotFound,
        _ => Exit::Failed,
    };
    let body = read_json(response).unwrap_or_default();
    Err(match body["error"].as_str().or(body["error"]["message"].as_str()) {
        Some(message) => exit.error(format!("HTTP {status}: {}", message.replace(char::is_control, " "))),
        None => exit.error(format!("HTTP {status}")),
    })
}
