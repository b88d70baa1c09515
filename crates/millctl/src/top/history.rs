//! The recent past of `millctl top`, as a line of bars for each rate.

use std::collections::VecDeque;

use crate::table::Page;

/// The looks that are drawn.
const LENGTH: usize = 48;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
const TITLES: [&str; 2] = ["running", "tokens/s"];

/// The running requests and the output tokens a second at each look, oldest first.
#[derive(Default)]
pub(super) struct History(VecDeque<[f64; 2]>);

impl History {
    pub(super) fn push(&mut self, running: u64, output_tokens_s: f64) {
        if self.0.len() == LENGTH {
            self.0.pop_front();
        }
        self.0.push_back([running as f64, output_tokens_s]);
    }

    /// Adds nothing until there are two looks.
    pub(super) fn add_lines(&self, mut page: Page) -> Page {
        for (at, title) in TITLES.iter().enumerate().filter(|_| self.0.len() > 1) {
            let values = self.0.iter().map(|values| values[at]);
            let most = values.clone().fold(0.0, f64::max);
            let bar = |value: f64| BARS[(value / most.max(f64::MIN_POSITIVE) * (BARS.len() - 1) as f64).ceil() as usize];
            page = page.line(format_args!("{title:<9}{:>LENGTH$}  peak {most:.0}", String::from_iter(values.map(bar))));
        }
        page
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_are_scaled_to_the_peak_of_the_looks_that_are_kept() {
        let mut history = History::default();
        for running in [1000].into_iter().chain([0; LENGTH]).chain([1, 7, 14]) {
            history.push(running, 0.0);
        }
        let text = history.add_lines(Page::new()).render(false, false);
        assert!(text.contains("▁▂▅█  peak 14\n") && text.ends_with("▁▁  peak 0\n"), "{text}");
    }
}
