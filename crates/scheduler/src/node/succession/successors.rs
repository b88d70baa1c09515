//! Which node gets the next prefix of a drain.
//!
//! Coordinators list the candidates with their caches. A prefix goes where it evicts nothing, or else only what has been idle for longer.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;

use millrace_types::ids::Time;
use millrace_types::message::{Source, Successor};

/// The time in which a transfer shows in the successor's report, and then in the coordinators' list.
const REPORT_US: u64 = 600_000;
/// A list that no coordinator has renewed for this long may name nodes that are gone.
const LIST_AGE_MAX_US: u64 = 2_000_000;
/// How long a node that has failed or refused an offer gets no other.
const BACKOFF_US: u64 = 1_000_000;
/// A report gives the age of the next victim only, so it counts for this fraction of a full cache.
const CACHE_SHARES: u64 = 8;

/// What a prefix needs of a cache.
#[derive(Clone, Copy, Debug)]
pub(super) struct Need {
    pub blocks: u64,
    /// 0 for a prefix that is retained, hot or in the working set.
    pub idle_us: u64,
    pub is_pinned: bool,
}

#[derive(Debug, PartialEq)]
pub(super) enum Choice {
    Node(Successor),
    /// A newer list, or the end of a backoff, may bring a node.
    Later,
    Nowhere,
}

/// The better one first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    Free { has_other_role: bool, spare_blocks: Reverse<u64> },
    Evicts { has_other_role: bool, age_us: Reverse<u64> },
}

#[derive(Debug, Default)]
struct Account {
    /// The transfers that the list may not show yet, with their blocks.
    unreported: Vec<(Time, u64)>,
    failures: u32,
    retry_at: Time,
}

#[derive(Debug)]
pub(super) struct Successors {
    list: Vec<Successor>,
    /// When a coordinator last sent the list. Until then, the list is the one node that coordinators have named.
    listed: Option<Time>,
    /// How long the first list is waited for.
    awaited_until: Time,
    accounts: BTreeMap<String, Account>,
}

impl Successors {
    pub fn new(now: Time, named: Option<Source>, expects_list: bool) -> Self {
        let awaited_until = if expects_list { now.after(REPORT_US) } else { now };
        Self { list: Vec::from_iter(named.map(Successor::new)), listed: None, awaited_until, accounts: BTreeMap::new() }
    }

    pub fn hear_list(&mut self, now: Time, list: Vec<Successor>) {
        self.list = list;
        self.listed = Some(now);
        self.awaited_until = now;
    }

    pub fn hear_name(&mut self, named: Option<Source>) {
        if self.listed.is_none() {
            self.list = Vec::from_iter(named.map(Successor::new));
        }
    }

    pub fn note_moved(&mut self, now: Time, name: &str, blocks: u64) {
        let account = self.accounts.entry(name.into()).or_default();
        account.unreported.retain(|(at, _)| now.since(*at) < LIST_AGE_MAX_US);
        account.unreported.push((now, blocks));
        account.failures = 0;
    }

    pub fn note_failure(&mut self, now: Time, name: &str) {
        let account = self.accounts.entry(name.into()).or_default();
        account.failures += 1;
        account.retry_at = now.after(BACKOFF_US);
    }

    pub fn choose(&self, now: Time, need: Need) -> Choice {
        if now < self.awaited_until {
            return Choice::Later;
        }

        let listed = self.listed.filter(|listed| now.since(*listed) < LIST_AGE_MAX_US);
        let unused = Account::default();
        let mut fitting = Vec::new();
        let mut may_fit_later = false;
        for successor in self.list.iter().filter(|successor| fit(successor, need, 0).is_some()) {
            let account = self.accounts.get(&successor.source.peer.name).unwrap_or(&unused);
            let unreported = account.unreported.iter().filter(|(at, _)| listed.is_none_or(|listed| listed < at.after(REPORT_US)));
            let is_ready = account.failures == 0 || listed.is_some() && now >= account.retry_at;
            match fit(successor, need, unreported.map(|(_, blocks)| blocks).sum()) {
                Some(fit) if is_ready => fitting.push(((account.failures, fit), successor)),
                _ => may_fit_later = listed.is_some(),
            }
        }

        match fitting.into_iter().min_by_key(|(order, _)| *order) {
            Some((_, successor)) => Choice::Node(successor.clone()),
            None if may_fit_later => Choice::Later,
            None => Choice::Nowhere,
        }
    }
}

/// `None` if the prefix would evict something more valuable from a cache that has got `unreported_blocks` since its report.
fn fit(successor: &Successor, need: Need, unreported_blocks: u64) -> Option<Fit> {
    let has_other_role = successor.has_other_role;
    let Some(cache) = successor.cache else { return Some(Fit::Evicts { has_other_role, age_us: Reverse(0) }) };
    let blocks = unreported_blocks + need.blocks;
    if blocks <= cache.spare_blocks {
        return Some(Fit::Free { has_other_role, spare_blocks: Reverse(cache.spare_blocks - blocks) });
    }

    let is_age_known = unreported_blocks == 0 || blocks <= cache.capacity_blocks / CACHE_SHARES;
    let spares_working_set = cache.working_set_blocks + blocks <= cache.capacity_blocks;
    let may_evict = need.is_pinned || is_age_known && spares_working_set && cache.eviction_age_us >= need.idle_us;
    may_evict.then_some(Fit::Evicts { has_other_role, age_us: Reverse(cache.eviction_age_us) })
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use millrace_types::ids::{Epoch, NodeId};
    use millrace_types::message::{CacheLoad, Peer, Role};

    use super::*;

    const NEED: Need = Need { blocks: 300, idle_us: 50, is_pinned: false };

    fn node(name: &str, spare_blocks: u64, eviction_age_us: u64) -> Successor {
        let peer = Peer { node: NodeId(1), epoch: Epoch(1), name: name.into(), address: String::new() };
        let cache =
            CacheLoad { capacity_blocks: 1000, working_set_blocks: 200, spare_blocks, eviction_age_us, ..Default::default() };
        let mut successor = Successor::new(Source::new(peer, Role::Decode));
        successor.cache = Some(cache);
        successor
    }

    fn listing(list: &[Successor]) -> Successors {
        let mut successors = Successors::new(Time(0), None, true);
        successors.hear_list(Time(0), list.to_vec());
        successors
    }

    #[test]
    fn prefixes_fill_the_free_capacity_of_all_nodes_before_they_evict() {
        let list = [node("full", 0, 99), node("a", 400, 0), node("b", 650, 0)];
        let mut successors = listing(&list);
        for expected in [2, 1, 2, 0] {
            assert_eq!(successors.choose(Time(0), NEED), Choice::Node(list[expected].clone()));
            successors.note_moved(Time(0), &list[expected].source.peer.name, NEED.blocks);
        }
        assert_eq!(successors.choose(Time(0), NEED), Choice::Later);
    }

    #[test]
    fn only_a_pin_evicts_a_newer_history_or_the_working_set() {
        let successors = listing(&[node("a", 0, 49)]);
        for need in [NEED, Need { blocks: 801, idle_us: 0, ..NEED }] {
            assert_eq!(successors.choose(Time(0), need), Choice::Nowhere);
            assert_eq!(successors.choose(Time(0), Need { is_pinned: true, ..need }), Choice::Node(node("a", 0, 49)));
        }
    }

    #[test]
    fn a_node_that_has_failed_is_tried_last_and_only_while_coordinators_list_it() {
        let mut successors = listing(&[node("a", 800, 0), node("b", 400, 0)]);
        successors.note_failure(Time(0), "a");
        assert_eq!(successors.choose(Time(BACKOFF_US), NEED), Choice::Node(node("b", 400, 0)));

        successors.hear_list(Time(0), vec![node("a", 800, 0)]);
        assert_eq!(successors.choose(Time(0), NEED), Choice::Later);
        assert_eq!(successors.choose(Time(BACKOFF_US), NEED), Choice::Node(node("a", 800, 0)));
        assert_eq!(successors.choose(Time(LIST_AGE_MAX_US), NEED), Choice::Nowhere);
    }
}
