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

use super::fragment::{self, Invitation, LONG_PACKET_BYTES_MAX, Reassembler, Run, SHORT_PACKET_BYTES_MAX};
use super::sizing::{Limit, Sizers};
use crate::socket::{GRO_BYTES_MAX, RECEIVE_BATCH, SUPER_PACKET_MAX};
use crate::transport::{DATAGRAM_MAX, is_near};

/// Datagrams of one GSO send: the limit of older kernels.
const GSO_SEGMENTS_MAX: usize = 64;

thread_local! {
    /// The fragments of one send. Connections on several threads may share a socket.
    static FRAGMENTS: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Whether a data port reassembles, and what. With a `datagram_max` below jumbo frames, quinn makes no packets that are large enough
/// to gain from it. The sizes of long packets are made for the default.
fn invitation(datagram_max: u16) -> Option<Invitation> {
    // Reassembled packets go into the receive buffers that the kernel was not given.
    let able = quinn::udp::BATCH_SIZE > RECEIVE_BATCH;
    let invitation = if datagram_max == DATAGRAM_MAX { Invitation::Long } else { Invitation::Short };
    (able && usize::from(datagram_max) >= SHORT_PACKET_BYTES_MAX).then_some(invitation)
}

/// The largest QUIC packet of a data port, whole or in fragments.
pub(crate) fn packet_max(datagram_max: u16) -> u16 {
    if invitation(datagram_max) == Some(Invitation::Long) { LONG_PACKET_BYTES_MAX as u16 } else { datagram_max }
}

/// Makes `socket` fragment and reassemble, and `config` invite fragments, if the size of datagram that `config` takes allows it.
pub(crate) fn fragmenting(
    socket: Arc<dyn AsyncUdpSocket>,
    config: &mut quinn::EndpointConfig,
    sizers: Arc<Sizers>,
) -> Arc<dyn AsyncUdpSocket> {
    let datagram_max = config.get_max_udp_payload_size() as u16;
    let Some(invitation) = invitation(datagram_max) else { return socket };
    config.max_udp_payload_size(packet_max(datagram_max)).expect("a UDP payload's size");
    config.cid_generator(move || Box::new(invitation));
    Arc::new(FragmentSocket { inner: socket, datagram_max, sizers, reassembler: Mutex::default(), last_batch: Mutex::default() })
}

#[derive(Debug)]
struct FragmentSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    datagram_max: u16,
    sizers: Arc<Sizers>,
    reassembler: Mutex<Reassembler>,
    /// The last transmit of several fragmented packets. quinn batches only sizes that it has probed.
    last_batch: Mutex<Option<Shape>>,
}

/// How the packets of a transmit are fragmented.
#[derive(Clone, Copy, Debug)]
struct Shape {
    destination: SocketAddr,
    datagram_bytes: usize,
    /// The packets that fill one GSO send.
    send_packets: usize,
}

impl Shape {
    /// `None` if packets such as this one are sent whole.
    fn of(packet: &[u8], destination: SocketAddr, limit: Limit) -> Option<Self> {
        // Loopback connections start with the largest whole packets, and only larger ones need fragments.
        let is_whole = is_near(destination) && packet.len() <= DATAGRAM_MAX.into();
        let wanted = if is_whole { Invitation::Short } else { Invitation::Long };
        let datagram_bytes = limit.datagram_bytes(Invitation::of(packet)?.min(wanted), packet.len())?;
        let send_datagrams = (SUPER_PACKET_MAX / datagram_bytes).min(GSO_SEGMENTS_MAX);
        Some(Self { destination, datagram_bytes, send_packets: send_datagrams / fragment::count(packet.len(), datagram_bytes) })
    }
}

impl FragmentSocket {
    /// After `WouldBlock` quinn repeats the whole transmit; the receiver ignores what it already has.
    fn send_fragments(&self, transmit: &Transmit, packet_bytes: usize, shape: Shape) -> io::Result<()> {
        let Shape { datagram_bytes, send_packets, .. } = shape;
        let offloaded = self.fits_path(transmit, shape) && self.inner.max_transmit_segments() > 1;
        let send = |contents: &[u8]| self.inner.try_send(&Transmit { contents, segment_size: Some(datagram_bytes), ..*transmit });
        FRAGMENTS.with_borrow_mut(|fragments| {
            transmit.contents.chunks(send_packets * packet_bytes).try_for_each(|packets| {
                fragments.clear();
                packets.chunks(packet_bytes).for_each(|packet| fragment::split(packet, datagram_bytes, fragments));
                fragments.chunks(if offloaded { fragments.len() } else { datagram_bytes }).try_for_each(send)
            })
        })
    }

    /// False for what may be an MTU probe. Linux can reject oversized GSO segments with EINVAL, and quinn-udp then stops using GSO.
    fn fits_path(&self, transmit: &Transmit, shape: Shape) -> bool {
        let mut last = self.last_batch.lock();
        if transmit.segment_size.is_some() {
            *last = Some(shape);
        }
        last.is_some_and(|last| last.destination == shape.destination && shape.datagram_bytes <= last.datagram_bytes)
    }
}

impl AsyncUdpSocket for FragmentSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        let first = &transmit.contents[..transmit.segment_size.unwrap_or(usize::MAX).min(transmit.contents.len())];
        // A peer that takes no fragments may have jumbo frames, and a lost datagram costs it no others.
        let limit = if Invitation::of(first).is_some() { self.sizers.limit(transmit.destination) } else { Limit::NONE };
        match Shape::of(first, transmit.destination, limit) {
            _ if !limit.allows(first.len()) => Ok(()),
            Some(shape) => self.send_fragments(transmit, first.len(), shape),
            // An MTU probe for a peer that takes larger datagrams than we may send: it is lost.
            None if first.len() > self.datagram_max.into() => Ok(()),
            None => {
                if transmit.segment_size.is_some() {
                    self.last_batch.lock().take_if(|last| last.destination == transmit.destination);
                }
                self.inner.try_send(transmit)
            }
        }
    }

    fn poll_recv(&self, cx: &mut Context, bufs: &mut [IoSliceMut<'_>], meta: &mut [RecvMeta]) -> Poll<io::Result<usize>> {
        let count = ready!(self.inner.poll_recv(cx, bufs, meta))?;
        let ((received, bufs), (about, meta)) = (bufs.split_at_mut(count), meta.split_at_mut(count));
        if !received.iter().zip(&*about).any(|(buf, about)| datagrams(buf, about).any(fragment::is_fragment)) {
            return Poll::Ready(Ok(count));
        }
        // Unfragmented packets are copied too, to keep the order: QUIC takes reordering for loss.
        let (mut reassembler, mut out) = (self.reassembler.lock(), Batches { bufs, meta, count: 0 });
        for (buf, about) in received.iter_mut().zip(about) {
            // quinn reads the copies last, so no batch after a copied one may stay in place.
            if out.count == 0
                && let Some(joined) = fragment::join_in_place(about.addr, &mut buf[..about.len], about.stride.max(1))
            {
                about.len = joined.bytes;
                about.stride = joined.packet_bytes;
                continue;
            }
            out.take(&buf[..about.len], about, &mut reassembler);
            about.len = 0;
        }
        Poll::Ready(Ok(count + out.count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    /// What fills one GSO send, so that a transmit is sent or blocks as a whole. At least two, or no batch would follow.
    fn max_transmit_segments(&self) -> usize {
        let send_packets = self.last_batch.lock().map_or(usize::MAX, |last| last.send_packets);
        self.inner.max_transmit_segments().min(send_packets.max(2))
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments().min(GRO_BYTES_MAX.div_ceil(packet_max(self.datagram_max).into()))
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
    /// Takes the datagrams of one GRO batch.
    fn take(&mut self, mut batch: &[u8], about: &RecvMeta, reassembler: &mut Reassembler) {
        let datagram_bytes = about.stride.max(1);
        while !batch.is_empty() {
            if let Some((run, rest)) = Run::split(about.addr, batch, datagram_bytes) {
                self.push(run.packet_bytes(), about, |place| run.copy_to(place));
                batch = rest;
            } else {
                let (datagram, rest) = batch.split_at(datagram_bytes.min(batch.len()));
                self.take_datagram(datagram, about, reassembler);
                batch = rest;
            }
        }
    }

    fn take_datagram(&mut self, datagram: &[u8], about: &RecvMeta, reassembler: &mut Reassembler) {
        if !fragment::is_fragment(datagram) {
            self.push(datagram.len(), about, |place| place.copy_from_slice(datagram));
        } else if let Some(packet) = reassembler.push(about.addr, datagram, about.ecn == Some(EcnCodepoint::Ce)) {
            let ecn = if packet.congested { Some(EcnCodepoint::Ce) } else { about.ecn };
            self.push(packet.bytes.len(), &RecvMeta { ecn, ..*about }, |place| place.copy_from_slice(&packet.bytes));
        }
    }

    /// Adds the packet that `write` writes. Drops it if no buffer is left or large enough, as a full socket would.
    fn push(&mut self, packet_bytes: usize, about: &RecvMeta, write: impl FnOnce(&mut [u8])) {
        if !self.continues(packet_bytes, about) {
            if self.bufs.get(self.count).is_none_or(|buf| buf.len() < packet_bytes) {
                return;
            }
            self.meta[self.count] = RecvMeta { len: 0, stride: packet_bytes, ..*about };
            self.count += 1;
        }
        let meta = &mut self.meta[self.count - 1];
        write(&mut self.bufs[self.count - 1][meta.len..][..packet_bytes]);
        meta.len += packet_bytes;
    }

    fn continues(&self, packet_bytes: usize, about: &RecvMeta) -> bool {
        self.meta[..self.count].last().is_some_and(|last| {
            let fits = last.len + packet_bytes <= SUPER_PACKET_MAX.min(self.bufs[self.count - 1].len());
            let aligned = last.len.is_multiple_of(last.stride) && packet_bytes <= last.stride;
            fits && aligned && (last.addr, last.dst_ip, last.ecn) == (about.addr, about.dst_ip, about.ecn)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;
    use crate::lane::fragment::tests::packet;
    use crate::socket::{CappedSocket, listen};

    fn socket() -> Arc<dyn AsyncUdpSocket> {
        let mut config = quinn::EndpointConfig::default();
        config.max_udp_payload_size(DATAGRAM_MAX).unwrap();
        let bound = listen(([127, 0, 0, 1], 0).into()).unwrap();
        fragmenting(CappedSocket::wrap(bound, DATAGRAM_MAX).unwrap(), &mut config, Arc::default())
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
