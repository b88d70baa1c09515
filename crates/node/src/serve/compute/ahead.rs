//! The engine's thread with async scheduling. It has at most two steps, of which the second needs the tokens of the first.
//!
//! If the engine can launch both, the second is on the device before those tokens reach the host. Otherwise it begins as soon as
//! they have, without waiting for the scheduler. A step that awaits masks samples only when it has got them.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::time::Instant;

use millrace_types::engine::{Engine, EngineError, LateMasks, StepInput, StepOutput};
use millrace_types::ids::TokenId;

use super::{Order, Worker, guarded};

#[derive(Default)]
pub(super) struct Queue {
    /// Oldest first, each with the time since which nothing has been before it.
    steps: VecDeque<(Instant, Step)>,
    /// Of the last step that was collected.
    tokens: Vec<TokenId>,
}

enum Step {
    Waiting(StepInput),
    Launched,
    Ended(Result<StepOutput, EngineError>),
}

impl Queue {
    /// An error is fatal.
    pub(super) fn carry_out(&mut self, worker: &mut Worker, order: Order) -> Result<(), EngineError> {
        match order {
            Order::Execute(step) | Order::Submit(step) => {
                let begun = Instant::now();
                let step = match self.steps.back() {
                    None => self.begin(worker.engine.as_mut(), step),
                    Some((_, Step::Launched)) => launch(worker.engine.as_mut(), step),
                    Some(_) => Step::Waiting(step),
                };
                self.steps.push_back((begun, step));
                Ok(())
            }
            Order::Masks(masks) => self.give_masks(worker.engine.as_mut(), &masks),
            Order::JoinRound => worker.join_round(),
            Order::Collect => self.collect(worker).and_then(|()| self.advance(worker.engine.as_mut())),
        }
    }

    /// For a step that has none before it any more.
    fn begin(&self, engine: &mut dyn Engine, mut step: StepInput) -> Step {
        step.fill_in(&self.tokens);
        launch(engine, step)
    }

    fn give_masks(&mut self, engine: &mut dyn Engine, masks: &LateMasks) -> Result<(), EngineError> {
        let (_, step) = self.steps.back_mut().expect("masks follow their step");
        match step {
            Step::Waiting(input) => input.rows.iter_mut().for_each(|row| row.take_mask(masks)),
            Step::Launched => match guarded(|| engine.give_masks(masks)) {
                Ok(()) => {}
                Err(error) if engine.is_lost() => return Err(error),
                Err(error) => *step = Step::Ended(Err(error)),
            },
            Step::Ended(_) => {}
        }
        Ok(())
    }

    fn collect(&mut self, worker: &mut Worker) -> Result<(), EngineError> {
        let (begun, step) = self.steps.pop_front().expect("each collect follows its submit");
        worker.finish(begun, |engine, on_layer| {
            let output = match step {
                Step::Waiting(step) => engine.execute(step, on_layer),
                Step::Launched => engine.collect(on_layer),
                Step::Ended(result) => result,
            }?;
            self.tokens = output.token_ids();
            Ok(output)
        })
    }

    /// Keeps the engine busy while the scheduler looks at the result that it has just got.
    fn advance(&mut self, engine: &mut dyn Engine) -> Result<(), EngineError> {
        let begun = Instant::now();
        // The host lacks KV that the scheduler has been told of, and would pass stale blocks on.
        guarded(|| engine.settle())?;
        let step = match self.steps.pop_front() {
            Some((_, Step::Waiting(step))) => self.begin(engine, step),
            Some((_, step)) => step,
            None => return Ok(()),
        };
        let step = match step {
            // No KV transfer or load waits for the layers of a step ahead.
            Step::Waiting(step) if !step.awaits_masks() => {
                Step::Ended(guarded(|| engine.execute(step, &mut |_| ControlFlow::Continue(()))))
            }
            step => step,
        };
        self.steps.push_front((begun, step));
        Ok(())
    }
}

fn launch(engine: &mut dyn Engine, step: StepInput) -> Step {
    if !engine.can_launch(&step) {
        return Step::Waiting(step);
    }
    guarded(|| engine.submit(step)).map_or_else(|error| Step::Ended(Err(error)), |()| Step::Launched)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use millrace_scheduler::node::NodeInput;
    use millrace_types::engine::{OnLayer, RowOptions, SampledToken, StepRow};
    use millrace_types::ids::AttemptId;
    use parking_lot::Mutex;

    use super::super::{Compute, Event, Overlap};
    use super::*;

    /// Samples its position, and logs its calls. It launches the steps at some positions.
    struct Logged {
        launches: &'static [u32],
        calls: Arc<Mutex<Vec<String>>>,
        launched: VecDeque<StepInput>,
    }

    impl Logged {
        fn log(&self, call: &str, step: &StepInput) -> StepOutput {
            let (row, mut output) = (&step.rows[0], StepOutput::for_step(step));
            self.calls.lock().push(if step.is_ahead() { format!("{call} ?") } else { format!("{call} {}", row.tokens[0]) });
            output.rows[0].token = Some(SampledToken::new(row.end(), 0.0));
            output
        }
    }

    impl Engine for Logged {
        fn can_launch(&self, step: &StepInput) -> bool {
            self.launches.contains(&step.rows[0].start)
        }

        fn execute(&mut self, step: StepInput, _: &mut OnLayer) -> Result<StepOutput, EngineError> {
            assert!(!step.awaits_masks());
            Ok(self.log("execute", &step))
        }

        fn submit(&mut self, step: StepInput) -> Result<(), EngineError> {
            self.log("launch", &step);
            self.launched.push_back(step);
            Ok(())
        }

        fn give_masks(&mut self, _: &LateMasks) -> Result<(), EngineError> {
            self.calls.lock().push("masks".into());
            Ok(())
        }

        fn collect(&mut self, _: &mut OnLayer) -> Result<StepOutput, EngineError> {
            let step = self.launched.pop_front().unwrap();
            Ok(self.log("collect", &step))
        }
    }

    /// The engine's calls for three steps, each planned as early as the scheduler can.
    fn calls(launches: &'static [u32], has_grammar: bool) -> String {
        let ((events_tx, mut events), calls) = (tokio::sync::mpsc::channel(8), Arc::default());
        let engine = Logged { launches, calls: Arc::clone(&calls), launched: VecDeque::new() };
        let mut compute = Compute::start(Box::new(engine), Overlap::Async, events_tx, true).unwrap();
        for (planned, token) in [(0..2, 1), (2..3, 2), (3..3, 3)] {
            if has_grammar && token > 1 {
                // The node has a turn before the masks are there.
                compute.collect();
                compute.give_masks(LateMasks::new());
            }
            for start in planned {
                let attempt = AttemptId::default();
                let options = RowOptions { awaits_mask: has_grammar && start > 0, ..RowOptions::new(attempt, Arc::default(), 0) };
                let follows = (start > 0).then_some(0);
                let row = StepRow { follows, options: Some(options), ..StepRow::new(attempt, vec![0], start, Vec::new()) };
                assert!(compute.begin(StepInput::new(vec![row])));
            }
            compute.collect();
            let Some(Event::Node(NodeInput::Stepped { result, .. })) = events.blocking_recv() else { panic!("another event") };
            assert_eq!(result.unwrap().token_ids(), [token]);
            compute.stepped();
        }
        calls.lock().join(", ")
    }

    #[test]
    fn a_step_ahead_gets_its_token_on_the_device_or_else_from_this_thread() {
        assert_eq!(calls(&[0, 1, 2], false), "launch 0, launch ?, collect 0, launch ?, collect ?, collect ?");
        assert_eq!(calls(&[], false), "execute 0, execute 1, execute 2");
        assert_eq!(calls(&[0, 2], false), "launch 0, collect 0, execute 1, launch 2, collect 2");
    }

    #[test]
    fn a_step_ahead_is_launched_before_its_masks_and_collected_after_them() {
        assert_eq!(calls(&[0, 1, 2], true), "launch 0, launch ?, collect 0, masks, launch ?, collect ?, masks, collect ?");
        assert_eq!(calls(&[], true), "execute 0, execute 1, execute 2");
        assert_eq!(calls(&[0, 2], true), "launch 0, collect 0, execute 1, launch 2, masks, collect 2");
    }
}
