//! The steps in flight. An engine with pipeline stages takes several at once; they have disjoint sequences and end in order.
//! Only a step [ahead](super::ahead) shares its sequences with another.

use alloc::vec::Vec;

use millrace_types::ids::{AttemptId, Time};

use super::sequence::Phase;
use super::{Batch, Flight, Rank};
use crate::speculate::StepCost;

/// A step that has been planned and has not ended.
#[derive(Debug)]
pub(super) struct StepInFlight {
    pub began: Time,
    pub rows: Vec<Flight>,
    /// Set if it could have had drafts.
    pub cost: Option<StepCost>,
}

impl Batch {
    /// Lets up to `depth` steps be in flight ([`EngineInfo::pipeline_depth`](millrace_types::engine::EngineInfo::pipeline_depth)).
    pub fn enable_pipeline(&mut self, depth: usize) {
        self.depth = depth.max(1);
    }

    /// Steps that have been planned and have not ended.
    pub(crate) fn steps_in_flight(&self) -> usize {
        self.flight.len()
    }

    pub(crate) const fn stages(&self) -> usize {
        self.depth
    }

    /// Whether a step is in flight, or waits only for token masks.
    pub(crate) fn has_a_step_soon(&self, now: Time) -> bool {
        !self.flight.is_empty() || self.masks.deadline().is_some_and(|until| until > now)
    }

    /// Whether the engine has a free stage.
    pub(crate) fn takes_a_step(&self) -> bool {
        self.flight.len() < self.depth || self.may_schedule_ahead()
    }

    pub(super) fn start_step(&mut self, step: StepInFlight) {
        step.rows.iter().for_each(|row| self.sequence(row.rank).in_flight = true);
        self.flight.push_back(step);
    }

    /// Takes the oldest step.
    pub(super) fn end_step(&mut self) -> Option<StepInFlight> {
        let step = self.flight.pop_front()?;
        step.rows.iter().for_each(|row| self.sequence(row.rank).in_flight = false);
        self.ahead.is_decided = false;
        if let Some(ahead) = self.flight.front_mut().filter(|_| self.ahead.is_enabled) {
            // It has only queued until now.
            ahead.began = self.now;
            ahead.rows.iter().for_each(|row| self.sequences.get_mut(&row.rank).into_iter().for_each(|s| s.in_flight = true));
        }
        Some(step)
    }

    /// Leaves the next step its share of `sequences`, which all decode or are all prompts: an equal part for each stage, and none
    /// that is in flight.
    pub(super) fn keep_share(&self, sequences: &mut Vec<(Rank, usize)>) {
        let share = sequences.len().div_ceil(self.depth);
        sequences.retain(|(rank, _)| !self.sequences[rank].in_flight);
        sequences.truncate(share);
    }

    /// The attempts in the steps in flight.
    pub(crate) fn computing(&self) -> impl Iterator<Item = AttemptId> {
        self.flight.iter().take(self.depth).flat_map(|step| &step.rows).map(|row| row.attempt)
    }

    pub(super) fn check_steps(&self) {
        assert!(self.flight.iter().all(|step| step.rows.len() <= self.config.rows_max as usize), "more rows than a step has");
        assert!(self.flight.len() <= self.depth + usize::from(self.ahead.is_enabled), "more steps in flight than the engine takes");
        let mut rows: Vec<Rank> = self.flight.iter().take(self.depth).flat_map(|step| &step.rows).map(|row| row.rank).collect();
        rows.sort_unstable();
        let marked = self.sequences.iter().filter(|(_, s)| s.in_flight);
        assert!(marked.clone().map(|(rank, _)| *rank).eq(rows), "a sequence is in two steps, or has left one early");
        assert!(marked.into_iter().all(|(_, s)| s.phase != Phase::Waiting), "a sequence was preempted in a step");
    }
}
