//! How far a draining node has passed its prefixes on, as coordinators tell `millctl`.

use millrace_admin::nodes::DrainStatus;
use millrace_cluster::cluster::{Node, NodeState};

use crate::nodes::Nodes;

/// `None` unless the node is draining and has reported its cache.
#[must_use]
pub fn status(nodes: &Nodes, node: &Node) -> Option<DrainStatus> {
    let cache = nodes.cache(node).filter(|_| node.state == NodeState::Draining)?;
    let Some(progress) = cache.drain else { return Some(DrainStatus::default()) };
    Some(DrainStatus {
        done: progress.pending_prefixes == 0,
        moved_prefixes: progress.moved_prefixes,
        moved_tokens: progress.moved_tokens,
        left_prefixes: progress.left_prefixes,
        left_tokens: progress.left_tokens,
    })
}
