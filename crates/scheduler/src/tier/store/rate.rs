//! The measured rate of a tier's reads or writes.
//!
//! Neither the router nor the node reads from storage that looks slow, so a wrong low rate would not be corrected. Samples that are
//! far slower than most therefore do not count, and a rate is only certain after a second of reading.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// The busy time that makes one sample.
const SAMPLE_US: u64 = 20_000;
/// The samples of this much busy time are kept, and [`SAMPLES_MIN`] at least.
const WINDOW_US: u64 = 3_000_000;
const SAMPLES_MIN: usize = 12;
/// A sample that is this many times slower than the median is a stall.
const STALL_FACTOR: u64 = 4;
/// A rate is certain if it comes from this many samples, which took this long.
const CERTAIN_SAMPLES: usize = 6;
const CERTAIN_US: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    bytes: u64,
    busy_us: u64,
}

impl Sample {
    fn bytes_per_s(self) -> u64 {
        self.bytes.saturating_mul(1_000_000).checked_div(self.busy_us).map_or(0, |rate| rate.max(1))
    }

    const fn plus(self, other: Self) -> Self {
        Self { bytes: self.bytes + other.bytes, busy_us: self.busy_us + other.busy_us }
    }
}

#[derive(Debug, Default)]
pub(super) struct Rate {
    samples: VecDeque<Sample>,
    /// The sum of `samples`.
    all: Sample,
    /// The sum of those that are no stalls, and their number.
    usual: Sample,
    usual_samples: usize,
    next: Sample,
}

impl Rate {
    /// The rate without stalls; 0 before the second sample.
    pub fn bytes_per_s(&self) -> u64 {
        if self.samples.len() < 2 { 0 } else { self.usual.bytes_per_s() }
    }

    /// Whether [`Self::bytes_per_s`] rests on more than a few samples.
    pub const fn is_certain(&self) -> bool {
        self.usual_samples >= CERTAIN_SAMPLES && self.usual.busy_us >= CERTAIN_US
    }

    /// The rate with stalls; 0 before the first job.
    pub fn mean_bytes_per_s(&self) -> u64 {
        self.all.plus(self.next).bytes_per_s()
    }

    /// Counts a job that ended `busy_us` after the one before it. A probe or a miss has no bytes.
    pub fn add(&mut self, bytes: u64, busy_us: u64) {
        self.next = self.next.plus(Sample { bytes, busy_us });
        if bytes == 0 || self.next.busy_us < SAMPLE_US {
            return;
        }
        let sample = core::mem::take(&mut self.next);
        self.samples.push_back(sample);
        self.all = self.all.plus(sample);
        while self.samples.len() > SAMPLES_MIN
            && self.all.busy_us > WINDOW_US
            && let Some(oldest) = self.samples.pop_front()
        {
            self.all.bytes -= oldest.bytes;
            self.all.busy_us -= oldest.busy_us;
        }
        let mut rates = Vec::from_iter(self.samples.iter().map(|sample| sample.bytes_per_s()));
        let middle = rates.len() / 2;
        let median = *rates.select_nth_unstable(middle).1;
        let usual = self.samples.iter().copied().filter(|sample| sample.bytes_per_s() >= median / STALL_FACTOR);
        self.usual_samples = usual.clone().count();
        self.usual = usual.fold(Sample::default(), Sample::plus);
    }
}

#[cfg(test)]
mod tests {
    use core::iter::repeat_n;

    use super::*;

    /// After jobs of 1 MB that took these times.
    fn rate(times_us: impl IntoIterator<Item = u64>) -> Rate {
        let mut rate = Rate::default();
        for busy_us in times_us {
            rate.add(1_000_000, busy_us);
        }
        rate
    }

    #[test]
    fn a_few_stalls_change_nothing_wherever_they_come() {
        for stalls in 1..=5 {
            for first in 0..400 {
                let times = (0..400).map(|at| if (first..first + stalls).contains(&at) { 5_000_000 } else { 1_000 });
                assert_eq!(rate(times).bytes_per_s(), 1_000_000_000, "{stalls} stalls from read {first} on");
            }
        }
    }

    #[test]
    fn a_few_slow_samples_alone_are_not_certain() {
        assert!(!rate([5_000_000; 5]).is_certain());
        assert!(!rate([25_000; 30]).is_certain());
    }

    #[test]
    fn storage_that_stays_slow_is_seen() {
        for fast_reads in [0, 10_000] {
            let rate = rate(repeat_n(1_000, fast_reads).chain(repeat_n(500_000, SAMPLES_MIN)));
            assert_eq!((rate.bytes_per_s(), rate.is_certain()), (2_000_000, true));
        }
    }
}
