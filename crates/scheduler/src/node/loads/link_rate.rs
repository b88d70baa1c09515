//! The rate at which pages arrive on a link during one fetch.
//!
//! Only the last few samples count, so a link that was fast a moment ago is judged by what it does now. The longest of them is left
//! out, so one stall does not make a link slow.

use alloc::collections::VecDeque;

use millrace_types::ids::Time;

const SAMPLES_MIN: usize = 3;
const SAMPLES_MAX: usize = 5;
/// A fetch is watched for about half the time that computing its blocks would take, within these bounds for each sample.
const SAMPLE_US_MIN: u64 = 250_000;
const SAMPLE_US_MAX: u64 = 2_000_000;

#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    pages: u64,
    elapsed_us: u64,
}

#[derive(Debug)]
pub(super) struct LinkRate {
    /// A sample ends with the first pages after this time.
    sample_us: u64,
    /// The start and the pages of the sample that has not ended.
    began: Time,
    pages: u64,
    samples: VecDeque<Sample>,
}

impl LinkRate {
    /// For a fetch of blocks that would take `compute_us` to compute.
    pub(super) fn new(now: Time, compute_us: u64) -> Self {
        let sample_us = (compute_us / (2 * SAMPLES_MAX as u64)).clamp(SAMPLE_US_MIN, SAMPLE_US_MAX);
        Self { sample_us, began: now, pages: 0, samples: VecDeque::new() }
    }

    /// Forgets the time so far, in which the link was not what the fetch waited for.
    pub(super) fn restart(&mut self, now: Time) {
        self.began = now;
        self.pages = 0;
        self.samples.clear();
    }

    pub(super) fn add(&mut self, now: Time, pages: u64) {
        self.pages += pages;
        let elapsed_us = now.since(self.began);
        if elapsed_us < self.sample_us {
            return;
        }
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample { pages: self.pages, elapsed_us });
        self.began = now;
        self.pages = 0;
    }

    /// Whether the link has been watched for long enough.
    pub(super) fn is_known(&self) -> bool {
        self.samples.len() >= SAMPLES_MIN && self.without_longest().elapsed_us >= (SAMPLES_MAX as u64 - 1) * self.sample_us
    }

    pub(super) fn bytes_per_s(&self, page_bytes: u64) -> Option<u64> {
        let Sample { pages, elapsed_us } = self.without_longest();
        self.is_known().then(|| (pages * page_bytes).saturating_mul(1_000_000) / elapsed_us)
    }

    /// The sum of all samples but the longest.
    fn without_longest(&self) -> Sample {
        let longest = self.samples.iter().max_by_key(|sample| sample.elapsed_us).copied().unwrap_or_default();
        Sample {
            pages: self.samples.iter().map(|sample| sample.pages).sum::<u64>() - longest.pages,
            elapsed_us: self.samples.iter().map(|sample| sample.elapsed_us).sum::<u64>() - longest.elapsed_us,
        }
    }
}
