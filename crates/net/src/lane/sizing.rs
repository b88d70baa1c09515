//! How many fragments a packet may have on each path. One lost fragment loses its packet, so that follows the measured loss.
//!
//! quinn has no setting for the packet size of an open connection. The socket instead drops packets above the limit, as a path with
//! that MTU would: quinn's black hole detection then shrinks them, and its MTU discovery grows them again. No I/O happens here.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use super::fragment::{ETHERNET_DATAGRAM_BYTES, ETHERNET_STRIDE, Invitation, LONG_FRAGMENTS_MAX, SHORT_FRAGMENTS_MAX};
use crate::congestion::{LONG_RTT, LossCounts};

/// Fragments of a packet. The last is no limit.
const LEVELS: [usize; 3] = [1, SHORT_FRAGMENTS_MAX, LONG_FRAGMENTS_MAX];
/// Shares of lost packets: the most that a level may have, and the most that a higher one may be expected to have. They are far
/// apart because shrinking stalls a connection.
const KEEP_LOSS_MAX: f64 = 0.025;
const GROW_LOSS_MAX: f64 = 0.005;
/// A sample ends with so many losses or datagrams.
const SAMPLE_LOSSES: u64 = 16;
const SAMPLE_DATAGRAMS: u64 = 20_000;
/// Packets of a higher level that the window must hold. quinn sends ten at once, which would overflow the queue of a slow link.
const GROW_PACKETS_MIN: u64 = 64;

/// How the packets of one path are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Limit {
    fragments: usize,
    /// The packet size before the limit was raised, and its fragments. Until quinn probes again, it is sent as before.
    former: Option<(usize, usize)>,
}

impl Limit {
    pub(super) const NONE: Self = Self { fragments: LONG_FRAGMENTS_MAX, former: None };

    pub(super) fn allows(self, packet_bytes: usize) -> bool {
        self.fragments == LONG_FRAGMENTS_MAX || packet_bytes <= ETHERNET_DATAGRAM_BYTES.max(self.fragments * ETHERNET_STRIDE)
    }

    /// The size of the datagrams that carry a packet, or `None` if it is sent whole.
    pub(super) fn datagram_bytes(self, invitation: Invitation, packet_bytes: usize) -> Option<usize> {
        let former = self.former.filter(|(bytes, _)| packet_bytes <= *bytes);
        invitation.datagram_bytes(packet_bytes, former.map_or(self.fragments, |(_, fragments)| fragments))
    }
}

/// What a connection has seen since it last said so.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    pub counts: LossCounts,
    /// For any reason.
    pub lost_packets: u64,
    pub packet_bytes: usize,
    pub window_bytes: u64,
    /// Its packet size has fallen to the minimum.
    pub black_hole: bool,
}

/// Chooses the limit of one path.
#[derive(Debug)]
pub(super) struct Sizer {
    limit: Limit,
    sample: LossCounts,
    lost_packets: u64,
}

impl Sizer {
    /// Shrinking stalls a connection for some round trips, so a long path starts in the middle.
    pub(super) fn new(rtt: Duration) -> Self {
        let fragments = if rtt >= LONG_RTT { SHORT_FRAGMENTS_MAX } else { LONG_FRAGMENTS_MAX };
        Self { limit: Limit { fragments, former: None }, sample: LossCounts::default(), lost_packets: 0 }
    }

    #[cfg(test)]
    pub(super) fn unfragmented() -> Self {
        Self { limit: Limit { fragments: 1, former: None }, sample: LossCounts::default(), lost_packets: 0 }
    }

    pub(super) const fn limit(&self) -> Limit {
        self.limit
    }

    pub(super) fn observe(&mut self, seen: Observation) {
        self.limit.former.take_if(|_| seen.black_hole);
        // These losses are the limit's own.
        if seen.black_hole || !self.limit.allows(seen.packet_bytes) {
            return;
        }
        self.sample.datagrams += seen.counts.datagrams;
        self.sample.losses += seen.counts.losses;
        self.lost_packets += seen.lost_packets;
        if self.sample.losses >= SAMPLE_LOSSES || self.sample.datagrams >= SAMPLE_DATAGRAMS {
            let LossCounts { datagrams, losses } = std::mem::take(&mut self.sample);
            let lost = [losses, std::mem::take(&mut self.lost_packets)];
            self.choose(lost.map(|lost| lost as f64 / (datagrams + lost) as f64), seen);
        }
    }

    /// Only random loss lowers the limit, but any loss keeps it from rising.
    fn choose(&mut self, [random_loss, any_loss]: [f64; 2], seen: Observation) {
        let Limit { fragments: before, former } = self.limit;
        let suits = |&level: &usize| match level <= before {
            true => level as f64 * random_loss <= KEEP_LOSS_MAX,
            false => {
                let fits_window = seen.window_bytes >= GROW_PACKETS_MIN * (level * ETHERNET_STRIDE) as u64;
                fits_window && level as f64 * any_loss <= GROW_LOSS_MAX
            }
        };
        let fragments = LEVELS.into_iter().rev().find(suits).unwrap_or(1);
        if fragments != before {
            let former = former.filter(|(bytes, _)| seen.packet_bytes <= *bytes).unwrap_or((seen.packet_bytes, before));
            self.limit = Limit { fragments, former: (fragments > before).then_some(former) };
        }
    }
}

/// The sizers of a data port, by the peer's address. Each lives as long as a connection holds it.
#[derive(Debug, Default)]
pub(crate) struct Sizers(RwLock<HashMap<SocketAddr, Weak<Mutex<Sizer>>>>);

impl Sizers {
    /// Call it before the handshake, which the first MTU probe follows at once.
    pub(super) fn open(&self, peer: SocketAddr, rtt: Duration) -> Arc<Mutex<Sizer>> {
        let mut sizers = self.0.write();
        sizers.retain(|_, sizer| sizer.strong_count() > 0);
        sizers.get(&key(peer)).and_then(Weak::upgrade).unwrap_or_else(|| {
            let sizer = Arc::new(Mutex::new(Sizer::new(rtt)));
            sizers.insert(key(peer), Arc::downgrade(&sizer));
            sizer
        })
    }

    pub(super) fn limit(&self, peer: SocketAddr) -> Limit {
        self.0.read().get(&key(peer)).and_then(Weak::upgrade).map_or(Limit::NONE, |sizer| sizer.lock().limit())
    }
}

/// A socket of both families sends to IPv4 addresses in their IPv6 form.
fn key(peer: SocketAddr) -> SocketAddr {
    SocketAddr::new(peer.ip().to_canonical(), peer.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observe(sizer: &mut Sizer, losses: u64, packet_bytes: usize, window_bytes: u64) -> usize {
        let counts = LossCounts { datagrams: SAMPLE_DATAGRAMS, losses };
        sizer.observe(Observation { counts, lost_packets: losses, packet_bytes, window_bytes, black_hole: false });
        sizer.limit.fragments
    }

    #[test]
    fn the_limit_follows_the_loss_with_hysteresis() {
        let mut sizer = Sizer::new(Duration::ZERO);
        let levels = [0, 20, 40, 20, 200, 60, 10, 4].map(|losses| observe(&mut sizer, losses, 1200, 1 << 30));
        assert_eq!(levels, [22, 22, 6, 6, 1, 1, 6, 22]);
        assert_eq!(observe(&mut Sizer::new(LONG_RTT), 0, 8724, 500_000), 6, "a slow link keeps short packets");
        assert_eq!(observe(&mut Sizer::new(LONG_RTT), 900, 31_988, 500_000), 6, "the limit's own drops do not count");
    }

    #[test]
    fn packets_fill_their_datagrams_at_every_level_and_after_a_raise() {
        let mut sizer = Sizer::new(LONG_RTT);
        let datagram = |sizer: &Sizer, bytes| sizer.limit.datagram_bytes(Invitation::Long, bytes);
        assert_eq!((datagram(&sizer, 8724), sizer.limit.allows(8724), sizer.limit.allows(8725)), (Some(1472), true, false));
        observe(&mut sizer, 200, 8724, 1 << 30);
        assert_eq!((datagram(&sizer, 1472), sizer.limit.allows(1472), sizer.limit.allows(1473)), (None, true, false));
        observe(&mut sizer, 0, 1472, 1 << 30);
        assert_eq!((datagram(&sizer, 1472), datagram(&sizer, 31_988)), (None, Some(1472)));
    }
}
