//! The step deadline: decides when an engine is blocked.
//!
//! A step may go without finishing a layer for [`SLACK`] times as long as earlier steps predict for all of it, and at least for the
//! configured timeout. Only time in which the process runs counts, so a paused VM or SIGSTOP costs a step one tick.

use alloc::collections::{BTreeMap, VecDeque};

use millrace_types::engine::StepInput;
use millrace_types::ids::Time;
use millrace_types::message::pairs;

/// The deadline in predicted step times. Before any step has been measured, it is this many timeouts.
const SLACK: u64 = 20;
/// A step counts as stalled, for operators, after so many predicted step times and at least so long.
const STALLED_SLACK: u64 = 5;
const STALLED_MIN_US: u64 = 3_000_000;
/// The same before any step has been measured.
const FIRST_STALLED_US: u64 = 30_000_000;
/// How often the watchdog reads the clock during a step, and the most that one reading counts.
const TICK_US: u64 = 250_000;
/// Attention pairs that count as much as one token.
const PAIRS_PER_TOKEN: u64 = 1024;

/// The engine has made no progress within its deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a step of {tokens} tokens made no progress for {} ms", .waited_us / 1000)]
pub struct Stall {
    /// Of all steps in flight.
    pub tokens: u64,
    /// Since the step began or finished a layer, without pauses of the process.
    pub waited_us: u64,
}

#[derive(Debug)]
struct Watched {
    tokens: u64,
    /// Its tokens, and its attention in tokens; at least 1.
    size: u64,
    began_us: u64,
}

/// Watches the steps in flight.
#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    /// The shortest deadline; 0 turns the watchdog off.
    timeout_us: u64,
    steps: VecDeque<Watched>,
    /// The time that has counted, up to `read_at`, and its value at the last progress.
    clock_us: u64,
    read_at: Time,
    progress_us: u64,
    /// The longest recent step time, by the power of two at or below the step's size.
    took_us: BTreeMap<u64, u64>,
}

impl Watchdog {
    pub(crate) fn new(timeout_us: u64) -> Self {
        Self { timeout_us, ..Self::default() }
    }

    /// Reads the clock. Call it before any other change. Time in which the step `is_held` by the node does not count.
    pub(crate) fn advance(&mut self, now: Time, is_held: bool) {
        self.clock_us += if is_held { 0 } else { now.since(self.read_at).min(TICK_US) };
        self.read_at = now;
    }

    pub(crate) fn begun(&mut self, step: &StepInput) {
        if self.steps.is_empty() {
            self.progressed();
        }
        let tokens = step.rows.iter().map(|row| row.tokens.len() as u64).sum();
        let attention: u64 = step.rows.iter().map(|row| pairs(row.start.into(), row.end().into()) / PAIRS_PER_TOKEN).sum();
        self.steps.push_back(Watched { tokens, size: (tokens + attention).max(1), began_us: self.clock_us });
    }

    /// The engine has finished a layer.
    pub(crate) const fn progressed(&mut self) {
        self.progress_us = self.clock_us;
    }

    /// The oldest step is over. One that failed says nothing about speed.
    pub(crate) fn ended(&mut self, succeeded: bool) {
        self.progressed();
        if let Some(step) = self.steps.pop_front().filter(|_| succeeded) {
            let took_us = self.took_us.entry(1 << step.size.ilog2()).or_default();
            *took_us = (*took_us / 2).max(self.clock_us - step.began_us);
        }
    }

    /// When to call [`Self::advance`] and [`Self::take_stall`] next.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.is_armed().then(|| self.read_at.after(TICK_US))
    }

    /// Reports a missed deadline, once.
    pub(crate) fn take_stall(&mut self) -> Option<Stall> {
        let waited_us = self.clock_us - self.progress_us;
        if !self.is_armed() || waited_us < self.timeout_us || waited_us < self.predicted_us().saturating_mul(SLACK) {
            return None;
        }
        self.timeout_us = 0;
        Some(Stall { tokens: self.steps.iter().map(|step| step.tokens).sum(), waited_us })
    }

    /// How long the steps in flight have made no progress, if that is far beyond their prediction.
    pub(crate) fn stalled_us(&self) -> Option<u64> {
        let waited_us = self.clock_us - self.progress_us;
        let late_us = || if self.took_us.is_empty() { FIRST_STALLED_US } else { self.predicted_us().saturating_mul(STALLED_SLACK) };
        (!self.steps.is_empty() && waited_us >= STALLED_MIN_US && waited_us >= late_us()).then_some(waited_us)
    }

    fn is_armed(&self) -> bool {
        self.timeout_us > 0 && !self.steps.is_empty()
    }

    /// An upper bound for the steps in flight: the nearest smaller step scaled up, or the nearest larger one as it is.
    fn predicted_us(&self) -> u64 {
        let size: u64 = self.steps.iter().map(|step| step.size).sum();
        let scaled = self.took_us.range(..=size).next_back().map(|(smaller, took_us)| took_us.saturating_mul(size) / smaller);
        let larger = self.took_us.range(size + 1..).next().map(|(_, took_us)| *took_us);
        scaled.or(larger).unwrap_or(self.timeout_us)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use millrace_types::engine::StepRow;
    use millrace_types::ids::AttemptId;

    use super::*;

    const SECOND: u64 = 1_000_000;

    fn begin(watchdog: &mut Watchdog, start: u32, tokens: usize) {
        watchdog.begun(&StepInput::new(vec![StepRow::new(AttemptId::default(), vec![1; tokens], start, vec![])]));
    }

    /// Comes back at each deadline for `seconds`. Returns the seconds that a stall reports.
    fn run(watchdog: &mut Watchdog, seconds: u64) -> Option<u64> {
        (0..seconds * SECOND / TICK_US).find_map(|_| {
            watchdog.advance(watchdog.deadline()?, false);
            Some(watchdog.take_stall()?.waited_us / SECOND)
        })
    }

    /// Has a timeout of 30 s, and has seen a step of 16 tokens take `seconds`.
    fn measured(seconds: u64) -> Watchdog {
        let mut watchdog = Watchdog::new(30 * SECOND);
        begin(&mut watchdog, 0, 16);
        assert_eq!(run(&mut watchdog, seconds), None);
        watchdog.ended(true);
        watchdog
    }

    #[test]
    fn the_deadline_follows_from_size_and_speed_and_is_at_least_the_timeout() {
        let cases = [(1, 0, 16, 30), (2, 0, 16, 40), (2, 0, 1, 40), (2, 0, 32, 80), (2, 3072, 16, 160), (500, 0, 16, 10_000)];
        for (took, start, tokens, deadline) in cases {
            let mut watchdog = measured(took);
            begin(&mut watchdog, start, tokens);
            assert_eq!(run(&mut watchdog, 20_000), Some(deadline), "{tokens} tokens at {start} after {took} s");
            assert_eq!(watchdog.take_stall(), None);
        }
    }

    #[test]
    fn a_first_step_gets_twenty_timeouts_and_a_failed_one_measures_nothing() {
        let mut watchdog = Watchdog::new(30 * SECOND);
        begin(&mut watchdog, 0, 16);
        watchdog.ended(false);
        begin(&mut watchdog, 0, 16);
        assert_eq!(run(&mut watchdog, 1000), Some(600));
    }

    #[test]
    fn a_pause_of_the_process_neither_trips_it_nor_counts_as_a_slow_step() {
        let mut watchdog = measured(1);
        begin(&mut watchdog, 0, 16);
        watchdog.advance(watchdog.read_at.after(3600 * SECOND), false);
        assert_eq!(watchdog.take_stall(), None);
        watchdog.ended(true);
        begin(&mut watchdog, 0, 16);
        assert_eq!(run(&mut watchdog, 1000), Some(30));
    }

    #[test]
    fn a_step_that_finishes_layers_or_waits_for_a_load_is_not_blocked() {
        let mut watchdog = measured(1);
        begin(&mut watchdog, 0, 16);
        for _ in 0..10 {
            assert_eq!(run(&mut watchdog, 29), None);
            watchdog.progressed();
        }
        (0..1000).for_each(|_| watchdog.advance(watchdog.read_at.after(TICK_US), true));
        assert_eq!(run(&mut watchdog, 1000), Some(30));
    }

    #[test]
    fn a_later_step_in_flight_does_not_restart_the_deadline() {
        let mut watchdog = measured(1);
        begin(&mut watchdog, 0, 16);
        assert_eq!(run(&mut watchdog, 20), None);
        begin(&mut watchdog, 0, 16);
        assert_eq!(run(&mut watchdog, 20), Some(40));
    }

    #[test]
    fn it_rests_without_a_step_or_a_timeout() {
        assert_eq!(measured(1).deadline(), None);
        let mut off = Watchdog::new(0);
        begin(&mut off, 0, 16);
        assert_eq!((off.deadline(), off.take_stall()), (None, None));
    }

    #[test]
    fn a_step_counts_as_stalled_long_before_its_deadline() {
        let mut watchdog = measured(1);
        begin(&mut watchdog, 0, 16);
        assert_eq!((run(&mut watchdog, 4), watchdog.stalled_us()), (None, None));
        assert_eq!((run(&mut watchdog, 2), watchdog.stalled_us()), (None, Some(6 * SECOND)));
        watchdog.progressed();
        assert_eq!(watchdog.stalled_us(), None);
    }

    #[test]
    fn a_first_step_counts_as_stalled_too() {
        let mut watchdog = Watchdog::new(30 * SECOND);
        begin(&mut watchdog, 0, 16);
        assert_eq!((run(&mut watchdog, 29), watchdog.stalled_us()), (None, None));
        assert_eq!((run(&mut watchdog, 1), watchdog.stalled_us()), (None, Some(30 * SECOND)));
    }
}
