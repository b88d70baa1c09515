//! What a plan costs, in microseconds: all the time that it takes from this request and from others.
//!
//! For a prompt that runs on `p` and a sequence that decodes on `d`:
//!
//! ```text
//! queue   = backlog(p) / share(p)                    share: the prefill speed that p keeps beside its sequences
//! prefill = (load - queue)+ + compute / share(p)     cached KV loads while the prompt waits
//! tail    = the part of the KV transfer that prefill does not hide
//! wait    = until enough sequences end to free a row on d, and blocks on p and d; at least the time already waited
//! decode  = w_tbt * answer * step(d) / free(d)       free: the share of its time that d's prompts leave
//! harm    = w_stall * compute * sequences(p) + w_tbt * answer * growth(d) * sequences(d) / free(d) + copies + evictions
//! slo     = w_slo * (what exceeds the SLO + the risk of a KV transfer's pause)
//! spread  = what a copy of a hot prefix will save; it is taken off
//! ```
//!
//! A node that paces its steps to a TPOT SLO lets a prompt stall its sequences for one step at most, so `harm` fades as that limit binds.
//! There `free` is 1, and `harm` has instead the prefill time that a slow `d` loses to the sequence.
//!
//! On a data-parallel rank, `sequences` are those of the whole group, and `growth` is the time by which the rank is slower than most.
//!
//! A sequence that is larger than an offloading node's device adds the upload of the rest to each step there.
//!
//! `spread` is 0 while as many nodes are computing the hot prefix as hold it, so copies double and do not come in bursts. It never
//! exceeds what the copy costs. One more cached block at a node therefore never makes a plan with that node cost more.

use millrace_types::device::KvOffload;
use millrace_types::ids::NodeId;
use millrace_types::limits::term;
use millrace_types::message::StepCurve;
use millrace_types::message::prefill_rates;
use millrace_types::message::{Lack, Load, Role, Work};
use millrace_types::planted::{Bug, planted};
use millrace_types::slo::TPOT_AIM;

use super::deadline::Goal;
use super::evict::Eviction;
use super::groups::RoleRanks;
use super::reads::{second_path_saves_us, shared_read};
use super::room::{Obstacle, Window};
use super::speed::{CostModel, Speed, percent};
use super::zones::Zone;
use super::{Ask, Candidate, NodeView, Query};

/// The most of a node's time that prompts are taken to keep. Even on a node that has done nothing else, a sequence advances.
const PROMPT_SHARE_MAX: f64 = 0.95;
/// A stall of a full group counts this many times. That group limits the throughput, and prefill nodes queue only because of it.
const FULL_GROUP_STALLS: u64 = 8;
/// Under a TPOT SLO, a prompt stalls them for one step, which takes at most so many periods.
const STALLED_PERIODS: f64 = 2.0;
/// A KV transfer pauses its sequence, and a short answer may then miss the TPOT SLO. A pause that doubles the TPOT counts as this late.
const PAUSE_US: f64 = 750_000.0;
/// The factor on the predicted time of a fetch, which also waits for whatever else its holder sends.
const FETCH_HEADROOM: u64 = 2;
/// Decoding ranks count as even while their steps take at most this share of the mean.
const EVEN_PERCENT: u32 = 105;
/// The share of a cache above which its sessions crowd it.
const CROWDED_PERCENT: u32 = 70;
/// The weight of a wait for blocks. The sequences that hold them tend to have the longer answers.
const BLOCK_WAIT_PERCENT: u32 = 150;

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
    /// Weighted: to sequences that are decoding already, and to cached histories.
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
    pub(super) fn of(terms: &[Terms], Context { ask, costs, .. }: &Context) -> Self {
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

/// What all predictions for one request share.
pub(super) struct Context<'a> {
    pub ask: &'a Ask<'a>,
    pub goal: &'a Goal,
    pub costs: CostModel,
    /// The time between two tokens that nodes pace their steps to.
    pub period_us: f64,
    /// Tokens after the first that the answer is expected to have.
    steps: u64,
    /// What a wait between two tokens adds to the TPOT, as a share of itself.
    per_token: f64,
    ttft_aim_us: u64,
    has_link_rate: bool,
    /// The least [`floor_us`] of the usable nodes.
    floor_us: f64,
    prefill_ranks: RoleRanks,
    decode_ranks: RoleRanks,
}

impl<'a> Context<'a> {
    /// O(nodes).
    pub(super) fn new(query: &'a Query, goal: &'a Goal) -> Self {
        let (ask, costs) = (&query.ask, query.costs.informed(query.nodes));
        let period_us = goal.period_us.map_or(f64::MAX, |us| us as f64);

        let answer = goal.answer_tokens.map_or(costs.answer_tokens, |mean| mean.min(costs.answer_tokens));
        Self {
            ask,
            goal,
            costs,
            period_us,
            steps: u64::from(ask.max_new.min(answer).saturating_sub(1)),
            per_token: goal.per_token.max(1.0 / f64::from(ask.max_new.saturating_sub(1).max(1))),
            ttft_aim_us: goal.left_us.or(ask.slo.map(|slo| slo.ttft_us)).unwrap_or(u64::MAX),
            prefill_ranks: RoleRanks::of(query.nodes, Role::Prefill),
            decode_ranks: RoleRanks::of(query.nodes, Role::Decode),
            floor_us: query
                .nodes
                .iter()
                .filter(|node| node.view.usable)
                .filter_map(Candidate::timed)
                .map(floor_us)
                .fold(f64::MAX, f64::min),
            has_link_rate: query.nodes.iter().any(|node| node.view.usable && node.view.load.send_bytes_per_s > 0),
        }
    }

    /// The time between two tokens that a node would pace its steps to, with this sequence among its own.
    fn period_at(&self, node: &Candidate) -> f64 {
        // Without a step model, a guess at the step would be held against the SLO. An SLO that no step can meet keeps nobody away.
        let period_us = |work: &Work| TPOT_AIM * work.tpot_slo_us as f64;
        let paced = node.timed().filter(|work| period_us(work) >= floor_us(work));
        paced.map_or(self.period_us, |work| self.period_us.min(period_us(work)))
    }

    /// The charge for taking a history to a rank that has only `memory_blocks` of it, from another rank of the same role. Like a fetch,
    /// it is half the time to compute the rest. Ranks differ little, so histories would otherwise move with nearly every turn.
    fn move_us(&self, node: &Candidate, memory_blocks: u64, speed: &Speed) -> u64 {
        let ranks = if node.view.role == Role::Decode { &self.decode_ranks } else { &self.prefill_ranks };
        let [own, held] = [memory_blocks, ranks.held_blocks.into()].map(|blocks| blocks * u64::from(self.ask.block_tokens));
        if node.group.is_some() && own < held { speed.prompt_us(own, held) / 2 } else { 0 }
    }
}

/// The step of a single short sequence.
fn floor_us(work: &Work) -> f64 {
    StepCurve::from(&work.times).decode_us(1.0, 0.0).max(1.0)
}

/// One node's steps, now and with this sequence.
#[derive(Clone, Copy, Debug)]
pub(super) struct Steps {
    pub sequences: u64,
    /// The time between two tokens without prompts: with this sequence among the others, and with it alone.
    pub step_us: u64,
    pub lone_step_us: u64,
    growth_us: u64,
    /// The share of its prefill speed that the node has beside its sequences.
    share: f64,
    /// The part of that speed which this sequence would take, as far as the node is slower than others.
    lost_share: f64,
    /// The share of its recent time that prompts took.
    prompt_share: f64,
    backlog_us: u64,
    inbound_bytes: u64,
    prompts: u32,
    /// Blocks that its sequences hold or wait for.
    used_blocks: u64,
}

impl Steps {
    fn new(node: &Candidate, work: &Work, context: &Context) -> Self {
        let (curve, tokens) = (StepCurve::from(&work.times), u64::from(context.ask.tokens));
        let share_beside = |work: &Work| work.speed(&curve, context.period_at(node));
        let share = node.other_ranks.busiest.iter().map(share_beside).fold(share_beside(work), f64::min);

        // Among like nodes, a sequence costs about the same prefill speed wherever it goes.
        let slowness = (floor_us(work) / context.floor_us - 1.0).clamp(0.0, 1.0);
        let mut with_sequence = *work;
        with_sequence.sequences = work.sequences.saturating_add(1);
        with_sequence.context_tokens = work.context_tokens.saturating_add(tokens);

        let (late_prompts, late_us) = if context.goal.is_late { (work.late_prompts, work.late_backlog_us) } else { (0, 0) };
        let has_deadline = context.goal.left_us.is_some() && node.timed().is_some();
        let ahead_us = if has_deadline { work.backlog_us.min(work.dated_backlog_us) } else { work.backlog_us };
        let step_us = term(work.token_us(1, tokens));
        Self {
            sequences: work.sequences.into(),
            step_us,
            lone_step_us: (curve.decode_us(1.0, tokens as f64) / work.tokens_per_step()) as u64,
            growth_us: step_us.saturating_sub(work.token_us(0, 0)),
            share,
            lost_share: slowness * (1.0 - share_beside(&with_sequence) / share_beside(work)).max(0.0),
            prompt_share: node.report.map_or(0.0, |report| f64::from(report.prefill_permille) / 1e3).min(PROMPT_SHARE_MAX),

            backlog_us: ahead_us.saturating_sub((node.work_age_us as f64 * share) as u64).saturating_add(late_us),
            inbound_bytes: work.inbound_bytes,
            prompts: work.prompts.saturating_add(late_prompts),
            used_blocks: work.used_blocks.into(),
        }
    }

    /// A time in each step, over the whole answer. Unless a TPOT SLO paces the steps, the prompts between them stretch it.
    fn answer_us(&self, each_us: u64, context: &Context) -> u64 {
        let decode_share = if context.goal.period_us.is_some() { 1.0 } else { 1.0 - self.prompt_share };
        term((each_us.saturating_mul(context.steps) as f64 / decode_share) as u64)
    }

    /// The prefill time that the node loses while it paces its steps to this sequence. On a slow node that is most of its time.
    fn lost_prefill_us(&self, context: &Context) -> u64 {
        let answer_us = context.goal.period_us.map_or(0, |period_us| period_us.saturating_mul(context.steps));
        term((self.lost_share * self.prompt_share * answer_us as f64) as u64)
    }

    /// What one more sequence costs the others in each step, in sum. A group waits only for ranks that are slower than most.
    fn delay_us(&self, node: &Candidate, context: &Context) -> u64 {
        if node.group.is_none() || node.timed().is_none() {
            return self.growth_us.saturating_mul(self.sequences);
        }
        let even_us = percent(context.decode_ranks.mean_step_us, EVEN_PERCENT);
        let excess_us = self.step_us.saturating_sub(self.growth_us).saturating_sub(even_us);
        excess_us.saturating_mul(self.sequences + node.other_ranks.sequences)
    }

    /// Adds the time for the blocks of this prompt that the node would stream in each step, and returns it.
    fn add_uploads(&mut self, node: &Candidate, ask: &Ask) -> u64 {
        let blocks = ask.blocks(1) as usize;
        let Some(offload) = node.kv_offload.filter(|offload| blocks > offload.blocks as usize) else { return 0 };
        let (device, total) = (u64::from(offload.blocks), u64::from(node.view.load.total_blocks.max(1)));
        let room = device.saturating_sub(self.used_blocks * device / total);
        let [upload_us, alone_us] = [room, device].map(|room| term(offload.upload_us(blocks, room as usize)));
        (self.step_us, self.growth_us, self.lone_step_us) =
            (self.step_us + upload_us, self.growth_us + upload_us, self.lone_step_us + alone_us);
        upload_us
    }
}

/// What one node contributes to any plan with it.
#[derive(Clone, Debug)]
pub(super) struct Terms<'a> {
    pub candidate: &'a Candidate,
    pub node: NodeId,
    pub role: Role,
    /// Leading full blocks of the prompt that it has, or will have when it comes to this prompt.
    pub cached_blocks: u32,
    /// Those of them that are in its pool: a KV transfer to it leaves them out.
    pub memory_blocks: u32,
    /// The leading blocks that it would not compute, loaded ones included.
    pub reused_blocks: u32,
    /// The hot prefix is among them, and is still being computed.
    copies: bool,
    /// Blocks of its pool that pins leave for the request; 0 when not known.
    pub total_blocks: u64,
    pub speed: Speed,
    pub steps: Steps,
    pub queue_us: u64,
    /// The prompt's time if the node did nothing else.
    pub alone_us: u64,
    compute: Compute,
    /// The same if it held the hot prefix.
    compute_hot: Compute,
    copy_us: u64,
    /// What the prompt's blocks would evict: if it is only computed here, and if its sequence is decoded here.
    evict_passing_us: u64,
    evict_staying_us: u64,
    pub wait_us: u64,
    gap_us: u64,
    decode_us: u64,
    join_us: u64,
    /// See [`Context::move_us`].
    move_us: u64,
    /// The charges for a further copy of a prompt that another sample uses: if the node computes it, and if it receives it.
    recompute_us: u64,
    resend_us: u64,
    missing_bytes: u64,
    /// Whether it has the blocks for the prompt, and whether it has a row and the time for the sequence.
    pub has_blocks: bool,
    pub has_row_and_time: bool,
    /// The blocks that the request needs of its pool, and why it has no space for them now.
    pub needed_blocks: u32,
    pub space_lack: Option<Lack>,
    /// Whether its steps meet every TPOT SLO with this sequence in them.
    pub is_fast: bool,
    pub is_busy: bool,
}

/// Slots of a node's pool that a request could have if it were alone there. Which of the blocks that it finds cached are pinned is not known
/// here: all that may be count as its own, and the node, which knows, refuses what does not fit.
fn reach_blocks(load: &Load, cached_blocks: u64) -> u64 {
    let pinned = u64::from(load.pinned_blocks);
    u64::from(load.total_blocks).saturating_sub(pinned.saturating_sub(cached_blocks)).max(u64::from(load.total_blocks > 0))
}

/// What a sequence of so many blocks takes of a node's pool. An offloading node counts its device as its longest sequence.
fn pool_blocks(node: &Candidate, blocks: u64) -> u64 {
    let total = u64::from(node.view.load.total_blocks);
    let scaled = |offload: KvOffload| {
        (offload.device_blocks(blocks as usize) as u64).saturating_mul(total) / u64::from(offload.blocks.max(1))
    };
    node.kv_offload.map_or(blocks, scaled)
}

/// Computing a prompt at a node, and what that does to the sequences there.
#[derive(Clone, Copy, Debug)]
struct Compute {
    full_speed_us: u64,
    paced_us: u64,
    /// With the loads that outlast the queue.
    prefill_us: u64,
    stall_us: u64,
}

/// The leading blocks that a node has or is computing, has in its pool, and would not compute; and whether it is computing them.
fn blocks_at(node: &Candidate, ask: &Ask) -> ([u64; 3], bool) {
    let full = u64::from(ask.tokens / ask.block_tokens.max(1));
    let [held, hot] = [node.view.prefix_blocks, ask.hot.map_or(0, |hot| hot.blocks)].map(|blocks| u64::from(blocks).min(full));
    if node.has_prompt {
        return ([full; 3], held < full);
    }
    if hot > held && ask.copying.contains(&node.view.node) {
        return ([hot; 3], true);
    }
    let loaded = node.reach.map(|reach| [reach.memory_blocks, reach.blocks()].map(|blocks| u64::from(blocks).min(full)));
    let [memory, reused] = loaded.unwrap_or([held; 2]);
    ([held, memory, reused], false)
}

impl<'a> Terms<'a> {
    pub(super) fn new(candidate: &'a Candidate, context: &Context) -> Self {
        let (Context { ask, costs, goal, .. }, view) = (context, &candidate.view);
        let (tokens, block_tokens) = (u64::from(ask.tokens), u64::from(ask.block_tokens.max(1)));
        let ([cached_blocks, memory_blocks, reused_blocks], copies) = blocks_at(candidate, ask);
        let (speed, mut steps) = speed_and_steps(candidate, context);
        let upload_us = steps.add_uploads(candidate, ask);
        let queue_us = term((steps.backlog_us as f64 / steps.share) as u64);
        let reach = candidate.reach.filter(|_| !copies).unwrap_or_default();
        let load_us = term(reach.load_us + candidate.zone.distance_us());
        let is_fetched = reach.peer_blocks > 0 && candidate.timed().is_some();
        let (fetch_us, inbound_us) =
            (speed.transfer_us(u64::from(reach.peer_blocks) * ask.block_bytes), speed.transfer_us(steps.inbound_bytes));
        let (loaded_us, fetch_us) =
            if is_fetched { (FETCH_HEADROOM * (load_us + inbound_us) - reach.shared_us, fetch_us) } else { (load_us, 0) };
        // A decode node is kept free for one sequence that is not there yet, unless it has all blocks of the prompt.
        let is_kept_free = view.role == Role::Decode && memory_blocks < (tokens / block_tokens).max(1);
        let stalled = steps.sequences + candidate.other_ranks.sequences + u64::from(is_kept_free);
        let stalled = stalled * if candidate.other_ranks.is_full { FULL_GROUP_STALLS } else { 1 };
        let compute = |blocks: u64| {
            let full_speed_us = speed.prompt_us(blocks * block_tokens, tokens).max(upload_us);
            let paced_us = term((full_speed_us as f64 / steps.share) as u64);
            let stalling_us = full_speed_us.min((STALLED_PERIODS * context.period_us) as u64);
            let stall_us = percent(stalling_us.saturating_mul(stalled), costs.stall_percent);
            Compute { full_speed_us, paced_us, prefill_us: term(loaded_us.saturating_sub(queue_us) + paced_us), stall_us }
        };
        let hot_blocks = ask.hot.map_or(0, |hot| u64::from(hot.blocks)).min(tokens / block_tokens);
        let own = compute(reused_blocks);
        let total_blocks = reach_blocks(&view.load, cached_blocks);
        let pool = u64::from(view.load.total_blocks);
        let shared_blocks = if candidate.has_prompt || candidate.receives_prompt { tokens / block_tokens } else { 0 };
        let own_blocks = ask.blocks(1) - shared_blocks;
        let has_blocks = pool == 0 || steps.used_blocks + pool_blocks(candidate, own_blocks) <= pool;
        let rows_lacking = candidate.report.map_or(0, |report| (steps.sequences + 1).saturating_sub(report.sequences_max.into()));
        let one_ends_us = match steps.sequences {
            0 if view.role == Role::Prefill => 0,
            sequences => term((steps.step_us - steps.growth_us).saturating_mul(costs.answer_tokens.into()) / sequences.max(1)),
        };
        // An answer ends where the pool does, so it waits for no more than that.
        let lacks =
            pool_blocks(candidate, (tokens + context.steps).div_ceil(block_tokens)).min(total_blocks).saturating_sub(memory_blocks);
        let ending = if has_blocks { 0 } else { ended_first(view, lacks) };
        let gap_us = candidate.report.map_or(steps.step_us, |report| report.token_gap_us(steps.step_us, goal.period_us));
        let is_fast = steps.step_us as f64 <= context.period_at(candidate) || planted(Bug::DecodeOverfilled);
        let added_blocks = ask.blocks(1) - cached_blocks.max(shared_blocks);
        let eviction = |cache| Eviction::of(&cache, added_blocks, ask.blocks(1), goal.is_session);
        let eviction = candidate.cache.map(eviction).unwrap_or_default();
        // An evicted history is read again if shared storage has it.
        let reread =
            candidate.tiers.as_ref().and_then(|tiers| shared_read(&tiers.load, ask.blocks(1).saturating_mul(ask.block_bytes)));
        let recompute_us = speed.prompt_us(0, tokens).min(reread.map_or(u64::MAX, |read| read.own_us)) as f64;
        let has_all = memory_blocks == tokens / block_tokens;
        let missing_us = if has_all { 0 } else { speed.prompt_us(memory_blocks * block_tokens, tokens) };
        let delay_us = steps.answer_us(steps.delay_us(candidate, context), context);
        let missing_blocks = ask.blocks(1) - memory_blocks.max(shared_blocks);
        let needed_blocks = pool_blocks(candidate, missing_blocks.max(own_blocks.min(goal.history_blocks.into())));
        let space_lack = candidate.space_lack(needed_blocks);
        let ending = ending.max(rows_lacking).max(space_lack.is_some().into());
        let has_deadline = goal.left_us.is_some();
        let window = Window {
            prompts: steps.prompts,
            queue_us,
            own_us: own.paced_us,
            has_deadline,
            is_passing: candidate.reserved.has_prompt,
        };
        Self {
            candidate,
            recompute_us: percent(missing_us, goal.recompute_percent),
            resend_us: if candidate.receives_prompt { 0 } else { percent(missing_us, goal.resend_percent) },
            evict_passing_us: term((eviction.passing * recompute_us) as u64),
            evict_staying_us: term((eviction.staying * recompute_us) as u64),
            node: view.node,
            role: view.role,
            cached_blocks: cached_blocks as u32, // at most the prompt's, a u32
            memory_blocks: memory_blocks as u32,
            reused_blocks: reused_blocks as u32,
            copies,
            total_blocks,
            speed,
            steps,
            queue_us,
            alone_us: load_us + own.full_speed_us,
            compute: own,
            compute_hot: if hot_blocks <= reused_blocks { own } else { compute(hot_blocks) },
            copy_us: term(reach.copy_us + fetch_us),
            wait_us: term(one_ends_us.saturating_mul(ending)),
            gap_us,
            decode_us: percent(steps.answer_us(steps.step_us, context), costs.tbt_percent),
            join_us: term(percent(delay_us, costs.tbt_percent) + steps.lost_prefill_us(context)),
            move_us: context.move_us(candidate, memory_blocks, &speed),
            missing_bytes: missing_blocks.saturating_mul(ask.block_bytes),
            needed_blocks: u32::try_from(needed_blocks).unwrap_or(u32::MAX),
            space_lack,
            is_fast,
            is_busy: window.is_full(),
            has_blocks,
            has_row_and_time: rows_lacking == 0 && is_fast,
        }
    }

    pub(super) const fn zone(&self) -> &Zone {
        &self.candidate.zone
    }

    /// Whether it may send KV to `decode`.
    pub(super) fn reaches(&self, decode: &Self) -> bool {
        self.zone().reaches(decode.zone()) && !self.candidate.unreachable.contains(&decode.node)
    }

    /// Its speed in a plan that decodes on `decode`.
    pub(super) fn speed_to(&self, decode: &Self) -> Speed {
        self.zone().speed_to(decode.zone(), self.speed)
    }

    /// Whether its pool, if empty, holds so many blocks.
    pub(super) const fn holds(&self, blocks: u64) -> bool {
        self.total_blocks == 0 || blocks <= self.total_blocks
    }

    /// Whether it could take the sequence now.
    pub(super) const fn takes(&self) -> bool {
        self.has_blocks && self.has_row_and_time && self.space_lack.is_none()
    }

    pub(super) const fn obstacle(&self, lack: Lack) -> Obstacle {
        Obstacle { node: self.node, lack, blocks: self.needed_blocks }
    }

    /// Whether sessions take most of its cache.
    pub(super) fn is_crowded(&self) -> bool {
        self.candidate.cache.is_some_and(|cache| cache.working_set_blocks > percent(cache.capacity_blocks, CROWDED_PERCENT))
    }

    /// The cost of the wait for blocks there.
    pub(super) fn block_wait_us(&self) -> u64 {
        if self.has_blocks { 0 } else { percent(self.wait_us, BLOCK_WAIT_PERCENT) }
    }

    /// The part of a plan's cost that is the prefill node's alone, at its least.
    pub(super) const fn as_prefill_us(&self) -> u64 {
        self.queue_us
            + self.copy_us
            + self.recompute_us
            + self.move_us
            + self.evict_passing_us
            + self.compute_hot.prefill_us
            + self.compute_hot.stall_us
    }

    /// The part that is the decode node's alone, without the KV transfer.
    pub(super) const fn as_decode_us(&self) -> u64 {
        self.wait_us + self.decode_us + self.join_us + self.evict_staying_us
    }

    /// A KV transfer to it, at its own link's rate.
    pub(super) fn receive_us(&self) -> u64 {
        self.speed.transfer_us(self.missing_bytes) + self.move_us + self.resend_us
    }

    /// How long one that comes here has to wait.
    const fn busy_us(&self) -> u64 {
        match self.role {
            Role::Decode => self.queue_us + self.wait_us,
            _ => self.queue_us,
        }
    }
}

/// A node without a step model gets one from the speeds that it or its peers have measured.
fn speed_and_steps(node: &Candidate, context: &Context) -> (Speed, Steps) {
    let mut speed = Speed::of(&node.view, &context.costs);
    let mut work = node.work.unwrap_or(Work {
        sequences: node.view.load.running,
        used_blocks: node.view.load.used_blocks(),
        ..Work::default()
    });
    if work.times.is_known() {
        [speed.prefill_ns_per_token, speed.prefill_ps_per_pair] = prefill_rates(&StepCurve::from(&work.times));
        speed.decode_step_us = work.token_us(0, 0);
    } else {
        work.times = speed.step_times(work.sequences, &context.costs);
        work.backlog_us = speed.curve_us(node.view.load.queued_tokens, node.view.load.queued_pairs);
    }

    // A link that seems slow before anyone has measured it would never be tried.
    if !context.has_link_rate && node.timed().is_some() {
        speed.send_bytes_per_s = u64::MAX;
    } else if speed.send_bytes_per_s > context.costs.send_bytes_per_s / 8 {
        // A measured rate varies this much with the prompts that a node has sent.
        speed.send_bytes_per_s = context.costs.send_bytes_per_s;
    }
    (speed, Steps::new(node, &work, context))
}

/// One plan's cost, and whether its KV transfer leaves the sequence within the TPOT SLO. The two nodes are one for an aggregated plan.
pub(super) fn predict(prefill: &Terms, decode: &Terms, context: &Context, spread: &Spread) -> (Breakdown, bool) {
    let (Context { ask, costs, .. }, is_aggregated) = (context, prefill.node == decode.node);
    let (speed, queue_us) = (prefill.speed_to(decode), prefill.queue_us);
    let send_us = if is_aggregated { 0 } else { speed.transfer_us(decode.missing_bytes) };
    // Only senders measure their links. A faster node has more GPUs, and by default as many more data connections.
    let link_share = (decode.speed.prefill_ns_per_token as f64 / speed.prefill_ns_per_token.max(1) as f64).min(1.0);
    let inbound_us = ((decode.speed.transfer_us(decode.steps.inbound_bytes) as f64 * link_share) as u64).saturating_sub(queue_us);
    let link_us = send_us + inbound_us + prefill.zone().backlog_us(decode.zone(), queue_us);

    let tail_us = |compute: &Compute| if is_aggregated { 0 } else { speed.tail_us(link_us, compute.paced_us, ask.layers) };
    let all_us = |compute: &Compute| compute.prefill_us + compute.stall_us + tail_us(compute);
    let (own, side) = (&prefill.compute, spread.side(prefill.role));
    let saved_us = if side.percent == 0 { 0 } else { all_us(own).saturating_sub(all_us(&prefill.compute_hot)) };
    // The first token goes out before the KV transfer is done, and so without waiting for a row at `decode`.
    let prompt_wait_us = if is_aggregated || !prefill.has_blocks { prefill.wait_us } else { 0 };
    let forwarded_us =
        if is_aggregated { 0 } else { second_path_saves_us(prefill.candidate, decode.candidate, ask, &decode.speed) };
    let prefill_us = own.prefill_us.saturating_sub(forwarded_us).max(own.paced_us);
    let ttft_us = queue_us + prefill_us + prompt_wait_us;
    let evict_us =
        decode.evict_staying_us + if is_aggregated { 0 } else { prefill.evict_passing_us + prefill.move_us + decode.move_us };
    let is_paused = !is_aggregated && decode.candidate.timed().is_some();
    let pause_us = if is_paused { (tail_us(own) + decode.steps.step_us / 2) as f64 * context.per_token } else { 0.0 };
    let tpot_us = term(decode.steps.step_us + pause_us as u64);
    let slow_us = ask.slo.map_or(0, |slo| decode.steps.step_us.saturating_sub(slo.tpot_us)).saturating_mul(context.steps);
    let risk_us = (PAUSE_US * pause_us / context.period_us) as u64;
    let duplicate_us = prefill.recompute_us + if is_aggregated { 0 } else { decode.resend_us };
    let cost = Breakdown {
        queue_us,
        prefill_us,
        tail_us: tail_us(own),
        wait_us: decode.wait_us.max(decode.block_wait_us()).max(prefill.block_wait_us()),
        decode_us: decode.decode_us,
        harm_us: own.stall_us + decode.join_us + prefill.copy_us + evict_us + duplicate_us,
        slo_us: percent(ttft_us.saturating_sub(context.ttft_aim_us) + term(slow_us) + term(risk_us), costs.slo_percent),
        spread_us: side.worth_us(saved_us),
        ttft_us,
        tpot_us: if ask.max_new <= 1 { 0 } else { tpot_us.max(decode.gap_us) },
    };
    (cost, is_aggregated || tpot_us as f64 <= context.period_us)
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
