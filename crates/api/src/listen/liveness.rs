//! Tells a client that is gone from one that has only stopped reading.
//!
//! `TCP_USER_TIMEOUT` ends both alike, although a paused client still acknowledges the probes of its full window. So that timeout is
//! long, and the kernel's count of unanswered packets finds a client that is gone.

use std::os::fd::RawFd;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

/// A client that acknowledges nothing for so long has lost its connection. It must not keep a place among its tenant's requests.
const GONE_AFTER: Duration = Duration::from_secs(30);
/// A client that reads nothing of what waits for it for so long has lost its connection.
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(600);
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// One unanswered packet may still be on its way.
const UNANSWERED_MIN: u8 = 2;

/// The beginning of Linux's `struct tcp_info`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
struct TcpInfo {
    _states: [u8; 2],
    /// Retransmissions of the oldest packet that is not acknowledged.
    retransmits: u8,
    /// Keep-alives, or probes of a full window, that are not acknowledged.
    probes: u8,
    _options: [u8; 4],
    _timers_and_counts: [u32; 12],
    last_ack_ms: u32,
}

impl TcpInfo {
    fn of(socket: RawFd) -> Option<Self> {
        let mut info = Self::default();
        let mut length = size_of::<Self>() as libc::socklen_t;
        // SAFETY: the kernel writes at most `length` bytes, and any bytes are a valid `TcpInfo`. The call changes no descriptor.
        #[allow(unsafe_code, reason = "no safe crate reads this option")]
        let status =
            unsafe { libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length) };
        (status == 0).then_some(info)
    }

    /// The probes of a full window are up to two minutes apart, so silence alone shows nothing.
    fn shows_no_peer(self) -> bool {
        let is_silent = Duration::from_millis(self.last_ack_ms.into()) >= GONE_AFTER;
        is_silent && self.retransmits.max(self.probes) >= UNANSWERED_MIN
    }
}

/// Makes the kernel probe an idle client, and end one that has paused for too long.
pub(super) fn prepare(stream: &TcpStream) -> std::io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(GONE_AFTER / 2).with_interval(PROBE_INTERVAL))?;
    socket.set_tcp_user_timeout(Some(PAUSE_MAX))
}

/// Returns when the client of this socket is gone. The caller keeps the socket open while it waits.
pub(super) async fn gone(socket: RawFd) {
    while !TcpInfo::of(socket).is_some_and(TcpInfo::shows_no_peer) {
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn only_silence_with_unanswered_packets_shows_that_a_client_is_gone() {
        let is_gone = |(silent_s, retransmits, probes): (u32, u8, u8)| {
            TcpInfo { last_ack_ms: silent_s * 1000, retransmits, probes, ..TcpInfo::default() }.shows_no_peer()
        };
        assert_eq!([(30, 7, 0), (30, 0, 3)].map(is_gone), [true; 2]);
        assert_eq!([(100, 0, 0), (100, 0, 1), (29, 7, 3)].map(is_gone), [false; 3]);
    }

    #[tokio::test]
    async fn the_kernel_reports_the_silence_of_a_peer() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let began = std::time::Instant::now();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        prepare(&stream).unwrap();
        assert_eq!(SockRef::from(&stream).tcp_user_timeout().unwrap(), Some(PAUSE_MAX));

        tokio::time::sleep(Duration::from_millis(100)).await;
        let info = TcpInfo::of(stream.as_raw_fd()).unwrap();
        // The kernel counts in ticks of up to 10 ms.
        assert!((80..=began.elapsed().as_millis() + 20).contains(&info.last_ack_ms.into()), "{info:?}");
        assert!(!info.shows_no_peer());
    }
}
