//! Is B better than A? Both have run the same plan, so requests are paired, and what differs between requests drops out. A verdict is given
//! only where the interval, which comes from resampling (bootstrap), leaves no doubt at 95 %.
//!
//! Requests that were under way together were slow together, and a whole run may have had a bad moment: taken for independent, they would make
//! chance look certain. So neighbours are drawn together (Politis and Romano 1992), the root of all at a time, and of several runs first the runs.

use std::collections::HashMap;

use serde::Serialize;

use super::record::Record;
use super::rng::{Draws, Stream};
use super::summary::{About, good};

/// Resamples.
const RESAMPLES: u64 = 2000;
/// Pairs below which no verdict is given.
pub(crate) const PAIRS_MIN: usize = 10;

/// What a comparison says of one figure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Better {
    /// B is better.
    Better,
    /// B is worse.
    Worse,
    /// The interval holds 0, or less than the tolerance is lost.
    NoDifference,
    /// There are too few pairs.
    TooFew,
}

/// One figure of both runs.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Line {
    /// Its name.
    pub name: &'static str,
    /// Pairs.
    pub pairs: usize,
    /// Mean of A.
    pub a: f64,
    /// Mean of B.
    pub b: f64,
    /// (B - A) / A, or B - A for shares.
    pub change: f64,
    /// Its 95 % interval.
    pub interval: (f64, f64),
    /// The verdict.
    pub verdict: Better,
}

/// How a figure is compared.
#[derive(Clone, Copy)]
enum Kind {
    /// Less is better, and a change is a ratio.
    Time,
    /// More is better, and a change is a difference.
    Share,
}

/// Compares request by request; each element of `a` and `b` is a run of the plan. `tolerance` is the change that does not matter, as a share.
#[must_use]
pub fn compare(about: &About, a: &[Vec<Record>], b: &[Vec<Record>], tolerance: f64) -> Vec<Line> {
    let runs: Vec<_> = a.iter().zip(b).map(|(a, b)| pairs(about, a, b)).collect();
    let figure = |name, kind, each: &dyn Fn(&Record) -> Option<f64>| {
        let values = |pairs: &Vec<(&Record, &Record)>| pairs.iter().filter_map(|(a, b)| Some((each(a)?, each(b)?))).collect();
        line(name, runs.iter().map(values).filter(|values: &Vec<_>| !values.is_empty()).collect(), kind, tolerance)
    };
    let cached = |r: &Record| (r.ok() && r.prompt_tokens > 0).then_some(f64::from(r.cached_tokens?) / f64::from(r.prompt_tokens));
    vec![
        figure("ttft_ms", Kind::Time, &|record| record.ttft_ms().filter(|_| record.ok())),
        figure("tpot_ms", Kind::Time, &|record| record.tpot_ms().filter(|_| record.ok())),
        figure("e2e_ms", Kind::Time, &|record| record.ok().then(|| record.e2e_ms())),
        figure("good", Kind::Share, &|record| Some(f64::from(u8::from(good(record, &about.slo(record.class)))))),
        figure("cached_share", Kind::Share, &cached),
    ]
}

/// The requests that count in both runs.
fn pairs<'a>(about: &About, a: &'a [Record], b: &'a [Record]) -> Vec<(&'a Record, &'a Record)> {
    let of_b: HashMap<u32, &Record> = b.iter().filter(|record| about.counts(record)).map(|record| (record.i, record)).collect();
    a.iter().filter(|record| about.counts(record)).filter_map(|record| Some((record, *of_b.get(&record.i)?))).collect()
}

/// None of `runs` is empty.
fn line(name: &'static str, runs: Vec<Vec<(f64, f64)>>, kind: Kind, tolerance: f64) -> Line {
    let pairs = runs.iter().map(Vec::len).sum();
    if pairs == 0 {
        let interval = (f64::NAN, f64::NAN);
        return Line { name, pairs, a: f64::NAN, b: f64::NAN, change: f64::NAN, interval, verdict: Better::TooFew };
    }
    let change = |(a, b): (f64, f64)| match kind {
        Kind::Time if a > 0.0 => (b - a) / a,
        Kind::Time | Kind::Share => b - a,
    };
    let (a, b) = means(&runs.concat());
    let resample = |round| resample(&runs, &mut Draws::new(1, Stream::Bootstrap, round));
    let mut resampled: Vec<f64> = (0..RESAMPLES).map(|round| change(means(&resample(round)))).collect();
    resampled.sort_by(f64::total_cmp);
    let at = |thousandths: usize| resampled[resampled.len() * thousandths / 1000];
    let interval = (at(25), at(975));
    Line { name, pairs, a, b, change: change((a, b)), interval, verdict: judge(interval, kind, pairs, tolerance) }
}

fn means(values: &[(f64, f64)]) -> (f64, f64) {
    let (a, b) = values.iter().fold((0.0, 0.0), |(a, b), (x, y)| (a + x, b + y));
    (a / values.len() as f64, b / values.len() as f64)
}

/// As many runs, drawn anew, and of each as many pairs, in stretches of neighbours.
fn resample(runs: &[Vec<(f64, f64)>], draws: &mut Draws) -> Vec<(f64, f64)> {
    let mut out = Vec::new();
    for _ in runs {
        let run = &runs[draws.below(runs.len() as u64) as usize];
        let (stretch, mut left) = (run.len().isqrt(), run.len());
        while left > 0 {
            let start = draws.below(run.len() as u64) as usize;
            let taken = stretch.min(left);
            out.extend((start..start + taken).map(|at| run[at % run.len()]));
            left -= taken;
        }
    }
    out
}

fn judge((low, high): (f64, f64), kind: Kind, pairs: usize, tolerance: f64) -> Better {
    if pairs < PAIRS_MIN {
        return Better::TooFew;
    }
    let (up, down) = (low > tolerance, high < -tolerance);
    match (kind, up, down) {
        (Kind::Time, true, _) | (Kind::Share, _, true) => Better::Worse,
        (Kind::Time, _, true) | (Kind::Share, true, _) => Better::Better,
        _ => Better::NoDifference,
    }
}

#[cfg(test)]
mod tests {
    use super::super::summary::tests::known;
    use super::*;

    fn compared(about: &About, a: &[Record], b: &[Record], tolerance: f64) -> Vec<Line> {
        compare(about, &[a.to_vec()], &[b.to_vec()], tolerance)
    }

    fn shifted(by: impl Fn(u32) -> i64) -> Vec<Line> {
        let (about, _, a) = known(200);
        let mut b = a.clone();
        for record in &mut b {
            record.first_ns = record.first_ns.checked_add_signed(by(record.i)).unwrap();
        }
        compared(&about, &a, &b, 0.0)
    }

    #[test]
    fn a_shift_is_seen_and_noise_is_not() {
        let slower = shifted(|_| 10_000_000);
        assert_eq!((slower[0].name, slower[0].verdict, slower[0].pairs), ("ttft_ms", Better::Worse, 200));
        assert!((slower[0].b - slower[0].a - 10.0).abs() < 1e-9 && slower[0].interval.0 > 0.03 && slower[0].interval.1 < 0.08);
        assert_eq!(shifted(|_| -10_000_000)[0].verdict, Better::Better);
        assert_eq!(shifted(|i| if i % 2 == 0 { 9_000_000 } else { -9_000_000 })[0].verdict, Better::NoDifference);
    }

    #[test]
    fn a_tolerance_forgives_and_few_pairs_say_nothing() {
        let (about, _, a) = known(200);
        let mut b = a.clone();
        b.iter_mut().for_each(|record| record.first_ns += 1_000_000);
        assert_eq!(compared(&about, &a, &b, 0.0)[0].verdict, Better::Worse);
        assert_eq!(compared(&about, &a, &b, 0.02)[0].verdict, Better::NoDifference);
        assert_eq!(compared(&about, &a[..5], &b, 0.0)[0].verdict, Better::TooFew);
    }

    #[test]
    fn failures_make_it_worse() {
        let (about, _, a) = known(100);
        let mut b = a.clone();
        b.iter_mut().step_by(5).for_each(|record| record.outcome = super::super::record::Outcome::Closed);
        let lines = compared(&about, &a, &b, 0.0);
        assert_eq!((lines[3].name, lines[3].verdict, lines[3].pairs), ("good", Better::Worse, 100));
        assert_eq!(lines[0].pairs, 80, "times only where both are whole");
    }
    #[test]
    fn what_one_run_or_one_moment_suffered_is_no_verdict() {
        let (about, _, a) = known(100);
        let late = |range: std::ops::Range<usize>| {
            let mut b = a.clone();
            b[range].iter_mut().for_each(|record| record.first_ns += 50_000_000);
            b
        };
        assert_eq!(compared(&about, &a, &late(40..55), 0.0)[0].verdict, Better::NoDifference, "neighbours were slow together");
        let (before, after) = ([a.clone(), a.clone(), a.clone()], [late(0..100), a.clone(), a.clone()]);
        assert_eq!(compare(&about, &before, &after, 0.0)[0].verdict, Better::NoDifference, "one run of three");
    }
}
