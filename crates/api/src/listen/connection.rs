//! One client connection: the TLS handshake, its requests, and closing it at shutdown without failing one.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderValue, Request, StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::{PAUSE_MAX, Peer, Places, http2};
use crate::error::ApiError;
use crate::server::Server;
use crate::tls::Accepted;

/// While connections wait for a place, one that has had no request for so long is closed. Opening one needs no key.
const CROWDED_IDLE_MAX: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) router: Router,
    pub(crate) server: Server,
    /// Closes when the listener does.
    pub(crate) stopped: watch::Receiver<()>,
    /// Whether a connection waits for a place.
    pub(crate) crowded: watch::Receiver<bool>,
    pub(crate) places: Places,
    /// How long the connection may wait for the head of a request.
    pub(crate) head_wait_max: Duration,
    /// How long an HTTP/2 response may wait for its client to read.
    pub(crate) unread_max: Duration,
}

impl Connection {
    pub(crate) fn new(
        router: Router,
        server: Server,
        places: Places,
        head_wait_max: Duration,
        stopped: watch::Receiver<()>,
    ) -> Self {
        Self { router, server, stopped, crowded: places.crowded(), places, head_wait_max, unread_max: PAUSE_MAX }
    }

    pub(crate) async fn serve(self, stream: TcpStream) {
        let peer = stream.peer_addr().ok().map(|address| Peer(address.ip()));
        let Some(tls) = &self.server.tls else { return self.serve_http(stream, peer).await };
        match tls.accept(stream).await {
            Ok(Accepted::Tls(stream)) => self.serve_http(stream, peer).await,
            Ok(Accepted::Http2(stream)) => http2::serve(self, stream, peer).await,
            Ok(Accepted::Plain(stream)) => {
                Self { router: Router::new().fallback(https_required), ..self }.serve_http(stream, peer).await
            }
            Err(error) => tracing::debug!(%error, "TLS handshake failed"),
        }
    }

    async fn serve_http(self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, peer: Option<Peer>) {
        let Self { router, server, mut stopped, crowded, head_wait_max, .. } = self;
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(head_wait_max);
        let router = TowerToHyperService::new(router);
        // Each request holds a receiver until its response body is dropped.
        let (in_flight, requests) = (watch::Sender::new(()), AtomicU64::new(0));
        let service = service_fn(|mut request: Request<Incoming>| {
            if let Some(peer) = peer {
                request.extensions_mut().insert(peer);
            }
            requests.fetch_add(1, Relaxed);
            let (guard, server, response) = (in_flight.subscribe(), server.clone(), router.call(request));
            async move {
                let Ok(mut response) = response.await;
                if server.is_terminating() {
                    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
                }
                Ok::<_, Infallible>(response.map(|body| holding(body, guard)))
            }
        });
        let idle_after_stop = async {
            let _ = stopped.changed().await;
            if !server.linger().is_zero() {
                in_flight.closed().await;
                tokio::time::sleep(server.linger()).await;
            }
        };
        let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
        tokio::select! {
            _ = connection.as_mut() => {}
            () = idle_in_a_crowd(crowded, &in_flight, &requests) => {}
            () = idle_after_stop => {
                connection.as_mut().graceful_shutdown();
                drop(connection.await);
            }
        }
    }
}

/// Returns when a connection should give up its place.
pub(crate) async fn idle_in_a_crowd(mut crowded: watch::Receiver<bool>, in_flight: &watch::Sender<()>, requests: &AtomicU64) {
    loop {
        in_flight.closed().await;
        let before = requests.load(Relaxed);
        let _ = crate::timeout::while_running(CROWDED_IDLE_MAX, std::future::pending::<()>()).await;
        if crowded.wait_for(|crowded| *crowded).await.is_err() {
            return std::future::pending().await;
        }
        if requests.load(Relaxed) == before && in_flight.is_closed() {
            return;
        }
    }
}

/// Returns when a connection has had no request for `time`, or at most twice as long.
pub(crate) async fn idle_for(time: Duration, in_flight: &watch::Sender<()>, requests: &AtomicU64) {
    loop {
        in_flight.closed().await;
        let before = requests.load(Relaxed);
        tokio::time::sleep(time).await;
        if requests.load(Relaxed) == before {
            return;
        }
    }
}

/// The same body, which now owns `guard`. Unlike `map_frame`, `map_err` preserves the body's length.
fn holding(body: Body, guard: watch::Receiver<()>) -> Body {
    Body::new(body.map_err(move |error| {
        let _guard = &guard;
        error
    }))
}

async fn https_required() -> ApiError {
    ApiError::new(StatusCode::BAD_REQUEST, "https_required", "a plain HTTP request was sent to an HTTPS port")
}
