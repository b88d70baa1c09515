//! Which adapters a node must have a copy of, where it gets a missing one, and when it may be ready (`docs/lora.md`).
//!
//! A trainer deletes an adapter's directory after the load, so the nodes' copies are the only ones. A new node is therefore not ready
//! while another node may have a copy that it lacks: readiness lets an orchestrator delete that other node.

use std::collections::BTreeMap;

use millrace_types::ids::Time;
use millrace_types::message::{Adapter, AdapterDigest, AdapterList, WeightsSource};
use millrace_types::planted::{Bug, planted};

/// The pause after a failed fetch. Once the node is ready, nobody waits for it, and the longer pause applies.
const RETRY_US: u64 = 1_000_000;
const READY_RETRY_US: u64 = 10_000_000;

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
    Readable,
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
    /// When to fetch next.
    due: Option<Time>,
}

/// One node's view of its adapters.
#[derive(Debug, Default)]
pub struct Keeper {
    wanted: BTreeMap<AdapterDigest, Wanted>,
    peers: Vec<WeightsSource>,
    /// The log index of the newest list. `Some(0)` while a list is only announced.
    index: Option<u64>,
    is_ready: bool,
}

impl Keeper {
    /// A coordinator has sent its list.
    pub fn on_list(&mut self, now: Time, list: AdapterList) {
        if Some(list.index) < self.index {
            return;
        }
        self.index = Some(list.index);
        self.peers = list.peers;

        let mut before = std::mem::take(&mut self.wanted);
        for adapter in list.adapters {
            let digest = adapter.digest;
            let known = before.remove(&digest).unwrap_or(Wanted { adapter, wanted_at: 0, last: None, due: Some(now) });
            self.wanted.entry(digest).or_insert(known).wanted_at = list.index;
        }
    }

    /// A coordinator has announced a removal. Returns whether it may be current.
    pub fn on_removed(&mut self, digest: &AdapterDigest, removed_at: u64) -> bool {
        if self.wanted.get(digest).is_some_and(|wanted| !is_removed(removed_at, wanted.wanted_at)) {
            return false;
        }
        self.wanted.remove(digest);
        true
    }

    /// The fetch that has been due for longest. The driver runs one at a time, and ends it with [`Self::on_fetched`].
    pub fn next_fetch(&mut self, now: Time) -> Option<Fetch> {
        let due = self.wanted.values_mut().filter(|wanted| wanted.due.is_some_and(|due| due <= now));
        let wanted = due.min_by_key(|wanted| wanted.due)?;
        wanted.due = None;
        Some(Fetch { adapter: wanted.adapter.clone(), wanted_at: wanted.wanted_at, peers: self.peers.clone() })
    }

    /// Returns false if the adapter was removed meanwhile, so that its new copy has to go.
    pub fn on_fetched(&mut self, now: Time, digest: &AdapterDigest, result: Fetched) -> bool {
        let Some(wanted) = self.wanted.get_mut(digest) else { return false };
        let pause_us = if self.is_ready { READY_RETRY_US } else { RETRY_US };
        wanted.due = (result != Fetched::Kept).then(|| now.after(pause_us));
        wanted.last = Some(result);
        true
    }

    /// The adapters that the node has tried to copy, and cannot serve.
    #[must_use]
    pub fn missing(&self) -> Vec<AdapterDigest> {
        let is_missing = |wanted: &Wanted| matches!(wanted.last, Some(Fetched::Nowhere | Fetched::Failed(_)));
        self.wanted.iter().filter(|(_, wanted)| is_missing(wanted)).map(|(digest, _)| *digest).collect()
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
        AdapterList { index, adapters, ..Default::default() }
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
        assert_eq!((keeper.check_ready(), keeper.missing()), (None, vec![AdapterDigest([2; 32])]));
        keeper.on_list(Time(RETRY_US), list(6, &[3]));
        assert_eq!((keeper.check_ready(), keeper.missing().len()), (None, 0));
    }

    #[test]
    fn what_a_lagging_coordinator_says_changes_nothing() {
        let mut keeper = Keeper::default();
        keeper.on_list(Time(0), list(9, &[1]));
        keeper.on_list(Time(0), list(4, &[2]));
        assert!(!keeper.on_removed(&AdapterDigest([1; 32]), 7));
        assert_eq!(end_next(&mut keeper, Time(0), Fetched::Kept), 1);
        assert!(keeper.next_fetch(Time(0)).is_none());
        assert!(keeper.on_removed(&AdapterDigest([1; 32]), 10));
    }
}
