//! Data connections through a bottleneck with delay and loss, over quinn-proto in virtual time.
//!
//! A seed decides when each packet is sent, its length and its fate. Session keys and connection IDs are fresh, but have one length.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use millrace_types::sampling::mix;
use parking_lot::Mutex;
use quinn_proto::{Connection, ConnectionHandle, DatagramEvent, Dir, Endpoint, StreamId, VarInt};
use rustls::pki_types::PrivatePkcs8KeyDer;

use super::fragment::{self, ETHERNET_DATAGRAM_BYTES, Invitation};
use super::packet_max;
use super::sizing::{Limit, Sizer};
use super::tuning::{INTERVAL, Tuner};
use crate::congestion::LossCounts;
use crate::endpoint::EndpointConfig;
use crate::pki::TLS_NAME;
use crate::transport::{DATAGRAM_MAX, Traffic, transport};

const SEEDS: RangeInclusive<u64> = 1..=3;
const RTT: Duration = Duration::from_millis(30);
const TICK: Duration = Duration::from_micros(500);
/// Ethernet, IPv4 and UDP.
const HEADERS_BYTES: usize = 42;
/// Nothing is sent to these.
const ADDRESSES: [&str; 2] = ["192.0.2.1:1", "192.0.2.2:1"];
static SPAN: [u8; 2 << 20] = [0; 2 << 20];
/// A private key in PKCS #8, without its 32 bytes.
const PKCS8_ED25519: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// With one fixed Ed25519 key. The product's ECDSA signatures vary in length, and one byte more in a handshake is another history.
fn tls() -> (quinn::ClientConfig, quinn::ServerConfig) {
    let key = PrivatePkcs8KeyDer::from([&PKCS8_ED25519[..], &[7; 32]].concat());
    let pair = rcgen::KeyPair::from_pkcs8_der_and_sign_algo(&key, &rcgen::PKCS_ED25519).unwrap();
    let certificate = rcgen::CertificateParams::new(vec![TLS_NAME.to_owned()]).unwrap().self_signed(&pair).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate.der().clone()).unwrap();
    let client = quinn::ClientConfig::with_root_certificates(Arc::new(roots)).unwrap();
    (client, quinn::ServerConfig::with_single_cert(vec![certificate.der().clone()], key.into()).unwrap())
}

/// A drop-tail queue for the senders' datagrams, and random loss in both directions.
struct Bottleneck {
    bytes_per_s: f64,
    buffer: Duration,
    loss: f64,
    busy_until: Instant,
    /// Grows by one with each datagram, and decides whether that is lost.
    chance: u64,
    /// A hash of the time, length and direction of each packet.
    history: u64,
    began: Instant,
}

impl Bottleneck {
    fn new(mbit_per_s: f64, buffer: Duration, loss: f64) -> Self {
        let began = Instant::now();
        Self { bytes_per_s: mbit_per_s * 1e6 / 8.0, buffer, loss, busy_until: began, chance: 0, history: 0, began }
    }

    /// When a packet arrives, unless one of its datagrams is lost.
    fn carry(&mut self, now: Instant, packet_bytes: usize, limit: Limit, is_forward: bool) -> Option<Instant> {
        let packet = [(now - self.began).as_micros() as u64, packet_bytes as u64, is_forward.into()];
        self.history = packet.into_iter().fold(self.history, |all, word| mix(all ^ word));
        let size = limit.datagram_bytes(Invitation::Long, packet_bytes);
        let (count, bytes) = size.map_or((1, packet_bytes), |size| (fragment::count(packet_bytes, size), size));
        if !limit.allows(packet_bytes) || bytes > ETHERNET_DATAGRAM_BYTES {
            return None;
        }
        let mut is_whole = true;
        for _ in 0..count {
            self.chance += 1;
            let is_full = is_forward && self.busy_until > now + self.buffer;
            if is_forward && !is_full {
                self.busy_until =
                    self.busy_until.max(now) + Duration::from_secs_f64((bytes + HEADERS_BYTES) as f64 / self.bytes_per_s);
            }
            is_whole &= !is_full && mix(self.chance) as f64 >= self.loss * u64::MAX as f64;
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
    fn new(now: Instant, seed: u64, is_tcp: bool) -> Self {
        let mut transport = transport(&EndpointConfig::default(), Traffic::Kv, false);
        if is_tcp {
            transport.congestion_controller_factory(Arc::new(quinn::congestion::CubicConfig::default()));
            transport
                .initial_mtu(ETHERNET_DATAGRAM_BYTES as u16)
                .min_mtu(ETHERNET_DATAGRAM_BYTES as u16)
                .mtu_discovery_config(None);
        }
        let transport = Arc::new(transport);
        let (mut client, mut server) = tls();
        server.transport_config(Arc::clone(&transport));
        client.transport_config(transport);
        let mut udp = quinn::EndpointConfig::default();
        udp.max_udp_payload_size(packet_max(DATAGRAM_MAX))
            .unwrap()
            .cid_generator(|| Box::new(Invitation::Long))
            .rng_seed(Some(std::array::from_fn(|at| mix(seed + at as u64) as u8)));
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
    fn new(seed: u64, link: Bottleneck, are_tcp: &[bool]) -> Self {
        let (now, chance) = (link.began, seed << 40);
        let flows = (1..).zip(are_tcp).map(|(number, is_tcp)| Flow::new(now, chance | number << 32, *is_tcp)).collect();
        Self { now, link: Bottleneck { chance, ..link }, flows }
    }

    /// The share of the link that each flow's payload takes in the next `seconds`.
    fn run(&mut self, seconds: f64) -> Vec<f64> {
        let addresses = ADDRESSES.map(|address| address.parse().unwrap());
        for _ in 0..(seconds / INTERVAL.as_secs_f64()) as u32 {
            for _ in 0..INTERVAL.as_micros() / TICK.as_micros() {
                self.now += TICK;
                // Neither flow is always the first at the queue.
                let (count, first) = (self.flows.len(), mix(self.link.chance) as usize % self.flows.len());
                (0..count).for_each(|at| self.flows[(first + at) % count].step(self.now, &mut self.link, addresses));
            }
            self.flows.iter_mut().flat_map(|flow| &mut flow.ends).for_each(|end| end.tune(self.now));
        }
        let capacity = self.link.bytes_per_s * seconds;
        self.flows.iter_mut().map(|flow| std::mem::take(&mut flow.received_bytes) as f64 / capacity).collect()
    }
}

#[test]
fn a_seed_is_one_history() {
    let history = |seed| {
        let mut world = World::new(seed, Bottleneck::new(50.0, RTT / 6, 0.001), &[false, true]);
        let shares = world.run(1.0);
        (world.link.history, shares)
    };
    let first = history(1);
    // An ECDSA signature, for one, has one of three lengths.
    (0..8).for_each(|_| assert_eq!(history(1), first));
    assert_ne!(history(2), first);
}

#[test]
fn random_loss_leaves_the_link_full_and_shrinks_the_packets() {
    for seed in SEEDS {
        for (loss, packet_bytes) in [(0.0, 8600..=8724), (0.001, 8600..=8724), (0.01, 1400..=1472)] {
            let mut world = World::new(seed, Bottleneck::new(100.0, RTT, loss), &[false]);
            let (start, share, bytes) = (world.run(3.0)[0], world.run(5.0)[0], world.flows[0].packet_bytes());
            let seen = format!("seed {seed}, loss {loss}: {start:.3}, then {share:.3}, in packets of {bytes}");
            println!("{seen}");
            assert!(start > 0.6 && share > 0.88 && packet_bytes.contains(&bytes), "{seen}");
        }
        let plain = World::new(seed, Bottleneck::new(100.0, RTT, 0.01), &[true]).run(5.0)[0];
        assert!(plain < 0.2, "seed {seed}: plain Cubic takes {plain} of the link");
    }
}

fn share_a_bottleneck_with_cubic(seeds: impl IntoIterator<Item = u64>) {
    for seed in seeds {
        for buffer in [RTT / 6, RTT, RTT * 3] {
            let mut world = World::new(seed, Bottleneck::new(50.0, buffer, 0.0), &[false, true]);
            // Two Cubic flows even out over several back-offs, which are seconds apart in a deep buffer. Over 20 s even a plain
            // one can get less than the floor beside another.
            world.run(30.0);
            let shares = world.run(60.0);
            println!("seed {seed}, buffer {buffer:?}: {shares:.3?}");
            assert!(shares.iter().all(|share| *share > 0.33), "seed {seed}, buffer {buffer:?}: {shares:?}");
        }
    }
}

#[test]
fn a_fast_long_path_is_not_held_to_the_first_windows() {
    for seed in SEEDS {
        // The first send window would allow 2.2 Gb/s.
        let mut world = World::new(seed, Bottleneck::new(3500.0, RTT, 0.001), &[false]);
        world.run(1.0);
        let share = world.run(0.5)[0];
        println!("seed {seed}: {share:.3}");
        assert!(share > 0.8, "seed {seed}: {share}");
    }
}

mod slow {
    #[test]
    fn extended_a_cubic_flow_keeps_its_share_of_a_bottleneck() {
        super::share_a_bottleneck_with_cubic(1..=7);
    }
}
