//! HTTP requests to the Hub, and what its refusals mean. Uses the system's CA certificates and proxy variables.

use std::error::Error;
use std::io::Read;
use std::time::Duration;

use reqwest::blocking::Response;
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue, LOCATION, RANGE};
use reqwest::redirect::Policy;
use reqwest::{Method, StatusCode, Url};
use serde_json::Value;

use super::retry::{self, RETRIES_MAX, WAIT_MAX};
use super::{Hub, HubError, HubErrorKind, ModelId, Progress, Result, variable};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for a response or for its next bytes, unless `HF_HUB_DOWNLOAD_TIMEOUT` sets another.
const READ_TIMEOUT_SECS: u32 = 60;
const REDIRECTS_MAX: usize = 10;
const ERROR_BYTES_MAX: u64 = 16 << 10;

pub(super) struct Client<'a> {
    http: reqwest::blocking::Client,
    endpoint: String,
    authorization: Option<HeaderValue>,
    repository: String,
    /// Is told of each wait before a retry. Without it nothing is retried.
    waiting: Option<Progress<'a>>,
    sleep: fn(Duration),
}

impl<'a> Client<'a> {
    pub(super) fn new(hub: &Hub, id: &ModelId, waiting: Option<Progress<'a>>) -> Result<Self> {
        let wrong = |message: String| HubError::new(HubErrorKind::Settings, message);
        if !hub.endpoint.starts_with("http://") && !hub.endpoint.starts_with("https://") {
            return Err(wrong(format!("HF_ENDPOINT {:?}: expected an http:// or https:// URL", hub.endpoint)));
        }
        // Secrets made from files often end in a newline.
        let token = hub.token.as_deref().map(str::trim).filter(|token| !token.is_empty());
        let authorization = token.map(|token| HeaderValue::try_from(format!("Bearer {token}"))).transpose();
        let timeout = variable("HF_HUB_DOWNLOAD_TIMEOUT").and_then(|seconds| seconds.parse().ok()).unwrap_or(READ_TIMEOUT_SECS);
        let builder = reqwest::blocking::ClientBuilder::from(millrace_http_client::builder());
        let builder = builder.user_agent(concat!("millrace/", env!("CARGO_PKG_VERSION")));
        let builder = builder.connect_timeout(CONNECT_TIMEOUT).timeout(Duration::from_secs(timeout.into()));
        Ok(Self {
            http: builder.redirect(Policy::none()).build().map_err(|error| causes(&error))?,
            endpoint: hub.endpoint.trim_end_matches('/').into(),
            authorization: authorization.map_err(|_| wrong("HF_TOKEN has characters that no token has".into()))?,
            repository: id.repository.clone(),
            waiting,
            sleep: std::thread::sleep,
        })
    }

    /// Requests `path` from `offset_bytes` on. A server that ignores the offset answers 200 instead of 206.
    pub(super) fn get(&self, path: &str, offset_bytes: u64) -> Result<Response> {
        let range = HeaderValue::try_from(format!("bytes={offset_bytes}-")).ok().filter(|_| offset_bytes > 0);
        self.send(&Method::GET, path, &range.map(|range| (RANGE, range)).into_iter().collect())
    }

    /// Requests the first `count` bytes of `path`.
    pub(super) fn get_first(&self, path: &str, count: u64) -> Result<Response> {
        let range = HeaderValue::try_from(format!("bytes=0-{}", count - 1)).expect("a range is a valid header");
        self.send(&Method::GET, path, &HeaderMap::from_iter([(RANGE, range)]))
    }

    /// The ETag of a file, where the server tells it.
    pub(super) fn etag(&self, path: &str) -> Option<String> {
        let response = self.send(&Method::HEAD, path, &HeaderMap::new()).ok()?;
        let etag = ["x-linked-etag", "etag"].into_iter().find_map(|name| response.headers().get(name))?;
        Some(etag.to_str().ok()?.trim_start_matches("W/").trim_matches('"').into())
    }

    /// Waits out rate limits and brief errors.
    fn send(&self, method: &Method, path: &str, headers: &HeaderMap) -> Result<Response> {
        let mut retries = 0;
        loop {
            let response = self.follow(method, path, headers)?;
            if !response.status().is_client_error() && !response.status().is_server_error() {
                return Ok(response);
            }
            let (wait, error) = (retry::wait(response.status(), response.headers(), retries), self.refusal(response));
            let (Some(wait), Some(waiting)) = (wait, self.waiting) else { return Err(error.finally()) };
            if wait > WAIT_MAX {
                return Err(HubError::failed(format_args!("{error}; try again in {} s", wait.as_secs())).finally());
            }
            if retries == RETRIES_MAX {
                return Err(error.within(format_args!("after {RETRIES_MAX} retries")).finally());
            }
            retries += 1;
            waiting(&format!("{error}; retry {retries} of {RETRIES_MAX} in {} s", wait.as_secs()));
            (self.sleep)(wait);
        }
    }

    /// Follows redirects here, because reqwest gives a second host the token when that host redirects to itself. A HEAD request
    /// stops before another host: the Hub's own response describes the file, the CDN's does not.
    fn follow(&self, method: &Method, path: &str, headers: &HeaderMap) -> Result<Response> {
        let mut url = Url::parse(&format!("{}/{path}", self.endpoint)).map_err(|error| causes(&error).within(&self.endpoint))?;
        let hub = url.origin();
        for _ in 0..=REDIRECTS_MAX {
            let mut request = self.http.request(method.clone(), url.clone()).headers(headers.clone());
            if let Some(authorization) = self.authorization.as_ref().filter(|_| url.origin() == hub) {
                request = request.header(AUTHORIZATION, authorization);
            }
            // Without the URL: one of the CDN is long and carries a signature.
            let response = request.send().map_err(|error| causes(&error.without_url()).within(&self.endpoint))?;
            match redirect(&url, &response) {
                Some(next) if method != Method::HEAD || next.origin() == hub => url = next,
                _ => return Ok(response),
            }
        }
        Err(HubError::failed(format_args!("{}: more than {REDIRECTS_MAX} redirects", self.endpoint)))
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
            StatusCode::TOO_MANY_REQUESTS if self.authorization.is_none() => {
                (HubErrorKind::Failed, "; anonymous requests share a low limit for each IP address: set HF_TOKEN".into())
            }
            _ => (HubErrorKind::Failed, String::new()),
        };
        HubError::new(kind, format_args!("{} answered HTTP {status}{said}{cure}", self.endpoint))
    }
}

/// Where a response to a request for `url` redirects.
fn redirect(url: &Url, response: &Response) -> Option<Url> {
    let location = response.headers().get(LOCATION).filter(|_| response.status().is_redirection())?;
    let mut next = url.join(str::from_utf8(location.as_bytes()).ok()?).ok()?;
    // A mirror's credentials may be part of its URL.
    if next.origin() == url.origin() {
        next.set_username(url.username()).and_then(|()| next.set_password(url.password())).ok()?;
    }
    Some(next)
}

/// An error with all its sources; reqwest's own message does not name the cause.
pub(super) fn causes(error: &(dyn Error + 'static)) -> HubError {
    let chain = std::iter::successors(Some(error), |&error| error.source());
    HubError::failed(chain.map(ToString::to_string).collect::<Vec<_>>().join(": "))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::sync::mpsc;

    use super::*;

    /// Answers a request for `/ID/REST` with a redirect to `/REST` on server `ID`, and any other with 200. Reports each request's
    /// server and whether it had the token and the range.
    fn servers() -> ([String; 2], mpsc::Receiver<(usize, bool, bool)>) {
        let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let urls = listeners.each_ref().map(|listener| format!("http://{}", listener.local_addr().unwrap()));
        let (report, requests) = mpsc::channel();
        for (id, listener) in listeners.into_iter().enumerate() {
            let (urls, report) = (urls.clone(), report.clone());
            std::thread::spawn(move || {
                for mut stream in listener.incoming().map(std::result::Result::unwrap) {
                    let lines = BufReader::new(&stream).lines().map_while(std::result::Result::ok);
                    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                    let has = |header: &str| head.iter().any(|line| line == header);
                    report.send((id, has("authorization: Bearer secret"), has("range: bytes=7-"))).unwrap();
                    let status = match head[0].split(' ').nth(1).unwrap()[1..].split_once('/') {
                        Some((to, rest)) => format!("302 Found\r\nlocation: {}/{rest}", urls[to.parse::<usize>().unwrap()]),
                        None => "200 OK".into(),
                    };
                    let response = format!("HTTP/1.1 {status}\r\netag: \"{id}\"\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
                    stream.write_all(response.as_bytes()).unwrap();
                }
            });
        }
        (urls, requests)
    }

    fn client(endpoint: &str) -> Client<'static> {
        let hub = Hub { endpoint: endpoint.into(), token: Some("secret".into()), ..Hub::from_env() };
        Client::new(&hub, &"org/model".parse().unwrap(), None).unwrap()
    }

    /// What an anonymous request comes to, and says meanwhile, at a server that gives these answers in turn.
    fn outcome(answers: Vec<&'static str>) -> (std::result::Result<u16, String>, Vec<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for (answer, mut stream) in answers.into_iter().zip(listener.incoming().map(std::result::Result::unwrap)) {
                BufReader::new(&stream)
                    .lines()
                    .map_while(std::result::Result::ok)
                    .take_while(|line| !line.is_empty())
                    .for_each(drop);
                write!(stream, "HTTP/1.1 {answer}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").unwrap();
            }
        });
        let (tell, told) = mpsc::channel();
        let waiting = |line: &str| tell.send(line.replace(&endpoint, "HUB")).unwrap();
        let client = Client { authorization: None, waiting: Some(&waiting), sleep: drop, ..client(&endpoint) };
        let status = client.get("file", 0).map(|response| response.status().as_u16());
        (status.map_err(|error| error.to_string().replace(&endpoint, "HUB")), told.try_iter().collect())
    }

    #[test]
    fn rate_limits_and_brief_errors_are_waited_out_within_bounds() {
        let (status, told) = outcome(vec!["429 x\r\nratelimit: \"api\";r=0;t=299", "503 x", "200 OK"]);
        assert_eq!(status, Ok(200));
        assert!(told[0].ends_with("set HF_TOKEN; retry 1 of 5 in 300 s"), "{told:?}");
        assert_eq!(told[1..], ["HUB answered HTTP 503 Service Unavailable; retry 2 of 5 in 2 s"]);
        assert_eq!(outcome(vec!["502 x"; 6]).0, Err("after 5 retries: HUB answered HTTP 502 Bad Gateway".into()));
        let (status, told) = outcome(vec!["429 x\r\nretry-after: 86400"]);
        assert!(told.is_empty() && status.unwrap_err().ends_with("set HF_TOKEN; try again in 86401 s"));
        assert_eq!(outcome(vec!["404 x"]).1, [""; 0]);
    }

    #[test]
    fn only_the_hub_gets_the_token_however_redirects_run() {
        let ([hub, _], requests) = servers();
        assert_eq!(client(&hub).get("0/1/1/1/0/file", 7).unwrap().status(), 200);
        let expected = [0, 0, 1, 1, 1, 0].map(|server| (server, server == 0, true));
        assert_eq!(requests.try_iter().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn the_etag_is_the_hubs_own_and_redirects_are_bounded() {
        let ([hub, _], requests) = servers();
        assert_eq!(client(&hub).etag("0/1/file").as_deref(), Some("0"));
        assert_eq!(requests.try_iter().collect::<Vec<_>>(), [(0, true, false); 2]);
        let error = client(&hub).get(&format!("{}file", "1/".repeat(REDIRECTS_MAX + 1)), 0).unwrap_err();
        assert_eq!(error.to_string(), format!("{hub}: more than 10 redirects"));
    }
}
