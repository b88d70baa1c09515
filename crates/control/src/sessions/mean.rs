//! A mean that follows a change of workload.

/// The mean is over about so many samples.
const SAMPLES_MAX: u32 = 128;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Mean {
    /// 0 without samples.
    pub value: f64,
    /// The mean distance of a sample from it.
    pub deviation: f64,
    samples: u32,
}

impl Mean {
    pub const fn is_empty(&self) -> bool {
        self.samples == 0
    }

    pub fn add(&mut self, sample: f64) {
        self.samples = SAMPLES_MAX.min(self.samples + 1);
        self.value += (sample - self.value) / f64::from(self.samples);
        self.deviation += ((sample - self.value).abs() - self.deviation) / f64::from(self.samples);
    }
}
