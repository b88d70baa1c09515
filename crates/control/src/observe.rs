//! What becomes of one attempt, seen from the gateway: compares what nodes and tokens say with what was predicted.
//! `decisions` keeps the results for operators.

use std::time::Instant;

use crate::route::Decision;
use millrace_admin::routes::{Observed, Outcome};
use millrace_types::ids::{AttemptId, Epoch, NodeId};
use millrace_types::message::{AttemptFailed, HandoverStats, TenantWork, TokenOut};

use super::decisions::DecisionNo;

/// Blocks that were believed to be cached where requests went and that were, since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BeliefCounts {
    /// Believed, where prompts are computed.
    pub prefill_belief: u64,
    /// Found there.
    pub prefill_found: u64,
    /// Believed, where answers are decoded after a hand-over.
    pub decode_belief: u64,
    /// Found there.
    pub decode_found: u64,
}

/// A node and its incarnation.
pub type Who = (NodeId, Epoch);

/// What one message taught.
#[derive(Debug, Default)]
pub struct Learned {
    pub believed: Option<BeliefCounts>,
    pub observed: Option<(DecisionNo, Observed)>,
}

/// What is known of a decision when it is made.
#[derive(Debug)]
pub struct Plan {
    pub no: DecisionNo,
    pub attempt: AttemptId,
    pub decision: Box<Decision>,
    pub prefill: Who,
    /// Where it is decoded; `prefill` when that does it whole.
    pub decode: Who,
    pub tokens: u32,
    pub block_tokens: u32,
}

/// One running attempt.
#[derive(Debug)]
pub struct Watch {
    pub plan: Plan,
    pub placed: Instant,
    /// Its model's place among the served ones.
    pub(crate) model: usize,
    /// The node that its prefill node may fetch from.
    pub(crate) holder: Option<NodeId>,
    /// The last block of its prompt, if other samples can share that.
    pub(crate) prompt: Option<millrace_types::ids::BlockHash>,
    /// Another sample has its prompt's blocks on the same nodes.
    pub(crate) shares_prompt: bool,
    /// The part of its nodes' work that it belongs to.
    pub(crate) part: TenantWork,
    observed: Observed,
    /// Index and time of the token that the time between tokens counts from, and of the newest.
    steady: Option<(u32, Instant)>,
    newest: Option<(u32, Instant)>,
}

impl Watch {
    pub fn new(placed: Instant, plan: Plan) -> Self {
        Self {
            plan,
            placed,
            model: 0,
            holder: None,
            prompt: None,
            shares_prompt: false,
            part: TenantWork::default(),
            observed: Observed::default(),
            steady: None,
            newest: None,
        }
    }

    /// The blocks that it takes on a node. Those of a prompt that another sample has there do not count.
    pub(crate) fn own_blocks(&self) -> u32 {
        if self.shares_prompt { 1 } else { self.blocks() as u32 }
    }

    /// Blocks of the sequence, with the next token.
    pub fn blocks(&self) -> usize {
        (self.plan.tokens / self.plan.block_tokens) as usize + 1
    }

    /// A token.
    pub fn token(&mut self, now: Instant, token: &TokenOut) -> Learned {
        if token.attempt != self.plan.attempt {
            return Learned::default();
        }
        // Tokens come over two links: the one that brings the statistics may be overtaken.
        let mut learned = if self.observed.cached_tokens.is_none() { self.prompt(token) } else { Learned::default() };
        if self.newest.is_some_and(|(index, _)| token.index <= index) {
            return learned;
        }
        // Links report only some tokens of a steady stream.
        self.observed.tokens += self.steady.and(self.newest).map_or(1, |(index, _)| token.index - index);
        if self.newest.is_none() {
            self.observed.ttft_us = Some(us(self.placed, now));
            learned.observed = Some((self.plan.no, self.observed));
        } else if self.steady.is_none() {
            // The time before the second token is the hand-over's.
            self.steady = Some((token.index, now));
        }
        self.newest = Some((token.index, now));
        if token.finish.is_some() {
            learned.observed = Some(self.end(Outcome::Done));
        }
        learned
    }

    /// The first token of the attempt brings what its prompt took.
    fn prompt(&mut self, token: &TokenOut) -> Learned {
        let Some(stats) = &token.prefill else { return Learned::default() };
        let Plan { decision, tokens, block_tokens, .. } = &self.plan;
        let cached = stats.cached_tokens.min(*tokens);
        self.observed.cached_tokens = Some(cached);
        (self.observed.queue_us, self.observed.compute_us) = (Some(stats.queue_us), Some(stats.compute_us));
        let (prefill_belief, prefill_found) = (decision.prefill_cached_blocks.into(), (cached / block_tokens.max(&1)).into());
        let believed = Some(BeliefCounts { prefill_belief, prefill_found, ..BeliefCounts::default() });
        Learned { believed, observed: Some((self.plan.no, self.observed)) }
    }

    /// Whether the attempt has a KV transfer that has not been reported.
    pub(crate) fn awaits_report(&self) -> bool {
        self.plan.prefill != self.plan.decode && self.observed.exposed_us.is_none()
    }

    /// A hand-over ended well.
    pub fn handover(&mut self, stats: &HandoverStats) -> Learned {
        if stats.attempt != self.plan.attempt || self.observed.exposed_us.is_some() {
            return Learned::default();
        }
        (self.observed.had_blocks, self.observed.exposed_us) = (Some(stats.blocks_had), Some(stats.exposed_us));
        let Plan { no, decision, .. } = &self.plan;
        let (decode_belief, decode_found) = (decision.decode_cached_blocks.into(), stats.blocks_had.into());
        let believed = Some(BeliefCounts { decode_belief, decode_found, ..BeliefCounts::default() });
        Learned { believed, observed: Some((*no, self.observed)) }
    }

    /// A node gave up.
    pub fn failed(&mut self, failed: &AttemptFailed) -> Learned {
        let ours = failed.attempt == self.plan.attempt;
        Learned { observed: ours.then(|| self.end(Outcome::Failed)), ..Learned::default() }
    }

    /// It is over, if it was not already.
    pub fn end(&mut self, outcome: Outcome) -> (DecisionNo, Observed) {
        self.observed.outcome.get_or_insert(outcome);
        if let (Some((from, since)), Some((to, until))) = (self.steady, self.newest)
            && to > from
        {
            self.observed.tpot_us = Some(us(since, until) / u64::from(to - from));
        }
        (self.plan.no, self.observed)
    }
}

fn us(from: Instant, to: Instant) -> u64 {
    to.saturating_duration_since(from).as_micros() as u64
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::route::{Breakdown, Speed};
    use millrace_types::ids::RequestId;
    use millrace_types::message::{FailKind, Finish, PrefillStats};

    use super::*;

    const ATTEMPT: AttemptId = AttemptId { request: RequestId(4), attempt: 1 };

    fn watch(at: Instant) -> Watch {
        let speed = Speed { prefill_ns_per_token: 1_000_000, send_bytes_per_s: 1_000_000, handover_us: 2_000, ..Speed::default() };
        let decision = Decision {
            prefill: NodeId(1),
            decode: Some(NodeId(2)),
            prefill_cached_blocks: 3,
            decode_cached_blocks: 5,
            cost: Breakdown { tpot_us: 21_000, ..Breakdown::default() },
            prefill_speed: speed,
            decode_speed: speed,
            ties: 1,
            alternatives: vec![],
            exclusion_ignored: false,
        };
        let (prefill, decode, decision) = ((NodeId(1), Epoch(1)), (NodeId(2), Epoch(2)), Box::new(decision));
        Watch::new(at, Plan { no: 9, attempt: ATTEMPT, decision, prefill, decode, tokens: 100, block_tokens: 16 })
    }

    fn token(index: u32) -> TokenOut {
        TokenOut { attempt: ATTEMPT, index, token: 1, logprob: 0.0, prefill: None, finish: None }
    }

    #[test]
    fn the_first_token_tells_what_was_found_and_how_long_it_took() {
        let at = Instant::now();
        let mut watch = watch(at);
        let stats = PrefillStats { node: "p".into(), cached_tokens: 32, queue_us: 7, compute_us: 150_000 };
        let stranger = TokenOut { attempt: AttemptId::default(), ..token(0) };
        assert!(watch.token(at, &stranger).observed.is_none());
        let learned = watch.token(at + Duration::from_millis(200), &TokenOut { prefill: Some(stats), ..token(4) });
        assert_eq!(learned.believed, Some(BeliefCounts { prefill_belief: 3, prefill_found: 2, ..BeliefCounts::default() }));
        let (no, observed) = learned.observed.unwrap();
        assert_eq!((no, observed.ttft_us, observed.cached_tokens, observed.outcome), (9, Some(200_000), Some(32), None));
    }

    #[test]
    fn an_overtaken_first_token_still_tells_what_was_found() {
        let at = Instant::now();
        let mut watch = watch(at);
        assert!(watch.token(at, &token(5)).believed.is_none());
        let stats = PrefillStats { node: "p".into(), cached_tokens: 48, queue_us: 7, compute_us: 50_000 };
        let learned = watch.token(at + Duration::from_millis(3), &TokenOut { prefill: Some(stats), ..token(4) });
        assert_eq!(learned.believed, Some(BeliefCounts { prefill_belief: 3, prefill_found: 3, ..BeliefCounts::default() }));
        assert_eq!(learned.observed.unwrap().1.ttft_us, Some(0));
    }

    #[test]
    fn steady_tokens_tell_the_step_and_the_last_ends_it() {
        let at = Instant::now();
        let mut watch = watch(at);
        let time = |index: u32| at + Duration::from_millis(if index == 0 { 100 } else { 900 + u64::from(index) * 30 });
        for index in 0..40 {
            watch.token(time(index), &token(index));
        }
        watch.token(time(41), &token(39)); // a repeat
        let last = watch.token(time(40), &TokenOut { finish: Some(Finish::Stop), ..token(40) });
        let (_, observed) = last.observed.unwrap();
        assert_eq!((observed.outcome, observed.tokens, observed.tpot_us), (Some(Outcome::Done), 41, Some(30_000)));
        assert_eq!(watch.end(Outcome::Dropped).1, observed, "an end is an end");
    }

    #[test]
    fn a_hand_over_counts_once_and_for_what_it_moved() {
        let mut watch = watch(Instant::now());
        let stats = HandoverStats {
            attempt: ATTEMPT,
            node: "d".into(),
            bytes: 100_000,
            blocks_sent: 2,
            blocks_had: 4,
            transfer_us: 1,
            exposed_us: 30_000,
        };
        let learned = watch.handover(&stats);
        assert_eq!(learned.believed, Some(BeliefCounts { decode_belief: 5, decode_found: 4, ..BeliefCounts::default() }));
        assert!(watch.handover(&stats).believed.is_none());
        let failed = AttemptFailed { attempt: ATTEMPT, kind: FailKind::Engine, detail: String::new() };
        assert_eq!(watch.failed(&failed).observed.unwrap().1.outcome, Some(Outcome::Failed));
    }
}
