//! The evictions that operators have ordered, including those from before this process.
//!
//! The storage keeps the log index up to which it has seen every eviction. That mark is written only after the deletions, so a crash
//! repeats an eviction and never loses one. Other storage may appear under the same path at any time, as when a mount returns. So the
//! evictions are remembered after they are done, and repeated by the mark of whatever is opened.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::ids::{BlockHash, Time};
use millrace_types::message::Evict;
use millrace_types::planted::{Bug, planted};

/// Evictions that are remembered while they cannot be carried out. More become one eviction of everything.
const EVICTIONS_MAX: usize = 512;
/// For this long after an eviction, blocks that a load misses are taken for deleted.
const RECENT_US: u64 = 10_000_000;

/// Why a tier does not show a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Hidden {
    /// A prompt with the same first block is being evicted. What is left shows again afterwards.
    ForNow,
    /// The chain is being evicted.
    ForGood,
}

#[derive(Debug, Default)]
pub(super) struct Evictions {
    /// The evictions that the tier has yet to carry out.
    pub waiting: Vec<Evict>,
    /// The evictions of the sweep in flight.
    pub sweeping: Vec<Evict>,
    /// The last evictions, oldest first.
    recent: VecDeque<(Time, Evict)>,
    /// The mark on the storage, once that has been opened.
    stored: Option<u64>,
    /// The log index up to which this process has heard of every eviction.
    pub heard: Option<u64>,
    /// The evictions of this process and from before it, each with the lowest mark that covers it.
    history: VecDeque<(u64, Evict)>,
    /// Whether the storage may lack evictions of the history that nothing waits to carry out.
    is_behind: bool,
}

/// Adds an eviction to a list of bounded length.
pub(super) fn push_bounded(evictions: &mut Vec<Evict>, what: &Evict) {
    if evictions.len() < EVICTIONS_MAX {
        evictions.push(what.clone());
    } else {
        *evictions = alloc::vec![Evict::All];
    }
}

/// Block hashes are keyed by their tenant, so chains with the same first block are of one tenant.
fn concerns(what: &Evict, owner: Owner, chain: &[BlockHash]) -> Option<Hidden> {
    match what {
        Evict::Owner(other) if *other != owner && !planted(Bug::DeletionEndsLoads) => None,
        Evict::All | Evict::Owner(_) => Some(Hidden::ForGood),
        Evict::Prompt(evicted) => (evicted.first() == chain.first()).then_some(Hidden::ForNow),
    }
}

impl Evictions {
    pub fn begin(&mut self, now: Time, what: &Evict) {
        push_bounded(&mut self.waiting, what);
        while self.recent.pop_front_if(|(at, _)| now.since(*at) > RECENT_US).is_some() {}
        if self.recent.len() == EVICTIONS_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back((now, what.clone()));
    }

    pub const fn are_done(&self) -> bool {
        self.waiting.is_empty() && self.sweeping.is_empty()
    }

    pub fn hides(&self, owner: Owner, chain: &[BlockHash]) -> Option<Hidden> {
        self.waiting.iter().chain(&self.sweeping).filter_map(|what| concerns(what, owner, chain)).max()
    }

    /// Whether an eviction that is under way may mean blocks of this tenant.
    pub fn may_concern(&self, owner: Owner) -> bool {
        self.waiting.iter().chain(&self.sweeping).any(|what| !matches!(what, Evict::Owner(other) if *other != owner))
    }

    pub fn was_recent(&self, now: Time, owner: Owner, chain: &[BlockHash]) -> bool {
        self.recent(now).any(|what| concerns(what, owner, chain).is_some())
    }

    pub fn recent(&self, now: Time) -> impl Iterator<Item = &Evict> {
        self.recent.iter().filter(move |(at, _)| now.since(*at) <= RECENT_US).map(|(_, what)| what)
    }

    /// Remembers a new eviction. Its log index, if it gets one, is above all that were heard.
    pub fn remember(&mut self, what: &Evict) {
        self.history.push_back((self.heard.unwrap_or(0) + 1, what.clone()));
        if self.history.len() > EVICTIONS_MAX {
            // As in the log, storage that has missed a forgotten eviction is emptied.
            let forgotten = self.history.drain(..2).map(|(index, _)| index).max().unwrap_or(0);
            self.history.push_front((forgotten, Evict::All));
        }
    }

    pub fn set_earlier(&mut self, earlier: &[(u64, Evict)]) {
        self.history.extend(earlier.iter().cloned());
        self.is_behind = true;
    }

    /// The storage has been opened. It is not as it was left if it has another id or an older mark.
    pub fn on_opened(&mut self, mark: u64, has_same_id: bool) {
        self.is_behind |= self.stored.is_some_and(|stored| mark < stored || !has_same_id);
        self.stored = Some(mark);
    }

    /// The evictions that the storage has not seen, as soon as that can be told. A lost drive is still behind afterwards.
    pub fn take_missed(&mut self, has_lost_drive: bool) -> Vec<Evict> {
        let Some(stored) = self.stored.filter(|_| self.is_behind) else { return Vec::new() };
        self.is_behind = has_lost_drive;
        let is_missed = |(index, _): &&(u64, Evict)| *index > stored && !planted(Bug::MissedEvictionIgnored);
        self.history.iter().filter(is_missed).map(|(_, what)| what.clone()).collect()
    }

    /// The mark to write, once nothing is left to delete.
    pub fn take_due_mark(&mut self) -> Option<u64> {
        let index = self.heard.filter(|heard| self.stored != Some(*heard) && self.are_done())?;
        self.stored = Some(index);
        Some(index)
    }
}
