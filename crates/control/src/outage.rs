//! Remembers what each node held when all of them went down, as in a power loss.
//!
//! The KV index drops a node when its lease ends, but its disk returns with it. Nodes load their weights at different speeds, so
//! without this the first ones would compute the histories of all others.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use millrace_core::cluster::{Cluster, Node};
use millrace_core::holders::{Holders, Prefix};
use millrace_core::ids::{BlockHash, Epoch, NodeId};

/// How long after the first node's return the others are waited for.
pub(crate) const RETURN_WAIT: Duration = Duration::from_secs(60);
/// How long after it their blocks explain misses.
const MEMORY: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(crate) struct Outage {
    /// The KV index from before. It shares its memory with the current one until that changes.
    index: Option<Holders>,
    /// The nodes that have not returned, with the epoch and the process that each had.
    absent: BTreeMap<NodeId, (Epoch, u128)>,
    first_return: Option<Instant>,
}

impl Outage {
    /// Takes the cluster's state, several times a second. `is_back` says whether a member answers and has listed its blocks.
    pub fn watch(&mut self, now: Instant, cluster: &Cluster, is_back: impl Fn(&Node) -> bool) {
        let members = || cluster.nodes().filter(|node| node.state.alive());
        if !members().any(&is_back) {
            // A replica that has started is still applying its log, so the copy is renewed until leases end.
            let are_leased = self.absent.iter().all(|(node, (epoch, _))| cluster.current(*node, *epoch).is_some());
            let has_grown = self.index.as_ref().is_none_or(|index| cluster.holders().locations() > index.locations());
            if are_leased || has_grown || self.first_return.is_some_and(|first| now >= first + RETURN_WAIT) {
                let absent = members().map(|node| (node.node, (node.epoch, node.instance))).collect();
                *self = Self { index: Some(cluster.holders().clone()), absent, first_return: None };
            }
            return;
        }

        let mut has_survivor = false;
        self.absent.retain(|id, (_, instance)| match cluster.node(*id) {
            Some(node) if node.state.alive() && is_back(node) => {
                has_survivor |= node.instance == *instance;
                false
            }
            known => known.is_some(),
        });
        // With a survivor, only the network or this gateway was down.
        if has_survivor || self.absent.is_empty() || now >= *self.first_return.get_or_insert(now) + MEMORY {
            *self = Self::default();
        }
    }

    /// The longest prefix of a chain that an absent node had, and that node's epoch.
    pub fn longest_prefix(&self, hashes: &[BlockHash]) -> Option<(Prefix, Epoch)> {
        let prefixes = self.index.as_ref()?.prefixes(hashes).into_iter();
        prefixes.filter_map(|prefix| Some((prefix, self.absent.get(&prefix.node)?.0))).max_by_key(|(prefix, _)| prefix.blocks)
    }

    /// Whether turns still wait for a node.
    pub fn awaits(&self, now: Instant, node: NodeId) -> bool {
        self.absent.contains_key(&node) && self.first_return.is_none_or(|first| now < first + RETURN_WAIT)
    }
}
