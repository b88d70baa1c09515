//! The released entry points of the router, as wrappers around [`Query`].
#![allow(deprecated)]

use alloc::vec::Vec;

use super::deadline::Goal;
use super::plans::Plans;
use super::predict::{Context, Terms};
use super::reads::{self, Reach, TierView};
use super::{Ask, Breakdown, Candidate, CostModel, Decision, NoPlace, NodeView, Query};
use crate::ids::NodeId;

/// What the gateway knows.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// The nodes, each once, in any order: it does not change the decision.
    pub nodes: &'a [NodeView],
    /// How to turn it into time.
    pub costs: CostModel,
}

impl View<'_> {
    fn candidates(&self) -> Vec<Candidate> {
        self.nodes.iter().copied().map(Candidate::new).collect()
    }
}

/// [`Query::place`] by predicted cost.
///
/// # Errors
/// [`NoPlace`] when it can go nowhere.
pub fn place(view: &View, ask: &Ask) -> Result<Decision, NoPlace> {
    Query::new(&view.candidates(), view.costs, *ask).place()
}

/// The cost of one plan, whether or not [`place`] would consider it; `None` when a node is not in the view.
#[must_use]
pub fn cost(view: &View, ask: &Ask, prefill: NodeId, decode: Option<NodeId>) -> Option<Breakdown> {
    let nodes = view.candidates();
    let (query, goal) = (Query::new(&nodes, view.costs, *ask), Goal::default());
    let context = Context::new(&query, &goal);
    let terms = |id| nodes.iter().find(|n| n.view.node == id).map(|n| Terms::new(n, &context));
    Some(Plans::new(&query, &context, &[]).predict(&terms(prefill)?, &terms(decode.unwrap_or(prefill))?).0)
}

/// The nodes after [`Candidate::leave`].
#[must_use]
pub fn read_at(views: &[NodeView], holder: NodeId) -> Vec<NodeView> {
    let seen = |view: &NodeView| {
        let mut node = Candidate::new(*view);
        node.leave(holder);
        node.view
    };
    views.iter().map(seen).collect()
}

/// The reach of each node that reports its tiers ([`reads::plan`]). Both lists are sorted by node.
#[must_use]
pub fn reaches(view: &View, ask: &Ask, tiers: &[TierView]) -> Vec<Reach> {
    let mut nodes = view.candidates();
    for node in &mut nodes {
        node.tiers = tiers.binary_search_by_key(&node.view.node, |tier| tier.node).ok().map(|at| tiers[at].clone());
    }
    reads::plan(&mut nodes, &view.costs, &Ask { exclude: &[], ..*ask });
    nodes.iter().filter_map(|node| node.reach).collect()
}

pub(super) mod policy {
    use super::{Ask, Decision, NoPlace, Query, Reach, View};
    use crate::route::policy::Policy;

    /// [`Query::place`] under `policy`. `turn` counts requests.
    ///
    /// # Errors
    /// [`NoPlace`] when it can go nowhere.
    pub fn place(policy: Policy, turn: u64, view: &View, ask: &Ask) -> Result<Decision, NoPlace> {
        place_with(policy, turn, view, ask, &[])
    }

    /// [`place`] for nodes that can also load blocks. `reaches` is sorted by node.
    ///
    /// # Errors
    /// As [`place`].
    pub fn place_with(policy: Policy, turn: u64, view: &View, ask: &Ask, reaches: &[Reach]) -> Result<Decision, NoPlace> {
        let mut nodes = view.candidates();
        for node in &mut nodes {
            node.reach = reaches.binary_search_by_key(&node.view.node, |reach| reach.node).ok().map(|at| reaches[at]);
        }
        Query { policy, turn, ..Query::new(&nodes, view.costs, *ask) }.place()
    }
}
