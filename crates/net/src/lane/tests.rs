//! Data connections over a path in memory. Loopback cannot show MTU discovery, because connections there start at their largest size.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use millrace_types::message::Role;
use millrace_types::sampling::mix;
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::mpsc;

use super::fragment::{LONG_PACKET_BYTES_MAX, SHORT_PACKET_BYTES_MAX};
use super::{UNFRAGMENTED_DATAGRAM_MAX, fragmenting};
use crate::endpoint::EndpointConfig;
use crate::pki::{Authority, Identity, TLS_NAME};
use crate::socket::SUPER_PACKET_MAX;
use crate::transport::{Both, DATAGRAM_MAX, Traffic};

/// The `datagram_max` of an end that takes only short packets.
const SHORT: u16 = DATAGRAM_MAX - 1;
/// Datagrams of one GRO batch: some packets arrive in one batch, and others in two.
const GRO_DATAGRAMS: usize = 30;

/// What both directions share.
#[derive(Debug, Default)]
struct Path {
    payload_max: AtomicUsize,
    /// One in so many datagrams is lost; none for 0.
    loss_one_in: AtomicUsize,
    datagrams: AtomicUsize,
    largest_datagram: AtomicUsize,
}

impl Path {
    fn carries(&self, datagram: &[u8]) -> bool {
        self.largest_datagram.fetch_max(datagram.len(), Relaxed);
        let noise = mix(self.datagrams.fetch_add(1, Relaxed) as u64) as usize;
        datagram.len() <= self.payload_max.load(Relaxed) && noise.checked_rem(self.loss_one_in.load(Relaxed)) != Some(0)
    }
}

type Batch = (RecvMeta, Vec<u8>);

#[derive(Debug)]
struct Socket {
    addr: SocketAddr,
    path: Arc<Path>,
    outgoing: mpsc::UnboundedSender<Batch>,
    incoming: Mutex<mpsc::UnboundedReceiver<Batch>>,
}

impl UdpPoller for Path {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Path::default())
    }

    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        let stride = transmit.segment_size.unwrap_or(transmit.contents.len());
        let datagrams = transmit.contents.chunks(stride);
        assert!(transmit.contents.len() <= SUPER_PACKET_MAX && datagrams.len() <= 64, "more than the kernel takes");
        let carried: Vec<_> = datagrams.filter(|datagram| self.path.carries(datagram)).collect();
        for batch in carried.chunks(GRO_DATAGRAMS).map(<[_]>::concat) {
            let _ = self.outgoing.send((RecvMeta { addr: self.addr, len: batch.len(), stride, ..RecvMeta::default() }, batch));
        }
        Ok(())
    }

    fn poll_recv(&self, cx: &mut Context, bufs: &mut [IoSliceMut<'_>], meta: &mut [RecvMeta]) -> Poll<io::Result<usize>> {
        let Some((about, batch)) = ready!(self.incoming.lock().poll_recv(cx)) else { return Poll::Pending };
        bufs[0][..batch.len()].copy_from_slice(&batch);
        meta[0] = about;
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }

    fn max_transmit_segments(&self) -> usize {
        7
    }

    fn max_receive_segments(&self) -> usize {
        8
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

/// Both ends of a data connection.
struct Pair {
    path: Arc<Path>,
    sender: quinn::Connection,
    receiver: quinn::Connection,
}

impl Pair {
    async fn over(payload_max: usize, [sender_max, receiver_max]: [u16; 2]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        Authority::create(dir.path(), "demo").unwrap().issue(Role::Decode, "d1", &dir.path().join("d1")).unwrap();
        let identity = Identity::load(&dir.path().join("d1")).unwrap();
        let path = Arc::new(Path { payload_max: payload_max.into(), ..Path::default() });
        let end = |addr, datagram_max, outgoing, incoming| {
            let config = EndpointConfig { datagram_max, idle_timeout: Duration::from_secs(60), ..EndpointConfig::default() };
            let settings = Both::new(&identity, &config, Traffic::Kv).unwrap();
            let mut udp = quinn::EndpointConfig::default();
            udp.max_udp_payload_size(datagram_max).unwrap();
            let socket = Arc::new(Socket { addr, path: Arc::clone(&path), outgoing, incoming: Mutex::new(incoming) });
            let (socket, runtime) = (fragmenting(socket, &mut udp, Arc::default()), Arc::new(quinn::TokioRuntime));
            (quinn::Endpoint::new_with_abstract_socket(udp, Some(settings.server()), socket, runtime).unwrap(), settings)
        };
        let [here, there] = [1, 2].map(|host| SocketAddr::from(([192, 0, 2, host], 1)));
        let (forth, back) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let ((dialer, settings), (listener, _)) =
            (end(here, sender_max, forth.0, back.1), end(there, receiver_max, back.0, forth.1));
        let dial = dialer.connect_with(settings.of(there).client.clone(), there, TLS_NAME).unwrap();
        let (sender, receiver) = tokio::join!(dial, async { listener.accept().await.unwrap().await });
        Self { path, sender: sender.unwrap(), receiver: receiver.unwrap() }
    }

    /// Sends a stream, which must arrive unchanged.
    async fn transfer(&self) {
        let bytes: Vec<_> = (0..25_000).map(|i| mix(i).to_le_bytes()).collect::<Vec<_>>().into_flattened();
        let send = async { self.sender.open_uni().await.unwrap().write_all(&bytes).await.unwrap() };
        let read = async { self.receiver.accept_uni().await.unwrap().read_to_end(usize::MAX).await.unwrap() };
        assert!(tokio::join!(send, read).1 == bytes);
    }

    /// Transfers until MTU discovery has come as close to `packet_bytes` as it tries to, and then some more.
    async fn settles_at(&self, packet_bytes: usize) {
        let found = || usize::from(self.sender.stats().path.current_mtu);
        let search = async {
            while found() + 40 < packet_bytes {
                self.transfer().await;
            }
        };
        let _ = tokio::time::timeout(Duration::from_secs(60), search).await;
        for _ in 0..20 {
            self.transfer().await;
        }
        assert!((packet_bytes - 40..=packet_bytes).contains(&found()), "packets of {} bytes, not {packet_bytes}", found());
    }
}

#[tokio::test]
async fn long_packets_grow_to_what_the_path_carries() {
    for (payload_max, packet_bytes) in [(1472, 31_988), (1422, 30_888), (1200, 26_004), (8972, LONG_PACKET_BYTES_MAX)] {
        Pair::over(payload_max, [DATAGRAM_MAX; 2]).await.settles_at(packet_bytes).await;
    }
}

#[tokio::test]
async fn an_end_that_takes_only_short_or_whole_packets_gets_and_sends_no_others() {
    for (ends, packet_bytes) in [
        ([DATAGRAM_MAX, SHORT], SHORT_PACKET_BYTES_MAX),
        ([SHORT, DATAGRAM_MAX], SHORT.into()),
        ([DATAGRAM_MAX, UNFRAGMENTED_DATAGRAM_MAX], 1472),
        ([UNFRAGMENTED_DATAGRAM_MAX, DATAGRAM_MAX], 1472),
    ] {
        Pair::over(1472, ends).await.settles_at(packet_bytes).await;
    }
}

#[tokio::test]
async fn no_datagram_exceeds_the_senders_limit_though_path_and_peer_take_more() {
    let pair = Pair::over(usize::MAX, [DATAGRAM_MAX, 9200]).await;
    pair.settles_at(DATAGRAM_MAX.into()).await;
    assert!(pair.path.largest_datagram.load(Relaxed) <= DATAGRAM_MAX.into());
}

#[tokio::test]
async fn long_packets_survive_loss_and_a_path_that_narrows() {
    let pair = Pair::over(1472, [DATAGRAM_MAX; 2]).await;
    pair.settles_at(31_988).await;
    for loss_one_in in [100, 20] {
        let lost_before = pair.sender.stats().path.lost_packets;
        pair.path.loss_one_in.store(loss_one_in, Relaxed);
        for _ in 0..10 {
            pair.transfer().await;
        }
        assert!(pair.sender.stats().path.lost_packets > lost_before);
    }

    let pair = Pair::over(1472, [DATAGRAM_MAX; 2]).await;
    pair.settles_at(31_988).await;
    pair.path.payload_max.store(1300, Relaxed);
    pair.transfer().await;
    assert!(pair.sender.stats().path.black_holes_detected > 0);
}
