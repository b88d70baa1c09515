//! Who can reach whom, as far as one gateway knows. The router, the readiness probe and `millctl doctor` all read this view.
//!
//! `paths` has the pairs of nodes that fail, and `unheard` the nodes that other replicas hear and this one does not.

mod paths;
mod unheard;

use std::time::{Duration, Instant};

use crate::route::Candidate;
use millrace_admin::health::{FailedPair, PairFault};
use millrace_cluster::cluster::{Cluster, Node};
use millrace_types::ids::{AttemptId, NodeId};
use millrace_types::message::{AttemptFailed, FailKind, LoadEnd, LoadSource, ScoredToken, ShortLoad};
use parking_lot::Mutex;

use crate::gateway::Gateway;
pub(crate) use paths::Blamed;
use paths::{Pair, Paths};
use unheard::Unheard;

/// A gateway leaves requests to the others once it lacks the links of one node in so many. With fewer, fetches cost less than
/// doing without the gateway.
const UNLINKED_ONE_IN: usize = 16;

#[derive(Default)]
pub(crate) struct Pairs {
    paths: Mutex<Paths>,
    unheard: Mutex<Unheard>,
}

impl Pairs {
    /// Tells the router which nodes each node must not dial now. O(1) without failures.
    pub(crate) fn close_off(&self, now: Instant, nodes: &mut [Candidate]) {
        self.paths.lock().close_off(now, nodes);
    }

    pub(crate) fn blamed(&self, now: Instant) -> Vec<Blamed> {
        self.paths.lock().blamed(now)
    }

    /// Whether another replica has lately renewed the lease of a node that is silent here.
    pub(crate) fn is_heard_elsewhere(&self, now: Instant, node: NodeId) -> bool {
        self.unheard.lock().is_renewed(now, node)
    }
}

impl Gateway {
    /// Follows the leases of the nodes that this replica does not hear. O(nodes).
    pub(crate) fn watch_leases(&self, now: Instant) {
        let cluster = self.cluster.read();
        let silence = |node: &Node| self.nodes.seen(now, &node.name, node.epoch).map_or(Duration::MAX, |seen| seen.silent);
        let members = cluster.nodes().filter(|node| node.state.alive());
        self.routing.pairs.unheard.lock().update(now, members.map(|node| (node, silence(node))));
    }

    /// The live members that this gateway has never heard, or that only other replicas hear. Takes the state's lock.
    #[cfg(test)]
    pub(crate) fn unlinked_nodes(&self, now: Instant) -> Vec<String> {
        let cluster = self.cluster.read();
        let unlinked = cluster.nodes().filter(|node| node.state.alive() && self.is_unlinked(now, node));
        unlinked.map(|node| node.name.clone()).collect()
    }

    /// Whether the other gateways can probably place requests better, because this one lacks links. Takes the state's lock.
    pub fn lacks_links(&self, now: Instant) -> bool {
        let cluster = self.cluster.read();
        let members = || cluster.nodes().filter(|node| node.state.usable() && self.models.of_node(&node.model).is_some());
        let unlinked = members().filter(|node| self.is_unlinked(now, node)).count();
        unlinked > 0 && unlinked * UNLINKED_ONE_IN >= members().count()
    }

    /// The pairs that have failed within the last minute, and have not worked since. Takes the state's lock.
    pub fn failed_pairs(&self, now: Instant) -> Vec<FailedPair> {
        let cluster = self.cluster.read();
        let name = |(node, epoch)| Some(cluster.current(node, epoch)?.name.clone());
        let mut failed = Vec::new();
        for (pair, failure) in self.routing.pairs.paths.lock().failures(now) {
            if let (Some(from), Some(to)) = (name(pair.from), name(pair.to)) {
                let age_ms = now.saturating_duration_since(failure.at).as_millis() as u64;
                failed.push(FailedPair { from, to, fault: failure.fault, age_ms });
            }
        }
        failed
    }

    /// `from` has probed `to` on an operator's order. Takes the state's lock.
    pub fn note_probe(&self, now: Instant, from: NodeId, to: NodeId, fault: Option<PairFault>) {
        match fault {
            Some(fault) => _ = self.note_fault(now, from, to, fault),
            None => self.routing.pairs.paths.lock().clear(from, to),
        }
    }

    /// A node has given an attempt up, because it lost its decode node or the source of its fetch.
    pub(crate) fn note_peer_lost(&self, now: Instant, failed: &AttemptFailed) {
        if failed.kind == FailKind::FetchFailed {
            if let Some((asker, holder)) = self.registry.fetch_of(failed.attempt) {
                self.note_fault(now, asker, holder, PairFault::Unreachable);
            }
        } else if let Some((prefill, decode)) = self.registry.nodes_of(failed.attempt) {
            self.note_zone_fault(now, failed.attempt);
            self.note_fault(now, prefill, decode, PairFault::Unreachable);
        }
    }

    /// Learns from the short loads of a first token. Only the gateway can tell a lost holder from a failed path, so it corrects that
    /// reason.
    pub(crate) fn note_short_loads(&self, now: Instant, scored: &mut ScoredToken) {
        for short in scored.short_loads.iter_mut().filter(|short| short.source() == LoadSource::Peer) {
            let Some((asker, holder)) = self.registry.fetch_of(scored.token.attempt) else { return };
            let fault = match short.end() {
                LoadEnd::HolderLost | LoadEnd::TransferFailed => PairFault::Unreachable,
                LoadEnd::SlowLink => PairFault::Slow { bytes_per_s: short.read_bytes_per_s },
                _ => continue,
            };
            if self.note_fault(now, asker, holder, fault) && short.end() == LoadEnd::HolderLost {
                let blocks = short.first_block..short.first_block.saturating_add(short.blocks);
                let is_gap = short.is_gap;
                *short = ShortLoad::new(LoadEnd::TransferFailed, LoadSource::Peer, blocks);
                short.is_gap = is_gap;
            }
        }
    }

    /// An attempt has fetched blocks.
    pub(crate) fn note_fetch(&self, attempt: AttemptId) {
        if !self.routing.pairs.paths.lock().is_empty()
            && let Some((asker, holder)) = self.registry.fetch_of(attempt)
        {
            self.routing.pairs.paths.lock().reach(asker, holder);
        }
    }

    pub(crate) fn note_transfer(&self, now: Instant, sender: NodeId, receiver: &str) {
        if self.routing.pairs.paths.lock().is_empty() {
            return;
        }
        let receiver = self.cluster.read().node_named(receiver).map(|node| node.node);
        if let Some(receiver) = receiver {
            self.routing.pairs.paths.lock().transfer(now, sender, receiver);
        }
    }

    /// A failure counts against a pair only while both nodes are known to run. Returns whether it did.
    fn note_fault(&self, now: Instant, from: NodeId, to: NodeId, fault: PairFault) -> bool {
        let cluster = self.cluster.read();
        let (Some(from), Some(to)) = (self.running(now, &cluster, from), self.running(now, &cluster, to)) else { return false };
        if from.node == to.node {
            return false;
        }
        let pair = Pair { from: (from.node, from.epoch), to: (to.node, to.epoch) };
        self.routing.pairs.paths.lock().fail(now, pair, fault);
        true
    }

    /// The node, if this or another replica hears it.
    fn running<'a>(&self, now: Instant, cluster: &'a Cluster, id: NodeId) -> Option<&'a Node> {
        let node = cluster.node(id).filter(|node| node.state.alive())?;
        let is_heard = self.nodes.seen(now, &node.name, node.epoch).is_some_and(|seen| seen.usable());
        (is_heard || self.routing.pairs.is_heard_elsewhere(now, id)).then_some(node)
    }

    fn is_unlinked(&self, now: Instant, node: &Node) -> bool {
        let seen = self.nodes.seen(now, &node.name, node.epoch);
        seen.is_none_or(|seen| !seen.usable() && self.routing.pairs.is_heard_elsewhere(now, node.node))
    }
}
