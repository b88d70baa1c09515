//! What a request costs its tenant: the engine time that the nodes' step times predict for it.

use std::time::{Duration, Instant};

use millrace_types::limits::term;
use millrace_types::message::{StepTimes, TokenOut};
use millrace_types::planted::{Bug, planted};

use super::Capacity;
use crate::place::Applicant;

#[derive(Clone, Copy, Debug)]
pub(super) struct Prices {
    times: StepTimes,
    is_timed: bool,
    pool_tokens: u64,
    sequences_max: u32,
}

impl Prices {
    pub fn of(capacity: &Capacity) -> Self {
        // Without step times, an output token counts as two prompt tokens.
        let token_us = capacity.ns_per_token().div_ceil(1000).max(1);
        let times = capacity.times.unwrap_or(StepTimes::linear(0, token_us.saturating_mul(2), token_us));
        Self {
            times,
            is_timed: capacity.times.is_some(),
            pool_tokens: capacity.largest_pool_tokens,
            sequences_max: capacity.sequences_max,
        }
    }

    /// A prompt of `tokens`, of which the first `cached` are not computed.
    pub fn prompt_us(&self, cached: u32, tokens: u32) -> u64 {
        term(self.times.prompt_us(cached.into(), tokens.into()))
    }

    /// So many output tokens after a prompt of `prompt_tokens`.
    pub fn output_us(&self, prompt_tokens: u32, output_tokens: u32) -> u64 {
        if planted(Bug::OutputFree) {
            return 0;
        }
        let term_us = |term: usize| self.times.terms_ps[term] as f64 / 1e6;
        let context_tokens = f64::from(prompt_tokens) + f64::from(output_tokens) / 2.0;

        // All sequences share a step's fixed time. Each pays for the part of the node that it keeps from others, so that weights also
        // divide the KV of running sequences.
        let pool_share = if self.pool_tokens == 0 { 0.0 } else { context_tokens / self.pool_tokens as f64 };
        let slot_share = if self.sequences_max == 0 { 0.0 } else { 1.0 / f64::from(self.sequences_max) };
        let fixed_us = term_us(StepTimes::FLOOR) * pool_share.max(slot_share).min(1.0);

        let token_us = fixed_us + term_us(StepTimes::SEQUENCE) + term_us(StepTimes::CONTEXT) * context_tokens;
        term((token_us * f64::from(output_tokens)) as u64)
    }
}

/// What one request has used. Its prompt is charged when it starts, and its output as it comes.
#[derive(Debug)]
pub(super) struct Bill {
    /// The prompt, with the output that another gateway has delivered.
    tokens: u32,
    /// The router's estimate, and then the node's count. `None` until the request has started.
    cached_tokens: Option<u32>,
    is_prefilled: bool,
    /// Output tokens: those of another gateway, all so far, and the most.
    delivered: u32,
    produced: u32,
    max_new: u32,
    /// When its first token reached this gateway, and how many output tokens it then had.
    first_token: Option<(Instant, u32)>,
    /// The prices are fixed once the nodes have step times, so that a later change does not charge the past again.
    prices: Option<Prices>,
    charged_us: u64,
}

impl Bill {
    pub fn new(applicant: &Applicant) -> Self {
        Self {
            tokens: applicant.context_tokens(),
            cached_tokens: None,
            is_prefilled: false,
            delivered: applicant.delivered,
            produced: applicant.delivered,
            max_new: applicant.spec.sampling.max_new,
            first_token: None,
            prices: None,
            charged_us: 0,
        }
    }

    pub const fn is_prefilled(&self) -> bool {
        self.is_prefilled
    }

    /// An attempt starts. Only the first is charged.
    pub fn begin(&mut self, cached_tokens: u32) {
        self.cached_tokens.get_or_insert(cached_tokens);
    }

    pub fn note_token(&mut self, now: Instant, token: &TokenOut) {
        self.produced = self.produced.max(token.index.saturating_add(1));
        self.first_token.get_or_insert((now, self.produced));
        if let Some(stats) = token.prefill.as_ref().filter(|_| !self.is_prefilled) {
            self.cached_tokens = Some(stats.cached_tokens);
            self.is_prefilled = true;
        }
    }

    /// The price of its prompt and of an answer of so many tokens.
    pub fn total_us(&self, current: &Prices, output_tokens: u32) -> u64 {
        let prices = self.prices.as_ref().unwrap_or(current);
        let prompt_us = self.cached_tokens.map_or(0, |cached_tokens| prices.prompt_us(cached_tokens, self.tokens));
        prompt_us + prices.output_us(self.tokens, output_tokens.saturating_sub(self.delivered))
    }

    /// What its account owes since the last call.
    pub fn settle(&mut self, current: &Prices) -> i64 {
        if current.is_timed {
            self.prices.get_or_insert(*current);
        }
        let total_us = self.total_us(current, self.produced);
        total_us as i64 - std::mem::replace(&mut self.charged_us, total_us) as i64
    }

    /// The predicted time to its end; `None` before it has two tokens. Output lengths have a heavy tail, so a long answer is expected
    /// to go on for as long again, unless its limit comes first.
    pub fn remaining(&self, now: Instant, typical_tokens: u32) -> Option<Duration> {
        let (since, before) = self.first_token.filter(|(_, before)| self.produced > *before)?;
        let tpot = now.saturating_duration_since(since) / (self.produced - before);
        let tokens = self.produced.max(typical_tokens).min(self.max_new.saturating_sub(self.produced));
        Some(tpot.saturating_mul(tokens))
    }
}
