//! Decode steps that the engine starts without waiting for the device, for async scheduling.

use std::ops::ControlFlow;

use millrace_types::engine::{EngineError, RowOptions, StepInput, StepRow};

use super::passes::Passes;
use super::{ModelEngine, main_pass};
use crate::backend::Tokens;
use crate::check;
use crate::sampler::Output;
use crate::sampling::options::StepEdits;

impl ModelEngine {
    /// Only if nothing on the host works with the step's results, and nobody waits for its layers. A head runs after sampling.
    pub(super) fn is_launchable(&self, step: &StepInput) -> bool {
        let needs_host = |own: &RowOptions| {
            own.options.needs_engine() || own.options.logits.needs_each_token() || own.draft.is_some() || !own.targets.is_empty()
        };
        let is_plain = |row: &StepRow| {
            row.tokens.len() == 1 && row.sample.is_some() && row.defers_state && !row.options.as_ref().is_some_and(needs_host)
        };
        let has_drafts = step.rows.windows(2).any(|pair| pair[0].attempt == pair[1].attempt);
        let allowed = !step.repeatable && !has_drafts && !self.speculation.head && step.rows.iter().all(is_plain);
        allowed && matches!(&self.decoder, Passes::Alone(own) if own.can_launch(&main_pass(&step.rows, &StepEdits::default())))
    }

    pub(super) fn launch(&mut self, step: StepInput) -> Result<(), EngineError> {
        if !self.is_launchable(&step) {
            return Err(EngineError("this step cannot be launched without waiting for it".into()));
        }
        let tokens = if step.is_ahead() { Tokens::Sampled } else { Tokens::Given };
        let mut step = self.open_step(step);
        check::step(&main_pass(&step.rows, &step.edits), &self.layout, self.limits)?;
        self.prepare_sampling(&mut step);
        step.rows.iter_mut().for_each(|row| row.tokens[0] = row.follows.unwrap_or(row.tokens[0]));
        self.decoder.launcher().expect("the step can be launched").launch_next(tokens);
        self.forward(&main_pass(&step.rows, &step.edits), &mut step.state, &mut |_| ControlFlow::Continue(()))?;
        self.in_flight.push_back((step, None));
        Ok(())
    }

    /// Of the oldest launched step. A pipeline has none.
    pub(super) fn launched_output(&mut self) -> Result<Output, EngineError> {
        let Some(launcher) = self.decoder.launcher() else { return Ok(Output::default()) };
        let output = launcher.output()?;
        // With these results the scheduler may give a page to another block, whose locks are others.
        if self.windows.is_some() {
            launcher.settle()?;
        }
        Ok(output)
    }
}
