//! Keeps suspects apart, so that if this node dies too, at most one of them is blamed. A node has died under each of them.
//!
//! Weak suspects go first and together, because they are streams that clients are waiting for. Then strong ones get a trial, one at a
//! time. It lasts through the prompt and the first decode step. It begins when the gateway has confirmed it, so that even an immediate
//! crash is counted. Sequences that are not suspects run as usual meanwhile.

use millrace_types::ids::{AttemptId, Time};
use millrace_types::limits::TRIAL_TOKENS;
use millrace_types::message::{Suspicion, Trial};

use super::sequence::{Phase, Sequence};
use super::{Outputs, SchedulerOutput, Sequences};

/// A trial begins without the gateway's confirmation after this long, so that one slow client does not hold up the others.
const CONFIRMATION_TIMEOUT_US: u64 = 1_000_000;

/// What is kept for a sequence that arrived as a suspect.
#[derive(Clone, Copy, Debug)]
pub(super) struct Suspect {
    suspicion: Suspicion,
    /// The suspicion holds until the sequence has so many tokens.
    cleared_at_tokens: usize,
    may_compute: bool,
}

impl Suspect {
    /// For a sequence that arrives with so many tokens. `None` unless it is suspected.
    pub fn new(suspicion: Suspicion, tokens: usize) -> Option<Self> {
        let cleared_at_tokens = tokens + TRIAL_TOKENS as usize;
        (suspicion != Suspicion::None).then_some(Self { suspicion, cleared_at_tokens, may_compute: false })
    }
}

/// Decides which suspects may compute.
#[derive(Debug, Default)]
pub(super) struct Trials {
    current: Option<CurrentTrial>,
}

/// The trial that has been announced to its gateway.
#[derive(Clone, Copy, Debug)]
struct CurrentTrial {
    attempt: AttemptId,
    /// When it begins without a confirmation; `None` once it has begun.
    begins_by: Option<Time>,
}

impl Trials {
    /// The suspect whose trial has been announced.
    pub fn current(&self) -> Option<AttemptId> {
        self.current.map(|trial| trial.attempt)
    }

    /// When [`Self::advance`] is due.
    pub fn deadline(&self) -> Option<Time> {
        self.current?.begins_by
    }

    /// Ends the current trial if it is over, and lets the next suspects compute. O(sequences).
    pub fn advance(&mut self, now: Time, sequences: &mut Sequences, outputs: &mut Outputs) {
        if self.current.is_none() && sequences.values().all(|sequence| sequence.suspect.is_none()) {
            return;
        }
        let weak_are_ready = ready_suspects(sequences, Suspicion::Weak).next().is_some();

        if let Some(CurrentTrial { attempt, begins_by }) = self.current {
            if begins_by.is_some_and(|time| time <= now) {
                self.begin(attempt, sequences);
            }
            self.end_if_over(attempt, weak_are_ready, sequences, outputs);
        }

        // Among equally urgent suspects, the shortest trial goes first.
        if self.current.is_none()
            && !weak_are_ready
            && let Some(next) = ready_suspects(sequences, Suspicion::Strong).min_by_key(|s| (s.priority.granted, s.pending()))
        {
            self.current = Some(CurrentTrial { attempt: next.attempt, begins_by: Some(now.after(CONFIRMATION_TIMEOUT_US)) });
            outputs.push_back(SchedulerOutput::Trial(next.attempt, Trial::Ready));
        }

        // Weak suspects compute together, whenever no strong one has the node.
        for suspect in sequences.values_mut().filter_map(|sequence| sequence.suspect.as_mut()) {
            if suspect.suspicion == Suspicion::Weak {
                suspect.may_compute = self.current.is_none();
            }
        }
    }

    /// Lets a suspect compute, if the announced trial is its own.
    pub fn begin(&mut self, attempt: AttemptId, sequences: &mut Sequences) {
        let Some(trial) = self.current.as_mut().filter(|trial| trial.attempt == attempt) else { return };
        trial.begins_by = None;
        if let Some(sequence) = sequences.values_mut().find(|sequence| sequence.attempt == attempt) {
            sequence.set_may_compute(true);
        }
    }

    /// Ends the trial of a suspect that has passed, ended or been preempted, or that `gives_way`. A trial never ends in a step.
    fn end_if_over(&mut self, attempt: AttemptId, gives_way: bool, sequences: &mut Sequences, outputs: &mut Outputs) {
        if let Some(sequence) = sequences.values_mut().find(|sequence| sequence.attempt == attempt) {
            let goes_on = sequence.phase == Phase::Running && sequence.is_suspect() && !gives_way;
            if sequence.in_flight || goes_on {
                return;
            }
            sequence.set_may_compute(false);
            outputs.push_back(SchedulerOutput::Trial(attempt, Trial::Ended));
        }
        self.current = None;
    }

    /// Asserts that a crash during a trial has one suspect to blame.
    pub fn check(&self, sequences: &Sequences) {
        let Some(attempt) = self.current() else { return };
        let other = sequences.values().find(|s| s.in_flight && s.is_suspect() && s.attempt != attempt);
        assert!(other.is_none(), "another suspect computes during the trial of {attempt}");
    }
}

/// The suspects of one kind that compute, or lack only their turn.
fn ready_suspects(sequences: &Sequences, suspicion: Suspicion) -> impl Iterator<Item = &Sequence> {
    let suspects = sequences.values().filter(move |s| s.suspect.is_some_and(|suspect| suspect.suspicion == suspicion));
    suspects.filter(|s| (s.phase == Phase::Running || s.in_flight) && s.is_suspect() && !s.lacks_its_adapter())
}

impl Sequence {
    /// Whether the sequence is a suspect that may not compute, encode or compile anything yet.
    pub(super) fn awaits_trial(&self) -> bool {
        self.is_suspect() && self.suspect.is_some_and(|suspect| !suspect.may_compute)
    }

    /// Whether the sequence arrived as a suspect, and has not been cleared since.
    pub(super) fn is_suspect(&self) -> bool {
        self.suspect.is_some_and(|suspect| self.tokens.len() < suspect.cleared_at_tokens)
    }

    fn set_may_compute(&mut self, may_compute: bool) {
        if let Some(suspect) = &mut self.suspect {
            suspect.may_compute = may_compute;
        }
    }
}
