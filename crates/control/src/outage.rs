//! Remembers what each node held when all nodes of its model and weights went down, as in a power loss.
//!
//! The KV index drops a node when its lease ends, but its disk returns with it. Nodes load their weights at different speeds, so
//! without this the first ones would compute the histories of all others.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::{Cluster, Node};
use millrace_cluster::holders::{Holders, Prefix};
use millrace_types::ids::{BlockHash, Epoch, NodeId};
use millrace_types::message::ModelIdentity;

/// How long after the first node's return the others are waited for.
pub(crate) const RETURN_WAIT: Duration = Duration::from_secs(60);
/// How long after it their blocks explain misses.
const MEMORY: Duration = Duration::from_secs(600);

/// One for each set of weights that a listed node has. A small model returns in seconds, and must not end the wait for a large one.
#[derive(Default)]
pub(crate) struct Outages(Vec<(ModelIdentity, Outage)>);

#[derive(Default)]
struct Outage {
    /// The KV index from before. It shares its memory with the current one until that changes.
    index: Option<Holders>,
    /// The blocks that the absent nodes have in it.
    blocks: u64,
    /// The nodes that have not returned, with the epoch and the process that each had.
    absent: BTreeMap<NodeId, (Epoch, u128)>,
    first_return: Option<Instant>,
}

impl Outages {
    /// Takes the cluster's state, several times a second. `is_back` says whether a member answers and has listed its blocks.
    pub fn watch(&mut self, now: Instant, cluster: &Cluster, is_back: impl Fn(&Node) -> bool) {
        self.0.retain(|(model, _)| cluster.nodes().any(|node| model.differs(&node.model).is_none()));
        for node in cluster.nodes() {
            if self.0.iter().all(|(model, _)| model.differs(&node.model).is_some()) {
                self.0.push((node.model.clone(), Outage::default()));
            }
        }

        for (model, outage) in &mut self.0 {
            let members = cluster.nodes().filter(|node| node.state.alive() && model.differs(&node.model).is_none());
            outage.watch(now, cluster, &Vec::from_iter(members), &is_back);
        }
    }

    /// The longest prefix of a chain that an absent node had, and that node's epoch.
    pub(crate) fn longest_prefix(&self, hashes: &[BlockHash]) -> Option<(Prefix, Epoch)> {
        // Block hashes are rooted in the weights, so only one outage has the chain.
        self.0.iter().find_map(|(_, outage)| outage.longest_prefix(hashes))
    }

    /// Whether turns still wait for a node.
    pub fn awaits(&self, now: Instant, node: NodeId) -> bool {
        self.0.iter().any(|(_, outage)| outage.awaits(now, node))
    }
}

impl Outage {
    fn watch(&mut self, now: Instant, cluster: &Cluster, members: &[&Node], is_back: impl Fn(&Node) -> bool) {
        if !members.iter().any(|node| is_back(node)) {
            // A replica that has started is still applying its log, so the copy is renewed until leases end.
            let are_leased = self.absent.iter().all(|(node, (epoch, _))| cluster.current(*node, *epoch).is_some());
            let blocks = members.iter().filter_map(|node| cluster.holders().tally(node.node)).map(|tally| tally.blocks).sum();
            if are_leased || blocks > self.blocks || self.first_return.is_some_and(|first| now >= first + RETURN_WAIT) {
                let absent = members.iter().map(|node| (node.node, (node.epoch, node.instance))).collect();
                let index = (blocks > 0).then(|| cluster.holders().clone());
                *self = Self { index, blocks, absent, first_return: None };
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

    fn longest_prefix(&self, hashes: &[BlockHash]) -> Option<(Prefix, Epoch)> {
        let prefixes = self.index.as_ref()?.prefixes(hashes).into_iter();
        prefixes.filter_map(|prefix| Some((prefix, self.absent.get(&prefix.node)?.0))).max_by_key(|(prefix, _)| prefix.blocks)
    }

    fn awaits(&self, now: Instant, node: NodeId) -> bool {
        self.absent.contains_key(&node) && self.first_return.is_none_or(|first| now < first + RETURN_WAIT)
    }
}

#[cfg(test)]
mod tests {
    use millrace_cluster::cluster::{Answer, Command, Entry};
    use millrace_types::layout::{KvDtype, KvLayout, KvParts};
    use millrace_types::message::{Join, Role};

    use super::*;

    fn join(cluster: &mut Cluster, name: &str, weights: u8, instance: u128) -> NodeId {
        let layout =
            KvLayout { layers: 2, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 8, block_tokens: 16, dtype: KvDtype::F32 };
        let model = ModelIdentity { name: format!("m{weights}"), weights: [weights; 32], tokenizer: [2; 32], layout };
        let join = Join { name: name.into(), role: Role::Decode, address: "127.0.0.1:9".into(), instance, pid: 1, model, slots: 4 };
        let Answer::Joined { node, .. } = cluster.apply_entry(cluster.applied() + 1, &Command::Join(join).into()) else {
            panic!("refused")
        };
        node
    }

    #[test]
    fn the_return_of_another_model_does_not_start_the_wait() {
        let mut cluster = Cluster::default();
        cluster.apply_entry(1, &Entry::RaiseVersion { to: 3 });
        let [_, late, _] = [("first", 1), ("late", 1), ("small", 2)].map(|(name, weights)| join(&mut cluster, name, weights, 1));
        let mut outages = Outages::default();
        let start = Instant::now();
        let is_back = |node: &Node| node.instance == 2;
        outages.watch(start, &cluster, is_back);

        join(&mut cluster, "small", 2, 2);
        outages.watch(start, &cluster, is_back);
        let later = start + 2 * RETURN_WAIT;
        join(&mut cluster, "first", 1, 2);
        outages.watch(later, &cluster, is_back);
        assert_eq!([later, later + RETURN_WAIT].map(|now| outages.awaits(now, late)), [true, false]);
    }
}
