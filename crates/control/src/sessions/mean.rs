//! A mean that follows a change of workload.

/// The mean is over about so many samples.
const SAMPLES_MAX: u32 = 128;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Mean {
    /// 0 without samples.
    pub value: f64,
    square: f64,
    pub samples: u32,
}

impl Mean {
    pub fn add(&mut self, sample: f64) {
        self.samples = SAMPLES_MAX.min(self.samples + 1);
        self.value += (sample - self.value) / f64::from(self.samples);
        self.square += (sample * sample - self.square) / f64::from(self.samples);
    }

    /// The standard deviation.
    pub(crate) fn deviation(&self) -> f64 {
        (self.square - self.value * self.value).max(0.0).sqrt()
    }
}
