//! What one gateway has served since it started, in counters that only grow: who wants rates asks twice and divides. The histograms for
//! monitoring are `coordinator::http::metrics`'s; these are the few figures that an operator watches live.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use millrace_admin::health::Figures;
use parking_lot::Mutex;

/// The counters.
#[derive(Debug, Default)]
pub struct Traffic {
    figures: Mutex<Figures>,
    /// Apart from the others, so that a token takes no lock.
    output_tokens: AtomicU64,
}

impl Traffic {
    /// An answer reached its end.
    pub fn ended(&self, prompt_tokens: u32, cached_tokens: u32) {
        let mut figures = self.figures.lock();
        figures.ended += 1;
        figures.prompt_tokens += u64::from(prompt_tokens);
        figures.cached_tokens += u64::from(cached_tokens);
    }

    /// A request was refused, or its answer failed.
    pub fn failed(&self) {
        self.figures.lock().failed += 1;
    }

    /// A token was written.
    pub fn token(&self) {
        self.output_tokens.fetch_add(1, Ordering::Relaxed);
    }

    /// It was the first of its answer.
    pub fn first_token(&self, after: Duration) {
        let mut figures = self.figures.lock();
        figures.first_tokens += 1;
        figures.first_token_us += after.as_micros() as u64;
    }

    /// The values now.
    #[must_use]
    pub fn figures(&self) -> Figures {
        Figures { output_tokens: self.output_tokens.load(Ordering::Relaxed), ..*self.figures.lock() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_grow_add_up_and_are_compared_over_a_restart() {
        let traffic = Traffic::default();
        traffic.token();
        traffic.first_token(Duration::from_millis(2));
        let before = traffic.figures();
        traffic.token();
        traffic.ended(40, 16);
        traffic.failed();
        let now = traffic.figures();
        let between = now.since(before);
        assert_eq!((between.output_tokens, between.ended, between.cached_tokens, between.first_token_us), (1, 1, 16, 0));
        assert_eq!(now.plus(now).prompt_tokens, 80);
        assert_eq!(before.since(now).ended, 0);
        assert_eq!(before.since(now).output_tokens, 1, "it started anew");
    }
}
