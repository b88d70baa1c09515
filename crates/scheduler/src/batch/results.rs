//! Applies a step's results to its sequences, and delivers their tokens.

use alloc::string::ToString;
use alloc::vec::Vec;

use millrace_types::engine::{EngineError, LOGITS_NOT_FINITE, RowOutput, SampledToken, StepOutput};
use millrace_types::ids::Time;
use millrace_types::message::{FailKind, ScoredToken, TokenOut};
use millrace_types::planted::{Bug, planted};
use millrace_types::speculate::DraftOutcome;

use super::pipeline::StepInFlight;
use super::sequence::Phase;
use super::{Batch, Flight, Rank, SchedulerOutput};

impl Batch {
    pub(super) fn stepped(&mut self, now: Time, result: Result<StepOutput, EngineError>) {
        let Some(StepInFlight { began, rows, cost }) = self.end_step() else { return };
        let (mut outputs, error) = match result.and_then(|output| self.checked(&rows, output)) {
            Ok(outputs) => (outputs, None),
            Err(error) => (Vec::new(), Some(error.to_string())),
        };
        self.timed(now.since(began), &rows, error.is_none());
        cost.filter(|_| error.is_none()).into_iter().for_each(|cost| self.time_drafts(cost, now.since(began)));
        let unmasked = self.late_masks.end_step(now.since(began));
        let mut outputs = &mut outputs[..];
        for row in rows {
            let own = outputs.split_off_mut(..1 + row.draft.len()).unwrap_or_default();
            let is_repeated = error.is_none() && unmasked.contains(&row.rank) && self.sequences[&row.rank].phase == Phase::Running;
            if !is_repeated {
                self.apply(now, &row, own, error.as_deref());
            }
            self.sequences.get_mut(&row.rank).into_iter().for_each(|s| s.drops_results = s.phase == Phase::Doomed);
        }
    }

    /// Takes the device report, and returns the outputs if they answer `rows`.
    fn checked(&mut self, rows: &[Flight], output: StepOutput) -> Result<Vec<RowOutput>, EngineError> {
        output.device.into_iter().for_each(|report| self.device_reported(report));
        let mut outputs = output.rows.iter();
        let answers =
            |(attempt, samples)| outputs.next().is_some_and(|row| row.attempt == attempt && (samples || row.token.is_none()));
        if rows.iter().flat_map(Flight::rows).all(answers) && outputs.next().is_none() {
            Ok(output.rows)
        } else {
            Err(EngineError::other_rows())
        }
    }

    /// `outputs` are those of one sequence's row and draft; none if the step failed with `error`.
    fn apply(&mut self, now: Time, row: &Flight, outputs: &mut [RowOutput], error: Option<&str>) {
        let sampled = outputs.first().is_some_and(|output| output.token.is_some());
        let lacks = (row.sample && !sampled).then_some(LOGITS_NOT_FINITE);
        let rejected = outputs.iter_mut().find_map(|output| output.error.take());
        // Logits that are not finite come from the request's input or adapter, and would on another node too.
        let kind = if rejected.is_none() && error.is_some() { FailKind::Engine } else { FailKind::BadTicket };
        let sequence = self.sequence(row.rank);
        if let Some((extras, output)) = sequence.extras.as_mut().zip(outputs.first_mut()) {
            extras.add_prompt_logprobs(sequence.computed, core::mem::take(&mut output.prompt_logprobs));
            extras.add_pooled(sequence.computed, core::mem::take(&mut output.pooled));
        }
        match (sequence.phase, rejected.as_deref().or(error).or(lacks)) {
            (Phase::Retired, _) => {} // what it computed belongs to nobody
            // A step ahead computes a token that the sequence may never have got.
            (Phase::Doomed, _) if sequence.drops_results => self.end(row.rank),
            (Phase::Doomed, Some(_)) => self.end(row.rank),
            // The options failed after a draft token, so the tokens up to there stand.
            (Phase::Running, Some(detail)) if rejected.is_some() && !row.draft.is_empty() && sampled => {
                sequence.computed += row.tokens;
                self.accept(now, row, outputs);
                if self.knows(row.attempt) {
                    self.fail(row.rank, kind, detail.into());
                }
            }
            // What stands in its cells is not to be found by others.
            (_, Some(detail)) => self.fail(row.rank, kind, detail.into()),
            (phase, None) => {
                sequence.computed += row.tokens;
                self.publish(row.rank);
                if self.background_computed(row.rank, row.tokens) {
                    return;
                }
                if phase == Phase::Doomed {
                    self.end(row.rank); // whoever tries again finds what it computed
                } else if sampled {
                    self.accept(now, row, outputs);
                } else {
                    self.load_after_gap(row.rank);
                }
            }
        }
    }

    pub(super) fn deliver(&mut self, now: Time, rank: Rank, sampled: SampledToken, draft: Option<DraftOutcome>) {
        let context_max = self.config.context_max;
        if self.sequences[&rank].prefill.stats_due {
            self.count_background_use(rank);
        }
        let sequence = self.sequence(rank);
        let index = sequence.answered();
        sequence.push(sampled.id);
        sequence.clock.sent(now, index);
        let finish = sequence.finish(context_max);
        let (attempt, split, prefill) = (sequence.attempt, sequence.sends(), sequence.prefill.take_stats(now));
        let mut token = ScoredToken::new(TokenOut { attempt, index, token: sampled.id, logprob: sampled.logprob, prefill, finish });
        token.scores = sequence.extras.as_mut().map(|extras| extras.scores(sampled.logprobs)).unwrap_or_default();
        token.draft = draft;
        if token.token.prefill.is_some() {
            token.retained_tokens = self.keep_marks(rank);
        }
        if planted(Bug::IndexTwice) {
            self.outputs.push_back(SchedulerOutput::Token(token.clone()));
        }
        self.outputs.push_back(SchedulerOutput::Token(token));
        if split {
            self.set_phase(rank, Phase::Held);
            self.slide(rank);
        } else if finish.is_some() {
            self.end(rank);
        }
    }
}
