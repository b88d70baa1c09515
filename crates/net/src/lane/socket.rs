//! The UDP socket of data connections: sends large packets as [fragments](super::fragment) with GSO, and hands quinn whole packets.

use std::cell::RefCell;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use quinn::udp::{EcnCodepoint, RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use super::fragment::{self, Reassembler, ReassemblingIds};
use crate::socket::{CappedSocket, RECEIVE_BATCH, SUPER_PACKET_MAX};

thread_local! {
    /// The fragments of one send. Connections on several threads may share a socket.
    static FRAGMENTS: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Makes `socket` fragment and reassemble, and `config` invite fragments. With a `datagram_max` below jumbo frames, quinn makes no
/// packets that are large enough to gain from it, and both stay as they are.
pub(crate) fn fragmenting(socket: Arc<CappedSocket>, config: &mut quinn::EndpointConfig) -> Arc<dyn AsyncUdpSocket> {
    let large = config.get_max_udp_payload_size() >= fragment::PACKET_BYTES_MAX as u64;
    // Reassembled packets go into the receive buffers that the kernel was not given.
    if !large || quinn::udp::BATCH_SIZE <= RECEIVE_BATCH {
        return socket;
    }
    config.cid_generator(|| Box::new(ReassemblingIds));
    Arc::new(FragmentSocket { inner: socket, reassembler: Mutex::default(), proven: Mutex::default() })
}

#[derive(Debug)]
struct FragmentSocket {
    inner: Arc<CappedSocket>,
    reassembler: Mutex<Reassembler>,
    /// The destination and datagram size of the last batch of packets. quinn batches only sizes that it has probed.
    proven: Mutex<Option<(SocketAddr, usize)>>,
}

impl FragmentSocket {
    /// After `WouldBlock` quinn repeats the whole transmit; the receiver ignores what it already has.
    fn send_fragments(&self, transmit: &Transmit, fragments: &[u8], datagram_bytes: usize) -> io::Result<()> {
        let offloaded = self.fits_path(transmit, datagram_bytes) && self.inner.max_transmit_segments() > 1;
        let send_bytes = if offloaded { fragments.len() } else { datagram_bytes };
        let send = |contents| self.inner.try_send(&Transmit { contents, segment_size: Some(datagram_bytes), ..*transmit });
        fragments.chunks(send_bytes).try_for_each(send)
    }

    /// False for what may be an MTU probe. Linux can reject oversized GSO segments with EINVAL, and quinn-udp then stops using GSO.
    fn fits_path(&self, transmit: &Transmit, datagram_bytes: usize) -> bool {
        let mut proven = self.proven.lock();
        if transmit.segment_size.is_some() {
            *proven = Some((transmit.destination, datagram_bytes));
        }
        proven.is_some_and(|(destination, bytes)| destination == transmit.destination && datagram_bytes <= bytes)
    }
}

impl AsyncUdpSocket for FragmentSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        let packets = transmit.contents.chunks(transmit.segment_size.unwrap_or(usize::MAX));
        let Some(datagram_bytes) = packets.clone().next().and_then(fragment::datagram_bytes) else {
            return self.inner.try_send(transmit);
        };
        FRAGMENTS.with_borrow_mut(|fragments| {
            fragments.clear();
            packets.for_each(|packet| fragment::split(packet, datagram_bytes, fragments));
            self.send_fragments(transmit, fragments, datagram_bytes)
        })
    }

    fn poll_recv(&self, cx: &mut Context, bufs: &mut [IoSliceMut<'_>], meta: &mut [RecvMeta]) -> Poll<io::Result<usize>> {
        let count = ready!(self.inner.poll_recv(cx, bufs, meta))?;
        let ((received, bufs), (about, meta)) = (bufs.split_at_mut(count), meta.split_at_mut(count));
        if !received.iter().zip(&*about).any(|(buf, about)| datagrams(buf, about).any(fragment::is_fragment)) {
            return Poll::Ready(Ok(count));
        }
        // Unfragmented packets are copied too, to keep the order: QUIC takes reordering for loss.
        let (mut reassembler, mut out) = (self.reassembler.lock(), Batches { bufs, meta, count: 0 });
        for (buf, about) in received.iter().zip(about) {
            datagrams(buf, about).for_each(|datagram| out.take(datagram, about, &mut reassembler));
            about.len = 0;
        }
        Poll::Ready(Ok(count + out.count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

/// The datagrams of one GRO batch.
fn datagrams<'a>(buf: &'a [u8], about: &RecvMeta) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    buf[..about.len].chunks(about.stride.max(1))
}

/// Packets for quinn, laid out as GRO would: a batch has one sender and one packet size, but its last packet may be shorter.
struct Batches<'a, 'b> {
    bufs: &'a mut [IoSliceMut<'b>],
    meta: &'a mut [RecvMeta],
    count: usize,
}

impl Batches<'_, '_> {
    fn take(&mut self, datagram: &[u8], about: &RecvMeta, reassembler: &mut Reassembler) {
        if !fragment::is_fragment(datagram) {
            self.push(datagram, about);
        } else if let Some(packet) = reassembler.push(about.addr, datagram, about.ecn == Some(EcnCodepoint::Ce)) {
            let ecn = if packet.congested { Some(EcnCodepoint::Ce) } else { about.ecn };
            self.push(&packet.bytes, &RecvMeta { ecn, ..*about });
        }
    }

    /// Drops the packet if no buffer is left, as a full socket would.
    fn push(&mut self, packet: &[u8], about: &RecvMeta) {
        if !self.continues(packet, about) {
            let Some(meta) = self.meta.get_mut(self.count) else { return };
            *meta = RecvMeta { len: 0, stride: packet.len(), ..*about };
            self.count += 1;
        }
        let meta = &mut self.meta[self.count - 1];
        self.bufs[self.count - 1][meta.len..][..packet.len()].copy_from_slice(packet);
        meta.len += packet.len();
    }

    fn continues(&self, packet: &[u8], about: &RecvMeta) -> bool {
        self.meta[..self.count].last().is_some_and(|last| {
            let fits = last.len + packet.len() <= SUPER_PACKET_MAX.min(self.bufs[self.count - 1].len());
            let aligned = last.len.is_multiple_of(last.stride) && packet.len() <= last.stride;
            fits && aligned && (last.addr, last.dst_ip, last.ecn) == (about.addr, about.dst_ip, about.ecn)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;
    use crate::lane::fragment::tests::packet;
    use crate::transport::DATAGRAM_MAX;

    fn socket() -> Arc<dyn AsyncUdpSocket> {
        let mut config = quinn::EndpointConfig::default();
        config.max_udp_payload_size(DATAGRAM_MAX).unwrap();
        fragmenting(CappedSocket::bind(([127, 0, 0, 1], 0).into(), DATAGRAM_MAX).unwrap(), &mut config)
    }

    #[tokio::test]
    async fn whole_and_fragmented_packets_arrive_in_the_order_sent() {
        let (sender, receiver) = (socket(), socket());
        let transmits: [&[usize]; 6] = [&[8709; 7], &[50], &[3000, 3000, 40], &[8952, 8952], &[8724], &[1200, 1200]];
        let (mut sent, mut writable) = (Vec::new(), Arc::clone(&sender).create_io_poller());
        for sizes in transmits {
            let packets: Vec<_> = sizes.iter().zip(sent.len() as u64..).map(|(bytes, seed)| packet(seed, *bytes)).collect();
            let (destination, segment_size) = (receiver.local_addr().unwrap(), (sizes.len() > 1).then_some(sizes[0]));
            poll_fn(|cx| writable.as_mut().poll_writable(cx)).await.unwrap();
            sender.try_send(&Transmit { destination, ecn: None, contents: &packets.concat(), segment_size, src_ip: None }).unwrap();
            sent.extend(packets);
        }
        let (mut memory, mut meta, mut received) = (vec![0; 32 << 16], [RecvMeta::default(); 32], Vec::new());
        let mut bufs: Vec<_> = memory.chunks_mut(1 << 16).map(IoSliceMut::new).collect();
        while received.len() < sent.len() {
            let count = poll_fn(|cx| receiver.poll_recv(cx, &mut bufs, &mut meta)).await.unwrap();
            received.extend(bufs.iter().zip(&meta[..count]).flat_map(|(buf, about)| datagrams(buf, about)).map(<[u8]>::to_vec));
        }
        assert!(received == sent);
    }
}
