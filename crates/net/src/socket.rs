//! The UDP socket under QUIC: big kernel buffers, and a cap on segmentation offload.
//!
//! quinn hands the kernel up to ten datagrams as one super-packet, and UDP refuses those of 64 KiB and more. quinn-udp takes
//! that refusal for a lost MTU probe, so above an MTU of some 6,500 bytes most packets would be lost in silence.
//! Capping the segments avoids it (quinn issue 2189). So much is taken from the kernel at a time as stays in a cache. Nothing else is decided
//! here.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};

/// Bytes that one super-packet may have; the kernel's limit is 65,535 with headers.
pub(crate) const SUPER_PACKET_MAX: usize = 65_000;
/// Bytes that one GRO batch may have.
pub(crate) const GRO_BYTES_MAX: usize = 64 << 10;
/// Kernel buffer asked for, each way, in bytes; the kernel may grant less (`net.core.rmem_max`).
pub(crate) const SOCKET_BUFFER: usize = 4 << 20;
/// Super-packets that are taken from the kernel at a time. quinn asks for 32, 2 MiB: the first have left a core's cache by the time the last is
/// copied out (`docs/design/kv-transfer.md`).
pub(crate) const RECEIVE_BATCH: usize = 4;

/// A UDP socket of the tokio runtime with at most `segments_max` datagrams in one super-packet.
#[derive(Debug)]
pub(crate) struct CappedSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    segments_max: usize,
    /// Datagrams of the largest size that a receive buffer needs room for.
    receive_segments: usize,
}

impl CappedSocket {
    /// Registers a bound socket with the current runtime, for datagrams of at most `mtu_max` payload bytes.
    pub(crate) fn wrap(socket: socket2::Socket, mtu_max: u16) -> io::Result<Arc<Self>> {
        let inner = TokioRuntime.wrap_udp_socket(UdpSocket::from(socket))?;
        let segments_max = (SUPER_PACKET_MAX / usize::from(mtu_max)).max(1);
        tracing::debug!(segments = inner.max_transmit_segments().min(segments_max), "UDP segmentation offload");
        // quinn would allocate 18 MB for each socket, though a GRO batch never exceeds 64 KiB.
        let receive_segments = inner.max_receive_segments().min(GRO_BYTES_MAX.div_ceil(mtu_max.into()));
        Ok(Arc::new(Self { inner, segments_max, receive_segments }))
    }
}

impl AsyncUdpSocket for CappedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        self.inner.try_send(transmit)
    }

    fn poll_recv(&self, cx: &mut Context, bufs: &mut [IoSliceMut<'_>], meta: &mut [RecvMeta]) -> Poll<io::Result<usize>> {
        let batch = bufs.len().min(RECEIVE_BATCH);
        self.inner.poll_recv(cx, &mut bufs[..batch], &mut meta[..batch])
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments().min(self.segments_max)
    }

    fn max_receive_segments(&self) -> usize {
        self.receive_segments
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

/// Binds a port that nobody else has, and warns if its buffer is small.
pub(crate) fn listen(addr: SocketAddr) -> io::Result<socket2::Socket> {
    let socket = open(addr, false)?;
    let granted = granted_bytes(&socket)?;
    if granted < SOCKET_BUFFER {
        tracing::warn!(granted_bytes = granted, asked_bytes = SOCKET_BUFFER, "small UDP buffer: raise net.core.rmem_max");
    }
    Ok(socket)
}

/// Binds a socket with large buffers. With `reuse_port` it joins the sockets that have `SO_REUSEPORT` set at `addr`.
pub(crate) fn open(addr: SocketAddr, reuse_port: bool) -> io::Result<socket2::Socket> {
    let socket = socket2::Socket::new(socket2::Domain::for_address(addr), socket2::Type::DGRAM, None)?;
    socket.set_recv_buffer_size(SOCKET_BUFFER)?;
    socket.set_send_buffer_size(SOCKET_BUFFER)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    if addr.is_ipv6() {
        // Whatever the system's default: `[::]` is for IPv4 too.
        socket.set_only_v6(false)?;
    }
    socket.bind(&addr.into())?;
    Ok(socket)
}

/// What the kernel grants of a receive buffer. Linux says twice as much: it adds room for its own records.
fn granted_bytes(socket: &socket2::Socket) -> io::Result<usize> {
    Ok(socket.recv_buffer_size()? / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_that_is_granted_whole_is_as_large_as_it_was_asked_for() {
        let asked = 100_000; // less than any system's limit
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None).unwrap();
        socket.set_recv_buffer_size(asked).unwrap();
        assert_eq!(granted_bytes(&socket).unwrap(), asked);
    }

    #[tokio::test]
    async fn super_packets_stay_below_the_kernels_limit() {
        for mtu in [1200u16, 1452, 6500, 8952, 65_000] {
            let socket = CappedSocket::wrap(listen(([127, 0, 0, 1], 0).into()).unwrap(), mtu).unwrap();
            let segments = socket.max_transmit_segments();
            assert!(segments >= 1 && segments * usize::from(mtu) <= SUPER_PACKET_MAX, "{segments} of {mtu}");
        }
    }
}
