//! An HTTP/2 connection, within the limits that HTTP/1.1 has for each request.
//!
//! An ingress can ping over HTTP/2, and so notices a lost machine while requests are open. Its one connection carries many clients'
//! requests, so a limit ends a stream and never the connection.

use std::cell::Cell;
use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderValue, Request, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, Incoming};
use hyper::rt::Executor;
use hyper::server::conn::http2::Builder;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep};

use super::connection::{Connection, idle_for, idle_in_a_crowd};
use super::{Peer, connections_in_memory};
use crate::adapters::Api;
use crate::error::ApiError;

/// Streams beyond the proxy's limit of connections, so that a stream too many is refused and does not wait unseen in its client.
const EXTRA_STREAMS: u32 = 100;
/// The unread bytes of all bodies of a connection. Handlers read a body as it arrives.
const CONNECTION_BUFFER_BYTES: u32 = 100 * STREAM_BUFFER_BYTES;
/// The bytes of a request's headers, and of its unread body. It is the size of hyper's read buffer for HTTP/1.1.
const STREAM_BUFFER_BYTES: u32 = 408 << 10;
/// The bytes of a response that are handed to the connection at a time, and that it buffers.
const FRAME_BYTES_MAX: usize = 16 << 10;

tokio::task_local! {
    /// Since when the response of this task's stream has waited for its client to read.
    static UNREAD_SINCE: Cell<Option<Instant>>;
}

pub(crate) async fn serve(
    connection: Connection,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    peer: Option<Peer>,
) {
    let Connection { router, server, mut stopped, crowded, places, head_wait_max, unread_max } = connection;
    let router = TowerToHyperService::new(router);
    // One stream uses the place of the connection. Each further one needs its own, since the proxy opens a file for it.
    let own_place = Arc::new(Semaphore::new(1));
    let in_flight = watch::Sender::new(());
    let requests = AtomicU64::new(0);
    let terminating = Notify::new();
    let service = service_fn(|request: Request<Incoming>| {
        requests.fetch_add(1, Relaxed);
        if server.is_terminating() {
            terminating.notify_one();
        }
        let place = own_place.clone().try_acquire_owned().ok().or_else(|| places.try_take());
        let in_flight = in_flight.subscribe();
        let router = router.clone();
        async move {
            let Ok(response) = match place {
                Some(_) => router.call(as_in_http1(request, peer)).await,
                None => Ok(refusal(&request)),
            };
            let watched = |body| WatchedBody { body, rest: Bytes::new(), _place: place, _in_flight: in_flight };
            Ok::<_, Infallible>(response.map(watched))
        }
    });
    let mut served = pin!(builder(unread_max).serve_connection(TokioIo::new(stream), service));
    let mut is_closing = false;
    let mut closing = pin!(async {
        tokio::select! {
            () = terminating.notified() => {}
            _ = stopped.changed() => {}
        }
    });
    loop {
        tokio::select! {
            _ = served.as_mut() => return,
            () = idle_in_a_crowd(crowded.clone(), &in_flight, &requests) => return,
            () = idle_for(head_wait_max, &in_flight, &requests) => return,
            () = closing.as_mut(), if !is_closing => {
                served.as_mut().graceful_shutdown();
                is_closing = true;
            }
        }
    }
}

fn builder(unread_max: Duration) -> Builder<Streams> {
    let mut builder = Builder::new(Streams { unread_max });
    let streams_max = connections_in_memory() + EXTRA_STREAMS;
    builder
        .max_concurrent_streams(streams_max)
        // Beyond this many cancelled requests that it has not read yet, h2 ends the connection with all its streams, which behind
        // a load balancer are other users'. Its default of 20 is reached in one short stall.
        .max_pending_accept_reset_streams(streams_max as usize)
        .max_header_list_size(STREAM_BUFFER_BYTES)
        .initial_stream_window_size(STREAM_BUFFER_BYTES)
        .initial_connection_window_size(CONNECTION_BUFFER_BYTES)
        .max_send_buf_size(FRAME_BYTES_MAX);
    builder
}

/// Handlers read the `Host` header, which HTTP/2 has in the URI.
fn as_in_http1(mut request: Request<Incoming>, peer: Option<Peer>) -> Request<Incoming> {
    if let Some(host) = request.uri().authority().and_then(|host| HeaderValue::from_str(host.as_str()).ok()) {
        request.headers_mut().insert(header::HOST, host);
    }
    if let Some(peer) = peer {
        request.extensions_mut().insert(peer);
    }
    request
}

fn refusal(request: &Request<Incoming>) -> Response {
    let error = ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "not_ready", "the proxy is at its limit of connections and streams");
    Api::of_path(request.uri().path()).error_response(error.with_retry_after(1))
}

/// Runs each stream in a task, and resets one whose client reads nothing. TCP's timeout does not see HTTP/2's flow control.
#[derive(Clone, Copy)]
struct Streams {
    unread_max: Duration,
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Streams {
    fn execute(&self, stream: F) {
        let unread_max = self.unread_max;
        let unread = async move {
            while UNREAD_SINCE.with(Cell::get).is_none_or(|since| since.elapsed() < unread_max) {
                sleep(unread_max / 6).await;
            }
        };
        tokio::spawn(UNREAD_SINCE.scope(Cell::new(None), async {
            tokio::select! {
                () = stream => {}
                () = unread => {}
            }
        }));
    }
}

/// A response's body, which owns its stream's place and keeps `UNREAD_SINCE`.
struct WatchedBody {
    body: Body,
    /// What is left of a large frame.
    rest: Bytes,
    _place: Option<OwnedSemaphorePermit>,
    _in_flight: watch::Receiver<()>,
}

impl HttpBody for WatchedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        UNREAD_SINCE.with(|since| since.set(None));
        if self.rest.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)?) else { return Poll::Ready(None) };
            match frame.into_data() {
                Ok(data) => self.rest = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
        UNREAD_SINCE.with(|since| since.set(Some(Instant::now())));
        let length = self.rest.len().min(FRAME_BYTES_MAX);
        // A copy, because the connection keeps the last frame after the task has ended, and a slice would keep the whole body.
        let data = Bytes::copy_from_slice(&self.rest.split_to(length));
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::HeaderMap;
    use axum::routing::get;
    use http_body_util::BodyExt;
    use hyper::client::conn::http2::{Builder as ClientBuilder, SendRequest};
    use hyper_util::rt::TokioExecutor;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::task::JoinHandle;
    use tokio::time::timeout;

    use super::*;
    use crate::listen::Places;
    use crate::server::Server;

    const SHORT: Duration = Duration::from_millis(50);
    const NEVER: Duration = Duration::from_secs(3600);
    const HANG: Duration = Duration::from_secs(60);
    const WINDOW_BYTES: u32 = 64 << 10;
    const LARGE_BYTES: usize = 1 << 20;

    /// A client and its connection, which has one place beside its own.
    struct Pair {
        client: SendRequest<Body>,
        server: Server,
        served: JoinHandle<()>,
        places: Places,
        stopping: Option<watch::Sender<()>>,
        /// Ends one response of `/silent`.
        speak: Arc<Notify>,
    }

    impl Pair {
        async fn new(adjust: impl FnOnce(&mut Connection)) -> Self {
            let speak = Arc::new(Notify::new());
            let spoken = speak.clone();
            let silent = async move || {
                Body::from_stream(futures_util::stream::once(async move {
                    spoken.notified().await;
                    Ok::<_, Infallible>("late")
                }))
            };
            let router = Router::new()
                .route("/host", get(async |headers: HeaderMap| headers[header::HOST].as_bytes().to_vec()))
                .route("/large", get(async || vec![7_u8; LARGE_BYTES]))
                .route("/silent", get(silent));
            let places = Places::new(1);
            let server = Server::default();
            let (stopping, stopped) = watch::channel(());
            let mut connection = Connection::new(router, server.clone(), places.clone(), NEVER, stopped);
            adjust(&mut connection);
            let (near, far) = tokio::io::duplex(4096);
            let served = tokio::spawn(serve(connection, far, None));
            let mut builder = ClientBuilder::new(TokioExecutor::new());
            let (client, driver) = builder.initial_stream_window_size(WINDOW_BYTES).handshake(TokioIo::new(near)).await.unwrap();
            tokio::spawn(driver);
            Self { client, server, served, places, stopping: Some(stopping), speak }
        }

        async fn try_get(&mut self, path: &str) -> Option<Response<Incoming>> {
            let request = Request::get(format!("https://llm.example.com{path}")).body(Body::empty()).unwrap();
            self.client.send_request(request).await.ok()
        }

        async fn get(&mut self, path: &str) -> Response<Incoming> {
            self.try_get(path).await.unwrap()
        }

        async fn wait_for_a_place(&self) {
            drop(timeout(HANG, self.places.take()).await.unwrap());
        }

        async fn wait_for_the_end(self) {
            timeout(HANG, self.served).await.unwrap().unwrap();
        }
    }

    async fn read(response: Response<Incoming>) -> Option<Bytes> {
        Some(response.into_body().collect().await.ok()?.to_bytes())
    }

    #[tokio::test]
    async fn handlers_see_the_host_and_large_bodies_arrive_whole() {
        let mut pair = Pair::new(|_| {}).await;
        assert_eq!(read(pair.get("/host").await).await.unwrap(), "llm.example.com");
        assert_eq!(read(pair.get("/large").await).await.unwrap(), vec![7_u8; LARGE_BYTES]);
    }

    #[tokio::test]
    async fn one_connection_may_take_every_place() {
        let mut pair = Pair::new(|connection| connection.places = Places::new(499)).await;
        let mut open = Vec::new();
        for _ in 0..501 {
            open.push(timeout(HANG, pair.get("/silent")).await.unwrap());
        }
        assert_eq!(open.iter().position(|response| response.status() != 200), Some(500));
    }

    #[tokio::test]
    async fn streams_count_as_connections() {
        let mut pair = Pair::new(|_| {}).await;
        let first = pair.get("/silent").await;
        let second = pair.get("/silent").await;
        let refused = pair.get("/host").await;
        assert_eq!([first.status(), second.status(), refused.status()].map(u16::from), [200, 200, 503]);
        assert_eq!(refused.headers()[header::RETRY_AFTER], "1");
        assert!(*pair.places.crowded().borrow());
        drop(second);
        pair.wait_for_a_place().await;
        assert_eq!(pair.get("/host").await.status(), 200);
    }

    #[tokio::test]
    async fn a_stream_that_is_not_read_is_reset_and_a_silent_one_goes_on() {
        let mut pair = Pair::new(|connection| connection.unread_max = SHORT).await;
        let silent = pair.get("/silent").await;
        let unread = pair.get("/large").await;
        pair.wait_for_a_place().await;
        assert_eq!(read(unread).await, None);
        pair.speak.notify_one();
        assert_eq!(read(silent).await.unwrap(), "late");
    }

    #[tokio::test]
    async fn requests_that_are_cancelled_during_a_stall_end_no_other_stream() {
        // Raw frames, so that the server finds all requests and their resets in one read.
        let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
            [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
        };
        let (data, headers, reset, settings, go_away) = (0, 1, 3, 4, 7);
        // GET, https and the path /, from HPACK's static table; the flags end the headers and the stream.
        let request = |stream| frame(headers, 5, stream, &[0x82, 0x87, 0x84]);
        let mut sent = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(settings, 0, 0, &[]), request(1)].concat();
        for stream in (3..400).step_by(2) {
            sent.extend([request(stream), frame(reset, 0, stream, &8_u32.to_be_bytes())].concat());
        }

        let (mut near, far) = tokio::io::duplex(LARGE_BYTES);
        near.write_all(&sent).await.unwrap();
        let (_stopping, stopped) = watch::channel(());
        let router = Router::new().route("/", get(async || "whole"));
        tokio::spawn(serve(Connection::new(router, Server::default(), Places::new(1), NEVER, stopped), far, None));

        loop {
            let mut head = [0; 9];
            timeout(HANG, near.read_exact(&mut head)).await.unwrap().unwrap();
            let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
            near.read_exact(&mut payload).await.unwrap();
            assert_ne!(head[3], go_away, "{}", String::from_utf8_lossy(&payload));
            if head[3] == data && head[5..] == 1_u32.to_be_bytes() {
                return assert_eq!(payload, b"whole");
            }
        }
    }

    #[tokio::test]
    async fn an_idle_connection_is_closed_by_its_timeout_or_to_make_room() {
        Pair::new(|connection| connection.head_wait_max = SHORT).await.wait_for_the_end().await;
        let pair = Pair::new(|_| {}).await;
        let _last = pair.places.try_take().unwrap();
        assert!(pair.places.try_take().is_none());
        pair.wait_for_the_end().await;
    }

    #[tokio::test]
    async fn a_stop_sends_the_client_away_and_finishes_its_streams() {
        for is_listening in [true, false] {
            let mut pair = Pair::new(|_| {}).await;
            let running = pair.get("/silent").await;
            if is_listening {
                pair.server.terminate("SIGTERM").await;
            } else {
                pair.stopping = None;
            }
            timeout(HANG, async { while pair.try_get("/host").await.is_some() {} }).await.unwrap();
            pair.speak.notify_one();
            assert_eq!(read(running).await.unwrap(), "late");
            pair.wait_for_the_end().await;
        }
    }
}
