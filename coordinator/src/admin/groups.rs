//! Data-parallel groups for operators: each rank is a node, and a change of one's state applies to all.

use millrace_admin::nodes;
use millrace_cluster::cluster::{Cluster, Node};
use millrace_types::message::DataParallel;

use super::Admin;

impl Admin {
    /// The names of the node's group, or only its own.
    pub(super) fn group_names(&self, name: &str) -> Vec<String> {
        let cluster = self.proposer.cluster.read();
        let own = cluster.node_named(name).and_then(|node| self.data_parallel(node));
        own.map_or_else(|| vec![name.into()], |own| self.ranks_of(&cluster, own).iter().map(|node| node.name.clone()).collect())
    }

    /// A node's `data_parallel`.
    pub(super) fn group_view(&self, cluster: &Cluster, node: &Node) -> Option<nodes::DataParallel> {
        let own = self.data_parallel(node)?;
        Some(nodes::DataParallel {
            rank: own.rank,
            size: own.size,
            nodes: self.ranks_of(cluster, own).iter().map(|node| node.name.clone()).collect(),
            weight_bytes: own.weight_bytes,
            expert_bytes: own.expert_bytes,
            expert_imbalance: (own.imbalance_permille > 0).then(|| f64::from(own.imbalance_permille) / 1e3),
            ranks: Vec::new(),
        })
    }

    fn data_parallel(&self, node: &Node) -> Option<DataParallel> {
        self.proposer.nodes.data_parallel(&node.name, node.epoch)
    }

    /// Those that have joined, in order.
    fn ranks_of<'a>(&self, cluster: &'a Cluster, own: DataParallel) -> Vec<&'a Node> {
        let rank = |node| Some((self.data_parallel(node).filter(|other| other.group == own.group)?.rank, node));
        let mut ranks: Vec<_> = cluster.nodes().filter_map(rank).collect();
        ranks.sort_by_key(|(rank, _)| *rank);
        ranks.into_iter().map(|(_, node)| node).collect()
    }
}
