//! Divides the measured time of each step among its sequences, so that the engine time in usage adds up to the nodes' step times.
//!
//! A sequence pays what the node's step model predicts for its own rows. The rest of the step is mostly the reading of the weights,
//! and all of its sequences share that equally.

use std::collections::{HashMap, VecDeque};

use millrace_types::engine::StepInput;
use millrace_types::ids::AttemptId;
use millrace_types::message::StepTimes;

#[derive(Debug, Default)]
pub(super) struct EngineTime {
    times: StepTimes,
    /// For each step in flight, the predicted microseconds of each of its sequences.
    in_flight: VecDeque<Vec<(AttemptId, f64)>>,
    /// What each attempt has used since its last token.
    unreported_us: HashMap<AttemptId, f64>,
}

impl EngineTime {
    pub(super) const fn set_times(&mut self, times: StepTimes) {
        self.times = times;
    }

    pub(super) fn begun(&mut self, step: &StepInput) {
        let mut sequences = Vec::with_capacity(step.rows.len());
        // A sequence's draft rows follow its first.
        for rows in step.rows.chunk_by(|row, next| row.attempt == next.attempt) {
            let own_us = rows.iter().map(|row| self.predict_us(row.start.into(), row.tokens.len() as u64)).sum();
            sequences.push((rows[0].attempt, own_us));
        }
        self.in_flight.push_back(sequences);
    }

    /// The oldest step in flight has taken so long.
    pub(super) fn ended(&mut self, elapsed_us: u64) {
        let Some(sequences) = self.in_flight.pop_front() else { return };
        let elapsed_us = elapsed_us as f64;
        let predicted_us = sequences.iter().map(|(_, own_us)| own_us).sum::<f64>();

        // Without a step model, the predictions are only proportions.
        let own_parts_us = if self.times.is_known() { predicted_us.min(elapsed_us) } else { elapsed_us };
        let scale = if predicted_us > 0.0 { own_parts_us / predicted_us } else { 0.0 };
        let shared_us = (elapsed_us - own_parts_us) / sequences.len() as f64;
        for (attempt, own_us) in sequences {
            *self.unreported_us.entry(attempt).or_default() += own_us * scale + shared_us;
        }
    }

    /// The microseconds to report with an attempt's next token.
    pub(super) fn take(&mut self, attempt: AttemptId) -> u32 {
        self.unreported_us.get_mut(&attempt).map_or(0, |us| std::mem::take(us).round() as u32)
    }

    pub(super) fn retain(&mut self, is_known: impl Fn(AttemptId) -> bool) {
        self.unreported_us.retain(|attempt, _| is_known(*attempt));
    }

    fn predict_us(&self, start: u64, tokens: u64) -> f64 {
        let term_us = |term: usize| self.times.terms_ps[term] as f64 / 1e6;
        if !self.times.is_known() {
            tokens as f64
        } else if tokens == 1 {
            term_us(StepTimes::SEQUENCE) + term_us(StepTimes::CONTEXT) * start as f64
        } else {
            self.times.prompt_us(start, start + tokens) as f64
        }
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::engine::StepRow;
    use millrace_types::ids::RequestId;

    use super::*;

    /// The shares of a prompt of 100 tokens and of a decoding sequence in one step.
    fn shares(times: StepTimes, elapsed_us: u64) -> [u32; 2] {
        let attempts = [1, 2].map(|number| AttemptId { request: RequestId(number), attempt: 0 });
        let row = |attempt, tokens| StepRow::new(attempt, vec![7; tokens], 0, Vec::new());
        let mut time = EngineTime::default();
        time.set_times(times);
        time.begun(&StepInput::new(vec![row(attempts[0], 100), row(attempts[1], 1)]));
        time.ended(elapsed_us);

        let taken = attempts.map(|attempt| time.take(attempt));
        assert_eq!(time.take(attempts[0]), 0, "time is reported once");
        taken
    }

    #[test]
    fn the_shares_add_up_to_the_step() {
        let times = StepTimes::linear(0, 200, 10);
        assert_eq!(shares(times, 3200), [1000 + 1000, 200 + 1000]);
        assert_eq!(shares(times, 600), [500, 100]);
        assert_eq!(shares(StepTimes::default(), 1010), [1000, 10]);
    }
}
