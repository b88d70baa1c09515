//! Sends a request that nobody waits for, until its answer is final.

use std::time::{Duration, Instant};

use axum::http::HeaderMap;
use bytes::Bytes;
use serde_json::Value;

/// Tries of a request that fails on the server.
const TRIES_MAX: u32 = 3;
const RETRY_AFTER_S_MAX: u64 = 60;

pub struct Reply {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

/// Why a whole batch cannot go on, with the server's words.
#[derive(Debug)]
pub enum Stop {
    Denied(String),
    Unavailable(String),
}

/// Decides whether a request is sent again.
pub struct Retry {
    tries: u32,
    /// How long the server may be unreachable, or answer 503.
    outage_max: Duration,
    outage_since: Option<Instant>,
}

impl Reply {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// The code and the message of its error.
    #[must_use]
    pub fn error(&self) -> (String, String) {
        let body: Value = serde_json::from_slice(&self.body).unwrap_or_default();
        let unexplained = || format!("status {} with a body that is not the API's", self.status);
        let message = body["error"]["message"].as_str().map_or_else(unexplained, str::to_owned);
        (body["error"]["code"].as_str().unwrap_or("request_failed").to_owned(), message)
    }
}

impl Retry {
    #[must_use]
    pub const fn new(outage_max: Duration) -> Self {
        Self { tries: 1, outage_max, outage_since: None }
    }

    /// The wait before the next try, or `None` if the reply is final. An error in place of a reply says why there was none.
    ///
    /// # Errors
    /// The key is refused, or the outage has lasted too long.
    pub fn wait_after(&mut self, sent: Instant, reply: Result<&Reply, &str>) -> Result<Option<Duration>, Stop> {
        // A server that had the request for so long was up meanwhile.
        if sent.elapsed() > self.outage_max {
            self.outage_since = None;
        }
        match reply {
            Err(cause) => self.note_outage(cause.to_owned())?,
            Ok(reply) => match reply.status {
                401 => return Err(Stop::Denied(reply.error().1)),
                429 if reply.header("x-should-retry") != Some("false") => self.outage_since = None,
                503 => self.note_outage(reply.error().1)?,
                408 | 500.. if self.tries < TRIES_MAX => self.tries += 1,
                _ => return Ok(None),
            },
        }

        let wait_s = reply.ok().and_then(|reply| reply.header("retry-after")?.parse().ok()).unwrap_or(1);
        Ok(Some(Duration::from_secs(u64::clamp(wait_s, 1, RETRY_AFTER_S_MAX)).mul_f32(rand::random_range(1.0..2.0))))
    }

    fn note_outage(&mut self, cause: String) -> Result<(), Stop> {
        let lasted = self.outage_since.get_or_insert_with(Instant::now).elapsed();
        if lasted < self.outage_max { Ok(()) } else { Err(Stop::Unavailable(cause)) }
    }
}

/// The final reply to what `post` sends.
///
/// # Errors
/// As [`Retry::wait_after`].
pub async fn answer<Sent: Future<Output = Result<Reply, String>>>(
    outage_max: Duration,
    post: impl Fn() -> Sent,
) -> Result<Reply, Stop> {
    let mut retry = Retry::new(outage_max);
    loop {
        let sent = Instant::now();
        let reply = post().await;
        match retry.wait_after(sent, reply.as_ref().map_err(String::as_str))? {
            Some(wait) => tokio::time::sleep(wait).await,
            None => return reply.map_err(Stop::Unavailable),
        }
    }
}
