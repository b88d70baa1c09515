//! Token masks that are computed during the forward pass of the step that needs them, as in vLLM (its PR 26866).
//!
//! A step [ahead](super::ahead) is planned before the tokens that its masks depend on are known. The engine launches its forward pass,
//! and samples once it gets [`SchedulerOutput::StepMasks`]. A slow grammar must not delay other sequences, so the step waits only as long
//! as the device is busy anyway. A row whose mask is not there by then loses its token, and is computed again.

use alloc::vec::Vec;

use super::masks::STEP_WAIT_MAX_US;
use super::sequence::{Phase, Sequence};
use super::{Batch, Rank, SchedulerOutput};
use crate::engine::LateMasks;
use crate::ids::Time;

/// What a batch keeps for late masks.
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
}

impl Batch {
    /// Lets a step ahead have sequences with a grammar ([`Engine::takes_late_masks`](crate::engine::Engine::takes_late_masks)). It also
    /// needs [`Self::offload_masks`] and [`Self::allow_options_ahead`].
    pub const fn allow_late_masks(&mut self) {
        self.late_masks.is_allowed = true;
    }

    /// When the step in flight stops waiting. `None` if it awaits no masks, or if the step before it has not ended.
    pub(super) fn late_masks_due(&self) -> Option<Time> {
        let is_waiting = self.flight.len() == 1 && !self.late_masks.ranks.is_empty();
        is_waiting.then(|| self.flight[0].began.after(self.late_masks.wait_us()))
    }

    /// Gives the step in flight its masks, once all are there or the wait is over.
    pub(super) fn release_masks(&mut self, now: Time) {
        let Some(due) = self.late_masks_due() else { return };
        let running = self.late_masks.ranks.iter().filter(|rank| self.sequences[*rank].phase == Phase::Running);
        let (missed, ready): (Vec<Rank>, Vec<Rank>) = running.partition(|rank| self.sequences[*rank].lacks_a_mask());
        if !missed.is_empty() && now < due {
            return;
        }
        let mut masks = LateMasks::new();
        for sequence in ready.iter().map(|rank| &self.sequences[rank]) {
            let own = sequence.grammar().into_iter().flat_map(|grammar| grammar.masks(0));
            masks.extend(own.map(|mask| (sequence.attempt, mask)));
        }
        self.late_masks.ranks.clear();
        self.late_masks.missed = missed;
        self.outputs.push_back(SchedulerOutput::StepMasks(masks));
    }
}
