//! The waiting requests of one account that go by the window, indexed so that finding the next does not walk them all.

use std::collections::BTreeMap;

use millrace_core::ids::RequestId;

use super::Entry;

/// Earlier fields count first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Urgency {
    is_new: bool,
    priority: i32,
    uncached_tokens: u32,
    arrival: u64,
}

#[derive(Debug, Default)]
pub(super) struct Windowed {
    by_urgency: BTreeMap<Urgency, RequestId>,
}

impl Urgency {
    const fn of(entry: &Entry) -> Self {
        Self { is_new: !entry.is_resumed, priority: entry.priority, uncached_tokens: entry.uncached, arrival: entry.number }
    }
}

impl Windowed {
    /// Leaves out a request that goes by its deadline. A listed request must be removed before its order changes.
    pub fn insert(&mut self, id: RequestId, entry: &Entry) {
        if entry.due.is_some() {
            return;
        }
        self.by_urgency.insert(Urgency::of(entry), id);
    }

    pub fn remove(&mut self, entry: &Entry) {
        let was_listed = self.by_urgency.remove(&Urgency::of(entry)).is_some();
        assert_eq!(was_listed, entry.due.is_none(), "a waiting request keeps its order");
    }

    pub fn len(&self) -> usize {
        self.by_urgency.len()
    }

    /// Resumed streams first, then by priority, then the one with the least to compute.
    pub fn by_urgency(&self) -> impl Iterator<Item = RequestId> {
        self.by_urgency.values().copied()
    }
}
