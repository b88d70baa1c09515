//! Bounds the time for which the pool waits for a tier's writes: in one allocation, and in all together.
//!
//! A measured rate takes many writes, and slow storage takes long for each. So a wait is judged by what was written during it.

use millrace_types::ids::Time;

/// The time that the pool waits for writes beyond what the compute time of their blocks allows.
pub(super) const SLACK_US: u64 = 2_000_000;
/// The most by which the time of waiting may exceed the time without, however slow the engine is.
const WAIT_US_MAX: u64 = 30_000_000;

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

/// Notices a pool that waits most of the time. Its storage is then slower than its blocks arrive, even if it is faster than the
/// engine: a decode node receives the KV of several prefill nodes.
#[derive(Debug, Default)]
pub(super) struct Overload {
    /// The time of waiting, less the time without.
    excess_us: u64,
    /// When the pool was last looked at, and whether it waited.
    last_seen: Time,
    was_waiting: bool,
}

impl Overload {
    /// Whether the pool should stop waiting. That lasts until storage has caught up, or the next wait would begin at once.
    pub fn update(&mut self, now: Time, is_waiting: bool, has_caught_up: bool) -> bool {
        let passed_us = now.since(self.last_seen);
        if self.excess_us > WAIT_US_MAX {
            self.excess_us = if has_caught_up { 0 } else { self.excess_us };
        } else if self.was_waiting {
            self.excess_us += passed_us;
        } else {
            self.excess_us = self.excess_us.saturating_sub(passed_us);
        }

        self.last_seen = now;
        self.was_waiting = is_waiting;
        self.excess_us > WAIT_US_MAX
    }
}
