//! Finds where a test that is false for small numbers and true for large ones changes, with few tests if the first guess is near.

use std::ops::RangeInclusive;

use anyhow::Result;

/// The factor between two tries is squared until a change is found, up to this.
const STRIDE_MAX: f64 = 4.0;
/// Sizes of memory are found to within this factor.
const MEMORY_RESOLUTION: f64 = 1.3;

pub struct Bracket {
    pub range: RangeInclusive<u64>,
    pub first: u64,
    /// The factor between the first try and the second.
    pub stride: f64,
    /// The search ends when the numbers on both sides of the change are within this factor.
    pub resolution: f64,
}

pub const fn memory_bracket(least: u64, most: u64, first: u64) -> Bracket {
    Bracket { range: least..=most, first, stride: MEMORY_RESOLUTION, resolution: MEMORY_RESOLUTION + 0.01 }
}

impl Bracket {
    /// Each test that is true is of a smaller number than the one before it, and each that is false of a larger one.
    pub fn search(self, mut is_above: impl FnMut(u64) -> Result<bool>) -> Result<()> {
        let (min, max) = self.range.into_inner();
        if min > max {
            return Ok(());
        }
        let mut below = None;
        let mut above = None;
        let mut stride = self.stride;
        let mut next = self.first.clamp(min, max);
        loop {
            if is_above(next)? {
                above = Some(next);
            } else {
                below = Some(next);
            }
            next = match (below, above) {
                (Some(below), Some(above)) if above - below > 1 && above as f64 > below as f64 * self.resolution => {
                    ((below as f64 * above as f64).sqrt().round() as u64).clamp(below + 1, above - 1)
                }
                (Some(below), None) if below < max => ((below as f64 * stride) as u64).clamp(below + 1, max),
                (None, Some(above)) if above > min => ((above as f64 / stride).ceil() as u64).clamp(min, above - 1),
                _ => return Ok(()),
            };
            stride = STRIDE_MAX.min(stride * stride);
        }
    }
}
