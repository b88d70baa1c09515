//! Connects the hosts of a node whose ranks span several: followers dial the leader over TCP with mutual TLS. The engine gets one end of a
//! local socket for each connection, and this module relays its bytes.
//!
//! The relay sends chunks, each after its length as a `u32`. A length of 0 says that the sender is shutting down, so a signal to any
//! host drains the whole node.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use millrace_checkpoint::HfOverrides;
use millrace_options::HostFlags;
use millrace_options::NodeFlags;
use millrace_types::address::HostPort;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::weights::Weights;
use millrace_net::pki::{Identity, PeerIdentity, TLS_NAME};
use millrace_net::shutdown::Shutdown;

const ALPN: &[u8] = b"millrace-ranks/1";
/// How long hosts wait for each other. One may still be scheduled, or downloading the model.
const GATHER_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Further connections wait in the listener's backlog.
const HANDSHAKES_MAX: usize = 256;
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const CHUNK_BYTES: usize = 256 << 10;

/// `None` on a single host.
fn leader(flags: &HostFlags) -> Result<Option<HostPort>> {
    let HostFlags { nnodes, node_rank, master_addr, master_port, .. } = flags;
    ensure!(node_rank < nnodes, "--node-rank {node_rank} must be below --nnodes {nnodes}");
    if *nnodes == 1 {
        return Ok(None);
    }
    let host = master_addr.as_ref().context("--nnodes above 1 needs --master-addr, the leader's name or IP address")?;
    let text = host.parse().map_or_else(|_| format!("{host}:{master_port}"), |ip| SocketAddr::new(ip, *master_port).to_string());
    let leader: HostPort =
        text.parse().map_err(|error| anyhow!("--master-addr {host}: {error}; give the port in --master-port"))?;
    ensure!(*node_rank == 0 || !leader.is_unspecified(), "--master-addr {host} is no address that a follower can dial");
    Ok(Some(leader))
}

/// This host's place in its node, and its way to the others.
pub struct HostLinks {
    /// `--node-rank`.
    pub index: usize,
    /// `--nnodes`.
    pub count: usize,
    way: Way,
    /// `None` for a rank that another rank started, which is told where the model is.
    weights: Option<Arc<Weights>>,
    runtime: Handle,
    shutdown: Shutdown,
}

enum Way {
    Alone,
    Accept(Mutex<mpsc::Receiver<TlsStream<TcpStream>>>),
    Dial { leader: HostPort, tls: TlsConnector, me: PeerIdentity },
}

impl HostLinks {
    /// The leader starts to listen.
    pub(super) async fn open(flags: &HostFlags, identity: &Identity, shutdown: Shutdown) -> Result<Self> {
        let (index, count, me) = (usize::from(flags.node_rank), usize::from(flags.nnodes), identity.me.clone());
        super::follower::stop_with_children(shutdown.clone()).context("signal handlers")?;
        let is_first = flags.data_rank.is_none_or(|rank| rank.local_index() == 0);
        let way = match leader(flags)?.filter(|_| is_first) {
            None => Way::Alone,
            Some(leader) if index > 0 => Way::Dial { leader, tls: Arc::new(identity.client_tls(ALPN)?).into(), me },
            Some(leader) => {
                let listener =
                    listen(&leader, flags.master_port).await.with_context(|| format!("listening on {leader} (--master-port)"))?;
                let (accepted, queue) = mpsc::channel(count);
                tokio::spawn(accept(listener, Arc::new(identity.server_tls(ALPN)?).into(), me, accepted));
                Way::Accept(Mutex::new(queue))
            }
        };
        Ok(Self { index, count, way, weights: None, runtime: Handle::current(), shutdown })
    }

    /// For a rank that reaches other hosts only through the rank that started it.
    pub(super) fn of_child(flags: &HostFlags, runtime: Handle) -> Self {
        Self {
            index: flags.node_rank.into(),
            count: flags.nnodes.into(),
            way: Way::Alone,
            weights: None,
            runtime,
            shutdown: Shutdown::new(),
        }
    }

    pub(super) fn with_weights(self, weights: Arc<Weights>) -> Self {
        Self { weights: Some(weights), ..self }
    }

    /// A function that has `/readyz` name a phase of the engine's start.
    pub fn phase_reporter(&self) -> impl Fn(&'static str) + Send + use<> {
        let status = self.weights.as_ref().map(|weights| weights.status.clone());
        move |phase| {
            if let Some(status) = &status {
                status.send_modify(|status| status.engine_phase = Some(phase));
            }
        }
    }

    /// `node` with the model that the engine is to open. If this host lacks the model, it comes from other nodes first, or is left
    /// for the engine to download. A leader that has called this offers its model in turn.
    ///
    /// # Errors
    /// The cache cannot be written, or no node supplies `--model auto`.
    pub fn fetch_model(&self, node: &NodeFlags, overrides: &HfOverrides) -> Result<NodeFlags> {
        self.weights
            .as_ref()
            .map_or_else(|| Ok(node.clone()), |weights| weights.fetch((&self.runtime, &self.shutdown), node, overrides))
    }

    /// The leader waits for the next follower, and a follower dials the leader. Gives a stream to that peer, and this host's address.
    ///
    /// # Errors
    /// No peer has come in time, or the leader's certificate is not this node's.
    pub fn connect(&self) -> io::Result<(UnixStream, IpAddr)> {
        self.runtime.block_on(async {
            let connection = match &self.way {
                Way::Alone => None,
                Way::Accept(queue) => timeout(GATHER_TIMEOUT, queue.lock().await.recv()).await?,
                Way::Dial { leader, tls, me } => Some(dial(leader, tls, me).await?),
            };
            let connection = connection.ok_or(io::ErrorKind::NotConnected)?;
            let (address, (near, far)) = (connection.get_ref().0.local_addr()?.ip().to_canonical(), UnixStream::pair()?);
            connection.get_ref().0.set_nodelay(true)?;
            far.set_nonblocking(true)?;
            tokio::spawn(relay(connection, tokio::net::UnixStream::from_std(far)?, self.shutdown.clone()));
            Ok((near, address))
        })
    }
}

/// A name may not resolve before its host is ready, so it stands for all interfaces.
async fn listen(leader: &HostPort, port: u16) -> io::Result<TcpListener> {
    let any = [Ipv6Addr::UNSPECIFIED.into(), IpAddr::from(Ipv4Addr::UNSPECIFIED)].map(|ip| SocketAddr::new(ip, port));
    match leader.literal() {
        Some(address) => TcpListener::bind(address).await,
        None if leader.is_loopback() => TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await,
        None => TcpListener::bind(&any[..]).await,
    }
}

/// Listens until the engine has all its hosts and drops the queue.
async fn accept(listener: TcpListener, tls: TlsAcceptor, me: PeerIdentity, accepted: mpsc::Sender<TlsStream<TcpStream>>) {
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    while let Ok(permit) = handshakes.clone().acquire_owned().await {
        let next = tokio::select! {
            next = listener.accept() => next,
            () = accepted.closed() => return,
        };
        let Ok((stream, from)) = next else {
            sleep(RETRY_INTERVAL).await;
            continue;
        };
        let (tls, me, accepted) = (tls.clone(), me.clone(), accepted.clone());
        tokio::spawn(async move {
            let _permit = permit;
            let handshake = async { authenticated(timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await??.into(), &me) };
            match handshake.await {
                Ok(connection) => drop(accepted.send(connection).await),
                Err(error) => tracing::warn!(%from, %error, "refused a follower"),
            }
        });
    }
}

/// Retries until the leader is up. A certificate that is refused stays refused.
async fn dial(leader: &HostPort, tls: &TlsConnector, me: &PeerIdentity) -> io::Result<TlsStream<TcpStream>> {
    let (deadline, mut last) = (Instant::now() + GATHER_TIMEOUT, String::new());
    loop {
        let attempt = async {
            let stream =
                TcpStream::connect(&millrace_net::address::resolve(leader, Ipv6Addr::UNSPECIFIED.into()).await?[..]).await?;
            authenticated(tls.connect(ServerName::try_from(TLS_NAME).map_err(io::Error::other)?, stream).await?.into(), me)
        };
        let error = match timeout(HANDSHAKE_TIMEOUT, attempt).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };
        if error.kind() == io::ErrorKind::InvalidData || Instant::now() >= deadline {
            return Err(io::Error::new(error.kind(), format!("the leader at {leader}: {error}")));
        }
        if std::mem::replace(&mut last, error.to_string()) != last {
            tracing::info!(%leader, %error, "waiting for the leader");
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn authenticated(connection: TlsStream<TcpStream>, me: &PeerIdentity) -> io::Result<TlsStream<TcpStream>> {
    let refuse = |reason: String| io::Error::new(io::ErrorKind::InvalidData, reason);
    let leaf = connection.get_ref().1.peer_certificates().and_then(<[_]>::first).ok_or_else(|| refuse("no certificate".into()))?;
    let peer = PeerIdentity::from_certificate(leaf).map_err(|error| refuse(error.to_string()))?;
    match is_same_node(me, &peer) {
        true => Ok(connection),
        false => Err(refuse(format!(
            "its certificate is for {}/{peer}, and this host's for {}/{me}; the hosts of a node share its certificate or a role certificate",
            peer.cluster, me.cluster
        ))),
    }
}

/// A follower sees every tenant's prompts, so another node's certificate is not enough. A role certificate can take any name anyway.
fn is_same_node(me: &PeerIdentity, peer: &PeerIdentity) -> bool {
    (&me.cluster, me.role) == (&peer.cluster, peer.role) && (me.name == peer.name || me.is_shared() || peer.is_shared())
}

/// Ends when either side closes. The engine watches for silence.
async fn relay(connection: TlsStream<TcpStream>, mut local: tokio::net::UnixStream, shutdown: Shutdown) -> io::Result<()> {
    let ((from_peer, to_peer), (from_local, to_local)) = (tokio::io::split(connection), local.split());
    tokio::select! {
        result = send(from_local, to_peer, &shutdown) => result,
        result = receive(from_peer, to_local, &shutdown) => result,
    }
}

async fn send(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, shutdown: &Shutdown) -> io::Result<()> {
    let (mut chunk, mut has_told) = (vec![0; 4 + CHUNK_BYTES], false);
    loop {
        let count = tokio::select! {
            biased;
            _ = shutdown.wait(), if !has_told => 0,
            count = from.read(&mut chunk[4..]) => Some(count?).filter(|count| *count > 0).ok_or(io::ErrorKind::UnexpectedEof)?,
        };
        has_told |= count == 0;
        chunk[..4].copy_from_slice(&(count as u32).to_be_bytes());
        to.write_all(&chunk[..4 + count]).await?;
        to.flush().await?;
    }
}

async fn receive(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, shutdown: &Shutdown) -> io::Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let count = from.read_u32().await? as usize;
        if count == 0 {
            shutdown.begin("another host of this node is shutting down");
        }
        let bytes = chunk.get_mut(..count).ok_or(io::ErrorKind::InvalidData)?;
        from.read_exact(bytes).await?;
        to.write_all(bytes).await?;
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::message::Role;

    use super::*;

    #[test]
    fn only_this_nodes_certificate_or_its_roles_is_accepted() {
        let of = |cluster: &str, role, name: &str| PeerIdentity { cluster: cluster.into(), role, name: name.into() };
        let me = of("c", Role::Decode, "d1");
        assert!(is_same_node(&me, &me) && is_same_node(&me, &of("c", Role::Decode, "*")));
        for other in
            [of("c", Role::Decode, "d2"), of("c", Role::Prefill, "*"), of("c", Role::Admin, "d1"), of("x", Role::Decode, "d1")]
        {
            assert!(!is_same_node(&me, &other), "{other}");
        }
    }

    #[test]
    fn flags_that_contradict_each_other_are_named() {
        let leader = |nnodes, node_rank, host: Option<&str>| {
            let flags = HostFlags { nnodes, node_rank, master_addr: host.map(str::to_owned), master_port: 7, data_rank: None };
            super::leader(&flags)
                .map_or_else(|error| error.to_string(), |leader| leader.map(|at| at.to_string()).unwrap_or_default())
        };
        assert_eq!([leader(1, 0, None), leader(2, 1, Some("::1")), leader(2, 0, Some("a.b"))], ["", "[::1]:7", "a.b:7"]);
        assert!(leader(1, 1, None).contains("below --nnodes 1"));
        assert!(leader(2, 0, None).contains("needs --master-addr"));
        assert!(leader(2, 0, Some("a:1")).contains("--master-port"));
        assert!(leader(2, 1, Some("0.0.0.0")).contains("can dial"));
    }
}
