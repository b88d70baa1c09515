//! Where a request with an SLO goes. Its prompt goes to the node `p` where it ends first. Its sequence stays there if `p` decodes and
//! has room and time for it, or else goes to the decoding node `d` that suits it best:
//!
//! ```text
//! finish = max(backlog / speed, FETCH_HEADROOM * (fetch + inbound(p))) + work / speed
//! stall  = max(0, LINK_HEADROOM * (send + inbound(d)) - finish) + step(d) / 2
//! tpot   = step(d) + stall / answer tokens          it fits if tpot <= TPOT_AIM * SLO
//! ```

use alloc::vec::Vec;

use super::cost::Terms;
use super::{ALTERNATIVES_MAX, Alternative, Breakdown, Candidate, Decision, HOLD_US, LINK_HEADROOM, NoPlace, Query};
use crate::ids::NodeId;
use crate::internal::StepCurve;
use crate::message::{Role, Work};
use crate::planted::{ScheduleBug, planted_schedule};
use crate::sampling::mix;

/// Nodes of each side that are tried in pairs.
const SIDE_MAX: usize = 16;
/// The factor on the predicted time of a fetch, which also waits for whatever else its holder sends.
const FETCH_HEADROOM: f64 = 2.0;
/// Prompts that wait as long as they may all end near their deadlines, so a small error would make many late.
const MARGIN_PERCENT: u64 = 20;

/// What a placement by deadline needs beside its [`Query`].
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Goal {
    /// [`Split::period_us`](super::split::Split::period_us).
    pub period_us: Option<u64>,
    /// The mean of 1 / (tokens after the first) of recent answers.
    pub per_token: f64,
    /// The prompt cannot be on time, so it also waits for the others that cannot.
    pub is_late: bool,
    /// The node that the request leaves. It has the KV, and no other reads the prompt.
    pub holder: Option<NodeId>,
}

/// The best place, and what decides whether the request should go there now.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Outlook {
    /// Its `cost.queue_us` is the wait for other prompts.
    pub decision: Decision,
    /// The time of the prompt on the best node, if that had nothing else to do.
    pub alone_us: u64,
    /// Its sequence has room and meets the TPOT SLO, or its decode node is idle.
    pub fits: bool,
    /// Its sequence would miss that SLO even on an idle node.
    pub never_fits: bool,
}

impl Outlook {
    /// The time to the first token, with a margin for errors. An idle node needs none.
    #[must_use]
    pub fn safe_ttft_us(&self) -> u64 {
        let ttft_us = self.decision.cost.ttft_us;
        ttft_us.saturating_add((ttft_us / 100 * MARGIN_PERCENT).min(ttft_us.saturating_sub(self.alone_us)))
    }

    /// Whether a node can start it soon. A request that passes one with a better claim must leave the nodes nearly free for that.
    #[must_use]
    pub const fn starts_soon(&self, is_passing: bool) -> bool {
        self.decision.cost.queue_us <= if is_passing { HOLD_US / 8 } else { HOLD_US }
    }
}

/// One node's part in any plan. Times are microseconds.
struct Side {
    terms: Terms,
    prefills: bool,
    decodes: bool,
    /// Its place among those that decode only if no other has room.
    reserve: Option<(bool, usize)>,
    wait: f64,
    finish: f64,
    alone: f64,
    has_room: bool,
    is_idle: bool,
    /// The time between two tokens with this sequence, and with it alone.
    step: f64,
    lone_step: f64,
    takes: bool,
    send: f64,
    inbound: f64,
}

/// The order of plans is that of the fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Plan {
    misses: bool,
    lacks_room: bool,
    finish_us: u64,
    prefill: usize,
    decode: usize,
    stall_us: u64,
    tpot_us: u64,
    crosses: bool,
}

struct Planner<'a> {
    query: &'a Query<'a>,
    sides: Vec<Side>,
    period: f64,
    per_token: f64,
}

impl Query<'_> {
    /// The best place by deadline, for nodes that [`Split::assign`](super::split::Split::assign) has given their roles. O(nodes).
    ///
    /// # Errors
    /// No node is usable, or none is large enough.
    pub fn outlook(&self, goal: &Goal) -> Result<Outlook, NoPlace> {
        match Planner::new(self, goal, self.ask.exclude).outlook() {
            // The holder's KV cannot leave it or its zone, so another node computes it again.
            Err(_) if goal.holder.is_some() && self.nodes.iter().any(|node| !node.can_send || node.zone.has_closed_link()) => {
                self.outlook(&Goal { holder: None, ..*goal })
            }
            Err(_) if !self.ask.exclude.is_empty() => {
                let outlook = Planner::new(self, goal, &[]).outlook()?;
                Ok(Outlook { decision: Decision { exclusion_ignored: true, ..outlook.decision }, ..outlook })
            }
            outlook => outlook,
        }
    }
}

impl<'a> Planner<'a> {
    fn new(query: &'a Query<'a>, goal: &Goal, exclude: &[NodeId]) -> Self {
        let (ask, costs) = (&query.ask, query.costs.informed(query.nodes));
        let per_token = goal.per_token.max(1.0 / f64::from(ask.max_new.saturating_sub(1).max(1)));
        let mut planner = Self { query, sides: Vec::new(), period: goal.period_us.map_or(f64::MAX, |us| us as f64), per_token };
        let is_measured = query.nodes.iter().any(|node| node.view.load.send_bytes_per_s > 0);
        let byte_us = if is_measured { 1e6 / costs.send_bytes_per_s.max(1) as f64 } else { 0.0 };
        let side = |(at, node): (usize, &Candidate)| planner.side(node, at, Terms::new(node, ask, &costs), goal, byte_us);
        planner.sides = query.eligible(exclude).enumerate().map(side).collect();
        planner.choose_decoders();
        planner
    }

    fn side(&self, node: &Candidate, at: usize, terms: Terms, goal: &Goal, byte_us: f64) -> Side {
        let (ask, work) = (&self.query.ask, node.work.unwrap_or_default());
        let (curve, tokens) = (StepCurve::from(&work.times), u64::from(ask.tokens));
        let speed_beside = |work: &Work| work.speed(&curve, self.period);
        let speed = node.other_ranks.busiest.iter().map(speed_beside).fold(speed_beside(&work), f64::min);
        let backlog = (work.backlog_us as f64 - node.work_age_us as f64 * speed).max(0.0);
        let wait = (backlog + if goal.is_late { work.late_backlog_us as f64 } else { 0.0 }) / speed;
        let own = work.times.prompt_us(u64::from(terms.reused_blocks) * u64::from(ask.block_tokens), tokens) as f64;
        let (load, inbound) = (terms.load_us as f64, work.inbound_bytes as f64 * byte_us);
        let fetches = node.reach.is_some_and(|reach| reach.peer_blocks > 0);
        let loaded = if fetches { FETCH_HEADROOM * (load + inbound) } else { load };
        let (sequences, blocks) = (f64::from(work.sequences), u64::from(node.view.load.total_blocks));
        let step = curve.decode_us(sequences + 1.0, work.context_tokens as f64 + tokens as f64) / work.tokens_per_step();
        let has_room = blocks == 0 || u64::from(work.used_blocks) + ask.blocks(1) <= blocks;
        let has_row = node.report.is_none_or(|report| work.sequences < report.sequences_max);
        Side {
            prefills: terms.holds(ask.blocks(1)) && goal.holder.is_none_or(|holder| holder == terms.node),
            decodes: node.view.role == Role::Decode,
            reserve: node.lends.then_some((node.report.is_some_and(|report| report.role == Role::Prefill), at)),
            wait,
            finish: wait.max(loaded) + own / speed,
            alone: load + own,
            has_room,
            is_idle: work.sequences == 0,
            step,
            lone_step: curve.decode_us(1.0, tokens as f64) / work.tokens_per_step(),
            takes: has_room && has_row && (step <= self.period || planted_schedule(ScheduleBug::DecodeOverfilled)),
            send: terms.missing_bytes as f64 * byte_us,
            inbound,
            terms,
        }
    }

    /// Leaves `decodes` to the nodes whose pool holds the answer. If none of them has room, one more joins them.
    fn choose_decoders(&mut self) {
        let (ask, sides) = (&self.query.ask, &mut self.sides);
        let (all, least) = (ask.blocks(ask.max_new), ask.blocks(ask.max_new.min(2)));
        let holds_all = sides.iter().any(|side| (side.decodes || side.reserve.is_some()) && all <= side.terms.total_blocks);
        let holds = |side: &Side| side.terms.holds(if holds_all { all } else { least });
        sides.iter_mut().for_each(|side| side.decodes = (side.decodes || ask.max_new <= 1) && holds(side));
        if !sides.iter().any(|side| side.decodes && side.takes) {
            let is_first = !sides.iter().any(|side| side.decodes);
            let reserves = sides.iter_mut().filter(|side| side.reserve.is_some() && holds(side) && (side.takes || is_first));
            reserves.min_by_key(|side| (!side.takes, side.reserve)).into_iter().for_each(|side| side.decodes = true);
        }
        // A pinned prefill node decodes only where no other node can.
        if !sides.iter().any(|side| side.decodes) {
            sides.iter_mut().for_each(|side| side.decodes = holds(side));
        }
    }

    fn plan(&self, prefill: usize, decode: usize) -> Plan {
        let (p, d) = (&self.sides[prefill], &self.sides[decode]);
        let (crosses, speed) = (p.terms.zone.link_to(&d.terms.zone).is_some(), p.terms.speed_to(Some(&d.terms)));
        let link_us = match crosses {
            // The KV cannot leave before its prompt starts.
            true => {
                let backlog_us = p.terms.zone.backlog_us(&d.terms.zone, p.wait as u64);
                p.wait + LINK_HEADROOM * (speed.transfer_us(d.terms.missing_bytes) + backlog_us) as f64
            }
            false => LINK_HEADROOM * (d.send + d.inbound),
        };
        let exposed = (link_us - p.finish).max(0.0);
        let stall = if prefill == decode { 0.0 } else { exposed + d.step / 2.0 + speed.handover_us as f64 };
        let tpot = if self.query.ask.max_new <= 1 { 0.0 } else { d.step + stall * self.per_token };
        let fits = self.query.ask.max_new <= 1 || d.takes && (tpot <= self.period || stall == 0.0);
        let (finish_us, stall_us, tpot_us) = (p.finish as u64, stall as u64, tpot as u64);
        Plan { misses: !fits, lacks_room: !p.has_room, finish_us, prefill, decode, stall_us, tpot_us, crosses }
    }

    /// The best plan of each node that is tried for the prompt.
    fn plans(&self) -> Vec<Plan> {
        let best = |is_wanted: fn(&Side) -> bool, key: &dyn Fn(&Side) -> (bool, u64)| {
            let wanted = self.sides.iter().enumerate().filter(|(_, side)| is_wanted(side));
            // Equal nodes are taken in another order for each request.
            let mut all: Vec<_> = wanted.map(|(at, side)| (key(side), mix(self.query.ask.seed ^ at as u64), at)).collect();
            if all.len() > SIDE_MAX {
                all.select_nth_unstable(SIDE_MAX);
            }
            all.into_iter().take(SIDE_MAX).map(|(.., at)| at).collect::<Vec<_>>()
        };
        // Link time counts even where compute hides it, which keeps a session on its node.
        let decodes = best(|side| side.decodes, &|side| (!side.takes, (side.step + side.send * self.per_token) as u64));
        let mut prefills = best(|side| side.prefills, &|side| (!side.has_room, side.finish as u64));
        prefills.extend(best(|side| side.prefills && side.decodes, &|side| (!side.takes, side.finish as u64)));
        prefills.sort_unstable();
        prefills.dedup();
        let order = |plan: &Plan| {
            let (stays, send) = (plan.prefill == plan.decode, self.sides[plan.decode].send);
            (
                plan.misses,
                plan.misses || !stays,
                plan.crosses,
                plan.tpot_us.saturating_add(if stays { 0 } else { (send * self.per_token) as u64 }),
            )
        };
        let of = |prefill: usize| {
            let own = self.sides[prefill].decodes.then_some(prefill);
            let is_reached = |decode: &usize| self.sides[prefill].terms.reaches(&self.sides[*decode].terms);
            own.into_iter()
                .chain(decodes.iter().copied().filter(is_reached))
                .map(|decode| self.plan(prefill, decode))
                .min_by_key(order)
        };
        prefills.into_iter().filter_map(of).collect()
    }

    fn outlook(&self) -> Result<Outlook, NoPlace> {
        let (ask, mut plans) = (&self.query.ask, self.plans());
        let until_decode = |plan: &Plan| (plan.misses, plan.lacks_room, plan.finish_us.saturating_add(plan.stall_us));
        super::zones::keep_sooner(&mut plans, |plan| plan.crosses, until_decode);
        plans.sort_unstable();
        let Some(&best) = plans.first() else {
            let largest_blocks = self.sides.iter().map(|side| side.terms.total_blocks).max().ok_or(NoPlace::NoNodes)?;
            return Err(NoPlace::TooBig { need_blocks: ask.blocks(ask.max_new.min(2)), largest_blocks });
        };
        let band_us = best.finish_us.saturating_add(best.finish_us / 100 * u64::from(self.query.costs.tie_percent));
        let ties =
            plans.partition_point(|plan| (plan.misses, plan.lacks_room, plan.finish_us) <= (best.misses, best.lacks_room, band_us));
        let chosen = plans.remove((mix(ask.seed) % ties as u64) as usize);
        let alternative = |plan: &Plan| {
            let [prefill, decode] = [plan.prefill, plan.decode].map(|at| self.sides[at].terms.node);
            Alternative { prefill, decode: Some(decode).filter(|decode| *decode != prefill), cost: self.cost(plan) }
        };
        let (p, d, Alternative { prefill, decode, cost }) =
            (&self.sides[chosen.prefill], &self.sides[chosen.decode], alternative(&chosen));
        let decision = Decision {
            prefill,
            decode,
            prefill_cached_blocks: p.terms.reused_blocks,
            decode_cached_blocks: decode.map_or(0, |_| d.terms.memory_blocks),
            cost,
            prefill_speed: p.terms.speed_to(Some(&d.terms)),
            decode_speed: d.terms.speed,
            ties: ties as u32,
            alternatives: plans.iter().take(ALTERNATIVES_MAX).map(alternative).collect(),
            exclusion_ignored: false,
        };
        let alone_us = self.sides.iter().filter(|side| side.prefills).map(|side| side.alone as u64).min().unwrap_or(0);
        Ok(Outlook { decision, alone_us, fits: !chosen.misses || d.is_idle, never_fits: d.lone_step > self.period })
    }

    fn cost(&self, plan: &Plan) -> Breakdown {
        let term = super::speed::term;
        let (queue_us, ttft_us) = (term(self.sides[plan.prefill].wait as u64), term(plan.finish_us));
        let (prefill_us, tail_us) = (ttft_us.saturating_sub(queue_us), term(plan.stall_us));
        Breakdown { queue_us, prefill_us, tail_us, ttft_us, tpot_us: term(plan.tpot_us), ..Breakdown::default() }
    }
}
