//! Circuit breakers for pairs of nodes, and for nodes that cannot send KV at all.
//!
//! The router avoids a pair that has failed, for a time that doubles with each further failure. A node that fails to reach two others
//! is to blame itself, unless other nodes cannot reach those either. It then sends nothing for a while, but still serves aggregated
//! requests.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::route::Candidate;
use millrace_types::ids::NodeId;

use super::PairFault;
use crate::observe::Who;

/// How long a pair is avoided after its first failure. It can be short, because the node refuses at once while its own dials fail.
const PAIR_OPEN_TIME: Duration = Duration::from_secs(2);
/// How often that time doubles. A slow pair begins at the longest, because each try takes as long as computing.
const DOUBLINGS_MAX: u32 = 4;
/// Receivers that a sender must fail to reach.
const RECEIVERS_MIN: usize = 2;
/// How long a sender's breaker stays open after a failure. The next transfer then closes it or opens it again.
const SENDER_OPEN_TIME: Duration = Duration::from_secs(10);
/// How long an outcome is remembered.
const MEMORY: Duration = Duration::from_secs(60);
/// Failed pairs that are remembered. Further ones are avoided only by the requests that they fail.
const PAIRS_MAX: usize = 4096;

/// `from` dials `to`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pair {
    pub from: Who,
    pub to: Who,
}

#[derive(Clone, Copy)]
pub(super) struct Failure {
    pub fault: PairFault,
    pub at: Instant,
    doublings: u32,
    /// The dialer has sent no KV to any node since.
    counts_against_sender: bool,
}

impl Failure {
    fn is_open(&self, now: Instant) -> bool {
        now < self.at + PAIR_OPEN_TIME * (1 << self.doublings)
    }
}

/// A sender that is to blame.
pub(crate) struct Blamed {
    pub sender: Who,
    pub receivers: Vec<NodeId>,
    last_failure: Instant,
}

#[derive(Default)]
pub(super) struct Paths {
    failed: BTreeMap<Pair, Failure>,
    /// When each node last received KV, while any pair has a failure.
    received: BTreeMap<NodeId, Instant>,
}

impl Paths {
    pub(super) fn is_empty(&self) -> bool {
        self.failed.is_empty()
    }

    pub(super) fn fail(&mut self, now: Instant, pair: Pair, fault: PairFault) {
        self.forget_old(now);
        let doublings = match self.failed.get(&pair) {
            None if self.failed.len() >= PAIRS_MAX => return,
            _ if fault != PairFault::Unreachable => DOUBLINGS_MAX,
            // Attempts that were placed before the first failure fail together.
            Some(earlier) if earlier.is_open(now) => earlier.doublings,
            Some(earlier) => (earlier.doublings + 1).min(DOUBLINGS_MAX),
            None => 0,
        };
        self.failed.insert(pair, Failure { fault, at: now, doublings, counts_against_sender: fault == PairFault::Unreachable });
    }

    /// `from` has reached `to`, at whatever rate.
    pub(super) fn reach(&mut self, from: NodeId, to: NodeId) {
        self.failed.retain(|pair, failure| (pair.from.0, pair.to.0) != (from, to) || failure.fault != PairFault::Unreachable);
    }

    /// `from` has reached `to` at a good rate.
    pub(super) fn clear(&mut self, from: NodeId, to: NodeId) {
        self.failed.retain(|pair, _| (pair.from.0, pair.to.0) != (from, to));
    }

    /// A KV transfer has ended well.
    pub(super) fn transfer(&mut self, now: Instant, sender: NodeId, receiver: NodeId) {
        self.reach(sender, receiver);
        for (pair, failure) in &mut self.failed {
            failure.counts_against_sender &= pair.from.0 != sender;
        }
        self.received.insert(receiver, now);
    }

    pub(super) fn failures(&mut self, now: Instant) -> impl Iterator<Item = (&Pair, &Failure)> {
        self.forget_old(now);
        self.failed.iter()
    }

    /// `nodes` are sorted.
    pub(super) fn close_off(&mut self, now: Instant, nodes: &mut [Candidate]) {
        let find = |nodes: &[Candidate], who: Who| nodes.binary_search_by_key(&who, |node| (node.view.node, node.view.epoch)).ok();
        for blamed in self.blamed(now).iter().filter(|blamed| now < blamed.last_failure + SENDER_OPEN_TIME) {
            if let Some(at) = find(nodes, blamed.sender) {
                nodes[at].can_send = false;
            }
        }
        for (pair, _) in self.failed.iter().filter(|(_, failure)| failure.is_open(now)) {
            if let (Some(at), Some(_)) = (find(nodes, pair.from), find(nodes, pair.to)) {
                nodes[at].unreachable.push(pair.to.0);
            }
        }
    }

    pub(super) fn blamed(&mut self, now: Instant) -> Vec<Blamed> {
        self.forget_old(now);
        let counted = || self.failed.iter().filter(|(_, failure)| failure.counts_against_sender);
        let mut dialers = BTreeMap::<NodeId, usize>::new();
        for (pair, _) in counted() {
            *dialers.entry(pair.to.0).or_default() += 1;
        }
        let mut senders = BTreeMap::<Who, Blamed>::new();
        for (pair, failure) in counted() {
            let new = Blamed { sender: pair.from, receivers: Vec::new(), last_failure: failure.at };
            let sender = senders.entry(pair.from).or_insert(new);
            sender.last_failure = sender.last_failure.max(failure.at);
            if self.received.contains_key(&pair.to.0) || dialers[&pair.to.0] == 1 {
                sender.receivers.push(pair.to.0);
            }
        }
        senders.into_values().filter(|sender| sender.receivers.len() >= RECEIVERS_MIN).collect()
    }

    fn forget_old(&mut self, now: Instant) {
        self.failed.retain(|_, failure| now < failure.at + MEMORY);
        self.received.retain(|_, at| now < *at + MEMORY && !self.failed.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::ids::Epoch;

    use super::*;

    fn pair(from: u32, to: u32) -> Pair {
        Pair { from: (NodeId(from), Epoch(1)), to: (NodeId(to), Epoch(1)) }
    }

    #[test]
    fn a_sender_is_blamed_for_two_receivers_that_others_do_not_fail_to_reach() {
        let (mut paths, now) = (Paths::default(), Instant::now());
        let fail = |paths: &mut Paths, from, to| paths.fail(now, pair(from, to), PairFault::Unreachable);
        let blamed = |paths: &mut Paths, at| Vec::from_iter(paths.blamed(at).iter().map(|blamed| blamed.sender.0.0));
        fail(&mut paths, 1, 11);
        fail(&mut paths, 1, 11);
        assert!(blamed(&mut paths, now).is_empty());
        fail(&mut paths, 1, 12);
        assert_eq!(blamed(&mut paths, now), [1]);
        fail(&mut paths, 2, 11);
        fail(&mut paths, 2, 12);
        assert!(blamed(&mut paths, now).is_empty(), "the receivers may be at fault");
        paths.transfer(now, NodeId(3), NodeId(11));
        paths.transfer(now, NodeId(3), NodeId(12));
        assert_eq!(blamed(&mut paths, now), [1, 2]);
        paths.transfer(now, NodeId(1), NodeId(13));
        assert_eq!(blamed(&mut paths, now), [2]);
        assert_eq!(paths.failures(now).count(), 4, "a transfer to one node says nothing of the others");
        assert!(blamed(&mut paths, now + MEMORY).is_empty());
    }

    #[test]
    fn a_pair_is_avoided_twice_as_long_after_each_try_that_fails() {
        let (mut paths, mut now) = (Paths::default(), Instant::now());
        let mut open_s = Vec::new();
        for _ in 0..6 {
            paths.fail(now, pair(1, 2), PairFault::Unreachable);
            paths.fail(now, pair(1, 2), PairFault::Unreachable);
            let failed = now;
            while paths.failed[&pair(1, 2)].is_open(now) {
                now += Duration::from_secs(1);
            }
            open_s.push((now - failed).as_secs());
        }
        assert_eq!(open_s, [2, 4, 8, 16, 32, 32]);
        paths.reach(NodeId(1), NodeId(2));
        assert!(paths.is_empty());
    }

    #[test]
    fn a_slow_pair_stays_known_although_it_is_reached() {
        let (mut paths, now) = (Paths::default(), Instant::now());
        paths.fail(now, pair(1, 2), PairFault::Slow { bytes_per_s: 5 });
        paths.reach(NodeId(1), NodeId(2));
        assert_eq!(paths.failures(now).count(), 1);
        assert_eq!(paths.failures(now + MEMORY).count(), 0);
    }
}
