//! The order in which prompts compute.
//!
//! Prompts with a TTFT SLO go by deadline, and the largest yields whenever one would be late ([`yielding`]). Those that cannot be on
//! time any more go last. Prompts without one go by arrival for half of the time, and the shortest first for the other half.
//! An overdue prompt has the other half in both cases, so none starves. Prompts of the flex tier get only what the others leave.

use alloc::vec::Vec;

use millrace_types::limits::OVERDUE_US;
use millrace_types::message::pairs;
use millrace_types::message::{StepCurve, StepShape};
use millrace_types::slo::order::{Job, Servers, yielding};

use super::sequence::Sequence;
use super::{Batch, Rank};

/// A late prompt is overdue once it is late by this many times the work that it has left.
const LATE_WORKS_MAX: f64 = 8.0;

impl Batch {
    /// Sorts prompts, which come by priority and rank. `decoding` shares their steps.
    pub(super) fn order_prompts(&self, prompts: &mut Vec<(Rank, usize)>, decoding: StepShape) {
        let has_deadlines = prompts.iter().any(|(rank, _)| self.sequences[rank].slo.first_due.is_some());
        match self.pace.curve.filter(|_| has_deadlines) {
            Some(curve) => self.order_by_deadline(prompts, &curve, self.pace.speed(&curve, decoding)),
            None if self.by_rank_us > 0 => {
                let overtaken = self.overtaken_prompt(prompts);
                prompts.sort_by_key(|&(rank, pending)| (!self.sequences[&rank].is_light, Some(rank) != overtaken, pending));
            }
            None => {}
        }
        prompts.sort_by_key(|(rank, _)| self.sequences[rank].is_flex());
    }

    fn order_by_deadline(&self, prompts: &mut Vec<(Rank, usize)>, curve: &StepCurve, speed: f64) {
        let sequences: Vec<&Sequence> = prompts.iter().map(|(rank, _)| &self.sequences[rank]).collect();
        let job = |(at, s): (usize, &&Sequence)| {
            let may_yield = s.answered() == 0 && !sequences[at..].iter().any(|other| s.outranks(other));
            Job::new(s.prompt_us(curve, s.computed) as u64, s.slo.first_due.map(|due| due.since(self.now)), may_yield)
        };
        let jobs: Vec<Job> = sequences.iter().enumerate().map(job).collect();
        let turns = yielding(&jobs, Servers::new(0, speed, speed));
        let mut order: Vec<_> = prompts.drain(..).zip(sequences).zip(turns).collect();
        order.sort_by_key(|((_, s), turn)| (!s.is_light, !self.has_overdue_turn(s), *turn));
        prompts.extend(order.into_iter().map(|((prompt, _), _)| prompt));
    }

    pub(super) fn has_overdue_turn(&self, prompt: &Sequence) -> bool {
        let work_us = self.pace.curve.map_or(0.0, |curve| prompt.prompt_us(&curve, prompt.computed));
        let is_nearly_done = prompt.slo.first_due.is_some_and(|due| self.now.since(due) as f64 > LATE_WORKS_MAX * work_us);
        self.by_rank_us > 0 && (is_nearly_done || self.now.since(prompt.slo.requested) >= OVERDUE_US)
    }
}

impl Sequence {
    /// The time of its tokens after the first `done`, at full speed.
    pub(super) fn prompt_us(&self, curve: &StepCurve, done: usize) -> f64 {
        curve.prompt_us((self.tokens.len() - done) as f64, pairs(done as u64, self.tokens.len() as u64) as f64)
    }
}
