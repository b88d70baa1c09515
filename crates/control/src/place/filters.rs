//! The filters that decide which nodes the router may choose for a request. Placement and `millctl route explain` share them.
//!
//! [`Gateway::shortlist`] applies them in order. A filter either *disables* a node, which may then still serve its cached blocks to
//! others, or *removes* it from the router's view.

mod reasons;
#[cfg(test)]
mod tests;

use std::time::Instant;

use crate::route::policy::Policy;
use crate::route::split::Split;
use crate::route::{Ask, Candidate};
use millrace_cluster::cluster::{Cluster, Node};
use millrace_types::ids::{BlockHash, NodeId};
use millrace_types::message::Role;

pub use self::reasons::Filter;
use super::Applicant;
use super::samples::SAMPLES_PER_COPY;
use crate::gateway::Gateway;
use crate::history::Holding;
use crate::reads;

/// One attempt of a request, and the state that it is placed in.
#[derive(Clone, Copy)]
pub(crate) struct Subject<'a> {
    pub now: Instant,
    pub cluster: &'a Cluster,
    pub request: &'a Applicant,
    /// The hashes of the attempt's full blocks.
    pub names: &'a [BlockHash],
    pub ask: Ask<'a>,
}

/// The nodes that the filters have left for one attempt, and how the router may use them.
pub(crate) struct Shortlist {
    /// Sorted by node. The router chooses among the usable ones.
    pub nodes: Vec<Candidate>,
    /// Each node that was usable until a filter ruled it out, with that filter.
    pub ruled_out: Vec<(NodeId, Filter)>,
    /// What each live node holds of the prompt, whether or not it is left.
    pub holdings: Vec<Holding>,
    pub split: Option<Split>,
    pub policy: Policy,
    /// See [`Fit::context_max`](crate::capabilities::Fit::context_max).
    pub context_max: u32,
    /// Other samples of the prompt run, and the request should join them.
    pub charges_copies: bool,
}

impl Shortlist {
    /// Takes the nodes that match out of the router's view.
    pub(crate) fn remove(&mut self, filter: Filter, matches: impl Fn(&Candidate) -> bool) {
        self.remove_by(|node| matches(node).then_some(filter));
    }

    /// Takes each node for which `filter_of` names a filter out of the router's view.
    fn remove_by(&mut self, filter_of: impl Fn(&Candidate) -> Option<Filter>) {
        self.nodes.retain(|node| {
            let Some(filter) = filter_of(node) else { return true };
            if node.view.usable {
                self.ruled_out.push((node.view.node, filter));
            }
            false
        });
    }

    /// Makes the nodes that match unusable.
    fn disable(&mut self, filter: Filter, matches: impl Fn(&Candidate) -> bool) {
        for node in &mut self.nodes {
            if node.view.usable && matches(node) {
                node.view.usable = false;
                self.ruled_out.push((node.view.node, filter));
            }
        }
    }

    /// Applies a `rule` that makes nodes unusable itself.
    fn disable_with(&mut self, filter: Filter, rule: impl FnOnce(&mut [Candidate])) {
        let usable_before: Vec<bool> = self.nodes.iter().map(|node| node.view.usable).collect();
        rule(&mut self.nodes);
        for (node, was_usable) in self.nodes.iter().zip(usable_before) {
            if was_usable && !node.view.usable {
                self.ruled_out.push((node.view.node, filter));
            }
        }
    }
}

impl Gateway {
    /// Applies every filter to the model's live nodes. O(blocks + nodes + requests).
    pub(super) fn shortlist(&self, subject: &Subject) -> Shortlist {
        let Subject { now, cluster, request, names, ask } = *subject;
        let (nodes, split) = self.candidates(now, cluster, names);
        let mut holdings: Vec<Holding> = nodes.iter().map(Holding::of).collect();
        for holding in &mut holdings {
            holding.avoided_for = request.lost_contacts.get(&holding.node).copied();
        }
        let mut list = Shortlist {
            nodes,
            ruled_out: Vec::new(),
            holdings,
            split,
            policy: self.routing.policy(),
            context_max: 0,
            charges_copies: false,
        };
        self.filter_suspect(subject, &mut list);
        self.filter_capabilities(subject, &mut list);
        self.filter_adapter_and_role(subject, &mut list);
        self.find_samples(subject, &mut list);
        filter_other_choices(subject, &mut list);
        reads::find_memory_blocks(cluster, &mut list.nodes, names);
        if let Some(holder) = request.holder {
            self.filter_migration(subject, holder, &mut list);
        } else if request.is_on_trial || self.keep_on_holder(subject, &mut list.nodes) || request.must_stay_on_one_node {
            list.policy = Policy::Whole;
        } else if list.policy == Policy::Auto {
            list.disable_with(Filter::SharedCores, |nodes| self.share_cores(now, cluster, nodes, &ask));
        }
        list
    }

    /// A data-parallel group ends with any of its ranks. On another of them, the request would be blamed for a second death.
    /// A trial that can convict it runs on a group's first rank, which tries one suspect at a time.
    fn filter_suspect(&self, Subject { cluster, request, .. }: &Subject, list: &mut Shortlist) {
        if request.is_on_trial {
            let place = |node: &Candidate| {
                let listed = cluster.node(node.view.node)?;
                self.nodes.data_parallel(&listed.name, listed.epoch)
            };
            list.disable(Filter::TrialRank, |node| node.group.is_some() && place(node).is_some_and(|place| place.rank != 0));
        }
        for dead in &request.dead_nodes {
            if let Some(lost) = self.nodes.data_parallel(&dead.name, dead.epoch) {
                list.disable(Filter::LostGroup, |node| node.group == Some(lost.group));
            }
        }
    }

    fn filter_capabilities(&self, Subject { cluster, request, .. }: &Subject, list: &mut Shortlist) {
        let fit = self.fit(cluster, &request.spec, request.delivered);
        list.context_max = fit.context_max;
        if !fit.unfit.is_empty() {
            list.remove_by(|node| fit.unfit.get(&node.view.node).map(|lack| lack.filter()));
        }
    }

    /// A sequence that moves has its KV read at `holder`, and goes on at another node.
    fn filter_migration(&self, subject: &Subject, holder: NodeId, list: &mut Shortlist) {
        let request = subject.request;
        let has_split = list.split.is_some();
        list.disable_with(Filter::PrefillRole, |nodes| {
            for node in nodes {
                // With a split, prefill nodes stay usable: one of them may have to take the sequence.
                if !has_split || node.view.node == holder {
                    node.leave(holder);
                }
            }
        });
        if !has_split {
            list.policy = Policy::Split;
        }
        match request.target {
            Some(target) => list.disable(Filter::MigrationTarget, |node| ![holder, target].contains(&node.view.node)),
            None => self.filter_free_capacity(subject, holder, list),
        }
    }

    /// Disables the nodes on which a sequence that moves would have to wait, unless it would on all.
    fn filter_free_capacity(&self, Subject { now, cluster, request, .. }: &Subject, holder: NodeId, list: &mut Shortlist) {
        let has_room = |listed: &Node| self.may_decode(listed) && self.has_room(*now, listed, request.context_tokens() as usize);
        let usable = list.nodes.iter().filter(|node| node.view.usable).map(|node| node.view.node);
        let free: Vec<NodeId> = usable.filter(|id| *id != holder && cluster.node(*id).is_some_and(has_room)).collect();
        if !free.is_empty() {
            list.disable(Filter::NoCapacity, |node| node.view.node != holder && free.binary_search(&node.view.node).is_err());
        }
    }
}

/// Keeps each run of [`SAMPLES_PER_COPY`] choices on the nodes of its first, if those are usable. A charge would not hold a short
/// prompt there, or any under a baseline policy, and a prompt that crashes its node would then end one for each choice.
fn filter_other_choices(Subject { request, .. }: &Subject, list: &mut Shortlist) {
    let beside = &request.spec.beside;
    let sample = request.spec.sample;
    let begins_run = sample > 0 && sample.is_multiple_of(SAMPLES_PER_COPY);
    let is_usable = |id: &NodeId| list.nodes.iter().any(|node| node.view.node == *id && node.view.usable);
    if begins_run || !request.is_new || beside.is_empty() || !beside.iter().all(is_usable) {
        return;
    }

    list.remove(Filter::OtherChoice, |node| !beside.contains(&node.view.node));
    for Candidate { view, .. } in &mut list.nodes {
        // Their roles may have changed since the first choice was placed.
        view.role = if beside.last() == Some(&view.node) { Role::Decode } else { Role::Prefill };
    }
    list.policy = if beside.len() == 1 { Policy::Whole } else { Policy::Split };
}
