//! Sequences that are larger than the device ([`KvOffload`]). A step with one lasts as long as its uploads, for all its rows.
//!
//! Under a TPOT SLO such a sequence therefore sits out until those that decode beside it have saved up that time. So that it cannot
//! starve, it waits only for a few of its own steps. The tokens that it then makes late are counted.

use alloc::vec::Vec;

use millrace_types::device::KvOffload;
use millrace_types::ids::Time;

use super::sequence::Sequence;
use super::{Batch, Rank};

/// The longest wait, in steps of its own. Streaming then takes at most a ninth of the time against the SLO of others.
const WAIT_STEPS_MAX: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Offloading {
    /// Since when such sequences sit out.
    waits_since: Option<Time>,
    late_tokens: u64,
}

impl Batch {
    /// `None` unless the engine streams what its device does not hold.
    #[must_use]
    pub fn kv_offload(&self) -> Option<KvOffload> {
        self.device_report()?.offload
    }

    /// Tokens of other sequences that were expected to miss the TPOT SLO because their step streamed KV.
    #[must_use]
    pub const fn tokens_late_by_offload(&self) -> u64 {
        self.offloading.late_tokens
    }

    pub(super) fn is_streamed(&self, sequence: &Sequence) -> bool {
        self.kv_offload().is_some_and(|offload| sequence.table.len() > offload.blocks as usize)
    }

    /// The time of the uploads in a step in which these sequences compute so many tokens.
    pub(super) fn upload_us(&self, plan: &[(Rank, usize)]) -> u64 {
        let streams = |_: &KvOffload| plan.iter().any(|(rank, _)| self.is_streamed(&self.sequences[rank]));
        let Some(offload) = self.kv_offload().filter(streams) else { return 0 };
        let read = |(rank, tokens): &(Rank, usize)| {
            let sequence = &self.sequences[rank];
            &sequence.table[..(sequence.computed + tokens).div_ceil(sequence.block_tokens).min(sequence.table.len())]
        };
        let mut slots: Vec<_> = plan.iter().flat_map(read).map(|at| at.slot).collect();
        slots.sort_unstable();
        slots.dedup();
        offload.upload_us(slots.len(), offload.blocks as usize)
    }

    /// Takes the streamed sequences out of those that could be in the next step, if they are to wait.
    pub(super) fn hold_back_streamed(&mut self, runnable: &mut Vec<(Rank, usize)>) {
        let upload_us = self.upload_us(&Vec::from_iter(runnable.iter().map(|(rank, _)| (*rank, 1))));
        let is_late = |(rank, pending): &&(Rank, usize)| {
            let sequence = &self.sequences[rank];
            *pending == 1
                && !self.is_streamed(sequence)
                && self.token_slack_us(sequence).is_some_and(|slack_us| slack_us < upload_us as f64)
        };
        let late = if upload_us == 0 { 0 } else { runnable.iter().filter(is_late).count() as u64 };
        let since = self.offloading.waits_since.take().unwrap_or(self.now);
        if late > 0 && self.now.since(since) < WAIT_STEPS_MAX * upload_us {
            self.offloading.waits_since = Some(since);
            runnable.retain(|(rank, _)| !self.is_streamed(&self.sequences[rank]));
        } else {
            self.offloading.late_tokens += late;
        }
    }
}
