//! Tells a node which adapters it must have copies of, and which have been removed (`millrace_adapters::keeper`).

use std::time::{Duration, Instant};

use millrace_cluster::cluster::{Cluster, Node};
use millrace_types::ids::{Epoch, NodeId};
use millrace_types::message::{Adapter, AdapterDigest, AdapterList, Frame, NodeDetails, WeightsSource};

use super::NodeLink;

/// A node that lacks a copy gets the list this often, since its peers change.
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);
const PEERS_MAX: usize = 32;
/// A longer path is left out, so that the longest list fits into one frame. The node then asks its peers.
const SOURCE_BYTES_MAX: usize = 2048;

/// What the node has said about adapters, and what it has been told.
#[derive(Default)]
pub(super) struct Adapters {
    takes_list: bool,
    lacks_copies: bool,
    /// The adapters of its `--lora-modules`, which no removal concerns.
    declared: Vec<AdapterDigest>,
    /// The log index of its last list, and when that was sent.
    listed: Option<(u64, Instant)>,
    /// It has had a list, so an empty one would be news.
    expects_list: bool,
}

impl Adapters {
    pub(super) fn hear(&mut self, details: &NodeDetails) {
        self.takes_list = details.adapter_copies.is_some();
        self.lacks_copies = details.adapter_copies.as_ref().is_some_and(|report| report.missing().next().is_some());
        self.declared = details.adapters.iter().map(|adapter| adapter.digest).collect();
    }
}

impl NodeLink {
    /// Comes before `Joined`, or the node would be ready for a moment.
    pub(super) fn announce_adapters(&mut self, now: Instant, node: NodeId, epoch: Epoch) {
        if self.adapters.takes_list && !self.is_current(node, epoch) {
            self.adapters.expects_list = self.send(Frame::AdapterList(AdapterList::default()));
        }
        self.send_adapter_list(now, node, epoch);
    }

    pub(super) fn send_adapter_list(&mut self, now: Instant, node: NodeId, epoch: Epoch) {
        let cluster = self.shared.gateway.cluster.read();
        let Some(node) = cluster.current(node, epoch).filter(|_| self.adapters.takes_list) else { return };
        let is_due = |(index, sent): (u64, Instant)| {
            index < cluster.adapters_changed() || self.adapters.lacks_copies && now >= sent + REPEAT_INTERVAL
        };
        if !self.adapters.listed.is_none_or(is_due) {
            return;
        }

        let list = self.adapter_list(&cluster, node);
        drop(cluster);
        self.adapters.listed = Some((list.index, now));
        self.adapters.expects_list |= self.adapters.lacks_copies || !list.adapters.is_empty() || !list.removed.is_empty();
        if self.adapters.expects_list {
            self.send(Frame::AdapterList(list));
        }
    }

    /// An adapter from the Hub needs no copy, since its commit does not change.
    fn adapter_list(&self, cluster: &Cluster, node: &Node) -> AdapterList {
        let mut list = AdapterList { index: cluster.applied(), changed_at: cluster.adapters_changed(), ..Default::default() };
        let model = self.served_name(node);
        let copied =
            cluster.adapters().iter().filter(|each| Some(each.model.as_str()) == model && each.adapter.source.starts_with('/'));
        for Adapter { name, source, digest, .. } in copied.map(|each| &each.adapter) {
            let source = if source.len() <= SOURCE_BYTES_MAX { source } else { "/" };
            list.adapters.push(Adapter::new(name.clone(), source.to_owned(), *digest));
        }

        list.removed = self.removed_adapters(cluster, &list.adapters);
        if !list.adapters.is_empty() {
            list.peers = self.adapter_peers(cluster, node);
        }
        list
    }

    /// The removals since the last list, without those of files that are still served and not `listed`.
    fn removed_adapters(&self, cluster: &Cluster, listed: &[Adapter]) -> Vec<AdapterDigest> {
        let told = self.adapters.listed.map_or(0, |(index, _)| index);
        let is_listed = |digest: &AdapterDigest| listed.iter().any(|adapter| adapter.digest == *digest);
        let is_served = |digest: &AdapterDigest| {
            self.adapters.declared.contains(digest) || cluster.adapters().iter().any(|each| each.adapter.digest == *digest)
        };
        cluster.adapters_removed_since(told).filter(|digest| is_listed(digest) || !is_served(digest)).collect()
    }

    /// The oldest nodes of the model are the likeliest to have copies. One that has no link here may have them too.
    fn adapter_peers(&self, cluster: &Cluster, node: &Node) -> Vec<WeightsSource> {
        let is_peer =
            |other: &&Node| other.state.alive() && other.node != node.node && self.served_name(other) == self.served_name(node);
        let mut peers = Vec::from_iter(cluster.nodes().filter(is_peer));
        peers.sort_by_key(|peer| peer.epoch);
        peers.truncate(PEERS_MAX);

        // Nodes that start together ask different peers first.
        let first = node.epoch.0 as usize % peers.len().max(1);
        peers.rotate_left(first);
        peers.iter().map(|peer| WeightsSource::new(peer.name.clone(), peer.epoch, peer.role, peer.address.clone())).collect()
    }

    fn served_name(&self, node: &Node) -> Option<&str> {
        self.shared.gateway.models.of_node(&node.model).map(|served| served.name())
    }
}
