//! How long a tenant's sessions stay away between turns, and the retention time that gains most from that (Continuum, arXiv 2511.02230).
//!
//! Keeping a tenth of a pool for a second costs a tenth of a node-second, and saves computing a tenth of the pool if the session
//! returns. The size cancels out: a return is worth the time to refill the pool, and every second of waiting costs one.

use std::time::{Duration, Instant};

/// The longest gap that each bucket counts, in seconds.
const BOUNDS_S: [u32; 16] = [1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128, 192, 256];
const BUCKETS: usize = BOUNDS_S.len();
/// A session that stays away for longer has ended.
pub(super) const GAP_MAX: Duration = Duration::from_secs(BOUNDS_S[BUCKETS - 1] as u64);
/// Recomputing also delays the node's other requests, so it counts this many times.
const RECOMPUTE_WEIGHT: u32 = 4;
/// What a return is worth at least. Retention only orders eviction, so it is free while memory is.
const WORTH_MIN: Duration = Duration::from_secs(16);
/// Until so many gaps are known, a tool call is taken to need up to this many seconds.
const SAMPLES_MIN: u32 = 8;
const FIRST_KEEP_S: u32 = 8;
/// While ever longer gaps turn up, retention is twice the longest, up to this many seconds.
const UNSETTLED_KEEP_S_MAX: u32 = 64;
/// All counts halve at this total, so that they follow a change of workload.
const SAMPLES_MAX: u32 = 1024;

#[derive(Debug, Default)]
pub(super) struct Gaps {
    /// The last counts sessions that never returned.
    counts: [u32; BUCKETS + 1],
    /// The bound of the longest gap's bucket in seconds, and when the first such gap ended.
    longest: Option<(u32, Instant)>,
}

impl Gaps {
    pub fn returned(&mut self, now: Instant, gap: Duration) {
        let bucket = BOUNDS_S.iter().position(|bound_s| gap <= Duration::from_secs((*bound_s).into()));
        if let Some(bound_s) = bucket.map(|bucket| BOUNDS_S[bucket])
            && self.longest.is_none_or(|(longest_s, _)| bound_s > longest_s)
        {
            self.longest = Some((bound_s, now));
        }
        self.count(bucket.unwrap_or(BUCKETS));
    }

    /// Whether the gaps have been watched for long enough to tell a session that has ended from one in a long pause.
    pub fn is_settled(&self, now: Instant) -> bool {
        self.unsettled_keep_s(now) == 0
    }

    /// How long the KV of a turn that begins now is retained, in seconds.
    pub fn keep_s(&self, now: Instant, refill: Duration) -> u32 {
        self.best_keep_s(refill).max(self.unsettled_keep_s(now))
    }

    pub fn never_returned(&mut self) {
        self.count(BUCKETS);
    }

    /// The retention time with the greatest expected gain, seconds; 0 if none gains anything.
    fn best_keep_s(&self, refill: Duration) -> u32 {
        let worth_ms = refill.saturating_mul(RECOMPUTE_WEIGHT).max(WORTH_MIN).as_millis() as i128;
        let mut later: i128 = self.counts.iter().copied().map(i128::from).sum();
        let (mut returns_ms, mut best) = (0, (0, 0));
        for (bucket, count) in self.counts[..BUCKETS].iter().copied().map(i128::from).enumerate() {
            let keep_ms = 1000 * i128::from(BOUNDS_S[bucket]);
            later -= count;
            returns_ms += count * (worth_ms - keep_ms * 3 / 4);
            let gain_ms = returns_ms - later * keep_ms;
            if gain_ms > best.0 {
                best = (gain_ms, BOUNDS_S[bucket]);
            }
        }
        best.1
    }

    /// Short gaps end first, so the first ones that are seen are too short. 0 once no longer gap has turned up for a while.
    fn unsettled_keep_s(&self, now: Instant) -> u32 {
        let least_s = if self.counts.iter().sum::<u32>() < SAMPLES_MIN { FIRST_KEEP_S } else { 0 };
        let Some((longest_s, seen)) = self.longest else { return least_s };
        let keep_s = UNSETTLED_KEEP_S_MAX.min(2 * longest_s);
        let is_recent = now.saturating_duration_since(seen) < Duration::from_secs(keep_s.into());
        if is_recent { keep_s.max(least_s) } else { least_s }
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
        let start = Instant::now();
        for (gap_s, count) in gaps_s {
            (0..*count).for_each(|_| gaps.returned(start, Duration::from_secs(*gap_s)));
        }
        gaps.keep_s(start + GAP_MAX, Duration::from_secs(refill_s))
    }

    #[test]
    fn kv_is_kept_for_as_long_as_a_return_outweighs_the_memory() {
        assert_eq!(keep_s(10, &[]), 8, "nothing is known");
        assert_eq!(keep_s(10, &[(2, 90), (1000, 10)]), 2, "tool calls, and sessions that end");
        assert_eq!(keep_s(10, &[(2, 20)]), 2, "no session is known to have ended yet");
        assert_eq!(keep_s(10, &[(2, 60), (14, 30), (1000, 10)]), 16, "some slow tools");
        assert_eq!(keep_s(10, &[(100, 100)]), 0, "people think for longer than recomputing takes");
        assert_eq!(keep_s(100, &[(100, 100)]), 128, "unless the node is slow");
        assert_eq!(keep_s(10, &[(100, 1000), (1, 5000)]), 1, "old gaps are forgotten");
    }

    #[test]
    fn retention_runs_ahead_of_gaps_that_still_grow() {
        let mut gaps = Gaps::default();
        let start = Instant::now();
        for gap_s in 1..=12 {
            gaps.returned(start, Duration::from_secs(gap_s));
        }
        let keep_s = |after_s| gaps.keep_s(start + Duration::from_secs(after_s), Duration::from_secs(10));
        assert_eq!([keep_s(23), keep_s(24)], [24, 12]);
    }
}
