//! Sends one request of a batch until its answer is final.

use std::time::{Duration, Instant};

use anyhow::Result;
use reqwest::header::{CONTENT_TYPE, HeaderMap};
use serde_json::Value;

use super::input::Request;
use super::output::{Failure, Response, Row};
use crate::api_client::Server;
use crate::exit::Exit;

/// How long the server may be unreachable, or answer 503, before the job stops.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
/// Tries of a request that fails on the server.
const TRIES_MAX: u32 = 3;
const RETRY_AFTER_S_MAX: u64 = 60;

struct Reply {
    status: u16,
    headers: HeaderMap,
    body: Value,
}

/// The request's row. An error concerns the whole job, and leaves the request for the next run.
pub(super) async fn answer(server: &Server, request: &Request) -> Result<Row> {
    let mut tries = 1;
    let mut outage = None;
    loop {
        let sent = Instant::now();
        let reply = post(server, request).await;
        // A server that had the request for so long was up meanwhile.
        if sent.elapsed() > OUTAGE_MAX {
            outage = None;
        }

        let wait_s = reply.as_ref().ok().and_then(|reply| reply.header("retry-after")?.parse().ok()).unwrap_or(1);
        match reply {
            Err(error) => note_outage(&mut outage, &format!("{error:#}"))?,
            Ok(reply) => match reply.status {
                401 => return Err(Exit::Denied.error(reply.message())),
                429 if reply.header("x-should-retry") != Some("false") => outage = None,
                503 => note_outage(&mut outage, &reply.message())?,
                408 | 500.. if tries < TRIES_MAX => tries += 1,
                _ => return Ok(reply.into_row(request)),
            },
        }

        let wait = Duration::from_secs(u64::clamp(wait_s, 1, RETRY_AFTER_S_MAX));
        tokio::time::sleep(wait.mul_f32(rand::random_range(1.0..2.0))).await;
    }
}

fn note_outage(since: &mut Option<Instant>, cause: &str) -> Result<()> {
    if since.get_or_insert_with(Instant::now).elapsed() < OUTAGE_MAX {
        return Ok(());
    }
    let message = format!("the server has been unavailable for {} s: {cause}", OUTAGE_MAX.as_secs());
    Err(Exit::Unavailable.hinted(message, "the same command resumes the job"))
}

async fn post(server: &Server, request: &Request) -> Result<Reply> {
    let post = server.client.post(format!("{}/{}", server.base, request.route)).header(CONTENT_TYPE, "application/json");
    let response = server.with_key(post).body(request.body.clone()).send().await?;
    let status = response.status().as_u16();
    let headers = response.headers().clone();
    let bytes = response.bytes().await?;
    let body = serde_json::from_slice(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into());
    Ok(Reply { status, headers, body })
}

impl Reply {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    fn message(&self) -> String {
        let unexplained = || format!("status {} with a body that is not the API's", self.status);
        self.body["error"]["message"].as_str().map_or_else(unexplained, str::to_owned)
    }

    fn into_row(self, request: &Request) -> Row {
        let error = (self.status != 200 || !self.body.is_object()).then(|| Failure {
            code: self.body["error"]["code"].as_str().unwrap_or("request_failed").into(),
            message: format!("line {}: {}", request.line, self.message()),
            line: request.line,
        });
        let request_id = self.header("x-request-id").unwrap_or_default().into();
        let response = Some(Response { status_code: self.status, request_id, body: self.body });
        Row { id: request.id.clone(), custom_id: request.custom_id.clone(), response, error }
    }
}
