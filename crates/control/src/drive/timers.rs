//! The deadlines of many machines.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// At most one timer for each key. A timer only moves to an earlier time, so a deadline that each token postpones costs a
/// look-up, and the timer may fire early.
pub(super) struct Timers<K> {
    by_key: BTreeMap<K, Instant>,
    by_time: BTreeSet<(Instant, K)>,
}

impl<K> Default for Timers<K> {
    fn default() -> Self {
        Self { by_key: BTreeMap::new(), by_time: BTreeSet::new() }
    }
}

impl<K: Copy + Ord> Timers<K> {
    /// Makes the timer of `key` fire at `at` or before.
    pub(super) fn arm(&mut self, key: K, at: Instant) {
        if self.by_key.get(&key).is_some_and(|armed| *armed <= at) {
            return;
        }
        if let Some(later) = self.by_key.insert(key, at) {
            self.by_time.remove(&(later, key));
        }
        self.by_time.insert((at, key));
    }

    pub(super) fn next(&self) -> Option<Instant> {
        self.by_time.first().map(|(at, _)| *at)
    }

    /// Removes the earliest timer that is due.
    pub(super) fn pop(&mut self, now: Instant) -> Option<K> {
        self.next().filter(|at| *at <= now)?;
        let (_, key) = self.by_time.pop_first()?;
        self.by_key.remove(&key);
        Some(key)
    }
}
