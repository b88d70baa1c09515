//! What clients ask: sessions whose turns add a little, their branches, and bursts of large prompts.

use std::rc::Rc;

use millrace_types::ids::{BlockHash, Time, TokenId};

use super::clients::{Ask, Call};
use super::{Action, Histories};
use crate::callers::TENANTS;
use crate::event::{Client, Host};
use crate::memory::RESERVED_TOKENS;
use crate::tiers::HOSTS;

/// The tenant of the bursts. It soon has so many blocks that their deletion takes a node several turns.
pub(super) const BULK_TENANT: usize = 2;
/// The length of a turn's answer.
const ANSWER_TOKENS: (u64, u64) = (2, 12);
/// Between a session's last two turns.
const CLOSING_PAUSE_US: u64 = 3_000_000;
/// The longest time to the first token of its last turn, in a cluster that is idle and healthy.
const CLOSING_TTFT_US_MAX: u64 = 2_000_000;

pub(super) struct Session {
    tenant: usize,
    /// All prompts and answers so far.
    tokens: Vec<TokenId>,
    /// The blocks of its last turn.
    pub blocks: Rc<[BlockHash]>,
    /// When that turn began.
    pub last_turn: Time,
    /// The host that decoded it.
    home: Option<Host>,
}

impl Histories {
    /// Sessions take turns from now until `busy_until`. Their first ones are spread over so many microseconds.
    pub(super) fn begin_workload(&mut self, spread_us: u64) {
        let system_prompt = self.text(self.habits.system_tokens);
        for length in self.habits.history_tokens.clone() {
            let session = self.sessions.len();
            let tokens = [system_prompt.clone(), self.text(length - self.habits.system_tokens)].concat();
            self.sessions.push(Session {
                tenant: session % TENANTS.len(),
                tokens,
                blocks: Rc::new([]),
                last_turn: Time(0),
                home: None,
            });
            let after_us = self.world.random.below(spread_us);
            self.schedule(after_us, Action::Turn(session));
        }
        self.schedule_burst();
    }

    pub(super) fn send_turn(&mut self, session: usize) -> Client {
        let added = self.world.random.between(self.habits.turn_tokens);
        let added = self.text(added);
        let Session { tenant, home, ref tokens, .. } = self.sessions[session];
        let tokens = [&tokens[..], &added].concat();
        // A turn moves above all when its node is full.
        let moves = if home.is_some_and(|home| self.is_crowded(home)) { 3 * self.habits.moves } else { self.habits.moves };
        let cordoned = Vec::from_iter(home.filter(|_| !self.is_late() && self.world.random.chance(moves)));
        let answer_tokens = self.world.random.between(ANSWER_TOKENS) as u32;
        self.send(Ask { tenant, tokens, answer_tokens, cordoned, ..Ask::default() }, Some(session))
    }

    pub(super) fn send_branch(&mut self, session: usize) {
        let kept_percent = self.world.random.between((30, 90)) as usize;
        let added = self.text(40);
        let Session { tenant, home, ref tokens, .. } = self.sessions[session];
        let tokens = [&tokens[..tokens.len() * kept_percent / 100], &added].concat();
        self.reached.add("branches", 1);
        self.send(Ask { tenant, tokens, answer_tokens: 4, cordoned: Vec::from_iter(home), ..Ask::default() }, None);
    }

    /// Two prompts take almost all of one pool. Long answers keep it full, and may outgrow it, so that one of them is preempted.
    pub(super) fn send_burst(&mut self) {
        let host = self.world.random.below(HOSTS.len() as u64) as Host;
        let answer_tokens = self.world.random.pick(&[2, 100, 100]);
        let spare_blocks = self.world.random.pick(&[20, 20, 200]);
        let prompt_blocks = u64::from(self.world.plan.slots - spare_blocks) / 2;
        for _ in 0..2 {
            let tokens = self.text(prompt_blocks * self.block_tokens() as u64);
            let cordoned = (0..HOSTS.len()).filter(|other| *other != host).collect();
            self.send(Ask { tenant: BULK_TENANT, tokens, answer_tokens, cordoned, ..Ask::default() }, None);
        }
        self.reached.add("bursts", 1);
        self.schedule_burst();
    }

    /// A session's turn has been answered.
    pub(super) fn continue_session(&mut self, number: usize, call: &Call) {
        let session = &mut self.sessions[number];
        session.home = Some(call.answer.host);
        session.tokens = [&call.ask.tokens[..], &call.answer.tokens].concat();
        session.blocks = call.blocks.clone();
        session.last_turn = call.began;
        // The next turn and the two closing ones must fit.
        let final_tokens = session.tokens.len() as u64 + 4 * (self.habits.turn_tokens.1 + ANSWER_TOKENS.1);
        let context_blocks = self.world.hardware.device_blocks.unwrap_or(self.world.plan.slots);
        if self.world.random.chance(self.habits.branches) {
            let after_us = self.world.random.below(3_000_000);
            self.schedule(after_us, Action::Branch(number));
        }
        if final_tokens < u64::from(context_blocks) * self.block_tokens() as u64 {
            let range = self.world.random.pick(&self.habits.think_us);
            let think_us = self.world.random.between(range);
            self.schedule(think_us, Action::Turn(number));
        }
    }

    /// Each session takes two more turns. Whatever has happened before, the second must hit at once.
    pub(super) fn take_closing_turns(&mut self) {
        // A prefill node lacks the last answer, and no block holds the last few tokens.
        let new_tokens_max = self.habits.turn_tokens.1 + ANSWER_TOKENS.1 + 2 * self.block_tokens() as u64;
        for session in 0..self.sessions.len() {
            let first = self.send_turn(session);
            self.await_answer(first);
            self.pass(CLOSING_PAUSE_US);
            let second = self.send_turn(session);
            let answer = self.await_answer(second);
            let computed_tokens = answer.computed_tokens;
            assert!(
                computed_tokens <= new_tokens_max,
                "I22: request {second} computes {computed_tokens} tokens in a healthy cluster"
            );
            assert!(answer.ttft_us <= CLOSING_TTFT_US_MAX, "I22: request {second} waits {} us in an idle cluster", answer.ttft_us);
            self.reached.add("closing turns that hit", 1);
        }
    }

    /// So many random tokens.
    pub(super) fn text(&mut self, tokens: u64) -> Vec<TokenId> {
        let ids = (RESERVED_TOKENS.into(), u64::from(self.world.plan.vocab) - 1);
        (0..tokens).map(|_| self.world.random.between(ids) as TokenId).collect()
    }

    /// Whether running sequences take most of a node's pool.
    pub(super) fn is_crowded(&self, host: Host) -> bool {
        let Some(node) = &self.world.hosts[host].node else { return false };
        node.machine.batch().pool_stats().in_use > self.world.plan.slots * 4 / 5
    }

    fn schedule_burst(&mut self) {
        if let Some(gap_us) = self.habits.burst_gap_us {
            let after_us = self.world.random.between((gap_us / 4, gap_us));
            self.schedule(after_us, Action::Burst);
        }
    }
}
