//! Turns the counter by which a cache orders its evictions into time.

use alloc::vec::Vec;

use millrace_types::ids::Time;

const SAMPLE_INTERVAL_US: u64 = 500_000;
/// At this many samples, every second one of the older half is dropped, so old ages are coarser.
const SAMPLES_MAX: usize = 512;

/// The counter's value at earlier times.
#[derive(Debug, Default)]
pub(super) struct Ages {
    samples: Vec<(Time, u64)>,
}

impl Ages {
    /// Notes that the counter is at `clock` now, and returns the time since it reached `used`.
    pub(super) fn age_us(&mut self, now: Time, clock: u64, used: Option<u64>) -> u64 {
        self.note(now, clock);
        let Some(used) = used else { return 0 };
        let reached = self.samples.partition_point(|(_, clock)| *clock < used);
        self.samples.get(reached).map_or(0, |(at, _)| now.since(*at))
    }

    fn note(&mut self, now: Time, clock: u64) {
        match self.samples.last() {
            // A disk that is opened again has a new counter.
            Some((_, last)) if clock < *last => self.samples.clear(),
            Some((at, last)) if clock == *last || now.since(*at) < SAMPLE_INTERVAL_US => return,
            _ => {}
        }
        if self.samples.len() == SAMPLES_MAX {
            let mut index = 0;
            self.samples.retain(|_| {
                index += 1;
                index % 2 == 1 || index > SAMPLES_MAX / 2
            });
        }
        self.samples.push((now, clock));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recent_use_has_its_exact_age_and_an_old_one_stays_old() {
        let mut ages = Ages::default();
        let second = |number: u64| Time(number * 1_000_000);
        for number in 1..=10_000 {
            ages.age_us(second(number), 10 * number, None);
        }
        assert!(ages.samples.len() <= SAMPLES_MAX);
        assert_eq!(ages.age_us(second(10_000), 100_000, Some(99_400)), 60_000_000);
        assert!(ages.age_us(second(10_000), 100_000, Some(50_000)) > 1_000_000_000);
    }
}
