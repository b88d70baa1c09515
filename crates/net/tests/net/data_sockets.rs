//! The sockets of data connections, and what crosses a path with Ethernet's MTU.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use millrace_net::endpoint::{Endpoint, EndpointConfig, Target};
use millrace_net::link::Link;
use millrace_net::pki::{KV_ALPN, TLS_NAME};
use millrace_types::message::Role;
use quinn::crypto::rustls::QuicClientConfig;
use tokio::net::UdpSocket;

use crate::common::{World, hello, noise, pair, quiet_port, target, until, with_lanes};
use crate::lanes::move_cells;

/// The remote ports of this machine's connected UDP sockets at `port`.
fn connected_at(port: u16) -> BTreeSet<u16> {
    let tables = ["udp", "udp6"].map(|table| std::fs::read_to_string(format!("/proc/net/{table}")).unwrap_or_default()).concat();
    let ports = |line: &str| {
        let mut ports = line.split_whitespace().skip(1).map(|end| u16::from_str_radix(end.rsplit(':').next()?, 16).ok());
        Some((ports.next()??, ports.next()??))
    };
    tables.lines().filter_map(ports).filter(|(local, remote)| *local == port && *remote != 0).map(|(_, remote)| remote).collect()
}

#[tokio::test]
async fn each_data_connection_has_its_own_sockets_until_its_link_ends() {
    for (listen, dialed) in [("127.0.0.1:0", [127, 0, 0, 1]), ("0.0.0.0:0", [127, 0, 0, 2])] {
        let world = World::new();
        let config = EndpointConfig { connect_timeout: Duration::from_secs(30), ..with_lanes(3) };
        let prefill = world.endpoint_with(Role::Prefill, "p1", config.clone());
        let decode = Endpoint::bind(listen.parse().unwrap(), world.identity(Role::Decode, "d1"), config).unwrap();
        let whom = Target { addr: (dialed, decode.local_addr().unwrap().port()).into(), ..target(&decode) };
        let accept = async { Link::accept(decode.accept().await.unwrap().finish().await.unwrap(), &hello(&decode)).await };
        let greeting = hello(&prefill);
        let (dialed, accepted) = tokio::join!(Link::dial(&prefill, &whom, &greeting), accept);
        let ((sender, _sender_in), (receiver, _receiver_in)) = (dialed.unwrap(), accepted.unwrap());
        for _ in 0..3 {
            move_cells(&sender, &receiver, 8).await;
            move_cells(&receiver, &sender, 8).await;
        }
        until(|| receiver.lane_count() == 3).await;
        let port = sender.lane().unwrap().quic.remote_address().port();
        let sources: BTreeSet<_> = (0..3).map(|_| receiver.lane().unwrap().quic.remote_address().port()).collect();
        assert_eq!(sources.len(), 3);
        // A reading of the table can miss lines while other sockets come and go.
        until(|| connected_at(port) == sources).await;
        sender.close("the test is over");
        until(|| connected_at(port).is_empty()).await;
    }
}

#[tokio::test]
async fn a_stream_takes_the_connection_with_the_fewest_in_flight() {
    let world = World::new();
    let (prefill, decode) = (world.endpoint_with(Role::Prefill, "p1", with_lanes(2)), world.endpoint(Role::Decode, "d1"));
    let ((sender, _sender_in), _accepted) = pair(&prefill, &decode).await;
    let busy = sender.lane().unwrap();
    assert!((0..4).all(|_| sender.lane().unwrap().quic.stable_id() != busy.quic.stable_id()));
}

#[tokio::test]
async fn a_second_node_cannot_take_the_data_port() {
    let (world, config) = (World::new(), EndpointConfig { lanes_port: quiet_port(), ..with_lanes(2) });
    let _first = world.endpoint_with(Role::Decode, "d1", config.clone());
    let second = Endpoint::bind("127.0.0.1:0".parse().unwrap(), world.identity(Role::Decode, "d2"), config);
    assert!(second.err().unwrap().to_string().contains("in use by another process"));
}

/// A router in front of a data port. It serves one source, and drops datagrams above `payload_max` and one in `loss_one_in`.
struct Path {
    door: SocketAddr,
    payload_max: Arc<AtomicUsize>,
    /// How many it has seen.
    fragments: Arc<AtomicUsize>,
}

impl Path {
    async fn to(home: u16, only: Option<u16>, loss_one_in: u64) -> Self {
        let door = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket2::SockRef::from(&door).set_recv_buffer_size(4 << 20).unwrap();
        let path = Self {
            door: door.local_addr().unwrap(),
            payload_max: Arc::new(AtomicUsize::new(usize::MAX)),
            fragments: Arc::default(),
        };
        let fragments = Arc::clone(&path.fragments);
        let (home, payload_max) = (SocketAddr::from(([127, 0, 0, 1], home)), Arc::clone(&path.payload_max));
        tokio::spawn(async move {
            let (mut datagram, mut dialer) = (vec![0; 65_536], None);
            for count in 1..=u64::MAX {
                let (bytes, source) = door.recv_from(&mut datagram).await.unwrap();
                fragments.fetch_add(datagram[..bytes].starts_with(b"\x40MRfr").into(), Relaxed);
                let admitted = source == home || only.is_none_or(|only| only == source.port());
                if admitted && bytes <= payload_max.load(Relaxed) && !count.is_multiple_of(loss_one_in) {
                    let to = if source == home { dialer } else { (Some(home), dialer = Some(source)).0 };
                    door.send_to(&datagram[..bytes], to.unwrap()).await.unwrap();
                }
            }
        });
        path
    }
}

#[tokio::test]
async fn behind_a_stateless_firewall_connections_share_the_data_port() {
    let (world, source, home) = (World::new(), quiet_port(), quiet_port());
    let path = Path::to(home, Some(source), u64::MAX).await;
    let prefill = world.endpoint_with(Role::Prefill, "p1", EndpointConfig { lanes_port: source, ..with_lanes(2) });
    let behind = EndpointConfig { lanes_port: home, lanes_advertise: Some(path.door.port()), ..with_lanes(2) };
    let decode = world.endpoint_with(Role::Decode, "d1", behind);
    let ((sender, _sender_in), (receiver, _receiver_in)) = pair(&prefill, &decode).await;
    assert_eq!(sender.lane_count(), 2);
    for _ in 0..2 {
        move_cells(&sender, &receiver, 8).await;
    }
}

/// Sends bytes on a stream of `quic`, which `receiver` must read unchanged.
async fn move_bytes(quic: &quinn::Connection, receiver: &Link, seed: u64) {
    let bytes = noise(seed, 1 << 20);
    let send = async { quic.open_uni().await.unwrap().write_all(&bytes).await.unwrap() };
    let read = async { receiver.accept_cells().await.unwrap().stream.read_to_end(usize::MAX).await.unwrap() };
    assert!(tokio::join!(send, read).1 == bytes);
}

#[tokio::test]
async fn large_packets_cross_a_lossy_path_with_ethernets_mtu() {
    let (world, home) = (World::new(), quiet_port());
    let path = Path::to(home, None, 211).await;
    // On loopback, packets have the largest size from the start, so the handshake's must pass.
    let sized = EndpointConfig { datagram_max: 8724, ..with_lanes(1) };
    let prefill = world.endpoint_with(Role::Prefill, "p1", sized.clone());
    let behind = EndpointConfig { lanes_port: home, lanes_advertise: Some(path.door.port()), ..sized };
    let decode = world.endpoint_with(Role::Decode, "d1", behind);
    let ((sender, _sender_in), (receiver, _receiver_in)) = pair(&prefill, &decode).await;
    let lane = sender.lane().unwrap().quic;
    move_bytes(&lane, &receiver, 1).await;
    path.payload_max.store(1472, Relaxed);
    move_bytes(&lane, &receiver, 2).await;
    move_bytes(&receiver.lane().unwrap().quic, &sender, 3).await;
    let stats = lane.stats().path;
    assert!(stats.current_mtu == 8724 && stats.lost_packets > 0, "{stats:?}");
    assert!(path.fragments.load(Relaxed) > 0);
    let paths = prefill.data_paths().unwrap();
    assert_eq!(paths.stats().mtu_bytes, [("d1".to_owned(), 8724)].into());
    prefill.close("done").await;
    until(|| paths.stats().mtu_bytes.is_empty()).await;
    assert!(paths.stats().lost_packets >= stats.lost_packets, "the counters outlive a connection");
}

#[tokio::test]
async fn either_end_can_turn_fragments_off() {
    let (on, off) = (8724, millrace_net::lane::UNFRAGMENTED_DATAGRAM_MAX);
    for (dialer, listener) in [(off, on), (on, off)] {
        let (world, home) = (World::new(), quiet_port());
        let path = Path::to(home, None, u64::MAX).await;
        let prefill = world.endpoint_with(Role::Prefill, "p1", EndpointConfig { datagram_max: dialer, ..with_lanes(1) });
        let behind = EndpointConfig { lanes_port: home, lanes_advertise: Some(path.door.port()), ..with_lanes(1) };
        let decode = world.endpoint_with(Role::Decode, "d1", EndpointConfig { datagram_max: listener, ..behind });
        let ((sender, _sender_in), (receiver, _receiver_in)) = pair(&prefill, &decode).await;
        move_bytes(&sender.lane().unwrap().quic, &receiver, 1).await;
        move_bytes(&receiver.lane().unwrap().quic, &sender, 2).await;
        assert_eq!(path.fragments.load(Relaxed), 0);
    }
}

#[tokio::test]
async fn a_peer_with_plain_quic_gets_no_fragments() {
    let world = World::new();
    let prefill = world.endpoint_with(Role::Prefill, "p1", with_lanes(1));
    let decode = world.endpoint_with(Role::Decode, "d1", with_lanes(2));
    let ((sender, _sender_in), (receiver, _receiver_in)) = pair(&prefill, &decode).await;
    let (ours, mut secret) = (sender.lane().unwrap().quic, [0; 32]);
    sender.quic().export_keying_material(&mut secret, b"millrace lane", b"").unwrap();
    let mut udp = quinn::EndpointConfig::default();
    udp.max_udp_payload_size(8000).unwrap();
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let plain = quinn::Endpoint::new(udp, None, socket, Arc::new(quinn::TokioRuntime)).unwrap();
    let tls = QuicClientConfig::try_from(world.identity(Role::Prefill, "p1").client_tls(KV_ALPN).unwrap()).unwrap();
    let quic = plain.connect_with(quinn::ClientConfig::new(Arc::new(tls)), ours.remote_address(), TLS_NAME).unwrap().await.unwrap();
    quic.open_uni().await.unwrap().write_all(&secret).await.unwrap();
    move_bytes(&quic, &receiver, 1).await;
    until(|| receiver.lane_count() == 2).await;
    let mut lanes = std::iter::repeat_with(|| receiver.lane().unwrap().quic);
    let back = lanes.find(|lane| lane.remote_address() == plain.local_addr().unwrap()).unwrap();
    let bytes = noise(2, 100_000);
    back.open_uni().await.unwrap().write_all(&bytes).await.unwrap();
    assert!(quic.accept_uni().await.unwrap().read_to_end(usize::MAX).await.unwrap() == bytes);
}
