//! Sizes the prefill chunks of a step in which sequences decode, so that the step ends within the inter-token SLO.
//!
//! The budget is time, not tokens, because a token deep in a context costs more. The idea is Sarathi-Serve's token budget, set
//! for each step from what the node has measured.

use super::schedule::ROW_TOKENS_MAX;
use super::{Batch, Rank};
use crate::message::StepModel;
use crate::route::pairs;

/// The share of the SLO that a step aims at, in percent. The rest is for errors and for the wait after a KV transfer.
const TARGET_PERCENT: u64 = 90;

/// The SLO, and the costs that the node has measured.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    pub(crate) tpot_slo_us: u64,
    pub(crate) step: StepModel,
    /// Of prompts, the step's floor included.
    pub(crate) ns_per_token: u64,
    pub(crate) ps_per_pair: u64,
}

/// What is left for prompts in one step.
pub(super) struct ChunkBudget {
    pace: Pace,
    left_ns: u64,
    /// The first prompt gets a block, whatever that takes.
    tokens_min: usize,
    /// Bounds the memory for activations.
    pub(super) tokens_max: usize,
}

impl Batch {
    pub(crate) const fn set_pace(&mut self, pace: Option<Pace>) {
        self.pace = pace;
    }

    /// The budget of a step that decodes these sequences; `None` without an SLO.
    pub(super) fn chunk_budget(&self, decoding: &[(Rank, usize)]) -> Option<ChunkBudget> {
        let pace = self.pace?;
        let units = decoding.iter().map(|(rank, _)| StepModel::units(self.sequences[rank].computed as u64)).sum();
        let decode_us = pace.step.added_us(units);
        // Where the SLO cannot be held, prompts still advance: by what the floor hides, and a quarter more.
        let least_us = pace.step.floor_us + (pace.step.floor_us + decode_us) / 4;
        let left_us = (pace.tpot_slo_us / 100 * TARGET_PERCENT).saturating_sub(decode_us).max(least_us);
        let may_grow = if self.config.prompt_step_us > 0 { ROW_TOKENS_MAX as usize } else { 0 };
        let tokens_max = may_grow.max(self.config.step_tokens_max as usize);
        Some(ChunkBudget { pace, left_ns: left_us.saturating_mul(1000), tokens_min: self.config.block_tokens.into(), tokens_max })
    }
}

impl ChunkBudget {
    /// Tokens that fit for a prompt of which `start` are computed.
    pub(super) fn tokens(&self, start: usize) -> usize {
        let fitting = |context: u64| self.left_ns / (self.pace.ns_per_token + self.pace.ps_per_pair.saturating_mul(context) / 1000);
        let most = fitting(start as u64).min(self.tokens_max as u64);
        (fitting(start as u64 + most / 2).min(most) as usize).max(self.tokens_min)
    }

    pub(super) fn spend(&mut self, start: usize, tokens: usize) {
        let pairs_ns = self.pace.ps_per_pair.saturating_mul(pairs(start as u64, (start + tokens) as u64)) / 1000;
        self.left_ns = self.left_ns.saturating_sub(self.pace.ns_per_token.saturating_mul(tokens as u64)).saturating_sub(pairs_ns);
        self.tokens_min = 0;
    }
}
