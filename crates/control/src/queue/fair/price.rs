//! What a request costs its tenant: the engine time that the nodes' step model predicts for it.

use millrace_types::message::StepTimes;
use millrace_types::planted::{Bug, planted};

use crate::queue::Capacity;

/// The prefill speed that is assumed until a node has measured one.
const UNMEASURED_TOKEN_US: u64 = 20;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Prices {
    times: StepTimes,
    pool_tokens: u64,
    sequences_max: u32,
}

impl Prices {
    pub fn of(capacity: &Capacity) -> Self {
        // Without step times, an output token counts as two prompt tokens.
        let token_us = if capacity.ns_per_token() == 0 { UNMEASURED_TOKEN_US } else { capacity.ns_per_token().div_ceil(1000) };
        let times = capacity.times.unwrap_or(StepTimes::linear(0, token_us.saturating_mul(2), token_us));
        Self { times, pool_tokens: capacity.largest_pool_tokens, sequences_max: capacity.sequences_max }
    }

    /// A prompt of `tokens`, of which the first `cached` are not computed.
    pub fn prompt_us(&self, cached: u32, tokens: u32) -> i64 {
        i64::try_from(self.times.prompt_us(cached.into(), tokens.into())).unwrap_or(i64::MAX)
    }

    /// So many output tokens after a prompt of `prompt_tokens`.
    pub(crate) fn output_us(&self, prompt_tokens: u32, output_tokens: u32) -> i64 {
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
        (token_us * f64::from(output_tokens)) as i64
    }
}
