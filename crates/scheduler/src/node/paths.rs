//! The path to each peer: the window that the transport gives it, and the rate that KV reaches on it, which gateways need for zones.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use millrace_types::ids::LinkNo;
use millrace_types::ids::Time;
use millrace_types::message::PathSample;

use super::Node;
use crate::transfer::pace::ON_THE_WAY_MAX;

/// The time between two reports: with samples, and without.
const BUSY_US: u64 = 250_000;
const IDLE_US: u64 = 10_000_000;

/// What the transport knows of the path to a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PathState {
    /// Bytes that each data connection may have in flight. Less than [`ON_THE_WAY_MAX`] counts as that.
    pub window_bytes: u64,
    /// Its shortest round trip.
    pub rtt_us: u64,
    /// The link's data connections; 0 counts as one.
    pub data_connections: u32,
}

impl PathState {
    /// A path with this window and round trip.
    #[must_use]
    pub const fn new(window_bytes: u64, rtt_us: u64) -> Self {
        Self { window_bytes, rtt_us, data_connections: 1 }
    }
}

#[derive(Debug, Default)]
struct Path {
    state: PathState,
    /// When its last stream ended.
    sent: Time,
    /// Since the last report.
    bytes: u64,
    busy_us: u64,
}

#[derive(Debug, Default)]
pub(super) struct Paths {
    by_link: BTreeMap<LinkNo, Path>,
    reported: Time,
    has_samples: bool,
}

impl Paths {
    /// A stream was acknowledged `elapsed_us` after it was opened. Time that streams share counts once.
    pub(super) fn sent(&mut self, now: Time, link: LinkNo, bytes: u64, elapsed_us: u64) {
        let Some(path) = self.by_link.get_mut(&link) else { return };
        path.busy_us += elapsed_us.saturating_sub(path.state.rtt_us).min(now.since(path.sent));
        (path.sent, path.bytes, self.has_samples) = (now, path.bytes + bytes, true);
    }

    /// How many times the link carries as much at once as one data connection on a short path.
    pub(super) fn scale(&self, link: LinkNo) -> u32 {
        let state = self.by_link.get(&link).map(|path| path.state).unwrap_or_default();
        (state.window_bytes / ON_THE_WAY_MAX).max(1) as u32 * state.data_connections.max(1)
    }

    pub(super) fn forget(&mut self, link: LinkNo) {
        self.by_link.remove(&link);
    }
}

impl Node {
    pub(super) fn on_path(&mut self, link: LinkNo, state: PathState) {
        if self.peers.by_link.contains_key(&link) {
            self.paths.by_link.entry(link).or_default().state = state;
            self.paces.entry(link).or_default().deepen(state.window_bytes);
            self.take_turns(link);
        }
    }

    /// What the driver is to send to the coordinators as [`NodeDetails::paths`](millrace_types::message::NodeDetails::paths), if that is due.
    pub fn take_path_samples(&mut self) -> Option<Vec<PathSample>> {
        let paths = &mut self.paths;
        if self.now.since(paths.reported) < if paths.has_samples { BUSY_US } else { IDLE_US } {
            return None;
        }
        (paths.reported, paths.has_samples) = (self.now, false);
        let sample = |(link, path): (&LinkNo, &mut Path)| {
            let (bytes, busy_us) = (core::mem::take(&mut path.bytes), core::mem::take(&mut path.busy_us));
            let (peer, _) = self.peers.by_link.get(link).filter(|_| bytes > 0)?;
            Some(PathSample { peer: peer.clone(), bytes, busy_us, rtt_us: path.state.rtt_us })
        };
        Some(paths.by_link.iter_mut().filter_map(sample).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_paths_rate_leaves_out_its_round_trip_and_idle_time() {
        let (mut paths, link) = (Paths::default(), LinkNo(1));
        paths.by_link.entry(link).or_default().state = PathState::new(3 * ON_THE_WAY_MAX, 30_000);
        // Twice, four streams of 10 ms each are opened together.
        for opened_us in [1_000_000, 9_000_000] {
            for elapsed_us in [40_000, 50_000, 60_000, 70_000] {
                paths.sent(Time(opened_us + elapsed_us), link, 1_000, elapsed_us);
            }
        }
        assert_eq!((paths.by_link[&link].bytes, paths.by_link[&link].busy_us), (8_000, 80_000));
        assert_eq!([link, LinkNo(2)].map(|link| paths.scale(link)), [3, 1]);
        paths.by_link.get_mut(&link).unwrap().state.data_connections = 8;
        assert_eq!(paths.scale(link), 24);
    }
}
