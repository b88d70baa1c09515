//! Notices that this gateway has stood still, or is far behind. Its peers then look silent, although their messages only wait to be
//! read, so it judges none of them by their silence for a while.

use std::time::{Duration, Instant};

use crate::gateway::Gateway;

/// How often a process calls [`Gateway::tick`].
pub const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// A longer time between two ticks is a stall.
const GAP_MAX: Duration = Duration::from_millis(600);
/// The time after a stall for reading what has arrived, and for nodes to connect again.
const RECOVERY: Duration = Duration::from_secs(2);

/// A gateway that gets no ticks, as in virtual time, never stalls.
#[derive(Debug, Default)]
pub(crate) struct Stalls {
    last_tick: Option<Instant>,
    recovered: Option<Instant>,
    /// The time that [`Self::running_time`] has left out up to the last tick.
    stalled: Duration,
}

impl Stalls {
    pub fn tick(&mut self, now: Instant) {
        if let Some(tick) = self.last_tick.filter(|_| self.lacks_a_tick(now)) {
            self.recovered = Some(now + RECOVERY);
            self.stalled += now - (tick + GAP_MAX);
        }
        self.last_tick = Some(now);
    }

    pub fn is_recovering(&self, now: Instant) -> bool {
        self.lacks_a_tick(now) || self.recovered.is_some_and(|recovered| now < recovered)
    }

    /// A clock that stops [`GAP_MAX`] after a tick, until the next one.
    pub(crate) fn running_time(&self, now: Instant) -> Instant {
        self.last_tick.map_or(now, |tick| now.min(tick + GAP_MAX)) - self.stalled
    }

    fn lacks_a_tick(&self, now: Instant) -> bool {
        self.last_tick.is_some_and(|tick| now > tick + GAP_MAX)
    }
}

impl Gateway {
    /// Says that the threads which serve requests keep up, and lets the dispatchers act on the time.
    pub fn tick(&self, now: Instant) {
        self.routing.stalls.lock().tick(now);
        self.tick_dispatchers(now);
    }

    /// Whether the gateway has stalled, and may not have read what arrived meanwhile.
    pub fn is_recovering(&self, now: Instant) -> bool {
        self.routing.stalls.lock().is_recovering(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_counts_from_before_its_first_tick_until_the_recovery_ends() {
        let mut stalls = Stalls::default();
        let start = Instant::now();
        stalls.tick(start);
        assert!(!stalls.is_recovering(start + GAP_MAX));

        let woken = start + Duration::from_secs(30);
        for now in (0..30).map(|tick| woken + TICK_INTERVAL * tick) {
            assert_eq!(stalls.is_recovering(now), now < woken + RECOVERY);
            stalls.tick(now);
        }
    }
}
