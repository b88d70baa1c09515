//! The measured read rate of a tier. Neither the router nor the node reads from storage that looks slow, so a wrong low rate would
//! not be corrected. The slowest sample therefore never counts.

use alloc::collections::VecDeque;

/// Time spent reading that makes one sample.
const SAMPLE_US: u64 = 20_000;
/// Samples that are kept.
const SAMPLES_MAX: usize = 8;

#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    bytes: u64,
    busy_us: u64,
}

impl Sample {
    fn bytes_per_s(self) -> u64 {
        self.bytes.saturating_mul(1_000_000).checked_div(self.busy_us).map_or(0, |rate| rate.max(1))
    }
}

#[derive(Debug, Default)]
pub(super) struct ReadRate {
    samples: VecDeque<Sample>,
    next: Sample,
    bytes_per_s: u64,
}

impl ReadRate {
    /// 0 before the second sample.
    pub(super) const fn bytes_per_s(&self) -> u64 {
        self.bytes_per_s
    }

    /// A job that ended `busy_us` after the one before it. A probe or a miss reads no bytes.
    pub(super) fn add(&mut self, bytes: u64, busy_us: u64) {
        self.next = Sample { bytes: self.next.bytes + bytes, busy_us: self.next.busy_us + busy_us };
        if bytes == 0 || self.next.busy_us < SAMPLE_US {
            return;
        }
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(core::mem::take(&mut self.next));
        let slowest = (0..self.samples.len()).min_by_key(|at| self.samples[*at].bytes_per_s());
        let others = self.samples.iter().enumerate().filter(|(at, _)| Some(*at) != slowest);
        let add =
            |sum: Sample, (_, one): (usize, &Sample)| Sample { bytes: sum.bytes + one.bytes, busy_us: sum.busy_us + one.busy_us };
        self.bytes_per_s = others.fold(Sample::default(), add).bytes_per_s();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After reads of 1 MB that took these times.
    fn rate(times_us: impl IntoIterator<Item = u64>) -> u64 {
        let mut rate = ReadRate::default();
        times_us.into_iter().for_each(|busy_us| rate.add(1_000_000, busy_us));
        rate.bytes_per_s()
    }

    #[test]
    fn one_stall_changes_nothing_wherever_it_comes() {
        assert_eq!(rate([5_000_000, 1_000, 1_000]), 0, "unknown, so the disk is still read");
        for stall in 0..200 {
            assert_eq!(rate((0..200).map(|at| if at == stall { 5_000_000 } else { 1_000 })), 1_000_000_000, "at read {stall}");
        }
    }

    #[test]
    fn storage_that_stays_slow_is_seen() {
        assert_eq!(rate([500_000; 2]), 2_000_000);
        let after_fast_reads = |slow| rate(core::iter::repeat_n(1_000, 200).chain(core::iter::repeat_n(500_000, slow)));
        assert!(after_fast_reads(2) < 250_000_000);
        assert_eq!(after_fast_reads(SAMPLES_MAX), 2_000_000);
    }
}
