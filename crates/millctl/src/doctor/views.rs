//! Compares what the replicas say of one another and of the nodes. A member that one of them lacks and another has is sound, and
//! the link between the two is not.

use std::collections::{BTreeMap, BTreeSet};

use millrace_admin::nodes::{Node, NodeState};
use millrace_admin::status::Status;

use super::Replica;

/// A node that was not heard from for longer is silent, milliseconds.
const SILENT_MS_MAX: u64 = 1000;

/// Two members by name.
pub(super) type Pair = (String, String);

pub(super) fn is_silent(node: &Node) -> bool {
    node.last_heard_ms.is_none_or(|ms| ms > SILENT_MS_MAX)
}

/// Whether the replica whose view has `node` exchanges packets with it. Only of a node that is up does it say that it is heard in turn.
pub(super) fn is_linked(node: &Node) -> bool {
    node.is_alive() && !is_silent(node) && (node.usable || node.state != NodeState::Up)
}

impl Replica {
    fn views(&self) -> impl Iterator<Item = &Status> {
        self.status.iter().chain(&self.later_status)
    }

    /// What every view of this replica has, since one late answer on a busy machine is no fault.
    fn lasting(&self, of_view: impl Fn(&Status) -> BTreeSet<String>) -> BTreeSet<String> {
        self.views().map(of_view).reduce(|first, later| &first & &later).unwrap_or_default()
    }
}

/// The pairs of replicas that both answer `millctl`, of which one gets no answer from the other. The lower name is first.
pub(super) fn replica_cuts(replicas: &[Replica]) -> BTreeSet<Pair> {
    let answers = |name: &String| replicas.iter().any(|replica| replica.name == *name && replica.member.is_ok());
    let unreachable = |view: &Status| view.members.iter().filter(|peer| !peer.reachable).map(|peer| peer.name.clone()).collect();
    let mut cuts = BTreeSet::new();
    for replica in replicas {
        for peer in replica.lasting(unreachable).into_iter().filter(answers) {
            let own = replica.name.clone();
            cuts.insert(if own < peer { (own, peer) } else { (peer, own) });
        }
    }
    cuts
}

/// Each gateway with a node that it has no link with, although another gateway has.
pub(super) fn node_cuts(replicas: &[Replica]) -> BTreeSet<Pair> {
    let all = replicas.iter().flat_map(Replica::views).flat_map(|view| &view.nodes);
    let linked: BTreeSet<_> = all.filter(|node| is_linked(node)).map(|node| (&node.name, node.epoch)).collect();
    let mut cuts = BTreeSet::new();
    for replica in replicas {
        let is_indexing = |node: &Node| !is_silent(node) && replica.is_indexing(&node.name);
        let is_cut =
            |node: &&Node| node.is_alive() && !is_linked(node) && !is_indexing(node) && linked.contains(&(&node.name, node.epoch));
        let lacking = replica.lasting(|view| view.nodes.iter().filter(is_cut).map(|node| node.name.clone()).collect());
        cuts.extend(lacking.into_iter().map(|node| (replica.name.clone(), node)));
    }
    cuts
}

/// Whether the views have something that a second look must confirm.
pub(super) fn are_in_doubt(replicas: &[Replica]) -> bool {
    let mut nodes = replicas.iter().flat_map(Replica::views).flat_map(|view| &view.nodes);
    nodes.any(|node| node.is_alive() && !is_linked(node)) || !replica_cuts(replicas).is_empty()
}

/// Gives each node of `status` the best that any replica has heard of it, so that no node is blamed for one gateway's link.
pub(super) fn merge_nodes(status: &mut Status, replicas: &[Replica]) {
    let mut nodes: BTreeMap<_, _> = status.nodes.iter_mut().map(|node| ((node.name.clone(), node.epoch), node)).collect();
    for seen in replicas.iter().flat_map(Replica::views).flat_map(|view| &view.nodes) {
        let Some(node) = nodes.get_mut(&(seen.name.clone(), seen.epoch)) else { continue };
        if is_silent(node) && !is_silent(seen) {
            node.blocks = seen.blocks;
        }
        node.last_heard_ms = node.last_heard_ms.into_iter().chain(seen.last_heard_ms).min();
        node.usable |= seen.usable && seen.state == node.state;
    }
}
