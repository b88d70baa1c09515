//! The order in which prompts compute.
//!
//! Prompts with a TTFT SLO go by deadline, and the largest yields whenever one would be late ([`yielding`]). Those that cannot be on
//! time any more go last, and very short ones pass a prompt that can spare their time. Prompts without one go by arrival for half of the
//! time, and the shortest first for the other half. An overdue prompt has the other half in both cases, so none starves. Prompts of the
//! flex tier get only what the others leave.

use alloc::vec::Vec;

use millrace_types::limits::OVERDUE_US;
use millrace_types::message::pairs;
use millrace_types::message::{StepCurve, StepShape};
use millrace_types::slo::order::{Job, Servers, yielding};

use super::sequence::Sequence;
use super::{Batch, Rank};

/// A late prompt is overdue once it is late by this many times the work that it has left.
const LATE_WORKS_MAX: f64 = 8.0;
/// The share of a prompt's time, and of its slack, that the prompts which pass it in one step may take.
const PASSING_SHARE: f64 = 0.125;

impl Batch {
    /// Sorts prompts, which come by priority and rank. `decoding` shares their steps.
    pub(super) fn order_prompts(&self, prompts: &mut Vec<(Rank, usize)>, decoding: StepShape) {
        let has_deadlines = prompts.iter().any(|(rank, _)| self.sequences[rank].slo.first_due.is_some());
        let curve = self.pace.curve.filter(|_| has_deadlines);
        match &curve {
            Some(curve) => self.order_by_deadline(prompts, curve, self.pace.speed(curve, decoding)),
            None if self.by_rank_us > 0 => {
                let overtaken = self.overtaken_prompt(prompts);
                prompts.sort_by_key(|&(rank, pending)| (!self.sequences[&rank].is_light, Some(rank) != overtaken, pending));
            }
            None => {}
        }
        prompts.sort_by_key(|(rank, _)| self.sequences[rank].is_flex());

        if let Some(curve) = &curve {
            self.let_short_prompts_pass(prompts, curve, self.pace.speed(curve, decoding));
        }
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

    /// Under a loose SLO, a chat would otherwise wait for every document before it. Ordering all prompts by size would make more of them late.
    fn let_short_prompts_pass(&self, prompts: &mut [(Rank, usize)], curve: &StepCurve, speed: f64) {
        let time_us = |prompt: &Sequence| prompt.prompt_us(curve, prompt.computed) / speed;
        let first = &self.sequences[&prompts[0].0];
        let slack_us = first.slo.first_due.map_or(f64::MAX, |due| due.since(self.now) as f64 - time_us(first));
        let mut spare_us = PASSING_SHARE * time_us(first).min(slack_us);

        let mut passed = 0;
        for at in 1..prompts.len() {
            let prompt = &self.sequences[&prompts[at].0];
            let is_outranked = || prompts[passed..at].iter().any(|(rank, _)| self.sequences[rank].outranks(prompt));
            if time_us(prompt) <= spare_us && !is_outranked() {
                spare_us -= time_us(prompt);
                prompts[passed..=at].rotate_right(1);
                passed += 1;
            }
        }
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
