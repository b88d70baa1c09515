//! Which weights a model's new requests get. `watch` says how a rollout changes that.
//!
//! A coordinator serves its own weights until the log has a choice. One that has none puts the nodes' first weights into the log.
//! See `docs/fine-tunes.md`.

use millrace_cluster::cluster::weights::{Cause, Choice, WeightsChange, WeightsDigest};
use millrace_cluster::cluster::{Cluster, Entry, Node};
use millrace_types::identity::Fingerprint;
use millrace_types::message::ModelIdentity;
use millrace_types::planted::{Bug, planted};

use super::Served;
use crate::gateway::Gateway;

/// The live nodes of a model that have one fingerprint.
#[derive(Clone, Debug)]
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

    /// The sampling defaults in a node's files, if this gateway's own may be those of other weights. Takes the state's lock.
    pub fn switched_sampling_defaults(&self) -> Option<String> {
        let cluster = self.cluster.read();
        let is_first = |(weights, cause)| weights == self.model.weights && cause == Cause::First;
        let are_own = match self.served.own_files() {
            Some(own) => own.weights == self.model.weights,
            None => self.serving_weights(&cluster, &self.served).is_none_or(is_first),
        };
        if are_own {
            return None;
        }
        let mut reported = self.pool(&cluster).filter_map(|node| self.nodes.details(&node.name, node.epoch));
        reported.find(|details| !details.sampling_defaults.is_empty()).map(|details| details.sampling_defaults)
    }

    /// The model that a request is bound to.
    pub(super) fn identity(&self, served: &Served, required: Option<Fingerprint>) -> Option<ModelIdentity> {
        // The caller may hold the lock.
        let cluster = self.cluster.read_recursive();
        let mut weights = self.serving_weights(&cluster, served).map(|(weights, _)| weights);
        if planted(Bug::StandbyTakesOver) && self.has_only_standby(&cluster, served) {
            weights = None;
        }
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
    pub(super) fn adopt(
        &self,
        cluster: &Cluster,
        served: &Served,
        is_allowed: impl Fn(&ModelIdentity) -> bool,
    ) -> Option<ModelIdentity> {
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
    pub(super) fn nodes_of<'a>(&'a self, cluster: &'a Cluster, served: &'a Served) -> impl Iterator<Item = &'a Node> {
        let is_meant = |node: &Node| self.models.of_node(&node.model).is_some_and(|own| own.name() == served.name());
        cluster.nodes().filter(move |node| node.state.alive() && is_meant(node))
    }

    pub(super) fn up_with<'a>(
        &'a self,
        cluster: &'a Cluster,
        served: &'a Served,
        weights: WeightsDigest,
    ) -> impl Iterator<Item = &'a Node> {
        self.nodes_of(cluster, served).filter(move |node| node.state.usable() && node.model.weights == weights)
    }

    /// Whether a member has the model's config, tokenizer and KV layout; `None` until it has been heard here.
    pub(super) fn fits(&self, served: &Served, node: &Node) -> Option<bool> {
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
    pub(super) fn trusts(&self, cluster: &Cluster, served: &Served, weights: WeightsDigest) -> bool {
        let is_declared = |choice: &Choice| cluster.replicas().any(|(replica, _)| choice.files_of(replica) == Some(weights));
        served.own_files().is_none_or(|own| own.weights == weights) || cluster.weights_choice(&served.key).is_some_and(is_declared)
    }
}
