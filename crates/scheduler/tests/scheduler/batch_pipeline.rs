//! Several steps in flight. `batch_model` has the random walk.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use std::collections::{BTreeSet, VecDeque};

use millrace_scheduler::batch::{Batch, BatchConfig, SchedulerInput, SchedulerOutput};
use millrace_types::device::DeviceReport;
use millrace_types::engine::StepInput;
use millrace_types::ids::Time;
use millrace_types::message::Assignment;

use crate::batch_common::{attempt, config, steady};
use crate::batch_io::{execute, schedule};

struct Pipeline {
    batch: Batch,
    steps: VecDeque<StepInput>,
}

impl Pipeline {
    fn new(depth: usize, config: BatchConfig) -> Self {
        let mut batch = Batch::new(config);
        batch.enable_pipeline(depth);
        Self { batch, steps: VecDeque::new() }
    }

    fn feed(&mut self, input: SchedulerInput) {
        self.batch.feed(Time(0), input);
        self.batch.check();
        while let Some(output) = self.batch.poll_output() {
            assert!(matches!(output, SchedulerOutput::Token(_) | SchedulerOutput::Block(_)), "{output:?}");
        }
    }

    fn add(&mut self, n: u128, prompt_tokens: usize, priority: i32) {
        let mut assignment = Assignment::new(steady(n, vec![n as u32; prompt_tokens], 8));
        assignment.priority = priority;
        self.feed(SchedulerInput::Add(assignment));
    }

    /// Schedules all that it can, and gives the requests of each step in flight.
    fn fill(&mut self) -> Vec<Vec<u128>> {
        self.steps.extend(std::iter::from_fn(|| schedule(&mut self.batch)));
        self.steps.iter().map(|step| step.rows.iter().map(|row| row.attempt.request.0).collect()).collect()
    }

    fn end_oldest(&mut self) {
        let step = self.steps.pop_front().unwrap();
        self.feed(SchedulerInput::Stepped(Ok(execute(&step))));
    }
}

#[test]
fn prompts_and_decoding_sequences_are_spread_evenly_over_the_steps() {
    for (depth, mut steps) in [(2, vec![vec![1, 2, 3], vec![4, 5, 6]]), (3, vec![vec![1, 2], vec![3, 4], vec![5, 6]])] {
        let mut pipeline = Pipeline::new(depth, config(64));
        (1..=6).for_each(|n| pipeline.add(n, 2, 0));
        assert_eq!(pipeline.fill(), steps);
        (0..depth).for_each(|_| pipeline.end_oldest());
        for _ in 0..6 {
            assert_eq!(pipeline.fill(), steps);
            pipeline.end_oldest();
            steps.rotate_left(1);
        }
    }
}

#[test]
fn a_cancelled_sequence_keeps_its_blocks_until_its_own_step_has_ended() {
    let mut pipeline = Pipeline::new(2, config(64));
    (1..=2).for_each(|n| pipeline.add(n, 2, 0));
    assert_eq!(pipeline.fill(), [[1], [2]]);
    pipeline.feed(SchedulerInput::Cancel(attempt(2)));
    pipeline.end_oldest();
    assert_eq!(pipeline.batch.pool_stats().in_use, 2);
    pipeline.end_oldest();
    assert_eq!(pipeline.batch.pool_stats().in_use, 1);
}

#[test]
fn a_sequence_that_lacks_a_block_sits_out_until_its_victim_has_left_its_step() {
    let mut pipeline = Pipeline::new(2, BatchConfig { headroom_blocks: 0, ..config(3) });
    pipeline.add(1, 4, 0);
    pipeline.add(2, 6, 0);
    pipeline.fill();
    pipeline.end_oldest();
    assert_eq!((pipeline.fill(), pipeline.batch.stats().preemptions), (vec![vec![2]], 0));
    pipeline.end_oldest();
    assert_eq!((pipeline.fill(), pipeline.batch.stats().preemptions), (vec![vec![1]], 1));
}

#[test]
fn an_urgent_request_waits_for_the_step_of_the_least_urgent_sequence() {
    let mut pipeline = Pipeline::new(2, BatchConfig { rows_max: 2, ..config(64) });
    pipeline.add(1, 2, 1);
    pipeline.add(2, 2, 2);
    pipeline.fill();
    pipeline.add(3, 2, 0);
    pipeline.end_oldest();
    assert_eq!(pipeline.fill(), [[2], [1]]);
    pipeline.end_oldest();
    assert_eq!(pipeline.fill(), [[1], [3]]);
}

#[test]
fn all_steps_in_flight_fit_the_device_together() {
    for depth in [2, 3] {
        let mut pipeline = Pipeline::new(depth, BatchConfig { headroom_blocks: 0, ..config(64) });
        let mut report = DeviceReport { blocks: 6, ..DeviceReport::default() };
        pipeline.batch.device_reported(report.clone());
        (1..=9).for_each(|n| pipeline.add(n, 1 + n as usize % 3, -(n as i32 % 2)));
        let mut paused = false;
        while !pipeline.fill().is_empty() {
            let blocks: BTreeSet<_> = pipeline.steps.iter().flat_map(|step| &step.rows).flat_map(|row| &row.table).collect();
            assert!(blocks.len() <= 6, "{blocks:?}");
            paused |= pipeline.batch.device_stats().unwrap().1 > 6;
            report.prefetched = pipeline.steps[0].prefetches.iter().map(|prefetch| prefetch.attempt).collect();
            pipeline.batch.device_reported(report.clone());
            pipeline.end_oldest();
        }
        assert!(paused && pipeline.batch.is_idle());
    }
}
