//! Samples a step's rows: runs logits processors before the sampler, and reports log probabilities.

use millrace_kernels::{Isa, Team, logits};
use millrace_types::engine::{EngineError, RowOptions, RowOutput, SampledToken, StepRow};
use millrace_types::ids::TokenId;
use millrace_types::message::{Logprobs, TOP_LOGPROBS_MAX};

use crate::backend::Row;
use crate::sampler::{self, Draw, Output, RowSample};
use crate::sampling::processors::{Position, Processor, Processors, Vocabulary};

/// Prompt positions whose logits are held at a time.
const SCORED_TOKENS_MAX: usize = 64;

/// Each row with the options of its sequence, which are on the sequence's first row.
pub(crate) fn with_options(rows: &[StepRow]) -> impl Iterator<Item = (&StepRow, Option<&RowOptions>)> {
    rows.chunk_by(|a, b| a.attempt == b.attempt).flat_map(|rows| rows.iter().map(|row| (row, rows[0].options.as_ref())))
}

/// Whether logits processors or log probabilities need a row's logits on the host.
pub(crate) fn needs_logits(options: &RowOptions) -> bool {
    !options.options.logits.is_plain()
}

/// Computes the prompt positions that `row` is to score and takes them off the row, which may leave it without tokens. `forward` gives
/// the logits of rows. If some are not finite, the result is `None` and the row is emptied.
///
/// Each position becomes a one-token row, so the decoder needs no mode for it.
pub(crate) fn score_prompt(
    row: &mut StepRow,
    mut forward: impl FnMut(&[Row]) -> Result<Vec<f32>, EngineError>,
) -> Result<Option<Vec<Logprobs>>, EngineError> {
    let Some(options) = &row.options else { return Ok(Some(Vec::new())) };
    let (top, whole) = (options.options.logits.prompt_logprobs.unwrap_or(0), Row::new(row, true));
    let targets = &options.targets[..options.targets.len().min(row.tokens.len())];
    let mut scores = Vec::with_capacity(targets.len());
    for targets in targets.chunks(SCORED_TOKENS_MAX) {
        let rows: Vec<Row> = (scores.len()..scores.len() + targets.len()).map(|at| whole.token(at)).collect();
        let logits = forward(&rows)?;
        for (logits, &target) in logits.chunks(logits.len() / targets.len()).zip(targets) {
            let Some(score) = logprobs(logits, target, top) else {
                (row.start, row.sample) = (row.end(), None);
                row.tokens.clear();
                return Ok(None);
            };
            scores.push(score);
        }
    }
    row.tokens.drain(..scores.len());
    row.start += scores.len() as u32;
    row.sample.take_if(|_| row.tokens.is_empty());
    Ok(Some(scores))
}

/// The logits processors of an engine.
pub(crate) struct Sampler {
    pub vocabulary: Vocabulary,
    pub processors: Processors,
}

/// A row that samples.
struct Pending<'a> {
    row: &'a StepRow,
    options: Option<&'a RowOptions>,
    source: Source<'a>,
    output: &'a mut RowOutput,
}

enum Source<'a> {
    Logits(&'a mut [f32]),
    /// The device has sampled.
    Device(Option<Draw>),
}

/// Rows that one thread samples in order: all of a sequence that has options, otherwise one.
struct Job<'a, 'r> {
    rows: &'a mut [Pending<'r>],
    processor: Option<Processor>,
}

impl Sampler {
    /// Fills in the token or the error of each row that samples. `outputs` is parallel to `rows`.
    pub(crate) fn sample(&mut self, rows: &[StepRow], mut computed: Output, outputs: &mut [RowOutput], team: &Team) {
        let mut pending = pending(rows, &mut computed, outputs);
        let job = |rows| self.job(rows);
        let mut jobs: Vec<Job> =
            pending.chunk_by_mut(|a, b| a.options.is_some() && a.row.attempt == b.row.attempt).map(job).collect();
        team.chunks(&mut jobs, 1, 1, |_, job| job[0].run(&self.vocabulary));
        for Job { rows, processor } in jobs {
            processor.into_iter().for_each(|processor| self.processors.put_back(rows[0].row.attempt, processor));
        }
        // The tokens of a sequence have no gap.
        for sequence in pending.chunk_by_mut(|a, b| a.row.attempt == b.row.attempt) {
            sequence.iter_mut().skip_while(|row| row.output.token.is_some()).for_each(|row| row.output.token = None);
        }
    }

    fn job<'a, 'r>(&mut self, rows: &'a mut [Pending<'r>]) -> Job<'a, 'r> {
        let processor = rows[0].options.filter(|options| needs_logits(options)).map(|options| self.processors.take(options));
        Job { rows, processor }
    }
}

/// The rows that sample, each with its share of `computed`.
fn pending<'a>(rows: &'a [StepRow], computed: &'a mut Output, outputs: &'a mut [RowOutput]) -> Vec<Pending<'a>> {
    let on_host = computed.rows.iter().filter(|row| **row == RowSample::Logits).count();
    let vocab = computed.logits.len().checked_div(on_host).unwrap_or(1);
    let mut logits = computed.logits.chunks_exact_mut(vocab);
    let sources = computed.rows.iter().map(|row| match row {
        RowSample::Logits => Source::Logits(logits.next().expect("logits for each row that the host samples")),
        RowSample::Sampled(draw) => Source::Device(*draw),
    });
    let sampling = with_options(rows).zip(outputs).filter(|((row, _), _)| row.sample.is_some());
    sampling.zip(sources).map(|(((row, options), output), source)| Pending { row, options, source, output }).collect()
}

impl Job<'_, '_> {
    /// Samples up to the first draft token that is rejected, so that the processor never has to be rolled back.
    fn run(&mut self, vocabulary: &Vocabulary) {
        let mut before = None;
        for (index, pending) in self.rows.iter_mut().enumerate() {
            if before.is_some_and(|token| pending.row.tokens != [token]) {
                return;
            }
            let Some(token) = pending.sample(self.processor.as_mut(), index, vocabulary) else { return };
            before = Some(token.id);
            pending.output.token = Some(token);
        }
    }
}

impl Pending<'_> {
    /// `index` counts the rows of its sequence.
    fn sample(&mut self, processor: Option<&mut Processor>, index: usize, vocabulary: &Vocabulary) -> Option<SampledToken> {
        let (row, sampling) = (self.row, self.row.sample.as_ref()?);
        let token = |draw: Draw| SampledToken::new(draw.token, draw.logprob);
        let logits = match &mut self.source {
            Source::Device(draw) => return draw.map(token),
            Source::Logits(logits) => logits,
        };
        let (Some(options), Some(processor)) = (self.options, processor) else {
            return sampler::draw(logits, sampling, row.sample_position()).map(token);
        };
        // Logits that are not finite are not the fault of the options, so they get no error here.
        logits::summary(Isa::best(), logits)?;
        let raw = options.options.logits.logprobs.map(|top| (logits.to_vec(), top));
        let new_tokens = if index == 0 { &options.new_tokens } else { &row.tokens };
        if let Err(error) =
            processor.apply(Position { row: options, new_tokens, mask: options.masks.get(index), sampling }, vocabulary, logits)
        {
            self.output.error = Some(error);
            return None;
        }
        let mut token = sampler::draw(logits, sampling, row.sample_position()).map(token)?;
        token.logprobs = raw.and_then(|(raw, top)| logprobs(&raw, token.id, top));
        Some(token)
    }
}

/// The log probability and rank of `token`, and the `top` likeliest tokens. `None` if the logits are not numbers.
fn logprobs(logits: &[f32], token: TokenId, top: u8) -> Option<Logprobs> {
    let summary = logits::summary(Isa::best(), logits)?;
    let logprob = |logit: f32| (f64::from(logit - summary.largest) - summary.total.ln()) as f32;
    let own = *logits.get(token as usize)?;
    let rank = 1 + logits.iter().filter(|logit| **logit > own).count();
    let top = sampler::top_tokens(logits, top.min(TOP_LOGPROBS_MAX).into()).map(|(token, logit)| (token, logprob(logit)));
    Some(Logprobs::new(logprob(own), rank as u32, top.collect()))
}
