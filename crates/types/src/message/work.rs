//! What a node tells gateways for scheduling by deadline: how long its steps take, and the work that it has.

use rkyv::{Archive, Deserialize, Serialize};

/// Tokens of a step beyond which each further one costs more. They trace the roofline's corner: below it, matmuls take as long as
/// reading their weights.
const KNOTS: [f64; 3] = [96.0, 192.0, 384.0];
/// The least share of its prefill speed that a node is taken to keep.
const SPEED_MIN: f64 = 0.02;

/// Pairs of the tokens at `from..to` of a sequence, each with every token before it: what attention grows with.
#[must_use]
pub const fn pairs(from: u64, to: u64) -> u64 {
    to.saturating_mul(to).saturating_sub(from.saturating_mul(from)) / 2
}

/// What the time of a step depends on.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct StepShape {
    /// Rows that decode one token, and the sum of their contexts.
    pub sequences: f64,
    pub context: f64,
    /// Tokens of prompts, and their [`pairs`].
    pub prompt_tokens: f64,
    pub pairs: f64,
}

impl StepShape {
    pub const fn decoding(sequences: f64, context: f64) -> Self {
        Self { sequences, context, prompt_tokens: 0.0, pairs: 0.0 }
    }

    /// The same with a chunk of `tokens` that begins at `start`.
    pub fn with_chunk(self, start: usize, tokens: usize) -> Self {
        let pairs = self.pairs + pairs(start as u64, (start + tokens) as u64) as f64;
        Self { prompt_tokens: self.prompt_tokens + tokens as f64, pairs, ..self }
    }

    /// What each term of [`StepTimes`] is multiplied by.
    pub fn features(self) -> [f64; StepTimes::TERMS] {
        let [first, second, third] = KNOTS.map(|knot| (self.prompt_tokens + self.sequences - knot).max(0.0));
        let has_prompt = f64::from(self.prompt_tokens > 0.0);
        [1.0, self.sequences, self.context, has_prompt, self.prompt_tokens, self.pairs, first, second, third]
    }
}

/// A node's model of its step time, which it fits to the steps that it runs.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StepTimes {
    /// Picoseconds for each feature of a step.
    pub terms_ps: [u64; 9],
    /// The node has timed a step without prompts.
    pub knows_decode: bool,
    /// It has timed a step with a prompt.
    pub knows_prefill: bool,
}

impl StepTimes {
    pub const TERMS: usize = 9;
    pub const FLOOR: usize = 0;
    pub const SEQUENCE: usize = 1;
    pub const CONTEXT: usize = 2;
    pub const PROMPT: usize = 3;
    pub const TOKEN: usize = 4;
    pub const PAIR: usize = 5;
    pub(crate) const FIRST_KNOT: usize = 6;
    /// Prompt tokens of a step at full speed.
    pub const FULL_TOKENS: usize = 2_048;

    /// Steps that take `floor_us`, `sequence_us` for each decoding sequence and `token_us` for each prompt token.
    #[must_use]
    pub const fn linear(floor_us: u64, sequence_us: u64, token_us: u64) -> Self {
        let mut terms_ps = [0; Self::TERMS];
        terms_ps[Self::FLOOR] = floor_us.saturating_mul(1_000_000);
        terms_ps[Self::SEQUENCE] = sequence_us.saturating_mul(1_000_000);
        terms_ps[Self::TOKEN] = token_us.saturating_mul(1_000_000);
        Self { terms_ps, knows_decode: true, knows_prefill: true }
    }

    /// Whether it has both phases.
    #[must_use]
    pub const fn is_known(&self) -> bool {
        self.knows_decode && self.knows_prefill
    }

    /// Microseconds for these prompt tokens on a node that does nothing else.
    #[must_use]
    pub fn prompt_us(&self, cached: u64, tokens: u64) -> u64 {
        StepCurve::from(self).prompt_us(tokens.saturating_sub(cached).max(1) as f64, pairs(cached, tokens) as f64) as u64
    }
}

/// [`StepTimes`] in microseconds, for arithmetic.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct StepCurve(pub [f64; StepTimes::TERMS]);

impl From<&StepTimes> for StepCurve {
    fn from(times: &StepTimes) -> Self {
        Self(times.terms_ps.map(|ps| ps as f64 * 1e-6))
    }
}

impl StepCurve {
    pub fn step_us(&self, shape: StepShape) -> f64 {
        self.0.iter().zip(shape.features()).map(|(term, feature)| term * feature).sum()
    }

    pub fn decode_us(&self, sequences: f64, context: f64) -> f64 {
        self.step_us(StepShape::decoding(sequences, context))
    }

    /// A prompt token at full speed, without attention.
    pub fn token_us(&self) -> f64 {
        let full = StepShape { prompt_tokens: StepTimes::FULL_TOKENS as f64, ..StepShape::default() };
        (self.step_us(full) / full.prompt_tokens).max(1e-6)
    }

    /// Prompt tokens at full speed.
    pub fn prompt_us(&self, tokens: f64, pairs: f64) -> f64 {
        tokens * self.token_us() + pairs * self.0[StepTimes::PAIR]
    }

    /// The fewest tokens that are worth a step with prompts: nearly those that take as long as reading the weights.
    pub fn corner_tokens(&self) -> f64 {
        (0.9 * self.0[StepTimes::FLOOR] / self.token_us()).min(StepTimes::FULL_TOKENS as f64)
    }

    /// The share of its full prefill speed that a node keeps beside sequences that need a step every `period_us`.
    pub fn speed(&self, decoding: StepShape, period_us: f64) -> f64 {
        if decoding.sequences <= 0.0 {
            return 1.0;
        }
        let decode_us = self.step_us(decoding);
        let prompt_tokens = self.fitting_tokens(decoding, period_us).max(self.corner_tokens() - decoding.sequences).max(1.0);
        let mixed_us = self.step_us(StepShape { prompt_tokens, ..decoding });
        let share_of_steps = ((period_us - decode_us) / (mixed_us - decode_us).max(1e-3)).min(1.0);
        (prompt_tokens * self.token_us() * share_of_steps / mixed_us.min(period_us).max(1e-3)).clamp(SPEED_MIN, 1.0)
    }

    /// Prompt tokens that fit beside `decoding` in a step of `limit_us`, without attention.
    fn fitting_tokens(&self, decoding: StepShape, limit_us: f64) -> f64 {
        let (mut tokens, mut token_us) = (0.0, self.0[StepTimes::TOKEN] + 1e-9);
        let mut left_us = limit_us - self.step_us(decoding) - self.0[StepTimes::PROMPT];
        for (knot, more_us) in KNOTS.iter().zip(&self.0[StepTimes::FIRST_KNOT..]) {
            let run = (knot - decoding.sequences - tokens).max(0.0).min(left_us.max(0.0) / token_us);
            (tokens, left_us, token_us) = (tokens + run, left_us - run * token_us, token_us + more_us);
        }
        (tokens + left_us.max(0.0) / token_us).min(StepTimes::FULL_TOKENS as f64)
    }
}

/// What a node has to do, and how fast it does that.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// For the node as a whole: over its pipeline stages, and with the drafts that its sequences have.
    pub times: StepTimes,
    /// Draft tokens that a step accepts for each sequence, in thousandths.
    pub accepted_permille: u32,
    /// Sequences that decode there or will.
    pub sequences: u32,
    /// The sum of their tokens.
    pub context_tokens: u64,
    /// KV blocks that its sequences hold or wait for.
    pub used_blocks: u32,
    /// The blocks of those sequences that continue no session, without the flex tier's.
    pub one_shot_blocks: u32,
    /// The tightest TPOT SLO of its sequences; 0 for none.
    pub tpot_slo_us: u64,
    /// Prompts that can still meet their TTFT SLO or have none, and their time at full speed.
    pub prompts: u32,
    pub backlog_us: u64,
    /// The part of that backlog which has a TTFT SLO. The rest yields to a prompt that has one.
    pub dated_backlog_us: u64,
    /// The other prompts, which go last.
    pub late_prompts: u32,
    pub late_backlog_us: u64,
    /// KV that other nodes have yet to send there.
    pub inbound_bytes: u64,
}

impl Work {
    /// The time between two tokens there, with `more` sequences of `tokens` each and no prompts.
    #[must_use]
    pub fn token_us(&self, more: u32, tokens: u64) -> u64 {
        let (more, curve) = (f64::from(more), StepCurve::from(&self.times));
        (curve.decode_us(f64::from(self.sequences) + more, self.context_tokens as f64 + more * tokens as f64)
            / self.tokens_per_step()) as u64
    }

    pub fn tokens_per_step(&self) -> f64 {
        1.0 + f64::from(self.accepted_permille) / 1e3
    }

    /// The share of its prefill speed that the node has while its sequences get a token every `period_us`.
    pub fn speed(&self, curve: &StepCurve, period_us: f64) -> f64 {
        curve.speed(StepShape::decoding(self.sequences.into(), self.context_tokens as f64), period_us * self.tokens_per_step())
    }
}

/// The time of a prompt token on a node that has not measured it, in nanoseconds: a small model on a CPU.
pub const DEFAULT_PREFILL_NS_PER_TOKEN: u64 = 1_000_000;

/// A step model's nanoseconds for a prompt token, and its picoseconds for a pair of tokens.
#[must_use]
pub fn prefill_rates(curve: &StepCurve) -> [u64; 2] {
    [((curve.token_us() * 1e3 + 0.5) as u64).max(1), (curve.0[StepTimes::PAIR] * 1e6 + 0.5) as u64]
}
