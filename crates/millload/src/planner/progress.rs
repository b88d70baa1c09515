//! What `millload size` is doing, on standard error: a line for each run, and more during a long one.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The longest silence of a run.
const INTERVAL: Duration = Duration::from_secs(5);

/// The progress of a whole search.
pub struct Runs {
    began: Instant,
    expected: AtomicUsize,
    ended: AtomicUsize,
}

impl Runs {
    pub fn new() -> Self {
        Self { began: Instant::now(), expected: AtomicUsize::new(0), ended: AtomicUsize::new(0) }
    }

    /// The search will take about so many more runs.
    pub fn expect(&self, runs: usize) {
        self.expected.store(self.ended.load(Relaxed) + runs, Relaxed);
    }

    /// The time that is left at the pace so far, if this share of another run is done.
    fn left(&self, share: f64) -> String {
        let done = self.ended.load(Relaxed) as f64 + share;
        let runs = self.expected.load(Relaxed) as f64 - done;
        let seconds = self.began.elapsed().as_secs_f64() / done * runs;
        match seconds {
            _ if runs < 1.5 || !seconds.is_finite() => String::new(),
            ..120.0 => format!("; about {runs:.0} runs and {seconds:.0} s left"),
            _ => format!("; about {runs:.0} runs and {:.0} min left", seconds / 60.0),
        }
    }
}

/// The progress of one run.
pub struct Progress<'a> {
    runs: &'a Runs,
    /// `None` if nothing is shown.
    name: Option<String>,
    requests: usize,
    ended: usize,
    began: Instant,
    shown: Instant,
}

impl<'a> Progress<'a> {
    pub fn new(runs: &'a Runs, name: Option<String>, requests: usize) -> Self {
        Self { runs, name, requests, ended: 0, began: Instant::now(), shown: Instant::now() }
    }

    pub fn request_ended(&mut self) {
        self.ended += 1;
        if self.shown.elapsed() >= INTERVAL {
            self.show("running", self.ended as f64 / self.requests as f64);
        }
    }

    pub fn end(mut self, verdict: &str) {
        self.runs.ended.fetch_add(1, Relaxed);
        self.show(verdict, 0.0);
    }

    fn show(&mut self, state: &str, share: f64) {
        self.shown = Instant::now();
        if let Some(name) = &self.name {
            eprintln!(
                "{name}: {state} after {} of {} requests, {:.1} s{}",
                self.ended,
                self.requests,
                self.began.elapsed().as_secs_f64(),
                self.runs.left(share)
            );
        }
    }
}
