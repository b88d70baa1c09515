//! A UDP socket for each data connection, behind the one advertised port.
//!
//! The dialer takes a free source port, and says so in its first connection ID. The listener then binds another socket to its own
//! port, connects it to that source, and has the dialer start over with a QUIC Retry. The kernel prefers a connected socket, so from
//! then on each connection's bytes reach only its own thread, and network cards see separate flows. Unlike `SO_REUSEPORT` hashing,
//! no two connections collide. Whenever this cannot be done, the connection uses the shared socket.

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use quinn::{ConnectionId, Incoming};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::endpoint::Port;
use crate::pki::TLS_NAME;
use crate::socket;

/// Dedicated sockets of a process, well below the usual limit of 1,024 file descriptors.
const SOCKETS_MAX: usize = 256;
/// Begins the first connection ID of a dialer that has its source port to itself.
const ID_PREFIX: [u8; 8] = *b"MRsocket";
/// Handshakes that may queue at a dedicated socket, which serves only one.
const INCOMING_MAX: usize = 4;

/// Opens the dedicated sockets of a data port. Each belongs to the runtime that opens it.
pub(super) struct Sockets {
    port: Arc<Port>,
    places: Arc<Semaphore>,
    /// The sources that a socket is connected to.
    connected: Arc<Mutex<HashSet<SocketAddr>>>,
}

/// Counts a dedicated socket while its connection lives. The socket closes once the connection has drained.
#[derive(Debug)]
pub(super) struct Lease {
    _place: OwnedSemaphorePermit,
    source: Option<(SocketAddr, Arc<Mutex<HashSet<SocketAddr>>>)>,
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some((source, connected)) = &self.source {
            connected.lock().remove(source);
        }
    }
}

impl Sockets {
    pub(super) fn new(port: Arc<Port>) -> Self {
        Self { port, places: Arc::new(Semaphore::new(SOCKETS_MAX)), connected: Arc::default() }
    }

    /// Dials `addr` from a new socket.
    pub(super) fn dial(&self, addr: SocketAddr) -> io::Result<(quinn::Connecting, Lease)> {
        let lease = self.lease()?;
        let mut local = self.port.quic.local_addr()?;
        local.set_port(0);
        let quic = self.port.beside(socket::open(local, false)?, None)?;
        let mut client = self.port.client(addr);
        client.initial_dst_cid_provider(Arc::new(|| ConnectionId::new(&[&ID_PREFIX[..], &rand::random::<[u8; 12]>()].concat())));
        Ok((quic.connect_with(client, addr, TLS_NAME).map_err(io::Error::other)?, lease))
    }

    /// Moves a handshake to a socket of its own if the dialer asks for one. `None` for a repeat of one that was already moved.
    pub(super) async fn adopt(&self, incoming: Incoming) -> Option<(Incoming, Option<Lease>)> {
        if !incoming.may_retry() || !incoming.orig_dst_cid().starts_with(&ID_PREFIX) {
            return Some((incoming, None));
        }
        let source = incoming.remote_address();
        match self.connect(&incoming) {
            Ok(Some((quic, lease))) => {
                let _ = incoming.retry();
                Some((retried(&quic, source).await?, Some(lease)))
            }
            Ok(None) => {
                incoming.ignore();
                None
            }
            Err(error) => {
                tracing::debug!(%source, %error, "data connection accepted on the shared socket");
                Some((incoming, None))
            }
        }
    }

    /// An endpoint that receives all that the sender of `incoming` sends to the data port; `None` if there is one already.
    fn connect(&self, incoming: &Incoming) -> io::Result<Option<(quinn::Endpoint, Lease)>> {
        let (mut lease, source) = (self.lease()?, incoming.remote_address());
        if !self.connected.lock().insert(source) {
            return Ok(None);
        }
        lease.source = Some((source, Arc::clone(&self.connected)));
        let mut local = self.port.quic.local_addr()?;
        // On a wildcard address, `connect` would choose the local address by route, which need not be the one dialed.
        local.set_ip(incoming.local_ip().unwrap_or(local.ip()));
        let socket = socket::open(local, true)?;
        socket.connect(&source.into())?;
        // A copy of the listener's configuration has its key for Retry tokens.
        let mut server = self.port.server();
        server.max_incoming(INCOMING_MAX);
        Ok(Some((self.port.beside(socket, Some(server))?, lease)))
    }

    fn lease(&self) -> io::Result<Lease> {
        let place = Arc::clone(&self.places).try_acquire_owned();
        Ok(Lease { _place: place.map_err(|_| io::Error::other(format!("all {SOCKETS_MAX} sockets are in use")))?, source: None })
    }
}

/// Waits for `source` to answer a Retry.
async fn retried(quic: &quinn::Endpoint, source: SocketAddr) -> Option<Incoming> {
    loop {
        let incoming = quic.accept().await?;
        if incoming.remote_address() != source {
            // It arrived between `bind` and `connect`, and will be retransmitted.
            incoming.ignore();
        } else if incoming.may_retry() {
            // The first Retry is lost or still on its way.
            let _ = incoming.retry();
        } else {
            return Some(incoming);
        }
    }
}
