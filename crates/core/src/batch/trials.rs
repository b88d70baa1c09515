//! Keeps suspects apart, so that if this node dies too, at most one of them is blamed. A node has died under each of them.
//!
//! Weak suspects go first and together, because they are streams that clients are waiting for. Then strong ones get a trial, one at a
//! time. It lasts through the prompt and the first decode step. It begins when the gateway has confirmed it, so that even an immediate
//! crash is counted. Sequences that are not suspects run as usual meanwhile.

use super::sequence::{Phase, Sequence};
use super::{Batch, SchedulerOutput};
use crate::ids::{AttemptId, Time};
use crate::message::{Suspicion, Trial};

/// Tokens that an attempt must sample to pass.
pub const TRIAL_TOKENS: u32 = 2;
/// A trial begins without the gateway's confirmation after this long, so that one slow client does not hold up the others.
const CONFIRMATION_TIMEOUT_US: u64 = 1_000_000;

/// The suspect whose turn it is.
#[derive(Clone, Copy, Debug)]
pub(super) struct CurrentTrial {
    attempt: AttemptId,
    /// Until it has begun.
    pub begins_by: Option<Time>,
}

impl Batch {
    /// Ends the current trial if it is over, and lets the next suspects compute. O(sequences).
    pub(super) fn advance_trials(&mut self) {
        if self.trial.is_none() && !self.sequences.values().any(|s| matches!(s.suspicion, Suspicion::Weak | Suspicion::Strong)) {
            return;
        }
        let weak_are_ready = self.ready_suspects(Suspicion::Weak).next().is_some();
        if let Some(CurrentTrial { attempt, begins_by }) = self.trial {
            if begins_by.is_some_and(|time| time <= self.now) {
                self.begin_trial(attempt);
            }
            self.end_trial(attempt, weak_are_ready);
        }
        if self.trial.is_none() && !weak_are_ready {
            let next = self.ready_suspects(Suspicion::Strong).min_by_key(|s| (s.priority.granted, s.pending())).map(|s| s.attempt);
            self.trial = next.map(|attempt| CurrentTrial { attempt, begins_by: Some(self.now.after(CONFIRMATION_TIMEOUT_US)) });
            self.outputs.extend(next.map(|attempt| SchedulerOutput::Trial(attempt, Trial::Ready)));
        }
        let weak = self.sequences.values_mut().filter(|s| s.suspicion == Suspicion::Weak);
        weak.for_each(|s| s.is_on_trial = self.trial.is_none());
    }

    fn ready_suspects(&self, suspicion: Suspicion) -> impl Iterator<Item = &Sequence> {
        let running =
            self.sequences.values().filter(move |s| s.suspicion == suspicion && (s.phase == Phase::Running || s.in_flight));
        running.filter(|s| s.is_suspect() && !s.lacks_its_adapter())
    }

    pub(super) fn begin_trial(&mut self, attempt: AttemptId) {
        let Some(trial) = self.trial.as_mut().filter(|trial| trial.attempt == attempt) else { return };
        trial.begins_by = None;
        if let Some(&rank) = self.ranks.get(&attempt) {
            self.sequence(rank).is_on_trial = true;
        }
    }

    /// The suspect whose trial has been announced.
    pub(crate) fn on_trial(&self) -> Option<AttemptId> {
        self.trial.map(|trial| trial.attempt)
    }

    /// Ends the trial of a suspect that has passed, ended or been preempted, or that `gives_way`. It never ends in a step.
    fn end_trial(&mut self, attempt: AttemptId, gives_way: bool) {
        if let Some(&rank) = self.ranks.get(&attempt) {
            let sequence = self.sequence(rank);
            if sequence.in_flight || sequence.phase == Phase::Running && sequence.is_suspect() && !gives_way {
                return;
            }
            sequence.is_on_trial = false;
            self.outputs.push_back(SchedulerOutput::Trial(attempt, Trial::Ended));
        }
        self.trial = None;
    }

    pub(super) fn check_trials(&self) {
        let Some(attempt) = self.on_trial() else { return };
        let other = self.sequences.values().find(|s| s.in_flight && s.is_suspect() && s.attempt != attempt);
        assert!(other.is_none(), "another suspect computes during the trial of {attempt}");
    }
}

impl Sequence {
    /// Whether it is a suspect that may not compute, encode or compile anything yet.
    pub(super) fn awaits_trial(&self) -> bool {
        self.is_suspect() && !self.is_on_trial
    }

    pub(super) fn is_suspect(&self) -> bool {
        self.suspicion != Suspicion::None && self.tokens.len() < self.trial_end
    }
}
