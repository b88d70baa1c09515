//! The cached blocks that a tier lacks and that are not due yet.
//!
//! A session that goes on adds to its chain, or moves to another node. So a chain waits until it is idle: it then makes long runs,
//! and the nodes that it has left write nothing. It does not wait beyond a limit, or when the tier is in a hurry.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::iter::successors;

use millrace_types::identity::Owner;
use millrace_types::ids::{BlockHash, Time};
use millrace_types::planted::{Bug, planted};

use crate::tier::Key;

/// No block waits for more than this many delays. That bounds what a crash loses.
const DELAYS_MAX: u64 = 10;

/// Consecutive blocks. A branch begins another segment.
#[derive(Debug)]
struct Segment {
    first: Key,
    blocks: Vec<BlockHash>,
    since: Time,
    used: Time,
}

/// Where a block is in the backlog.
#[derive(Clone, Copy, Debug)]
struct Place {
    segment: u64,
    at: usize,
}

#[derive(Debug, Default)]
pub(super) struct Backlog {
    delay_us: u64,
    /// Oldest first.
    segments: BTreeMap<u64, Segment>,
    by_use: BTreeSet<(Time, u64)>,
    places: BTreeMap<BlockHash, Place>,
    serial: u64,
}

impl Backlog {
    pub const fn set_delay(&mut self, delay_us: u64) {
        self.delay_us = delay_us;
    }

    pub const fn has_delay(&self) -> bool {
        self.delay_us > 0
    }

    pub fn len(&self) -> usize {
        self.places.len()
    }

    pub fn has(&self, hash: &BlockHash) -> bool {
        self.places.contains_key(hash)
    }

    pub fn blocks(&self) -> impl Iterator<Item = &BlockHash> {
        self.places.keys()
    }

    /// A block has been cached or used.
    pub fn offer(&mut self, now: Time, key: Key) {
        if !self.has(&key.name) {
            let parent = key.parent.and_then(|parent| self.places.get(&parent));
            let id = parent.filter(|parent| self.is_last(**parent)).map_or(self.serial, |parent| parent.segment);
            let segment = self.segments.entry(id).or_insert_with(|| {
                self.serial += 1;
                self.by_use.insert((now, id));
                Segment { first: key, blocks: Vec::new(), since: now, used: now }
            });
            self.places.insert(key.name, Place { segment: id, at: segment.blocks.len() });
            segment.blocks.push(key.name);
            // The blocks of one step cost one walk up the chain.
            if segment.blocks.len() > 1 && segment.used == now {
                return;
            }
        }
        for place in self.up_from(&key.name) {
            let segment = self.segments.get_mut(&place.segment).expect("places name segments");
            self.by_use.remove(&(segment.used, place.segment));
            self.by_use.insert((now, place.segment));
            segment.used = now;
        }
    }

    /// Another node will write so many blocks that end with `last`. Returns those that leave the backlog.
    ///
    /// A disk stores a block only after its parent. So blocks stay if their segment goes on beyond what the other node has.
    pub fn excuse(&mut self, last: &BlockHash, blocks: usize) -> Vec<BlockHash> {
        let mut excused = Vec::new();
        for place in self.up_from(last) {
            let length = self.segments[&place.segment].blocks.len();
            if planted(Bug::FetchExcusesTooMuch) && 2 * (place.at + 1) > length {
                excused.extend(self.take(place.segment));
                continue;
            }
            let left = blocks.saturating_sub(excused.len());
            if !self.is_last(place) || left == 0 {
                break;
            }
            excused.extend(self.truncate(place.segment, length.saturating_sub(left)));
        }
        excused
    }

    /// Forgets the blocks of one tenant, or of all, and returns them.
    pub fn forget(&mut self, owner: Option<Owner>) -> Vec<BlockHash> {
        let own = self.segments.iter().filter(|(_, segment)| owner.is_none_or(|owner| segment.first.owner == owner));
        let ids = Vec::from_iter(own.map(|(id, _)| *id));
        ids.into_iter().flat_map(|id| self.take(id)).collect()
    }

    pub fn oldest(&self) -> Option<u64> {
        self.segments.keys().next().copied()
    }

    /// A segment that has waited for long enough.
    pub fn expired(&self, now: Time) -> Option<u64> {
        let (oldest, segment) = self.segments.first_key_value()?;
        if now.since(segment.since) >= DELAYS_MAX * self.delay_us {
            return Some(*oldest);
        }
        let (used, idlest) = self.by_use.first()?;
        (now.since(*used) >= self.delay_us).then_some(*idlest)
    }

    /// The least recently used segment for whose blocks `is_wanted` holds.
    pub fn idlest(&self, is_wanted: impl Fn(&[BlockHash]) -> bool) -> Option<u64> {
        self.by_use.iter().map(|(_, id)| *id).find(|id| is_wanted(&self.segments[id].blocks))
    }

    /// Removes a segment, and returns its blocks.
    pub fn take(&mut self, id: u64) -> Vec<BlockHash> {
        self.truncate(id, 0)
    }

    /// Keeps so many blocks of a segment, and returns the others.
    fn truncate(&mut self, id: u64, kept: usize) -> Vec<BlockHash> {
        let segment = self.segments.get_mut(&id).expect("places name segments");
        let removed = segment.blocks.split_off(kept);
        if kept == 0 {
            self.by_use.remove(&(segment.used, id));
            self.segments.remove(&id);
        }
        for hash in &removed {
            self.places.remove(hash);
        }
        removed
    }

    fn is_last(&self, place: Place) -> bool {
        self.segments[&place.segment].blocks.len() == place.at + 1
    }

    /// The places of a block, and of the parent of each segment before it.
    fn up_from(&self, hash: &BlockHash) -> Vec<Place> {
        let parent = |place: &&Place| self.places.get(&self.segments[&place.segment].first.parent?);
        successors(self.places.get(hash), parent).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chain(first: u8, blocks: u8) -> Vec<BlockHash> {
        (0..blocks).map(|at| BlockHash(u128::from(u16::from_le_bytes([first, at])).to_le_bytes())).collect()
    }

    fn cache(backlog: &mut Backlog, now: u64, chain: &[BlockHash], from: usize) {
        for at in from..chain.len() {
            backlog.offer(Time(now), Key::of(Owner(1), chain, at));
        }
    }

    fn take_expired(backlog: &mut Backlog, now: u64) -> Option<Vec<BlockHash>> {
        backlog.expired(Time(now)).map(|id| backlog.take(id))
    }

    #[test]
    fn a_chain_waits_while_any_branch_of_it_is_used_but_not_for_good() {
        let mut backlog = Backlog { delay_us: 30, ..Backlog::default() };
        let first = chain(1, 4);
        let branch = [&first[..3], &chain(2, 20)].concat();
        cache(&mut backlog, 0, &first, 0);
        for turn in 1..15 {
            cache(&mut backlog, 20 * turn as u64, &branch[..3 + turn], 2 + turn);
            assert_eq!(take_expired(&mut backlog, 20 * turn as u64 + 19), None);
        }
        assert_eq!(take_expired(&mut backlog, 300), Some(first));
        assert_eq!(take_expired(&mut backlog, 309), None);
        assert_eq!(take_expired(&mut backlog, 310).as_deref(), Some(&branch[3..17]));
    }

    #[test]
    fn a_fetch_excuses_only_the_blocks_that_it_fetched() {
        let mut backlog = Backlog { delay_us: 30, ..Backlog::default() };
        let [moved, forked] = [1, 2].map(|first| chain(first, 10));
        cache(&mut backlog, 0, &moved, 0);
        cache(&mut backlog, 1, &forked, 0);
        assert_eq!(backlog.excuse(&moved[9], 8), moved[2..]);
        assert_eq!(backlog.excuse(&forked[8], 9), []);
        assert_eq!(take_expired(&mut backlog, 40).as_deref(), Some(&moved[..2]));
        assert_eq!(take_expired(&mut backlog, 40), Some(forked));
    }
}
