//! Chooses the next token from logits. Same logits, parameters, seed and position: same token, on every machine; but for a draw that falls, by
//! less than a millionth, on the border of two tokens.
//!
//! Order as in transformers: temperature, then top-k, then top-p. No sort of the whole vocabulary.

use millrace_simd::isa::Isa;
use millrace_simd::logits::{self, Weights};
use millrace_types::ids::TokenId;
use millrace_types::sampling::{Sampling, mix, uniform};

/// A chosen token.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Draw {
    /// Its id.
    pub token: TokenId,
    /// Natural log of its probability under the unmodified distribution.
    pub logprob: f32,
}

/// What a decoder gives for the rows of a step that sample.
#[derive(Debug, Default)]
pub(crate) struct Output {
    /// For each of them, in order.
    pub(crate) rows: Vec<RowSample>,
    /// `[rows that are RowSample::Logits, vocab]`.
    pub(crate) logits: Vec<f32>,
    /// For each row with edits that is [`RowSample::Sampled`], in order.
    pub(crate) edited: Vec<super::edits::Edited>,
}

impl Output {
    /// Of a decoder that leaves all sampling to the host.
    pub(crate) fn of_logits(rows: usize, logits: Vec<f32>) -> Self {
        Self { rows: vec![RowSample::Logits; rows], logits, edited: Vec::new() }
    }
}

/// Who samples a row.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum RowSample {
    /// The host, from [`Output::logits`].
    Logits,
    /// The device did, with the result of [`draw`].
    Sampled(Option<Draw>),
}

/// Parameters that choose the likeliest token.
#[must_use]
pub fn greedy() -> Sampling {
    Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 0, max_new: 1, eos: vec![], ignore_eos: true }
}

/// Logits of which only the largest is looked at first, when a few are to be found.
const RUN: usize = 16;

/// A token that may be drawn.
#[derive(Clone, Copy)]
struct Candidate {
    logit: f32,
    token: TokenId,
}

/// Draws the token for `position`. `None` when a logit is NaN or none is finite.
#[must_use]
pub fn draw(logits: &[f32], sampling: &Sampling, position: u32) -> Option<Draw> {
    let summary = logits::summary(Isa::best(), logits)?;
    let token = match sampling.temperature > 0.0 {
        true => stochastic(logits, summary.largest, sampling, position),
        false => summary.best as TokenId,
    };
    let logprob = (f64::from(logits[token as usize] - summary.largest) - summary.total.ln()) as f32;
    Some(Draw { token, logprob })
}

/// Temperature, top-k, top-p and the draw.
fn stochastic(logits: &[f32], largest: f32, sampling: &Sampling, position: u32) -> TokenId {
    let weight = |candidate: &Candidate| (f64::from(candidate.logit - largest) / f64::from(sampling.temperature)).exp();
    let k = sampling.top_k as usize;
    if k == 0 || k >= logits.len() {
        return of_all(logits, largest, sampling, position, weight);
    }
    let mut kept = likeliest(logits, k);
    if sampling.top_p < 1.0 {
        let mut left = f64::from(sampling.top_p) * kept.iter().map(weight).sum::<f64>();
        let last = kept.iter().position(|candidate| {
            left -= weight(candidate);
            left <= 0.0
        });
        kept.truncate(last.map_or(k, |last| last + 1));
    }
    let total: f64 = kept.iter().map(weight).sum();
    pick(&kept, uniform(sampling.seed, u64::from(position)) * total, weight)
}

/// Draws from the whole vocabulary until the token is one of the likeliest that together reach top-p; of equally likely ones all count or
/// none. After a token that is not, only likelier ones are drawn, so this ends soon, and nothing is sorted. (The way of `FlashInfer`.)
fn of_all(logits: &[f32], largest: f32, sampling: &Sampling, position: u32, weight: impl Fn(&Candidate) -> f64 + Copy) -> TokenId {
    let sharpness = sampling.temperature.recip().min(f32::MAX);
    let masses = |above| logits::masses(Isa::best(), logits, Weights { largest, sharpness, above });
    let (mut above, mut likelier) = (f32::NEG_INFINITY, masses(f32::NEG_INFINITY));
    let enough = f64::from(sampling.top_p) * likelier.iter().sum::<f64>();
    let mut tries = 0;
    loop {
        let chance = uniform(sampling.seed ^ mix(tries), u64::from(position));
        let (piece, at) = piece(&likelier, chance * likelier.iter().sum::<f64>());
        let first = piece * logits::PIECE;
        let mut kept = candidates(first, &logits[first..logits.len().min(first + logits::PIECE)]);
        kept.retain(|candidate| candidate.logit > above);
        let token = pick(&kept, at, weight);
        if sampling.top_p >= 1.0 {
            return token;
        }
        above = logits[token as usize];
        likelier = masses(above);
        let before: f64 = likelier.iter().sum();
        if before == 0.0 || before < enough {
            return token;
        }
        tries += 1;
    }
}

fn candidates(first: usize, logits: &[f32]) -> Vec<Candidate> {
    (first..).zip(logits).map(|(token, &logit)| Candidate { logit, token: token as TokenId }).collect()
}

/// The piece in which a running sum of masses passes `at`, and how far it is into that piece.
fn piece(masses: &[f64], at: f64) -> (usize, f64) {
    let (mut left, mut last) = (at, (0, 0.0));
    for (piece, &mass) in masses.iter().enumerate().filter(|(_, mass)| **mass > 0.0) {
        if left < mass {
            return (piece, left);
        }
        left -= mass;
        last = (piece, mass);
    }
    last // rounding can leave a remainder at the very end
}

/// The candidate at which a running sum of weights passes `at`.
fn pick(kept: &[Candidate], at: f64, weight: impl Fn(&Candidate) -> f64) -> TokenId {
    let mut left = at;
    for candidate in kept {
        left -= weight(candidate);
        if left < 0.0 {
            return candidate.token;
        }
    }
    // Rounding can leave a remainder at the very end: the likeliest takes it.
    kept.iter().max_by(|a, b| a.logit.total_cmp(&b.logit)).map_or(0, |candidate| candidate.token)
}

/// The `k` likeliest tokens with their logits, in order.
pub(crate) fn top_tokens(logits: &[f32], k: usize) -> impl Iterator<Item = (TokenId, f32)> {
    let kept = if k == 0 { Vec::new() } else { likeliest(logits, k) };
    kept.into_iter().map(|candidate| (candidate.token, candidate.logit))
}

/// The `k` likeliest tokens, likelier first; of equal ones the lower id.
fn likeliest(logits: &[f32], k: usize) -> Vec<Candidate> {
    let mut largest: Vec<f32> = logits.chunks(RUN).map(|run| run.iter().copied().fold(f32::NEG_INFINITY, f32::max)).collect();
    // As many runs have a token that is at least as likely as this one.
    let bound = match largest.len() >= k {
        true => *largest.select_nth_unstable_by(k - 1, |a, b| b.total_cmp(a)).1,
        false => f32::NEG_INFINITY,
    };
    let likely = (0..).zip(logits).filter(|(_, logit)| **logit >= bound);
    let mut kept: Vec<Candidate> = likely.map(|(token, &logit)| Candidate { logit, token }).collect();
    let order = |a: &Candidate, b: &Candidate| b.logit.total_cmp(&a.logit).then(a.token.cmp(&b.token));
    if k < kept.len() {
        kept.select_nth_unstable_by(k, order);
        kept.truncate(k);
    }
    kept.sort_unstable_by(order);
    // Callers keep this allocation for each position, and with ties it has held the whole vocabulary.
    kept.shrink_to_fit();
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sampling(temperature: f32, top_k: u32, top_p: f32, seed: u64) -> Sampling {
        Sampling { temperature, top_p, top_k, seed, max_new: 1, eos: vec![], ignore_eos: false }
    }

    /// How often each token is drawn over many positions.
    fn shares(logits: &[f32], sampling: &Sampling) -> Vec<f64> {
        let mut counts = vec![0.0; logits.len()];
        for position in 0..20_000 {
            counts[draw(logits, sampling, position).unwrap().token as usize] += 1.0 / 20_000.0;
        }
        counts
    }

    fn close(got: &[f64], want: &[f64]) {
        assert!(got.iter().zip(want).all(|(a, b)| (a - b).abs() < 0.015), "{got:?} {want:?}");
    }

    #[test]
    fn greedy_takes_the_lowest_of_equals_and_tells_its_logprob() {
        let draw = draw(&[0.0, 2.0, 2.0, 1.0], &sampling(0.0, 0, 1.0, 0), 5).unwrap();
        assert_eq!(draw.token, 1);
        let total = 1.0 + 2.0 * 2f64.exp() + 1f64.exp();
        assert!((f64::from(draw.logprob) - (2.0 - total.ln())).abs() < 1e-6);
    }

    #[test]
    fn what_is_not_a_number_draws_nothing() {
        assert_eq!(draw(&[0.0, f32::NAN], &sampling(0.0, 0, 1.0, 0), 0), None);
        assert_eq!(draw(&[f32::NEG_INFINITY; 3], &sampling(1.0, 0, 1.0, 0), 0), None);
        assert_eq!(draw(&[], &sampling(1.0, 0, 1.0, 0), 0), None);
        assert_eq!(draw(&[f32::NEG_INFINITY, 0.0], &sampling(1.0, 0, 1.0, 0), 0).unwrap().token, 1);
    }

    #[test]
    fn shares_follow_temperature_top_k_and_top_p() {
        let logits = [0.5f64, 0.125, 0.25, 0.125].map(|p| p.ln() as f32);
        close(&shares(&logits, &sampling(1.0, 0, 1.0, 7)), &[0.5, 0.125, 0.25, 0.125]);
        close(&shares(&logits, &sampling(0.5, 0, 1.0, 7)), &[16.0 / 22.0, 1.0 / 22.0, 4.0 / 22.0, 1.0 / 22.0]);
        close(&shares(&logits, &sampling(1.0, 2, 1.0, 7)), &[2.0 / 3.0, 0.0, 1.0 / 3.0, 0.0]);
        close(&shares(&logits, &sampling(1.0, 3, 1.0, 7)), &[4.0 / 7.0, 1.0 / 7.0, 2.0 / 7.0, 0.0]);
        close(&shares(&logits, &sampling(1.0, 0, 0.7, 7)), &[2.0 / 3.0, 0.0, 1.0 / 3.0, 0.0]);
        close(&shares(&logits, &sampling(1.0, 0, 0.0, 7)), &[1.0, 0.0, 0.0, 0.0]);
        close(&shares(&logits, &sampling(1e-6, 0, 1.0, 7)), &[1.0, 0.0, 0.0, 0.0]);
    }

    #[test]
    fn shares_follow_the_pieces_of_a_large_vocabulary() {
        let mut logits = vec![f32::NEG_INFINITY; 5 * logits::PIECE + 3];
        let tokens = [0, logits::PIECE - 1, logits::PIECE, 3 * logits::PIECE + 7, 5 * logits::PIECE + 2];
        let wanted = [0.1f64, 0.2, 0.3, 0.15, 0.25];
        tokens.iter().zip(wanted).for_each(|(&token, p)| logits[token] = p.ln() as f32);
        let got = shares(&logits, &sampling(1.0, 0, 1.0, 7));
        close(&tokens.map(|token| got[token]), &wanted);
    }

    #[test]
    fn a_remainder_of_rounding_goes_to_the_likeliest() {
        assert_eq!(piece(&[0.0, 1.0, 2.0, 0.0], 0.0), (1, 0.0));
        assert_eq!(piece(&[0.0, 1.0, 2.0, 0.0], 1.5), (2, 0.5));
        assert_eq!(piece(&[0.0, 1.0, 2.0, 0.0], 3.0), (2, 2.0));
        let kept = candidates(7, &[0.0, 0.0, f32::NEG_INFINITY]);
        assert_eq!(pick(&kept, 2.0, |candidate| f64::from(candidate.logit).exp()), 8);
    }

    #[test]
    fn alternatives_keep_no_memory_of_the_vocabulary() {
        let distinct: Vec<f32> = (0..151_936).map(|token| token as f32 / 1e4).collect();
        for logits in [distinct, vec![0.0; 151_936]] {
            let scores = crate::sampling::edits::logprobs(&logits, 7, 5).unwrap();
            assert_eq!((scores.top.len(), scores.top.capacity()), (5, 5));
        }
    }

    #[test]
    fn the_likeliest_are_those_that_a_full_sort_finds() {
        let logits: Vec<f32> = (0..5_000).map(|i| ((i * 7919) % 2_500) as f32 / 2_500.0).collect();
        let mut sorted: Vec<usize> = (0..logits.len()).collect();
        sorted.sort_by(|&a, &b| logits[b].total_cmp(&logits[a]).then(a.cmp(&b)));
        for k in [1, 2, 3, 50, 312, 313, 314, 4_999] {
            let found: Vec<usize> = likeliest(&logits, k).iter().map(|candidate| candidate.token as usize).collect();
            assert_eq!(found, sorted[..k], "{k}");
        }
    }

    #[test]
    fn the_draw_depends_on_seed_and_position_alone() {
        let logits: Vec<f32> = (0..1000).map(|i| (i as f32).sin()).collect();
        let tokens = |seed| (0..50).map(|p| draw(&logits, &sampling(1.0, 50, 0.9, seed), p).unwrap().token).collect::<Vec<_>>();
        assert_eq!(tokens(1), tokens(1));
        assert_ne!(tokens(1), tokens(2));
    }

    mod slow {
        use super::*;

        #[test]
        fn nothing_is_drawn_from_outside_the_nucleus_and_all_inside_it_is() {
            let logits: Vec<f32> = (0..3_000).map(|i| ((i * 7919) % 3_000) as f32 / 300.0).collect();
            let mut sorted: Vec<usize> = (0..logits.len()).collect();
            sorted.sort_by(|&a, &b| logits[b].total_cmp(&logits[a]));
            let weight = |token: &usize| f64::from(logits[*token] - 10.0).exp();
            let mut left = 0.05 * sorted.iter().map(weight).sum::<f64>();
            let inside = 1 + sorted
                .iter()
                .take_while(|token| {
                    left -= weight(token);
                    left > 0.0
                })
                .count();
            let drawn = shares(&logits, &sampling(1.0, 0, 0.05, 3));
            assert!((10..20).contains(&inside), "{inside}");
            assert!(sorted[..inside].iter().all(|token| drawn[*token] > 0.03), "{drawn:?}");
            assert!(sorted[inside..].iter().all(|token| drawn[*token] == 0.0));
        }
    }
}
