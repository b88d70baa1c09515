//! `Engine::execute` over an engine that has only the released methods, and the reverse.

use std::ops::ControlFlow;

use millrace_core::batch::{Batch, SchedulerInput};
use millrace_core::device::{DeviceReport, Prefetch};
use millrace_core::engine::{
    Engine, EngineError, OnLayer, RowOptions, RowResult, Sampled, Step, StepInput, StepOutput, StepRow, step_by_execute,
};
use millrace_core::ids::Time;
use millrace_core::message::Logprobs;

use crate::batch_common::{attempt, config, steady};
use crate::batch_io::{schedule, scoring};

/// Has three layers. Of sequence 1 it samples two rows, and its options fail at the third.
#[derive(Default)]
struct Released {
    layers: u16,
    prefetches: Vec<Prefetch>,
}

fn score(rank: u32) -> Logprobs {
    Logprobs::new(-1.0, rank, Vec::new())
}

fn answer() -> (Vec<Sampled>, Vec<RowResult>) {
    let mut result = RowResult::new(attempt(1));
    (result.scores.token, result.scores.prompt, result.draft_scores) = (Some(score(1)), vec![score(9)], vec![score(2)]);
    (result.error, result.draft) = (Some("no token".into()), vec![7, 8]);
    ([(1, 5), (1, 6), (3, 4)].map(|(n, token)| Sampled { attempt: attempt(n), token, logprob: -1.0 }).into(), vec![result])
}

impl Engine for Released {
    fn step(&mut self, _: &Step, on_layer: &mut dyn FnMut(u16)) -> Result<Vec<Sampled>, EngineError> {
        for layer in 0..3 {
            self.layers += 1;
            on_layer(layer);
        }
        Ok(answer().0)
    }

    fn step_with(
        &mut self,
        step: &Step,
        options: &[RowOptions],
        on_layer: &mut dyn FnMut(u16),
    ) -> Result<(Vec<Sampled>, Vec<RowResult>), EngineError> {
        assert_eq!(options.iter().map(|options| options.attempt).collect::<Vec<_>>(), [attempt(1)]);
        Ok((self.step(step, on_layer)?, answer().1))
    }

    fn prefetch(&mut self, prefetches: Vec<Prefetch>) {
        self.prefetches = prefetches;
    }

    fn device_report(&mut self) -> Option<DeviceReport> {
        Some(DeviceReport::default())
    }
}

/// Sequence 1 with options and two draft rows, an unfinished prompt of 2, and sequence 3.
fn step() -> StepInput {
    let mut batch = Batch::new(config(8));
    batch.feed(Time(0), SchedulerInput::Add { assignment: scoring(steady(1, vec![1, 2], 4)), keep_windows: false });
    let mut step = schedule(&mut batch).unwrap();
    for n in [1, 1, 2, 3] {
        let mut row = StepRow::new(attempt(n), vec![1], 0, Vec::new());
        row.sample = step.rows[0].sample.clone().filter(|_| n != 2);
        step.rows.push(row);
    }
    step.prefetches.push(Prefetch::new(attempt(4), Vec::new()));
    step
}

#[test]
fn the_results_of_a_released_engine_land_on_their_rows() {
    let mut engine = Released::default();
    let output = engine.execute(step(), &mut |_| ControlFlow::Continue(())).unwrap();
    let tokens: Vec<_> = output.rows.iter().map(|row| row.token.clone().map(|token| (token.id, token.logprobs))).collect();
    assert_eq!(tokens, [Some((5, Some(score(1)))), Some((6, Some(score(2)))), None, None, Some((4, None))]);
    assert_eq!(output.rows.iter().map(|row| row.error.is_some()).collect::<Vec<_>>(), [false, false, true, false, false]);
    assert_eq!((&output.rows[0].prompt_logprobs[..], &output.rows[0].draft[..]), (&[score(9)][..], &[7, 8][..]));
    assert_eq!((engine.prefetches, output.device), (step().prefetches, Some(DeviceReport::default())));
}

#[test]
fn a_cancelled_step_of_a_released_engine_runs_out_and_has_no_result() {
    let (mut engine, mut reported) = (Released::default(), Vec::new());
    let result = engine.execute(step(), &mut |layer| {
        reported.push(layer);
        ControlFlow::Break(())
    });
    assert_eq!((result.unwrap_err().0, reported, engine.layers), (EngineError::cancelled().0, vec![0], 3));
}

#[test]
fn tokens_for_rows_that_did_not_ask_are_an_error() {
    let mut step = step();
    step.rows.pop();
    let error = Released::default().execute(step, &mut |_| ControlFlow::Continue(())).unwrap_err();
    assert_eq!(error.0, "answered for other rows than asked");
}

/// Implements `execute`.
struct Current(Released);

impl Engine for Current {
    fn execute(&mut self, step: StepInput, on_layer: &mut OnLayer) -> Result<StepOutput, EngineError> {
        self.0.execute(step, on_layer)
    }

    fn step(&mut self, _: &Step, _: &mut dyn FnMut(u16)) -> Result<Vec<Sampled>, EngineError> {
        unreachable!("the test passes options")
    }
}

#[test]
fn released_callers_get_the_same_results_from_execute() {
    let mut input = step();
    let options = [input.rows[0].options.take().unwrap()];
    let row = |row: StepRow| millrace_core::engine::Row {
        attempt: row.attempt,
        tokens: row.tokens,
        start: row.start,
        table: row.table,
        sample: row.sample,
    };
    let step = Step { rows: input.rows.into_iter().map(row).collect() };
    assert_eq!(step_by_execute(&mut Current(Released::default()), &step, &options, &mut |_| ()).unwrap(), answer());
}
