//! Sizes the prefill chunks of a step, so that it ends by the earliest deadline of its tokens.
//!
//! ```text
//! due(first token) = arrival at the gateway + TTFT SLO
//! due(token n + 1) = time of the first token + n * AIM * TPOT SLO
//! ```
//!
//! Each sequence has its tenant's SLO, so a step is only as short as the sequences in it need.
//!
//! A sequence may make up for the wait before its second token over a short answer. Otherwise each KV transfer that arrives would stop
//! all prompts until its own sequence had caught up.
//!
//! Prompts get the time that decoding leaves. Where that is too little for an efficient chunk, the step only decodes, and its
//! sequences save up time for a later one. The budget is time, not tokens, because a token deep in a context costs more.
//!
//! The sequences of other data-parallel ranks wait for this one's step too. Their deadlines are not known here, so while they decode,
//! each step keeps to the time of one token. While they only compute prompts, it keeps to the time of their steps.

use millrace_types::engine::RoundLoad;
use millrace_types::ids::{AttemptId, Time};
use millrace_types::message::{Assignment, StepTimes};
use millrace_types::message::{StepCurve, StepShape};
use millrace_types::planted::{Bug, planted};
use millrace_types::search::largest;
use millrace_types::slo::TPOT_AIM;

use super::schedule::{ROW_TOKENS_MAX, chunk};
use super::sequence::{Phase, Sequence};
use super::{Batch, Rank};

/// The longest step beside decoding sequences, in TPOT SLOs.
const STEP_MAX: f64 = 2.0;
/// A sequence that is behind by more than this many tokens starts afresh, or it would hold up prompts for long.
const BEHIND_TOKENS_MAX: f64 = 64.0;
/// Where decoding alone misses the SLO, prompts may still make a step this much longer.
const OVERRUN: f64 = 1.25;
/// Tokens that a step may always have under a target that is no SLO.
const UNPROMISED_TOKENS: usize = 512;
/// A new prompt waits for the step in progress, so a large step takes at most this share of the TTFT SLO.
const TTFT_SHARE: f64 = 0.125;

/// The limits of the next step, and what the node has measured.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pace {
    /// The tightest SLOs of the sequences; 0 for none.
    tpot_slo_us: u64,
    ttft_slo_us: u64,
    /// That of the newest assignment.
    step_target_us: u64,
    /// `None` before the first prompt.
    pub(super) curve: Option<StepCurve>,
    /// Whether a step without prompts has been timed. Until then, the curve has no fixed time.
    pub(super) knows_decode: bool,
    tokens_per_step: f64,
    other_ranks: RoundLoad,
}

impl Pace {
    pub(super) const fn follow(&mut self, assignment: &Assignment) {
        self.step_target_us = assignment.step_target_us;
    }

    pub(super) const fn tpot_slo_us(&self) -> u64 {
        self.tpot_slo_us
    }

    /// The mean time between two tokens that it aims at.
    fn token_us(&self) -> f64 {
        TPOT_AIM * self.tpot_slo_us as f64
    }

    /// The share of its prefill speed that the node has beside these sequences.
    pub(super) fn speed(&self, curve: &StepCurve, decoding: StepShape) -> f64 {
        curve.speed(decoding, if self.tpot_slo_us > 0 { self.token_us() * self.tokens_per_step } else { f64::MAX })
    }
}

/// What is left for prompts in one step.
pub(super) struct ChunkBudget {
    curve: StepCurve,
    shape: StepShape,
    limit_us: f64,
    /// Tokens of the first chunk: with fewer than the one it waits, and the other it gets whatever they take.
    worthwhile_tokens: usize,
    sure_tokens: usize,
    /// Bounds the memory for activations.
    pub(super) tokens_max: usize,
}

impl Batch {
    pub(crate) const fn set_step_times(&mut self, curve: Option<StepCurve>, knows_decode: bool, tokens_per_step: f64) {
        (self.pace.curve, self.pace.tokens_per_step) = (curve, tokens_per_step);
        self.pace.knows_decode = knows_decode;
    }

    pub(crate) const fn set_other_ranks(&mut self, load: RoundLoad) {
        self.pace.other_ranks = load;
    }

    /// Whether sequences of other data-parallel ranks wait for each step of this one.
    pub(super) const fn other_ranks_decode(&self) -> bool {
        self.pace.other_ranks.sequences > 0
    }

    /// Another node has sent the first token of a sequence that decodes here.
    pub(super) fn first_token_sent(&mut self, attempt: AttemptId) {
        if let Some(&rank) = self.ranks.get(&attempt) {
            let now = self.now;
            self.sequence(rank).clock.sent(now, 0);
        }
    }

    /// Takes the SLOs of the sequences that the next step concerns.
    pub(super) fn follow_slos(&mut self) {
        let tighter = |least_us: u64, us: u64| if least_us == 0 || (1..least_us).contains(&us) { us } else { least_us };
        let (mut decoding_us, mut any_us, mut ttft_us, mut decodes) = (0, 0, 0, false);
        for sequence in self.sequences.values().filter(|s| !s.is_background) {
            any_us = tighter(any_us, sequence.slo.tpot_us);
            ttft_us = tighter(ttft_us, sequence.slo.ttft_us);
            if sequence.phase == Phase::Receiving || sequence.phase == Phase::Running && sequence.pending() == 1 {
                decoding_us = tighter(decoding_us, sequence.slo.tpot_us);
                decodes = true;
            }
        }

        // The SLOs on other data-parallel ranks are not known here, so those of this rank's prompts stand in for them.
        self.pace.tpot_slo_us = if decodes && !self.other_ranks_decode() { decoding_us } else { any_us };
        self.pace.ttft_slo_us = ttft_us;
    }

    /// Gives new deadlines to the sequences that cannot catch up with theirs.
    pub(super) fn forgive_delays(&mut self) {
        let now = self.now;
        for sequence in self.sequences.values_mut().filter(|s| s.phase == Phase::Running) {
            let left = f64::from(sequence.sampling.max_new.saturating_sub(sequence.answered()));
            if sequence.slack_us(now).is_some_and(|slack_us| -slack_us > sequence.token_us() * left.min(BEHIND_TOKENS_MAX)) {
                sequence.clock = Clock { started: Some(now), ..Clock::new(sequence.answered().saturating_sub(1), 0) };
            }
        }
    }

    /// The time until a sequence's next token is due. `None` without a TPOT SLO, and before its first.
    pub(super) fn token_slack_us(&self, sequence: &Sequence) -> Option<f64> {
        sequence.slack_us(self.now)
    }

    pub(super) fn decoding_shape(&self, decoding: &[(Rank, usize)]) -> StepShape {
        let context = decoding.iter().map(|(rank, _)| self.sequences[rank].computed).sum::<usize>();
        StepShape::decoding(decoding.len() as f64, context as f64)
    }

    /// The budget of a step that decodes `shape`, while all of `decoding` wait for a token. `None` if nothing limits its time.
    pub(super) fn chunk_budget(&self, decoding: &[(Rank, usize)], shape: StepShape, is_overdue: bool) -> Option<ChunkBudget> {
        let Pace { tpot_slo_us, step_target_us, ttft_slo_us, .. } = self.pace;
        let decodes = !decoding.is_empty() || self.other_ranks_decode();
        let shares_round = !decodes && self.pace.other_ranks.prompt_tokens > 0;
        let curve =
            self.pace.curve.filter(|_| shares_round || tpot_slo_us > 0 || ttft_slo_us > 0 || step_target_us > 0 && decodes)?;
        let mut budget = ChunkBudget {
            curve,
            shape,
            limit_us: f64::MAX,
            worthwhile_tokens: 0,
            sure_tokens: self.config.block_tokens.into(),
            tokens_max: self.paced_tokens_max(&curve, !decoding.is_empty()),
        };
        if tpot_slo_us > 0 {
            self.meet_deadlines(&mut budget, decoding, is_overdue);
            budget.limit_us = budget.limit_us.min(self.other_ranks_limit_us(&curve));
        } else if step_target_us > 0 && decodes {
            (budget.limit_us, budget.sure_tokens) = (step_target_us as f64, UNPROMISED_TOKENS.max(budget.sure_tokens));
        }
        if shares_round {
            budget.limit_us = budget.limit_us.min(self.even_round_us(&curve));
        }
        Some(budget)
    }

    /// The time that a step may take while other ranks compute prompts too: that of their longest last step, or of a chunk at full speed.
    fn even_round_us(&self, curve: &StepCurve) -> f64 {
        let RoundLoad { prompt_tokens, pairs, .. } = self.pace.other_ranks;
        let others = StepShape { prompt_tokens: prompt_tokens as f64, pairs: pairs as f64, ..StepShape::default() };
        curve.step_us(others).max(curve.step_us(StepShape::default().with_chunk(0, StepTimes::FULL_TOKENS)))
    }

    /// The time of a step that only decodes, on this rank or on a slower one of its group.
    pub(super) fn slowest_decode_us(&self, curve: &StepCurve, decoding: StepShape) -> f64 {
        let RoundLoad { sequences, context_tokens, .. } = self.pace.other_ranks;
        curve.step_us(decoding).max(curve.decode_us(sequences as f64, context_tokens as f64))
    }

    fn other_ranks_limit_us(&self, curve: &StepCurve) -> f64 {
        if !self.other_ranks_decode() {
            return f64::MAX;
        }
        let RoundLoad { sequences, context_tokens, .. } = self.pace.other_ranks;
        let decode_us = curve.decode_us(sequences as f64, context_tokens as f64);
        (self.pace.token_us() * self.pace.tokens_per_step).max(OVERRUN * decode_us)
    }

    fn paced_tokens_max(&self, curve: &StepCurve, decodes: bool) -> usize {
        let Pace { tpot_slo_us, ttft_slo_us, .. } = self.pace;
        let may_grow = decodes && tpot_slo_us > 0 && self.config.prompt_step_us > 0;
        let most = (self.config.step_tokens_max as usize).max(if may_grow { ROW_TOKENS_MAX as usize } else { 0 });
        let in_time = if ttft_slo_us > 0 { (TTFT_SHARE * ttft_slo_us as f64 / curve.token_us()) as usize } else { usize::MAX };
        most.min(in_time.max(ROW_TOKENS_MAX as usize))
    }

    fn meet_deadlines(&self, budget: &mut ChunkBudget, decoding: &[(Rank, usize)], is_overdue: bool) {
        let (token_us, step_max_us) = (self.pace.token_us(), STEP_MAX * self.pace.tpot_slo_us as f64);
        if decoding.is_empty() {
            budget.limit_us = if self.in_phase(Phase::Receiving).next().is_some() { step_max_us } else { f64::MAX };
            return;
        }
        let decode_us = budget.curve.step_us(budget.shape);
        let slacks = decoding.iter().filter_map(|(rank, _)| self.sequences[rank].slack_us(self.now));
        let slack_us = slacks.fold(f64::MAX, f64::min);
        if decode_us > token_us * self.pace.tokens_per_step {
            budget.limit_us = OVERRUN * decode_us;
        } else if slack_us >= step_max_us || planted(Bug::TokenDeadlinesIgnored) {
            budget.limit_us = step_max_us;
        } else if is_overdue {
            budget.limit_us = slack_us;
        } else {
            let worthwhile_tokens = ((budget.curve.corner_tokens() - budget.shape.sequences) as usize).min(budget.tokens_max / 2);
            (budget.limit_us, budget.worthwhile_tokens, budget.sure_tokens) = (slack_us, worthwhile_tokens, 0);
            // Beside other ranks, a step is not longer for saved time.
            if slack_us >= self.other_ranks_limit_us(&budget.curve) {
                (budget.worthwhile_tokens, budget.sure_tokens) = (0, self.config.block_tokens.into());
            }
        }
    }
}

impl ChunkBudget {
    /// The step takes this long anyway, and its chunks hide behind that.
    pub(super) fn allow_us(&mut self, step_us: u64, block_tokens: usize) {
        if step_us > 0 {
            (self.limit_us, self.worthwhile_tokens) = (self.limit_us.max(step_us as f64), 0);
            self.sure_tokens = self.sure_tokens.max(block_tokens);
        }
    }

    /// Takes the next chunk of a prompt, of at most `most` tokens, and returns its size.
    pub(super) fn take(&mut self, now: Time, prompt: &Sequence, most: usize, block_tokens: usize) -> usize {
        let (start, pending) = (prompt.computed, prompt.pending());
        let step_us = |tokens: usize| self.curve.step_us(self.shape.with_chunk(start, tokens));
        let fitting = largest(most.min(pending), |tokens| tokens == 0 || step_us(tokens) <= self.limit_us);
        let tokens = chunk(start, pending, fitting.max(self.sure_tokens).min(most), block_tokens);
        if tokens == 0 || tokens < pending && tokens < self.worthwhile_tokens {
            self.limit_us = 0.0;
            return 0;
        }
        let first_token_us = prompt.slo.first_due.filter(|_| tokens == pending).map(|due| TPOT_AIM * due.since(now) as f64);
        if let Some(left_us) = first_token_us.filter(|left_us| step_us(tokens) <= *left_us) {
            self.limit_us = self.limit_us.min(left_us);
        }
        (self.shape, self.worthwhile_tokens, self.sure_tokens) = (self.shape.with_chunk(start, tokens), 0, 0);
        tokens
    }
}

/// The deadlines of a sequence's tokens.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Clock {
    /// When the token with the index `first` was sent.
    started: Option<Time>,
    first: u32,
    /// The wait for the token after that, which includes a KV transfer. It is made up for over `short_answer_tokens`.
    second_us: Option<u64>,
    short_answer_tokens: u32,
}

impl Clock {
    pub(super) const fn new(first: u32, short_answer_tokens: u32) -> Self {
        Self { started: None, first, second_us: None, short_answer_tokens }
    }

    /// The token with this index has been sent, now or before.
    pub(super) fn sent(&mut self, now: Time, index: u32) {
        let started = *self.started.get_or_insert(now);
        if index > self.first {
            self.second_us.get_or_insert(now.since(started));
        }
    }
}

impl Sequence {
    /// The mean time between two of its tokens that the node aims at.
    fn token_us(&self) -> f64 {
        TPOT_AIM * self.slo.tpot_us as f64
    }

    /// The time until its next token is due; `None` without a TPOT SLO, and before its first token.
    fn slack_us(&self, now: Time) -> Option<f64> {
        let token_us = Some(self.token_us()).filter(|token_us| *token_us > 0.0)?;
        let Clock { started, first, second_us, short_answer_tokens } = self.clock;
        let (tokens, passed_us) = (f64::from(self.answered().saturating_sub(first)), now.since(started?) as f64);
        let delay_us = second_us.map_or(passed_us + token_us, |second_us| (second_us as f64).max(token_us));
        let unpaid = (1.0 - tokens / f64::from(short_answer_tokens.saturating_sub(1).max(1))).max(0.0);
        Some(tokens * token_us + unpaid * delay_us - passed_us)
    }
}
