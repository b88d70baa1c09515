//! Times how long a node has no prompt to compute while its sequences load.
//!
//! That time counts for every attempt that awaits its first token, also one that only queues for the blocks that loads hold. Gateways
//! learn from it when storage or links are the limit.

use alloc::collections::BTreeMap;

use millrace_types::ids::{AttemptId, Time};
use millrace_types::message::LoadWaits;

use super::parts::PartSource;
use super::{Loader, Phase, Purpose};

/// What the engine waits for. Different loads may wait for both.
#[derive(Clone, Copy, Debug, Default)]
struct Awaited {
    storage: bool,
    link: bool,
}

#[derive(Debug, Default)]
pub(super) struct WaitClock {
    /// Up to `updated`.
    total: LoadWaits,
    updated: Time,
    awaited: Awaited,
    /// The total when each attempt arrived.
    at_arrival: BTreeMap<AttemptId, LoadWaits>,
}

impl WaitClock {
    pub(super) fn start(&mut self, now: Time, attempt: AttemptId) {
        self.advance(now);
        self.at_arrival.insert(attempt, self.total);
    }

    /// The waits since an attempt arrived.
    pub(super) fn stop(&mut self, now: Time, attempt: AttemptId) -> LoadWaits {
        self.advance(now);
        let start = self.at_arrival.remove(&attempt).unwrap_or(self.total);
        LoadWaits::new(self.total.storage_us - start.storage_us, self.total.link_us - start.link_us)
    }

    fn advance(&mut self, now: Time) {
        let passed_us = now.since(self.updated);
        self.updated = now;
        if self.awaited.storage {
            self.total.storage_us += passed_us;
        }
        if self.awaited.link {
            self.total.link_us += passed_us;
        }
    }
}

impl Loader<'_> {
    /// Notes what the engine waits for from now on. Comes after a turn has begun its steps.
    pub(in crate::node) fn time_load_waits(&mut self) {
        let awaited = self.awaited();
        let clock = &mut self.loads.clock;
        clock.advance(self.cx.now);
        clock.awaited = awaited;
        clock.at_arrival.retain(|attempt, _| self.cx.gateways.contains_key(attempt));
    }

    fn awaited(&self) -> Awaited {
        let mut awaited = Awaited::default();
        if self.loads.sequences().next().is_none() || self.cx.batch.running_prompts().next().is_some() {
            return awaited;
        }
        let loads = &self.loads;
        awaited.storage = loads.loads.values().any(|load| load.phase == Phase::Probing);
        let is_for_sequence = |id| loads.loads.get(id).is_some_and(|load| load.purpose == Purpose::Sequence);
        for part in loads.parts.values().filter(|part| is_for_sequence(&part.load)) {
            match &part.source {
                PartSource::Peer(fetching) if fetching.waits_for_link() => awaited.link = true,
                _ => awaited.storage = true,
            }
        }
        awaited
    }
}
