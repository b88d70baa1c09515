//! Steps whose rows have options: scores prompts, runs logits processors before sampling, and reports log probabilities.

use millrace_core::engine::{EngineError, Row, RowOptions, RowResult, Sampled, Step};
use millrace_core::ids::TokenId;
use millrace_core::message::{Logprobs, TOP_LOGPROBS_MAX};
use millrace_kernels::{Isa, Team, logits};

use crate::sampler::{self, Output, RowOutput};
use crate::sampling::processors::{Processor, Processors, Vocabulary};

/// Prompt positions whose logits are held at a time.
const SCORED_TOKENS_MAX: usize = 64;

/// Computes the prompt positions that `row` is to score, with `forward` giving a step's logits. Returns their scores and the rest
/// of the row, if any.
///
/// Each position becomes a one-token row that samples, so the decoders need no mode for it.
pub(crate) fn score_prompt(
    row: &Row,
    options: &RowOptions,
    mut forward: impl FnMut(&Step) -> Result<Vec<f32>, EngineError>,
) -> Result<(Vec<Logprobs>, Option<Row>), EngineError> {
    let top = options.options.logits.prompt_logprobs.unwrap_or(0);
    let targets = &options.targets[..options.targets.len().min(row.tokens.len())];
    let part = |from: usize, to: usize, sample| Row {
        attempt: row.attempt,
        tokens: row.tokens[from..to].to_vec(),
        start: row.start + from as u32,
        table: row.table.clone(),
        sample,
    };
    let mut scores = Vec::with_capacity(targets.len());
    for targets in targets.chunks(SCORED_TOKENS_MAX) {
        let rows = (scores.len()..scores.len() + targets.len()).map(|at| part(at, at + 1, Some(sampler::greedy()))).collect();
        let logits = forward(&Step { rows })?;
        for (logits, &target) in logits.chunks(logits.len() / targets.len()).zip(targets) {
            scores.push(logprobs(logits, target, top).ok_or_else(|| EngineError("a prompt's logits are not numbers".into()))?);
        }
    }
    let rest = (targets.len() < row.tokens.len()).then(|| part(targets.len(), row.tokens.len(), row.sample.clone()));
    Ok((scores, rest))
}

/// The rows of one sequence that sample: its own and those of its draft.
struct Job<'a> {
    rows: &'a [&'a Row],
    outputs: &'a [RowOutput],
    /// `[rows, vocab]`; empty if the device sampled them.
    logits: &'a mut [f32],
    options: Option<(&'a RowOptions, Processor, &'a mut RowResult)>,
    sampled: Vec<Sampled>,
}

/// The logits processors of an engine.
pub(crate) struct Sampler {
    pub vocabulary: Vocabulary,
    pub processors: Processors,
}

impl Sampler {
    /// Samples each row of `step` that asks for it. `options` and `results` are parallel.
    pub(crate) fn sample(
        &mut self,
        (step, output): (&Step, &mut Output),
        (options, results): (&[RowOptions], &mut [RowResult]),
        vocab: usize,
        team: &Team,
    ) -> Vec<Sampled> {
        let rows: Vec<&Row> = step.rows.iter().filter(|row| row.sample.is_some()).collect();
        let (mut jobs, mut outputs, mut logits) = (Vec::new(), &output.rows[..], &mut output.logits[..]);
        for rows in rows.chunk_by(|a, b| a.attempt == b.attempt) {
            let outputs = outputs.split_off(..rows.len()).expect("an output for each row that samples");
            let on_host = outputs.iter().filter(|output| **output == RowOutput::Logits).count();
            let logits = logits.split_off_mut(..on_host * vocab).expect("logits for each row that the host samples");
            jobs.push(Job { rows, outputs, logits, options: None, sampled: Vec::new() });
        }
        for (options, result) in options.iter().zip(results).filter(|(options, _)| !options.options.logits.is_plain()) {
            if let Some(job) = jobs.iter_mut().find(|job| job.rows[0].attempt == options.attempt) {
                job.options = Some((options, self.processors.take(options), result));
            }
        }
        team.chunks(&mut jobs, 1, 1, |_, job| job[0].run(&self.vocabulary));
        let finish = |job: Job| {
            job.options.into_iter().for_each(|(options, processor, _)| self.processors.put_back(options.attempt, processor));
            job.sampled
        };
        jobs.into_iter().flat_map(finish).collect()
    }
}

impl Job<'_> {
    /// Samples up to the first draft token that is rejected, so that the processor never has to be rolled back.
    fn run(&mut self, vocabulary: &Vocabulary) {
        for (index, row) in self.rows.iter().enumerate() {
            if self.sampled.last().is_some_and(|before| row.tokens != [before.token]) {
                return;
            }
            let Some(sampler::Draw { token, logprob }) = self.sample(index, vocabulary) else { return };
            self.sampled.push(Sampled { attempt: row.attempt, token, logprob });
        }
    }

    fn sample(&mut self, index: usize, vocabulary: &Vocabulary) -> Option<sampler::Draw> {
        if let RowOutput::Sampled(draw) = self.outputs[index] {
            return draw;
        }
        let (row, vocab) = (self.rows[index], self.logits.len() / self.rows.len());
        let (logits, sampling) = (&mut self.logits[index * vocab..][..vocab], row.sample.as_ref()?);
        let Some((options, processor, result)) = &mut self.options else {
            return sampler::draw(logits, sampling, row.draw_position());
        };
        // Logits that are not numbers are the engine's fault, not the request's.
        logits::summary(Isa::best(), logits)?;
        let raw = options.options.logits.logprobs.map(|top| (logits.to_vec(), top));
        let new_tokens = if index == 0 { &options.new_tokens } else { &row.tokens };
        if let Err(error) = processor.apply((options, new_tokens), sampling, vocabulary, logits) {
            result.error = Some(error);
            return None;
        }
        let draw = sampler::draw(logits, sampling, row.draw_position())?;
        match (raw.and_then(|(raw, top)| logprobs(&raw, draw.token, top)), index) {
            (scores, 0) => result.scores.token = scores,
            (scores, _) => result.draft_scores.extend(scores),
        }
        Some(draw)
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
