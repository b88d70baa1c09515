//! HTTP requests to the Hub, and what its refusals mean. Uses the system's CA certificates and proxy variables.

use std::error::Error;
use std::io::Read;
use std::time::Duration;

use reqwest::StatusCode;
use reqwest::blocking::{RequestBuilder, Response};
use reqwest::header::{HeaderValue, RANGE};
use reqwest::redirect::Policy;
use serde_json::Value;

use super::{Hub, HubError, HubErrorKind, ModelId, Result, variable};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for a response or for its next bytes, unless `HF_HUB_DOWNLOAD_TIMEOUT` sets another.
const READ_TIMEOUT_SECS: u32 = 60;
const REDIRECTS_MAX: usize = 10;
const ERROR_BYTES_MAX: u64 = 16 << 10;

pub(super) struct Client {
    http: reqwest::blocking::Client,
    /// Stops at a redirect to another host: the Hub's own response describes the file, the CDN's does not.
    same_host: reqwest::blocking::Client,
    endpoint: String,
    authorization: Option<HeaderValue>,
    repository: String,
}

impl Client {
    pub(super) fn new(hub: &Hub, id: &ModelId) -> Result<Self> {
        let wrong = |message: String| HubError::new(HubErrorKind::Settings, message);
        if !hub.endpoint.starts_with("http://") && !hub.endpoint.starts_with("https://") {
            return Err(wrong(format!("HF_ENDPOINT {:?}: expected an http:// or https:// URL", hub.endpoint)));
        }
        // Secrets made from files often end in a newline.
        let token = hub.token.as_deref().map(str::trim).filter(|token| !token.is_empty());
        let authorization = token.map(|token| HeaderValue::try_from(format!("Bearer {token}"))).transpose();
        let timeout = variable("HF_HUB_DOWNLOAD_TIMEOUT").and_then(|seconds| seconds.parse().ok()).unwrap_or(READ_TIMEOUT_SECS);
        let build = |policy| {
            let builder = reqwest::blocking::Client::builder().user_agent(concat!("millrace/", env!("CARGO_PKG_VERSION")));
            let builder = builder.connect_timeout(CONNECT_TIMEOUT).timeout(Duration::from_secs(timeout.into()));
            builder.redirect(policy).build().map_err(|error| causes(&error))
        };
        let same_host = Policy::custom(|attempt| match attempt.previous() {
            all @ [first, ..] if all.len() < REDIRECTS_MAX && first.origin() == attempt.url().origin() => attempt.follow(),
            _ => attempt.stop(),
        });
        Ok(Self {
            http: build(Policy::limited(REDIRECTS_MAX))?,
            same_host: build(same_host)?,
            endpoint: hub.endpoint.trim_end_matches('/').into(),
            authorization: authorization.map_err(|_| wrong("HF_TOKEN has characters that no token has".into()))?,
            repository: id.repository.clone(),
        })
    }

    /// Requests `path` from `offset_bytes` on. A server that ignores the offset answers 200 instead of 206.
    pub(super) fn get(&self, path: &str, offset_bytes: u64) -> Result<Response> {
        let request = self.http.get(format!("{}/{path}", self.endpoint));
        self.send(if offset_bytes > 0 { request.header(RANGE, format!("bytes={offset_bytes}-")) } else { request })
    }

    /// The ETag of a file, where the server tells it.
    pub(super) fn etag(&self, path: &str) -> Option<String> {
        let response = self.send(self.same_host.head(format!("{}/{path}", self.endpoint))).ok()?;
        let etag = ["x-linked-etag", "etag"].into_iter().find_map(|name| response.headers().get(name))?;
        Some(etag.to_str().ok()?.trim_start_matches("W/").trim_matches('"').into())
    }

    fn send(&self, request: RequestBuilder) -> Result<Response> {
        let request = self.authorization.iter().fold(request, |request, value| request.header("authorization", value));
        // Without the URL: one of the CDN is long and carries a signature.
        let response = request.send().map_err(|error| causes(&error.without_url()).within(&self.endpoint))?;
        if response.status().is_client_error() || response.status().is_server_error() {
            return Err(self.refusal(response));
        }
        Ok(response)
    }

    fn refusal(&self, response: Response) -> HubError {
        let status = response.status();
        let gated = response.headers().get("x-error-code").is_some_and(|code| code == "GatedRepo");
        let body: Value = serde_json::from_reader(response.take(ERROR_BYTES_MAX)).unwrap_or_default();
        let said = body["error"].as_str().map(|text| format!(": {}", text.replace(char::is_control, " "))).unwrap_or_default();
        let token = if self.authorization.is_some() { "check that HF_TOKEN is valid and has access" } else { "set HF_TOKEN" };
        let (kind, cure) = match status {
            _ if gated => {
                let page = format!("{}/{}", self.endpoint, self.repository);
                (HubErrorKind::Denied, format!("; the model is gated: accept its terms at {page} and {token}"))
            }
            // The Hub does not tell strangers whether a repository exists.
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                (HubErrorKind::Denied, format!("; the model was not found, or is gated or private: check the name, or {token}"))
            }
            StatusCode::NOT_FOUND => (HubErrorKind::NotFound, "; check the name and the revision".into()),
            _ => (HubErrorKind::Failed, String::new()),
        };
        HubError::new(kind, format_args!("{} answered HTTP {status}{said}{cure}", self.endpoint))
    }
}

/// An error with all its sources; reqwest's own message does not name the cause.
pub(super) fn causes(error: &(dyn Error + 'static)) -> HubError {
    let chain = std::iter::successors(Some(error), |&error| error.source());
    HubError::failed(chain.map(ToString::to_string).collect::<Vec<_>>().join(": "))
}
