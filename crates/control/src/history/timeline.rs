//! Sums over time, from which that of any recent period can be read. Older buckets are wider, so a year takes about 200.

use std::ops::AddAssign;

/// The width of a new bucket.
const BUCKET_MS: u64 = 1_000;
/// Two buckets become one when together they span at most their age divided by this.
const AGE_DIVISOR: u64 = 8;

#[derive(Debug)]
struct Bucket<T> {
    first_ms: u64,
    last_ms: u64,
    sum: T,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Timeline<T> {
    /// Oldest first.
    buckets: Vec<Bucket<T>>,
}

impl<T: Default + for<'a> AddAssign<&'a T>> Timeline<T> {
    /// The sum to which an event is added. One from the past counts for the newest bucket.
    pub fn at(&mut self, now_ms: u64) -> &mut T {
        if self.buckets.last().is_none_or(|newest| now_ms >= newest.first_ms + BUCKET_MS) {
            self.merge_old(now_ms);
            self.buckets.push(Bucket { first_ms: now_ms, last_ms: now_ms, sum: T::default() });
        }
        let newest = self.buckets.last_mut().expect("there is a bucket");
        newest.last_ms = newest.last_ms.max(now_ms);
        &mut newest.sum
    }

    /// The sum from `from_ms` on, and when it really begins. That is earlier if a bucket spans `from_ms`.
    pub fn since(&self, from_ms: u64) -> (T, u64) {
        let mut sum = T::default();
        let mut first_ms = from_ms;
        for bucket in self.buckets.iter().filter(|bucket| bucket.last_ms >= from_ms) {
            sum += &bucket.sum;
            first_ms = first_ms.min(bucket.first_ms);
        }
        (sum, first_ms)
    }

    fn merge_old(&mut self, now_ms: u64) {
        self.buckets.dedup_by(|later, earlier| {
            let fits = later.last_ms - earlier.first_ms <= now_ms.saturating_sub(later.last_ms) / AGE_DIVISOR;
            if fits {
                earlier.last_ms = later.last_ms;
                earlier.sum += &later.sum;
            }
            fits
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_is_at_most_an_eighth_too_long_and_buckets_stay_few() {
        let mut timeline = Timeline::<u64>::default();
        let end_s = 100_000;
        for second in 0..=end_s {
            *timeline.at(1000 * second) += 1;
        }
        assert!(timeline.buckets.len() < 130, "{}", timeline.buckets.len());
        for period_s in [1, 30, 3_600, 86_400] {
            let (events, first_ms) = timeline.since(1000 * (end_s - period_s));
            assert_eq!(events, end_s - first_ms / 1000 + 1);
            assert!((period_s..=period_s + period_s / 8 + 1).contains(&events), "{events} in {period_s} s");
        }
    }
}
