//! The nodes that are silent at this replica, and whether another replica hears them. The evidence is a renewal of the node's lease.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::Node;
use millrace_types::ids::{Epoch, NodeId};

use crate::nodes::FRESH;

/// A renewal covers the second before it, and takes a moment to commit. One that comes after a longer silence is another replica's word.
const SILENCE_MIN: Duration = Duration::from_millis(1500);
/// How long a renewal counts. They come every second.
const RENEWAL_AGE_MAX: Duration = Duration::from_millis(2500);

#[derive(Default)]
pub(super) struct Unheard(BTreeMap<NodeId, Lease>);

#[derive(Clone, Copy)]
struct Lease {
    epoch: Epoch,
    until_us: u64,
    renewed: Option<Instant>,
}

impl Unheard {
    /// Takes each live member, with the time since this replica heard it.
    pub(super) fn update<'a>(&mut self, now: Instant, members: impl Iterator<Item = (&'a Node, Duration)>) {
        let before = std::mem::take(&mut self.0);
        for (node, silence) in members.filter(|(_, silence)| *silence > FRESH) {
            let known = before.get(&node.node).filter(|known| known.epoch == node.epoch);
            let is_renewed = silence >= SILENCE_MIN && known.is_some_and(|known| node.lease_until_us > known.until_us);
            let renewed = if is_renewed { Some(now) } else { known.and_then(|known| known.renewed) };
            self.0.insert(node.node, Lease { epoch: node.epoch, until_us: node.lease_until_us, renewed });
        }
    }

    pub(super) fn is_renewed(&self, now: Instant, node: NodeId) -> bool {
        self.0.get(&node).and_then(|lease| lease.renewed).is_some_and(|renewed| now < renewed + RENEWAL_AGE_MAX)
    }
}
