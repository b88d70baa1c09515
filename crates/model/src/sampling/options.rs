//! Samples a step's rows: runs logits processors before the sampler, and reports log probabilities.

use millrace_simd::team::Team;
use millrace_types::engine::{RowOptions, RowOutput, SampledToken, StepRow};
use millrace_types::ids::{AttemptId, TokenId};

use crate::sampler::{self, Draw, Output, RowSample};
use crate::sampling::edits::{Edited, Edits};
use crate::sampling::processors::{Position, Processor, Processors, Vocabulary};

/// Each row with the options of its sequence, which are on the sequence's first row.
pub(crate) fn with_options(rows: &[StepRow]) -> impl Iterator<Item = (&StepRow, Option<&RowOptions>)> {
    rows.chunk_by(|a, b| a.attempt == b.attempt).flat_map(|rows| rows.iter().map(|row| (row, rows[0].options.as_ref())))
}

/// Whether a sequence has logits processors or asks for log probabilities.
fn has_edits(options: &RowOptions) -> bool {
    !options.options.logits.is_plain()
}

/// The logits processors of an engine.
pub(crate) struct Sampler {
    pub vocabulary: Vocabulary,
    pub processors: Processors,
}

/// What the logits processors do in one step.
#[derive(Default)]
pub(crate) struct StepEdits {
    /// For each row. The error is for the client, if the sequence gets that far.
    rows: Vec<Option<Result<Edits, String>>>,
    /// The processors as they were before a step that may be computed again.
    before: Vec<(AttemptId, Processor)>,
}

impl StepEdits {
    pub(crate) fn of(&self, row: usize) -> Option<&Edits> {
        self.rows.get(row)?.as_ref()?.as_ref().ok()
    }
}

/// A sequence with options, before its step.
struct Job<'a> {
    rows: &'a [StepRow],
    options: &'a RowOptions,
    processor: Processor,
    edits: &'a mut [Option<Result<Edits, String>>],
}

/// A row that samples.
struct Pending<'a> {
    row: &'a StepRow,
    options: Option<&'a RowOptions>,
    edits: Option<&'a Result<Edits, String>>,
    source: Source<'a>,
    output: &'a mut RowOutput,
}

enum Source<'a> {
    Logits(&'a mut [f32]),
    /// The device has sampled.
    Device(Option<Draw>, Edited),
}

impl Sampler {
    /// Gives the processors the new tokens of a step, and asks them about each of its rows.
    pub(crate) fn prepare(&mut self, rows: &[StepRow], is_repeatable: bool, team: &Team) -> StepEdits {
        let (mut step, mut jobs) = (StepEdits { rows: vec![None; rows.len()], before: Vec::new() }, Vec::new());
        let mut rest = &mut step.rows[..];
        for rows in rows.chunk_by(|a, b| a.attempt == b.attempt) {
            let edits = rest.split_off_mut(..rows.len()).expect("one for each row");
            let Some(options) = rows[0].options.as_ref().filter(|options| has_edits(options) && rows[0].sample.is_some()) else {
                continue;
            };
            let processor = self.processors.take(options);
            step.before.extend(is_repeatable.then(|| (options.attempt, processor.clone())));
            jobs.push(Job { rows, options, processor, edits });
        }
        if !jobs.is_empty() {
            team.chunks(&mut jobs, 1, 1, |_, job| job[0].run(&self.vocabulary));
        }
        jobs.into_iter().for_each(|job| self.processors.put_back(job.options.attempt, job.processor));
        step
    }

    /// After a step that has failed.
    pub(crate) fn undo(&mut self, step: StepEdits) {
        step.before.into_iter().for_each(|(attempt, processor)| self.processors.put_back(attempt, processor));
    }

    /// Fills in the token or the error of each row that samples. `outputs` is parallel to `rows`.
    pub(crate) fn sample(
        &mut self,
        (rows, edits): (&[StepRow], &StepEdits),
        mut computed: Output,
        outputs: &mut [RowOutput],
        team: &Team,
    ) {
        let mut pending = pending((rows, edits), &mut computed, outputs);
        // One thread samples all rows of a sequence that has options.
        let mut jobs: Vec<_> = pending.chunk_by_mut(|a, b| a.options.is_some() && a.row.attempt == b.row.attempt).collect();
        team.chunks(&mut jobs, 1, 1, |_, job| sample_until_rejected(job[0]));
        for sequence in pending.chunk_by_mut(|a, b| a.row.attempt == b.row.attempt) {
            // The tokens of a sequence have no gap.
            sequence.iter_mut().skip_while(|row| row.output.token.is_some()).for_each(|row| row.output.token = None);
            let accepted = sequence[1..].iter().filter(|row| row.edits.is_some() && row.output.token.is_some());
            let accepted: Vec<TokenId> = accepted.flat_map(|row| row.row.tokens.iter().copied()).collect();
            if let Some(options) = sequence[0].options.filter(|_| !accepted.is_empty()) {
                let mut processor = self.processors.take(options);
                processor.advance(options, &accepted, &self.vocabulary);
                self.processors.put_back(options.attempt, processor);
            }
        }
    }
}

impl Job<'_> {
    /// A copy of the processor sees the tokens that it is not to keep: draft tokens, and that of a row ahead.
    fn run(&mut self, vocabulary: &Vocabulary) {
        let Self { rows, options, processor, edits } = self;
        processor.advance(options, &options.new_tokens, vocabulary);
        let mut copy = None;
        for (index, (row, edits)) in rows.iter().zip(edits.iter_mut()).enumerate() {
            let (awaits_token, Some(sampling)) = (row.follows.is_some(), &row.sample) else { return };
            if index > 0 || options.is_ahead && !awaits_token {
                copy.get_or_insert_with(|| processor.clone()).advance(options, &row.tokens, vocabulary);
            }
            let position = Position { row: options, mask: options.masks.get(index), sampling, awaits_token };
            if edits.insert(copy.as_mut().unwrap_or(processor).edits(position, vocabulary)).is_err() {
                return;
            }
        }
    }
}

/// The rows that sample, each with its share of `computed`.
fn pending<'a>(
    (rows, edits): (&'a [StepRow], &'a StepEdits),
    computed: &'a mut Output,
    outputs: &'a mut [RowOutput],
) -> Vec<Pending<'a>> {
    let on_host = computed.rows.iter().filter(|row| **row == RowSample::Logits).count();
    let vocab = computed.logits.len().checked_div(on_host).unwrap_or(1);
    let (mut logits, mut edited) = (computed.logits.chunks_exact_mut(vocab), computed.edited.drain(..));
    let sampling = with_options(rows).zip(outputs).enumerate().filter(|(_, ((row, _), _))| row.sample.is_some());
    let pending = sampling.zip(&computed.rows).map(|((index, ((row, options), output)), sample)| {
        let source = match sample {
            RowSample::Logits => Source::Logits(logits.next().expect("logits for each row that the host samples")),
            RowSample::Sampled(draw) => Source::Device(*draw, edits.of(index).and_then(|_| edited.next()).unwrap_or_default()),
        };
        Pending { row, options, edits: edits.rows.get(index).and_then(Option::as_ref), source, output }
    });
    pending.collect()
}

/// Stops at the first draft token that is rejected.
fn sample_until_rejected(rows: &mut [Pending]) {
    let mut before = None;
    for pending in rows {
        if before.is_some_and(|token| pending.row.tokens != [token]) {
            return;
        }
        let Some(token) = pending.sample() else { return };
        before = Some(token.id);
        pending.output.token = Some(token);
    }
}

impl Pending<'_> {
    fn sample(&mut self) -> Option<SampledToken> {
        let (sampling, position) = (self.row.sample.as_ref()?, self.row.sample_position());
        let (draw, edited) = match (&mut self.source, self.edits) {
            (_, Some(Err(error))) => {
                self.output.error = Some(error.clone());
                return None;
            }
            (Source::Device(draw, edited), _) => (*draw, std::mem::take(edited)),
            (Source::Logits(logits), Some(Ok(edits))) => edits.sample(logits, sampling, position),
            (Source::Logits(logits), None) => (sampler::draw(logits, sampling, position), Edited::default()),
        };
        if edited.allows_none {
            self.output.error = Some("the request's token masks and grammar together allow no next token".into());
        }
        let mut token = draw.map(|draw| SampledToken::new(draw.token, draw.logprob))?;
        token.logprobs = edited.logprobs;
        Some(token)
    }
}
