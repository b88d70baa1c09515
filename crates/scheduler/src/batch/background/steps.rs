//! How much of a step the background sequence gets. It is at least one block, and always ends with one.
//!
//! Alone, its steps are short, because a prompt that arrives waits for the step in flight. Beside decoding sequences it saves up a
//! share of their time, and spends that on one chunk.

use alloc::vec::Vec;

use millrace_types::message::{StepCurve, StepShape};
use millrace_types::search::largest;

use super::super::sequence::{Phase, Sequence};
use super::super::{Batch, Rank};
use super::BackgroundEnd;

/// The longest step alone, unless reading the weights takes over half of that.
const ALONE_US: f64 = 40_000.0;
/// The tokens of a step alone, until the node has measured its speed.
const UNMEASURED_TOKENS: usize = 64;
/// The mean time between two tokens of a decoding sequence grows by at most this share.
const DECODE_SHARE: f64 = 0.1;
/// A chunk lengthens a decode step by this share. Smaller ones would pay the fixed cost of a step with a prompt too often.
const CHUNK_SHARE: f64 = 0.5;

impl Batch {
    /// Adds a chunk of the background sequence to the plan of a step, if the step has time for it.
    pub(in crate::batch) fn plan_background(&mut self, plan: &mut Vec<(Rank, usize)>) {
        let Some(rank) = self.ready_background() else { return };
        let sequence = &self.sequences[&rank];
        if sequence.background_tokens_left() == 0 {
            let attempt = sequence.attempt;
            return self.end_background_where(BackgroundEnd::Computed, |job| job.attempt() == attempt);
        }
        self.slide(rank);
        if self.lacks_a_window(&self.sequences[&rank]) && !self.grow_window(rank) {
            self.background_gives_way();
            return;
        }
        let sequence = &self.sequences[&rank];
        let is_ready = self.is_on_device(rank) && self.images.tokens_ready(sequence) > 0;
        let others_run = self.in_phase(Phase::Running).any(|(_, s)| !s.is_background);
        if !is_ready || plan.is_empty() && others_run || plan.len() >= self.config.rows_max as usize {
            return;
        }
        let decoding = self.decoding_shape(plan);
        let tokens = match self.pace.curve {
            _ if plan.is_empty() && !self.other_ranks_decode() => self.background_tokens_alone(sequence),
            Some(curve) => self.background_tokens_beside(rank, &curve, decoding),
            None => 0,
        };
        if tokens > 0 {
            plan.push((rank, tokens));
        }
    }

    /// Whether the next step may not be planned ahead, because it would have a background chunk. Otherwise that step earns credit.
    pub(in crate::batch) fn background_wants_step(&mut self, decoding: &[(Rank, usize)]) -> bool {
        let Some((rank, curve)) = self.ready_background().zip(self.pace.curve) else { return false };
        let shape = self.decoding_shape(decoding);
        let decode_us = self.slowest_decode_us(&curve, shape);
        let chunk_us = chunk_us(&curve, shape, decode_us, &self.sequences[&rank]);
        if self.background.credit_us >= chunk_us {
            return self.has_slack_for(decode_us + chunk_us);
        }
        self.background.credit_us += DECODE_SHARE * decode_us;
        false
    }

    /// The background sequence, if it could be in the next step.
    pub(in crate::batch) fn ready_background(&self) -> Option<Rank> {
        let rank = self.background_rank()?;
        let sequence = &self.sequences[&rank];
        (sequence.phase == Phase::Running && !sequence.in_flight && super::has_spare_compute(&self.sequences)).then_some(rank)
    }

    fn background_tokens_alone(&self, sequence: &Sequence) -> usize {
        let Some(curve) = self.pace.curve else { return self.background_chunk(sequence, |tokens| tokens <= UNMEASURED_TOKENS) };
        let step_us = |tokens| curve.step_us(StepShape::default().with_chunk(sequence.computed, tokens));
        let limit_us = ALONE_US.max(2.0 * step_us(1));
        self.background_chunk(sequence, |tokens| step_us(tokens) <= limit_us)
    }

    fn background_tokens_beside(&mut self, rank: Rank, curve: &StepCurve, decoding: StepShape) -> usize {
        let sequence = &self.sequences[&rank];
        let decode_us = self.slowest_decode_us(curve, decoding);
        let limit_us = chunk_us(curve, decoding, decode_us, sequence);
        if self.background.credit_us < limit_us {
            self.background.credit_us += DECODE_SHARE * decode_us;
            return 0;
        }
        if !self.has_slack_for(decode_us + limit_us) {
            return 0;
        }
        let step_us = |tokens| curve.step_us(decoding.with_chunk(sequence.computed, tokens));
        let tokens = self.background_chunk(sequence, |tokens| step_us(tokens) <= decode_us + limit_us);
        self.background.credit_us -= (step_us(tokens) - decode_us).max(0.0);
        tokens
    }

    /// The most tokens that `fit` and end with a block, but at least those up to the next block's start.
    fn background_chunk(&self, sequence: &Sequence, fit: impl Fn(usize) -> bool) -> usize {
        let block_tokens = sequence.block_tokens;
        let first = block_tokens - sequence.computed % block_tokens;
        let most = sequence.background_tokens_left().min(self.config.step_tokens_max as usize);
        let more = largest(most.saturating_sub(first) / block_tokens, |blocks| blocks == 0 || fit(first + blocks * block_tokens));
        first + more * block_tokens
    }

    /// Whether no token would miss the TPOT SLO after a step of this length.
    fn has_slack_for(&self, step_us: f64) -> bool {
        let mut slacks = self.in_phase(Phase::Running).filter_map(|(_, sequence)| self.token_slack_us(sequence));
        slacks.all(|slack_us| slack_us >= step_us)
    }
}

/// By how much a background chunk lengthens a step that takes `decode_us` without it.
fn chunk_us(curve: &StepCurve, decoding: StepShape, decode_us: f64, sequence: &Sequence) -> f64 {
    let block_us = curve.step_us(decoding.with_chunk(sequence.computed, sequence.block_tokens)) - decode_us;
    block_us.max(CHUNK_SHARE * decode_us)
}
