//! Which weights a model's new requests get, and when that changes without `millctl model switch`. See `docs/fine-tunes.md`.
//!
//! The log has the choice from the moment that a second set of weights appears. Until then, and while an older coordinator could not
//! read such an entry, a coordinator serves its own weights, or else those of the oldest node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_core::cluster::weights::{Cause, Choice, WeightsChange, WeightsDigest};
use millrace_core::cluster::{Cluster, Entry, Node};
use millrace_core::identity::Fingerprint;
use millrace_core::message::ModelIdentity;
use tracing::info;

use super::Served;
use crate::gateway::Gateway;

/// How long the serving weights may have no node before others take over, and the same for weights that the operator has chosen.
const TIMEOUT: Duration = Duration::from_secs(60);
const CHOSEN_TIMEOUT: Duration = Duration::from_secs(600);
/// Requests wait so much longer than that, for an election and the entry.
const HOLD_MARGIN: Duration = Duration::from_secs(30);

/// The live nodes of a model that have one fingerprint.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Loaded {
    pub model: ModelIdentity,
    pub nodes: Vec<String>,
    /// Those that are neither cordoned nor draining.
    pub up: Vec<String>,
}

impl Served {
    /// The operator's switch to these weights.
    pub fn switch_to(&self, to: WeightsDigest) -> Entry {
        Entry::Weights(self.key.clone(), WeightsChange::Switch { from: None, to, cause: Cause::Operator })
    }
}

impl Gateway {
    /// Sets `--weights-timeout`, before the first request.
    pub fn set_weights_timeout(&self, timeout: Duration) {
        let _ = self.routing.weights_timeout.set(timeout);
    }

    /// The log's choice. A coordinator that has weights follows it only to a coordinator's, unless the operator made it.
    pub fn weights_choice<'a>(&self, cluster: &'a Cluster, served: &Served) -> Option<&'a Choice> {
        let choice = cluster.weights_choice(&served.key)?;
        (choice.cause == Cause::Operator || self.trusts(cluster, served, choice.weights)).then_some(choice)
    }

    /// What the nodes of a model have loaded, from the oldest node on.
    pub fn loaded_weights(&self, cluster: &Cluster, served: &Served) -> Vec<Loaded> {
        let mut nodes: Vec<&Node> = self.nodes_of(cluster, served).filter(|node| self.fits(served, node) == Some(true)).collect();
        nodes.sort_by_key(|node| node.epoch);

        let mut all: Vec<Loaded> = Vec::new();
        for node in nodes {
            let index = all.iter().position(|loaded| loaded.model.differs(&node.model).is_none()).unwrap_or(all.len());
            if index == all.len() {
                all.push(Loaded { model: node.model.clone(), nodes: Vec::new(), up: Vec::new() });
            }
            all[index].nodes.push(node.name.clone());
            if node.state.usable() {
                all[index].up.push(node.name.clone());
            }
        }
        all
    }

    /// The switch that is due because the operator drains or cordons these nodes, the last of the serving weights.
    pub fn switch_for_drain(&self, nodes: &[String]) -> Option<Entry> {
        let cluster = self.cluster.read();
        let model = &cluster.node_named(nodes.first()?)?.model;
        let served = self.models.of_node(model)?;
        self.weights_choice(&cluster, served).filter(|choice| choice.weights == model.weights)?;
        let is_last = self.up_with(&cluster, served, model.weights).all(|node| nodes.contains(&node.name));
        is_last.then(|| self.switch_to_standby(&cluster, served, model.weights, Cause::Drain))?
    }

    /// How long requests wait for a node of the chosen weights; `None` unless other weights stand by.
    pub fn weights_wait(&self, cluster: &Cluster, served: &Served) -> Option<Duration> {
        let choice = self.weights_choice(cluster, served)?;
        let has_standby = self.nodes_of(cluster, served).any(|node| node.model.weights != choice.weights);
        has_standby.then(|| self.weights_timeout(choice) + HOLD_MARGIN)
    }

    /// The model that a request is bound to.
    pub(super) fn identity(&self, served: &Served, required: Option<Fingerprint>) -> Option<ModelIdentity> {
        // The caller may hold the lock.
        let cluster = self.cluster.read_recursive();
        let weights =
            self.weights_choice(&cluster, served).map(|choice| choice.weights).or(served.own_files().map(|own| own.weights));
        let is_allowed = |model: &ModelIdentity| match required {
            Some(required) => required == model.fingerprint(),
            None => weights.is_none_or(|weights| weights == model.weights),
        };

        let own = served.own_files().filter(|own| is_allowed(own));
        let has_node = |own: &ModelIdentity| cluster.nodes().any(|node| node.state.usable() && own.differs(&node.model).is_none());
        if own.is_some_and(has_node) {
            return own.cloned();
        }
        self.adopt(&cluster, served, is_allowed).or_else(|| own.cloned())
    }

    /// The model of the oldest fitting member; members that are up come first. A replica that has not heard a candidate's config yet
    /// chooses nothing, rather than other weights than its peers.
    fn adopt(&self, cluster: &Cluster, served: &Served, is_allowed: impl Fn(&ModelIdentity) -> bool) -> Option<ModelIdentity> {
        let mut candidates: Vec<&Node> = self.nodes_of(cluster, served).filter(|node| is_allowed(&node.model)).collect();
        candidates.sort_by_key(|node| (!node.state.usable(), node.epoch));
        for candidate in &candidates {
            // One node speaks for all that share its fingerprint.
            let same = candidates.iter().filter(|node| node.model.differs(&candidate.model).is_none());
            let mut verdicts = same.filter_map(|node| self.fits(served, node)).peekable();
            verdicts.peek()?;
            if verdicts.any(|fits| fits) {
                return Some(ModelIdentity { name: served.name().into(), ..candidate.model.clone() });
            }
        }
        None
    }

    /// The live nodes that are meant for a model.
    fn nodes_of<'a>(&'a self, cluster: &'a Cluster, served: &'a Served) -> impl Iterator<Item = &'a Node> {
        let is_meant = |node: &Node| self.models.of_node(&node.model).is_some_and(|own| own.name() == served.name());
        cluster.nodes().filter(move |node| node.state.alive() && is_meant(node))
    }

    fn up_with<'a>(&'a self, cluster: &'a Cluster, served: &'a Served, weights: WeightsDigest) -> impl Iterator<Item = &'a Node> {
        self.nodes_of(cluster, served).filter(move |node| node.state.usable() && node.model.weights == weights)
    }

    /// Whether a member has the model's config, tokenizer and KV layout; `None` until it has been heard here.
    fn fits(&self, served: &Served, node: &Node) -> Option<bool> {
        if served.own_files().is_some_and(|own| own.differs(&node.model).is_none()) {
            return Some(true);
        }
        let has_tokenizer = served.declared.tokenizer == node.model.tokenizer
            || served.has_tokenizer_content(self.nodes.tokenizer_content(&node.name, node.instance));
        if !has_tokenizer || served.declared.layout != node.model.layout {
            return Some(false);
        }
        Some(served.config == Some(self.nodes.config(&node.name, node.instance)?))
    }

    /// Whether these weights may serve here without the operator's order.
    fn trusts(&self, cluster: &Cluster, served: &Served, weights: WeightsDigest) -> bool {
        let is_of_peer =
            |choice: &Choice| cluster.replicas().any(|(peer, _)| peer != self.me && choice.files_of(peer) == Some(weights));
        served.own_files().is_none_or(|own| own.weights == weights) || cluster.weights_choice(&served.key).is_some_and(is_of_peer)
    }

    fn weights_timeout(&self, choice: &Choice) -> Duration {
        let default = if choice.cause == Cause::Operator { CHOSEN_TIMEOUT } else { TIMEOUT };
        self.routing.weights_timeout.get().copied().unwrap_or(default)
    }

    /// A switch to the other weights that have the most nodes up. A tie is left to the operator.
    fn switch_to_standby(&self, cluster: &Cluster, served: &Served, from: WeightsDigest, cause: Cause) -> Option<Entry> {
        let mut standby = self.loaded_weights(cluster, served);
        standby.retain(|loaded| loaded.model.weights != from && self.trusts(cluster, served, loaded.model.weights));
        let best = standby.iter().max_by_key(|loaded| loaded.up.len()).filter(|best| !best.up.is_empty())?;
        let to = best.model.weights;
        let is_tied = standby.iter().any(|other| other.model.weights != to && other.up.len() == best.up.len());
        (!is_tied).then(|| Entry::Weights(served.key.clone(), WeightsChange::Switch { from: Some(from), to, cause }))
    }

    /// The entry that records the serving weights when others appear, or this coordinator's own when they have changed.
    fn declaration(&self, cluster: &Cluster, served: &Served) -> Option<Entry> {
        let files = served.own_files().map(|own| own.weights);
        let serving = match cluster.weights_choice(&served.key) {
            Some(choice) if choice.files_of(self.me) == files => return None,
            Some(choice) => choice.weights,
            None => {
                let differ = |all: BTreeSet<WeightsDigest>| all.len() > 1;
                if !differ(self.nodes_of(cluster, served).map(|node| node.model.weights).chain(files).collect()) {
                    return None;
                }
                if !differ(self.loaded_weights(cluster, served).iter().map(|loaded| loaded.model.weights).chain(files).collect()) {
                    return None;
                }
                self.adopt(cluster, served, |_| true)?.weights
            }
        };
        Some(Entry::Weights(served.key.clone(), WeightsChange::Declare { replica: self.me, files, serving }))
    }
}

/// A coordinator's watch over the weights of its models.
#[derive(Default)]
pub(crate) struct WeightsWatch(BTreeMap<String, Seen>);

#[derive(Default)]
struct Seen {
    /// The serving weights and all loaded ones, as they were last logged.
    logged: (WeightsDigest, BTreeSet<WeightsDigest>),
    /// Since when the serving weights have had no node that is up.
    absent_since: Option<Instant>,
}

impl WeightsWatch {
    /// The entry that is due, if any. O(models x nodes).
    pub fn due(&mut self, gateway: &Gateway, now: Instant, is_leader: bool) -> Option<Entry> {
        let cluster = gateway.cluster.read();
        gateway.models.iter().find_map(|served| {
            let switch = self.watch(gateway, &cluster, served, now).filter(|_| is_leader);
            gateway.declaration(&cluster, served).or(switch)
        })
    }

    /// Logs what has changed, and returns the switch that a timeout calls for.
    fn watch(&mut self, gateway: &Gateway, cluster: &Cluster, served: &Arc<Served>, now: Instant) -> Option<Entry> {
        let choice = gateway.weights_choice(cluster, served)?;
        let seen = self.0.entry(served.name().into()).or_default();
        if seen.logged.0 != choice.weights {
            seen.absent_since = None;
        }
        let current = (choice.weights, gateway.nodes_of(cluster, served).map(|node| node.model.weights).collect());
        if seen.logged != current {
            seen.logged = current;
            log_choice(gateway, cluster, served, choice);
        }

        // When all nodes restart, the time counts from the first that is back.
        let has_nodes = gateway.nodes_of(cluster, served).next().is_some();
        let is_absent = has_nodes && gateway.up_with(cluster, served, choice.weights).next().is_none();
        seen.absent_since = is_absent.then(|| seen.absent_since.unwrap_or(now));
        let is_due = now >= seen.absent_since? + gateway.weights_timeout(choice);
        is_due.then(|| gateway.switch_to_standby(cluster, served, choice.weights, Cause::Timeout))?
    }
}

fn log_choice(gateway: &Gateway, cluster: &Cluster, served: &Served, choice: &Choice) {
    let fingerprints = |is_serving: bool| {
        let nodes = gateway.nodes_of(cluster, served).filter(|node| (node.model.weights == choice.weights) == is_serving);
        let short = |node: &Node| node.model.fingerprint().0[..8].iter().map(|byte| format!("{byte:02x}")).collect();
        Vec::from_iter(nodes.map(short).collect::<BTreeSet<String>>()).join(",")
    };
    let cause = choice.cause.as_str();
    info!(target: "coordinator::models", model = served.name(), serving = fingerprints(true), standby = fingerprints(false), cause, "weights");
}
