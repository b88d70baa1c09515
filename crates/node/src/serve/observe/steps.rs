//! The times of recent engine steps, which `/steps` serves for `millload timing fit`, and by which gateways find a slow node.
//!
//! A few steps are kept for each class of size, so that the rare kinds are not crowded out and memory stays bounded.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use millrace_types::engine::StepInput;
use millrace_types::message::{RECENT_STEPS_MAX, RecentStep};

const CLASSES_MAX: usize = 2048;
/// The steps that are kept of a class, and the fewest that say something of the engine. A busy host delays some steps, but not all.
const STEPS_MAX: usize = 16;
const STEPS_MIN: usize = 8;
/// The router soon avoids a slow node, whose steps may then be spread over classes of only so many.
const SPREAD_STEPS_MIN: usize = 3;
/// A step is recent if it ended within this time of the newest.
const RECENT: Duration = Duration::from_secs(60);
/// No step is recent after this time without one. The router then forgets the node's speed too, and tries it again.
const IDLE_MAX: Duration = Duration::from_secs(300);

/// Prompt tokens, the cached tokens before them, decoding sequences, and their mean context.
type Size = [u64; 4];

#[derive(Debug, Default)]
pub(in crate::serve) struct StepTimes {
    in_flight: VecDeque<Size>,
    /// How long the engine has waited for a core in the step that ends next.
    pub(in crate::serve) cpu_wait: Duration,
    /// The last steps of each class, oldest first.
    classes: BTreeMap<[u32; 4], VecDeque<Step>>,
}

#[derive(Clone, Copy, Debug)]
struct Step {
    size: Size,
    elapsed_us: u64,
    ended: Instant,
    /// Most of its time was a wait for a core, so it says nothing of the engine.
    is_starved: bool,
}

impl From<&Step> for RecentStep {
    fn from(step: &Step) -> Self {
        let [prompt_tokens, cached, sequences, context] = step.size;
        let prompt_pairs = prompt_tokens * (cached + prompt_tokens / 2);
        Self { sequences, context_tokens: sequences * context, prompt_tokens, prompt_pairs, elapsed_us: step.elapsed_us }
    }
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
    pub(in crate::serve) fn ended(&mut self, now: Instant, elapsed_us: Option<u64>) {
        let Some((size, elapsed_us)) = self.in_flight.pop_front().zip(elapsed_us) else { return };
        let class = size.map(|count| u64::BITS - count.leading_zeros());
        if self.classes.len() < CLASSES_MAX || self.classes.contains_key(&class) {
            let steps = self.classes.entry(class).or_default();
            if steps.len() == STEPS_MAX {
                steps.remove(steps.iter().position(|step| step.is_starved).unwrap_or(0));
            }
            let is_starved = self.cpu_wait > Duration::from_micros(elapsed_us / 2);
            steps.push_back(Step { size, elapsed_us: elapsed_us.max(1), ended: now, is_starved });
        }
    }

    /// The fastest recent step of each class that has enough of them, for the classes that were used last.
    pub(in crate::serve) fn recent(&self, now: Instant) -> Vec<RecentStep> {
        let last_ended = |steps: &VecDeque<Step>| steps.back().map(|step| step.ended);
        let newest = self.classes.values().filter_map(last_ended).max();
        let Some(newest) = newest.filter(|newest| now - *newest < IDLE_MAX) else { return Vec::new() };
        let mut classes: Vec<_> = self.classes.values().collect();
        classes.sort_by_key(|steps| std::cmp::Reverse(last_ended(steps)));
        let counts = |step: &&Step| !step.is_starved && newest - step.ended < RECENT;
        let mut classes: Vec<Vec<&Step>> = classes.into_iter().map(|steps| steps.iter().filter(counts).collect()).collect();

        let is_spread =
            classes.iter().all(|steps| steps.len() < STEPS_MIN) && classes.iter().map(Vec::len).sum::<usize>() >= STEPS_MIN;
        classes.retain(|steps| steps.len() >= if is_spread { SPREAD_STEPS_MIN } else { STEPS_MIN });
        let fastest = classes.into_iter().filter_map(|steps| steps.into_iter().min_by_key(|step| step.elapsed_us));
        fastest.map(RecentStep::from).take(RECENT_STEPS_MAX).collect()
    }

    pub(in crate::serve) fn json(&self) -> String {
        let step = |step: &Step| {
            let [chunk, cached, decodes, context] = step.size;
            let ms = step.elapsed_us as f64 / 1e3;
            format!(
                r#"{{"prefill_chunk":{chunk},"prefill_cached":{cached},"decodes":{decodes},"decode_context":{context},"ms":{ms}}}"#
            )
        };
        format!(r#"{{"steps":[{}]}}"#, self.classes.values().filter_map(VecDeque::back).map(step).collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::engine::StepRow;
    use millrace_types::ids::AttemptId;

    use super::*;

    #[test]
    fn a_node_with_few_steps_of_each_size_reports_them() {
        let now = Instant::now();
        let mut times = StepTimes::default();
        for sequences in [1, 1, 1, 2, 2, 4, 4, 8] {
            assert_eq!(times.recent(now), []);
            times.in_flight.push_back([0, 0, sequences, 1000]);
            times.ended(now, Some(50_000));
        }
        assert_eq!(Vec::from_iter(times.recent(now).iter().map(|step| step.sequences)), [1]);
    }

    #[test]
    fn the_newest_good_step_of_a_class_is_kept() {
        let row = |start, tokens| StepRow::new(AttemptId::default(), vec![1; tokens], start, Vec::new());
        let mut times = StepTimes::default();
        for (chunk, elapsed_us) in [(100, Some(9_000)), (110, Some(2_500)), (120, None)] {
            times.begun(&StepInput::new(vec![row(10, 1), row(30, 1), row(64, chunk)]));
            times.ended(Instant::now(), elapsed_us);
        }
        assert_eq!(
            times.json(),
            r#"{"steps":[{"prefill_chunk":110,"prefill_cached":64,"decodes":2,"decode_context":20,"ms":2.5}]}"#
        );
    }

    #[test]
    fn the_fastest_of_enough_steps_is_reported_until_the_node_has_long_been_idle() {
        let began = Instant::now();
        let mut times = StepTimes::default();
        let mut run = |after: Duration, context, elapsed_us: &[u64]| {
            for elapsed_us in elapsed_us {
                times.begun(&StepInput::new(vec![StepRow::new(AttemptId::default(), vec![1], context, Vec::new())]));
                times.ended(began + after, Some(*elapsed_us));
            }
            times.recent(began + after).iter().map(|step| step.elapsed_us).collect::<Vec<_>>()
        };
        assert!(run(Duration::ZERO, 100, &[90; STEPS_MIN - 1]).is_empty());
        assert_eq!(run(Duration::ZERO, 100, &[10, 90]), [10]);
        assert_eq!(run(Duration::ZERO, 100, &[50; STEPS_MAX]), [50]);
        assert_eq!(run(RECENT * 2, 100, &[]), [50], "an idle node is still known to be slow");
        assert_eq!(run(RECENT * 2, 9_000, &[12; STEPS_MIN]), [12], "newer steps replace the old ones");
        assert!(run(RECENT * 2 + IDLE_MAX, 100, &[]).is_empty());
    }

    #[test]
    fn steps_that_wait_for_a_core_do_not_make_the_engine_slow() {
        let now = Instant::now();
        let mut times = StepTimes::default();
        for (elapsed_us, wait_us) in [vec![(20, 5); STEPS_MIN], vec![(200, 180); 100]].concat() {
            times.begun(&StepInput::new(vec![StepRow::new(AttemptId::default(), vec![1], 100, Vec::new())]));
            times.cpu_wait = Duration::from_micros(wait_us);
            times.ended(now, Some(elapsed_us));
        }
        assert_eq!(times.recent(now).iter().map(|step| step.elapsed_us).collect::<Vec<_>>(), [20]);
    }
}
