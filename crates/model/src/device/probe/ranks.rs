//! Checks the default decode step of several ranks, whose collectives are in CUDA graphs. The probe of a single rank cannot.
//!
//! It runs on the whole model after the warm-up. Replayed steps must give the logits of eager ones, and steps ahead their tokens. The node
//! goes on without whichever does not.

use std::ops::ControlFlow;

use millrace_checkpoint::ModelSpec;
use millrace_types::engine::{Engine, EngineError, StepInput, StepRow};
use millrace_types::ids::TokenId;
use millrace_types::sampling::mix;

use super::steps::{row_errors, typical};
use crate::ModelEngine;
use crate::backend::Row;
use crate::bench::greedy_row;
use crate::fast_paths::{FastPath, FastPaths};
use crate::ranks::Leader;
use crate::sampler::{Draw, Output, RowSample};
use crate::startup::{self, Phase};

/// How the warning about a wrong step ahead begins.
pub(crate) const WRONG_STEP_AHEAD: &str = "a step ahead on several ranks differs from the eager step";
/// For tests on a device that computes nothing, where the other checks must be skipped: this one runs all the same.
const FORCING_VARIABLE: &str = "MILLRACE_COMPARE_RANKS";

/// Three rows are padded to four.
const PROMPTS: [usize; 3] = [5, 3, 2];
/// A graph is replayed in the last at the latest.
const DECODES: usize = 3;
/// The largest relative error of logits. NCCL may add in another order within a graph, and all layers carry that on.
const TOLERANCE_REPLAY: f32 = 0.1;
/// The same for a sampled token and its log probability.
const TOLERANCE_AHEAD: f32 = 0.03;

/// The input of each decode step: a token for each sequence.
type Inputs = Vec<Vec<TokenId>>;

/// What a node asks of the check.
#[derive(Clone, Copy)]
pub(crate) struct RankCheck<'a> {
    pub(crate) spec: &'a ModelSpec,
    pub(crate) paths: FastPaths,
    /// Whether the ranks have a driver, without which they have no graphs.
    pub(crate) has_driver: bool,
    pub(crate) schedules_async: bool,
    /// Of the device's pool.
    pub(crate) blocks: usize,
    /// Of the largest step.
    pub(crate) rows: usize,
}

/// A few short sequences on an engine.
struct Comparison<'a> {
    engine: &'a mut ModelEngine,
    spec: &'a ModelSpec,
    sequences: usize,
    /// Of each sequence.
    blocks: usize,
}

impl RankCheck<'_> {
    /// Writes to slots that nothing has cached yet. All ranks of a data-parallel group must call it, and they run the same rounds.
    pub(crate) fn run(self, engine: &mut ModelEngine) -> Result<(), EngineError> {
        if engine.leader().is_none() {
            return Ok(());
        }
        let blocks = engine.layout().blocks(PROMPTS[0] + DECODES);
        let sequences = PROMPTS.len().min(self.rows).min(self.blocks / blocks);
        let is_asked = self.paths.is_checked || std::env::var_os(FORCING_VARIABLE).is_some();
        let has_graphs = self.has_driver && self.paths.has(FastPath::Graphs);
        let fits = sequences > 0 && self.spec.max_positions > PROMPTS[0] + DECODES;
        engine.await_group()?;
        let mut comparison = Comparison { engine, spec: self.spec, sequences, blocks };
        if !comparison.leader().holds_for_group(is_asked && has_graphs && fits)? {
            return Ok(());
        }
        startup::enter(Phase::Compare);
        let slab = comparison.engine.slab().clone();
        let cells = (0..sequences * blocks).flat_map(|slot| (0..slab.layers()).map(move |page| (slot, page)));
        let borrowed: Vec<_> = cells.filter(|&(slot, page)| !slab.is_mapped(slot, page)).collect();
        borrowed.iter().for_each(|&(slot, page)| slab.set_mapped(slot, page, true));
        if comparison.check_replay()? && self.schedules_async {
            comparison.check_steps_ahead()?;
        }
        borrowed.iter().rev().for_each(|&(slot, page)| slab.set_mapped(slot, page, false));
        Ok(())
    }
}

impl Comparison<'_> {
    /// Turns graphs off if they are wrong. Returns whether eager steps give anything to compare with.
    fn check_replay(&mut self) -> Result<bool, EngineError> {
        let inputs: Inputs = (0..DECODES).map(|step| self.fixed_tokens(step)).collect();
        let (eager, replayed) = (self.eager_logits(&inputs)?, self.logits(&inputs)?);
        let is_finite = eager.iter().flatten().all(|logit| logit.is_finite());
        let outputs: Vec<Output> = replayed.into_iter().map(|logits| Output::of_logits(self.sequences, logits)).collect();
        let error = self.error(&outputs, &eager);
        match is_finite {
            true => tracing::info!(error, tolerance = TOLERANCE_REPLAY, "replayed steps compared across ranks"),
            false => tracing::warn!("the model's logits are not finite, so replayed steps could not be checked"),
        }
        let is_right = error <= TOLERANCE_REPLAY || !is_finite;
        if !self.leader().holds_for_group(is_right)? {
            let reason = match is_right {
                true => "a replayed step is wrong on another data-parallel rank".to_owned(),
                false => format!("a replayed step on several ranks differs from the eager step by {error:.3}"),
            };
            tracing::error!(path = %"graphs", %reason, "a fast path failed its check and is off; please report this with `millctl gpu-check`");
            self.leader().graph_fault = Some(reason);
        }
        Ok(is_finite)
    }

    /// Launches each step before the tokens of the one before are known, as async scheduling does. Turns that off if it is wrong.
    fn check_steps_ahead(&mut self) -> Result<(), EngineError> {
        let mut inputs = vec![self.fixed_tokens(0)];
        if !self.engine.can_launch(&self.launched_step(0)) {
            return Ok(());
        }
        self.prefill()?;
        self.engine.submit(self.launched_step(0))?;
        let mut outputs = Vec::new();
        for next in 1..=DECODES {
            if next < DECODES {
                self.engine.submit(self.launched_step(next))?;
            }
            let output = self.engine.collect(&mut |_| ControlFlow::Continue(()))?;
            self.engine.settle()?;
            let draws: Vec<Option<Draw>> =
                output.rows.iter().map(|row| row.token.as_ref().map(|own| Draw { token: own.id, logprob: own.logprob })).collect();
            inputs.push(draws.iter().map(|draw| draw.map_or(0, |draw| draw.token)).collect());
            outputs.push(Output { rows: draws.into_iter().map(RowSample::Sampled).collect(), ..Output::default() });
        }
        let eager = self.eager_logits(&inputs[..DECODES])?;
        let error = self.error(&outputs, &eager);
        tracing::info!(error, tolerance = TOLERANCE_AHEAD, "steps ahead compared across ranks");
        if error > TOLERANCE_AHEAD {
            self.leader().launches_ahead = false;
            let what = format!("{WRONG_STEP_AHEAD} by {error:.3}, so decode steps do not overlap");
            let cure = "attach the report of `millctl gpu-check --tensor-parallel-size N` to an issue";
            self.engine.warnings.push((what, cure.to_owned()));
        }
        Ok(())
    }

    fn eager_logits(&mut self, inputs: &[Vec<TokenId>]) -> Result<Vec<Vec<f32>>, EngineError> {
        self.leader().is_eager = true;
        let logits = self.logits(inputs);
        self.leader().is_eager = false;
        logits
    }

    /// Of each decode step. The prompts are computed again first, which also resets recurrent states.
    fn logits(&mut self, inputs: &[Vec<TokenId>]) -> Result<Vec<Vec<f32>>, EngineError> {
        self.prefill()?;
        let mut all = Vec::new();
        for (step, tokens) in inputs.iter().enumerate() {
            let rows = self.decode_rows(step, tokens);
            all.push(self.run(&rows)?);
        }
        Ok(all)
    }

    fn prefill(&mut self) -> Result<(), EngineError> {
        let prompt = |sequence: usize| Vec::from_iter((0..PROMPTS[sequence]).map(|position| self.token(sequence, position)));
        let rows: Vec<StepRow> = (0..self.sequences).map(|sequence| self.row(sequence, &prompt(sequence), 0)).collect();
        self.run(&rows).map(drop)
    }

    fn run(&mut self, rows: &[StepRow]) -> Result<Vec<f32>, EngineError> {
        startup::advance();
        let rows: Vec<Row> = rows.iter().map(|row| Row::new(row, true)).collect();
        self.engine.logits_of(&rows, &mut |_| ())
    }

    /// Each but the first takes its tokens from the one before, on the device.
    fn launched_step(&self, step: usize) -> StepInput {
        let mut rows = self.decode_rows(step, &self.fixed_tokens(step));
        for (index, row) in (0..).zip(&mut rows) {
            row.defers_state = true;
            row.follows = (step > 0).then_some(index);
        }
        StepInput::new(rows)
    }

    fn decode_rows(&self, step: usize, tokens: &[TokenId]) -> Vec<StepRow> {
        tokens.iter().enumerate().map(|(sequence, token)| self.row(sequence, &[*token], PROMPTS[sequence] + step)).collect()
    }

    fn row(&self, sequence: usize, tokens: &[TokenId], start: usize) -> StepRow {
        greedy_row(tokens, start, sequence * self.blocks..(sequence + 1) * self.blocks)
    }

    fn fixed_tokens(&self, step: usize) -> Vec<TokenId> {
        (0..self.sequences).map(|sequence| self.token(sequence, PROMPTS[sequence] + step)).collect()
    }

    fn token(&self, sequence: usize, position: usize) -> TokenId {
        (mix(((sequence << 16) + position) as u64) % self.spec.vocab_size as u64) as TokenId
    }

    fn error(&self, outputs: &[Output], eager: &[Vec<f32>]) -> f32 {
        let errors = outputs.iter().zip(eager).flat_map(|(output, logits)| row_errors(output, logits, self.spec.vocab_size));
        typical(self.spec, errors.collect())
    }

    fn leader(&mut self) -> &mut Leader {
        self.engine.leader().expect("only an engine on several ranks is compared")
    }
}
