//! The released form of a step, and its conversion to and from [`StepInput`] and [`StepOutput`]. [`Engine`]'s own signatures name
//! these types, so they cannot be in a `compat` module.

use alloc::string::String;
use alloc::vec::Vec;
use core::ops::ControlFlow;

use super::{Engine, EngineError, OnLayer, RowOptions, RowOutput, SampledToken, StepInput, StepOutput, StepRow};
use crate::ids::{AttemptId, Slot, TokenId};
use crate::message::{Logprobs, Scores};
use crate::planted::{Bug, planted};
use crate::sampling::Sampling;

/// One sequence's share of a step: compute `tokens` at positions `start..`, reading the KV of all earlier positions
/// through `table` and writing its own.
#[derive(Clone, Debug)]
pub struct Row {
    /// Whose row it is.
    pub attempt: AttemptId,
    /// The tokens to compute; not empty. One for a decoding sequence, a chunk for a prompt.
    pub tokens: Vec<TokenId>,
    /// Position of the first of them.
    pub start: u32,
    /// The block table: slot of block `i` of the sequence, long enough for `start + tokens.len()`.
    pub table: Vec<Slot>,
    /// Draw a token after the last row token; `None` while a prompt is unfinished.
    pub sample: Option<Sampling>,
}

impl Row {
    /// Position after the last token of this row: the position that a sampled token would take.
    #[must_use]
    pub fn end(&self) -> u32 {
        self.start + self.tokens.len() as u32
    }

    /// What counts a seeded draw ([`crate::sampling::uniform`]): the position that the token takes, however the sequence came to be here.
    #[must_use]
    pub fn draw_position(&self) -> u32 {
        if planted(Bug::DrawByStep) { self.tokens.len() as u32 } else { self.end() }
    }
}

/// One step over many sequences.
#[derive(Clone, Debug, Default)]
pub struct Step {
    /// The rows, in the order of the batch.
    pub rows: Vec<Row>,
}

/// A token that a step drew.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sampled {
    /// For whom.
    pub attempt: AttemptId,
    /// The token, which takes position `Row::end`.
    pub token: TokenId,
    /// Natural log of its probability under the unmodified distribution.
    pub logprob: f32,
}

/// What came of a row's [`RowOptions`].
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct RowResult {
    /// Whose row it is.
    pub attempt: AttemptId,
    /// Of the sampled token, and of [`RowOptions::targets`].
    pub scores: Scores,
    /// Why the options allow no token. This is the request's fault, so no other node is tried.
    pub error: Option<String>,
    /// Of the token after each accepted draft token.
    pub draft_scores: Vec<Logprobs>,
    /// The answer to [`RowOptions::draft`].
    pub draft: Vec<TokenId>,
}

impl RowResult {
    /// A result without scores or error.
    #[must_use]
    pub fn new(attempt: AttemptId) -> Self {
        Self { attempt, ..Self::default() }
    }
}

impl From<Row> for StepRow {
    fn from(Row { attempt, tokens, start, table, sample }: Row) -> Self {
        Self { sample, ..Self::new(attempt, tokens, start, table) }
    }
}

impl From<Step> for StepInput {
    fn from(step: Step) -> Self {
        Self::new(step.rows.into_iter().map(StepRow::from).collect())
    }
}

impl StepInput {
    /// The rows and their options, apart.
    #[doc(hidden)]
    pub fn into_released(self) -> (Step, Vec<RowOptions>) {
        let (mut step, mut all_options) = (Step::default(), Vec::new());
        for StepRow { attempt, tokens, start, table, sample, options, .. } in self.rows {
            step.rows.push(Row { attempt, tokens, start, table, sample });
            all_options.extend(options);
        }
        (step, all_options)
    }
}

impl StepOutput {
    /// Joins tokens and results to `rows`, each given as its attempt and whether it samples.
    #[doc(hidden)]
    pub fn from_released(
        rows: impl Iterator<Item = (AttemptId, bool)>,
        sampled: Vec<Sampled>,
        results: Vec<RowResult>,
    ) -> Result<Self, EngineError> {
        let mut sampled = sampled.into_iter().peekable();
        let output = |(attempt, samples): (AttemptId, bool)| {
            let token = sampled.next_if(|token| samples && token.attempt == attempt);
            RowOutput { token: token.map(|token| SampledToken::new(token.token, token.logprob)), ..RowOutput::new(attempt) }
        };
        let mut rows: Vec<RowOutput> = rows.map(output).collect();
        if sampled.next().is_some() {
            return Err(EngineError::other_rows());
        }
        for result in results {
            let mut sequences = rows.chunk_by_mut(|a, b| a.attempt == b.attempt);
            if let Some(rows) = sequences.find(|rows| rows[0].attempt == result.attempt) {
                result.spread_over(rows);
            }
        }
        Ok(Self { rows, device: None })
    }
}

impl RowResult {
    /// `rows` are those of its sequence. The error belongs to the first that has no token.
    fn spread_over(self, rows: &mut [RowOutput]) {
        let logprobs = core::iter::once(self.scores.token).chain(self.draft_scores.into_iter().map(Some));
        rows.iter_mut().filter_map(|row| row.token.as_mut()).zip(logprobs).for_each(|(token, logprobs)| token.logprobs = logprobs);
        (rows[0].prompt_logprobs, rows[0].draft) = (self.scores.prompt, self.draft);
        let failed = rows.iter().position(|row| row.token.is_none()).unwrap_or(rows.len() - 1);
        rows[failed].error = self.error;
    }

    /// Of the outputs of one sequence's rows.
    fn gather(attempt: AttemptId, rows: &[RowOutput]) -> Self {
        let mut rows = rows.iter().filter(|row| row.attempt == attempt);
        let logprobs = |row: &RowOutput| row.token.as_ref()?.logprobs.clone();
        let error = rows.clone().find_map(|row| row.error.clone());
        let Some(first) = rows.next() else { return Self::new(attempt) };
        let scores = Scores { token: logprobs(first), prompt: first.prompt_logprobs.clone(), ..Scores::default() };
        Self { attempt, scores, error, draft_scores: rows.filter_map(logprobs).collect(), draft: first.draft.clone() }
    }
}

/// [`Engine::step_with`] for an engine that implements [`Engine::execute`]; without options, its [`Engine::step`].
pub fn step_by_execute(
    engine: &mut dyn Engine,
    step: &Step,
    options: &[RowOptions],
    on_layer: &mut dyn FnMut(u16),
) -> Result<(Vec<Sampled>, Vec<RowResult>), EngineError> {
    let mut input = StepInput::from(step.clone());
    for options in options {
        if let Some(row) = input.rows.iter_mut().find(|row| row.attempt == options.attempt) {
            row.options = Some(options.clone());
        }
    }
    let output = engine.execute(input, &mut |layer| {
        on_layer(layer);
        ControlFlow::Continue(())
    })?;
    let sampled =
        |row: &RowOutput| row.token.as_ref().map(|token| Sampled { attempt: row.attempt, token: token.id, logprob: token.logprob });
    let results = options.iter().map(|options| RowResult::gather(options.attempt, &output.rows));
    Ok((output.rows.iter().filter_map(sampled).collect(), results.collect()))
}

/// The default of [`Engine::execute`]. [`Engine::step_with`] cannot be stopped, so a cancelled step runs to its end unobserved.
pub(super) fn execute_by_step<E: Engine + ?Sized>(
    engine: &mut E,
    mut input: StepInput,
    on_layer: &mut OnLayer,
) -> Result<StepOutput, EngineError> {
    engine.prefetch(core::mem::take(&mut input.prefetches));
    let (step, options) = input.into_released();
    let mut cancelled = false;
    let result = engine.step_with(&step, &options, &mut |layer| cancelled = cancelled || on_layer(layer).is_break());
    if cancelled {
        return Err(EngineError::cancelled());
    }
    let (sampled, results) = result?;
    let output = StepOutput::from_released(step.rows.iter().map(|row| (row.attempt, row.sample.is_some())), sampled, results)?;
    Ok(StepOutput { device: engine.device_report(), ..output })
}
