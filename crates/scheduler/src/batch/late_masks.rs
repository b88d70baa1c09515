//! Token masks that are computed during the forward pass of the step that needs them, as in vLLM (its PR 26866).
//!
//! A step [ahead](super::ahead) is planned before the tokens that its masks depend on are known. The engine launches its forward pass,
//! and samples once it gets [`SchedulerOutput::StepMasks`]. A slow grammar must not delay other sequences, so the step waits only as long
//! as the device is busy anyway. A row whose mask is not there by then loses its token, and is computed again.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use millrace_types::engine::LateMasks;
use millrace_types::ids::Time;

use super::masks::STEP_WAIT_MAX_US;
use super::pipeline::StepInFlight;
use super::sequence::{Phase, Sequence};
use super::{Outputs, Rank, SchedulerOutput, Sequences};

/// The masks that the steps in flight await.
#[derive(Debug, Default)]
pub(super) struct Awaited {
    is_allowed: bool,
    /// How long the last step took.
    step_us: u64,
    /// The sequences of the newest step in flight whose masks the engine awaits.
    ranks: Vec<Rank>,
    /// The sequences of the oldest step in flight that sample without their masks.
    missed: Vec<Rank>,
}

impl Awaited {
    /// For an engine that [takes late masks](millrace_types::engine::EngineInfo::takes_late_masks). With the default, no sequence with a
    /// grammar is in a step ahead.
    pub(super) fn allowed() -> Self {
        Self { is_allowed: true, ..Self::default() }
    }

    /// How long after its start a step waits for masks. With a whole step's time, each wait could lengthen the next.
    fn wait_us(&self) -> u64 {
        (self.step_us / 2).max(STEP_WAIT_MAX_US)
    }

    /// Whether the step in flight has no masks yet, or lacks one for good. No step can follow it on the device.
    pub(super) const fn blocks_a_step_ahead(&self) -> bool {
        !self.ranks.is_empty() || !self.missed.is_empty()
    }

    /// Whether a sequence's next mask is expected in time for a step ahead.
    pub(super) fn expects_mask(&self, sequence: &Sequence) -> bool {
        self.is_allowed && sequence.grammar().is_some_and(|grammar| grammar.was_within(self.wait_us()))
    }

    /// Notes a row of the step ahead that awaits its mask.
    pub(super) fn add(&mut self, rank: Rank) {
        self.ranks.push(rank);
    }

    /// Ends the oldest step. Returns the sequences whose tokens are dropped.
    pub(super) fn end_step(&mut self, took_us: u64) -> Vec<Rank> {
        self.step_us = took_us;
        core::mem::take(&mut self.missed)
    }

    /// When the step in flight stops waiting. `None` if it awaits no masks, or if the step before it has not ended.
    pub(super) fn deadline(&self, steps: &VecDeque<StepInFlight>) -> Option<Time> {
        let is_waiting = steps.len() == 1 && !self.ranks.is_empty();
        is_waiting.then(|| steps[0].began.after(self.wait_us()))
    }

    /// Gives the step in flight its masks, once all are there or the wait is over.
    pub(super) fn release(&mut self, now: Time, steps: &VecDeque<StepInFlight>, sequences: &Sequences, outputs: &mut Outputs) {
        let Some(due) = self.deadline(steps) else { return };
        let running = self.ranks.iter().filter(|rank| sequences[*rank].phase == Phase::Running);
        let (missed, ready): (Vec<Rank>, Vec<Rank>) = running.partition(|rank| sequences[*rank].lacks_a_mask());
        if !missed.is_empty() && now < due {
            return;
        }

        let mut masks = LateMasks::new();
        for sequence in ready.iter().map(|rank| &sequences[rank]) {
            let own = sequence.grammar().into_iter().flat_map(|grammar| grammar.masks(0));
            masks.extend(own.map(|mask| (sequence.attempt, mask)));
        }
        outputs.push_back(SchedulerOutput::StepMasks(masks));
        self.ranks.clear();
        self.missed = missed;
    }
}
