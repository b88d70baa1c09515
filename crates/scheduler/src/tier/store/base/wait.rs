//! Bounds the time for which the pool waits for a tier's writes: in one allocation, and in all together.
//!
//! A measured rate takes many writes, and slow storage takes long for each. So a wait is judged by what was written during it.

use millrace_types::ids::Time;

/// The time that the pool waits for writes beyond what the compute time of their blocks allows.
pub(super) const SLACK_US: u64 = 2_000_000;
/// The most waiting time that a pool can save up, however slow the engine is.
const BUDGET_US_MAX: u64 = 30_000_000;
/// The pool may wait for one part in so many of its time, even if nothing is ever read.
const FREE_ONE_IN: u64 = 32;

/// The wait of one allocation.
#[derive(Debug)]
pub(super) struct Wait {
    /// See [`Conditions::waiter`](crate::tier::Conditions::waiter).
    waiter: Option<u64>,
    since: Time,
    /// The blocks whose writes have ended since then.
    pub written_blocks: usize,
}

impl Wait {
    /// The wait of `waiter`, which continues `earlier` unless writes have ended that one.
    pub fn of(waiter: Option<u64>, now: Time, earlier: Option<Self>) -> Self {
        match earlier {
            Some(earlier) if earlier.waiter == waiter || earlier.written_blocks == 0 => Self { waiter, ..earlier },
            _ => Self { waiter, since: now, written_blocks: 0 },
        }
    }

    /// Whether the allocation should evict unwritten blocks now. The writes of `running_blocks` may be about to end.
    pub fn is_too_long(&self, now: Time, running_blocks: usize, block_compute_ns: u64) -> bool {
        let compute_us = ((self.written_blocks + running_blocks) as u64).saturating_mul(block_compute_ns) / 1_000;
        now.since(self.since) > SLACK_US + 2 * compute_us
    }
}

/// The time for which the pool may still wait. Reads earn it, by the compute time that they save.
///
/// Waits that are each short enough can still take most of the time: a decode node receives KV faster than its engine computes it.
#[derive(Debug, Default)]
pub(super) struct Budget {
    spent_us: u64,
    /// It has run out, and has not regained [`SLACK_US`] since.
    is_spent: bool,
    /// The time up to which it is settled, and whether the pool has waited since.
    settled: Time,
    is_waiting: bool,
}

impl Budget {
    pub const fn earn(&mut self, us: u64) {
        self.spent_us = self.spent_us.saturating_sub(us);
    }

    /// Settles the time since the last call. Returns whether the pool may wait.
    pub fn allows_waiting(&mut self, now: Time, is_waiting: bool) -> bool {
        if self.is_waiting {
            self.spent_us = (self.spent_us + now.since(self.settled)).min(BUDGET_US_MAX);
        } else {
            self.earn((now.0 / FREE_ONE_IN).saturating_sub(self.settled.0 / FREE_ONE_IN));
        }
        self.settled = now;

        let needed_us = if self.is_spent { SLACK_US } else { 0 };
        self.is_spent = self.spent_us + needed_us >= BUDGET_US_MAX;
        self.is_waiting = is_waiting && !self.is_spent;
        !self.is_spent
    }
}
