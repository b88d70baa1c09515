//! The two probes of a gateway: a small one for its readiness, and a padded one for the path to it.
//!
//! A path whose MTU is smaller than its ends believe drops every full packet. Small probes pass it, and prompts do not.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use millrace_api::probes::{PADDING_BYTES, PADDING_HEADER, STALE_HEADER, STOPPING_HEADER};
use millrace_api::timeout::while_running;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::HttpClient;

/// Time between two padded probes of a path that works.
const PADDED_INTERVAL: Duration = Duration::from_secs(1);
/// Time for the answer to a padded probe.
const PADDED_WAIT_MAX: Duration = Duration::from_millis(1500);

/// What a gateway answers to `/readyz`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// It can serve.
    Ready,
    /// It can serve, but asks that other gateways be preferred.
    Stale,
    /// It is shutting down.
    Stopping,
    /// It cannot serve; the text has its status.
    Unready(String),
}

/// Asks the gateway at `http` whether it can serve. The error says why there is no answer.
pub(crate) async fn readiness(client: &HttpClient, http: impl Display, wait_max: Duration) -> Result<Readiness, String> {
    let mut request = hyper::Request::get(format!("http://{http}/readyz"));
    if let Some(resources) = millrace_api::resources::header_value() {
        request = request.header(millrace_api::resources::HEADER, resources);
    }
    let request = request.body(Full::<Bytes>::default());
    let request = request.map_err(|error| format!("{http}: {error}"))?;
    match while_running(wait_max, client.request(request)).await {
        Ok(Ok(answer)) if answer.headers().contains_key(STOPPING_HEADER) => Ok(Readiness::Stopping),
        Ok(Ok(answer)) if !answer.status().is_success() => Ok(Readiness::Unready(format!("answers {}", answer.status()))),
        Ok(Ok(answer)) if answer.headers().contains_key(STALE_HEADER) => Ok(Readiness::Stale),
        Ok(Ok(_)) => Ok(Readiness::Ready),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("does not answer in time".into()),
    }
}

/// Whether a process says that it can serve: the inner error is its own word, the outer one says why there is none.
pub async fn is_ready(client: &HttpClient, http: impl Display, wait_max: Duration) -> Result<Result<(), String>, String> {
    match readiness(client, http, wait_max).await? {
        Readiness::Ready | Readiness::Stale => Ok(Ok(())),
        Readiness::Stopping => Ok(Err("it is stopping".into())),
        Readiness::Unready(reason) => Ok(Err(reason)),
    }
}

/// What a process answers to `/readyz`: `ready`, or why it is not.
pub async fn readiness_text(client: &HttpClient, http: impl Display, wait_max: Duration) -> Option<String> {
    let request = hyper::Request::get(format!("http://{http}/readyz")).body(Full::<Bytes>::default()).ok()?;
    let body = async { client.request(request).await.ok()?.into_body().collect().await.ok() };
    String::from_utf8(while_running(wait_max, body).await.ok()??.to_bytes().into()).ok()
}

/// Whether two padded probes in a row time out, while the gateway answers small ones.
///
/// A gateway returns the padding, so this tests both directions.
async fn drops_large_packets(client: &HttpClient, http: SocketAddr) -> bool {
    let url = format!("http://{http}/readyz");
    if !padded_probe_times_out(client, &url).await {
        return false;
    }
    // A gateway that stands still answers neither kind.
    let (times_out, small) = tokio::join!(padded_probe_times_out(client, &url), readiness(client, http, PADDED_WAIT_MAX / 2));
    times_out && small.is_ok()
}

async fn padded_probe_times_out(client: &HttpClient, url: &str) -> bool {
    let request = hyper::Request::get(url).header(PADDING_HEADER, "0".repeat(PADDING_BYTES));
    let Ok(request) = request.body(Full::<Bytes>::default()) else { return false };
    while_running(PADDED_WAIT_MAX, client.request(request)).await.is_err()
}

/// Sends padded probes to one gateway until it is dropped.
pub(crate) struct PathWatch {
    drops_large_packets: Arc<AtomicBool>,
    _task: JoinSet<()>,
}

impl PathWatch {
    pub(crate) fn start(client: HttpClient, address: SocketAddr) -> Self {
        let drops = Arc::new(AtomicBool::new(false));
        let mut task = JoinSet::new();
        task.spawn(watch_path(client, address, drops.clone()));
        Self { drops_large_packets: drops, _task: task }
    }

    pub(crate) fn drops_large_packets(&self) -> bool {
        self.drops_large_packets.load(Relaxed)
    }
}

async fn watch_path(client: HttpClient, address: SocketAddr, drops: Arc<AtomicBool>) {
    loop {
        let drops_now = drops_large_packets(&client, address).await;
        let dropped_before = drops.swap(drops_now, Relaxed);
        if drops_now && !dropped_before {
            tracing::warn!(gateway = %address, "the path to the gateway drops large packets; check its MTU");
        }
        sleep(PADDED_INTERVAL).await;
    }
}
