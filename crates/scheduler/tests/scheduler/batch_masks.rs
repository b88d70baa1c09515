//! Token masks that are computed outside the step: who waits for them, for how long, and what they may cost.

use std::collections::{BTreeMap, VecDeque};

use millrace_scheduler::batch::{Batch, SchedulerInput, SchedulerOutput};
use millrace_types::engine::{LateMasks, MaskJob, SampledToken, StepInput, StepOutput, TokenMask};
use millrace_types::ids::{Time, TokenId};
use millrace_types::message::{Assignment, AttemptFailed, FailKind, OpenTransfer, Ticket};
use millrace_types::speculate::Speculation;

use crate::batch_common::{attempt, config, steady};

/// The engine always samples this token.
const TOKEN: TokenId = 7;

struct Rig {
    batch: Batch,
    now: Time,
    jobs: Vec<MaskJob>,
    steps: VecDeque<StepInput>,
    late_masks: Vec<LateMasks>,
    answers: BTreeMap<u128, Vec<TokenId>>,
    failed: Vec<AttemptFailed>,
}

fn constrained(ticket: Ticket) -> Assignment {
    let mut assignment = Assignment::new(ticket);
    assignment.options.logits.grammar = Some("start: /.*/".into());
    assignment
}

impl Rig {
    fn new(slots: u32) -> Self {
        let mut batch = Batch::new(config(slots));
        batch.offload_masks();
        Self {
            batch,
            now: Time(0),
            jobs: Vec::new(),
            steps: VecDeque::new(),
            late_masks: Vec::new(),
            answers: BTreeMap::new(),
            failed: Vec::new(),
        }
    }

    fn feed(&mut self, input: SchedulerInput) {
        self.batch.feed(self.now, input);
        while let Some(output) = self.batch.poll_output() {
            match output {
                SchedulerOutput::Mask(job) => self.jobs.push(job),
                SchedulerOutput::Step(step) => self.steps.push_back(step),
                SchedulerOutput::StepMasks(masks) => self.late_masks.push(masks),
                SchedulerOutput::Token(out) => self.answers.entry(out.token.attempt.request.0).or_default().push(out.token.token),
                SchedulerOutput::Failed(failed) => self.failed.push(failed),
                _ => {}
            }
        }
        self.batch.check();
    }

    fn add(&mut self, assignment: Assignment) {
        self.feed(SchedulerInput::Add(assignment));
    }

    /// Runs a step of 10 ms if there is one. Returns whose rows it had.
    fn run_step(&mut self) -> Vec<u128> {
        self.feed(SchedulerInput::Schedule);
        let Some(step) = self.steps.pop_front() else { return Vec::new() };
        let mut output = StepOutput::for_step(&step);
        for (row, output) in step.rows.iter().zip(&mut output.rows) {
            output.token = row.sample.as_ref().map(|_| SampledToken::new(TOKEN, 0.0));
        }
        for rows in step.rows.chunk_by(|a, b| a.attempt == b.attempt) {
            let samples = rows.iter().filter(|row| row.sample.is_some()).count();
            assert!(rows[0].options.as_ref().is_none_or(|options| options.masks.len() == samples), "a mask for each sample");
        }
        self.now = self.now.after(10_000);
        self.feed(SchedulerInput::Stepped(Ok(output)));
        step.rows.iter().map(|row| row.attempt.request.0).collect()
    }

    /// With async scheduling: a sequence with a grammar and one without have a decode step in flight, and a step ahead.
    fn ahead() -> Self {
        let mut rig = Self::new(64);
        rig.batch.enable_async_scheduling();
        rig.batch.allow_late_masks();
        rig.add(constrained(steady(1, vec![1; 3], 50)));
        rig.add(Assignment::new(steady(2, vec![2; 3], 50)));
        rig.answer(1, 0);
        assert_eq!(rig.run_step(), [1, 2]);
        rig.answer(1, 0);
        rig.plan();
        assert_eq!(rig.steps.iter().map(StepInput::awaits_masks).collect::<Vec<_>>(), [false, true]);
        rig
    }

    /// Plans all steps that the scheduler can.
    fn plan(&mut self) {
        (0..2).for_each(|_| self.feed(SchedulerInput::Schedule));
    }

    /// Ends the oldest step 10 ms from now.
    fn end_step(&mut self) {
        let mut output = StepOutput::for_step(&self.steps.pop_front().unwrap());
        output.rows.iter_mut().for_each(|row| row.token = Some(SampledToken::new(TOKEN, 0.0)));
        self.now = self.now.after(10_000);
        self.feed(SchedulerInput::Stepped(Ok(output)));
    }

    /// Answers the oldest job with up to `masks` masks. Returns its tokens.
    fn answer(&mut self, masks: usize, cpu_us: u64) -> Vec<TokenId> {
        let mut job = self.jobs.remove(0);
        let tokens = job.tokens.clone();
        (job.masks, job.cpu_us) = (Ok(vec![TokenMask::Any; masks.min(1 + job.draft.len())]), cpu_us);
        self.feed(SchedulerInput::Masked(job));
        tokens
    }
}

#[test]
fn only_the_sequence_whose_mask_is_missing_sits_out() {
    let mut rig = Rig::new(64);
    rig.add(constrained(steady(1, vec![1; 9], 3)));
    assert!(rig.run_step().is_empty());
    assert!(rig.batch.deadline().unwrap() > Time(1_000_000), "alone, it needs no timer");
    // The same prompt does not wait for this twin.
    rig.add(Assignment::new(steady(2, vec![1; 9], 50)));
    assert_eq!([rig.run_step(), rig.run_step()], [[2], [2]]);
    assert!(rig.answer(1, 0).is_empty());
    assert_eq!([rig.run_step(), rig.run_step()], [vec![2, 1], vec![2]]);
    assert_eq!(rig.answer(1, 0), [TOKEN]);
    assert_eq!(rig.run_step(), [1, 2]);
}

#[test]
fn a_step_waits_two_milliseconds_for_a_mask_that_was_quick_and_then_no_more() {
    let mut rig = Rig::new(64);
    rig.add(constrained(steady(1, vec![1; 3], 50)));
    rig.add(Assignment::new(steady(2, vec![2; 3], 50)));
    for _ in 0..3 {
        rig.answer(1, 0);
        assert_eq!([rig.run_step(), rig.run_step()], [vec![1, 2], vec![]]);
    }
    assert_eq!(rig.batch.deadline(), Some(rig.now.after(2_000)));
    rig.now = rig.now.after(2_000);
    assert_eq!(rig.run_step(), [2]);
    assert!(rig.batch.deadline().unwrap() > rig.now);
    rig.answer(1, 0);
    assert_eq!([rig.run_step(), rig.run_step()], [vec![1, 2], vec![2]]);
}

#[test]
fn a_grammar_past_its_budget_fails_its_request_and_says_why() {
    let mut rig = Rig::new(64);
    rig.add(constrained(steady(1, vec![1; 3], 50)));
    for cpu_us in [2_000_000, 50_000, 50_001] {
        assert!(rig.failed.is_empty());
        rig.answer(1, cpu_us);
        rig.run_step();
        assert!(rig.jobs.iter().all(|job| job.is_slow));
    }
    assert!(rig.failed[0].kind == FailKind::BadTicket && rig.failed[0].detail.contains("2100 ms of CPU time for 2 tokens"));
    assert!(rig.batch.is_idle());
}

#[test]
fn the_masker_gets_each_output_token_once_after_migration_transfer_and_preemption() {
    let mut rig = Rig::new(5);
    rig.add(Assignment::new(steady(2, vec![2; 3], 14)));
    let moved = Ticket { prompt_tokens: 2, ..steady(1, vec![1, 1, 5], 14) };
    rig.feed(SchedulerInput::Reserve(OpenTransfer::new(constrained(moved))));
    // The first token arrives while the grammar compiles.
    rig.feed(SchedulerInput::Arrived { attempt: attempt(1), first_token: 6, finished: false });
    let mut seen = Vec::new();
    while !rig.batch.is_idle() {
        while !rig.jobs.is_empty() {
            seen.extend(rig.answer(1, 0));
        }
        assert!(!rig.run_step().is_empty());
    }
    assert!(rig.batch.stats().preemptions > 0 && rig.answers[&1].len() == 12);
    assert_eq!(seen, [&[5, 6], &[TOKEN; 11][..]].concat());
}

#[test]
fn the_job_of_an_ended_sequence_does_not_count_for_its_successor() {
    let mut rig = Rig::new(64);
    rig.add(constrained(steady(1, vec![1; 3], 5)));
    rig.feed(SchedulerInput::Cancel(attempt(1)));
    rig.add(constrained(steady(1, vec![1; 3], 5)));
    assert_eq!(rig.jobs.iter().map(|job| job.options.strong_count()).collect::<Vec<_>>(), [0, 1]);
    rig.answer(1, 0);
    assert!(rig.run_step().is_empty());
    rig.answer(1, 0);
    assert_eq!(rig.run_step(), [1]);
}

#[test]
fn a_draft_goes_as_far_as_its_masks() {
    for masks in [1, 3] {
        let mut rig = Rig::new(64);
        rig.batch.enable_speculation(Speculation::new(4, 8));
        rig.add(constrained(steady(1, vec![TOKEN; 16], 60)));
        let (mut seen, mut rows_max) = (0, 0);
        while !rig.batch.is_idle() {
            seen += rig.answer(masks, 0).len();
            assert_eq!(seen, rig.answers.get(&1).map_or(0, Vec::len));
            rows_max = rows_max.max(rig.run_step().len());
        }
        assert_eq!((rows_max, rig.answers[&1].len()), (masks, 60));
    }
}

#[test]
fn requests_whose_grammar_compiles_take_no_row_and_are_bounded_for_each_tenant() {
    let mut rig = Rig::new(200);
    (1..=20).for_each(|request| rig.add(constrained(steady(request, vec![request as TokenId; 3], 50))));
    assert_eq!(rig.jobs.len(), 8);
    (21..=30).for_each(|request| rig.add(Assignment::new(steady(request, vec![request as TokenId], 50))));
    assert_eq!(rig.run_step(), Vec::from_iter(21..=28));
    let mut other = constrained(steady(31, vec![31], 50));
    other.ticket.tenant_key.0[0] += 1;
    (21..=30).for_each(|request| rig.feed(SchedulerInput::Cancel(attempt(request))));
    rig.add(other);
    assert_eq!(rig.jobs.len(), 9);
}

#[test]
fn a_step_ahead_gets_its_masks_while_it_computes() {
    let mut rig = Rig::ahead();
    for _ in 0..3 {
        rig.end_step();
        rig.plan();
        assert!(rig.steps.len() == 1 && rig.late_masks.is_empty(), "no step follows one that has not sampled");
        rig.now = rig.now.after(4_000);
        assert_eq!(rig.answer(1, 0), [TOKEN]);
        assert_eq!(std::mem::take(&mut rig.late_masks), [[(attempt(1), TokenMask::Any)]]);
        rig.plan();
        assert!(rig.steps[1].is_ahead() && rig.steps[1].awaits_masks());
    }
    assert_eq!([rig.answers[&1].len(), rig.answers[&2].len()], [4, 4]);
}

#[test]
fn a_mask_that_comes_too_late_costs_only_its_own_row() {
    let mut rig = Rig::ahead();
    rig.end_step();
    let start = rig.steps[0].rows[0].start;
    assert_eq!(rig.batch.deadline(), Some(rig.now.after(5_000)));
    rig.now = rig.now.after(5_000);
    rig.feed(SchedulerInput::Tick);
    assert_eq!(rig.late_masks, [LateMasks::new()]);
    rig.answer(1, 0);
    rig.plan();
    assert_eq!(rig.steps.len(), 1, "no step may take the token that is dropped");
    rig.end_step();
    assert_eq!([rig.answers[&1].len(), rig.answers[&2].len()], [2, 3]);
    rig.feed(SchedulerInput::Schedule);
    let again = &rig.steps[0].rows[0];
    assert_eq!((again.attempt, again.start, &again.tokens[..]), (attempt(1), start, &[TOKEN][..]));
    assert!(!again.awaits_mask() && again.options.as_ref().unwrap().new_tokens == [TOKEN]);
}

#[test]
fn a_step_does_not_wait_for_the_mask_of_a_cancelled_sequence() {
    let mut rig = Rig::ahead();
    rig.end_step();
    rig.feed(SchedulerInput::Cancel(attempt(1)));
    assert_eq!(rig.late_masks, [LateMasks::new()]);
    rig.end_step();
    assert!(!rig.batch.knows(attempt(1)) && rig.answers[&2].len() == 3);
}
