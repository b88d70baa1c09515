//! Lanes: QUIC connections that carry KV beside a link, on a UDP port of their own, so that no control frame waits behind KV: not in a
//! window, not in a socket's buffer, not in a connection's task.
//!
//! Whoever accepted a link says on it where its lanes are taken ([`Frame::Lanes`](millrace_types::message::Frame::Lanes)). Whoever dialed
//! it opens them, and proves on each that it belongs to the link, by a secret that only the two ends of the link's TLS session can derive.
//! A link between nodes is up when its lanes are, and ends with the first of them that is lost: so there is one way to go on after a loss,
//! a new link, and a closed port reads as a node that cannot be reached (`docs/design/kv-transfer.md`). What goes over a lane is [`crate::cells`]'s.

mod dedicated;
mod fragment;
#[cfg(test)]
mod long_paths;
mod paths;
mod rings;
mod sizing;
mod socket;
#[cfg(test)]
mod tests;
mod tuning;

use std::collections::HashMap;
use std::fmt;
use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use crate::ring::Reader;
use millrace_types::limits::LANES_MAX;
use parking_lot::Mutex;
use quinn::{ConnectionError, RecvStream, VarInt};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

use self::dedicated::{Lease, Sockets};
pub use self::paths::{PathStats, Paths};
use self::rings::{Rendezvous, Rings};
use self::sizing::Sizer;
pub(crate) use self::sizing::Sizers;
pub(crate) use self::socket::{fragmenting, packet_max};
use self::tuning::{Budget, Tuner};
use crate::endpoint::{BindError, CloseCode, Connection, EndpointConfig, Port, explain, who};
use crate::link::LinkError;
use crate::pki::{Identity, PeerIdentity, PkiError};
use crate::shutdown::Shutdown;
use crate::threads::LaneThreads;
use crate::transport::{KV_SEND_WINDOW, Traffic, is_near};

/// The largest [`EndpointConfig::datagram_max`] at which an endpoint neither sends fragments nor invites them.
pub const UNFRAGMENTED_DATAGRAM_MAX: u16 = fragment::SHORT_PACKET_BYTES_MAX as u16 - 1;
/// Lanes of all links of an endpoint; a further one is refused. Of the second half each must first show that it hears at its address.
pub(crate) const LANES_OF_ALL_MAX: usize = 4096;
/// Time for a lane that a peer opens to prove whose it is.
pub(crate) const LANE_TIMEOUT: Duration = Duration::from_secs(5);
/// KV streams that wait to be read, of one link; at more its lanes take no further one, so that QUIC's own bound holds the peer.
const STREAMS_MAX: usize = 64;
/// What the secret of a link is derived for.
const LABEL: &[u8] = b"millrace lane";
/// Closed, not refused: nothing left to say.
const DONE: VarInt = VarInt::from_u32(CloseCode::Done as u32);

/// What only the two ends of one link know.
type Secret = [u8; 32];

/// Where a process's lanes come and go: one UDP port, apart from the links'.
pub(crate) struct LanePort {
    port: Arc<Port>,
    /// What peers are told to dial.
    told: u16,
    lanes: usize,
    threads: LaneThreads,
    sockets: Sockets,
    pub(crate) paths: Arc<Paths>,
    budget: Arc<Budget>,
    /// Links that we accepted, by what their lanes must know.
    accepted: Mutex<HashMap<Secret, Weak<Lanes>>>,
    /// Unset while all KV takes QUIC.
    rendezvous: OnceLock<Rendezvous>,
}

impl fmt::Debug for LanePort {
    /// Without the secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LanePort({})", self.told)
    }
}

impl LanePort {
    /// Binds `addr` (port 0 takes any free one) and takes lanes there from now on, on threads of its own: as many as a link has lanes.
    pub(crate) fn bind(addr: SocketAddr, identity: &Identity, config: &EndpointConfig) -> Result<Arc<Self>, BindError> {
        let lanes = config.lanes.clamp(1, LANES_MAX);
        let threads = LaneThreads::start(lanes).map_err(BindError::at(addr))?;
        let on = threads.first();
        let port = {
            let _there = on.enter();
            Arc::new(Port::bind(addr, identity, config, Traffic::Kv)?)
        };
        let bound = port.quic.local_addr().map_err(BindError::at(addr))?.port();
        let told = config.lanes_advertise.unwrap_or(bound);
        let sockets = Sockets::new(Arc::clone(&port));
        let (paths, budget, accepted, rendezvous) = Default::default();
        let this = Arc::new(Self { port: Arc::clone(&port), told, lanes, threads, sockets, paths, budget, accepted, rendezvous });
        on.spawn(take_lanes(port, Arc::downgrade(&this)));
        Ok(this)
    }

    pub(crate) fn renew(&self, identity: &Identity) -> Result<(), PkiError> {
        self.port.renew(identity)
    }

    /// See [`crate::endpoint::Endpoint::share_memory`].
    pub(crate) fn share_memory(&self, dir: Option<PathBuf>) -> std::io::Result<()> {
        let rendezvous = Rendezvous { dir, lanes: self.lanes };
        rendezvous.check()?;
        self.rendezvous.get_or_init(|| rendezvous);
        Ok(())
    }

    pub(crate) fn close(&self) {
        self.port.quic.close(DONE, b"the endpoint closes");
    }

    /// Loopback loses no fragments, so its packets need not shrink.
    fn sizer(&self, peer: SocketAddr, rtt: Duration) -> Option<Arc<Mutex<Sizer>>> {
        (!is_near(peer)).then(|| self.port.sizers.open(peer, rtt))
    }

    /// The round trip of an accepted link from the host of `peer`, or zero. A lane names its link only after its handshake.
    fn rtt_to(&self, peer: SocketAddr) -> Duration {
        let links: Vec<_> = self.accepted.lock().values().filter_map(Weak::upgrade).collect();
        let link = links.iter().find(|link| link.control.remote_address().ip() == peer.ip());
        link.map_or(Duration::ZERO, |link| link.control.min_rtt())
    }

    /// One lane to `addr`, where the peer takes those of the link.
    async fn dial(&self, addr: SocketAddr, lanes: &Lanes) -> Result<(quinn::Connection, Option<Lease>), String> {
        let silent = || format!("no answer within {:?}", self.port.config.answer_wait());
        let dialed = async {
            let (quic, lease) = if let Some((quic, lease)) = self.dial_dedicated(addr).await {
                (quic, Some(lease))
            } else {
                let connecting = self.port.dial(addr).map_err(|e| e.to_string())?;
                (connecting.await.map_err(|e| if e == ConnectionError::TimedOut { silent() } else { explain(&e) })?, None)
            };
            lanes.check(&quic)?;
            let mut proof = quic.open_uni().await.map_err(|e| e.to_string())?;
            proof.write_all(&lanes.secret).await.map_err(|e| e.to_string())?;
            Ok((quic, lease))
        };
        timeout(self.port.config.connect_timeout, dialed).await.unwrap_or_else(|_| Err(silent()))
    }

    /// A connection from a socket of its own, if a link has several. A stateless firewall may admit only the data port as a source,
    /// so this gives up in time for a dial from there.
    async fn dial_dedicated(&self, addr: SocketAddr) -> Option<(quinn::Connection, Lease)> {
        if self.lanes == 1 {
            return None;
        }
        let dialed = async {
            let (connecting, lease) = self.sockets.dial(addr).map_err(|e| e.to_string())?;
            Ok((connecting.await.map_err(|e| explain(&e))?, lease))
        };
        let dialed = timeout(self.port.config.answer_wait() / 3, dialed).await.unwrap_or_else(|_| Err("no answer".to_owned()));
        dialed.inspect_err(|reason| tracing::warn!(%addr, reason, "dialing a data connection from the shared socket")).ok()
    }

    /// Does the handshake of a lane, and finds its link.
    async fn accept(&self, incoming: quinn::Incoming) -> Result<(quinn::Connection, Arc<Lanes>), String> {
        let sizer = self.sizer(incoming.remote_address(), self.rtt_to(incoming.remote_address()));
        let quic = self.port.answer(incoming).map_err(|e| explain(&e))?.await.map_err(|e| explain(&e))?;
        let mut secret = Secret::default();
        let mut proof = quic.accept_uni().await.map_err(|e| explain(&e))?;
        proof.read_exact(&mut secret).await.map_err(|e| e.to_string())?;
        let lanes = self.accepted.lock().get(&secret).and_then(Weak::upgrade);
        let Some(lanes) = lanes else { return Err(refuse(&quic, "no control connection has this secret".into())) };
        lanes.check(&quic)?;
        lanes.add(&quic, None, sizer)?;
        Ok((quic, lanes))
    }
}

/// Closes a connection that is no lane of ours; the reason, for the log too.
fn refuse(quic: &quinn::Connection, reason: String) -> String {
    quic.close(VarInt::from_u32(CloseCode::Refused as u32), reason.as_bytes());
    reason
}

/// Takes lanes until the port is gone. Each is proven in a task of its own.
async fn take_lanes(port: Arc<Port>, lane_port: Weak<LanePort>) {
    while let Some(incoming) = port.accept(LANES_OF_ALL_MAX).await {
        let Some(lane_port) = lane_port.upgrade() else { return };
        lane_port.threads.next().spawn(async move {
            let peer = incoming.remote_address();
            let Ok(Some((incoming, _lease))) = timeout(LANE_TIMEOUT, lane_port.sockets.adopt(incoming)).await else { return };
            let proven = timeout(LANE_TIMEOUT, lane_port.accept(incoming)).await;
            match proven.unwrap_or_else(|_| Err("no proof in time".into())) {
                Ok((quic, lanes)) => lanes.take_streams(quic).await,
                Err(reason) => tracing::warn!(%peer, reason, "data connection refused"),
            }
        });
    }
}

/// One lane to send on.
#[derive(Clone, Debug)]
pub struct Lane {
    /// The connection.
    pub quic: quinn::Connection,
    /// The runtime of the thread that drives the connection.
    pub thread: Handle,
    /// Shared by the clones, of which each stream in flight holds one: their count is the lane's load.
    shared: Arc<Option<Lease>>,
    pub(crate) rings: Arc<Rings>,
}

impl Lane {
    /// Runs `task` on the thread that the lane lives on, where it writes without waking another. It must not block for long.
    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.thread.spawn(task)
    }
}

/// A KV stream of the peer that nobody has read yet.
#[derive(Debug)]
pub struct Arriving {
    /// The stream.
    pub stream: RecvStream,
    thread: Handle,
    /// Where its pages may be, if its link has shared memory.
    pub(crate) ring: Option<Arc<Reader>>,
}

impl Arriving {
    /// Reads it on the thread that its lane lives on, where its bytes are. It must not block for long.
    pub fn read_by<F>(self, read: impl FnOnce(RecvStream) -> F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.thread.spawn(read(self.stream))
    }

    /// As [`Self::read_by`], for [`crate::cells::CellsReader::accept`].
    pub fn spawn<F>(self, read: impl FnOnce(Self) -> F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.thread.clone().spawn(read(self))
    }
}

/// The lanes of one link, and the KV streams that arrived on them.
#[derive(Debug)]
pub(crate) struct Lanes {
    port: Option<Arc<LanePort>>,
    peer: Arc<PeerIdentity>,
    control: quinn::Connection,
    secret: Secret,
    /// Whether we dialed the link, and so opened them.
    pub(crate) ours: bool,
    up: Mutex<Vec<Lane>>,
    pub(crate) rings: Arc<Rings>,
    /// The largest send window among them.
    pub(crate) window_bytes: Arc<AtomicU64>,
    added: Notify,
    /// Whose turn it is.
    next: AtomicUsize,
    /// Begins when the first of them is lost while the link lives, and says why.
    pub(crate) lost: Shutdown,
    arriving: mpsc::Sender<Arriving>,
    arrived: tokio::sync::Mutex<mpsc::Receiver<Arriving>>,
}

impl Lanes {
    /// The lanes of a new link that we dialed, or did not: none yet.
    pub(crate) fn of(link: &Connection, dialed: bool) -> Arc<Self> {
        let mut secret = Secret::default();
        // Fails only for a length that the hash cannot give; all zeroes would match no other end's.
        let derived = link.quic.export_keying_material(&mut secret, LABEL, b"");
        let (arriving, arrived) = mpsc::channel(STREAMS_MAX);
        Arc::new(Self {
            port: link.lane_port.clone().filter(|_| derived.is_ok()),
            peer: link.peer.clone(),
            control: link.quic.clone(),
            secret,
            ours: dialed,
            up: Mutex::default(),
            rings: Arc::default(),
            window_bytes: Arc::new(KV_SEND_WINDOW.into()),
            added: Notify::new(),
            next: AtomicUsize::new(0),
            lost: Shutdown::new(),
            arriving,
            arrived: tokio::sync::Mutex::new(arrived),
        })
    }

    /// Whether this process has any KV.
    pub(crate) fn carry(&self) -> bool {
        self.port.is_some()
    }

    /// Takes lanes for a link that we accepted; the port to tell the peer. `None` when this process has no KV.
    pub(crate) fn offer(self: &Arc<Self>) -> Option<u16> {
        let port = self.port.as_ref()?;
        port.accepted.lock().insert(self.secret, Arc::downgrade(self));
        // The link may have ended before, and `end` with it: nobody else would take this away.
        if self.control.close_reason().is_some() {
            port.accepted.lock().remove(&self.secret);
        }
        Some(port.told)
    }

    /// Lets the dialer of a link that we accepted ask for shared memory. It must be called before the dialer hears of the lanes.
    pub(crate) fn offer_rings(&self) {
        if let Some(Err(error)) = self.rendezvous().map(|rendezvous| rendezvous.listen(&self.control, Arc::clone(&self.rings))) {
            tracing::warn!(peer = %self.peer, %error, "cannot offer shared memory; KV takes QUIC");
        }
    }

    /// Asks for shared memory on a link that we dialed.
    pub(crate) async fn dial_rings(&self) {
        let Some(rendezvous) = self.rendezvous() else { return };
        if let Err(error) = rendezvous.dial(&self.control, &self.rings).await {
            tracing::warn!(peer = %self.peer, %error, "no shared memory with a node of this host; KV takes QUIC");
            self.rings.failure.get_or_init(|| error.to_string());
        }
    }

    fn rendezvous(&self) -> Option<&Rendezvous> {
        self.port.as_ref()?.rendezvous.get()
    }

    /// Opens its lanes, up to `lanes_max`, where the peer takes them.
    pub(crate) async fn dial(self: &Arc<Self>, at: u16, lanes_max: usize) -> Result<(), LinkError> {
        let Some(port) = &self.port else { return Ok(()) };
        let mut addr = self.control.remote_address();
        addr.set_port(at);
        let mut dialing = JoinSet::new();
        for thread in port.threads.each().take(lanes_max) {
            let (lanes, port) = (Arc::clone(self), Arc::clone(port));
            let dial = async move {
                let sizer = port.sizer(addr, lanes.control.min_rtt());
                let (quic, lease) = port.dial(addr, &lanes).await?;
                lanes.add(&quic, lease, sizer)
            };
            dialing.spawn_on(dial, &thread);
        }
        while let Some(dialed) = dialing.join_next().await {
            let added = dialed.map_err(|e| e.to_string()).flatten();
            added.map_err(|reason| LinkError::Lanes { peer: Arc::clone(&self.peer), addr, reason })?;
        }
        // Fetched blocks come back on the lanes that we opened.
        for lane in self.up.lock().iter().cloned() {
            let lanes = Arc::clone(self);
            let Lane { quic, thread, .. } = lane;
            thread.spawn(async move { lanes.take_streams(quic).await });
        }
        Ok(())
    }

    /// How many there are.
    pub(crate) fn count(&self) -> usize {
        self.up.lock().len()
    }

    /// The least loaded lane, by turns among equals; `None` when there is none to send on.
    pub(crate) fn lane(&self) -> Option<Lane> {
        let up = self.up.lock();
        let turn = self.next.fetch_add(1, Relaxed) % up.len().max(1);
        let idlest = up[turn..].iter().chain(&up[..turn]).min_by_key(|lane| Arc::strong_count(&lane.shared));
        // The lanes close a moment after their link.
        idlest.filter(|_| self.control.close_reason().is_none()).cloned()
    }

    /// [`Self::lane`], as soon as there is one; `None` when the link ends, or after [`LANE_TIMEOUT`].
    pub(crate) async fn wait_for_lane(&self) -> Option<Lane> {
        let added = self.added.notified();
        if self.count() == 0 {
            tokio::select! {
                _ = timeout(LANE_TIMEOUT, added) => {}
                _ = self.control.closed() => {}
            }
        }
        self.lane()
    }

    /// The next KV stream of the peer; `None` when the link has ended. Cancel-safe.
    pub(crate) async fn stream(&self) -> Option<Arriving> {
        let mut arrived = self.arrived.lock().await;
        // What arrived before the end is no longer of use after it.
        tokio::select! {
            biased;
            _ = self.control.closed() => None,
            stream = arrived.recv() => stream,
        }
    }

    /// The link has ended: so do its lanes, and no further one is taken.
    pub(crate) fn end(&self) {
        if let Some(port) = &self.port {
            port.accepted.lock().remove(&self.secret);
        }
        self.up.lock().drain(..).for_each(|lane| lane.quic.close(DONE, b"the connection has ended"));
    }

    /// Whether a connection is with the link's own peer; closes it when not.
    fn check(&self, quic: &quinn::Connection) -> Result<(), String> {
        let peer = who(quic).map_err(|e| e.to_string())?;
        if peer == *self.peer {
            Ok(())
        } else {
            Err(refuse(quic, format!("a data connection of {peer} to a control connection of {}", self.peer)))
        }
    }

    /// Adds a lane that lives on the thread that this is called on.
    fn add(&self, quic: &quinn::Connection, lease: Option<Lease>, sizer: Option<Arc<Mutex<Sizer>>>) -> Result<(), String> {
        let mut up = self.up.lock();
        if up.len() >= LANES_MAX {
            return Err(refuse(quic, format!("more than {LANES_MAX} lanes")));
        }
        up.push(Lane { quic: quic.clone(), thread: Handle::current(), shared: Arc::new(lease), rings: Arc::clone(&self.rings) });
        drop(up);
        if let Some(port) = &self.port {
            let tuner = Tuner::new(Instant::now(), sizer, Arc::clone(&port.budget));
            tokio::spawn(tuner.run(quic.clone(), Arc::clone(&self.window_bytes)));
        }
        self.added.notify_waiters();
        // The link may have ended since it was looked up, and its lanes with it.
        if self.control.close_reason().is_some() {
            quic.close(DONE, b"the connection has ended");
        }
        Ok(())
    }

    /// Passes a lane's streams on until it ends.
    async fn take_streams(&self, quic: quinn::Connection) {
        let _tracked = self.port.as_ref().map(|port| port.paths.track(&self.peer, &quic));
        while let Ok(stream) = quic.accept_uni().await {
            let arriving = Arriving { stream, thread: Handle::current(), ring: self.rings.incoming.get().cloned() };
            tokio::select! {
                sent = self.arriving.send(arriving) => assert!(sent.is_ok(), "we hold the receiver"),
                _ = quic.closed() => {}
            }
        }
        self.watch(&quic).await;
    }

    /// Waits for a lane's end. One that the peer closes as done ends with its link, of which the link itself will say more.
    async fn watch(&self, quic: &quinn::Connection) {
        match quic.closed().await {
            ConnectionError::ApplicationClosed(close) if close.error_code == DONE => {}
            error => self.lost.begin(&explain(&error)),
        }
    }
}
