//! Data connections through a bottleneck with delay and loss, over quinn-proto in virtual time.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use millrace_types::message::Role;
use millrace_types::sampling::mix;
use parking_lot::Mutex;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn_proto::{Connection, ConnectionHandle, DatagramEvent, Dir, Endpoint, StreamId, VarInt};

use super::fragment::{self, ETHERNET_DATAGRAM_BYTES, Invitation};
use super::packet_max;
use super::sizing::{Limit, Sizer};
use super::tuning::{INTERVAL, Tuner};
use crate::congestion::LossCounts;
use crate::endpoint::EndpointConfig;
use crate::pki::{Authority, Identity, KV_ALPN, TLS_NAME};
use crate::transport::{DATAGRAM_MAX, Traffic, transport};

const RTT: Duration = Duration::from_millis(30);
const TICK: Duration = Duration::from_micros(500);
/// Ethernet, IPv4 and UDP.
const HEADERS_BYTES: usize = 42;
/// Nothing is sent to these.
const ADDRESSES: [&str; 2] = ["192.0.2.1:1", "192.0.2.2:1"];
static SPAN: [u8; 2 << 20] = [0; 2 << 20];

/// A drop-tail queue for the senders' datagrams, and random loss in both directions.
struct Bottleneck {
    bytes_per_s: f64,
    buffer: Duration,
    loss: f64,
    busy_until: Instant,
    datagrams: u64,
}

impl Bottleneck {
    /// When a packet arrives, unless one of its datagrams is lost.
    fn carry(&mut self, now: Instant, packet_bytes: usize, limit: Limit, is_forward: bool) -> Option<Instant> {
        let size = limit.datagram_bytes(Invitation::Long, packet_bytes);
        let (count, bytes) = size.map_or((1, packet_bytes), |size| (fragment::count(packet_bytes, size), size));
        if !limit.allows(packet_bytes) || bytes > ETHERNET_DATAGRAM_BYTES {
            return None;
        }
        let mut is_whole = true;
        for _ in 0..count {
            self.datagrams += 1;
            let is_full = is_forward && self.busy_until > now + self.buffer;
            if is_forward && !is_full {
                self.busy_until =
                    self.busy_until.max(now) + Duration::from_secs_f64((bytes + HEADERS_BYTES) as f64 / self.bytes_per_s);
            }
            is_whole &= !is_full && mix(self.datagrams) as f64 >= self.loss * u64::MAX as f64;
        }
        is_whole.then(|| if is_forward { self.busy_until } else { now } + RTT / 2)
    }
}

struct End {
    endpoint: Endpoint,
    connection: Option<(ConnectionHandle, Connection)>,
    arriving: VecDeque<(Instant, Vec<u8>)>,
    sizer: Arc<Mutex<Sizer>>,
    /// `None` for a connection that stands for TCP.
    tuner: Option<Tuner>,
}

impl End {
    fn receive(&mut self, now: Instant, from: SocketAddr) {
        while self.arriving.front().is_some_and(|(at, _)| *at <= now) {
            let (packet, mut reply) = (self.arriving.pop_front().unwrap().1, Vec::new());
            match self.endpoint.handle(now, from, None, None, packet[..].into(), &mut reply) {
                Some(DatagramEvent::NewConnection(new)) => self.connection = self.endpoint.accept(new, now, &mut reply, None).ok(),
                Some(DatagramEvent::ConnectionEvent(_, event)) => self.connection.as_mut().unwrap().1.handle_event(event),
                _ => {}
            }
        }
        let Some((handle, connection)) = &mut self.connection else { return };
        connection.handle_timeout(now);
        while let Some(event) = connection.poll_endpoint_events() {
            self.endpoint.handle_event(*handle, event).into_iter().for_each(|event| connection.handle_event(event));
        }
        while let Some(event) = connection.poll() {
            assert!(!matches!(event, quinn_proto::Event::ConnectionLost { .. }), "{event:?}");
        }
    }

    fn tune(&mut self, now: Instant) {
        let (Some(tuner), Some((_, connection))) = (&mut self.tuner, &mut self.connection) else { return };
        let counts = LossCounts::of(connection.congestion_state().clone_box());
        if tuner.update(now, connection.stats(), counts, connection.min_rtt()) {
            connection.set_send_window(tuner.send_window);
            connection.set_receive_window(VarInt::from_u64(tuner.receive_window).unwrap());
        }
    }
}

/// A sender that always has spans, and its receiver.
struct Flow {
    ends: [End; 2],
    writing: Option<(StreamId, Bytes)>,
    reading: Vec<StreamId>,
    received_bytes: usize,
}

impl Flow {
    /// With `is_tcp`, it is plain Cubic with one datagram for each packet.
    fn new(now: Instant, is_tcp: bool) -> Self {
        let dir = tempfile::tempdir().unwrap();
        Authority::create(&dir.path().join("ca"), "demo").unwrap().issue(Role::Decode, "d", &dir.path().join("d")).unwrap();
        let identity = Identity::load(&dir.path().join("d")).unwrap();
        let mut transport = transport(&EndpointConfig::default(), Traffic::Kv, false);
        if is_tcp {
            transport.congestion_controller_factory(Arc::new(quinn::congestion::CubicConfig::default()));
            transport
                .initial_mtu(ETHERNET_DATAGRAM_BYTES as u16)
                .min_mtu(ETHERNET_DATAGRAM_BYTES as u16)
                .mtu_discovery_config(None);
        }
        let transport = Arc::new(transport);
        let mut server =
            quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(identity.server_tls(KV_ALPN).unwrap()).unwrap()));
        let mut client =
            quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(identity.client_tls(KV_ALPN).unwrap()).unwrap()));
        server.transport_config(Arc::clone(&transport));
        client.transport_config(transport);
        let mut udp = quinn::EndpointConfig::default();
        udp.max_udp_payload_size(packet_max(DATAGRAM_MAX))
            .unwrap()
            .cid_generator(|| Box::new(Invitation::Long))
            .rng_seed(Some([1; 32]));
        let mut ends = [None, Some(Arc::new(server))].map(|server| {
            let sizer = Arc::new(Mutex::new(if is_tcp { Sizer::unfragmented() } else { Sizer::new(RTT) }));
            let tuner = (!is_tcp).then(|| Tuner::new(now, Some(Arc::clone(&sizer)), Arc::default()));
            let endpoint = Endpoint::new(Arc::new(udp.clone()), server, true, None);
            End { endpoint, connection: None, arriving: VecDeque::new(), sizer, tuner }
        });
        ends[0].connection = Some(ends[0].endpoint.connect(now, client, ADDRESSES[1].parse().unwrap(), TLS_NAME).unwrap());
        Self { ends, writing: None, reading: Vec::new(), received_bytes: 0 }
    }

    fn write(&mut self) {
        let sender = &mut self.ends[0].connection.as_mut().unwrap().1;
        while let Some((id, rest)) =
            self.writing.take().or_else(|| Some((sender.streams().open(Dir::Uni)?, Bytes::from_static(&SPAN))))
        {
            let mut chunks = [rest];
            if sender.send_stream(id).write_chunks(&mut chunks).map_or(0, |written| written.chunks) == 0 {
                self.writing = Some((id, chunks[0].clone()));
                return;
            }
            sender.send_stream(id).finish().unwrap();
        }
    }

    fn read(&mut self) {
        let Some((_, receiver)) = &mut self.ends[1].connection else { return };
        self.reading.extend(std::iter::from_fn(|| receiver.streams().accept(Dir::Uni)));
        self.reading.retain(|id| {
            let mut stream = receiver.recv_stream(*id);
            let mut chunks = stream.read(true).unwrap();
            let is_open = loop {
                match chunks.next(usize::MAX) {
                    Ok(Some(chunk)) => self.received_bytes += chunk.bytes.len(),
                    end => break end.is_err(),
                }
            };
            let _ = chunks.finalize();
            is_open
        });
    }

    fn step(&mut self, now: Instant, link: &mut Bottleneck, addresses: [SocketAddr; 2]) {
        (0..2).for_each(|at| self.ends[at].receive(now, addresses[1 - at]));
        self.write();
        self.read();
        for at in 0..2 {
            let (limit, mut packet) = (self.ends[at].sizer.lock().limit(), Vec::new());
            while self.ends[at].connection.as_mut().and_then(|(_, quic)| quic.poll_transmit(now, 1, &mut packet)).is_some() {
                let packet = std::mem::take(&mut packet);
                self.ends[1 - at].arriving.extend(link.carry(now, packet.len(), limit, at == 0).map(|arrives| (arrives, packet)));
            }
        }
    }

    fn packet_bytes(&self) -> u16 {
        self.ends[0].connection.as_ref().unwrap().1.current_mtu()
    }
}

struct World {
    now: Instant,
    link: Bottleneck,
    flows: Vec<Flow>,
}

impl World {
    fn new(mbit_per_s: f64, buffer: Duration, loss: f64, are_tcp: &[bool]) -> Self {
        let now = Instant::now();
        let link = Bottleneck { bytes_per_s: mbit_per_s * 1e6 / 8.0, buffer, loss, busy_until: now, datagrams: 0 };
        Self { now, link, flows: are_tcp.iter().map(|is_tcp| Flow::new(now, *is_tcp)).collect() }
    }

    /// The share of the link that each flow's payload takes in the next `seconds`.
    fn run(&mut self, seconds: f64) -> Vec<f64> {
        let addresses = ADDRESSES.map(|address| address.parse().unwrap());
        for _ in 0..(seconds / INTERVAL.as_secs_f64()) as u32 {
            for _ in 0..INTERVAL.as_micros() / TICK.as_micros() {
                self.now += TICK;
                // Neither flow is always the first at the queue.
                let (count, first) = (self.flows.len(), mix(self.link.datagrams) as usize % self.flows.len());
                (0..count).for_each(|at| self.flows[(first + at) % count].step(self.now, &mut self.link, addresses));
            }
            self.flows.iter_mut().flat_map(|flow| &mut flow.ends).for_each(|end| end.tune(self.now));
        }
        let capacity = self.link.bytes_per_s * seconds;
        self.flows.iter_mut().map(|flow| std::mem::take(&mut flow.received_bytes) as f64 / capacity).collect()
    }
}

#[test]
fn random_loss_leaves_the_link_full_and_shrinks_the_packets() {
    for (loss, packet_bytes) in [(0.0, 8600..=8724), (0.001, 8600..=8724), (0.01, 1400..=1472)] {
        let mut world = World::new(100.0, RTT, loss, &[false]);
        let (start, share) = (world.run(3.0)[0], world.run(5.0)[0]);
        println!("loss {loss}: {start:.3}, then {share:.3}, in packets of {}", world.flows[0].packet_bytes());
        assert!(start > 0.6 && share > 0.88, "loss {loss}: {start}, then {share}");
        assert!(packet_bytes.contains(&world.flows[0].packet_bytes()), "loss {loss}: {}", world.flows[0].packet_bytes());
    }
    let plain = World::new(100.0, RTT, 0.01, &[true]).run(5.0)[0];
    assert!(plain < 0.2, "plain Cubic takes {plain} of the link");
}

#[test]
fn a_cubic_flow_keeps_its_share_of_a_bottleneck() {
    for buffer in [RTT / 6, RTT, RTT * 3] {
        let mut world = World::new(50.0, buffer, 0.0, &[false, true]);
        // Two Cubic flows even out over several back-offs, which are seconds apart in a deep buffer.
        world.run(30.0);
        let shares = world.run(20.0);
        println!("buffer {buffer:?}: {shares:.3?}");
        assert!(shares.iter().all(|share| *share > 0.33), "buffer {buffer:?}: {shares:?}");
    }
}

#[test]
fn a_fast_long_path_is_not_held_to_the_first_windows() {
    // The first send window would allow 2.2 Gb/s.
    let mut world = World::new(3500.0, RTT, 0.001, &[false]);
    world.run(1.0);
    let share = world.run(0.5)[0];
    println!("{share:.3}");
    assert!(share > 0.8, "{share}");
}
