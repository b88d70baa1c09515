//! Bounds the time for which one allocation waits for a tier's writes.
//!
//! A measured rate takes many writes, and slow storage takes long for each. So a wait is judged by what was written during it.

use millrace_types::ids::Time;

/// The time that the pool waits for writes beyond what the compute time of their blocks allows.
pub(super) const SLACK_US: u64 = 2_000_000;
/// No allocation waits longer, however slow the engine is.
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
        now.since(self.since) > (SLACK_US + 2 * compute_us).min(WAIT_US_MAX)
    }
}
