//! Binary search over a count.

/// The largest number up to `most` that `fits`, or 0. Whatever is smaller than a number that fits must fit.
pub fn largest(most: usize, fits: impl Fn(usize) -> bool) -> usize {
    let (mut low, mut high) = (0, most);
    while low < high {
        let middle = (low + high).div_ceil(2);
        if fits(middle) { low = middle } else { high = middle - 1 }
    }
    low
}
