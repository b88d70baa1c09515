//! How much of their time on the nodes a model's requests wait for KV to be read or sent. `millctl doctor` names a large share.

use std::time::Instant;

use millrace_admin::health::Trouble;
use millrace_types::message::LoadWaits;

use crate::gateway::Gateway;
use crate::types::Timings;

/// The time constant of the sums.
const MEMORY_S: f64 = 60.0;
/// A path is the limit if so many recent requests wait for it for this share of their time, and this long on average.
const REQUESTS_MIN: f64 = 8.0;
const SHARE_MIN: f64 = 0.25;
const WAIT_MIN_US: f64 = 250e3;

/// Decaying sums over the requests that have ended.
#[derive(Debug, Default)]
pub(crate) struct IoWaits {
    updated: Option<Instant>,
    requests: f64,
    sums: Times,
}

/// The time on the nodes, and the parts of it that went to each path.
#[derive(Clone, Copy, Debug, Default)]
struct Times {
    total_us: f64,
    link_us: f64,
    storage_us: f64,
}

impl IoWaits {
    fn add(&mut self, now: Instant, times: Times) {
        let kept = self.kept(now);
        self.updated = Some(now);
        self.requests = kept * self.requests + 1.0;
        self.sums.total_us = kept * self.sums.total_us + times.total_us;
        self.sums.link_us = kept * self.sums.link_us + times.link_us;
        self.sums.storage_us = kept * self.sums.storage_us + times.storage_us;
    }

    /// The share of the sums that is left at `now`.
    fn kept(&self, now: Instant) -> f64 {
        self.updated.map_or(0.0, |then| (-now.saturating_duration_since(then).as_secs_f64() / MEMORY_S).exp())
    }

    pub(crate) fn troubles(&self, now: Instant, model: &str) -> Vec<Trouble> {
        if self.kept(now) * self.requests < REQUESTS_MIN {
            return Vec::new();
        }
        let limit = |sum_us: f64| {
            let share = (sum_us / self.sums.total_us).min(1.0);
            let wait_us = sum_us / self.requests;
            (share >= SHARE_MIN && wait_us >= WAIT_MIN_US).then_some(((100.0 * share).round() as u32, wait_us as u64))
        };
        let mut troubles = Vec::new();
        if let Some((percent, wait_us)) = limit(self.sums.link_us) {
            troubles.push(Trouble::LinkBound { model: model.into(), percent, wait_us });
        }
        if let Some((percent, wait_us)) = limit(self.sums.storage_us) {
            troubles.push(Trouble::StorageBound { model: model.into(), percent, wait_us });
        }
        troubles
    }
}

impl Gateway {
    /// Counts a request that has its whole answer. Its prefill node has timed the loads and the KV transfer.
    pub(crate) fn note_io_waits(&self, now: Instant, timings: &Timings, loads: LoadWaits) {
        let exposed_us = timings.handover.as_ref().map_or(0, |transfer| transfer.exposed_us.min(transfer.transfer_us));
        let times = Times {
            total_us: timings.total_us.saturating_sub(timings.route_us) as f64,
            link_us: loads.link_us.saturating_add(exposed_us) as f64,
            storage_us: loads.storage_us as f64,
        };
        self.served.io_waits.lock().add(now, times);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_path_is_the_limit_while_many_requests_wait_long_for_it() {
        let now = Instant::now();
        let troubles = |requests: usize, [total_us, link_us, storage_us]: [f64; 3], later_s: u64| {
            let mut waits = IoWaits::default();
            for _ in 0..requests {
                waits.add(now, Times { total_us, link_us, storage_us });
            }
            waits.troubles(now + Duration::from_secs(later_s), "m")
        };
        assert_eq!(troubles(20, [4e6, 2e6, 5e5], 0), [Trouble::LinkBound { model: "m".into(), percent: 50, wait_us: 2_000_000 }]);
        assert_eq!(
            troubles(20, [4e6, 0.0, 3e6], 0),
            [Trouble::StorageBound { model: "m".into(), percent: 75, wait_us: 3_000_000 }]
        );
        assert_eq!(troubles(3, [4e6, 2e6, 2e6], 0), [], "too few requests");
        assert_eq!(troubles(20, [4e4, 2e4, 2e4], 0), [], "short waits");
        assert_eq!(troubles(20, [4e6, 2e6, 2e6], 120), [], "long ago");
    }
}
