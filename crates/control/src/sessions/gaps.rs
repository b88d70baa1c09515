//! How long a tenant's sessions stay away between turns, and the retention time that gains most from that (Continuum, arXiv 2511.02230).
//!
//! Keeping a tenth of a pool for a second costs a tenth of a node-second, and saves computing a tenth of the pool if the session
//! returns. The size cancels out: a return is worth the time to refill the pool, and every second of waiting costs one.

use std::time::Duration;

/// Bucket `n` counts gaps of up to `2^n` seconds.
const BUCKETS: usize = 9;
/// A session that stays away for longer has ended.
pub(super) const GAP_MAX: Duration = Duration::from_secs(1 << (BUCKETS - 1));
/// Recomputing also delays the node's other requests, so it counts this many times.
const RECOMPUTE_WEIGHT: u32 = 4;
/// What a return is worth at least. Retention only orders eviction, so it is free while memory is.
const WORTH_MIN: Duration = Duration::from_secs(16);
/// All counts halve at this total, so that they follow a change of workload.
const SAMPLES_MAX: u32 = 1024;

#[derive(Debug)]
pub(super) struct Gaps {
    /// The last counts sessions that never returned.
    counts: [u32; BUCKETS + 1],
}

impl Default for Gaps {
    /// Until more is known, a tool call takes up to 8 s.
    fn default() -> Self {
        Self { counts: std::array::from_fn(|bucket| u32::from(bucket == 3)) }
    }
}

impl Gaps {
    pub fn returned(&mut self, gap: Duration) {
        self.count((0..BUCKETS).find(|bucket| gap <= Duration::from_secs(1 << bucket)).unwrap_or(BUCKETS));
    }

    pub fn never_returned(&mut self) {
        self.count(BUCKETS);
    }

    /// The retention time with the greatest expected gain, seconds; 0 if none gains anything.
    pub fn keep_s(&self, refill: Duration) -> u32 {
        let worth_ms = refill.saturating_mul(RECOMPUTE_WEIGHT).max(WORTH_MIN).as_millis() as i128;
        let mut later: i128 = self.counts.iter().copied().map(i128::from).sum();
        let (mut returns_ms, mut best) = (0, (0, 0));
        for (bucket, count) in self.counts[..BUCKETS].iter().copied().map(i128::from).enumerate() {
            let keep_ms = 1000 << bucket;
            later -= count;
            returns_ms += count * (worth_ms - keep_ms * 3 / 4);
            let gain_ms = returns_ms - later * keep_ms;
            if gain_ms > best.0 {
                best = (gain_ms, 1 << bucket);
            }
        }
        best.1
    }

    fn count(&mut self, bucket: usize) {
        self.counts[bucket] += 1;
        if self.counts.iter().sum::<u32>() >= SAMPLES_MAX {
            self.counts.iter_mut().for_each(|count| *count /= 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keep_s(refill_s: u64, gaps_s: &[(u64, u32)]) -> u32 {
        let mut gaps = Gaps::default();
        for (gap_s, count) in gaps_s {
            (0..*count).for_each(|_| gaps.returned(Duration::from_secs(*gap_s)));
        }
        gaps.keep_s(Duration::from_secs(refill_s))
    }

    #[test]
    fn kv_is_kept_for_as_long_as_a_return_outweighs_the_memory() {
        assert_eq!(keep_s(10, &[]), 8, "nothing is known");
        assert_eq!(keep_s(10, &[(2, 90), (1000, 10)]), 2, "tool calls, and sessions that end");
        assert_eq!(keep_s(10, &[(2, 60), (14, 30), (1000, 10)]), 16, "some slow tools");
        assert_eq!(keep_s(10, &[(100, 100)]), 0, "people think for longer than recomputing takes");
        assert_eq!(keep_s(100, &[(100, 100)]), 128, "unless the node is slow");
        assert_eq!(keep_s(10, &[(100, 1000), (1, 5000)]), 1, "old gaps are forgotten");
    }
}
