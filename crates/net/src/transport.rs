//! The settings of QUIC connections: windows, datagram sizes, congestion control, for control and for KV, near and far.
//!
//! Decides numbers only. Bounds of memory follow from them: a peer can make us keep a connection's window of unread bytes, and we keep
//! a send window of what it has not acknowledged.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::TransportConfig;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};

use crate::endpoint::EndpointConfig;
use crate::lane::packet_max;
use crate::pki::{ALPN, Identity, KV_ALPN, PkiError};

/// UDP payload of the largest datagram unless set otherwise: a 9,000-byte Ethernet frame less IPv6 and UDP headers.
pub const DATAGRAM_MAX: u16 = 8952;
/// Datagrams that a connection begins with, at most: quinn writes the length of a handshake's packet in 14 bits and stops the process
/// at more.
pub(crate) const FIRST_DATAGRAM_MAX: u16 = 16_000;
/// Unread bytes of a connection that a peer may have on their way, be they of one stream or of all: 100 Gb/s at 1.3 ms. It is more than a span, so
/// that a stream whose receiver has given up can always be sent to its end. What waits longer than it must has left the processor's caches when it
/// is copied.
pub(crate) const RECEIVE_WINDOW: u32 = 16 << 20;
/// Unacknowledged bytes of a link.
pub(crate) const CONTROL_SEND_WINDOW: u64 = 64 << 20;
/// Unacknowledged bytes of one KV connection at first: 100 Gb/s at 0.6 ms, 10 Gb/s at 6 ms. quinn looks for a packet's bytes among all that are not
/// acknowledged, one cell after the other, so more is faster only on a long path, where both windows grow.
pub(crate) const KV_SEND_WINDOW: u64 = 8 << 20;
/// KV streams that a peer may have open at once on one connection; a further one waits at the peer.
pub const KV_STREAMS_MAX: u32 = 256;
/// What a connection may send before the first acknowledgement.
pub(crate) const FIRST_WINDOW: u64 = 2 << 20;
/// When a data connection searches for larger packets again: after a search, and after it has fallen back to the smallest.
const KV_SEARCH_INTERVAL: Duration = Duration::from_secs(60);
const KV_BLACK_HOLE_COOLDOWN: Duration = Duration::from_millis(250);

/// What a connection carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Traffic {
    /// Messages, on one stream for both ways.
    Control,
    /// KV, on one-way streams.
    Kv,
}

/// What new connections get; those that are open keep what they got. `near` is this machine, whose loopback carries
/// the largest datagram surely; elsewhere the path's MTU is searched.
pub(crate) struct Both {
    near: Settings,
    far: Settings,
}

/// Both directions of connecting.
pub(crate) struct Settings {
    pub(crate) client: quinn::ClientConfig,
    pub(crate) server: Arc<quinn::ServerConfig>,
}

impl Both {
    pub(crate) fn new(identity: &Identity, config: &EndpointConfig, traffic: Traffic) -> Result<Self, PkiError> {
        let settings = |near| Settings::new(identity, transport(config, traffic, near), traffic);
        Ok(Self { near: settings(true)?, far: settings(false)? })
    }

    pub(crate) fn of(&self, addr: SocketAddr) -> &Settings {
        if is_near(addr) { &self.near } else { &self.far }
    }

    /// For connections whose address is not known yet.
    pub(crate) fn server(&self) -> quinn::ServerConfig {
        quinn::ServerConfig::clone(&self.far.server)
    }
}

impl Settings {
    fn new(identity: &Identity, transport: TransportConfig, traffic: Traffic) -> Result<Self, PkiError> {
        let transport = Arc::new(transport);
        let alpn = if traffic == Traffic::Kv { KV_ALPN } else { ALPN };
        let (mut server_tls, mut client_tls) = (identity.server_tls(alpn)?, identity.client_tls(alpn)?);
        if traffic == Traffic::Control {
            server_tls.alpn_protocols = crate::protocol::offer();
            client_tls.alpn_protocols.clone_from(&server_tls.alpn_protocols);
        }
        let tls = |e: quinn::crypto::rustls::NoInitialCipherSuite| PkiError::Tls(e.to_string());
        let crypto = QuicServerConfig::try_from(server_tls).map_err(tls)?;
        let mut server = quinn::ServerConfig::with_crypto(Arc::new(crypto));
        server.transport_config(Arc::clone(&transport)).migration(false);
        let crypto = QuicClientConfig::try_from(client_tls).map_err(tls)?;
        let mut client = quinn::ClientConfig::new(Arc::new(crypto));
        client.transport_config(transport);
        Ok(Self { client, server: Arc::new(server) })
    }
}

/// Whether `addr` is on this machine's loopback.
pub(crate) fn is_near(addr: SocketAddr) -> bool {
    addr.ip().to_canonical().is_loopback()
}

pub(crate) fn transport(config: &EndpointConfig, traffic: Traffic, near: bool) -> TransportConfig {
    let mut transport = TransportConfig::default();
    let mut cubic = quinn::congestion::CubicConfig::default();
    cubic.initial_window(FIRST_WINDOW);
    transport
        .send_fairness(false)
        .datagram_receive_buffer_size(None)
        .keep_alive_interval(Some(config.keep_alive))
        .max_idle_timeout(config.idle_timeout.try_into().ok())
        .initial_rtt(Duration::from_millis(5))
        .congestion_controller_factory(Arc::new(crate::closing::Factory(Arc::new(cubic))));
    // Streams of a kind that nobody reads would hold memory for ever.
    let (send_window, two_way_streams, one_way_streams) = match traffic {
        Traffic::Control => (CONTROL_SEND_WINDOW, 1u32, 0),
        Traffic::Kv => (KV_SEND_WINDOW, 0, KV_STREAMS_MAX),
    };
    transport
        .stream_receive_window(RECEIVE_WINDOW.into())
        .receive_window(RECEIVE_WINDOW.into())
        .send_window(send_window)
        .max_concurrent_bidi_streams(two_way_streams.into())
        .max_concurrent_uni_streams(one_way_streams.into());
    let first = config.datagram_max.min(FIRST_DATAGRAM_MAX);
    if near {
        transport.initial_mtu(first).min_mtu(first);
    }
    let mut discovery = quinn::MtuDiscoveryConfig::default();
    let largest = if traffic == Traffic::Kv { packet_max(config.datagram_max) } else { config.datagram_max };
    discovery.upper_bound(largest);
    if traffic == Traffic::Kv {
        transport.congestion_controller_factory(Arc::new(crate::congestion::Factory));
        discovery.interval(KV_SEARCH_INTERVAL).black_hole_cooldown(KV_BLACK_HOLE_COOLDOWN);
    }
    let known = near && first == largest;
    transport.mtu_discovery_config((!known).then_some(discovery));
    transport
}
