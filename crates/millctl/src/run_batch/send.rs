//! Sends one request of a batch over HTTP.

use std::time::Duration;

use anyhow::Result;
use millrace_api::batch::{self, Reply, Request, Row, Stop};
use reqwest::header::CONTENT_TYPE;

use crate::api_client::Server;
use crate::exit::Exit;

/// How long the server may be unreachable, or answer 503, before the job stops.
const OUTAGE_MAX: Duration = Duration::from_secs(120);

/// The request's row. An error concerns the whole job, and leaves the request for the next run.
pub(super) async fn answer(server: &Server, request: &Request) -> Result<Row> {
    let send = || async { post(server, request).await.map_err(|error| format!("{error:#}")) };
    match batch::answer(OUTAGE_MAX, send).await {
        Ok(reply) => Ok(Row::of(request, &reply)),
        Err(Stop::Denied(message)) => Err(Exit::Denied.error(message)),
        Err(Stop::Unavailable(cause)) => {
            let message = format!("the server has been unavailable for {} s: {cause}", OUTAGE_MAX.as_secs());
            Err(Exit::Unavailable.hinted(message, "the same command resumes the job"))
        }
    }
}

async fn post(server: &Server, request: &Request) -> Result<Reply> {
    let post = server.client.post(format!("{}/{}", server.base, request.route)).header(CONTENT_TYPE, "application/json");
    let response = server.with_key(post).body(request.body.clone()).send().await?;
    Ok(Reply { status: response.status().as_u16(), headers: response.headers().clone(), body: response.bytes().await? })
}
