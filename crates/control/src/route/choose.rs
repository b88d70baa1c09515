//! The choice among plans: rows and the SLO filter them, and one sum ranks the rest.
//!
//! KV blocks are no filter. A GPU holds only a few long sequences, and a short wait for blocks costs less than a copy of the history.

use millrace_types::ids::NodeId;
use millrace_types::limits::OVERDUE_US;
use millrace_types::message::Lack;
use millrace_types::sampling::mix;

use super::deadline::{Goal, Outlook, with_margin};
use super::plans::{Plan, Plans};
use super::policy::Policy;
use super::predict::{Context, Terms};
use super::{ALTERNATIVES_MAX, Alternative, Candidate, Decision, NoPlace, Query};

/// A baseline policy that ignores costs takes a free node once a request has waited this long beside one.
const BASELINE_PATIENCE_US: u64 = 1_000_000;

/// Earlier fields count first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Filter {
    sequence_waits: bool,
    is_late: bool,
    /// A copy of a session's history would evict admitted ones.
    displaces: bool,
}

impl Query<'_> {
    /// The best place that the policy allows; where it allows none, the best place ([`Fallback`](super::policy::Fallback)).
    /// Pure, and any input has an answer. O(nodes).
    ///
    /// # Errors
    /// No node is usable, or none is large enough.
    pub fn outlook(&self, goal: &Goal) -> Result<Outlook, NoPlace> {
        let exclude = self.ask.exclude;
        let by_policy = (self.policy != Policy::Auto).then(|| self.attempt(goal, self.policy, exclude).ok()).flatten();
        match by_policy.map_or_else(|| self.attempt(goal, Policy::Auto, exclude), Ok) {
            // The holder's KV cannot leave it or its zone, so another node computes it again.
            Err(_) if goal.holder.is_some() && self.nodes.iter().any(Candidate::has_closed_path) => {
                self.outlook(&Goal { holder: None, ..*goal })
            }
            Err(_) if !exclude.is_empty() => {
                let outlook = self.attempt(goal, Policy::Auto, &[])?;
                Ok(Outlook { decision: Decision { exclusion_ignored: true, ..outlook.decision }, ..outlook })
            }
            outlook => outlook,
        }
    }

    fn attempt(&self, goal: &Goal, policy: Policy, exclude: &[NodeId]) -> Result<Outlook, NoPlace> {
        let (ask, context) = (&self.ask, Context::new(self, goal));
        let all = Plans::new(self, &context, exclude);
        let largest_blocks = all.nodes.iter().map(|node| node.total_blocks).max().ok_or(NoPlace::NoNodes)?;
        let mut plans = all.list(policy);
        policy.keep_allowed(&mut plans, &all.nodes);
        let free_prefills = Vec::from_iter(plans.iter().filter(|plan| plan.obstacle.is_none()).map(|plan| plan.prefill));
        let must_start = !free_prefills.is_empty() && goal.waited_us >= BASELINE_PATIENCE_US;
        policy.keep_preferred(&mut plans, &all.nodes, self.turn, must_start);
        if plans.is_empty() {
            return Err(NoPlace::TooBig { need_blocks: ask.blocks(ask.max_new.min(2)), largest_blocks });
        }
        let alone_us = all.nodes.iter().filter(|node| all.may_prefill(node)).map(|node| node.alone_us).min().unwrap_or(0);
        let (chosen, decision) = all.decide(plans, alone_us);
        // A node that decodes may have no prompts waiting, but it is not free: a backlog of prompts would stall its sequences.
        let waits_for_prefill = chosen.obstacle.is_some_and(|obstacle| obstacle.lack == Lack::PrefillTime);
        let is_free = |node: &Terms| !waits_for_prefill || node.steps.sequences <= all.nodes[chosen.prefill].steps.sequences;
        let has_free_plan = free_prefills.iter().any(|at| is_free(&all.nodes[*at]));
        // The fastest node may not be able to take the request. With no other work, waiting brings no better plan.
        let is_idle = all.nodes.iter().all(|node| node.steps.sequences == 0 && node.queue_us == 0);
        let alone_us = if is_idle { alone_us.max(chosen.cost.ttft_us) } else { alone_us };
        let blocks = all.nodes[chosen.prefill].needed_blocks;
        Ok(Outlook { decision, alone_us, blocks, obstacle: chosen.obstacle, has_free_plan })
    }
}

impl Plans<'_> {
    /// Picks among the best of the non-empty `plans`, and explains it.
    fn decide(&self, mut plans: Vec<Plan>, alone_us: u64) -> (Plan, Decision) {
        let Context { ask, costs, goal, .. } = self.context;
        let held_blocks = self.nodes.iter().map(|node| node.cached_blocks).max().unwrap_or(0);
        // A lost history that is computed again evicts as much as one that is copied.
        let held_blocks = if held_blocks < goal.history_blocks / 2 { goal.history_blocks } else { held_blocks };
        let spares_histories = goal.is_session && goal.waited_us < OVERDUE_US;
        let displaces = |at: usize| super::evict::displaces(self.nodes[at].candidate, held_blocks - self.nodes[at].cached_blocks);
        let filter = |plan: &Plan| Filter {
            displaces: spares_histories && (displaces(plan.prefill) || displaces(plan.decode)),
            sequence_waits: !plan.fits_but_for_blocks,
            is_late: goal.left_us.is_some_and(|left_us| with_margin(plan.cost.ttft_us, alone_us) > left_us),
        };
        let rank = |plan: &Plan| (filter(plan), plan.cost.total_us(), plan.prefill, plan.decode);
        let until_decode =
            |plan @ Plan { cost, .. }: &Plan| (filter(plan), cost.queue_us + cost.prefill_us + cost.tail_us + cost.wait_us);
        // KV leaves its zone only if the sequence then also begins sooner.
        if let Some(near) = plans.iter().filter(|plan| !plan.crosses).min_by_key(|plan| rank(plan)).copied() {
            plans.retain(|plan| !plan.crosses || rank(plan) < rank(&near) && until_decode(plan) < until_decode(&near));
        }
        plans.sort_by_cached_key(rank);
        let best = plans[0];
        let band_us = best.cost.total_us() + best.cost.ttft_us.min(best.cost.total_us()) / 100 * u64::from(costs.tie_percent);
        let ties = plans.partition_point(|plan| (filter(plan), plan.cost.total_us()) <= (filter(&best), band_us));
        let chosen = plans.remove((mix(ask.seed) % ties as u64) as usize);
        let named = |plan: &Plan| {
            let decode = (!plan.is_aggregated()).then(|| self.nodes[plan.decode].node);
            Alternative { prefill: self.nodes[plan.prefill].node, decode, cost: plan.cost }
        };
        let (from, to, Alternative { prefill, decode, cost }) =
            (&self.nodes[chosen.prefill], &self.nodes[chosen.decode], named(&chosen));
        let decision = Decision {
            prefill,
            decode,
            prefill_cached_blocks: from.reused_blocks,
            decode_cached_blocks: decode.map_or(0, |_| to.memory_blocks),
            cost,
            prefill_speed: from.speed_to(to),
            decode_speed: to.speed,
            ties: ties as u32, // at most SIDE_MAX^2 and SIDE_MAX
            alternatives: plans.iter().take(ALTERNATIVES_MAX).map(named).collect(),
            exclusion_ignored: false,
        };
        (chosen, decision)
    }
}
