//! What sampling asks of a row of logits: the largest, and sums of exponentials. One pass each, no sort.

use crate::isa::Isa;
use crate::lanes::{Kernel, LANES, Simd, exp, run};

/// Logits whose exponentials are summed in f32 before they join a sum in f64.
pub const PIECE: usize = 1024;
/// More than a piece whose exponentials are all 0, for which [`exp`] gives 1.6e-38 each.
const NOTHING: f64 = 1e-34;

/// Of a row of logits.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Summary {
    /// Index of the largest; of equal ones the lowest.
    pub best: usize,
    /// The largest.
    pub largest: f32,
    /// Sum of `e^(logit - largest)`, relative error below 1e-6.
    pub total: f64,
}

/// Looks at a row of logits. `None` when one is NaN or none is finite.
#[must_use]
pub fn summary(isa: Isa, logits: &[f32]) -> Option<Summary> {
    let mut out = None;
    run(isa, Look { logits, out: &mut out });
    out
}

/// Which exponentials are summed: `e^((logit - largest) * sharpness)` of the logits above a bound.
#[derive(Clone, Copy, Debug)]
pub struct Weights {
    /// The largest logit.
    pub largest: f32,
    /// One over the temperature; finite.
    pub sharpness: f32,
    /// Logits up to this one do not count; `-inf` for all.
    pub above: f32,
}

/// For each [`PIECE`] of a row of logits the sum of their exponentials, relative error below 1e-6.
#[must_use]
pub fn masses(isa: Isa, logits: &[f32], weights: Weights) -> Vec<f64> {
    let mut out = Vec::with_capacity(logits.len().div_ceil(PIECE));
    run(isa, Masses { logits, weights, out: &mut out });
    out
}

struct Masses<'a> {
    logits: &'a [f32],
    weights: Weights,
    out: &'a mut Vec<f64>,
}

impl Kernel for Masses<'_> {
    #[inline(always)]
    fn run<S: Simd>(self, s: S) {
        for piece in self.logits.chunks(PIECE) {
            let mass = mass(s, piece, self.weights);
            self.out.push(if mass < NOTHING { 0.0 } else { mass });
        }
    }
}

/// Of one piece at most.
#[inline(always)]
fn mass<S: Simd>(s: S, piece: &[f32], Weights { largest, sharpness, above }: Weights) -> f64 {
    let (whole, tail) = piece.as_chunks::<LANES>();
    let (mut sum, mut last) = (s.splat(0.0), [f32::NEG_INFINITY; LANES]);
    last[..tail.len()].copy_from_slice(tail);
    let last = if tail.is_empty() { &[][..] } else { std::slice::from_ref(&last) };
    for x in whole.iter().chain(last) {
        let mut counted = *x;
        for x in &mut counted {
            // What is not a number counts, and spoils the sum.
            *x = if *x <= above { f32::NEG_INFINITY } else { *x };
        }
        sum = s.add(sum, exp(s, s.mul(s.sub(s.load(&counted), s.splat(largest)), s.splat(sharpness))));
    }
    f64::from(s.sum(sum))
}

struct Look<'a> {
    logits: &'a [f32],
    out: &'a mut Option<Summary>,
}

impl Kernel for Look<'_> {
    #[inline(always)]
    fn run<S: Simd>(self, s: S) {
        let (whole, tail) = self.logits.as_chunks::<LANES>();
        let mut lanes = s.splat(f32::NEG_INFINITY);
        for x in whole {
            lanes = s.max(lanes, s.load(x));
        }
        let largest = tail.iter().fold(s.largest(lanes), |max, &x| if x > max { x } else { max });
        if !largest.is_finite() {
            return;
        }
        let (mut total, all) = (0.0, Weights { largest, sharpness: 1.0, above: f32::NEG_INFINITY });
        for piece in self.logits.chunks(PIECE) {
            total += mass(s, piece, all);
        }
        // NaN was passed over by the search for the largest, not by the sum.
        if total.is_nan() {
            return;
        }
        let equal = |piece: &[f32]| piece.iter().fold(false, |found, &x| found | (x == largest));
        let piece = self.logits.chunks(PIECE).position(equal).unwrap_or(0) * PIECE;
        let within = self.logits[piece..].iter().position(|&x| x == largest).unwrap_or(0);
        *self.out = Some(Summary { best: piece + within, largest, total });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_and_the_sum() {
        for len in [1, 15, 16, 1023, 1024, 5000] {
            let mut logits: Vec<f32> = (0..len).map(|i| (i as f32 * 1.7).sin() * 9.0).collect();
            logits[len / 3] = 11.0;
            logits[len - 1] = 11.0;
            let want: f64 = logits.iter().map(|x| (f64::from(*x) - 11.0).exp()).sum();
            for isa in Isa::available() {
                let got = summary(isa, &logits).unwrap();
                assert_eq!((got.best, got.largest), (len / 3, 11.0), "{isa:?} {len}");
                assert!((got.total - want).abs() < 1e-6 * want, "{isa:?} {len}: {} {want}", got.total);
            }
        }
    }

    #[test]
    fn masses_of_pieces() {
        let logits: Vec<f32> = (0..2 * PIECE + 37).map(|i| (i as f32 * 1.7).sin() * 9.0).collect();
        for (sharpness, above) in [(0.5, f32::NEG_INFINITY), (1.0, -3.0), (3.0, logits[77]), (f32::MAX, 0.0)] {
            let weight = |x: &f32| if *x > above { (f64::from(*x - 9.0) * f64::from(sharpness)).exp() } else { 0.0 };
            let want: Vec<f64> = logits.chunks(PIECE).map(|piece| piece.iter().map(weight).sum()).collect();
            for isa in Isa::available() {
                let got = masses(isa, &logits, Weights { largest: 9.0, sharpness, above });
                assert_eq!(got.len(), 3);
                assert!(got.iter().zip(&want).all(|(a, b)| (a - b).abs() <= 2e-6 * b), "{isa:?} {sharpness}: {got:?} {want:?}");
            }
        }
    }

    #[test]
    fn what_is_not_a_number_is_nothing() {
        for isa in Isa::available() {
            for len in [1, 16, 40] {
                assert_eq!(summary(isa, &vec![f32::NEG_INFINITY; len]), None);
                assert_eq!(summary(isa, &vec![f32::INFINITY; len]), None);
                for at in [0, len / 2, len - 1] {
                    let mut logits = vec![1.0; len];
                    logits[at] = f32::NAN;
                    assert_eq!(summary(isa, &logits), None, "{isa:?} {len} {at}");
                }
            }
            assert_eq!(summary(isa, &[]), None);
            assert_eq!(summary(isa, &[f32::NEG_INFINITY, 0.0]).map(|s| (s.best, s.total < 1.000_001)), Some((1, true)));
        }
    }
}
