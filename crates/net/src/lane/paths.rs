//! What QUIC has seen of the network on a node's data connections: losses, and the packet size that each path carries.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::pki::PeerIdentity;

/// The data connections of an endpoint, open and closed.
#[derive(Debug, Default)]
pub struct Paths(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    open: HashMap<usize, (Arc<PeerIdentity>, quinn::Connection)>,
    closed: PathStats,
}

/// Counters of what this side has sent since it started.
#[derive(Clone, Debug, Default)]
pub struct PathStats {
    /// QUIC packets. One may be several datagrams.
    pub sent_packets: u64,
    /// Those that were declared lost, without probes for a larger MTU.
    pub lost_packets: u64,
    /// Times that a congestion window shrank.
    pub congestion_events: u64,
    /// Times that a path stopped carrying its packet size.
    pub black_holes: u64,
    /// By peer: the smallest packet size among the open connections.
    pub mtu_bytes: BTreeMap<String, u16>,
}

impl PathStats {
    fn add(&mut self, path: &quinn::PathStats) {
        self.sent_packets += path.sent_packets;
        self.lost_packets += path.lost_packets;
        self.congestion_events += path.congestion_events;
        self.black_holes += path.black_holes_detected;
    }
}

impl Paths {
    /// The sums. O(open connections).
    #[must_use]
    pub fn stats(&self) -> PathStats {
        let inner = self.0.lock();
        let mut stats = inner.closed.clone();
        for (peer, quic) in inner.open.values() {
            let path = quic.stats().path;
            stats.add(&path);
            let mtu_bytes = stats.mtu_bytes.entry(peer.name.clone()).or_insert(u16::MAX);
            *mtu_bytes = path.current_mtu.min(*mtu_bytes);
        }
        stats
    }

    /// Counts a connection as open until the result is dropped.
    pub(super) fn track(&self, peer: &Arc<PeerIdentity>, quic: &quinn::Connection) -> Tracked<'_> {
        self.0.lock().open.insert(quic.stable_id(), (Arc::clone(peer), quic.clone()));
        Tracked(self, quic.stable_id())
    }
}

pub(super) struct Tracked<'a>(&'a Paths, usize);

impl Drop for Tracked<'_> {
    fn drop(&mut self) {
        let mut inner = self.0.0.lock();
        if let Some((_, quic)) = inner.open.remove(&self.1) {
            inner.closed.add(&quic.stats().path);
        }
    }
}
