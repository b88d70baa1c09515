//! The slow syncs and the elections that a replica has seen lately, for `millctl doctor`.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

const WINDOW: Duration = Duration::from_secs(60);

/// What has delayed a replica in the last minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delays {
    /// Syncs that took longer than the election timeout.
    pub slow_syncs: usize,
    /// The longest of them.
    pub longest_sync: Duration,
    /// A sync has run for so long that the replica takes no part in the cluster.
    pub is_sync_hung: bool,
    /// Changes of the term.
    pub elections: usize,
}

#[derive(Default)]
pub(super) struct DelayLog {
    slow_syncs: VecDeque<(Instant, Duration)>,
    elections: VecDeque<Instant>,
    pub is_sync_hung: bool,
}

impl DelayLog {
    pub(crate) fn note_slow_sync(&mut self, now: Instant, took: Duration) {
        self.expire(now);
        self.slow_syncs.push_back((now, took));
    }

    pub(crate) fn note_election(&mut self, now: Instant) {
        self.expire(now);
        self.elections.push_back(now);
    }

    pub fn summary(&mut self, now: Instant) -> Delays {
        self.expire(now);
        Delays {
            slow_syncs: self.slow_syncs.len(),
            longest_sync: self.slow_syncs.iter().map(|(_, took)| *took).max().unwrap_or_default(),
            is_sync_hung: self.is_sync_hung,
            elections: self.elections.len(),
        }
    }

    fn expire(&mut self, now: Instant) {
        self.slow_syncs.retain(|(at, _)| now < *at + WINDOW);
        self.elections.retain(|at| now < *at + WINDOW);
    }
}
