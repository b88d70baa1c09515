//! Decode steps that the engine starts without waiting for the device, for async scheduling.

use millrace_types::engine::{EngineError, LateMasks, RowOptions, StepInput, StepRow};

use super::{ModelEngine, OpenStep, main_pass};
use crate::backend::Tokens;
use crate::sampler::Output;
use crate::sampling::options::StepEdits;
use crate::{bench, check};

impl ModelEngine {
    /// Only if nothing on the host works with the step's results, and nobody waits for its layers. A head runs after sampling.
    pub(super) fn is_launchable(&self, step: &StepInput) -> bool {
        let is_plain = |row: &StepRow| {
            row.tokens.len() == 1 && row.sample.is_some() && row.defers_state && !row.options.as_ref().is_some_and(needs_host)
        };
        let has_drafts = step.rows.windows(2).any(|pair| pair[0].attempt == pair[1].attempt);
        let allowed = !step.repeatable && !has_drafts && !self.speculation.head && step.rows.iter().all(is_plain);
        allowed && self.decoder.can_launch(&main_pass(&step.rows, &StepEdits::default()))
    }

    /// Whether it launches any step.
    pub(super) fn launches_steps(&self) -> bool {
        let mut row = bench::greedy_row(&[0], 0, [0]);
        row.defers_state = true;
        self.is_launchable(&StepInput::new(vec![row]))
    }

    pub(super) fn launch(&mut self, step: StepInput) -> Result<(), EngineError> {
        if !self.is_launchable(&step) {
            return Err(EngineError("this step cannot be launched without waiting for it".into()));
        }
        let tokens = if step.is_ahead() { Tokens::Sampled } else { Tokens::Given };
        let awaits_masks = step.awaits_masks();
        let mut step = self.open_step(step);
        check::step(&main_pass(&step.rows, &step.edits), &self.layout, self.limits)?;
        step.rows.iter_mut().for_each(|row| row.tokens[0] = row.follows.unwrap_or(row.tokens[0]));
        self.decoder.launch(&main_pass(&step.rows, &step.edits), &mut step.state, tokens)?;
        if awaits_masks {
            self.unmasked = Some(step);
            return Ok(());
        }
        self.launch_sampler(step)
    }

    /// See [`millrace_types::engine::Engine::give_masks`].
    pub(super) fn sample_with(&mut self, masks: &LateMasks) -> Result<(), EngineError> {
        let mut step = self.unmasked.take().ok_or_else(|| EngineError("no step awaits masks".into()))?;
        step.rows.iter_mut().for_each(|row| row.take_mask(masks));
        self.launch_sampler(step)
    }

    fn launch_sampler(&mut self, mut step: OpenStep) -> Result<(), EngineError> {
        self.prepare_sampling(&mut step);
        self.decoder.launcher().expect("the step has been launched").sample(&main_pass(&step.rows, &step.edits))?;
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

/// Whether a row needs the host between its forward pass and its result. Masks that are computed outside the step do not.
fn needs_host(own: &RowOptions) -> bool {
    let logits = &own.options.logits;
    let lacks_mask = logits.grammar.is_some() && own.masks.is_empty() && !own.awaits_mask;
    let needs_tokens = lacks_mask || logits.needs_each_token_beside_grammar();
    needs_tokens || own.options.needs_engine() || own.draft.is_some() || !own.targets.is_empty()
}
