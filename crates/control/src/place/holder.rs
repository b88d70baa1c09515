//! When a request waits for the node that has its history, and when it goes back to one that it has lost.
//!
//! A request waits for an absent holder for as long as computing the holder's blocks would take. It then loses at most half of its
//! time, whether or not the holder returns. The wait ends with the holder's lease, except after an [outage](crate::outage).

#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use crate::route::{Candidate, CostModel, Speed};
use millrace_cluster::cluster::{Cluster, Node};
use millrace_types::ids::{BlockHash, NodeId};
use millrace_types::message::{Load, Role};

use super::filters::Subject;
use super::{Applicant, Route};
use crate::gateway::Gateway;
use crate::outage::RETURN_WAIT;
use crate::request::RequestState;
use millrace_types::planted::{Bug, planted};

/// A history that takes less time to compute is computed at once. No holder returns sooner.
const RECOMPUTE_MIN: Duration = Duration::from_secs(1);
/// The longest wait. It matters only without a quorum, when no lease ends.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// A holder that is worth waiting for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AbsentHolder {
    pub node: NodeId,
    pub patience: Duration,
}

impl Gateway {
    /// The absent node with the longest prefix, if `route` would have to compute much of that. O(nodes).
    pub(super) fn absent_holder(&self, subject: &Subject, nodes: &[Candidate], route: &Route) -> Option<AbsentHolder> {
        let Subject { now, cluster, request, .. } = *subject;
        let waited = request.holder_wait?;
        let is_absent = |id: NodeId| cluster.node(id).is_some_and(|node| self.is_absent(now, node));
        // A fetch from a node that has only just fallen silent is still planned.
        let is_doubtful = |id: NodeId| is_absent(id) && !self.routing.pairs.is_heard_elsewhere(now, id);
        let doubtful = route.reads.reach.filter(|reach| reach.holder.is_some_and(is_doubtful));
        let reused = route.decision.prefill_cached_blocks.saturating_sub(doubtful.map_or(0, |reach| reach.peer_blocks));
        let longer = nodes.iter().map(|node| &node.view).filter(|view| !view.usable && view.prefix_blocks > reused);
        let holder = longer.filter(|view| is_absent(view.node)).max_by_key(|view| view.prefix_blocks)?;
        let mut speed = route.decision.prefill_speed;
        if speed.prefill_ns_per_token == CostModel::default().prefill_ns_per_token {
            speed = measured_speed(&holder.load).unwrap_or(speed);
        }
        let recompute = self.compute_time(&speed, reused..holder.prefix_blocks);
        let patience = recompute.min(WAIT_MAX);
        (recompute >= RECOMPUTE_MIN && waited < patience).then_some(AbsentHolder { node: holder.node, patience })
    }

    /// The node that had the history before an outage, if nodes have disks and `route` would have to compute much of it.
    pub(super) fn restarting_holder(&self, subject: &Subject, nodes: &[Candidate], route: &Route) -> Option<AbsentHolder> {
        let Subject { now, cluster, request, names, .. } = *subject;
        let outage = self.routing.outage.lock();
        let (prefix, _) = outage.longest_prefix(names).filter(|(prefix, _)| outage.awaits(now, prefix.node))?;
        if cluster.node(prefix.node).is_none_or(|node| node.state.alive() && !self.is_absent(now, node)) {
            return None;
        }

        let mut tiers = nodes.iter().filter_map(|node| node.tiers.as_ref());
        let is_only_copy = tiers.any(|tiers| tiers.load.disk.is_some() && tiers.load.shared.is_none());
        let missing = route.decision.prefill_cached_blocks.min(prefix.blocks)..prefix.blocks;
        let is_long = self.compute_time(&route.decision.prefill_speed, missing) >= RECOMPUTE_MIN;
        let may_wait = request.holder_wait.is_some_and(|waited| waited < RETURN_WAIT) && !planted(Bug::RestartNotAwaited);
        (is_only_copy && is_long && may_wait).then_some(AbsentHolder { node: prefix.node, patience: RETURN_WAIT })
    }

    pub(crate) fn watch_outage(&self, now: Instant) {
        let cluster = self.cluster.read();
        self.routing.outage.lock().watch(now, &cluster, |node| !self.is_absent(now, node));
    }

    /// Whether a request's wait goes on unchanged, so that the router need not be asked again. O(1).
    pub(super) fn still_awaits_holder(&self, now: Instant, request: &mut RequestState) -> bool {
        let Some(id) = request.awaited_holder(now) else { return false };
        let cluster = self.cluster.read();
        let is_absent = cluster.node(id).is_some_and(|node| {
            if node.state.alive() { self.is_absent(now, node) } else { self.routing.outage.lock().awaits(now, id) }
        });
        is_absent && !self.routing.pairs.is_heard_elsewhere(now, id)
    }

    /// Lets a request use the nodes again that it had lost contact with, if they answer and have a long history of it.
    pub(super) fn return_to_holders(&self, now: Instant, request: &mut RequestState, names: &[BlockHash]) {
        if !request.may_return_to_holder() {
            return;
        }
        let cluster = self.cluster.read();
        for prefix in cluster.holders().prefixes(names) {
            if request.lost_contacts().contains_key(&prefix.node)
                && self.is_worth_returning(now, &cluster, prefix.node, prefix.blocks)
            {
                request.stop_avoiding(prefix.node);
            }
        }
    }

    fn is_worth_returning(&self, now: Instant, cluster: &Cluster, id: NodeId, blocks: u32) -> bool {
        let Some(node) = cluster.node(id) else { return false };
        let is_long =
            self.known_speed(now, cluster, node).is_some_and(|speed| self.compute_time(&speed, 0..blocks) >= RECOMPUTE_MIN);
        is_long && (!self.is_absent(now, node) || self.routing.pairs.is_heard_elsewhere(now, id))
    }

    /// After a failed KV transfer or fetch, leaves only the nodes usable that have a long history of the request, and returns true.
    /// Trying further pairs would use up its attempts. A prefill node keeps the sequence only after a second failure.
    pub(super) fn keep_on_holder(&self, subject: &Subject, nodes: &mut [Candidate]) -> bool {
        let Subject { now, cluster, request, ask, .. } = *subject;
        if request.peer_failures == 0 {
            return false;
        }
        let Some(longest) = nodes.iter().map(|node| node.view).max_by_key(|view| view.prefix_blocks) else { return false };
        let Some(speed) = cluster.node(longest.node).and_then(|node| self.known_speed(now, cluster, node)) else { return false };
        let lacks_much = |blocks: u32| self.compute_time(&speed, blocks..longest.prefix_blocks) >= RECOMPUTE_MIN;
        let keeps = |Candidate { view, .. }: &Candidate| {
            let may_decode = view.role == Role::Decode || request.peer_failures > 1;
            let fits = view.load.total_blocks as usize >= self.blocks(ask.tokens as usize);
            view.usable && may_decode && fits && !ask.exclude.contains(&view.node) && !lacks_much(view.prefix_blocks)
        };
        if !lacks_much(0) || !nodes.iter().any(keeps) {
            return false;
        }
        for node in nodes {
            node.view.usable = keeps(node);
        }
        true
    }

    /// The measured speed of a node, or else of another. A decode node may never have computed a prompt.
    fn known_speed(&self, now: Instant, cluster: &Cluster, node: &Node) -> Option<Speed> {
        let speed = |node: &Node| measured_speed(&self.nodes.seen(now, &node.name, node.epoch)?.load);
        speed(node).or_else(|| self.pool(cluster).find_map(speed))
    }

    /// Whether the prefill node should give the request back if its fetch fails, so that the holder or another node takes it.
    pub(super) fn wants_return(&self, request: &Applicant, nodes: &[Candidate], route: &Route) -> bool {
        let has_other_node = nodes.iter().any(|node| node.view.usable && node.view.node != route.decision.prefill);
        let Some(reach) = route.reads.reach.filter(|_| has_other_node && request.may_be_returned) else { return false };
        let own = reach.memory_blocks + reach.disk_blocks;
        self.compute_time(&route.decision.prefill_speed, own..own + reach.peer_blocks) >= RECOMPUTE_MIN
    }

    /// Whether a live member is silent here, or is not ready for work yet.
    fn is_absent(&self, now: Instant, node: &Node) -> bool {
        self.nodes.look(now, node).is_none_or(|(seen, is_usable)| !seen.usable() || node.state.usable() && !is_usable)
    }

    fn compute_time(&self, speed: &Speed, blocks: std::ops::Range<u32>) -> Duration {
        let tokens = |blocks: u32| u64::from(blocks) * self.block_tokens() as u64;
        Duration::from_micros(speed.prompt_us(tokens(blocks.start), tokens(blocks.end)))
    }
}

/// How fast a node computes prompts; `None` if it has not measured that lately.
pub(crate) fn measured_speed(load: &Load) -> Option<Speed> {
    let Load { prefill_ns_per_token, prefill_ps_per_pair, .. } = *load;
    (prefill_ns_per_token > 0).then(|| Speed { prefill_ns_per_token, prefill_ps_per_pair, ..Speed::default() })
}
