//! Skips the heartbeats of a cluster without requests.
//!
//! The clock jumps for all processes at once, so whatever expires in the skipped time has expired afterwards. A jump at most doubles
//! the idle time, and the cluster runs for a while after each, so that one timeout can still lead to the next.

use millrace_types::ids::Time;

use crate::Simulator;

/// A cluster runs so long after its last request or fault, so that its leases, loads and roles settle, and so long after a jump.
const SETTLE_US: u64 = 60_000_000;
const AWAKE_US: u64 = 2_000_000;

#[derive(Default)]
pub(crate) struct Idle {
    /// Requests that have not ended.
    requests: usize,
    since: Time,
    next_jump: Time,
    /// How long nodes keep KV before they write it to storage.
    pub write_delay_us: u64,
}

impl Idle {
    pub(crate) const fn request_began(&mut self) {
        self.requests += 1;
    }

    pub fn request_ended(&mut self, now: Time) {
        self.requests -= 1;
        self.disturb(now);
    }

    pub fn disturb(&mut self, now: Time) {
        self.since = now;
        self.next_jump = now.after(SETTLE_US + self.write_delay_us);
    }
}

impl Simulator {
    /// Jumps towards `until`, if the cluster is idle.
    pub(crate) fn skip_idle_time(&mut self, until: Time) {
        if self.idle.requests > 0 || self.now < self.idle.next_jump || !self.due.is_empty() {
            return;
        }
        let us = self.now.since(self.idle.since).min(until.since(self.now).saturating_sub(AWAKE_US));
        if us < AWAKE_US || !self.queue.has_only_timers() {
            return;
        }
        self.now = self.now.after(us);
        self.idle.next_jump = self.now.after(AWAKE_US);
        self.queue.postpone(us);
        let nodes = self.hosts.iter_mut().filter_map(|host| Some(&mut host.process.as_mut()?.timer));
        for timer in nodes.chain(self.coordinators.iter_mut().map(|coordinator| &mut coordinator.timer)) {
            timer.0 = timer.0.saturating_add(us);
        }
    }
}
