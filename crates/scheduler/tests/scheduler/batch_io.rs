//! The scheduler through `feed` and `poll_output`.

use millrace_scheduler::batch::{Batch, BatchConfig, SchedulerInput, SchedulerOutput};
use millrace_types::engine::{RowOutput, SampledToken, StepInput, StepOutput};
use millrace_types::ids::Time;
use millrace_types::message::{Assignment, FailKind, Logprobs, Ticket};

use crate::batch_common::{attempt, config, steady};

pub fn scoring(ticket: Ticket) -> Assignment {
    let mut assignment = Assignment::new(ticket);
    (assignment.options.logits.logprobs, assignment.options.logits.prompt_logprobs) = (Some(0), Some(0));
    assignment
}

fn feed(batch: &mut Batch, now: Time, input: SchedulerInput) -> Vec<SchedulerOutput> {
    batch.feed(now, input);
    batch.check();
    std::iter::from_fn(|| batch.poll_output()).filter(|output| !matches!(output, SchedulerOutput::Block(_))).collect()
}

fn add(batch: &mut Batch, assignment: Assignment) {
    assert!(feed(batch, Time(0), SchedulerInput::Add(assignment)).is_empty());
}

pub fn schedule(batch: &mut Batch) -> Option<StepInput> {
    match feed(batch, Time(0), SchedulerInput::Schedule).pop()? {
        SchedulerOutput::Step(step) => Some(step),
        other => panic!("{other:?} after the step"),
    }
}

fn score(rank: u32) -> Logprobs {
    Logprobs::new(-1.0, rank, Vec::new())
}

/// Samples token 9, and scores each token that it is asked for with its id as the rank.
pub fn execute(step: &StepInput) -> StepOutput {
    let mut output = StepOutput::for_step(step);
    for (row, out) in step.rows.iter().zip(&mut output.rows) {
        let mut token = SampledToken::new(9, -1.0);
        token.logprobs = row.options.as_ref().map(|_| score(9));
        out.token = row.sample.as_ref().map(|_| token);
        out.prompt_logprobs = row.options.iter().flat_map(|options| &options.targets).copied().map(score).collect();
    }
    output
}

#[test]
fn rows_carry_their_options_and_tokens_their_scores() {
    let (mut batch, mut scores) = (Batch::new(config(24)), Vec::new());
    add(&mut batch, scoring(steady(1, (1..=20).collect(), 2)));
    add(&mut batch, Assignment::new(steady(2, vec![3, 4], 2)));
    while let Some(step) = schedule(&mut batch) {
        assert!(step.rows.iter().all(|row| row.options.is_some() == (row.attempt == attempt(1))));
        assert!(schedule(&mut batch).is_none(), "one step at a time");
        for output in feed(&mut batch, Time(0), SchedulerInput::Stepped(Ok(execute(&step)))) {
            let SchedulerOutput::Token(scored) = output else { panic!("{output:?}") };
            scores.push((scored.token.attempt.request.0, scored.scores.token, scored.scores.prompt));
        }
    }
    scores.sort_by_key(|(request, ..)| *request);
    let prompt = (2..=20).map(score).collect();
    assert_eq!(scores, [(1, Some(score(9)), prompt), (1, Some(score(9)), vec![]), (2, None, vec![]), (2, None, vec![])]);
}

#[test]
fn priority_orders_the_queue_and_leaves_the_timeout_alone() {
    let mut batch = Batch::new(BatchConfig { rows_max: 1, ..config(24) });
    let budget_us = 600_000_000;
    // The last has a longer budget, which puts it behind the others of its priority.
    for (n, priority, budget_us) in
        [(1, 0, budget_us), (2, 3, budget_us), (3, 0, budget_us), (4, -5, budget_us), (5, 0, 720_000_000)]
    {
        let mut assignment = Assignment::new(Ticket { budget_us, ..steady(n, vec![n as u32; 2], 1) });
        assignment.priority = priority;
        add(&mut batch, assignment);
    }
    assert_eq!(batch.deadline(), Some(Time(budget_us)));
    assert!(feed(&mut batch, Time(budget_us - 1), SchedulerInput::Tick).is_empty());
    let mut order = Vec::new();
    while let Some(step) = schedule(&mut batch) {
        order.push(step.rows[0].attempt.request.0);
        feed(&mut batch, Time(0), SchedulerInput::Stepped(Ok(execute(&step))));
    }
    assert_eq!(order, [4, 1, 3, 5, 2]);
}

#[test]
fn an_output_that_does_not_match_the_rows_fails_the_step() {
    let spoilers: [fn(&mut Vec<RowOutput>); 3] =
        [|rows| rows.truncate(1), |rows| rows.swap(0, 1), |rows| rows.push(rows[1].clone())];
    for spoil in spoilers {
        let mut batch = Batch::new(config(24));
        [1, 2].into_iter().for_each(|n| add(&mut batch, Assignment::new(steady(n, vec![n as u32; 2], 2))));
        let mut output = execute(&schedule(&mut batch).unwrap());
        spoil(&mut output.rows);
        let outputs = feed(&mut batch, Time(0), SchedulerInput::Stepped(Ok(output)));
        let failed =
            |output: &SchedulerOutput| matches!(output, SchedulerOutput::Failed(failed) if failed.kind == FailKind::Engine);
        assert!(outputs.len() == 2 && outputs.iter().all(failed) && batch.is_idle(), "{outputs:?}");
    }
}
