//! One sequence of a batch: its tokens, how far they are computed, its block table, and when its answer is at its end.
//! It decides nothing about other sequences or about room.

use alloc::vec::Vec;

use millrace_types::identity::{Chain, Owner};
use millrace_types::ids::{AttemptId, BlockHash, SlotRef, Time, TokenId};
use millrace_types::limits::ROOM_WAIT_MAX_US;
use millrace_types::message::{Assignment, Finish, PrefillStats};
use millrace_types::planted::{Bug, planted};
use millrace_types::sampling::Sampling;

use crate::batch::BatchConfig;
use crate::batch::adapters::Lease;
use crate::batch::gaps::Gap;
use crate::batch::options::Extras;
use crate::batch::pace::Clock;
use crate::batch::priority::Priority;
use crate::batch::trials::Suspect;
use crate::batch::windows::Held;
use crate::pool::{Pool, Published};
use crate::speculate::Drafts;

/// Where a sequence stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Has no slots and wants some.
    Waiting,
    /// Has slots for every known token but perhaps the newest; computes.
    Running,
    /// Has slots for every known token, and waits while storage or another node fills some.
    Loading,
    /// Has slots that the hand-over writes.
    Receiving,
    /// Has slots that the hand-over reads.
    Held,
    /// Ended for a reason of ours, but the hand-over may still read its slots.
    Retired,
    /// Ended, but the step in flight uses its slots.
    Doomed,
}

/// A sequence's part in a KV transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transfer {
    /// The sequence decodes here, and no KV is on its way.
    None,
    /// The prompt is computed elsewhere and has not arrived. The sequence has waited for blocks since `room_asked`, or has them.
    Inbound { room_asked: Time },
    /// The answer is decoded elsewhere, and the KV transfer has not begun.
    Outbound,
    /// The answer is decoded elsewhere, and the sender reads the sequence's blocks.
    Sending,
}

/// Whether a sequence loads its KV into host memory before its blocks count on the device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HostLoad {
    Untried,
    /// The blocks do not count on the device.
    UnderWay,
    /// The sequence has had its one such load. From then on it waits for the device first, like any other.
    Used,
}

/// The latency targets of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slo {
    /// When the gateway got the request.
    pub requested: Time,
    /// When the first token is due by the TTFT SLO.
    pub first_due: Option<Time>,
    /// The tenant's SLOs; 0 for none. The flex tier has no TPOT SLO.
    pub ttft_us: u64,
    pub tpot_us: u64,
}

/// What a prompt has cost on this node, which its first token reports.
#[derive(Debug)]
pub(super) struct Prefill {
    pub arrived: Time,
    pub first_step: Option<Time>,
    pub cached_tokens: u32,
    /// Leading tokens that were computed, or found, before a preemption.
    reached: usize,
    /// The next token out is the attempt's first from this node's own prefill.
    pub stats_due: bool,
}

impl Prefill {
    /// The cost of the prompt, once, with the first token.
    pub fn take_stats(&mut self, now: Time) -> Option<PrefillStats> {
        let first_step = self.first_step.filter(|_| core::mem::take(&mut self.stats_due))?;
        Some(PrefillStats {
            cached_tokens: self.cached_tokens,
            queue_us: first_step.since(self.arrived),
            compute_us: now.since(first_step),
            ..PrefillStats::default()
        })
    }
}

#[derive(Debug)]
pub(super) struct Sequence {
    pub attempt: AttemptId,
    pub owner: Owner,
    pub phase: Phase,
    pub deadline: Time,
    pub sampling: Sampling,
    pub extras: Option<Extras>,

    pub prompt_tokens: usize,
    /// All known tokens: the prompt, what was delivered, what was sampled.
    pub tokens: Vec<TokenId>,
    /// How many of `tokens` have their KV in the table.
    pub computed: usize,
    pub block_tokens: usize,
    pub table: Vec<SlotRef>,
    pub held: Held,
    /// Hashes of the full blocks of `tokens`.
    pub names: Vec<BlockHash>,
    chain: Chain,
    /// Leading full blocks that were offered to the cache.
    published: usize,

    pub priority: Priority,
    /// The granted priority of its assignment. `priority` is more urgent while it is light.
    pub granted_priority: i32,
    /// It continues a session.
    pub is_turn: bool,
    /// See [`Assignment::light`].
    pub is_light: bool,
    /// When the sequence arrived, or was last preempted.
    pub waits_since: Time,
    /// Times that it was preempted for a more urgent sequence.
    pub gave_way: u8,
    pub slo: Slo,
    pub clock: Clock,
    pub prefill: Prefill,

    /// The sequence has a row in a step in flight.
    pub in_flight: bool,
    /// The sequence ended before its row in a step ahead began.
    pub drops_results: bool,
    /// The sequence is about to migrate, and computes nothing more.
    pub is_paused: bool,
    pub transfer: Transfer,
    pub lease: Lease,
    pub suspect: Option<Suspect>,

    /// In [`Phase::Loading`]: the node has been asked to load the blocks.
    pub is_load_asked: bool,
    /// How many of `tokens` will have their KV in the table if the load succeeds.
    pub expected: usize,
    pub host_load: HostLoad,
    pub gap: Gap,

    pub drafts: Drafts,
    /// The positions that a head had blocks for when it was last asked for a draft.
    pub head_end: Option<usize>,

    /// See [`Assignment::is_background`].
    pub is_background: bool,
    /// The first block of a background sequence that was not cached when it arrived.
    pub background_first_new: usize,
}

impl Sequence {
    /// One that waits. O(tokens): names all full blocks.
    pub fn new(now: Time, assignment: Assignment, config: &BatchConfig, receives: bool) -> Self {
        let Assignment {
            ticket,
            options,
            priority,
            granted_priority,
            light,
            suspicion,
            ttft_slo_us,
            tpot_slo_us,
            waited_us,
            short_answer_tokens,
            is_background,
            ..
        } = assignment;
        let block_tokens = usize::from(config.block_tokens);
        let mut chain = Chain::new(ticket.tenant_key, &config.fingerprint, &ticket.cache_salt).with_images(&options.images);
        let names = ticket.tokens.chunks_exact(block_tokens).map(|block| chain.push(block)).collect();
        let transfer = match (receives, &ticket.decode) {
            (true, _) => Transfer::Inbound { room_asked: now },
            (false, Some(_)) => Transfer::Outbound,
            (false, None) => Transfer::None,
        };
        Self {
            attempt: ticket.attempt,
            phase: Phase::Waiting,
            deadline: now.after(ticket.budget_us),
            slo: Slo {
                requested: Time(now.0.saturating_sub(waited_us)),
                first_due: (ttft_slo_us > 0).then(|| now.after(ttft_slo_us.saturating_sub(waited_us))),
                ttft_us: ttft_slo_us,
                tpot_us: if granted_priority > 0 { 0 } else { tpot_slo_us },
            },
            clock: Clock::new(
                ticket.delivered(),
                short_answer_tokens.min(ticket.sampling.max_new.saturating_sub(ticket.delivered())),
            ),
            priority: Priority { granted: if light { granted_priority.min(-1) } else { granted_priority }, own: priority },
            granted_priority,
            is_turn: false,
            is_light: light,
            is_background,
            background_first_new: 0,
            waits_since: now,
            gave_way: 0,
            in_flight: false,
            is_paused: false,
            drops_results: false,
            lease: Lease::new(options.adapter.as_ref()),
            is_load_asked: false,
            host_load: HostLoad::Untried,
            suspect: Suspect::new(suspicion, ticket.tokens.len()),
            transfer,
            extras: Extras::of(options, &ticket, receives),
            sampling: ticket.sampling,
            drafts: Drafts::default(),
            head_end: None,
            prompt_tokens: if planted(Bug::ResumeIndex) { ticket.tokens.len() } else { ticket.prompt_tokens as usize },
            tokens: ticket.tokens,
            computed: 0,
            expected: 0,
            table: Vec::new(),
            held: Held::default(),
            names,
            chain,
            owner: ticket.tenant_key.owner(),
            published: 0,
            block_tokens,
            gap: Gap::default(),
            prefill: Prefill { arrived: now, first_step: None, cached_tokens: 0, reached: 0, stats_due: !receives },
        }
    }

    /// Whether the prompt is computed elsewhere and has not arrived.
    pub const fn receives(&self) -> bool {
        matches!(self.transfer, Transfer::Inbound { .. })
    }

    /// Whether the answer is decoded elsewhere. Such a sequence is held after its first token, and is never preempted, since the sender
    /// reads its blocks.
    pub const fn sends(&self) -> bool {
        matches!(self.transfer, Transfer::Outbound | Transfer::Sending)
    }

    /// Whether the sequence has blocks, and tokens left to compute here.
    pub const fn is_seated(&self) -> bool {
        matches!(self.phase, Phase::Running | Phase::Loading | Phase::Receiving)
    }

    /// Whether the sequence has anything left to compute here.
    pub fn is_live(&self) -> bool {
        self.is_seated() || self.phase == Phase::Waiting
    }

    /// Whether the sequence is left out of ordinary steps: for a token mask, its adapter, its trial or a migration, or as background work.
    pub fn sits_out(&self) -> bool {
        self.lacks_a_mask() || self.lacks_its_adapter() || self.awaits_trial() || self.is_paused || self.is_background
    }

    /// When time ends it: at its deadline, or earlier while it waits to be received. What has ended waits for others, not for time.
    pub fn until(&self) -> Option<Time> {
        match (self.phase, self.transfer) {
            (Phase::Retired | Phase::Doomed, _) => None,
            (Phase::Waiting, Transfer::Inbound { room_asked }) => Some(self.deadline.min(room_asked.after(ROOM_WAIT_MAX_US))),
            _ => (!planted(Bug::DeadlineForgotten)).then_some(self.deadline),
        }
    }

    /// Tokens known and not computed.
    pub fn pending(&self) -> usize {
        self.tokens.len() - self.computed
    }

    /// Blocks that the known tokens need.
    pub fn blocks(&self) -> usize {
        self.tokens.len().div_ceil(self.block_tokens)
    }

    /// Whether it is to go on and has no place for its newest token.
    pub fn lacks_a_block(&self) -> bool {
        self.phase == Phase::Running && self.table.len() < self.blocks()
    }

    /// Blocks of growth that should stay free for it: at most `headroom`, at most what its answer can fill, less what it has.
    pub fn headroom(&self, headroom: usize, context_max: usize) -> usize {
        let tokens_max = (self.prompt_tokens.saturating_add(self.sampling.max_new as usize)).min(context_max);
        let growth = tokens_max.div_ceil(self.block_tokens).saturating_sub(self.blocks());
        growth.min(headroom).saturating_sub(self.table.len().saturating_sub(self.blocks()))
    }

    /// Tokens of the answer so far: the index of the next.
    pub fn answered(&self) -> u32 {
        (self.tokens.len() - self.prompt_tokens) as u32
    }

    /// Appends a drawn token.
    pub fn push(&mut self, token: TokenId) {
        self.tokens.push(token);
        if self.tokens.len().is_multiple_of(self.block_tokens) {
            let block = &self.tokens[self.tokens.len() - self.block_tokens..];
            self.names.push(self.chain.push(block));
        }
    }

    /// Whether the newest token ends the answer, and why. Only one that goes on needs a place for it.
    pub fn finish(&self, context_max: u32) -> Option<Finish> {
        let end = self.tokens.last().is_some_and(|&token| self.sampling.is_end(token)) && !planted(Bug::EndUnseen);
        let full = self.answered() >= self.sampling.max_new || self.tokens.len() > context_max as usize;
        if end { Some(Finish::Stop) } else { full.then_some(Finish::Length) }
    }

    /// Names of all blocks of the known tokens, the unfinished last one's included.
    pub fn all_names(&self) -> Vec<BlockHash> {
        let mut names = self.names.clone();
        let rest = &self.tokens[self.names.len() * self.block_tokens..];
        if !rest.is_empty() {
            names.push(self.chain.tail(rest));
        }
        names
    }

    /// Has a table now, whose first `cached` blocks are computed.
    pub fn seat(&mut self, table: Vec<SlotRef>, cached: usize) {
        (self.table, self.computed, self.published) = (table, cached * self.block_tokens, cached);
        self.is_load_asked = false;
        self.gap.end = None;
        if self.prefill.first_step.is_none() {
            (self.prefill.cached_tokens, self.prefill.reached) = (0, 0);
        }
        // After a preemption it finds what it computed itself, and what others have computed since.
        let found = if planted(Bug::UsageWrong) { self.tokens.len() } else { self.computed };
        self.prefill.cached_tokens += found.saturating_sub(self.prefill.reached) as u32;
    }

    /// Its first `blocks` blocks are in place now. They count as cached, unless it had them before a preemption.
    pub fn found(&mut self, blocks: usize) {
        let tokens = blocks * self.block_tokens;
        self.prefill.cached_tokens += tokens.saturating_sub(self.computed.max(self.prefill.reached)) as u32;
        (self.computed, self.expected) = (tokens, 0);
    }

    /// Has no table any more: everything is to be computed again.
    pub fn unseat(&mut self) {
        self.prefill.reached = self.prefill.reached.max(self.computed);
        if !planted(Bug::RecomputeSkipped) {
            (self.computed, self.published) = (0, 0);
        }
    }

    /// Offers newly completed full blocks to the cache. When the block before one is gone, which another sequence had cached
    /// and this one holds too, its whole run is offered again.
    pub fn publish(&mut self, pool: &mut Pool) {
        let ahead = if planted(Bug::PublishEarly) { self.block_tokens } else { 0 };
        let full = (self.computed + ahead).min(self.tokens.len()) / self.block_tokens;
        for block in self.published..full {
            if self.offer(pool, block) == Published::Orphan {
                for earlier in 0..=block {
                    self.offer(pool, earlier);
                }
            }
        }
        self.published = full;
    }

    pub(super) fn offer(&self, pool: &mut Pool, block: usize) -> Published {
        if pool.windows().is_some_and(|windows| self.values_window(windows, block)) {
            pool.value_window(self.table[block]);
        }
        let parent = block.checked_sub(1).map(|before| self.names[before]);
        pool.publish(self.table[block], parent, self.names[block], self.owner)
    }

    pub fn check(&self) {
        let (id, block_tokens) = (self.attempt, self.block_tokens);
        assert_eq!(self.names.len(), self.tokens.len() / block_tokens, "names of {id}");
        assert!(self.computed <= self.tokens.len() && self.published * block_tokens <= self.computed, "{id}: computed past known");
        assert!(self.phase != Phase::Receiving || self.receives(), "{id} has blocks for a KV transfer that is not its own");
        assert!(self.phase != Phase::Held || self.sends(), "{id} is held for no KV transfer");
        match self.phase {
            Phase::Waiting => assert!(self.table.is_empty() && self.computed == 0, "{id} waits with slots"),
            Phase::Running | Phase::Loading => {
                assert!(self.pending() > 0, "{id} has nothing to compute");
                assert!(self.table.len() * block_tokens >= self.tokens.len() - 1, "the table of {id} is short");
            }
            Phase::Receiving | Phase::Held | Phase::Retired | Phase::Doomed => {
                assert!(self.table.len() * block_tokens >= self.computed, "the table of {id} is short");
            }
        }
    }
}
