//! Node leases: which ones the leader renews and by how much log time advances, and which ones any replica renews in its place.
//!
//! The caller proposes each [`Renewal`] and waits for the answer before it asks again. Expiry is decided in `millrace_cluster::cluster`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::{Answer, Command};
use millrace_types::ids::{Epoch, NodeId};
use millrace_types::limits::NODES_MAX;
use tracing::warn;

use crate::SharedCluster;
use crate::deltas::must_join_again;
use crate::nodes::Nodes;

/// The log target that operators filter by.
pub(crate) const LOG: &str = "coordinator::duties";

/// How often leases are renewed.
pub(crate) const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Time that a new leader gives members to be heard: log time stands still meanwhile, so that nobody's lease ends because its link to
/// this replica is not up yet. Longer than a node takes to dial a replica that was restarted.
pub const HEARING_WAIT_MAX: Duration = Duration::from_secs(8);

/// A renewal to propose.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renewal {
    elapsed_us: u64,
    nodes: Vec<(NodeId, Epoch)>,
}

impl Renewal {
    /// Its log command.
    pub fn command(&self) -> Command {
        Command::Renew { elapsed_us: self.elapsed_us, nodes: self.nodes.clone() }
    }
}

/// One replica's lease state.
pub struct Leases {
    cluster: SharedCluster,
    nodes: Arc<Nodes>,
    /// The last renewal of this term of leadership.
    renewed: Option<Instant>,
    /// Since when it leads or has heard no node, while members may still have to be heard.
    hearing_since: Option<Instant>,
}

impl Leases {
    /// The state of a replica that does not lead yet.
    pub fn new(cluster: SharedCluster, nodes: Arc<Nodes>) -> Self {
        Self { cluster, nodes, renewed: None, hearing_since: None }
    }

    /// This replica is not the leader: its next renewal is the first of a term.
    pub fn follow(&mut self) {
        self.renewed = None;
    }

    /// The leader's next renewal, if one is due.
    pub fn renew(&mut self, now: Instant) -> Option<Renewal> {
        let elapsed = self.renewed.map(|last| now.saturating_duration_since(last));
        if elapsed.is_some_and(|elapsed| elapsed < RENEW_INTERVAL) {
            return None;
        }
        // The first renewal of a term adds no time: whoever was heard in the last interval is alive.
        let mut nodes = self.nodes.live(now, elapsed.unwrap_or(RENEW_INTERVAL));
        nodes.truncate(NODES_MAX);
        if elapsed.is_none() || self.hearing_since.is_none() && nodes.is_empty() && self.has_lost_several(now) {
            self.hearing_since = Some(now);
        }
        let still = self.hears_not_all_yet(now);
        let elapsed_us = if still { 0 } else { elapsed.unwrap_or_default().as_micros() as u64 };
        self.renewed = Some(now);
        Some(Renewal { elapsed_us, nodes })
    }

    /// Takes the log's answer to the leader's renewal.
    pub fn renewed(&self, renewal: &Renewal, answer: &Answer) {
        if let Answer::Renewed { expired, stale } = answer {
            self.tell_stale(&renewal.nodes, stale);
            if !expired.is_empty() {
                let cluster = self.cluster.read();
                let name = |id: &NodeId| cluster.node(*id).map_or_else(|| id.to_string(), |node| node.name.clone());
                warn!(target: LOG, nodes = Vec::from_iter(expired.iter().map(name)).join(","), "leases ended: these nodes are dead");
            }
        }
    }

    /// Renews leases that the leader lets end though their nodes are heard here: a network can fail between two alone.
    pub fn vouch(&self, now: Instant) -> Option<Renewal> {
        let heard = self.nodes.live(now, RENEW_INTERVAL);
        let nodes = self.cluster.read().neglected(&heard);
        (!nodes.is_empty()).then_some(Renewal { elapsed_us: 0, nodes })
    }

    /// Whether several nodes have only just been heard. If all fall silent at once, the network has more likely failed than they.
    fn has_lost_several(&self, now: Instant) -> bool {
        self.nodes.live(now, RENEW_INTERVAL * 5 / 2).len() > 1
    }

    /// Whether log time must stand still: this replica leads so lately that members without a word from them may be well.
    fn hears_not_all_yet(&mut self, now: Instant) -> bool {
        let Some(since) = self.hearing_since else { return false };
        let cluster = self.cluster.read();
        let mut members = cluster.nodes().filter(|node| node.state.alive());
        let unheard =
            members.any(|node| self.nodes.seen(now, &node.name, node.epoch).is_none_or(|seen| seen.silent > RENEW_INTERVAL));
        let still = unheard && now.saturating_duration_since(since) < HEARING_WAIT_MAX;
        if !still {
            self.hearing_since = None;
        }
        still
    }

    /// Nodes that are heard though the log has done with their incarnation must join again.
    fn tell_stale(&self, heard: &[(NodeId, Epoch)], stale: &[NodeId]) {
        for &(node, epoch) in heard.iter().filter(|(node, _)| stale.contains(node)) {
            if self.cluster.read().current(node, epoch).is_none() {
                self.nodes.send_to((node, epoch), must_join_again(epoch));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::layout::{KvDtype, KvLayout, KvParts};
    use millrace_types::message::{Join, ModelIdentity, Role};

    use super::*;

    /// A replica whose cluster has one node, which it has not heard.
    fn one_member() -> (Leases, (NodeId, Epoch)) {
        let layout =
            KvLayout { layers: 2, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 8, block_tokens: 16, dtype: KvDtype::F32 };
        let model = ModelIdentity { name: "m".into(), weights: [1; 32], tokenizer: [2; 32], layout };
        let join =
            Join { name: "p".into(), role: Role::Prefill, address: "127.0.0.1:9".into(), instance: 1, pid: 1, model, slots: 4 };
        let cluster = SharedCluster::default();
        let Answer::Joined { node, epoch } = cluster.write().apply_entry(1, &Command::Join(join).into()) else { panic!("joined") };
        (Leases::new(cluster, Arc::default()), (node, epoch))
    }

    #[test]
    fn a_new_leader_holds_log_time_for_unheard_members_until_its_grace_period_ends() {
        let ((mut leases, _), start) = (one_member(), Instant::now());
        let mut elapsed_us = |after| leases.renew(start + after).map(|renewal| renewal.elapsed_us);
        assert_eq!(elapsed_us(Duration::ZERO), Some(0));
        assert_eq!(elapsed_us(RENEW_INTERVAL / 2), None);
        assert_eq!(elapsed_us(HEARING_WAIT_MAX - RENEW_INTERVAL), Some(0));
        assert_eq!(elapsed_us(HEARING_WAIT_MAX), Some(1_000_000));
        leases.follow();
        assert_eq!(leases.renew(start + HEARING_WAIT_MAX * 2).unwrap().elapsed_us, 0);
    }

    #[test]
    fn a_leader_holds_log_time_when_several_nodes_fall_silent_at_once_and_none_is_left() {
        for (silent, still_s) in [(&["p"][..], 0), (&["p", "q"], HEARING_WAIT_MAX.as_secs())] {
            let ((mut leases, member), start) = (one_member(), Instant::now());
            for name in silent {
                let link = leases.nodes.connect(start, name, 1, Arc::new(|_| true));
                leases.nodes.joined(name, link, member);
            }
            leases.renew(start);
            let renewals = (1..=20).filter_map(|second| leases.renew(start + RENEW_INTERVAL * second));
            assert_eq!(renewals.filter(|renewal| renewal.elapsed_us == 0).count() as u64, still_s);
        }
    }

    #[test]
    fn a_follower_renews_a_lease_that_the_leader_left_out_only_while_it_hears_the_node() {
        let ((leases, member), now) = (one_member(), Instant::now());
        let link = leases.nodes.connect(now, "p", 1, Arc::new(|_| true));
        leases.nodes.joined("p", link, member);
        assert_eq!(leases.vouch(now), None);
        leases.cluster.write().apply_entry(2, &Command::Renew { elapsed_us: 1_000_000, nodes: vec![] }.into());
        assert_eq!(leases.vouch(now), Some(Renewal { elapsed_us: 0, nodes: vec![member] }));
        assert_eq!(leases.vouch(now + RENEW_INTERVAL * 2), None);
    }
}
