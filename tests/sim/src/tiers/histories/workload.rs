//! The clients: sessions whose turns add a little, their branches, and bursts of large prompts. Each request names the node that
//! really has the longest prefix.

use millrace_core::ids::{BlockHash, TokenId};
use millrace_core::message::{Assignment, Frame, LogitsOptions};

use super::files::{Stored, Volume};
use super::shape::BLOCK_TOKENS;
use super::truth::{Holder, Request, Route};
use super::{Action, Histories};
use crate::callers::{Caller, TENANTS};
use crate::event::Host;
use crate::memory::RESERVED_TOKENS;
use crate::tiers::HOSTS;

/// The host whose node computes the prompts of disaggregated requests.
const PREFILL_HOST: Host = 0;
/// The tenant of the bursts. It soon has so many blocks that their deletion takes a node several turns.
pub(super) const BULK_TENANT: usize = 2;
/// No request runs out of time.
const BUDGET_US: u64 = 500_000_000;

pub(super) struct Session {
    tenant: usize,
    /// All prompts and answers so far.
    tokens: Vec<TokenId>,
    /// Their blocks.
    pub blocks: Vec<BlockHash>,
    /// The node that decoded its last turn.
    home: Host,
}

/// What a client asks for.
struct Prompt {
    tenant: usize,
    tokens: Vec<TokenId>,
    answer_tokens: u64,
    session: Option<usize>,
}

impl Histories {
    pub(super) fn begin_workload(&mut self) {
        let system_prompt = self.random_tokens(self.shape.system_blocks * BLOCK_TOKENS as u64);
        for session in 0..self.shape.sessions {
            let blocks = self.world.random.between(self.shape.history_blocks);
            let mut tokens = system_prompt.clone();
            tokens.extend(self.random_tokens((blocks - self.shape.system_blocks) * BLOCK_TOKENS as u64));
            let home = self.world.random.pick(&[0, 1, 1, 2, 2]);
            self.sessions.push(Session { tenant: session % TENANTS.len(), tokens, blocks: Vec::new(), home });
            let after_us = self.world.random.below(20_000_000);
            self.schedule(after_us, Action::Turn(session));
        }
        self.schedule_burst();
    }

    pub(super) fn send_turn(&mut self, session: usize) {
        let added = self.world.random.between((4, 40));
        let added = self.random_tokens(added);
        let Session { tenant, home, ref tokens, .. } = self.sessions[session];
        let tokens = [&tokens[..], &added].concat();
        let ready = self.ready_hosts();
        // A router moves a turn above all when its node is full.
        let moves = if self.is_crowded(home) { 3 * self.shape.moves } else { self.shape.moves };
        let stays = ready.contains(&home) && !self.world.random.chance(moves);
        let host = if stays { home } else { self.other_host(home) };
        let can_transfer = host != PREFILL_HOST && ready.contains(&PREFILL_HOST);
        let route = if can_transfer && self.world.random.chance(self.shape.disaggregated) {
            Route { prefill: PREFILL_HOST, decode: host, holder: None }
        } else {
            Route::aggregated(host)
        };
        let answer_tokens = self.world.random.between((2, 12));
        self.send(Prompt { tenant, tokens, answer_tokens, session: Some(session) }, route);
    }

    pub(super) fn send_branch(&mut self, session: usize) {
        let kept_percent = self.world.random.between((30, 90)) as usize;
        let added = self.random_tokens(40);
        let Session { tenant, home, ref tokens, .. } = self.sessions[session];
        let tokens = [&tokens[..tokens.len() * kept_percent / 100], &added].concat();
        let route = Route::aggregated(self.other_host(home));
        self.reached.add("branches", 1);
        self.send(Prompt { tenant, tokens, answer_tokens: 4, session: None }, route);
    }

    /// Long answers keep the pool full, and may outgrow it, so that one of the sequences is preempted.
    pub(super) fn send_burst(&mut self) {
        let host = self.world.random.pick(&self.ready_hosts());
        let answer_tokens = self.world.random.pick(&[2, 100, 100]);
        let spare_blocks = self.world.random.pick(&[20, 20, 200]);
        let prompt_blocks = (self.shape.pool_blocks - spare_blocks) / 2;
        for _ in 0..2 {
            let tokens = self.random_tokens(prompt_blocks * BLOCK_TOKENS as u64);
            self.send(Prompt { tenant: BULK_TENANT, tokens, answer_tokens, session: None }, Route::aggregated(host));
        }
        self.reached.add("bursts", 1);
        self.schedule_burst();
    }

    /// A turn has ended. One that failed is asked again.
    pub(super) fn continue_session(&mut self, session: usize, request: Request) {
        if !request.is_answered() {
            return self.schedule(1_000_000, Action::Turn(session));
        }
        let has_room = request.blocks.len() as u64 + 50 < self.shape.context_blocks();
        self.sessions[session].home = request.route.decode;
        self.sessions[session].tokens = request.tokens;
        self.sessions[session].blocks = request.blocks;
        if self.world.random.chance(self.shape.branches) {
            let after_us = self.world.random.below(3_000_000);
            self.schedule(after_us, Action::Branch(session));
        }
        if has_room {
            let think_us_max = self.world.random.pick(&[3_000_000, 15_000_000, 15_000_000, 45_000_000]);
            let think_us = self.world.random.below(think_us_max);
            self.schedule(think_us, Action::Turn(session));
        }
    }

    fn schedule_burst(&mut self) {
        if let Some(gap_us) = self.shape.burst_gap_us {
            let after_us = self.world.random.between((gap_us / 4, gap_us));
            self.schedule(after_us, Action::Burst);
        }
    }

    fn send(&mut self, prompt: Prompt, mut route: Route) {
        let client = self.next_client(prompt.tenant);
        let mut ticket = self.world.ticket(client, prompt.tokens, prompt.answer_tokens as u32, &LogitsOptions::default());
        ticket.budget_us = BUDGET_US;
        if route.decode != route.prefill {
            ticket.decode = self.world.source(route.decode).map(|source| source.peer);
        }
        let mut answered = ticket.clone();
        answered.tokens.extend(self.world.answer(ticket.attempt));
        let mut blocks = self.world.names(&answered);
        // The last token of an answer has no KV.
        blocks.truncate((answered.tokens.len() - 1) / BLOCK_TOKENS);
        let stored = self.stored();
        if self.shape.has_fetches {
            route.holder = self.longest_holder(route.prefill, &blocks[..ticket.tokens.len() / BLOCK_TOKENS], &stored);
        }
        let mut request = Request::new(self.world.now, &answered, blocks, route);
        request.session = prompt.session;
        self.survey(&ticket, route, &stored);
        self.on_arrival(ticket.attempt, request, &stored);

        let mut assignment = Assignment::new(ticket);
        let reads = &mut assignment.options.reads;
        reads.holder = route.holder.and_then(|holder| Some((self.world.source(holder.host)?, holder.blocks as u32)));
        reads.decode_percent = self.world.random.pick(&[0, 50, 100]);
        self.world.say(route.prefill, Frame::Assignment(assignment));
    }

    /// The other node with the longest prefix, if that is longer than the prefix in the pool of `host`. Damaged files count, as they do
    /// in the KV index.
    fn longest_holder(&self, host: Host, blocks: &[BlockHash], stored: &Stored) -> Option<Holder> {
        let mut longest = None;
        let mut longest_blocks = self.pool_prefix(host, blocks);
        for other in self.ready_hosts().into_iter().filter(|other| *other != host) {
            let held = self.listed_prefix(other, blocks, stored);
            if held > longest_blocks {
                longest = Some(Holder { host: other, blocks: held });
                longest_blocks = held;
            }
        }
        longest
    }

    /// The leading blocks of a chain in a host's pool or on its disk.
    pub(super) fn listed_prefix(&self, host: Host, blocks: &[BlockHash], stored: &Stored) -> usize {
        let disk = Volume::Disk(host);
        let is_on_disk = |block: &&BlockHash| stored.on(disk).contains(block) || self.ledger.is_damaged(disk, block);
        let in_pool = self.pool_prefix(host, blocks);
        in_pool + blocks[in_pool..].iter().take_while(is_on_disk).count()
    }

    /// The number of a request of this tenant without a salt.
    fn next_client(&mut self, tenant: usize) -> u64 {
        loop {
            self.client += 1;
            let caller = Caller::of_client(self.client);
            if caller.tenant == tenant && caller.salt.is_empty() {
                return self.client;
            }
        }
    }

    /// Whether running sequences take most of a node's pool.
    pub(super) fn is_crowded(&self, host: Host) -> bool {
        let Some(node) = &self.world.hosts[host].node else { return false };
        u64::from(node.machine.batch().pool_stats().in_use) > self.shape.pool_blocks * 4 / 5
    }

    fn other_host(&mut self, host: Host) -> Host {
        let mut others = self.ready_hosts();
        others.retain(|other| *other != host);
        assert!(!others.is_empty(), "I3: no node but {} takes requests", HOSTS[host].0);
        self.world.random.pick(&others)
    }

    fn random_tokens(&mut self, count: u64) -> Vec<TokenId> {
        let ids = (RESERVED_TOKENS.into(), u64::from(self.world.plan.vocab) - 1);
        (0..count).map(|_| self.world.random.between(ids) as TokenId).collect()
    }
}
