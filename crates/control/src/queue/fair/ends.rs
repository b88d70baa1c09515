//! Predicts when a running request will end, for the `Retry-After` of a client that needs its place.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{ADVANCE_TOKENS, Entry, FairQueue, Stage, UPDATE_INTERVAL};

/// How fast a request generates, and where it must stop.
#[derive(Debug)]
pub(super) struct Pace {
    max_new: u32,
    /// When its first token reached this gateway, and how many output tokens it then had.
    first: Option<(Instant, u32)>,
}

impl Pace {
    pub const fn new(max_new: u32) -> Self {
        Self { max_new, first: None }
    }

    pub fn token(&mut self, now: Instant, produced: u32) {
        self.first.get_or_insert((now, produced));
    }
}

/// The last prediction. It is reused for an interval, so that a flood of refused requests does not keep the queue locked.
#[derive(Debug, Default)]
pub(super) struct Ends {
    valid_until: Option<Instant>,
    by_tenant: BTreeMap<Arc<str>, Duration>,
}

impl FairQueue {
    /// The time until the first running request of `tenant` ends, or without one, of any tenant. `None` if none runs.
    pub fn first_end(&mut self, now: Instant, tenant: Option<&str>) -> Option<Duration> {
        if self.ends.valid_until.is_none_or(|until| now >= until) {
            self.ends = Ends { valid_until: Some(now + UPDATE_INTERVAL), by_tenant: BTreeMap::new() };
            for entry in self.entries.values().filter(|entry| matches!(entry.stage, Stage::Released(_))) {
                let first = self.ends.by_tenant.entry(self.accounts[entry.account].name.clone()).or_insert(Duration::MAX);
                *first = entry.remaining(now).min(*first);
            }
        }
        match tenant {
            Some(tenant) => self.ends.by_tenant.get(tenant).copied(),
            None => self.ends.by_tenant.values().min().copied(),
        }
    }
}

impl Entry {
    /// Output lengths have a heavy tail, so a long request is expected to go on for as long again, unless its limit comes first.
    fn remaining(&self, now: Instant) -> Duration {
        let Some((since, before)) = self.pace.first.filter(|(_, before)| self.produced > *before) else {
            return now.saturating_duration_since(self.arrived);
        };
        let tpot = now.saturating_duration_since(since) / (self.produced - before);
        let tokens = self.produced.max(ADVANCE_TOKENS).min(self.pace.max_new.saturating_sub(self.produced));
        tpot.saturating_mul(tokens)
    }
}
