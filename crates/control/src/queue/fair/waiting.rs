//! The order of one account's waiting requests.
//!
//! Resumed streams go first. The others go by priority, and then by the least to compute. With a TTFT SLO they go by deadline instead,
//! and the largest yields whenever one would be late. Once the oldest is overdue, it takes turns with the others.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use millrace_types::ids::RequestId;
use millrace_types::planted::{Bug, planted};
use millrace_types::slo::order::{Job, Turn, yielding};

use super::accounts::AccountId;
use super::{Entry, FairQueue};

/// Requests without deadlines that one round takes from the index.
const LISTED_MAX: usize = 64;

/// Earlier fields count first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Urgency {
    priority: i32,
    uncached_tokens: u32,
    arrival: u64,
}

impl Urgency {
    const fn of(entry: &Entry) -> Self {
        Self { priority: entry.urgency(), uncached_tokens: entry.uncached, arrival: entry.number }
    }
}

/// Indexed, so that finding the next request does not walk them all.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    by_arrival: BTreeMap<u64, RequestId>,
    by_urgency: BTreeMap<Urgency, RequestId>,
    with_deadline: usize,
}

impl Waiting {
    /// A listed request must be removed before its order changes.
    pub fn insert(&mut self, id: RequestId, entry: &Entry) {
        self.by_arrival.insert(entry.number, id);
        self.by_urgency.insert(Urgency::of(entry), id);
        self.with_deadline += usize::from(entry.ttft_slo().is_some());
    }

    pub fn remove(&mut self, entry: &Entry) {
        self.by_arrival.remove(&entry.number);
        assert!(self.by_urgency.remove(&Urgency::of(entry)).is_some(), "a waiting request keeps its order");
        self.with_deadline -= usize::from(entry.ttft_slo().is_some());
    }

    pub fn len(&self) -> usize {
        self.by_arrival.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_arrival.is_empty()
    }

    pub fn oldest(&self) -> Option<RequestId> {
        self.by_arrival.values().next().copied()
    }
}

impl FairQueue {
    /// The oldest request of an account, if it is overdue and has not just had its turn.
    pub(super) fn overdue_turn(&self, now: Instant, id: AccountId) -> Option<RequestId> {
        let account = &self.accounts[id];
        let has_turn = !account.took_oldest && !planted(Bug::LongPromptStarves);
        account.waiting.oldest().filter(|oldest| has_turn && self.entries[oldest].is_overdue(now))
    }

    /// The first of an account's waiting requests, in order. O(waiting x log waiting) if some have deadlines.
    pub(super) fn order(&self, now: Instant, id: AccountId) -> Vec<RequestId> {
        let waiting = &self.accounts[id].waiting;
        let by_urgency = waiting.by_urgency.values().copied();
        let Some(split) = self.capacity.split.filter(|_| waiting.with_deadline > 0) else {
            return by_urgency.take(LISTED_MAX).collect();
        };

        // The sort is stable, so requests without a deadline stay in the order of their size.
        let mut entries = Vec::from_iter(by_urgency.map(|id| (id, &self.entries[&id])));
        entries.sort_by_key(|(_, entry)| {
            let deadline = entry.ttft_slo().and_then(|ttft| entry.arrived.checked_add(ttft));
            (entry.urgency(), deadline.is_none(), deadline)
        });
        let jobs = Vec::from_iter(entries.iter().map(|(_, entry)| entry.job(now)));
        let turns = yielding(&jobs, split.servers.share(self.capacity.gateways));

        let mut order = Vec::from_iter(entries.into_iter().zip(turns));
        order.sort_by_key(|((_, entry), turn)| (*turn == Turn::Late, entry.urgency(), *turn));
        order.into_iter().map(|((id, _), _)| id).collect()
    }
}

impl Entry {
    fn job(&self, now: Instant) -> Job {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let left = self.ttft_slo().map(|ttft| ttft.saturating_sub(now.saturating_duration_since(self.arrived)));
        Job::new(micros(self.alone.unwrap_or_default()), left.map(micros), !self.is_protected)
    }
}
