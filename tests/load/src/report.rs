//! Rows of measured figures, as markdown.

use std::fmt;

use millload::figures::median;

/// One figure.
#[derive(Clone, Debug, PartialEq)]
pub struct Row {
    /// What was measured, with its unit.
    pub what: String,
    /// One value for each run.
    pub values: Vec<f64>,
}

impl Row {
    /// A figure and its runs.
    #[must_use]
    pub fn new(what: impl Into<String>, values: Vec<f64>) -> Self {
        Self { what: what.into(), values }
    }
}

/// The value that a share of the values do not pass, by nearest rank. NaN when there is none.
#[must_use]
pub fn percentile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let rank = (sorted.len() as f64 * share).ceil() as usize;
    sorted.get(rank.saturating_sub(1)).copied().unwrap_or(f64::NAN)
}

/// Adds a run's value to the row of that name; makes the row at the first.
pub fn add(rows: &mut Vec<Row>, what: String, value: f64) {
    match rows.iter_mut().find(|row| row.what == what) {
        Some(row) => row.values.push(value),
        None => rows.push(Row::new(what, vec![value])),
    }
}

/// Three significant digits, but never more than three decimals.
#[must_use]
pub fn short(value: f64) -> String {
    match value.abs() {
        size if size >= 100.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        size if size >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

/// The head of a table of rows.
pub const HEAD: &str = "| what | median | min..max | runs |\n|---|---:|---:|---:|";

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let least = self.values.iter().copied().fold(f64::INFINITY, f64::min);
        let most = self.values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
        let (what, runs) = (&self.what, self.values.len());
        write!(f, "| {what} | {} | {}..{} | {runs} |", short(median(&self.values)), short(least), short(most))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_is_the_median_with_its_range() {
        let row = Row::new("x, us", vec![3.0, 1000.4, 12.34]);
        assert_eq!(row.to_string(), "| x, us | 12.3 | 3.00..1000 | 3 |");
        assert_eq!(median(&[4.0, 1.0]), 2.5);
    }

    #[test]
    fn the_99th_percentile_of_a_hundred_leaves_one_above() {
        assert_eq!(percentile(&(1..=100).rev().map(f64::from).collect::<Vec<_>>(), 0.99), 99.0);
        assert_eq!(percentile(&[5.0], 0.99), 5.0);
    }
}
