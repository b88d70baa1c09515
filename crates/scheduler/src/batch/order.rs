//! The order in which prompts compute, and the work that gateways are told of.
//!
//! Prompts with a TTFT SLO go by deadline, and the largest yields whenever one would be late ([`yielding`]). Those that cannot be on
//! time any more go last. Prompts without one go by arrival for half of the time, and the shortest first for the other half.
//! An overdue prompt has the other half in both cases, so none starves. Prompts of the flex tier get only what the others leave.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use millrace_types::ids::Time;
use millrace_types::limits::OVERDUE_US;
use millrace_types::message::Work;
use millrace_types::message::pairs;
use millrace_types::message::{StepCurve, StepShape};
use millrace_types::slo::order::{Job, Servers, yielding};

use super::sequence::{Phase, Sequence};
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

    /// The sequences, blocks and prompts of a [`Work`]. O(sequences and their blocks).
    pub(crate) fn work(&self, now: Time, curve: &StepCurve) -> Work {
        let (load, block_tokens) = (self.load(), usize::from(self.config.block_tokens));
        let used_blocks = load.total_blocks.saturating_sub(load.free_blocks + load.evictable_blocks);
        let mut work = Work { used_blocks, ..Work::default() };
        let mut prompts = BTreeSet::new();
        for sequence in self.reported() {
            // Samples of one prompt share its compute and its blocks.
            let is_repeated = self.prompt_hash(sequence).is_some_and(|hash| !prompts.insert(hash));
            let shares = is_repeated && sequence.phase == Phase::Waiting;
            let done = if shares { self.hits_max(sequence) * block_tokens } else { self.done_tokens(sequence) };
            if !sequence.sends() {
                (work.sequences, work.context_tokens) = (work.sequences + 1, work.context_tokens + sequence.tokens.len() as u64);
            }
            if sequence.phase == Phase::Waiting {
                work.used_blocks = work.used_blocks.saturating_add((sequence.blocks() - done / block_tokens) as u32);
            }
            if !sequence.receives() && sequence.tokens.len() > done + 1 {
                let prompt_us = sequence.prompt_us(curve, done) as u64;
                let is_late = sequence.answered() == 0 && sequence.slo.first_due.is_some_and(|due| now.after(prompt_us) > due);
                let backlog_us = if is_late || sequence.is_flex() { &mut work.late_backlog_us } else { &mut work.backlog_us };
                *backlog_us = backlog_us.saturating_add(prompt_us);
            }
        }
        work
    }
}

impl Sequence {
    /// The time of its tokens after the first `done`, at full speed.
    fn prompt_us(&self, curve: &StepCurve, done: usize) -> f64 {
        curve.prompt_us((self.tokens.len() - done) as f64, pairs(done as u64, self.tokens.len() as u64) as f64)
    }
}
