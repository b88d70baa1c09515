//! Divides a node's time between its two phases, and fits the costs from which prefill chunks are sized.
//!
//! Steps without prompts give a [`StepModel`]. What a mixed step takes beyond its sequences' part of that model is its prompts'.

use super::{Curve, Smoothed};
use crate::batch::Pace;
use crate::ids::Time;
use crate::message::StepModel;

/// Time constant of the shares.
const SHARE_US: f64 = 4e6;
/// Prompt tokens that a step must have to count for the chunk size. Chunks may be as small as a block.
const CHUNK_SAMPLE_TOKENS: usize = 8;

/// What a step holds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Shape {
    pub(super) prompt_tokens: usize,
    pub(super) pairs: u64,
    pub(super) sequences: usize,
    /// [`StepModel::units`] of those.
    pub(super) units: u64,
}

#[derive(Debug, Default)]
pub(in crate::node) struct Meter {
    floor_us: Smoothed,
    us_per_unit: Smoothed,
    sequence_units: Smoothed,
    /// Prompts without the decoding beside them.
    chunks: Curve,
    /// Of prefill and decode, until `ended`.
    shares: [f64; 2],
    ended: Time,
}

impl Meter {
    pub(super) fn stepped(&mut self, now: Time, shape: Shape, elapsed_us: u64) {
        let elapsed = elapsed_us.max(1) as f64;
        if shape.sequences > 0 {
            self.sequence_units.add(shape.units as f64 / shape.sequences as f64);
        }
        self.floor_us.0 = self.floor_us.0.map(|floor| floor.min(elapsed));
        if shape.prompt_tokens == 0 && shape.sequences > 0 {
            self.fit_decode(shape, elapsed);
        }
        // An estimate that is too high must not make prompts look free.
        let decode = self.added_us(shape).min(if shape.prompt_tokens == 0 { elapsed } else { elapsed * 0.9 });
        let prefill = if shape.prompt_tokens == 0 { 0.0 } else { elapsed - decode };
        if shape.prompt_tokens >= CHUNK_SAMPLE_TOKENS {
            self.chunks.add(shape.prompt_tokens as f64, shape.pairs as f64, prefill * 1e3);
        }
        // The steps of a pipeline overlap, and that time counts once.
        let passed = now.since(self.ended) as f64;
        let weight = passed.min(elapsed) / elapsed / (SHARE_US + passed);
        let [before_prefill, before_decode] = self.decayed(now);
        (self.shares, self.ended) = ([before_prefill + prefill * weight, before_decode + decode * weight], now);
    }

    /// One sequence shows the floor and several the slope, each given the other.
    fn fit_decode(&mut self, shape: Shape, elapsed: f64) {
        match self.floor_us.0 {
            Some(floor) if shape.sequences > 1 => self.us_per_unit.add((elapsed - floor) / shape.units as f64),
            _ => self.floor_us.add((elapsed - self.added_us(shape)).max(0.0)),
        }
    }

    fn added_us(&self, shape: Shape) -> f64 {
        self.us_per_unit.0.unwrap_or(0.0) * shape.units as f64
    }

    fn decayed(&self, now: Time) -> [f64; 2] {
        self.shares.map(|share| share * SHARE_US / (SHARE_US + now.since(self.ended) as f64))
    }

    /// Thousandths of the recent time spent on prefill and on decode. Idle time since the last call counts from now on.
    pub(in crate::node) fn shares(&mut self, now: Time, is_computing: bool) -> [u32; 2] {
        if !is_computing {
            (self.shares, self.ended) = (self.decayed(now), now);
        }
        self.shares.map(|share| ((share * 1e3) as u32).min(1000))
    }

    pub(in crate::node) fn step_model(&self) -> StepModel {
        let ps_per_unit = (self.us_per_unit.0.unwrap_or(0.0) * 1e6) as u64;
        StepModel { floor_us: self.floor_us.rounded(), ps_per_unit, sequence_units: self.sequence_units.rounded() }
    }

    /// `None` without an SLO, and before the first prompt.
    pub(in crate::node) fn pace(&self, tpot_slo_us: u64) -> Option<Pace> {
        let (ns_per_token, ps_per_pair) = (self.chunks.ns_per_token(), self.chunks.ps_per_pair());
        (tpot_slo_us > 0 && ns_per_token > 0).then(|| Pace { tpot_slo_us, step: self.step_model(), ns_per_token, ps_per_pair })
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
            meter.stepped(now, Shape { prompt_tokens, pairs: 0, sequences, units: 2_000 * sequences as u64 }, elapsed_us);
        }
        now
    }

    #[test]
    fn the_floor_and_the_slope_are_found() {
        let mut meter = Meter::default();
        run(&mut meter, Time(0), (0..400).map(|step| (0, [1, 20, 60, 5][step % 4])));
        let step = meter.step_model();
        assert!(step.floor_us.abs_diff(7_000) < 20 && step.step_us(100).abs_diff(17_000) < 100, "{step:?}");
    }

    #[test]
    fn time_is_divided_between_the_phases_and_fades() {
        let mut meter = Meter::default();
        let now = run(&mut meter, Time(0), [(0, 1), (0, 50)]);
        let now = run(&mut meter, now, core::iter::repeat_n((320, 50), 2_000));
        let [prefill, decode] = meter.shares(now, true);
        assert!(prefill.abs_diff(750) < 15 && decode.abs_diff(250) < 15, "{prefill} {decode}");
        let idle = (1..=60).map(|turn| meter.shares(now.after(turn * 500_000), false)).last();
        assert_eq!(idle, Some([0, 0]));
    }
}
