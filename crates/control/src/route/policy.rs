//! Simpler rules beside the router's own, to compare it with: which of the possible plans are left to choose from. Everything else (which
//! nodes can be used, what fits, what is refused) is as under [`Policy::Auto`].
//!
//! Not decided here: who wants which rule (the gateway's command line), and the turn, which the gateway counts.

use std::cmp::Reverse;

use millrace_types::message::Role;

use super::plans::Plan;
use super::predict::Terms;
use super::{Candidate, Decision, Query};

/// How requests are placed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Policy {
    /// By predicted cost.
    #[default]
    Auto,
    /// Where most of the prompt is cached, whatever else is going on; of those by predicted cost.
    Cache,
    /// Prefill nodes and decode nodes in turn.
    RoundRobin,
    /// The fewest tokens waiting, then the fewest sequences, whatever is cached where.
    LeastLoaded,
    /// On two nodes, by predicted cost; what nobody need decode, at a prefill node. On one where that is impossible ([`Fallback`]).
    Split,
    /// Always on one node, by predicted cost.
    Whole,
}

impl Policy {
    /// The words of all policies.
    pub const WORDS: [(&'static str, Self); 6] = [
        ("auto", Self::Auto),
        ("cache", Self::Cache),
        ("round-robin", Self::RoundRobin),
        ("least-loaded", Self::LeastLoaded),
        ("split", Self::Split),
        ("whole", Self::Whole),
    ];

    /// Its word.
    #[must_use]
    pub fn word(self) -> &'static str {
        Self::WORDS.iter().find(|(_, policy)| *policy == self).map_or("", |(word, _)| word)
    }

    /// The policy of a word.
    #[must_use]
    pub fn from_word(word: &str) -> Option<Self> {
        Self::WORDS.iter().find(|(name, _)| *name == word).map(|(_, policy)| *policy)
    }
}

/// Why a request ran aggregated under [`Policy::Split`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Fallback {
    /// A decode node computes the prompt.
    #[error("no prefill node is usable")]
    NoPrefillNode,
    /// A prefill node decodes.
    #[error("no decode node is usable")]
    NoDecodeNode,
    /// Every usable node of one role is in [`Ask::exclude`](super::Ask::exclude).
    #[error("all prefill nodes or all decode nodes have failed this request")]
    NodesFailed,
    /// Every KV pool of one role is too small.
    #[error("the request fits no prefill node's KV pool, or no decode node's")]
    KvCapacity,
    /// The KV would go to another zone, over a link that is at its cap or has just failed.
    #[error("the link to the decode nodes' zone is at its cap or has failed")]
    ZoneLink,
}

impl Fallback {
    /// All reasons.
    pub const ALL: &[Self] = &[Self::NoPrefillNode, Self::NoDecodeNode, Self::NodesFailed, Self::KvCapacity, Self::ZoneLink];

    /// Why the answer to `query` is not what [`Policy::Split`] asks for; `None` if it is. O(nodes).
    #[must_use]
    pub fn of(query: &Query, decision: &Decision) -> Option<Self> {
        let on_prefill_node = query.views().any(|n| n.node == decision.prefill && n.role == Role::Prefill);
        if decision.decode.is_some() || on_prefill_node && query.ask.max_new <= 1 {
            return None;
        }
        if query.nodes.iter().any(|n| n.view.usable && n.view.role == Role::Prefill && n.zone.has_closed_link()) {
            return Some(Self::ZoneLink);
        }
        let (role, none) = if on_prefill_node { (Role::Decode, Self::NoDecodeNode) } else { (Role::Prefill, Self::NoPrefillNode) };
        let mut usable = query.views().filter(|n| n.usable && n.role == role);
        if usable.clone().next().is_none() {
            return Some(none);
        }
        let has_failed_pair = query.nodes.iter().any(|n| n.view.role == Role::Prefill && !n.unreachable.is_empty());
        Some(if has_failed_pair || usable.all(|n| query.ask.exclude.contains(&n.node)) {
            Self::NodesFailed
        } else {
            Self::KvCapacity
        })
    }

    /// Its name in JSON and in metric labels.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NoPrefillNode => "no_prefill_node",
            Self::NoDecodeNode => "no_decode_node",
            Self::NodesFailed => "nodes_failed",
            Self::KvCapacity => "kv_capacity",
            Self::ZoneLink => "zone_link",
        }
    }
}

impl Policy {
    /// Leaves the plans that it allows.
    pub(super) fn keep_allowed(self, plans: &mut Vec<Plan>, nodes: &[Terms]) {
        if matches!(self, Self::Split | Self::LeastLoaded | Self::RoundRobin) && !plans.iter().all(Plan::is_aggregated) {
            plans.retain(|plan| !plan.is_aggregated());
        }
        match self {
            Self::Whole => plans.retain(Plan::is_aggregated),
            Self::Split => plans.retain(|plan| nodes[plan.prefill].role == Role::Prefill),
            _ => {}
        }
    }

    /// Leaves those of them that it prefers, whatever they cost. `turn` counts placements. With `must_start`, it chooses among the
    /// plans that can start now.
    pub(super) fn keep_preferred(self, plans: &mut Vec<Plan>, nodes: &[Terms], turn: u64, must_start: bool) {
        let load = |at: usize| busy(nodes[at].candidate);
        if must_start && matches!(self, Self::Cache | Self::LeastLoaded | Self::RoundRobin) {
            plans.retain(|plan| plan.obstacle.is_none());
        }
        match self {
            Self::Auto | Self::Whole | Self::Split => {}
            Self::Cache => best(plans, |plan| Reverse(nodes[plan.prefill].cached_blocks)),
            Self::LeastLoaded => best(plans, |plan| (load(plan.prefill), load(plan.decode))),
            Self::RoundRobin => {
                plans.sort_unstable_by_key(|plan| (plan.prefill, plan.decode));
                in_turn(plans, turn);
            }
        }
    }
}

/// Prompt tokens that wait there, then sequences.
fn busy(node: &Candidate) -> (u64, u32) {
    (node.view.load.queued_tokens, node.work.map_or(0, |work| work.sequences))
}

fn best<K: Ord>(plans: &mut Vec<Plan>, key: impl Fn(&Plan) -> K) {
    if let Some(least) = plans.iter().map(&key).min() {
        plans.retain(|plan| key(plan) == least);
    }
}

/// Prefill nodes take turns with every request, decode nodes with every round of them, so that all pairs come up.
fn in_turn(plans: &mut Vec<Plan>, turn: u64) {
    let mut prefills: Vec<usize> = plans.iter().map(|plan| plan.prefill).collect();
    prefills.dedup();
    if prefills.is_empty() {
        return;
    }
    let n = prefills.len() as u64;
    let prefill = prefills[(turn % n) as usize];
    plans.retain(|plan| plan.prefill == prefill);
    let at = (turn / n % plans.len() as u64) as usize;
    plans.swap(0, at);
    plans.truncate(1);
}
