//! The `--health` port of every process: `/livez`, `/readyz` and `/metrics` over plain HTTP, without authentication.
//!
//! The port opens before a model loads and closes after the last request, so neither a slow start nor a long drain fails a liveness probe.
//! It is a crate of its own so that a change of the gateway's rules does not recompile the nodes.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::serve::Listener;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::task::{AbortHandle, JoinSet};

/// Connections at a time. A further one closes the oldest, so that silent clients cannot keep a probe out.
const CONNECTIONS_MAX: usize = 256;
/// How long a connection may wait for its next request: longer than scrapers and load balancers keep an idle one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(620);

/// What a process reports about itself.
pub trait Probe: Send + Sync {
    /// Whether the process should get new work.
    ///
    /// # Errors
    /// The reason why not.
    fn ready(&self) -> Result<(), String>;

    /// Metrics in the Prometheus text format.
    ///
    /// # Errors
    /// They cannot be encoded.
    fn metrics(&self) -> Result<String, String>;

    /// For `/steps`: the times of recent engine steps as JSON, if the process has an engine.
    fn steps(&self) -> Option<String> {
        None
    }
}

type Attached = Arc<OnceLock<Arc<dyn Probe>>>;

/// Serves the port until dropped. The process is live but not ready until a [`Probe`] is attached.
#[derive(Default)]
pub struct HealthServer {
    address: Option<SocketAddr>,
    probe: Attached,
    task: JoinSet<()>,
}

impl HealthServer {
    /// Starts serving; opens no port without an address.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn bind(address: Option<SocketAddr>) -> Result<Self> {
        let mut server = Self::default();
        let Some(address) = address else { return Ok(server) };
        let listener = TcpListener::bind(address).await.with_context(|| format!("--health {address}"))?;
        server.address = Some(listener.local_addr()?);
        let router = Router::new()
            .route("/livez", get(|| async { "ok" }))
            .route("/readyz", get(ready))
            .route("/metrics", get(metrics))
            .route("/steps", get(steps))
            .with_state(server.probe.clone());
        server.task.spawn(serve(listener, router));
        Ok(server)
    }

    /// The bound address.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// Answers from `probe` from now on.
    ///
    /// # Panics
    /// When called twice.
    pub fn attach(&self, probe: Arc<dyn Probe>) {
        assert!(self.probe.set(probe).is_ok(), "a process has one probe");
    }
}

/// The response to `/readyz`.
#[must_use]
pub fn ready_response(ready: Result<(), String>) -> Response {
    ready.map(|()| "ready").map_err(|reason| (StatusCode::SERVICE_UNAVAILABLE, reason)).into_response()
}

/// The response to `/metrics`.
#[must_use]
pub fn metrics_response(text: String) -> Response {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
}

async fn serve(mut listener: TcpListener, router: Router) {
    let mut tasks = JoinSet::new();
    let mut open = VecDeque::<AbortHandle>::new();
    loop {
        let (stream, _) = Listener::accept(&mut listener).await;
        while tasks.try_join_next().is_some() {}
        open.retain(|connection| !connection.is_finished());
        if open.len() == CONNECTIONS_MAX
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
        }

        // An error says that the stream is closed already.
        drop(stream.set_nodelay(true));
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
        open.push_back(tasks.spawn(http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router.clone()))));
    }
}

async fn ready(State(probe): State<Attached>) -> Response {
    ready_response(probe.get().map_or_else(|| Err("starting".into()), |probe| probe.ready()))
}

async fn steps(State(probe): State<Attached>) -> Response {
    let json = probe.get().and_then(|probe| probe.steps());
    json.map(|json| ([(header::CONTENT_TYPE, "application/json")], json)).ok_or(StatusCode::NOT_FOUND).into_response()
}

async fn metrics(State(probe): State<Attached>) -> Response {
    let text = probe.get().map_or_else(|| Ok(String::new()), |probe| probe.metrics());
    text.map(metrics_response).map_err(|reason| (StatusCode::INTERNAL_SERVER_ERROR, reason)).into_response()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn silent_connections_keep_no_probe_out() {
        let server = HealthServer::bind(Some(([127, 0, 0, 1], 0).into())).await.unwrap();
        let mut streams = Vec::new();
        for _ in 0..=CONNECTIONS_MAX {
            streams.push(TcpStream::connect(server.address().unwrap()).await.unwrap());
        }

        let probe = streams.last_mut().unwrap();
        probe.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        let mut status = [0; 15];
        probe.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 200 OK");
        assert_eq!(streams[0].read(&mut status).await.unwrap(), 0, "the oldest is closed");
    }
}
