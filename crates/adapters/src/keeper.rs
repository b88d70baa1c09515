//! Which adapters a node must have a copy of, where it gets a missing one, and when it may be ready (`docs/lora.md`).
//!
//! A trainer deletes an adapter's directory after the load, so the cluster's copies are the only ones. A new node is therefore not ready
//! while another node may have a copy that it lacks: readiness lets an orchestrator delete that other node.

use std::collections::BTreeMap;

use millrace_types::ids::Time;
use millrace_types::message::{Adapter, AdapterDigest, AdapterList, CopyFailure, CopyReport, WeightsSource};
use millrace_types::planted::{Bug, planted};

/// The pause after a failed fetch. Once the node is ready, nobody waits for it, and the longer pause applies.
const RETRY_US: u64 = 1_000_000;
const READY_RETRY_US: u64 = 10_000_000;
/// A report has the reasons of this many failures, each with so many characters, so that it fits into a frame.
const REASONS_MAX: usize = 64;
const REASON_CHARS_MAX: usize = 512;

/// Whether a removal deletes a copy. A coordinator that replays its log repeats old removals, so both have the log index at which
/// a coordinator said so.
#[must_use]
pub fn is_removed(removed_at: u64, wanted_at: u64) -> bool {
    removed_at >= wanted_at || planted(Bug::StaleRemovalObeyed)
}

/// An order to get a copy: from the adapter's own directory if that still has it, and else from one of the peers.
#[derive(Clone, Debug)]
pub struct Fetch {
    pub adapter: Adapter,
    /// The log index to store with the copy, also if it exists already.
    pub wanted_at: u64,
    pub peers: Vec<WeightsSource>,
}

/// The result of a [`Fetch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fetched {
    Kept,
    /// The node can read the adapter's directory, and has no place for a copy.
    Readable(String),
    /// Every peer has answered that it has no copy.
    Nowhere,
    /// A peer did not answer, or has a copy that this node cannot store.
    Failed(String),
}

#[derive(Debug)]
struct Wanted {
    adapter: Adapter,
    wanted_at: u64,
    /// `None` until the first fetch has ended.
    last: Option<Fetched>,
    /// The adapters have changed since the last fetch began, so `last` may be out of date.
    is_pending: bool,
    /// When to fetch next.
    due: Option<Time>,
}

impl Wanted {
    fn failure(&self) -> Option<CopyFailure> {
        let (is_readable, reason) = match self.last.as_ref()? {
            Fetched::Kept => return None,
            Fetched::Readable(reason) => (true, reason.as_str()),
            Fetched::Nowhere => (false, "it cannot read the directory, and no other process has a copy"),
            Fetched::Failed(reason) => (false, reason.as_str()),
        };
        Some(CopyFailure { digest: self.adapter.digest, is_readable, reason: reason.chars().take(REASON_CHARS_MAX).collect() })
    }
}

/// One node's view of its adapters.
#[derive(Debug, Default)]
pub struct Keeper {
    wanted: BTreeMap<AdapterDigest, Wanted>,
    peers: Vec<WeightsSource>,
    /// The log index of the newest list. `Some(0)` while a list is only announced.
    index: Option<u64>,
    /// [`AdapterList::changed_at`] of that list.
    changed_at: u64,
    is_ready: bool,
}

impl Keeper {
    /// A coordinator has sent its list. Returns the adapters whose copies and KV can go.
    pub fn on_list(&mut self, now: Time, list: AdapterList) -> Vec<AdapterDigest> {
        let AdapterList { index, changed_at, adapters, mut removed, peers } = list;
        // A coordinator that lags repeats removals that a later entry has undone.
        if Some(index) < self.index {
            return if planted(Bug::StaleRemovalObeyed) { removed } else { Vec::new() };
        }
        let has_changed = changed_at > self.changed_at;
        self.index = Some(index);
        self.changed_at = self.changed_at.max(changed_at);
        self.peers = peers;

        // An adapter that was removed and added again starts anew: another node may have deleted its copy from a shared folder.
        let mut before = std::mem::take(&mut self.wanted);
        before.retain(|digest, _| !removed.contains(digest));
        for adapter in adapters {
            let digest = adapter.digest;
            let wanted = match before.remove(&digest) {
                // The change may have brought a new directory for an adapter that has no copy.
                Some(known) if has_changed && known.last != Some(Fetched::Kept) => {
                    Wanted { adapter, wanted_at: index, last: known.last, is_pending: true, due: Some(now) }
                }
                Some(known) => Wanted { wanted_at: index, ..known },
                None => Wanted { adapter, wanted_at: index, last: None, is_pending: true, due: Some(now) },
            };
            self.wanted.entry(digest).or_insert(wanted);
        }

        removed.retain(|digest| !self.wanted.contains_key(digest));
        removed
    }

    /// The next fetch that is due. The driver runs one at a time, and ends it with [`Self::on_fetched`].
    pub fn next_fetch(&mut self, now: Time) -> Option<Fetch> {
        let due = self.wanted.values_mut().filter(|wanted| wanted.due.is_some_and(|due| due <= now));
        // A trainer waits for a new adapter, so that goes before those that have failed already.
        let wanted = due.min_by_key(|wanted| (wanted.last.is_some(), wanted.due))?;
        wanted.due = None;
        Some(Fetch { adapter: wanted.adapter.clone(), wanted_at: wanted.wanted_at, peers: self.peers.clone() })
    }

    /// Returns false if the adapter was removed meanwhile, so that its new copy has to go.
    pub fn on_fetched(&mut self, now: Time, digest: &AdapterDigest, result: Fetched) -> bool {
        let Some(wanted) = self.wanted.get_mut(digest) else { return false };
        let pause_us = if self.is_ready { READY_RETRY_US } else { RETRY_US };
        // A list that came during the fetch has made the next one due.
        wanted.is_pending = wanted.due.is_some();
        wanted.due = wanted.due.or((result != Fetched::Kept).then(|| now.after(pause_us)));
        wanted.last = Some(result);
        true
    }

    /// For the coordinators. O(adapters).
    #[must_use]
    pub fn report(&self) -> CopyReport {
        let pending = self.wanted.values().filter(|wanted| wanted.is_pending).map(|wanted| wanted.adapter.digest).collect();
        let mut failures = Vec::from_iter(self.wanted.values().filter_map(Wanted::failure));
        failures.iter_mut().skip(REASONS_MAX).for_each(|failure| failure.reason.clear());
        CopyReport { changed_at: self.changed_at, pending, failures }
    }

    /// Why a node that is otherwise ready is not. From the first `None` on, the node stays ready.
    pub fn check_ready(&mut self) -> Option<String> {
        if self.is_ready || planted(Bug::ReadyWithoutAdapters) {
            return None;
        }
        if self.index == Some(0) {
            return Some("waiting for the list of LoRA adapters".into());
        }
        for Wanted { adapter, last, .. } in self.wanted.values() {
            match last {
                None => return Some(std::format!("copying the LoRA adapter {:?}", adapter.name)),
                Some(Fetched::Failed(reason)) => {
                    return Some(std::format!("cannot copy the LoRA adapter {:?}: {reason}", adapter.name));
                }
                Some(_) => {}
            }
        }
        self.is_ready = true;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(index: u64, numbers: &[u8]) -> AdapterList {
        let adapters = numbers.iter().map(|number| Adapter::new("a".into(), "/a".into(), AdapterDigest([*number; 32]))).collect();
        AdapterList { index, changed_at: index, adapters, ..Default::default() }
    }

    fn end_next(keeper: &mut Keeper, now: Time, result: Fetched) -> u8 {
        let digest = keeper.next_fetch(now).unwrap().adapter.digest;
        assert!(keeper.on_fetched(now, &digest, result));
        digest.0[0]
    }

    #[test]
    fn a_node_is_ready_once_no_peer_may_have_a_copy_that_it_lacks() {
        let mut keeper = Keeper::default();
        keeper.on_list(Time(0), list(0, &[]));
        assert!(keeper.check_ready().unwrap().contains("list"));

        keeper.on_list(Time(0), list(5, &[1, 2]));
        assert_eq!(end_next(&mut keeper, Time(0), Fetched::Kept), 1);
        assert!(keeper.check_ready().unwrap().contains("copying"));
        end_next(&mut keeper, Time(0), Fetched::Failed("no answer".into()));
        assert!(keeper.check_ready().unwrap().contains("no answer"));
        assert!(keeper.next_fetch(Time(RETRY_US - 1)).is_none());

        end_next(&mut keeper, Time(RETRY_US), Fetched::Nowhere);
        assert_eq!((keeper.check_ready(), keeper.report().missing().collect()), (None, vec![AdapterDigest([2; 32])]));
        keeper.on_list(Time(RETRY_US), list(6, &[3]));
        assert_eq!((keeper.check_ready(), keeper.report().failures.len()), (None, 0));
    }

    #[test]
    fn what_a_lagging_coordinator_says_changes_nothing() {
        let mut keeper = Keeper::default();
        keeper.on_list(Time(0), list(9, &[1]));
        let removal = |index| AdapterList { removed: vec![AdapterDigest([1; 32])], ..list(index, &[2]) };
        assert_eq!(keeper.on_list(Time(0), removal(7)), []);
        assert_eq!(end_next(&mut keeper, Time(0), Fetched::Kept), 1);
        assert!(keeper.next_fetch(Time(0)).is_none());
        assert_eq!(keeper.on_list(Time(0), removal(10)), [AdapterDigest([1; 32])]);
    }

    #[test]
    fn an_adapter_that_was_added_again_is_fetched_again_and_not_deleted() {
        let mut keeper = Keeper::default();
        keeper.on_list(Time(0), list(3, &[1]));
        end_next(&mut keeper, Time(0), Fetched::Kept);

        let again = AdapterList { removed: vec![AdapterDigest([1; 32])], ..list(9, &[1]) };
        assert_eq!(keeper.on_list(Time(0), again), []);
        assert_eq!(keeper.report().pending, [AdapterDigest([1; 32])]);
        assert_eq!(keeper.next_fetch(Time(0)).unwrap().wanted_at, 9);
    }

    #[test]
    fn a_change_retries_the_failed_adapters_after_the_new_one() {
        let mut keeper = Keeper::default();
        keeper.on_list(Time(0), list(3, &[1]));
        end_next(&mut keeper, Time(0), Fetched::Readable("full".into()));
        keeper.on_list(Time(1), AdapterList { changed_at: 3, ..list(4, &[1]) });
        assert!(keeper.report().pending.is_empty() && keeper.next_fetch(Time(1)).is_none());

        keeper.on_list(Time(2), list(5, &[1, 2]));
        assert_eq!(end_next(&mut keeper, Time(2), Fetched::Kept), 2);
        let failure = CopyFailure { digest: AdapterDigest([1; 32]), is_readable: true, reason: "full".into() };
        assert_eq!(keeper.report(), CopyReport { changed_at: 5, pending: vec![failure.digest], failures: vec![failure] });
        assert_eq!(end_next(&mut keeper, Time(2), Fetched::Kept), 1);
        assert_eq!(keeper.report(), CopyReport { changed_at: 5, ..Default::default() });
    }
}
