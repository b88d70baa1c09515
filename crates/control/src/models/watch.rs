//! How a rollout changes a model's weights. Besides it, only `millctl model switch` does: a drain or a lost node never does.
//!
//! The operator orders a rollout by restarting the coordinators with new weights. For coordinators that have none, `--rollout` names
//! the nodes that have them. Each coordinator declares its *ordered* weights in the log, and the last declaration is the switch.
//!
//! A rollout is paced by the readiness of its new nodes, since each ready one lets an old one stop. The states of a model:
//!
//! | Chosen weights | Ordered weights ([`Stage`]) | Requests get | A node with the ordered weights is | Next |
//! |---|---|---|---|---|
//! | Have nodes | `Behind` | The chosen | Ready, once all coordinators have the order | |
//! | Have nodes | `Uneven` | The chosen | Not ready in the role that is ahead | The other role catches up |
//! | Have nodes | `Level` or `Ahead` | The chosen | Ready, once all coordinators have the order | The switch |
//! | Have none | Have nodes | A wait | The same | The switch |
//! | Have none | Have none | 503 | | A node starts, or the operator switches |
//!
//! While there is an order, a node with neither the chosen nor the ordered weights is never ready.

use std::time::Duration;

use millrace_cluster::cluster::weights::{Cause, WeightsChange, WeightsDigest};
use millrace_cluster::cluster::{Cluster, Entry, Node};
use millrace_types::ids::{Epoch, NodeId};
use millrace_types::message::Role;
use millrace_types::planted::{Bug, planted};
use tracing::info;

use super::Served;
use super::rollout::{Pools, Stage};
use crate::gateway::Gateway;

/// How long requests wait for the remaining coordinators of a rollout to restart, if the old weights have no node left.
const ROLLOUT_WAIT: Duration = Duration::from_secs(90);

/// What a gateway remembers of one model's weights. Its lock is taken after the state's.
#[derive(Clone, Copy, Default)]
pub(super) struct Watch {
    /// The weights that the nodes had first. It counts only while the log has no choice.
    first: Option<WeightsDigest>,
    /// The serving weights and the number of loaded ones, as they were last logged.
    logged: Option<(WeightsDigest, usize)>,
}

impl Gateway {
    /// Sets `--weights-timeout`, before the first request.
    pub fn set_weights_timeout(&self, timeout: Duration) {
        let _ = self.routing.weights_timeout.set(timeout);
    }

    /// Sets `--rollout`, before the first node joins.
    pub fn follow_rollouts(&self, names: Vec<String>) {
        let _ = self.routing.rollouts.set(names);
    }

    /// The weights that new requests get, and why. `None` stands for those of the oldest node.
    pub fn serving_weights(&self, cluster: &Cluster, served: &Served) -> Option<(WeightsDigest, Cause)> {
        if let Some(choice) = self.weights_choice(cluster, served) {
            return Some((choice.weights, choice.cause));
        }
        let weights = served.own_files().map(|own| own.weights).or_else(|| served.watch.lock().first)?;
        Some((weights, Cause::First))
    }

    /// Whether the only nodes that are up have other weights than the chosen ones. O(nodes).
    pub fn has_only_standby(&self, cluster: &Cluster, served: &Served) -> bool {
        let Some((chosen, _)) = self.serving_weights(cluster, served) else { return false };
        let mut up = self.nodes_of(cluster, served).filter(|node| node.state.usable());
        self.up_with(cluster, served, chosen).next().is_none() && up.any(|node| self.fits(served, node) == Some(true))
    }

    /// How long requests wait for a node of the chosen weights while others stand by; `None` if they do not. O(nodes).
    pub(crate) fn weights_wait(&self, cluster: &Cluster, served: &Served) -> Option<Duration> {
        let (chosen, _) = self.serving_weights(cluster, served)?;
        self.nodes_of(cluster, served).find(|node| node.state.usable() && node.model.weights != chosen)?;
        let timeout = self.routing.weights_timeout.get().copied().unwrap_or_default();

        // A gateway that holds requests is ready. Otherwise the rollout would not go on to the next coordinator.
        let is_awaited = self.is_rolling_out(cluster, served) && !planted(Bug::RolloutNotAwaited);
        if is_awaited || planted(Bug::HeldWithoutRollout) {
            return Some(timeout.max(ROLLOUT_WAIT));
        }
        (!timeout.is_zero()).then_some(timeout)
    }

    /// The role in which standby weights have fewer nodes than the serving ones, once they have caught up in the other.
    pub fn awaited_role(&self, cluster: &Cluster, served: &Served, weights: WeightsDigest) -> Option<Role> {
        let (serving, _) = self.serving_weights(cluster, served)?;
        match self.stage(cluster, served, serving, weights) {
            Stage::Uneven(Role::Prefill) => Some(Role::Decode),
            Stage::Uneven(_) => Some(Role::Prefill),
            _ => None,
        }
    }

    /// The weights that the operator has given this coordinator: its own, or those of the nodes that its `--rollout` names.
    pub fn ordered_weights(&self, cluster: &Cluster, served: &Served) -> Option<WeightsDigest> {
        if let Some(own) = served.own_files() {
            return Some(own.weights);
        }
        let names = self.routing.rollouts.get().filter(|names| !names.is_empty())?;

        let mut members = Vec::from_iter(self.nodes_of(cluster, served));
        members.sort_by_key(|node| node.epoch);
        let (mut heard, mut named) = (Vec::new(), Vec::new());
        self.nodes.each_details(&members, |node, details| {
            heard.push(node.node);
            if names.contains(&details.rollout) {
                named.push(node.node);
            }
        });

        // One name can stand for two sets of weights, if a branch on the Hub has moved. The earlier ones stay while they have a node.
        let declared = cluster.weights_choice(&served.key).and_then(|choice| choice.files_of(self.me));
        let may_be_named = |node: &Node| named.contains(&node.node) || !heard.contains(&node.node);
        if members.iter().any(|node| Some(node.model.weights) == declared && may_be_named(node)) {
            return declared;
        }
        let oldest = members.iter().find(|node| named.contains(&node.node) && self.fits(served, node) == Some(true));
        oldest.map(|node| node.model.weights).or(declared)
    }

    /// Whether a member's weights serve, or can without the operator. Until then it is not ready, which stops a rollout.
    pub(crate) fn is_wanted(&self, node: NodeId, epoch: Epoch) -> bool {
        let cluster = self.cluster.read();
        let Some(member @ Node { model, .. }) = cluster.current(node, epoch) else { return false };
        let Some(served) = self.models.of_node(model) else { return false };
        let Some(own) = self.ordered_weights(&cluster, served) else { return !self.awaits_first_order(&cluster, served, member) };
        if self.waits_for_other_role(&cluster, served, member) {
            return false;
        }
        let is_chosen = self.weights_choice(&cluster, served).is_some_and(|choice| choice.weights == model.weights);
        if is_chosen || planted(Bug::WrongWeightsReady) {
            return true;
        }
        if model.weights != own {
            return false;
        }

        // A ready node lets an old one stop, so it has to wait until the last coordinator has its weights.
        let watch = *served.watch.lock();
        let mut peers = cluster.replicas().map(|(replica, _)| replica).filter(|replica| *replica != self.me);
        let is_unanimous = match cluster.weights_choice(&served.key) {
            Some(choice) => peers.all(|peer| choice.files_of(peer) == Some(own)),
            None => watch.first == Some(own) || peers.next().is_none(),
        };
        let replaces_others = self.nodes_of(&cluster, served).any(|node| node.state.usable() && node.model.weights != own);
        is_unanimous || !replaces_others
    }

    /// Takes the state of the nodes, several times a second. O(models x nodes).
    pub(crate) fn watch_weights(&self) {
        let cluster = self.cluster.read();
        for served in self.models.iter() {
            self.watch_first(&cluster, served);
            self.log_weights(&cluster, served);
        }
    }

    /// The log entry that is due, if any.
    pub(crate) fn weights_entry(&self) -> Option<Entry> {
        let cluster = self.cluster.read();
        self.models.iter().find_map(|served| self.declaration(&cluster, served))
    }

    /// Whether some coordinators, but not all, have declared other weights than the chosen ones, and those have a node.
    fn is_rolling_out(&self, cluster: &Cluster, served: &Served) -> bool {
        let Some(choice) = cluster.weights_choice(&served.key) else { return false };
        let declared = || cluster.replicas().map(|(replica, _)| choice.files_of(replica));
        declared().flatten().filter(|weights| *weights != choice.weights).any(|weights| {
            let is_unanimous = declared().all(|other| other == Some(weights));
            !is_unanimous && self.up_with(cluster, served, weights).next().is_some()
        })
    }

    /// Whether a standby node meets a coordinator that follows rollouts, but has not heard a node of its own rollout yet.
    fn awaits_first_order(&self, cluster: &Cluster, served: &Served, node: &Node) -> bool {
        let follows_rollouts = self.routing.rollouts.get().is_some_and(|names| !names.is_empty());
        follows_rollouts && self.serving_weights(cluster, served).is_some_and(|(serving, _)| serving != node.model.weights)
    }

    /// The stage of a rollout between two sets of weights.
    fn stage(&self, cluster: &Cluster, served: &Served, from: WeightsDigest, to: WeightsDigest) -> Stage {
        let pools = |weights| Pools::of(self.up_with(cluster, served, weights));
        pools(to).stage_against(pools(from))
    }

    /// Whether a node's pool would otherwise roll on until the serving weights have no node of its role.
    fn waits_for_other_role(&self, cluster: &Cluster, served: &Served, node: &Node) -> bool {
        let awaited = self.awaited_role(cluster, served, node.model.weights);
        awaited.is_some_and(|role| role != node.role) && !planted(Bug::FastPoolNotHeld)
    }

    fn oldest(&self, cluster: &Cluster, served: &Served) -> Option<WeightsDigest> {
        self.adopt(cluster, served, |_| true).map(|model| model.weights)
    }

    fn watch_first(&self, cluster: &Cluster, served: &Served) {
        let watch = *served.watch.lock();
        let own = served.own_files().map(|own| own.weights);
        let mut first = watch.first;
        if first.is_none() || first != own {
            let oldest = self.oldest(cluster, served);
            // Without a log entry, a coordinator that restarts could not know what came before the oldest node.
            if first.is_none() || oldest.is_some() && oldest == own {
                first = oldest;
            }
        }
        *served.watch.lock() = Watch { first, ..watch };
    }

    /// The entry that records which weights came first, or this coordinator's ordered weights.
    fn declaration(&self, cluster: &Cluster, served: &Served) -> Option<Entry> {
        let declare =
            |files, serving| Entry::Weights(served.key.clone(), WeightsChange::Declare { replica: self.me, files, serving });
        let files = self.ordered_weights(cluster, served);
        let first = served.watch.lock().first;
        let serving = match (cluster.weights_choice(&served.key), served.own_files()) {
            (Some(choice), _) => (choice.files_of(self.me) != files).then_some(choice.weights)?,
            // Without this record, whichever node starts first after an outage would decide.
            (None, None) => return Some(declare(None, first?)),
            // Only another coordinator can vouch for the weights that this one had before its restart.
            (None, Some(own)) => first.filter(|first| {
                *first != own.weights && cluster.replicas().count() > 1 && self.up_with(cluster, served, *first).next().is_some()
            })?,
        };

        // The last coordinator's declaration is the switch, so it waits for enough nodes. Coordinators without weights all hear of the
        // new ones at the same moment, so one of them must always act as the last.
        let acts_as_last = served.own_files().is_none() && cluster.replicas().map(|(replica, _)| replica).min() == Some(self.me);
        let may_switch =
            |own: WeightsDigest| acts_as_last && own != serving || cluster.switches_to_files(&served.key, self.me, own);
        if let Some(own) = files.filter(|own| may_switch(*own)) {
            let has_nodes = matches!(self.stage(cluster, served, serving, own), Stage::Level | Stage::Ahead);
            if !has_nodes && !planted(Bug::SwitchWithoutNodes) {
                return None;
            }
            if planted(Bug::SwitchAtLastNode) && self.up_with(cluster, served, serving).next().is_some() {
                return None;
            }
        }
        Some(declare(files, serving))
    }

    fn log_weights(&self, cluster: &Cluster, served: &Served) {
        let Some((weights, cause)) = self.serving_weights(cluster, served) else { return };
        let mut loaded: Vec<&Node> = Vec::new();
        for node in self.nodes_of(cluster, served) {
            if loaded.iter().all(|other| other.model.weights != node.model.weights) {
                loaded.push(node);
            }
        }
        let current = Some((weights, loaded.len()));
        let before = std::mem::replace(&mut served.watch.lock().logged, current);
        let is_plain = cause == Cause::First && loaded.iter().all(|node| node.model.weights == weights);
        if before == current || is_plain {
            return;
        }

        let fingerprints = |is_serving: bool| {
            let nodes = loaded.iter().filter(|node| (node.model.weights == weights) == is_serving);
            let short = |node: &&Node| data_encoding::HEXLOWER.encode(&node.model.fingerprint().0[..8]);
            Vec::from_iter(nodes.map(short)).join(",")
        };
        let cause = cause.as_str();
        info!(target: "coordinator::models", model = served.name(), serving = fingerprints(true), standby = fingerprints(false), cause, "weights");
    }
}
