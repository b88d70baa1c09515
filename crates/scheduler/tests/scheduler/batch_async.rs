//! Async scheduling: whatever happens while a step is ahead, the answers and the cached KV are those of plain decoding.

use std::collections::{BTreeMap, VecDeque};

use millrace_scheduler::batch::{Batch, BatchConfig, SchedulerInput, SchedulerOutput};
use millrace_types::engine::{EngineError, StepInput};
use millrace_types::ids::{AttemptId, Time, TokenId};
use millrace_types::message::{Assignment, Ticket};
use millrace_types::speculate::Speculation;

use crate::batch_common::{Dice, ModelEngine, attempt, config, expected, steady, ticket};

struct Node {
    batch: Batch,
    engine: ModelEngine,
    steps: VecDeque<StepInput>,
    sampled: Vec<TokenId>,
    answers: BTreeMap<AttemptId, Vec<TokenId>>,
    /// Cancelled or failed.
    cut: Vec<AttemptId>,
    ahead: usize,
}

impl Node {
    fn new(config: BatchConfig) -> Self {
        let mut batch = Batch::new(config);
        batch.enable_async_scheduling();
        let (engine, steps, sampled, answers, cut) = Default::default();
        Self { batch, engine, steps, sampled, answers, cut, ahead: 0 }
    }

    fn feed(&mut self, input: SchedulerInput) {
        self.batch.feed(Time(0), input);
        self.batch.check();
        while let Some(output) = self.batch.poll_output() {
            match output {
                SchedulerOutput::Step(step) => {
                    self.ahead += usize::from(step.is_ahead());
                    self.steps.push_back(step);
                }
                SchedulerOutput::Token(scored) => self.answers.entry(scored.token.attempt).or_default().push(scored.token.token),
                SchedulerOutput::Failed(failed) => self.cut.push(failed.attempt),
                _ => {}
            }
        }
    }

    fn add(&mut self, ticket: &Ticket, priority: i32) {
        let mut assignment = Assignment::new(ticket.clone());
        assignment.priority = priority;
        self.feed(SchedulerInput::Add(assignment));
    }

    /// Schedules all that it can, and gives the requests of each step in flight.
    fn fill(&mut self) -> Vec<Vec<u128>> {
        (0..3).for_each(|_| self.feed(SchedulerInput::Schedule));
        self.steps.iter().map(|step| step.rows.iter().map(|row| row.attempt.request.0).collect()).collect()
    }

    /// A step that `fails` computes nothing.
    fn end_oldest(&mut self, fails: bool) {
        let mut step = self.steps.pop_front().unwrap();
        step.fill_in(&self.sampled);
        let result = if fails { Err(EngineError("it broke".into())) } else { Ok(self.engine.execute(&step)) };
        result.iter().for_each(|output| self.sampled = output.token_ids());
        self.feed(SchedulerInput::Stepped(result));
    }

    fn run(&mut self) {
        while !self.fill().is_empty() {
            self.end_oldest(false);
        }
    }
}

#[test]
fn answers_and_cached_blocks_are_those_of_plain_decoding() {
    let (mut ahead, mut preemptions, mut cut, mut drafts) = (0, 0, 0, 0);
    for seed in 0..200 {
        let mut dice = Dice(seed);
        let config = BatchConfig { context_max: 30 + dice.roll(40) as u32, ..config(18 + dice.roll(30) as u32) };
        let (context_max, mut node, mut tickets) = (config.context_max as usize, Node::new(config), Vec::new());
        node.batch.enable_speculation(Speculation::new(3 * (seed % 2) as usize, 8));
        for _ in 0..60 {
            if dice.one_in(8) {
                let (prompt, max_new) = ((0..=dice.roll(20)).map(|_| 1 + dice.roll(5) as TokenId).collect(), 1 + dice.roll(50));
                tickets.push([ticket, steady][dice.roll(2) as usize](tickets.len() as u128, prompt, max_new as u32));
                node.add(tickets.last().unwrap(), dice.roll(2) as i32);
            }
            let is_busy = !node.fill().is_empty();
            if dice.one_in(25) {
                node.cut.push(attempt(dice.roll(tickets.len() as u64 + 1).into()));
                node.feed(SchedulerInput::Cancel(*node.cut.last().unwrap()));
            }
            if is_busy {
                node.end_oldest(dice.one_in(100));
            }
        }
        node.run();
        for ticket in &tickets {
            let (got, want) = (node.answers.remove(&ticket.attempt).unwrap_or_default(), expected(ticket, context_max));
            assert!(got == want || node.cut.contains(&ticket.attempt) && want.starts_with(&got), "seed {seed}");
            cut += usize::from(got != want);
            // A next turn reads every block that this one has cached.
            let history = [ticket.tokens.clone(), want].concat();
            let next = steady(100 + ticket.attempt.request.0, history[..history.len().min(context_max - 2)].to_vec(), 2);
            node.add(&next, 0);
            node.run();
            assert_eq!(node.answers[&next.attempt], expected(&next, context_max), "seed {seed}");
        }
        assert!(node.batch.is_idle() && node.batch.pool_stats().in_use == 0);
        (ahead, preemptions) = (ahead + node.ahead, preemptions + node.batch.stats().preemptions);
        drafts += node.batch.speculation_stats().drafts;
    }
    assert!(ahead > 3000 && preemptions > 30 && cut > 30 && drafts > 30, "{ahead} {preemptions} {cut} {drafts}");
}

#[test]
fn only_the_sequences_in_flight_run_ahead_and_not_past_their_length() {
    let mut node = Node::new(config(64));
    let next = |node: &mut Node| {
        let steps = node.fill();
        node.end_oldest(false);
        steps
    };
    node.add(&steady(1, vec![1, 2], 3), 0);
    node.add(&steady(2, vec![3, 4], 20), 0);
    assert_eq!(next(&mut node), [[1, 2]], "prompts");
    assert_eq!(next(&mut node), [[1, 2], [1, 2]]);
    assert_eq!(next(&mut node), [vec![1, 2], vec![2]]);
    node.add(&steady(3, vec![5, 6], 20), 0);
    assert_eq!(next(&mut node), [[2]], "a prompt waits for one step at most");
    assert_eq!(next(&mut node), [[2, 3]]);
    assert_eq!(next(&mut node), [[2, 3], [2, 3]]);
}

#[test]
fn a_queue_keeps_steps_ahead_unless_its_head_may_preempt() {
    for (priority, steps) in [(0, 2), (-1, 1)] {
        let mut node = Node::new(BatchConfig { rows_max: 1, ..config(64) });
        node.add(&steady(1, vec![1, 2], 20), 0);
        for _ in 0..2 {
            node.fill();
            node.end_oldest(false);
        }
        node.add(&steady(2, vec![3, 4], 20), priority);
        assert_eq!(node.fill().len(), steps);
        node.end_oldest(false);
        assert_eq!(node.fill()[0], [if priority == 0 { 1 } else { 2 }]);
    }
}
