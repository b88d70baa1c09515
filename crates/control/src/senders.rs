//! Circuit breakers for nodes that cannot send KV.
//!
//! A failed KV transfer is blamed on its receiver at first. A sender that fails to reach two receivers is to blame itself, unless other
//! senders cannot reach those either. It then sends nothing for a while, but still serves aggregated requests.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use millrace_core::ids::{AttemptId, NodeId};
use millrace_core::route::Candidate;
use parking_lot::Mutex;

use crate::gateway::Gateway;
use crate::observe::Who;

/// Receivers that a sender must fail to reach.
const RECEIVERS_MIN: usize = 2;
/// How long a breaker stays open after a failure. The next transfer then closes it or opens it again.
const OPEN_TIME: Duration = Duration::from_secs(10);
/// How long a transfer's outcome is remembered.
const MEMORY: Duration = Duration::from_secs(60);

/// One gateway's record of recent KV transfers.
#[derive(Default)]
pub(crate) struct Senders(Mutex<Table>);

#[derive(Default)]
struct Table {
    /// For each sender, the receivers that it has failed to reach since its last transfer.
    failed: BTreeMap<Who, BTreeMap<NodeId, Instant>>,
    /// When each node last received KV, while any sender has a failure.
    received: BTreeMap<NodeId, Instant>,
}

/// A sender that is to blame.
pub(crate) struct Blamed {
    pub sender: Who,
    pub receivers: Vec<NodeId>,
    last_failure: Instant,
}

impl Senders {
    /// Keeps the nodes whose breaker is open from sending. O(1) without failures.
    pub(crate) fn close_off(&self, now: Instant, nodes: &mut [Candidate]) {
        for blamed in self.blamed(now).iter().filter(|blamed| now < blamed.last_failure + OPEN_TIME) {
            nodes.iter_mut().for_each(|node| node.can_send &= (node.view.node, node.view.epoch) != blamed.sender);
        }
    }

    pub(crate) fn blamed(&self, now: Instant) -> Vec<Blamed> {
        let Table { failed, received } = &mut *self.0.lock();
        failed.values_mut().for_each(|receivers| receivers.retain(|_, at| now < *at + MEMORY));
        failed.retain(|_, receivers| !receivers.is_empty());
        received.retain(|_, at| now < *at + MEMORY && !failed.is_empty());
        let is_sound = |receiver: &NodeId| {
            received.contains_key(receiver) || failed.values().filter(|receivers| receivers.contains_key(receiver)).count() == 1
        };
        let blame = |(sender, all): (&Who, &BTreeMap<NodeId, Instant>)| {
            let receivers: Vec<NodeId> = all.keys().copied().filter(is_sound).collect();
            (receivers.len() >= RECEIVERS_MIN).then_some(Blamed { sender: *sender, receivers, last_failure: *all.values().max()? })
        };
        failed.iter().filter_map(blame).collect()
    }

    fn fail(&self, now: Instant, sender: Who, receiver: NodeId) {
        self.0.lock().failed.entry(sender).or_default().insert(receiver, now);
    }

    fn succeed(&self, now: Instant, sender: NodeId, receiver: NodeId) {
        let mut table = self.0.lock();
        table.failed.retain(|(node, _), _| *node != sender);
        table.received.insert(receiver, now);
    }
}

impl Gateway {
    /// A node has lost its peer in this attempt. That counts only while this gateway hears both.
    pub(crate) fn note_failed_transfer(&self, now: Instant, attempt: AttemptId) {
        let Some((prefill, decode)) = self.registry.nodes_of(attempt).filter(|(prefill, decode)| prefill != decode) else { return };
        let cluster = self.cluster.read();
        let heard = |id| cluster.node(id).filter(|node| self.nodes.is_usable(now, node));
        if let Some((sender, receiver)) = heard(prefill).zip(heard(decode)) {
            self.routing.senders.fail(now, (sender.node, sender.epoch), receiver.node);
        }
    }

    pub(crate) fn note_transfer(&self, now: Instant, sender: NodeId, receiver: &str) {
        if !self.routing.senders.0.lock().failed.is_empty() {
            let receiver = self.cluster.read().node_named(receiver).map(|node| node.node);
            receiver.into_iter().for_each(|receiver| self.routing.senders.succeed(now, sender, receiver));
        }
    }
}

#[cfg(test)]
mod tests {
    use millrace_core::ids::Epoch;

    use super::*;

    #[test]
    fn a_sender_is_blamed_for_two_receivers_that_others_do_not_fail_to_reach() {
        let (senders, now) = (Senders::default(), Instant::now());
        let fail = |sender, receiver| senders.fail(now, (NodeId(sender), Epoch(1)), NodeId(receiver));
        let blamed = |at| Vec::from_iter(senders.blamed(at).iter().map(|blamed| blamed.sender.0.0));
        fail(1, 11);
        fail(1, 11);
        assert!(blamed(now).is_empty());
        fail(1, 12);
        assert_eq!(blamed(now), [1]);
        [11, 12].into_iter().for_each(|receiver| fail(2, receiver));
        assert!(blamed(now).is_empty(), "the receivers may be at fault");
        [11, 12].into_iter().for_each(|receiver| senders.succeed(now, NodeId(3), NodeId(receiver)));
        assert_eq!(blamed(now), [1, 2]);
        senders.succeed(now, NodeId(1), NodeId(13));
        assert_eq!((blamed(now), blamed(now + MEMORY)), (vec![2], vec![]));
    }
}
