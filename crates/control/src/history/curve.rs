//! The hit rate that one model's traffic would have in an LRU cache of any size.
//!
//! A block hits if the cache is larger than its reuse distance: the distinct tokens that were used since its last use (Mattson et al.,
//! 1970). As in SHARDS, only sampled blocks are followed. Each counts for the tokens since the sample before it, and belongs to the last
//! request that used it, so a distance is a sum over later requests.

use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

use super::{Summary, Timeline};

/// A block that so many requests have not used counts as new.
const REQUESTS_MAX: u64 = 1 << 18;
const BUCKETS_PER_DOUBLING: f64 = 16.0;

/// One sampled block of a prompt.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reuse {
    /// Of the prompt, up to its end.
    pub tokens: u32,
    /// The number of the request that last used it.
    pub last: Option<u64>,
}

#[derive(Debug, Default)]
pub struct Curve {
    requests: u64,
    /// A Fenwick tree of the tokens that belong to each request, by its number modulo [`REQUESTS_MAX`].
    owned: Vec<i64>,
    timeline: Timeline<Reuses>,
}

/// The prompts of one period.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Reuses {
    pub(super) requests: u64,
    pub(super) prompt_tokens: u64,
    pub(super) cached_tokens: u64,
    /// See [`Summary::unused_tokens`].
    pub(super) unused_tokens: u64,
    /// Reused tokens, by the logarithm of their distance.
    reused: Vec<u64>,
}

impl Reuses {
    #[must_use]
    pub const fn requests(&self) -> u64 {
        self.requests
    }

    /// The share of prompt tokens that a cache of so many distinct tokens would have held.
    pub(super) fn held_share(&self, capacity_tokens: f64) -> f64 {
        let end = capacity_tokens.max(1.0).log2() * BUCKETS_PER_DOUBLING;
        let hits =
            self.reused.iter().zip(0u32..).map(|(tokens, bucket)| *tokens as f64 * (end - f64::from(bucket)).clamp(0.0, 1.0));
        hits.fold(0.0, |all, hits| all + hits) / self.prompt_tokens.max(1) as f64
    }

    fn count(&mut self, distance: u64, tokens: u32) {
        let bucket = ((distance.max(1) as f64).log2() * BUCKETS_PER_DOUBLING) as usize;
        self.reused.resize(self.reused.len().max(bucket + 1), 0);
        self.reused[bucket] += u64::from(tokens);
    }
}

impl AddAssign<&Self> for Reuses {
    fn add_assign(&mut self, other: &Self) {
        self.requests += other.requests;
        self.prompt_tokens += other.prompt_tokens;
        self.cached_tokens += other.cached_tokens;
        self.unused_tokens += other.unused_tokens;
        self.reused.resize(self.reused.len().max(other.reused.len()), 0);
        for (sum, tokens) in self.reused.iter_mut().zip(&other.reused) {
            *sum += tokens;
        }
    }
}

impl Curve {
    /// The prompts from this time on, in milliseconds since 1970.
    #[must_use]
    pub fn since(&self, from_ms: u64) -> Reuses {
        self.timeline.since(from_ms).0
    }

    pub(super) const fn next_number(&self) -> u64 {
        self.requests
    }

    /// The prompt's reusable tokens may reach beyond the last sample that is known, to the end of an earlier prompt or answer.
    pub(super) fn add(&mut self, samples: &[Reuse], prompt: &Summary) {
        self.owned.resize(REQUESTS_MAX as usize, 0);
        let number = self.requests;
        let is_recent = |last: &u64| number.checked_sub(*last).is_some_and(|age| (1..REQUESTS_MAX).contains(&age));
        // The distance of each known sample, with the tokens up to its end.
        let mut distances = Vec::new();
        let mut taken = Vec::new();
        let mut start = 0;
        for run in samples.chunk_by(|sample, next| sample.last == next.last) {
            let run_start = std::mem::replace(&mut start, run[run.len() - 1].tokens);
            let Some(last) = run[0].last.filter(is_recent) else { continue };
            let later = self.owned_after(last);
            // A pool evicts a chain from its end.
            distances.extend(run.iter().map(|sample| (later + u64::from(sample.tokens - run_start), sample.tokens)));
            taken.push((last, i64::from(start - run_start)));
        }
        self.count(&distances, prompt);
        for (last, tokens) in taken {
            self.change(last, -tokens);
        }
        let slot = (number % REQUESTS_MAX) as usize;
        self.change(number, i64::from(start) - (self.before(slot + 1) - self.before(slot)));
        self.requests += 1;
    }

    fn count(&mut self, distances: &[(u64, u32)], prompt: &Summary) {
        let period = self.timeline.at(prompt.at_ms);
        period.requests += 1;
        period.prompt_tokens += u64::from(prompt.tokens);
        period.cached_tokens += u64::from(prompt.cached_tokens);
        period.unused_tokens += u64::from(prompt.unused_tokens);
        let mut counted = 0;
        for (distance, end) in distances {
            let end = prompt.reusable_tokens.min(*end);
            period.count(*distance, end - counted);
            counted = end;
        }
        // A hit from before the history began has no distance, and is taken to hit at every size.
        period.count(distances.last().map_or(1, |(distance, _)| *distance), prompt.reusable_tokens - counted);
    }

    /// The tokens of all requests after this one.
    fn owned_after(&self, number: u64) -> u64 {
        let (from, to) = ((number % REQUESTS_MAX) as usize + 1, (self.requests % REQUESTS_MAX) as usize);
        let wrapped = if from > to { self.before(self.owned.len()) } else { 0 };
        (wrapped + self.before(to) - self.before(from)).max(0) as u64
    }

    fn before(&self, slot: usize) -> i64 {
        std::iter::successors(Some(slot), |at| Some(at & at.wrapping_sub(1)))
            .take_while(|at| *at > 0)
            .map(|at| self.owned[at - 1])
            .sum()
    }

    fn change(&mut self, number: u64, tokens: i64) {
        let mut at = (number % REQUESTS_MAX) as usize;
        while let Some(sum) = self.owned.get_mut(at) {
            *sum += tokens;
            at |= at + 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distances_stay_right_when_the_numbers_wrap() {
        let mut curve = Curve { requests: REQUESTS_MAX - 50, ..Curve::default() };
        for turn in 0..100 {
            let last = (turn >= 10).then(|| curve.next_number() - 10);
            curve.add(
                &[Reuse { tokens: 100, last }],
                &Summary { tokens: 100, reusable_tokens: last.map_or(0, |_| 100), ..Summary::default() },
            );
        }
        assert_eq!([900.0, 1100.0].map(|capacity| curve.since(0).held_share(capacity)), [0.0, 0.9]);
    }
}
