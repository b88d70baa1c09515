//! What a plan costs, in microseconds. Integer arithmetic that saturates, so every input gives the same answer everywhere.
//!
//! For a prompt of `n` tokens in `N` blocks, of which node x is believed to hold the first `h_x`, and `a = min(max_new, answer_tokens)`;
//! `rho` are the corrections of [`super::correct`], `H` and `r` the hot prefix of the prompt and its expected requests ([`super::hot`]).
//! Who comes while x computes H waits for that and finds it, since a batch computes a beginning once: x counts as holding it.
//! ```text
//! curve(x,T,P) = rho_prefill(x) * (ns_per_token(x) * T + ps_per_pair(x) * P)         T tokens, each paired with all before it: P pairs
//! prefill(x)   = curve(x, max(1, n - h), (n^2 - h^2) / 2)                            with h = h_x * block_tokens
//! queue(x)     = curve(x, queued + in flight tokens, queued + in flight pairs)
//! xfer(p,d)    = rho_handover(p) * (N - h_d) * block_bytes / send_bytes_per_s(p)
//! tail(p,d)    = xfer/L + max(0, xfer - prefill(p)) * (L-1)/L + rtt     L layers: all but the last hide behind compute
//! step(d)      = rho_step(d) * decode_step_us(d)
//! wait(d)      = k * answer_tokens * step(d) / running(d)               k sequences must end first: those that wait already,
//!                                                                       and enough to free the blocks that lack; 0 on a prefill
//!                                                                       node where nobody decodes: its prompts are in `queue`
//! step'(d)     = step(d) * (1 + growth)                                 with one sequence more
//! decode(d)    = w_tbt * (a-1) * step'(d)
//! stall(x)     = w_stall * (running(x) + 1 if x decodes) * prefill(x)   a prompt computed where others decode stops them; a decode
//!                                                                       node is kept free for one sequence that is not there yet;
//!                                                                       here `running` counts x's whole data-parallel group
//! join(d)      = w_tbt * (a-1) * running(d) * growth * step(d)
//! slo          = w_slo * (max(0, TTFT - slo.ttft) + (a-1) * max(0, step'(d) - slo.tpot))
//! spread(x)    = min(saved, w_spread * r / (k+1) * min(busy, saved))    taken off: a copy of a hot prefix is made on purpose;
//!                                                                       k nodes of x's role hold H already, `busy` is the least queue (of
//!                                                                       decode nodes: queue + wait) of them, `saved` what the plan would cost less if x held H too
//!
//! pair(p,d)    = queue(p) + prefill(p) + tail(p,d) + wait(d) + decode(d) + stall(p) + join(d) + slo - spread(p), TTFT = queue(p) + prefill(p)
//! whole(x)     = queue(x) + prefill(x) +             wait(x) + decode(x) + stall(x) + join(x) + slo - spread(x), TTFT = queue(x) + wait(x) + prefill(x)
//! ```
//! A node that has not measured its speed is taken to have the mean of those that have, so that one which has just started looks
//! neither faster nor slower than its peers.
//!
//! `spread` is 0 while as many nodes are computing H as hold it: copies double, they do not come in bursts. It reads: each of the `r / (k+1)` requests that the new holder will get is spared the queue at the others or the computing
//! again, whichever is less. It never exceeds what is invested, so a hot prefix is copied to at most as many nodes as its holders'
//! queues call for, and idle holders keep it to themselves.
//!
//! With `max_new = 1` there is nothing to decode: `decode`, `join` and the blocks of the answer are 0. This is 3.8 of the reference page
//! reduced to what nodes report: no price of evictions. Loads ([`super::reads`]) raise `h_x` and add to `queue`. One more cached block at a node
//! never makes a plan with it dearer: what it saves in `prefill` is never less than what it uncovers of `tail`, and `spread` shrinks by no
//! more than the plan does.

use alloc::vec::Vec;

use crate::ids::NodeId;
use crate::message::{Load, Role, StepModel};

use super::correct::Ratio;
use super::speed::{CostModel, Speed, percent, term};
use super::zones::Zone;
use super::{Ask, Candidate, NodeView};

/// Sequences that a prompt counts as stalling, at most, on a node that sizes its chunks by time.
const STALLED_MAX: u64 = 2;

/// A plan's predicted cost, term by term, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Breakdown {
    /// Prompts that are before this one.
    pub queue_us: u64,
    /// Computing what is not cached.
    pub prefill_us: u64,
    /// The part of the hand-over that compute does not hide.
    pub tail_us: u64,
    /// Until the decoding node has room.
    pub wait_us: u64,
    /// Weighted: the answer's own steps.
    pub decode_us: u64,
    /// Weighted: to sequences that are decoding already.
    pub harm_us: u64,
    /// Weighted: what exceeds the objective.
    pub slo_us: u64,
    /// Taken off: what a further copy of a hot prefix is worth. At most `prefill_us + tail_us + harm_us`.
    pub spread_us: u64,
    /// Predicted time to the first token. Not a term of the sum.
    pub ttft_us: u64,
    /// Predicted time between two tokens. Not a term of the sum.
    pub tpot_us: u64,
}

impl Breakdown {
    /// The one number.
    #[must_use]
    pub const fn total_us(&self) -> u64 {
        // each term is a sum of at most two that are cut by `term`, so seven cannot overflow
        let sum = self.queue_us + self.prefill_us + self.tail_us + self.wait_us + self.decode_us + self.harm_us + self.slo_us;
        sum.saturating_sub(self.spread_us)
    }

    /// Its terms by name, as they are added up; the last is taken off.
    #[must_use]
    pub const fn terms(&self) -> [(&'static str, u64); 8] {
        [
            ("queue", self.queue_us),
            ("prefill", self.prefill_us),
            ("tail", self.tail_us),
            ("wait", self.wait_us),
            ("decode", self.decode_us),
            ("harm", self.harm_us),
            ("slo", self.slo_us),
            ("spread", self.spread_us),
        ]
    }
}

/// What a copy of the hot prefix of one prompt is worth, for each role; nothing where no prefix is hot. Copies on decode nodes do not
/// relieve prefill nodes, nor the other way, so that a block more at one node says nothing against a plan with it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Spread {
    prefill: Side,
    decode: Side,
}

/// One role's part of it.
#[derive(Clone, Copy, Debug, Default)]
struct Side {
    /// The least that a holder makes one wait.
    busy_us: u64,
    /// Percent of what one request saves.
    percent: u32,
}

impl Spread {
    /// O(nodes).
    pub(super) fn of(terms: &[Terms], ask: &Ask, costs: &CostModel) -> Self {
        let Some(hot) = ask.hot else { return Self::default() };
        let side = |role| {
            let having = terms.iter().filter(|t| t.role == role && t.cached_blocks >= hot.blocks);
            let (copies, holders): (Vec<&Terms>, Vec<&Terms>) = having.partition(|t| t.copies);
            let each = u64::from(costs.spread_percent) * u64::from(hot.requests) / (holders.len() as u64 + 1);
            match holders.iter().map(|t| t.busy_us()).min() {
                Some(busy_us) if copies.len() < holders.len() => Side { busy_us, percent: u32::try_from(each).unwrap_or(u32::MAX) },
                _ => Side::default(),
            }
        };
        Self { prefill: side(Role::Prefill), decode: side(Role::Decode) }
    }

    const fn side(&self, role: Role) -> &Side {
        if matches!(role, Role::Decode) { &self.decode } else { &self.prefill }
    }
}

impl Side {
    fn worth_us(&self, saved_us: u64) -> u64 {
        percent(saved_us.min(self.busy_us), self.percent).min(saved_us)
    }
}

/// What one node contributes to any plan with it.
#[derive(Clone, Debug)]
pub(super) struct Terms {
    pub node: NodeId,
    pub zone: Zone,
    can_send: bool,
    pub role: Role,
    /// Leading full blocks of the prompt that it has, or will have when it comes to this prompt.
    pub cached_blocks: u32,
    /// Those of them that are in its pool: a KV transfer to it leaves them out.
    pub memory_blocks: u32,
    /// The leading blocks that it would not compute, loaded ones included, the time to load those, and the charge for copying them.
    pub reused_blocks: u32,
    pub load_us: u64,
    copy_us: u64,
    /// The hot prefix is among them, and is still being computed.
    copies: bool,
    /// Slots of its pool that pins leave for the request; 0 when not known.
    pub total_blocks: u64,
    /// What its times are predicted with.
    pub speed: Speed,
    queue_us: u64,
    compute: Compute,
    /// The same if it held the hot prefix.
    compute_hot: Compute,
    wait_us: u64,
    decode_us: u64,
    join_us: u64,
    tpot_us: u64,
    tpot_excess_us: u64,
    /// Nobody decodes there, so it is as fast as it gets.
    pub idle: bool,
    /// After this long one sequence is expected to have ended.
    pub one_ends_us: u64,
    pub missing_bytes: u64,
    /// The time to the first token beyond which `slo_percent` applies.
    ttft_aim_us: u64,
    slo_percent: u32,
}

/// Slots of a node's pool that a request could have if it were alone there. Which of the blocks that it finds cached are pinned is not known
/// here: all that may be count as its own, and the node, which knows, refuses what does not fit.
fn reach_blocks(load: &Load, cached_blocks: u64) -> u64 {
    let pinned = u64::from(load.pinned_blocks);
    u64::from(load.total_blocks).saturating_sub(pinned.saturating_sub(cached_blocks)).max(u64::from(load.total_blocks > 0))
}

/// Computing a prompt at a node, and what that does to those who decode there.
#[derive(Clone, Copy, Debug)]
struct Compute {
    prefill_us: u64,
    stall_us: u64,
}

impl Terms {
    pub(super) fn new(
        Candidate { view, reach, report, work, work_age_us, other_ranks, zone, can_send, .. }: &Candidate,
        ask: &Ask,
        costs: &CostModel,
    ) -> Self {
        let (load, block_tokens) = (&view.load, u64::from(ask.block_tokens.max(1)));
        let (tokens, answer) = (u64::from(ask.tokens), u64::from(ask.max_new.clamp(1, costs.answer_tokens.max(1))));
        let held_blocks = u64::from(view.prefix_blocks).min(tokens / block_tokens);
        let hot_blocks = ask.hot.map_or(0, |hot| u64::from(hot.blocks)).min(tokens / block_tokens);
        let copies = hot_blocks > held_blocks && ask.copying.contains(&view.node);
        let cached_blocks = if copies { hot_blocks } else { held_blocks };
        let reach = reach.filter(|_| !copies);
        let [memory_blocks, reused_blocks] = reach.map_or([cached_blocks; 2], |r| {
            [r.memory_blocks, r.blocks()].map(|blocks| u64::from(blocks).min(tokens / block_tokens))
        });
        let running = u64::from(load.running) + u64::from(view.inflight_sequences);
        let mut speed = Speed::of(view, costs);
        let modelled = report.filter(|report| report.step.is_known());
        if let Some(report) = modelled {
            (speed.decode_step_us, speed.correction.step) = (report.step.step_us(running), Ratio::ONE);
        }
        let step_us = speed.step_us();
        let growth_us = match modelled {
            Some(report) => term(report.step.added_us(StepModel::units(tokens))),
            None => percent(step_us, costs.step_growth_percent),
        };
        let tpot_slo_us = ask.slo.map(|slo| slo.tpot_us);
        let gap_us = modelled.map_or(step_us + growth_us, |report| report.token_gap_us(step_us + growth_us, tpot_slo_us));
        let stopped = running + other_ranks.sequences + u64::from(view.role == Role::Decode);
        let stopped = stopped.min(if work.is_some() { STALLED_MAX } else { u64::MAX });
        let compute = |blocks: u64| {
            let prefill_us = speed.prompt_us(blocks * block_tokens, tokens);
            Compute { prefill_us, stall_us: percent(prefill_us.saturating_mul(stopped), costs.stall_percent) }
        };
        let steps = answer - 1;
        let one_ends_us = match running {
            0 if view.role == Role::Prefill => 0,
            _ => step_us.saturating_mul(u64::from(costs.answer_tokens)) / running.max(1),
        };
        // An answer ends where the pool does, so it waits for no more than that.
        let total_blocks = reach_blocks(load, cached_blocks);
        let lacks = (tokens + steps).div_ceil(block_tokens).min(total_blocks).saturating_sub(memory_blocks);
        let tpot_excess_us = ask.slo.map_or(0, |slo| (step_us + growth_us).saturating_sub(slo.tpot_us));
        // A node that has not timed a prompt cannot say how long its backlog takes.
        let (queued, timed) = (view.queued(), work.filter(|work| work.times.knows_prefill));
        let decode_us = percent(gap_us.saturating_mul(steps), costs.tbt_percent);
        let compute_now = compute(reused_blocks);
        Self {
            node: view.node,
            zone: zone.clone(),
            can_send: *can_send,
            role: view.role,
            cached_blocks: cached_blocks as u32, // at most the prompt's, a u32
            memory_blocks: memory_blocks as u32,
            reused_blocks: reused_blocks as u32,
            load_us: term(reach.map_or(0, |reach| reach.load_us) + zone.distance_us()),
            copy_us: reach.map_or(0, |reach| reach.copy_us),
            copies,
            total_blocks,
            speed,
            queue_us: timed.map_or(speed.curve_us(queued.0, queued.1), |work| term(work.backlog_us.saturating_sub(*work_age_us))),
            compute: compute_now,
            compute_hot: if hot_blocks <= reused_blocks { compute_now } else { compute(hot_blocks) },
            wait_us: term(one_ends_us.saturating_mul(ended_first(view, lacks))),
            decode_us,
            join_us: percent(growth_us.saturating_mul(steps).saturating_mul(running), costs.tbt_percent),
            tpot_us: if steps == 0 { 0 } else { gap_us },
            tpot_excess_us: term(tpot_excess_us.saturating_mul(steps)),
            idle: running == 0,
            one_ends_us: term(one_ends_us),
            missing_bytes: (ask.blocks(1) - memory_blocks).saturating_mul(ask.block_bytes),
            ttft_aim_us: ask.slo.map_or(u64::MAX, |slo| slo.ttft_us),
            slo_percent: costs.slo_percent,
        }
    }

    /// Whether its KV may go to `decode`.
    pub(super) fn reaches(&self, decode: &Self) -> bool {
        self.can_send && self.zone.reaches(&decode.zone)
    }

    /// Its speed in a plan that decodes on `decode`.
    pub(super) fn speed_to(&self, decode: Option<&Self>) -> Speed {
        decode.map_or(self.speed, |decode| self.zone.speed_to(&decode.zone, self.speed))
    }

    /// Whether its pool, if empty, holds so many blocks.
    pub(super) const fn holds(&self, blocks: u64) -> bool {
        self.total_blocks == 0 || blocks <= self.total_blocks
    }

    /// The part of a pair's cost that is this prefill node's alone, at its least.
    pub(super) const fn as_prefill_us(&self) -> u64 {
        self.queue_us + self.load_us + self.copy_us + self.compute_hot.prefill_us + self.compute_hot.stall_us
    }

    /// The part of a pair's cost that is this decode node's alone, with its transfer at its own speed and nothing hidden.
    pub(super) fn as_decode_us(&self) -> u64 {
        self.wait_us + self.decode_us + self.join_us + self.speed.transfer_us(self.missing_bytes)
    }

    /// How long one that comes here has to wait.
    const fn busy_us(&self) -> u64 {
        match self.role {
            Role::Decode => self.queue_us + self.wait_us,
            _ => self.queue_us,
        }
    }

    /// How long the prompt would take here if nothing were before it.
    const fn alone_us(&self) -> u64 {
        self.load_us + self.compute.prefill_us
    }

    /// The time to the first token that retrying cannot shorten. On a node without any request, nothing will end and free blocks.
    pub(super) const fn least_ttft_us(&self, is_aggregated: bool) -> u64 {
        self.alone_us() + if is_aggregated && self.idle && self.queue_us == 0 { self.wait_us } else { 0 }
    }

    fn slo_us(&self, ttft_us: u64) -> u64 {
        percent(ttft_us.saturating_sub(self.ttft_aim_us).saturating_add(self.tpot_excess_us), self.slo_percent)
    }
}

/// `prefill` computes the prompt and hands its KV to `decode`, if there is one; else it does everything.
pub(super) fn predict(prefill: &Terms, decode: Option<&Terms>, ask: &Ask, spread: &Spread) -> Breakdown {
    let (now, hot) = (&prefill.compute, &prefill.compute_hot);
    let (speed, backlog_us) = (prefill.speed_to(decode), |decode: &Terms| prefill.zone.backlog_us(&decode.zone, prefill.queue_us));
    let transfer_us = decode.map(|decode| speed.transfer_us(decode.missing_bytes) + backlog_us(decode));
    let tail_us = |compute: &Compute| transfer_us.map_or(0, |us| speed.tail_us(us, compute.prefill_us, ask.layers));
    let all_us = |compute: &Compute| compute.prefill_us + compute.stall_us + tail_us(compute);
    let side = spread.side(prefill.role);
    let saved_us = if side.percent == 0 { 0 } else { all_us(now).saturating_sub(all_us(hot)) };
    // The first token goes out before the hand-over is done, and so without waiting for room at `decode`.
    let queue_us = prefill.queue_us + prefill.load_us;
    let ttft_us = queue_us + now.prefill_us + if decode.is_none() { prefill.wait_us } else { 0 };
    let last = decode.unwrap_or(prefill);
    Breakdown {
        queue_us,
        prefill_us: now.prefill_us,
        tail_us: tail_us(now),
        wait_us: last.wait_us,
        decode_us: last.decode_us,
        harm_us: now.stall_us + last.join_us + prefill.copy_us,
        slo_us: last.slo_us(ttft_us),
        spread_us: side.worth_us(saved_us),
        ttft_us,
        tpot_us: last.tpot_us,
    }
}

/// Sequences that must end before the node can take this one: those that wait already, and enough to free the blocks that lack.
fn ended_first(view: &NodeView, need_blocks: u64) -> u64 {
    let load = &view.load;
    let free = u64::from(load.free_blocks) + u64::from(load.evictable_blocks);
    let used = u64::from(load.total_blocks).saturating_sub(free);
    // No sequence frees a pinned block by ending.
    let lacking = need_blocks.saturating_sub(free).min(used.saturating_sub(load.pinned_blocks.into()));
    let blocks_each = (used / u64::from(load.running.max(1))).max(1);
    u64::from(load.waiting) + lacking.div_ceil(blocks_each)
}
