//! What time does to loads: it ends probes and parts that are not worth waiting for, and lets sources be tried again.
//!
//! Any of that may end a load, whose owner must act before the next thing happens. So a turn is a list that the caller works off.

use alloc::vec::Vec;

use millrace_types::ids::{AttemptId, Time};
use millrace_types::message::LoadEnd;

use super::{Ended, Loader, Phase};
use crate::tier::Medium;

#[derive(Clone, Copy, Debug)]
pub(in crate::node) enum Due {
    /// Shared storage has not answered this load's probe.
    Probe(AttemptId),
    /// This load may try a source again.
    Retry(AttemptId),
    /// The part behind this gate is given up.
    Part(AttemptId, LoadEnd),
}

impl Phase {
    fn is_retry_due(self, now: Time) -> bool {
        matches!(self, Self::Backoff(until) if until <= now)
    }
}

impl Loader<'_> {
    /// Each of these goes to [`Self::on_due`], and [`Self::end_turn`] follows.
    pub(in crate::node) fn begin_turn(&mut self) -> Vec<Due> {
        let now = self.cx.now;
        self.loads.loaded.retain(|attempt, _| self.cx.gateways.contains_key(attempt));

        let mut due = Vec::new();
        for (id, load) in self.loads.loads.iter().filter(|(_, load)| load.phase == Phase::Probing) {
            if now >= load.until || self.stores.readable(Medium::Shared, &load.chain).is_none() {
                due.push(Due::Probe(*id));
            }
        }
        due.extend(self.loads.loads.iter().filter(|(_, load)| load.phase.is_retry_due(now)).map(|(id, _)| Due::Retry(*id)));
        due.extend(self.loads.parts.iter().filter_map(|(gate, part)| Some(Due::Part(*gate, self.reason_to_end(part)?))));
        due
    }

    pub(in crate::node) fn on_due(&mut self, due: Due) -> Option<Ended> {
        match due {
            Due::Probe(id) => self.give_up_probe(id),
            Due::Retry(id) if self.loads.is_in(id, |phase| phase.is_retry_due(self.cx.now)) => self.next_round(id),
            // The end of an earlier load has ended this one.
            Due::Retry(_) => None,
            Due::Part(gate, reason) => {
                self.give_up_part(gate, reason);
                None
            }
        }
    }

    pub(in crate::node) fn end_turn(&mut self) {
        self.poll_fetches();
        self.stores.forget_from_shared();
        self.read_more();
    }
}
