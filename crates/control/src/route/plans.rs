//! The plans that are possible for a request: a node for its prompt and one for its sequence, which may be the same.
//! Roles, pins, pool sizes and zones are applied here, and each plan is predicted once.
//!
//! Roles follow compute. Once sessions crowd the caches of all decode nodes, a prefill node that is not pinned may keep one too.
//! So may one whose history cannot leave it.

use millrace_types::ids::NodeId;
use millrace_types::limits::term;
use millrace_types::message::{Lack, Role};
use millrace_types::planted::{Bug, planted};
use millrace_types::sampling::mix;

use super::policy::Policy;
use super::predict::{Context, Spread, Terms, predict};
use super::room::Obstacle;
use super::{Breakdown, Query, SIDE_MAX};

/// Nodes of each phase that [`Policy::Auto`] tries in pairs.
const AUTO_SIDE_MAX: usize = 16;
/// A prefill node may keep a sequence while answers have at most this many tokens on average. They cannot make up for the pause of a
/// KV transfer, and soon leave the node free again.
const SHORT_ANSWER_TOKENS: u32 = 48;

/// Two nodes, by their places in [`Plans::nodes`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub prefill: usize,
    pub decode: usize,
    pub cost: Breakdown,
    /// Its sequence has a row and its TPOT.
    pub fits_but_for_blocks: bool,
    /// Its KV goes to another zone.
    pub crosses: bool,
    /// Why it cannot start now.
    pub obstacle: Option<Obstacle>,
}

impl Plan {
    pub(super) const fn is_aggregated(&self) -> bool {
        self.prefill == self.decode
    }
}

pub(super) struct Plans<'a> {
    pub context: &'a Context<'a>,
    /// The nodes that may be chosen, sorted.
    pub nodes: Vec<Terms<'a>>,
    spread: Spread,
}

impl<'a> Plans<'a> {
    /// O(nodes).
    pub(super) fn new(query: &Query<'a>, context: &'a Context<'a>, exclude: &[NodeId]) -> Self {
        let mut nodes: Vec<_> = query.eligible(exclude).map(|node| Terms::new(node, context)).collect();
        nodes.sort_unstable_by_key(|terms| terms.node);
        Self { context, spread: Spread::of(&nodes, context), nodes }
    }

    pub(super) fn predict(&self, prefill: &Terms, decode: &Terms) -> (Breakdown, bool) {
        predict(prefill, decode, self.context, &self.spread)
    }

    pub(super) fn may_prefill(&self, node: &Terms) -> bool {
        node.holds(self.context.ask.blocks(1)) && self.context.goal.holder.is_none_or(|holder| holder == node.node)
    }

    /// All plans, but for those of nodes that are far behind the others. O(nodes).
    pub(super) fn list(&self, policy: Policy) -> Vec<Plan> {
        let (nodes, ask) = (&self.nodes, self.context.ask);
        let side_max = if policy == Policy::Auto { AUTO_SIDE_MAX } else { SIDE_MAX };
        let best = |mut all: Vec<usize>, key: fn(&Terms) -> (bool, u64)| {
            if all.len() > side_max {
                // Equal nodes are taken in another order for each request.
                let mut keyed: Vec<_> = all.iter().map(|&at| (key(&nodes[at]), mix(ask.seed ^ at as u64), at)).collect();
                keyed.select_nth_unstable(side_max);
                all = keyed[..side_max].iter().map(|(.., at)| *at).collect();
            }
            all
        };
        let (decoders, needed) = self.decoders();
        let mut keepers = decoders.clone();
        keepers.extend(self.matching(|node| policy == Policy::Auto && node.holds(needed) && self.may_keep(node)));
        if policy == Policy::Auto && self.context.goal.is_session && decoders.iter().all(|at| nodes[*at].is_crowded()) {
            keepers.extend(self.matching(|node| node.candidate.lends && node.holds(needed)));
        }
        keepers.extend(self.matching(|node| policy == Policy::Auto && node.holds(needed) && self.is_stranded(node, &decoders)));
        keepers.sort_unstable();
        keepers.dedup();
        keepers.retain(|at| self.may_prefill(&nodes[*at]));
        let keepers = best(keepers, |node| (!node.has_row_and_time, node.as_prefill_us() + node.as_decode_us()));
        let mut plans: Vec<_> = keepers.into_iter().map(|at| self.plan(at, at)).collect();
        if ask.max_new <= 1 && self.context.goal.holder.is_none() {
            return plans;
        }
        // Until every node has a step model, the roles are those of the certificates: KV goes only from prefill to decode nodes.
        let is_elastic = policy == Policy::Auto && nodes.iter().all(|node| node.candidate.timed().is_some());
        let sends = |node: &Terms| node.candidate.can_send && (is_elastic || node.role == Role::Prefill) && self.may_prefill(node);
        let receivers = decoders.into_iter().filter(|at| is_elastic || nodes[*at].role == Role::Decode).collect();
        let receivers = best(receivers, |node| (!node.has_row_and_time, node.as_decode_us() + node.receive_us()));
        for prefill in best(self.matching(sends), |node| (false, node.as_prefill_us() + node.block_wait_us())) {
            let is_reached = |decode: &&usize| **decode != prefill && nodes[prefill].reaches(&nodes[**decode]);
            plans.extend(receivers.iter().filter(is_reached).map(|decode| self.plan(prefill, *decode)));
        }
        plans
    }

    fn matching(&self, is_wanted: impl Fn(&Terms) -> bool) -> Vec<usize> {
        (0..self.nodes.len()).filter(|at| is_wanted(&self.nodes[*at])).collect()
    }

    /// The nodes that may take the sequence, and the blocks that their pools hold. If none has free capacity, one more joins them.
    fn decoders(&self) -> (Vec<usize>, u64) {
        let (nodes, ask) = (&self.nodes, self.context.ask);
        let is_willing = |node: &Terms| node.role == Role::Decode || node.candidate.lends;
        // Most answers end long before `max_new`, so a pool need only hold a typical one. A sequence that outgrows it migrates.
        let answer_tokens = if planted(Bug::MaxTokensFilters) { ask.max_new } else { self.context.costs.answer_tokens };
        let (all, has_willing) = (ask.blocks(ask.max_new.min(answer_tokens)), nodes.iter().any(is_willing));
        let holds_all = nodes.iter().any(|node| (is_willing(node) || !has_willing) && all <= node.total_blocks);
        let needed = if holds_all { all } else { ask.blocks(ask.max_new.min(2)) };
        let mut decoders = self.matching(|node| (node.role == Role::Decode || ask.max_new <= 1) && node.holds(needed));
        if !decoders.iter().any(|at| nodes[*at].takes()) {
            let lenders = self.matching(|node| node.candidate.lends && node.holds(needed) && (node.takes() || decoders.is_empty()));
            let is_free = |node: &Terms| node.candidate.report.is_some_and(|report| report.role == Role::Prefill);
            decoders.extend(lenders.into_iter().min_by_key(|at| (!nodes[*at].takes(), is_free(&nodes[*at]))));
        }
        // A pinned prefill node decodes only where no other node can.
        (if decoders.is_empty() { self.matching(|node| node.holds(needed)) } else { decoders }, needed)
    }

    /// Whether a prefill node may keep the sequence, because answers are too short to make up for a KV transfer.
    fn may_keep(&self, node: &Terms) -> bool {
        let Context { ask, goal, .. } = self.context;
        let answer = goal.answer_tokens.map_or(ask.max_new, |mean| mean.min(ask.max_new));
        node.candidate.lends && goal.period_us.is_some() && node.takes() && answer <= SHORT_ANSWER_TOKENS
    }

    /// Whether a prefill node may keep the sequence, because it has the longest prefix and can send that to no decode node.
    fn is_stranded(&self, node: &Terms, decoders: &[usize]) -> bool {
        let is_of_no_use = |at: &usize| {
            let decoder = &self.nodes[*at];
            decoder.cached_blocks < node.cached_blocks && !(node.candidate.can_send && node.reaches(decoder))
        };
        node.candidate.lends && node.candidate.has_closed_path() && decoders.iter().all(is_of_no_use)
    }

    fn plan(&self, prefill: usize, decode: usize) -> Plan {
        let (from, to) = (&self.nodes[prefill], &self.nodes[decode]);
        let (mut cost, keeps_tpot) = self.predict(from, to);
        let obstacle = self.obstacle(from, to, keeps_tpot);
        // Nobody knows when answers end. So a wait is expected to last as long again, and a request moves once moving costs less.
        if obstacle.is_some() && !planted(Bug::WaitCostsNothing) {
            cost.wait_us = cost.wait_us.max(term(self.context.goal.waited_us));
        }

        let is_over = self.context.ask.max_new <= 1;
        let fits_but_for_blocks = is_over || to.has_row_and_time && keeps_tpot;
        let crosses = from.zone().link_to(to.zone()).is_some();
        Plan { prefill, decode, cost, fits_but_for_blocks, crosses, obstacle }
    }

    fn obstacle(&self, prefill: &Terms, decode: &Terms, keeps_tpot: bool) -> Option<Obstacle> {
        for node in [decode, prefill] {
            if let Some(lack) = node.space_lack {
                return Some(node.obstacle(lack));
            }
        }

        // A wait for shorter steps is of no use on an idle node, or to a sequence that is too slow even alone.
        let Context { ask, goal, period_us, .. } = self.context;
        let is_hopeless = (goal.serves_late || goal.left_us.is_none()) && decode.steps.lone_step_us as f64 > *period_us;
        let can_improve = ask.max_new > 1 && decode.steps.sequences > 0 && !is_hopeless;
        if can_improve && !(decode.is_fast && keeps_tpot) {
            return Some(decode.obstacle(Lack::StepTime));
        }
        prefill.is_busy.then(|| prefill.obstacle(Lack::PrefillTime))
    }
}
