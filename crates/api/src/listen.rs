//! Takes connections for a gateway or a front: a bounded number, and none that says nothing for long. `axum::serve` bounds neither, and each
//! connection is an open file, which the log needs too.

mod connection;
mod http2;
mod liveness;

use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::serve::Listener;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use socket2::SockRef;
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use self::connection::Connection;
use self::liveness::PAUSE_MAX;
use crate::server::Server;

/// Connections at a time, where the process may have files enough: so many, or one for so much of the memory limit if that is more.
const CONNECTIONS_MIN: u64 = 8192;
const MEMORY_PER_CONNECTION_BYTES: u64 = 128 << 10;
/// Time in which the head of a request must have come, also of the next one on an open connection: longer than fronts and balancers keep
/// idle connections (Google's 600 s), or they would ask on one that is just being closed.
const HEAD_WAIT_MAX: Duration = Duration::from_secs(620);
/// With fewer connections than this, the limit on open files gets a warning.
const CONNECTIONS_ADVISED: u32 = 4096;

/// The other end of a request's connection, in the request's extensions.
#[derive(Clone, Copy, Debug)]
pub struct Peer(pub(crate) IpAddr);

impl Peer {
    /// Its address.
    #[must_use]
    pub fn ip(self) -> IpAddr {
        self.0.to_canonical()
    }
}

/// The places for connections, and for the further streams of HTTP/2 connections. Clones share them.
#[derive(Clone)]
pub(crate) struct Places {
    free: Arc<Semaphore>,
    crowding: watch::Sender<bool>,
}

impl Places {
    pub(crate) fn new(count: u32) -> Self {
        Self { free: Arc::new(Semaphore::new(count as usize)), crowding: watch::Sender::new(false) }
    }

    /// Whether the last one who asked for a place lacks it.
    pub(crate) fn crowded(&self) -> watch::Receiver<bool> {
        self.crowding.subscribe()
    }

    pub(crate) fn try_take(&self) -> Option<OwnedSemaphorePermit> {
        let place = self.free.clone().try_acquire_owned().ok();
        let is_full = place.is_none();
        self.crowding.send_if_modified(|crowded| std::mem::replace(crowded, is_full) != is_full);
        place
    }

    pub(crate) async fn take(&self) -> Option<OwnedSemaphorePermit> {
        if let Some(place) = self.try_take() {
            return Some(place);
        }
        let place = self.free.clone().acquire_owned().await.ok();
        self.crowding.send_if_modified(std::mem::take);
        place
    }
}

/// Serves until `stop` ends, then finishes what runs. While a connection too many waits, idle ones are closed.
/// TLS and shutdown are as `server` says.
pub async fn serve(server: Server, listener: TcpListener, router: Router, stop: impl Future<Output = ()>) {
    serve_within((connections_max(), HEAD_WAIT_MAX), server, listener, router, stop).await;
}

async fn serve_within(
    (connections_max, head_wait_max): (u32, Duration),
    server: Server,
    mut listener: TcpListener,
    router: Router,
    stop: impl Future<Output = ()>,
) {
    // The default backlog of 128 would drop most connections of a burst. The kernel caps this one at `net.core.somaxconn`.
    if let Err(error) = SockRef::from(&listener).listen(CONNECTIONS_MIN as i32) {
        tracing::warn!(%error, "cannot raise the listen backlog");
    }
    let places = Places::new(connections_max);
    let (stopping, stopped) = watch::channel(());
    let connection = Connection::new(router, server, places.clone(), head_wait_max, stopped);
    let open = watch::Sender::new(());
    let mut stop = pin!(stop);
    loop {
        let next = async {
            let stream = Listener::accept(&mut listener).await.0;
            (places.take().await, stream)
        };
        let (place, stream) = tokio::select! {
            next = next => next,
            () = &mut stop => break,
        };
        // A token must not wait until the one before it is acknowledged. An error says that the stream is closed already.
        drop(stream.set_nodelay(true).and_then(|()| liveness::prepare(&stream)));
        let connection = connection.clone();
        let held = (place, open.subscribe());
        tokio::spawn(async move {
            let _held = held; // until the connection is closed
            let socket = stream.as_raw_fd();
            tokio::select! {
                biased;
                () = connection.serve(stream) => {}
                () = liveness::gone(socket) => {}
            }
        });
    }
    drop((listener, stopping));
    open.closed().await;
}

/// For the start of a server whose hard limit on open files allows few connections.
pub fn file_limit_warning() -> Option<String> {
    let connections = connections_max();
    let files = getrlimit(Resource::Nofile).current?;
    (connections < CONNECTIONS_ADVISED).then(|| {
        format!(
            "the limit of {files} open files allows {connections} connections, beyond which idle ones are closed; \
             raise it with `ulimit -Hn`, systemd's LimitNOFILE or `docker run --ulimit nofile=65536`"
        )
    })
}

/// A third of the files that the process may open: a front has a second one for each connection, and the rest of the process needs some.
fn connections_max() -> u32 {
    let files = getrlimit(Resource::Nofile);
    // The lower of the two limits is for programs that call `select`.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (files / 3).clamp(1, connections_in_memory().into()) as u32
}

pub(crate) fn connections_in_memory() -> u32 {
    static MEMORY_BYTES: std::sync::LazyLock<u64> = std::sync::LazyLock::new(|| millrace_host::Limit::tightest().bytes);
    (*MEMORY_BYTES / MEMORY_PER_CONNECTION_BYTES).clamp(CONNECTIONS_MIN, 1 << 24) as u32
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn a_connection_too_many_waits_until_a_silent_one_is_closed() {
        // By its own timeout, or to make room.
        tokio::join!(replaces_a_silent_one(Duration::from_millis(100)), replaces_a_silent_one(HEAD_WAIT_MAX));
    }

    async fn replaces_a_silent_one(head_wait_max: Duration) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let router = Router::new().fallback(|| async { "ok" });
        let silent = TcpStream::connect(address).await.unwrap();
        let mut next = TcpStream::connect(address).await.unwrap();
        next.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        // Only now, so that no pause of this thread makes the second connection look silent.
        tokio::spawn(serve_within((1, head_wait_max), Server::default(), listener, router, std::future::pending()));
        let mut answer = [0; 15];
        next.read_exact(&mut answer).await.unwrap();
        assert_eq!(&answer, b"HTTP/1.1 200 OK");
        // It does not block: an error would say that the connection is open.
        assert_eq!(silent.into_std().unwrap().read(&mut [0]).unwrap(), 0);
    }
}
