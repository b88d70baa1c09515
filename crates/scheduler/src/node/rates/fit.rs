//! Fits [`StepTimes`] to the steps that a node runs: least squares of the relative error, with no term below 0.

use millrace_types::message::StepTimes;
use millrace_types::message::{StepCurve, StepShape};

const TERMS: usize = StepTimes::TERMS;
/// What a step keeps of its weight with each later one of its kind. The memory is long, because slopes show only over varied loads.
const KEPT: f64 = 0.9995;
/// Shrinks the terms that the steps so far do not tell apart from the floor or from a prompt's tokens.
const RIDGE: f64 = 3e-4;
/// A prompt's attention gets no time until a chunk has had this much context. Shorter ones say little about it, and a small error
/// there is a large one in a long prompt. A node that seemed slow for those would never get one, and so never learn better.
const ATTENTION_CONTEXT_MIN: f64 = 1_024.0;
/// Steps between two fits, once there have been that many.
const REFIT_STEPS: u64 = 32;
/// The weight of a step in the factor that follows changes of speed, and that factor's bounds. It is a mean of speeds, so one slow
/// step lowers it by its weight at most.
const DRIFT_WEIGHT: f64 = 0.05;
const FASTER_MAX: f64 = 3.0;
const SLOWER_MAX: f64 = 100.0;
/// The idle time in which that factor fades. A node that was slow is then tried again.
const DRIFT_IDLE_US: f64 = 30e6;

/// The normal equations of one kind of step. Each row ends with its right side.
#[derive(Clone, Debug, Default)]
struct Sums {
    rows: [[f64; TERMS + 1]; TERMS],
    steps: u64,
}

#[derive(Debug, Default)]
pub(in crate::node) struct Fit {
    /// Of steps without prompts and with them, so that a long run of one kind does not forget the other.
    sums: [Sums; 2],
    fitted: StepCurve,
    /// The longest mean context of a step's prompt tokens. It fades as the steps do.
    longest_context: f64,
    /// The moving means of the latest steps' features over their time, and of 1. They tell how far off any fit has been lately.
    recent: [f64; TERMS],
    recent_weight: f64,
}

impl Fit {
    pub(super) fn add(&mut self, shape: StepShape, elapsed_us: f64) {
        let (sums, features) = (&mut self.sums[usize::from(shape.prompt_tokens > 0.0)], shape.features().map(|x| x / elapsed_us));
        for (row, feature) in sums.rows.iter_mut().zip(features) {
            row.iter_mut().zip(features.into_iter().chain([1.0])).for_each(|(sum, other)| *sum = *sum * KEPT + feature * other);
        }
        sums.steps += 1;
        let is_due = sums.steps < REFIT_STEPS || sums.steps.is_multiple_of(REFIT_STEPS);

        let knew_attention = self.knows_attention();
        if shape.prompt_tokens > 0.0 {
            self.longest_context = (KEPT * self.longest_context).max(shape.pairs / shape.prompt_tokens);
        }
        if is_due || self.knows_attention() != knew_attention {
            self.refit();
        }

        let fitted_us = self.fitted.step_us(shape).max(1.0);
        let counted_us = elapsed_us.max(fitted_us / FASTER_MAX);
        for (mean, feature) in self.recent.iter_mut().zip(shape.features()) {
            *mean += DRIFT_WEIGHT * (feature / counted_us - *mean);
        }
        self.recent_weight += DRIFT_WEIGHT * (1.0 - self.recent_weight);
    }

    pub(super) fn idle(&mut self, idle_us: f64) {
        let kept = DRIFT_IDLE_US / (DRIFT_IDLE_US + idle_us);
        self.recent.iter_mut().chain([&mut self.recent_weight]).for_each(|mean| *mean *= kept);
    }

    pub(in crate::node) fn curve(&self) -> StepCurve {
        let recent: f64 = self.fitted.0.iter().zip(self.recent).map(|(term, mean)| term * mean).sum();
        let speed = (recent + 1.0 - self.recent_weight).clamp(1.0 / SLOWER_MAX, FASTER_MAX);
        StepCurve(self.fitted.0.map(|term| term / speed))
    }

    /// Whether it has seen a step without prompts, and one with them.
    pub(in crate::node) fn knows(&self) -> [bool; 2] {
        [0, 1].map(|kind| self.sums[kind].steps > 0)
    }

    fn knows_attention(&self) -> bool {
        self.longest_context >= ATTENTION_CONTEXT_MIN
    }

    fn refit(&mut self) {
        let mut rows = self.sums[0].rows;
        rows.as_flattened_mut().iter_mut().zip(self.sums[1].rows.as_flattened()).for_each(|(sum, other)| *sum += other);
        let mut is_used: [bool; TERMS] = core::array::from_fn(|term| rows[term][term] > 0.0);
        is_used[StepTimes::FLOOR] = self.knows()[0];
        is_used[StepTimes::PAIR] = self.knows_attention();
        for (term, row) in rows.iter_mut().enumerate() {
            row[term] *= if matches!(term, StepTimes::FLOOR | StepTimes::TOKEN) { 1.0 + 1e-9 } else { 1.0 + RIDGE };
        }
        loop {
            let terms = solve(rows, is_used);
            let share = |term: &usize| terms[*term] * rows[*term][TERMS];
            match (0..TERMS).filter(|term| terms[*term] < 0.0).min_by(|a, b| share(a).total_cmp(&share(b))) {
                Some(worst) => is_used[worst] = false,
                None => return self.fitted = StepCurve(terms),
            }
        }
    }
}

/// Gauss-Jordan elimination over the used terms; the others are 0. The matrix is positive definite, so it needs no pivoting.
fn solve(mut rows: [[f64; TERMS + 1]; TERMS], is_used: [bool; TERMS]) -> [f64; TERMS] {
    for pivot in (0..TERMS).filter(|term| is_used[*term]) {
        let own = rows[pivot];
        for (_, row) in rows.iter_mut().enumerate().filter(|(term, _)| *term != pivot && own[pivot] > 0.0) {
            let factor = row[pivot] / own[pivot];
            row.iter_mut().zip(own).for_each(|(value, other)| *value -= factor * other);
        }
    }
    core::array::from_fn(|term| if is_used[term] && rows[term][term] > 0.0 { rows[term][TERMS] / rows[term][term] } else { 0.0 })
}

#[cfg(test)]
mod tests {
    use millrace_types::sampling::mix;

    use super::*;

    /// Weights are read once or tokens are multiplied, whichever takes longer, and attention comes on top.
    fn true_us(shape: StepShape) -> f64 {
        let matmuls = (22.0 * (shape.prompt_tokens + shape.sequences)).max(5_000.0);
        1_000.0 + matmuls + 0.04 * shape.context + 1e-3 * shape.pairs
    }

    fn shape(number: u64) -> StepShape {
        let sequences = (1 + mix(number) % 60) as f64;
        let decoding = StepShape::decoding(sequences, sequences * (500 + mix(number + 1) % 4_000) as f64);
        let tokens = [0, 0, 64, 320, 512, 2_048][(mix(number + 2) % 6) as usize];
        decoding.with_chunk((mix(number + 3) % 8_000) as usize, tokens)
    }

    fn worst_error(fit: &Fit, scale: f64) -> f64 {
        let error = |number| (fit.curve().step_us(shape(number)) / (scale * true_us(shape(number))) - 1.0).abs();
        (10_000..10_200).map(error).fold(0.0, f64::max)
    }

    #[test]
    fn a_roofline_is_found_despite_noise_and_stalls() {
        let mut fit = Fit::default();
        for number in 0..3_000 {
            let noise = if number % 500 == 100 { 100.0 } else { 0.95 + (mix(!number) % 100) as f64 / 1e3 };
            fit.add(shape(number), noise * true_us(shape(number)));
        }
        assert!(worst_error(&fit, 1.0) < 0.07, "{}", worst_error(&fit, 1.0));
        assert!((200.0..300.0).contains(&fit.curve().corner_tokens()), "{}", fit.curve().corner_tokens());
    }

    #[test]
    fn a_node_that_becomes_slower_knows_it_within_a_hundred_steps() {
        let mut fit = Fit::default();
        (0..2_100).for_each(|number| fit.add(shape(number), true_us(shape(number)) * if number < 2_000 { 1.0 } else { 2.0 }));
        assert!(worst_error(&fit, 2.0) < 0.1, "{}", worst_error(&fit, 2.0));
    }

    #[test]
    fn a_node_that_is_many_times_slower_says_so_until_it_has_been_idle() {
        let mut fit = Fit::default();
        (0..2_100).for_each(|number| fit.add(shape(number), true_us(shape(number)) * if number < 2_000 { 1.0 } else { 15.0 }));
        assert!(worst_error(&fit, 15.0) < 0.2, "{}", worst_error(&fit, 15.0));
        (0..240).for_each(|_| fit.idle(500_000.0));
        assert!(worst_error(&fit, 1.0) < 0.1, "{}", worst_error(&fit, 1.0));
    }

    #[test]
    fn short_prompts_do_not_make_a_long_one_seem_slow_and_one_long_prompt_gives_its_time() {
        // The last chunk of a prompt also computes logits, for which the fit has no term.
        let mut fit = Fit::default();
        for (start, tokens, logits_us) in [(0, 256, 0.0), (256, 256, 700.0)].repeat(500) {
            let chunk = StepShape::default().with_chunk(start, tokens);
            fit.add(chunk, true_us(chunk) + logits_us);
        }
        let chunk_at = |start| StepShape::default().with_chunk(start, 256);
        let ratio = |fit: &Fit| fit.curve().step_us(chunk_at(100_000)) / true_us(chunk_at(100_000));
        assert!(ratio(&fit) < 1.0, "{}", ratio(&fit));

        for start in (0..100_000).step_by(256) {
            fit.add(chunk_at(start), true_us(chunk_at(start)));
        }
        assert!((0.9..1.1).contains(&ratio(&fit)), "{}", ratio(&fit));
    }

    #[test]
    fn steps_that_are_all_alike_count_as_the_floor_and_as_prompt_tokens() {
        let (mut fit, decoding) = (Fit::default(), StepShape::decoding(1.0, 100.0));
        (0..100).for_each(|_| fit.add(StepShape::default().with_chunk(0, 1_000), 20_000.0));
        assert!((fit.curve().token_us() - 20.0).abs() < 0.1 && fit.knows() == [false, true], "{fit:?}");
        (0..100).for_each(|_| fit.add(decoding, 5_000.0));
        assert!((fit.curve().decode_us(50.0, 5_000.0) - 5_000.0).abs() < 100.0, "{fit:?}");
    }
}
