//! Nodes that compute on the same cores. Two busy engines there only take time from each other and halve their batches, so while
//! requests overlap, one node of the group gets them all.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::route::{Ask, Candidate};
use millrace_cluster::cluster::Cluster;
use millrace_types::ids::NodeId;
use millrace_types::message::Role;

use crate::gateway::Gateway;

/// A group stays on one node for this long after requests last overlapped.
const OVERLAP_MEMORY: Duration = Duration::from_secs(60);

impl Gateway {
    /// Leaves one node of each core group usable, unless requests come one at a time. The others still serve their cached blocks.
    pub(crate) fn share_cores(&self, now: Instant, cluster: &Cluster, nodes: &mut [Candidate], ask: &Ask) {
        if nodes.iter().all(|node| group(node).is_none()) {
            return;
        }
        let mut overlapped = self.routing.overlapped.lock();
        if self.is_shared(nodes) {
            *overlapped = Some(now);
        }
        if overlapped.is_some_and(|at| now < at + OVERLAP_MEMORY) {
            keep_one(nodes, ask, |node| cluster.node(node).is_some_and(|node| node.role == Role::Decode));
        }
    }
}

fn group(node: &Candidate) -> Option<u64> {
    node.report.map(|report| report.core_group).filter(|group| *group != 0)
}

/// Every gateway takes the same node: the first with room, decode nodes before prefill nodes. A group without room is left as it is.
/// `is_decode` tells a node's certificate, since its role changes from one request to the next.
fn keep_one(nodes: &mut [Candidate], ask: &Ask, is_decode: impl Fn(NodeId) -> bool) {
    let blocks = u64::from(ask.tokens.saturating_add(ask.max_new).div_ceil(ask.block_tokens.max(1)));
    let prompt_blocks = u64::from(ask.tokens / ask.block_tokens.max(1)) + 1;
    let largest = nodes.iter().filter(|node| node.view.usable).map(|node| node.view.load.total_blocks).max().unwrap_or(0);
    let has_room = |Candidate { view, .. }: &&Candidate| {
        let free = u64::from(view.load.free_blocks) + u64::from(view.load.evictable_blocks) + u64::from(view.prefix_blocks);
        let holds_answer = u64::from(view.load.total_blocks) >= blocks.min(largest.into());
        view.usable && !ask.exclude.contains(&view.node) && holds_answer && free >= prompt_blocks
    };
    let mut chosen = BTreeMap::new();
    for (group, node) in nodes.iter().filter(has_room).filter_map(|node| Some((group(node)?, node))) {
        let rank = (!is_decode(node.view.node), node.view.node);
        chosen.entry(group).and_modify(|first| *first = rank.min(*first)).or_insert(rank);
    }
    for node in nodes {
        node.view.usable &= group(node).and_then(|group| chosen.get(&group)).is_none_or(|(_, kept)| *kept == node.view.node);
    }
}
