//! How far a draining node has passed its prefixes on, as coordinators tell `millctl`.

use millrace_core::cluster::{Node, NodeState};
use serde::{Deserialize, Serialize};

use crate::nodes::Nodes;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DrainStatus {
    /// Whether nothing more will move.
    pub done: bool,
    pub moved_prefixes: u64,
    pub moved_tokens: u64,
    pub left_prefixes: u64,
    pub left_tokens: u64,
}

impl DrainStatus {
    /// `None` unless the node is draining, and is of a release that reports it.
    #[must_use]
    pub fn of(nodes: &Nodes, node: &Node) -> Option<Self> {
        let cache = nodes.cache(node).filter(|cache| cache.takes_histories && node.state == NodeState::Draining)?;
        let Some(progress) = cache.drain else { return Some(Self::default()) };
        Some(Self {
            done: progress.pending_prefixes == 0,
            moved_prefixes: progress.moved_prefixes,
            moved_tokens: progress.moved_tokens,
            left_prefixes: progress.left_prefixes,
            left_tokens: progress.left_tokens,
        })
    }
}
