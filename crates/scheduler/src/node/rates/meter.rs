//! Divides a node's time between its two phases, and describes its steps to gateways.

use millrace_types::ids::Time;
use millrace_types::message::StepTimes;
use millrace_types::message::{StepCurve, StepShape};

use super::Smoothed;
use super::fit::Fit;

/// Time constant of the shares.
const SHARE_US: f64 = 4e6;

/// What a step holds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Shape {
    pub(super) step: StepShape,
    /// The largest batch that another data-parallel rank decodes in the same round. The step waits for it.
    pub(super) others: StepShape,
    /// Those of its decoding rows that verify a draft token.
    pub(super) draft_rows: usize,
    /// Its prompt is background work, which is no load.
    pub(super) is_background: bool,
}

#[derive(Debug, Default)]
pub(in crate::node) struct Meter {
    pub(in crate::node) fit: Fit,
    /// For each decoding sequence and step.
    draft_rows: Smoothed,
    accepted: Smoothed,
    /// Of prefill at full speed and of decode without the floor, until `ended`.
    shares: [f64; 2],
    ended: Time,
}

impl Meter {
    /// `accepted` counts the step's draft tokens that were confirmed.
    pub(super) fn stepped(&mut self, now: Time, shape: Shape, accepted: u64, elapsed_us: u64) {
        let Shape { step, others, draft_rows, is_background } = shape;
        let (elapsed, sequences) = (elapsed_us.max(1) as f64, step.sequences - draft_rows as f64);
        let round =
            StepShape { sequences: step.sequences.max(others.sequences), context: step.context.max(others.context), ..step };
        self.fit.add(round, elapsed);
        if sequences > 0.0 {
            self.draft_rows.add(draft_rows as f64 / sequences);
            self.accepted.add(accepted as f64 / sequences);
        }
        let curve = self.fit.curve();
        let decode = (curve.decode_us(step.sequences, step.context) - curve.0[StepTimes::FLOOR]).min(elapsed);
        let prefill = if is_background { 0.0 } else { curve.prompt_us(step.prompt_tokens, step.pairs).min(elapsed - decode) };
        // The steps of a pipeline overlap, and that time counts once.
        let passed = now.since(self.ended) as f64;
        let weight = passed.min(elapsed) / elapsed / (SHARE_US + passed);
        let [before_prefill, before_decode] = self.decayed(now);
        (self.shares, self.ended) = ([before_prefill + prefill * weight, before_decode + decode * weight], now);
    }

    fn decayed(&self, now: Time) -> [f64; 2] {
        self.shares.map(|share| share * SHARE_US / (SHARE_US + now.since(self.ended) as f64))
    }

    /// Thousandths of the recent time spent on prefill and on decode. Idle time since the last call counts from now on.
    pub(in crate::node) fn shares(&mut self, now: Time, is_computing: bool) -> [u32; 2] {
        if !is_computing {
            self.fit.idle(now.since(self.ended) as f64);
            (self.shares, self.ended) = (self.decayed(now), now);
        }
        self.shares.map(|share| ((share * 1e3) as u32).min(1000))
    }

    /// Tokens that a step gives each decoding sequence.
    pub(in crate::node) fn tokens_per_step(&self) -> f64 {
        1.0 + self.accepted.0.unwrap_or(0.0)
    }

    /// The times of a node whose `stages` each take a share of its sequences and prompts.
    pub(in crate::node) fn times(&self, stages: usize) -> StepTimes {
        let (StepCurve(mut terms), rows) = (self.fit.curve(), 1.0 + self.draft_rows.0.unwrap_or(0.0));
        for (term, us) in terms.iter_mut().enumerate() {
            *us *= match term {
                StepTimes::FLOOR | StepTimes::PROMPT => 1.0,
                StepTimes::SEQUENCE | StepTimes::CONTEXT => rows / stages as f64,
                _ => 1.0 / stages as f64,
            };
        }
        let [knows_decode, knows_prefill] = self.fit.knows();
        StepTimes { terms_ps: terms.map(|us| (us * 1e6) as u64), knows_decode, knows_prefill }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A step takes 7 ms, 100 us for each sequence and 25 us for each prompt token. Returns when the last one ends.
    fn run(meter: &mut Meter, mut now: Time, steps: impl IntoIterator<Item = (usize, usize)>) -> Time {
        for (prompt_tokens, sequences) in steps {
            let elapsed_us = (7_000 + 100 * sequences + 25 * prompt_tokens) as u64;
            now = now.after(elapsed_us);
            let step = StepShape::decoding(sequences as f64, 1_750.0 * sequences as f64).with_chunk(0, prompt_tokens);
            meter.stepped(now, Shape { step, ..Shape::default() }, 0, elapsed_us);
        }
        now
    }

    #[test]
    fn the_floor_and_the_slope_are_found() {
        let mut meter = Meter::default();
        run(&mut meter, Time(0), (0..400).map(|step| (0, [1, 20, 60, 5][step % 4])));
        let curve = meter.fit.curve();
        let [floor_us, full_us] = [0.0, 100.0].map(|sequences| curve.decode_us(sequences, 1_750.0 * sequences));
        assert!((floor_us - 7_000.0).abs() < 20.0 && (full_us - 17_000.0).abs() < 100.0, "{curve:?}");
    }

    #[test]
    fn time_is_divided_between_the_phases_and_fades() {
        let mut meter = Meter::default();
        let now = run(&mut meter, Time(0), [(0, 1), (0, 50)].repeat(20));
        let now = run(&mut meter, now, core::iter::repeat_n((320, 50), 2_000));
        // A step of 20 ms has 5 ms of sequences, and tokens that take 9 ms in steps of 2,048.
        let [prefill, decode] = meter.shares(now, true);
        assert!(prefill.abs_diff(455) < 15 && decode.abs_diff(250) < 15, "{prefill} {decode}");
        let idle = (1..=60).map(|turn| meter.shares(now.after(turn * 500_000), false)).last();
        assert_eq!(idle, Some([0, 0]));
    }

    #[test]
    fn accepted_drafts_count_as_tokens_and_their_rows_as_time() {
        let mut meter = Meter::default();
        for (step, sequences) in (0..200).zip([2.0, 10.0].into_iter().cycle()) {
            let shape =
                Shape { step: StepShape::decoding(3.0 * sequences, 0.0), draft_rows: 2 * sequences as usize, ..Shape::default() };
            meter.stepped(Time(step), shape, sequences as u64, 7_000 + 300 * sequences as u64);
        }
        let step_us = StepCurve::from(&meter.times(1)).decode_us(10.0, 0.0);
        assert!((meter.tokens_per_step() - 2.0).abs() < 1e-6 && (step_us - 10_000.0).abs() < 50.0, "{step_us}");
    }
}
