//! The times of recent engine steps, which `/steps` serves for `millload timing fit`.
//!
//! One step is kept for each class of size, so that the rare kinds are not crowded out and memory stays bounded.

use std::collections::{BTreeMap, VecDeque};

use millrace_core::engine::StepInput;

const CLASSES_MAX: usize = 2048;

/// Prompt tokens, the cached tokens before them, decoding sequences, and their mean context.
type Size = [u64; 4];

#[derive(Debug, Default)]
pub(in crate::serve) struct StepTimes {
    in_flight: VecDeque<Size>,
    /// The newest step of each class, with its microseconds.
    newest: BTreeMap<[u32; 4], (Size, u64)>,
}

impl StepTimes {
    pub(in crate::serve) fn begun(&mut self, step: &StepInput) {
        let (mut chunk, mut twice_pairs, mut decodes, mut context) = (0u64, 0u64, 0, 0);
        for row in &step.rows {
            match (row.tokens.len() as u64, u64::from(row.start)) {
                (1, start) => (decodes, context) = (decodes + 1, context + start),
                (tokens, start) => (chunk, twice_pairs) = (chunk + tokens, twice_pairs + tokens * (2 * start + tokens)),
            }
        }
        // Several prompts count as the one chunk whose attention is nearest to theirs.
        let cached = (twice_pairs / chunk.max(1)).saturating_sub(chunk) / 2;
        self.in_flight.push_back([chunk, cached, decodes, context / decodes.max(1)]);
    }

    /// The oldest step in flight has taken so long, or has failed.
    pub(in crate::serve) fn ended(&mut self, elapsed_us: Option<u64>) {
        let Some((size, elapsed_us)) = self.in_flight.pop_front().zip(elapsed_us) else { return };
        let class = size.map(|count| u64::BITS - count.leading_zeros());
        if self.newest.len() < CLASSES_MAX || self.newest.contains_key(&class) {
            self.newest.insert(class, (size, elapsed_us.max(1)));
        }
    }

    pub(in crate::serve) fn json(&self) -> String {
        let step = |([chunk, cached, decodes, context], us): &(Size, u64)| {
            let ms = *us as f64 / 1e3;
            format!(
                r#"{{"prefill_chunk":{chunk},"prefill_cached":{cached},"decodes":{decodes},"decode_context":{context},"ms":{ms}}}"#
            )
        };
        format!(r#"{{"steps":[{}]}}"#, self.newest.values().map(step).collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use millrace_core::engine::StepRow;
    use millrace_core::ids::AttemptId;

    use super::*;

    #[test]
    fn the_newest_good_step_of_a_class_is_kept() {
        let row = |start, tokens| StepRow::new(AttemptId::default(), vec![1; tokens], start, Vec::new());
        let mut times = StepTimes::default();
        for (chunk, elapsed_us) in [(100, Some(9_000)), (110, Some(2_500)), (120, None)] {
            times.begun(&StepInput::new(vec![row(10, 1), row(30, 1), row(64, chunk)]));
            times.ended(elapsed_us);
        }
        assert_eq!(
            times.json(),
            r#"{"steps":[{"prefill_chunk":110,"prefill_cached":64,"decodes":2,"decode_context":20,"ms":2.5}]}"#
        );
    }
}
