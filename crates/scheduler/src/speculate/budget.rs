//! How many draft tokens a step verifies: as many as raise its expected tokens per second.
//!
//! An extra row is nearly free while a step waits for memory, and costs a full row once it waits for arithmetic. Where that begins
//! depends on the model, its format and the device, so the cost is measured on the node's own steps.

use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;

/// The price of a draft token that is assumed at first, for each sequence of the step.
const FIRST_PRICE: f32 = 0.15;
/// Weight of a new measurement.
const WEIGHT: f32 = 0.2;
/// What a price keeps with each step without drafts. One that noise has raised is thus measured again.
const DECAY: f32 = 0.995;
/// Steps for which the time of a step without drafts is trusted. Then another such step is made.
const BASELINE_STEPS: u32 = 64;

/// A step in which every row decodes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StepCost {
    /// Tells one set of sequences from another.
    pub members: u64,
    pub sequences: usize,
    /// Draft tokens verified.
    pub verified: usize,
    /// Whether a draft model ran.
    pub drafted: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Budget {
    /// By the number of sequences: the time that a draft token adds, relative to a step's time for each sequence.
    prices: BTreeMap<usize, f32>,
    /// The sequences and the microseconds of the latest steps without drafts.
    baseline: Option<(u64, f32)>,
    steps_since_baseline: u32,
}

impl Budget {
    /// A draft token must beat its price by this much.
    pub const MARGIN: f32 = 0.05;

    /// Shares `rows` extra rows among sequences, whose draft tokens have these falling chances. Returns how many each gets.
    pub fn share(&self, chances: &[Vec<f32>], rows: usize) -> Vec<usize> {
        let (price, mut counts) = (self.price(chances.len()), vec![0; chances.len()]);
        // Both in units of one sequence's share of a step without drafts.
        let (mut tokens, mut time) = (chances.len() as f32, chances.len() as f32);
        for _ in 0..if self.steps_since_baseline < BASELINE_STEPS { rows } else { 0 } {
            let next = chances.iter().zip(&mut counts).filter_map(|(chances, count)| Some((*chances.get(*count)?, count)));
            let best = next.max_by(|a, b| a.0.total_cmp(&b.0));
            let Some((chance, count)) = best.filter(|(chance, _)| *chance > price * tokens / time + Self::MARGIN) else { break };
            (*count, tokens, time) = (*count + 1, tokens + chance, time + price);
        }
        counts
    }

    /// Shares `rows` extra rows evenly, whatever they cost, among drafts of these `lengths`.
    pub fn share_evenly(lengths: &[usize], rows: usize) -> Vec<usize> {
        let mut counts = vec![0; lengths.len()];
        let longest = lengths.iter().copied().max().unwrap_or(0);
        let turns = (0..longest).flat_map(|position| (0..lengths.len()).filter(move |index| lengths[*index] > position));
        turns.take(rows).for_each(|index| counts[index] += 1);
        counts
    }

    /// Takes the time of a step.
    pub fn measure(&mut self, step: StepCost, took_us: u64) {
        let (took_us, price) = (took_us.max(1) as f32, self.price(step.sequences));
        let baseline = self.baseline.filter(|(members, _)| *members == step.members).map(|(_, us)| us);
        if step.verified == 0 && !step.drafted {
            self.baseline = Some((step.members, baseline.map_or(took_us, |old| f32::midpoint(old, took_us))));
            self.steps_since_baseline = 0;
            self.prices.insert(step.sequences, price * DECAY);
            return;
        }
        self.steps_since_baseline += 1;
        if let Some(baseline) = baseline.filter(|_| step.verified > 0) {
            // Noise cuts both ways, so single measurements may be below zero.
            let measured = ((took_us / baseline - 1.0) * step.sequences as f32 / step.verified as f32).clamp(-0.5, 1.5);
            self.prices.insert(step.sequences, (price + WEIGHT * (measured - price)).max(0.0));
        }
    }

    fn price(&self, sequences: usize) -> f32 {
        self.prices.get(&sequences).copied().unwrap_or((FIRST_PRICE * sequences as f32).min(0.8))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one sequence on a device where a draft token adds `price` of a step. Returns the mean draft length of the later steps.
    fn settled(price: f32, rate: f32) -> f32 {
        let mut budget = Budget::default();
        let chances = [core::iter::successors(Some(rate), |chance| Some(chance * rate)).take(8).collect()];
        let step = |_| {
            let verified = budget.share(&chances, 8)[0];
            let took_us = 1e4 * (1.0 + price * verified as f32);
            budget.measure(StepCost { members: 1, sequences: 1, verified, drafted: false }, took_us as u64);
            verified as f32
        };
        (0..1000).map(step).skip(200).sum::<f32>() / 800.0
    }

    #[test]
    fn drafts_are_long_where_rows_are_cheap_and_rare_where_they_are_not() {
        assert!(settled(0.02, 0.9) > 7.5);
        assert!((1.0..4.0).contains(&settled(0.4, 0.8)));
        assert!(settled(0.9, 0.5) < 0.05);
        assert_eq!(settled(0.02, 0.04), 0.0);
    }

    #[test]
    fn rows_go_to_the_likeliest_tokens() {
        let chances = [vec![0.95, 0.9, 0.85], vec![0.92, 0.1], vec![]];
        let shares = [0, 1, 2, 3, 9].map(|rows| Budget::default().share(&chances, rows));
        assert_eq!(shares, [[0, 0, 0], [1, 0, 0], [1, 1, 0], [2, 1, 0], [3, 1, 0]]);
    }
}
