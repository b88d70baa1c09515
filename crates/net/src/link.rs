//! A link: one QUIC connection's control stream, both ways, after both ends have said `Hello` and agreed.
//!
//! Decides when a link must end: first words that do not fit, a message that the peer's role may not send, bytes that are no frame,
//! a peer that does not read, a [lane](crate::lane) that is lost. Each is told to the peer. What messages mean is the caller's.

use std::fmt;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use millrace_types::limits::LANES_MAX;
use millrace_types::message::{Frame, Hello, LinkPurpose, Refusal, Role};
use quinn::{ConnectionError, RecvStream, SendStream};
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio::time::timeout;

use crate::endpoint::{CloseCode, ConnectError, Connection, Endpoint, Target, explain};
use crate::frame::{FrameError, FrameReader, encode_frame};
use crate::lane::{Arriving, Lane, Lanes};
use crate::pki::{Leaf, PeerIdentity, checked_name};
use crate::shutdown::Shutdown;

/// Messages that wait to be sent on one link; at more the peer is a slow reader and the link ends.
pub(crate) const LINK_QUEUE_MAX: usize = 1 << 16;
/// Bytes that wait to be sent on one link, likewise.
pub const LINK_QUEUE_BYTES_MAX: usize = 64 << 20;
/// Time for the first words, and for a refusal to arrive.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Messages given to QUIC at a time.
const BATCH_MAX: usize = 1024;

/// Why a link ended, for those who must decide what to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClosedKind {
    /// We closed it, on purpose.
    Local,
    /// The peer closed it, on purpose.
    Peer,
    /// The peer refused us: its reason names the field. Trying again does not help by itself.
    Refused,
    /// The peer fell silent or the network failed.
    Lost,
    /// One of us broke the protocol.
    Protocol,
    /// The reader was too slow.
    SlowReader,
}

/// A link has ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("connection closed ({kind:?}): {reason}")]
pub struct LinkClosed {
    /// Why, for decisions.
    pub kind: ClosedKind,
    /// Why, for the log.
    pub reason: String,
}

impl From<&ConnectionError> for LinkClosed {
    fn from(error: &ConnectionError) -> Self {
        let code = |code| move |close: &quinn::ApplicationClose| close.error_code.into_inner() == code as u64;
        let kind = match error {
            ConnectionError::ApplicationClosed(close) if code(CloseCode::Done)(close) => ClosedKind::Peer,
            ConnectionError::ApplicationClosed(close) if code(CloseCode::Refused)(close) => ClosedKind::Refused,
            ConnectionError::ApplicationClosed(close) if code(CloseCode::SlowReader)(close) => ClosedKind::SlowReader,
            ConnectionError::LocallyClosed => ClosedKind::Local,
            ConnectionError::TimedOut | ConnectionError::Reset => ClosedKind::Lost,
            _ => ClosedKind::Protocol,
        };
        Self { kind, reason: explain(error) }
    }
}

/// A link could not be made.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// There is no connection.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// We refuse the peer; the reason names the field.
    #[error("refusing {peer}: {reason}")]
    Refusing {
        /// Who.
        peer: Arc<PeerIdentity>,
        /// Why.
        reason: String,
    },
    /// The peer refuses us; the reason names the field.
    #[error("refused by {peer}: {reason}")]
    Refused {
        /// By whom.
        peer: Arc<PeerIdentity>,
        /// Why.
        reason: String,
    },
    /// The connection ended before the first words were exchanged.
    #[error("{peer}: {closed}")]
    Closed {
        /// With whom.
        peer: Arc<PeerIdentity>,
        /// How.
        closed: LinkClosed,
    },
    /// The peer can be reached, but not where it takes KV.
    #[error("{peer}: no connection for KV at UDP {addr} ({reason}); is that port open between the nodes?")]
    Lanes {
        /// With whom.
        peer: Arc<PeerIdentity>,
        /// Where it says that it takes them.
        addr: SocketAddr,
        /// Why not.
        reason: String,
    },
}

/// Whether two processes may talk: same cluster, the name of the certificate, and no field in which their models differ
/// when both serve one. The error names the field, for the peer and the log.
fn judge(ours: &Hello, theirs: &Hello, peer: &PeerIdentity) -> Result<(), String> {
    if theirs.cluster != ours.cluster {
        return Err(format!("cluster: yours is {:?}, ours is {:?}", theirs.cluster, ours.cluster));
    }
    if peer.claimed(&theirs.name).name != theirs.name || theirs.name == crate::pki::ANY_NAME {
        if peer.is_shared() {
            checked_name(&theirs.name).map_err(|error| error.to_string())?;
        }
        return Err(format!("name: you say {:?}, your certificate says {:?}", theirs.name, peer.name));
    }
    let (Some(our_model), Some(their_model)) = (&ours.model, &theirs.model) else { return Ok(()) };
    match our_model.differs(their_model) {
        Some(field) => Err(format!("model: {field} differs (yours is {:?}, ours is {:?})", their_model.name, our_model.name)),
        None => Ok(()),
    }
}

struct Inner {
    connection: Connection,
    /// The certificate's identity; for a role certificate, with the name from `hello`.
    peer: PeerIdentity,
    hello: Hello,
    lanes: Arc<Lanes>,
    queue: mpsc::Sender<Bytes>,
    /// Not yet taken by QUIC: what is queued, and what the writer holds.
    waiting_bytes: AtomicUsize,
    /// Begins when what waits is the last that is sent.
    draining: Shutdown,
    closed: OnceLock<LinkClosed>,
}

/// The sending half, and the link's state. Clones share it.
#[derive(Clone)]
pub struct Link(Arc<Inner>);

/// The receiving half. Dropping it closes the link: a link that nobody reads is of no use.
pub struct LinkReceiver {
    frames: FrameReader,
    link: Link,
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Link({})", self.0.peer)
    }
}

impl fmt::Debug for LinkReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LinkReceiver({})", self.link.peer())
    }
}

impl Link {
    /// Connects to `target` and agrees on a link with it; between nodes, with its lanes.
    ///
    /// # Errors
    /// [`LinkError`].
    pub async fn dial(endpoint: &Endpoint, target: &Target, hello: &Hello) -> Result<(Self, LinkReceiver), LinkError> {
        let (link, mut receiver) = Self::begin(endpoint.connect(target).await?, hello, true).await?;
        if let Some(name) = target.name.as_ref().filter(|name| **name != link.peer().name) {
            let reason = format!("name is {:?}, not {name:?}", link.peer().name);
            link.close(&reason);
            return Err(ConnectError::Handshake { addr: target.addr, reason }.into());
        }
        if link.0.lanes.carry() && matches!(link.peer().role, Role::Prefill | Role::Decode) {
            let lanes_max = if hello.purpose == LinkPurpose::Probe { 1 } else { LANES_MAX };
            receiver.open_lanes(lanes_max).await.inspect_err(|error| link.close(&error.to_string()))?;
            if hello.purpose == LinkPurpose::Main {
                link.0.lanes.dial_rings().await;
            }
        }
        Ok((link, receiver))
    }

    /// Agrees on a link with a peer that dialed us.
    ///
    /// # Errors
    /// [`LinkError`].
    pub async fn accept(connection: Connection, hello: &Hello) -> Result<(Self, LinkReceiver), LinkError> {
        let (link, receiver) = Self::begin(connection, hello, false).await?;
        if link.hello().purpose == LinkPurpose::Main && matches!(link.peer().role, Role::Prefill | Role::Decode) {
            link.0.lanes.offer_rings();
        }
        // One that cannot be told of lanes is ending, and says so itself.
        let _ = link.0.lanes.offer().map(|port| link.send_frame(&Frame::Lanes { port }));
        Ok((link, receiver))
    }

    async fn begin(connection: Connection, ours: &Hello, dialed: bool) -> Result<(Self, LinkReceiver), LinkError> {
        let greeted = timeout(HELLO_TIMEOUT, greet(&connection, ours, dialed)).await;
        let greeted = greeted.unwrap_or_else(|_| Err(protocol(&connection, "no Hello in time")));
        if greeted.is_err()
            && let Some(error) = crate::protocol::refusal_by_peer(&connection)
        {
            if !dialed {
                crate::protocol::warn_of_caller(&error);
            }
            return Err(error.into());
        }

        // Where the reason was told already, this changes nothing.
        let (send, frames, hello) = greeted.inspect_err(|e| connection.close(CloseCode::Refused, &e.to_string()))?;
        let (lanes, draining, closed) = (Lanes::of(&connection, dialed), Shutdown::new(), OnceLock::new());
        let (queue, queued) = mpsc::channel(LINK_QUEUE_MAX);
        let waiting_bytes = AtomicUsize::new(0);
        let peer = connection.peer.claimed(&hello.name);
        let link = Self(Arc::new(Inner { connection, peer, hello, lanes, queue, waiting_bytes, draining, closed }));
        tokio::spawn(write_loop(link.clone(), send, queued));
        tokio::spawn(end_together(link.clone()));
        Ok((link.clone(), LinkReceiver { frames, link }))
    }

    /// Bytes of queued frames that the transport has not taken yet.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.0.waiting_bytes.load(Relaxed)
    }

    /// Queues a frame; never waits. The link ends if the queue is full, or the frame breaks the protocol's bounds.
    ///
    /// # Errors
    /// [`LinkClosed`] when the link has ended, or ends by this.
    pub fn send_frame(&self, frame: &Frame) -> Result<(), LinkClosed> {
        if let Some(closed) = self.is_closed() {
            return Err(closed);
        }
        let frame = match encode_frame(frame) {
            Ok(frame) => frame,
            Err(e) => return Err(self.end(ClosedKind::Protocol, CloseCode::BadFrame, format!("cannot send: {e}"))),
        };
        let bytes = self.0.waiting_bytes.fetch_add(frame.len(), Relaxed) + frame.len();
        match self.0.queue.try_send(frame) {
            Ok(()) if bytes <= LINK_QUEUE_BYTES_MAX => Ok(()),
            Ok(()) | Err(TrySendError::Full(_)) => {
                let reason = format!("slow reader: {bytes} bytes wait");
                Err(self.end(ClosedKind::SlowReader, CloseCode::SlowReader, reason))
            }
            Err(TrySendError::Closed(_)) => Err(LinkClosed { kind: ClosedKind::Local, reason: "it is being closed".into() }),
        }
    }

    /// Who is at the other end, by its certificate; the holder of a role certificate has the name in its `Hello`.
    #[must_use]
    pub fn peer(&self) -> &PeerIdentity {
        &self.0.peer
    }

    /// Whether the peer showed a role certificate, and so chose its name.
    #[must_use]
    pub fn has_role_certificate(&self) -> bool {
        self.0.connection.peer.is_shared()
    }

    /// The certificate that the peer showed.
    #[must_use]
    pub fn leaf(&self) -> Option<Leaf> {
        self.0.connection.leaf()
    }

    /// What the peer said first.
    #[must_use]
    pub fn hello(&self) -> &Hello {
        &self.0.hello
    }

    /// The QUIC connection under its messages, for figures.
    #[must_use]
    pub fn quic(&self) -> &quinn::Connection {
        &self.0.connection.quic
    }

    /// Why it has ended, if it has.
    #[must_use]
    pub fn is_closed(&self) -> Option<LinkClosed> {
        self.quic().close_reason().map(|error| self.reason(&error))
    }

    /// Acknowledgements that have come from the peer: while it grows, the peer hears us.
    #[must_use]
    pub fn acknowledgements(&self) -> u64 {
        self.quic().stats().frame_rx.acks
    }

    /// Waits for the end and says why.
    pub async fn closed(&self) -> LinkClosed {
        let error = self.quic().closed().await;
        self.reason(&error)
    }

    /// Closes it now; what waits to be sent is lost.
    pub fn close(&self, reason: &str) {
        self.end(ClosedKind::Local, CloseCode::Done, reason.to_owned());
    }

    /// Takes no more messages, sends those that wait, then closes; gives up after `patience`.
    pub async fn drain(&self, patience: Duration, reason: &str) {
        self.0.draining.begin(reason);
        let _ = timeout(patience, self.closed()).await;
        self.close(reason);
    }

    /// Whether this side dialed it.
    #[must_use]
    pub fn is_ours(&self) -> bool {
        self.0.lanes.ours
    }

    /// A connection beside the link for [`crate::cells::send_cells`], the one of which the fewest [`Lane`]s are held. `None` when the link has ended,
    /// and when the two are not both nodes. Drop it before waiting for the cells to come back.
    #[must_use]
    pub fn lane(&self) -> Option<Lane> {
        self.0.lanes.lane()
    }

    /// As [`Self::lane`], but waits for the first. The side that accepted the link can be asked for KV before it has accepted a lane.
    pub async fn wait_for_lane(&self) -> Option<Lane> {
        self.0.lanes.wait_for_lane().await
    }

    /// The number of its data connections. It is final on the side that dialed.
    #[must_use]
    pub fn lane_count(&self) -> usize {
        self.0.lanes.count()
    }

    /// Whether the KV pages that this side sends go through shared memory. It is final on the side that dialed.
    #[must_use]
    pub fn shares_memory(&self) -> bool {
        self.0.lanes.rings.outgoing.get().is_some()
    }

    /// Why a link that this end dialed to a node of the same host has no shared memory.
    #[must_use]
    pub fn shared_memory_failure(&self) -> Option<&str> {
        self.0.lanes.rings.failure.get().map(String::as_str)
    }

    /// Bytes that each of its data connections may have in flight. It grows with the path's bandwidth-delay product.
    #[must_use]
    pub fn window_bytes(&self) -> u64 {
        self.0.lanes.window_bytes.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// The shortest round trip so far.
    #[must_use]
    pub fn min_rtt(&self) -> Duration {
        self.0.connection.quic.min_rtt()
    }

    /// The next KV stream of the peer, to be read by a [`crate::cells::CellsReader`] in its own task; `None` when the link has ended.
    /// Cancel-safe.
    pub async fn accept_cells(&self) -> Option<Arriving> {
        self.0.lanes.stream().await
    }

    /// The reason given by whoever closed first on this side, else what QUIC says.
    fn reason(&self, error: &ConnectionError) -> LinkClosed {
        self.0.closed.get_or_init(|| error.into()).clone()
    }

    /// Ends the link for a reason of ours; the first reason stands.
    fn end(&self, kind: ClosedKind, code: CloseCode, reason: String) -> LinkClosed {
        if let Some(error) = self.quic().close_reason() {
            return self.reason(&error);
        }
        let closed = self.0.closed.get_or_init(|| LinkClosed { kind, reason });
        self.0.connection.close(code, &closed.reason);
        tracing::debug!(peer = %self.peer(), kind = ?closed.kind, reason = closed.reason, "link closed");
        closed.clone()
    }
}

impl LinkReceiver {
    /// The link of which this is the receiving half.
    #[must_use]
    pub fn link(&self) -> &Link {
        &self.link
    }

    /// Opens the lanes of a link that we dialed, where the peer says.
    async fn open_lanes(&mut self, lanes_max: usize) -> Result<(), LinkError> {
        let port = match timeout(HELLO_TIMEOUT, self.receive()).await {
            Ok(Some(Frame::Lanes { port })) => port,
            Ok(None) => {
                let (peer, closed) = (self.link.0.connection.peer.clone(), self.link.closed().await);
                return Err(LinkError::Closed { peer, closed });
            }
            Ok(Some(_)) | Err(_) => return Err(protocol(&self.link.0.connection, "it does not say where it takes KV")),
        };
        self.link.0.lanes.dial(port, lanes_max).await
    }

    /// The next frame; `None` when the link has ended ([`Link::closed`] says why).
    /// What the peer's role may not send, a second `Hello`, and bytes that are no frame end it. A frame with an unknown required
    /// option ends only its request. Cancel-safe.
    pub async fn receive(&mut self) -> Option<Frame> {
        loop {
            let frame = self.next_allowed().await?;
            if let Frame::Revoked(index, names) = frame {
                // Coordinators have the list from the log. Only nodes have a port for KV.
                if self.link.0.connection.lane_port.is_some() {
                    self.link.0.connection.revoked.set(index, names.into_iter().collect());
                }
                continue;
            }
            let Some(Refusal { frame: refusal, is_reply }) = frame.refusal() else { return Some(frame) };
            if !is_reply {
                return Some(refusal);
            }
            tracing::warn!(peer = %self.link.peer(), frame = frame_name(&frame), "refused a frame with an unknown required option");
            self.link.send_frame(&refusal).ok();
        }
    }

    async fn next_allowed(&mut self) -> Option<Frame> {
        let (kind, code, reason) = match self.frames.next_frame().await {
            Ok(Some(Frame::Refuse(reason))) => (ClosedKind::Refused, CloseCode::Done, reason),
            Ok(Some(frame)) if frame.may_send(self.link.peer().role) && !matches!(frame, Frame::Hello(_)) => {
                return Some(frame);
            }
            Ok(Some(frame)) => {
                let reason = format!("{} may not send {}", self.link.peer(), frame_name(&frame));
                (ClosedKind::Protocol, CloseCode::Violation, reason)
            }
            Ok(None) => (ClosedKind::Peer, CloseCode::Done, "the peer has finished".into()),
            Err(FrameError::Read(quinn::ReadError::ConnectionLost(_))) => return None,
            Err(error) => (ClosedKind::Protocol, CloseCode::BadFrame, error.to_string()),
        };
        self.link.end(kind, code, reason);
        None
    }
}

impl Drop for LinkReceiver {
    fn drop(&mut self) {
        self.link.close("the connection's reader is gone");
    }
}

/// A link and its lanes end together, also when the peer is revoked. A coordinator tells a node who else is.
async fn end_together(link: Link) {
    let tells = link.0.connection.lane_port.is_none() && matches!(link.peer().role, Role::Prefill | Role::Decode);
    let announce = |frame: Frame| drop(tells.then(|| link.send_frame(&frame)));
    tokio::select! {
        reason = link.0.connection.revoked.wait_for(link.peer(), announce) => {
            link.end(ClosedKind::Local, CloseCode::Refused, reason);
        }
        reason = link.0.lanes.lost.wait() => {
            link.end(ClosedKind::Lost, CloseCode::Done, format!("a connection for KV is lost: {reason}"));
        }
        _ = link.closed() => {}
    }
    link.0.lanes.end();
}

/// Sends what waits, in as few writes as can be, until the link ends.
async fn write_loop(link: Link, mut stream: SendStream, mut queue: mpsc::Receiver<Bytes>) {
    let mut batch = Vec::new();
    loop {
        if link.0.draining.has_begun() {
            queue.close();
        }
        tokio::select! {
            biased;
            count = queue.recv_many(&mut batch, BATCH_MAX) => if count == 0 { break },
            _ = link.0.draining.wait() => continue,
            _ = link.closed() => return,
        }
        let bytes: usize = batch.iter().map(Bytes::len).sum();
        if let Err(error) = stream.write_all_chunks(&mut batch).await {
            link.end(ClosedKind::Protocol, CloseCode::Done, format!("writing: {error}"));
            return;
        }
        batch.clear();
        link.0.waiting_bytes.fetch_sub(bytes, Relaxed);
    }
    let _ = stream.finish();
    let _ = stream.stopped().await;
    link.close(&link.0.draining.wait().await);
}

/// The first words of both, on the link's stream.
async fn greet(connection: &Connection, ours: &Hello, dialed: bool) -> Result<(SendStream, FrameReader, Hello), LinkError> {
    let stream = if dialed { connection.quic.open_bi().await } else { connection.quic.accept_bi().await };
    let (mut send, recv) = stream.map_err(|e| lost(connection, &e))?;
    if dialed {
        say(connection, &mut send, Frame::Hello(ours.clone())).await?;
    }
    let (frames, theirs) = hear(connection, recv).await?;
    agree(connection, ours, &theirs, &mut send).await?;
    if !dialed {
        say(connection, &mut send, Frame::Hello(ours.clone())).await?;
    }
    Ok((send, frames, theirs))
}

async fn say(connection: &Connection, stream: &mut SendStream, frame: Frame) -> Result<(), LinkError> {
    let frame = encode_frame(&frame).map_err(|e| protocol(connection, &e.to_string()))?;
    stream.write_chunk(frame).await.map_err(|e| match e {
        quinn::WriteError::ConnectionLost(error) => lost(connection, &error),
        other => protocol(connection, &other.to_string()),
    })
}

/// The peer's first words.
async fn hear(connection: &Connection, stream: RecvStream) -> Result<(FrameReader, Hello), LinkError> {
    let peer = connection.peer.clone();
    let mut frames = FrameReader::new(stream);
    match frames.next_frame().await {
        Ok(Some(Frame::Hello(hello))) => Ok((frames, hello)),
        Ok(Some(Frame::Refuse(reason))) => Err(LinkError::Refused { peer, reason }),
        Ok(Some(other)) => Err(protocol(connection, &format!("{} before Hello", frame_name(&other)))),
        Ok(None) => Err(protocol(connection, "no Hello")),
        Err(FrameError::Read(quinn::ReadError::ConnectionLost(error))) => Err(lost(connection, &error)),
        Err(error) => Err(protocol(connection, &error.to_string())),
    }
}

/// Judges the peer's first words; when they do not fit, says so and waits until that has arrived.
async fn agree(connection: &Connection, ours: &Hello, theirs: &Hello, stream: &mut SendStream) -> Result<(), LinkError> {
    let revoked = connection.revoked.refusal(&connection.peer.claimed(&theirs.name));
    let Some(reason) = revoked.or_else(|| judge(ours, theirs, &connection.peer).err()) else { return Ok(()) };
    if say(connection, stream, Frame::Refuse(reason.clone())).await.is_ok() {
        let _ = stream.finish();
        let _ = timeout(Duration::from_secs(1), stream.stopped()).await;
    }
    connection.close(CloseCode::Refused, &reason);
    Err(LinkError::Refusing { peer: Arc::new(connection.peer.claimed(&theirs.name)), reason })
}

fn lost(connection: &Connection, error: &ConnectionError) -> LinkError {
    LinkError::Closed { peer: connection.peer.clone(), closed: error.into() }
}

fn protocol(connection: &Connection, reason: &str) -> LinkError {
    let closed = LinkClosed { kind: ClosedKind::Protocol, reason: reason.to_owned() };
    LinkError::Closed { peer: connection.peer.clone(), closed }
}

/// The variant's name, out of the beginning of its `Debug` text: a message may be megabytes long.
fn frame_name(frame: &Frame) -> String {
    let mut text = [0; 32];
    let _ = write!(&mut text[..], "{frame:?}");
    text.into_iter().map(char::from).take_while(char::is_ascii_alphanumeric).collect()
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use millrace_types::ids::{Epoch, NodeId};

    use super::*;
    use crate::endpoint::EndpointConfig;
    use crate::pki::{Authority, Identity};

    #[tokio::test]
    async fn the_side_that_accepted_a_link_waits_for_its_first_lane() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(&dir.path().join("ca"), "demo").unwrap();
        let [(asker, asker_hello), (holder, holder_hello)] = [(Role::Prefill, "p1"), (Role::Decode, "d1")].map(|(role, name)| {
            authority.issue(role, name, &dir.path().join(name)).unwrap();
            let config = EndpointConfig { idle_timeout: Duration::from_secs(60), ..EndpointConfig::default() };
            let endpoint = Endpoint::bind(([127, 0, 0, 1], 0).into(), Identity::load(&dir.path().join(name)).unwrap(), config);
            let (node, epoch) = (NodeId(1), Epoch(1));
            (
                endpoint.unwrap(),
                Hello {
                    cluster: "demo".into(),
                    name: name.into(),
                    instance: 1,
                    node,
                    epoch,
                    model: None,
                    purpose: LinkPurpose::Main,
                },
            )
        });
        let target = Target { addr: holder.local_addr().unwrap(), role: Role::Decode, name: None };
        let link_without_lanes = async || {
            let dial = async { Link::begin(asker.connect(&target).await.unwrap(), &asker_hello, true).await.unwrap() };
            let accept =
                async { Link::accept(holder.accept().await.unwrap().finish().await.unwrap(), &holder_hello).await.unwrap() };
            tokio::join!(dial, accept)
        };
        let ((_dialed, mut receiver), (accepted, _receiver)) = link_without_lanes().await;
        let mut lane = pin!(accepted.wait_for_lane());
        assert!(timeout(Duration::ZERO, &mut lane).await.is_err());
        receiver.open_lanes(1).await.unwrap();
        assert!(lane.await.is_some());

        let ((dialed, _receiver), (accepted, _other_receiver)) = link_without_lanes().await;
        dialed.close("no lanes");
        assert!(accepted.wait_for_lane().await.is_none());
    }
}
