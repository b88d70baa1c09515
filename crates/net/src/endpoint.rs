//! One QUIC endpoint for each process: it accepts and dials on one UDP port, mutual TLS 1.3 always.
//!
//! Decides that a peer is who its certificate says: of our cluster, and of the role and name that the dialer wants; and how many connections
//! there may be. Settings are [`crate::transport`]'s, what is said on a connection is [`crate::link`]'s. A node has a second port for KV, [`crate::lane`]'s.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use millrace_types::message::Role;
use parking_lot::{Mutex, RwLock};
use quinn::VarInt;
use rustls::pki_types::CertificateDer;

use crate::lane::{LanePort, Sizers, fragmenting};
use crate::pki::{Identity, Leaf, PeerIdentity, PkiError, TLS_NAME};
use crate::protocol;
use crate::revoked::Revoked;
use crate::socket::{self, CappedSocket};
use crate::transport::{Both, DATAGRAM_MAX, Traffic};

/// Connections of one endpoint; more are refused. Of the second half each must first show that it hears at its address.
pub const CONNECTIONS_MAX: usize = 4096;
/// Connections that one peer may have made to an endpoint; a further one is refused, so that no single certificate can take all places.
pub const CONNECTIONS_OF_PEER_MAX: usize = 64;
/// The same for a role certificate, which every node of the cluster may share.
pub(crate) const CONNECTIONS_OF_ROLE_MAX: usize = CONNECTIONS_MAX / 2;
/// Time for the last packets of a closing endpoint.
const GOODBYE: Duration = Duration::from_secs(1);

/// What may be set about an endpoint.
#[derive(Clone, Debug)]
pub struct EndpointConfig {
    /// A peer that is silent this long is lost: six keep-alives, since the processors are busy computing. Whoever waits for a killed
    /// process waits for this.
    pub idle_timeout: Duration,
    /// Each side says something at least this often.
    pub keep_alive: Duration,
    /// Time for a handshake.
    pub connect_timeout: Duration,
    /// UDP payload of the largest datagram sent or taken. The path's own limit is searched for below it.
    pub datagram_max: u16,
    /// Connections for KV beside each link that this side dials; one is as fast as one core. If there are several, each has its own socket.
    pub lanes: usize,
    /// UDP port for KV, at a node; 0 takes any free one.
    pub lanes_port: u16,
    /// The port that peers dial for KV, of the address that they dial us at, when it is another than the one we listen at.
    pub lanes_advertise: Option<u16>,
}

impl Default for EndpointConfig {
    fn default() -> Self {
        Self {
            idle_timeout: Duration::from_millis(1500),
            keep_alive: Duration::from_millis(250),
            connect_timeout: Duration::from_secs(3),
            datagram_max: DATAGRAM_MAX,
            // One core fills one, and has other things to do.
            lanes: (std::thread::available_parallelism().map_or(1, usize::from) / 4).clamp(1, 4),
            lanes_port: 0,
            lanes_advertise: None,
        }
    }
}

impl EndpointConfig {
    /// How long a peer that is dialed may be silent: for a whole handshake, or for so long at any time.
    pub(crate) fn answer_wait(&self) -> Duration {
        self.connect_timeout.min(self.idle_timeout)
    }
}

/// An endpoint could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The port cannot be had: at which address, and why.
    #[error("{0}: {1}")]
    Port(SocketAddr, String),
    /// The certificates do not serve.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The environment variable of this name asks for an earlier protocol.
    #[error(
        "{0} is set, but this release speaks only one protocol; unset it. The way back is a backup (see `millctl docs upgrades`)"
    )]
    ProtocolCap(&'static str),
}

impl BindError {
    /// What the system says of a port at `addr`.
    pub(crate) fn at(addr: SocketAddr) -> impl Fn(io::Error) -> Self {
        move |error| match error.kind() {
            io::ErrorKind::AddrInUse => Self::Port(addr, "the UDP port is in use by another process".into()),
            _ => Self::Port(addr, error.to_string()),
        }
    }
}

/// A connection could not be made.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// No answer in time.
    #[error("{addr}: no answer within {waited:?}")]
    Timeout {
        /// Where to.
        addr: SocketAddr,
        /// How long.
        waited: Duration,
    },
    /// The handshake failed or could not be tried, or was with another than was meant.
    #[error("{addr}: {reason}")]
    Handshake {
        /// Where to or from.
        addr: SocketAddr,
        /// What QUIC said, or in what the peer's certificate differs.
        reason: String,
    },
    /// The peer is of a release with another protocol.
    #[error("{peer}: {reason}")]
    OtherProtocol {
        /// Who, by its certificate.
        peer: Arc<PeerIdentity>,
        /// Both protocols, and what to do.
        reason: String,
    },
    /// The peer's certificate does not say who it is, or is shown by too many connections.
    #[error("{addr}: {source}")]
    Certificate {
        /// Where to or from.
        addr: SocketAddr,
        /// What is wrong with it.
        source: PkiError,
    },
}

/// Whom to dial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// Where its endpoint listens.
    pub addr: SocketAddr,
    /// The role its certificate must give.
    pub role: Role,
    /// The name its certificate must give; `None` takes any.
    pub name: Option<String>,
}

/// Why we close a connection, as the number that goes on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseCode {
    /// Nothing left to say.
    Done = 0,
    /// The first words did not fit.
    Refused = 1,
    /// The peer sent what its role may not.
    Violation = 2,
    /// The peer sent what is no frame.
    BadFrame = 3,
    /// The peer does not read.
    SlowReader = 4,
    /// The peer speaks an earlier protocol. Every later protocol keeps this number.
    OtherProtocol = 5,
}

/// A connection to a proven peer.
#[derive(Clone, Debug)]
pub struct Connection {
    /// The QUIC connection.
    pub quic: quinn::Connection,
    /// Who is at the other end. As long as this is held, the connection takes one of the peer's places.
    pub peer: Arc<PeerIdentity>,
    /// Where the KV beside it goes; `None` for those who have none.
    pub(crate) lane_port: Option<Arc<LanePort>>,
    pub(crate) revoked: Revoked,
}

impl Connection {
    /// The certificate that the peer showed; `None` when the connection has forgotten it.
    #[must_use]
    pub fn leaf(&self) -> Option<Leaf> {
        Leaf::of(&shown(&self.quic)?).ok()
    }

    /// Closes it at once; what is not sent yet is lost.
    pub fn close(&self, code: CloseCode, reason: &str) {
        let reason = &reason.as_bytes()[..reason.len().min(512)];
        crate::closing::close(&self.quic, VarInt::from_u32(code as u32), reason);
    }
}

/// One UDP port with QUIC on it: for links, or for lanes.
pub(crate) struct Port {
    pub(crate) quic: quinn::Endpoint,
    pub(crate) config: EndpointConfig,
    traffic: Traffic,
    settings: RwLock<Both>,
    pub(crate) sizers: Arc<Sizers>,
}

impl Port {
    /// Binds `addr`. Must be called on a tokio runtime.
    pub(crate) fn bind(
        addr: SocketAddr,
        identity: &Identity,
        config: &EndpointConfig,
        traffic: Traffic,
    ) -> Result<Self, BindError> {
        let both = Both::new(identity, config, traffic)?;
        let socket = socket::listen(addr).map_err(BindError::at(addr))?;
        if traffic == Traffic::Kv {
            // Set only after `bind`, so that a second node on this port still fails. Without it, all data connections share the socket.
            let _ = socket.set_reuse_port(true);
        }
        let sizers = Arc::<Sizers>::default();
        let quic = quic_on(socket, Some(both.server()), config, (traffic == Traffic::Kv).then_some(&sizers))
            .map_err(BindError::at(addr))?;
        Ok(Self { quic, config: config.clone(), traffic, settings: RwLock::new(both), sizers })
    }

    /// QUIC with this port's settings on another socket. Must be called on a tokio runtime.
    pub(crate) fn beside(&self, socket: socket2::Socket, server: Option<quinn::ServerConfig>) -> io::Result<quinn::Endpoint> {
        quic_on(socket, server, &self.config, (self.traffic == Traffic::Kv).then_some(&self.sizers))
    }

    pub(crate) fn client(&self, addr: SocketAddr) -> quinn::ClientConfig {
        self.settings.read().of(addr).client.clone()
    }

    pub(crate) fn server(&self) -> quinn::ServerConfig {
        self.settings.read().server()
    }

    /// Uses other certificates for every connection from now on; nothing has changed if they do not serve.
    pub(crate) fn renew(&self, identity: &Identity) -> Result<(), PkiError> {
        let both = Both::new(identity, &self.config, self.traffic)?;
        self.quic.set_server_config(Some(both.server()));
        *self.settings.write() = both;
        Ok(())
    }

    pub(crate) fn dial(&self, addr: SocketAddr) -> Result<quinn::Connecting, quinn::ConnectError> {
        self.quic.connect_with(self.client(addr), addr, TLS_NAME)
    }

    /// The next connection of at most `max`, for [`Self::answer`]; `None` when the port is closed. At more it is refused. Of the second half each
    /// has to come again with a proof of its address: half-open ones count, and whoever hears no answer could open any number.
    pub(crate) async fn accept(&self, max: usize) -> Option<quinn::Incoming> {
        loop {
            let incoming = self.quic.accept().await?;
            let open = self.quic.open_connections();
            if open >= max {
                tracing::warn!(peer = %incoming.remote_address(), max, "too many connections");
                incoming.refuse();
            } else if open >= max / 2 && !incoming.remote_address_validated() {
                // Fails only for an address that is proven.
                let _ = incoming.retry();
            } else {
                return Some(incoming);
            }
        }
    }

    /// Begins the handshake with a peer that dials us.
    pub(crate) fn answer(&self, incoming: quinn::Incoming) -> Result<quinn::Connecting, quinn::ConnectionError> {
        let server = Arc::clone(&self.settings.read().of(incoming.remote_address()).server);
        incoming.accept_with(server)
    }
}

/// Only a data port has `sizers`.
fn quic_on(
    socket: socket2::Socket,
    server: Option<quinn::ServerConfig>,
    config: &EndpointConfig,
    sizers: Option<&Arc<Sizers>>,
) -> io::Result<quinn::Endpoint> {
    let mut udp = quinn::EndpointConfig::default();
    udp.max_udp_payload_size(config.datagram_max).map_err(|e| io::Error::other(format!("datagram_max: {e}")))?;
    let socket = CappedSocket::wrap(socket, config.datagram_max)?;
    let socket: Arc<dyn quinn::AsyncUdpSocket> = match sizers {
        Some(sizers) => fragmenting(socket, &mut udp, Arc::clone(sizers)),
        None => socket,
    };
    quinn::Endpoint::new_with_abstract_socket(udp, server, socket, Arc::new(crate::clock::StallAwareRuntime::new()))
}

/// The endpoint. Clones share it.
#[derive(Clone)]
pub struct Endpoint {
    port: Arc<Port>,
    me: Arc<PeerIdentity>,
    leaf: Arc<Mutex<Option<Leaf>>>,
    lane_port: Option<Arc<LanePort>>,
    /// Who has dialed us, once for each connection.
    callers: Arc<Mutex<Vec<Weak<PeerIdentity>>>>,
    revoked: Revoked,
}

impl Endpoint {
    /// Binds `addr` (port 0 takes any free one) for accepting and dialing. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// [`BindError`], naming the address.
    pub fn bind(addr: SocketAddr, identity: Identity, config: EndpointConfig) -> Result<Self, BindError> {
        protocol::check_environment()?;
        let port = Arc::new(Port::bind(addr, &identity, &config, Traffic::Control)?);
        let lane_port = match identity.me.role {
            Role::Prefill | Role::Decode => {
                Some(LanePort::bind(SocketAddr::new(addr.ip(), config.lanes_port), &identity, &config)?)
            }
            _ => None,
        };
        let leaf = Arc::new(Mutex::new(identity.leaf().ok()));
        Ok(Self { port, me: Arc::new(identity.me), leaf, lane_port, callers: Arc::default(), revoked: Revoked::default() })
    }

    /// Lets new links pass KV pages through shared memory, if the peer is on this host and has called this too. They meet on Unix
    /// sockets in `dir`, or else on abstract ones, which serve one network namespace.
    ///
    /// # Errors
    /// No socket can be bound in `dir`.
    pub fn share_memory(&self, dir: Option<std::path::PathBuf>) -> io::Result<()> {
        self.lane_port.as_ref().map_or(Ok(()), |port| port.share_memory(dir))
    }

    /// The statistics of its data connections; `None` for a process without KV.
    #[must_use]
    pub fn data_paths(&self) -> Option<Arc<crate::lane::Paths>> {
        self.lane_port.as_ref().map(|port| Arc::clone(&port.paths))
    }

    /// Uses another certificate of the same process for every connection from now on. Those that are open stay.
    ///
    /// # Errors
    /// [`PkiError::Another`] when it is another process's; it does not serve. Nothing has changed then.
    pub fn renew(&self, identity: &Identity) -> Result<(), PkiError> {
        if identity.me.claimed(&self.me.name) != *self.me {
            return Err(PkiError::Another(format!("is for {}, this process is {}", identity.me, self.me)));
        }
        self.lane_port.as_ref().map_or(Ok(()), |port| port.renew(identity))?;
        self.port.renew(identity)?;
        *self.leaf.lock() = identity.leaf().ok();
        Ok(())
    }

    /// The certificate that new connections are shown.
    #[must_use]
    pub fn leaf(&self) -> Option<Leaf> {
        self.leaf.lock().clone()
    }

    /// When that certificate expires, in seconds since 1970.
    #[must_use]
    pub fn certificate_expiry_s(&self) -> Option<u64> {
        Some(self.leaf()?.valid_until.duration_since(std::time::UNIX_EPOCH).ok()?.as_secs())
    }

    /// Says which nodes' certificates are revoked as of log entry `index`. Their links end, with their data connections, and new ones
    /// are refused. Nodes that have dialed this endpoint get the list and do the same.
    pub fn set_revoked(&self, index: u64, names: BTreeSet<String>) {
        self.revoked.set(index, names);
    }

    /// Where it listens.
    ///
    /// # Errors
    /// What the system says.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.port.quic.local_addr()
    }

    /// Who we are.
    #[must_use]
    pub fn me(&self) -> &PeerIdentity {
        &self.me
    }

    /// Dials, and proves that the peer is the one meant. The name behind a role certificate is checked by the link.
    ///
    /// # Errors
    /// [`ConnectError`]; the connection is closed with the reason when the peer is another than `target` says.
    pub async fn connect(&self, target: &Target) -> Result<Connection, ConnectError> {
        let addr = target.addr;
        let connecting = self.port.dial(addr).map_err(|e| ConnectError::Handshake { addr, reason: e.to_string() })?;
        let connection = self.prove(addr, connecting).await?;
        protocol::check_peer(&connection, true).await?;
        let name = target.name.as_deref().map(millrace_types::rank_name::certified_name);
        let name = name.filter(|_| !connection.peer.is_shared()).unwrap_or(&connection.peer.name);
        expect(&connection, "role", connection.peer.role.as_str(), target.role.as_str())?;
        expect(&connection, "name", &connection.peer.name, name)?;
        Ok(connection)
    }

    /// The next peer that dials us, its handshake not done yet: run [`Accepting::finish`] in its own task.
    /// `None` when the endpoint is closed. Refuses by itself above [`CONNECTIONS_MAX`].
    pub async fn accept(&self) -> Option<Accepting> {
        let incoming = self.port.accept(CONNECTIONS_MAX).await?;
        Some(Accepting { incoming, endpoint: self.clone() })
    }

    /// Closes every connection with `reason` and waits a little until the peers know.
    pub async fn close(&self, reason: &str) {
        self.lane_port.iter().for_each(|port| port.close());
        self.port.quic.close(VarInt::from_u32(CloseCode::Done as u32), reason.as_bytes());
        let _ = tokio::time::timeout(GOODBYE, self.port.quic.wait_idle()).await;
    }

    /// Waits for the end of a handshake: with whom it was, of our cluster.
    async fn prove(&self, addr: SocketAddr, connecting: quinn::Connecting) -> Result<Connection, ConnectError> {
        let config = &self.port.config;
        let quic = match tokio::time::timeout(config.connect_timeout, connecting).await {
            Ok(Ok(quic)) => quic,
            Err(_) | Ok(Err(quinn::ConnectionError::TimedOut)) => {
                return Err(ConnectError::Timeout { addr, waited: config.answer_wait() });
            }
            Ok(Err(e)) => return Err(ConnectError::Handshake { addr, reason: explain(&e) }),
        };
        let peer = Arc::new(who(&quic).map_err(|source| ConnectError::Certificate { addr, source })?);
        let connection = Connection { quic, peer, lane_port: self.lane_port.clone(), revoked: self.revoked.clone() };
        expect(&connection, "cluster", &connection.peer.cluster, &self.me.cluster)?;
        Ok(connection)
    }

    /// Gives a connection that a peer has made one of its places, or closes it when none is left.
    fn seat(&self, connection: &Connection) -> Result<(), ConnectError> {
        let mut callers = self.callers.lock();
        callers.retain(|caller| caller.strong_count() > 0);
        let taken = callers.iter().filter(|caller| caller.upgrade().is_some_and(|caller| caller == connection.peer)).count();
        let max = if connection.peer.is_shared() { CONNECTIONS_OF_ROLE_MAX } else { CONNECTIONS_OF_PEER_MAX };
        if taken < max {
            callers.push(Arc::downgrade(&connection.peer));
            return Ok(());
        }
        let source = PkiError::Peer(format!("is shown by {taken} connections already"));
        connection.close(CloseCode::Refused, &source.to_string());
        Err(ConnectError::Certificate { addr: connection.quic.remote_address(), source })
    }
}

/// Closes a connection with a peer that is another than was meant.
fn expect(connection: &Connection, field: &str, got: &str, want: &str) -> Result<(), ConnectError> {
    if got == want {
        return Ok(());
    }
    connection.close(CloseCode::Refused, &format!("{field} of your certificate is {got}, expected {want}"));
    Err(ConnectError::Handshake { addr: connection.quic.remote_address(), reason: format!("{field} is {got:?}, not {want:?}") })
}

/// The certificate that the peer showed.
fn shown(quic: &quinn::Connection) -> Option<CertificateDer<'static>> {
    let chain = quic.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.into_iter().next()
}

/// Who a finished handshake was with; closes the connection when the certificate does not say.
pub(crate) fn who(quic: &quinn::Connection) -> Result<PeerIdentity, PkiError> {
    let leaf = shown(quic).ok_or_else(|| PkiError::Peer("is missing".into()));
    let peer = leaf.and_then(|leaf| PeerIdentity::from_certificate(&leaf));
    peer.inspect_err(|source| quic.close(VarInt::from_u32(CloseCode::Refused as u32), source.to_string().as_bytes()))
}

/// A peer that dials us, before its handshake.
pub struct Accepting {
    incoming: quinn::Incoming,
    endpoint: Endpoint,
}

impl Accepting {
    /// Does the handshake.
    ///
    /// # Errors
    /// [`ConnectError`]: no certificate of our authority, another cluster or protocol, no answer in time, or too many connections of this peer.
    pub async fn finish(self) -> Result<Connection, ConnectError> {
        let (addr, endpoint) = (self.incoming.remote_address(), self.endpoint);
        let failed = |e| ConnectError::Handshake { addr, reason: explain(&e) };
        let connecting = endpoint.port.answer(self.incoming).map_err(failed)?;
        let connection = endpoint.prove(addr, connecting).await?;
        protocol::check_peer(&connection, false).await.inspect_err(protocol::warn_of_caller)?;
        endpoint.seat(&connection)?;
        Ok(connection)
    }
}

/// A connection's end in words, with what the TLS alerts of a foreign authority mean.
pub(crate) fn explain(error: &quinn::ConnectionError) -> String {
    // RFC 9001 4.8: alerts are 0x100 + code; 45 is certificate_expired, also for one that is not valid yet; 48 is unknown_ca, 51 decrypt_error
    // (an authority of the same name, another key). 120 is no_application_protocol.
    let outdated = |code: u64| code == 0x12d;
    let foreign = |code: u64| matches!(code, 0x130 | 0x133);
    let text = match error {
        // Without the error's own words, which name the time of the look: whoever dials again and again says the same once.
        quinn::ConnectionError::TransportError(e) if outdated(e.code.into()) => {
            "the peer's certificate has expired or is not valid yet, by our clock".into()
        }
        quinn::ConnectionError::ConnectionClosed(e) if outdated(e.error_code.into()) => {
            "our certificate has expired or is not valid yet, by the peer's clock".into()
        }
        quinn::ConnectionError::TransportError(e) if foreign(e.code.into()) => {
            format!("the peer's certificate is signed by another authority than our ca.pem or ca.crt ({error})")
        }
        quinn::ConnectionError::ConnectionClosed(e) if foreign(e.error_code.into()) => {
            format!("our certificate is signed by another authority than the peer's ca.pem or ca.crt ({error})")
        }
        quinn::ConnectionError::ConnectionClosed(e) if u64::from(e.error_code) == 0x178 => {
            format!("{} ({error})", protocol::no_common_name())
        }
        other => other.to_string(),
    };
    // Part of it may be the peer's own words, be it one without a certificate: they begin no line of a log.
    text.replace(char::is_control, " ")
}

#[cfg(test)]
pub(crate) mod tests {
    use std::path::Path;

    use super::*;
    use crate::pki::Authority;

    /// One that waits for whatever is going to come.
    pub(crate) fn endpoint(authority: &Authority, dir: &Path, role: Role, name: &str) -> Endpoint {
        let (dir, wait) = (dir.join(name), Duration::from_secs(60));
        authority.issue(role, name, &dir).unwrap();
        let config = EndpointConfig { idle_timeout: wait, connect_timeout: wait, ..Default::default() };
        Endpoint::bind("127.0.0.1:0".parse().unwrap(), Identity::load(&dir).unwrap(), config).unwrap()
    }

    #[tokio::test]
    async fn who_dials_a_busy_endpoint_proves_its_address_and_a_full_one_refuses() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(&dir.path().join("ca"), "demo").unwrap();
        let endpoint = |role, name| endpoint(&authority, dir.path(), role, name);
        let (node, replica) = (endpoint(Role::Decode, "d1"), endpoint(Role::Coordinator, "c1"));
        let whom = Target { addr: replica.local_addr().unwrap(), role: Role::Coordinator, name: None };
        let mut open = Vec::new();
        for proves in [false, true] {
            let accept = async {
                let incoming = replica.port.accept(2).await.unwrap();
                assert_eq!(incoming.remote_address_validated(), proves);
                Accepting { incoming, endpoint: replica.clone() }.finish().await.unwrap()
            };
            let (dialed, accepted) = tokio::join!(node.connect(&whom), accept);
            open.push((dialed.unwrap(), accepted));
        }
        let dialed = tokio::select! {
            dialed = node.connect(&whom) => dialed,
            _ = replica.port.accept(2) => unreachable!(),
        };
        assert!(matches!(dialed, Err(ConnectError::Handshake { .. })));
    }

    #[test]
    fn an_end_is_explained_in_the_same_words_each_time_and_on_one_line() {
        let refused = |alert, reason: &'static str| {
            let (error_code, reason) = (quinn::TransportErrorCode::crypto(alert), reason.as_bytes().into());
            explain(&quinn::ConnectionError::ConnectionClosed(quinn::ConnectionClose { error_code, frame_type: None, reason }))
        };
        assert_eq!(refused(45, "expired 1 second ago"), refused(45, "expired 3 seconds ago"));
        assert!(refused(45, "").contains("our certificate has expired"));
        assert!([40, 48].iter().all(|alert| refused(*alert, "no\nERROR all is lost").contains("no ERROR all is lost")));
    }
}
