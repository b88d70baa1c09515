//! The cached blocks that a tier lacks and that are not due yet.
//!
//! A session that goes on adds to its chain, or moves to another node. So a chain waits until it is idle: it then makes long runs,
//! and the nodes that it has left write nothing. It does not wait beyond a limit, or once the pool comes close to evicting it.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::iter::successors;

use crate::identity::Owner;
use crate::ids::{BlockHash, Time};
use crate::tier::Key;

/// No block waits for more than this many delays. That bounds what a crash loses.
const DELAYS_MAX: u64 = 10;

/// Consecutive blocks. A branch begins another one.
#[derive(Debug)]
struct Segment {
    first: Key,
    blocks: Vec<BlockHash>,
    since: Time,
    /// Its last use, and how many blocks the pool had cached by then.
    used: Time,
    cached: u64,
}

#[derive(Debug, Default)]
pub(super) struct Backlog {
    delay_us: u64,
    /// Oldest first.
    segments: BTreeMap<u64, Segment>,
    by_use: BTreeSet<(Time, u64)>,
    /// Each block's segment, and its position there.
    places: BTreeMap<BlockHash, (u64, usize)>,
    serial: u64,
    cached: u64,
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

    pub fn has(&self, name: &BlockHash) -> bool {
        self.places.contains_key(name)
    }

    /// The pool has cached a block, which brings all others closer to their eviction.
    pub const fn count_cached(&mut self) {
        self.cached += 1;
    }

    /// A block has been cached or used.
    pub fn offer(&mut self, now: Time, key: Key) {
        if !self.has(&key.name) {
            let is_last = |(id, at): &&(u64, usize)| self.segments[id].blocks.len() == at + 1;
            let id = key.parent.and_then(|parent| self.places.get(&parent)).filter(is_last).map_or(self.serial, |(id, _)| *id);
            let segment = self.segments.entry(id).or_insert_with(|| {
                self.serial += 1;
                self.by_use.insert((now, id));
                Segment { first: key, blocks: Vec::new(), since: now, used: now, cached: self.cached }
            });
            self.places.insert(key.name, (id, segment.blocks.len()));
            segment.blocks.push(key.name);
            // The blocks of one step cost one walk up the chain.
            if segment.blocks.len() > 1 && segment.used == now {
                return;
            }
        }
        for (id, _) in self.up_from(&key.name) {
            let segment = self.segments.get_mut(&id).expect("places name segments");
            self.by_use.remove(&(segment.used, id));
            self.by_use.insert((now, id));
            (segment.used, segment.cached) = (now, self.cached);
        }
    }

    /// Another node fetches the chain that ends with this block, and will write it. Segments that it mostly leaves out stay.
    pub fn moved(&mut self, last: &BlockHash) {
        for (id, at) in self.up_from(last) {
            if 2 * (at + 1) > self.segments[&id].blocks.len() {
                self.take(id);
            }
        }
    }

    /// Forgets the blocks of one tenant, or of all.
    pub fn forget(&mut self, owner: Option<Owner>) {
        let own = self.segments.iter().filter(|(_, segment)| owner.is_none_or(|owner| segment.first.owner == owner));
        own.map(|(id, _)| *id).collect::<Vec<_>>().into_iter().for_each(|id| _ = self.take(id));
    }

    /// Whether a segment has waited for long enough.
    pub fn is_due(&self, now: Time) -> bool {
        self.due(now, u64::MAX).is_some()
    }

    /// The next segment to write, when the pool has `idle_blocks` that are free or evictable.
    pub fn take_due(&mut self, now: Time, idle_blocks: u64) -> Option<Vec<BlockHash>> {
        self.due(now, idle_blocks).map(|id| self.take(id))
    }

    fn due(&self, now: Time, idle_blocks: u64) -> Option<u64> {
        let ((oldest, Segment { since, .. }), (used, idlest)) = (self.segments.first_key_value()?, self.by_use.first()?);
        let Segment { cached, blocks, .. } = &self.segments[idlest];
        let nears_eviction = 2 * (self.cached - cached + blocks.len() as u64) >= idle_blocks;
        let is_old = now.since(*since) >= DELAYS_MAX * self.delay_us;
        is_old.then_some(*oldest).or((nears_eviction || now.since(*used) >= self.delay_us).then_some(*idlest))
    }

    /// The places of a block, and of the parent of each segment before it.
    fn up_from(&self, name: &BlockHash) -> Vec<(u64, usize)> {
        successors(self.places.get(name), |(id, _)| self.places.get(&self.segments[id].first.parent?)).copied().collect()
    }

    fn take(&mut self, id: u64) -> Vec<BlockHash> {
        let segment = self.segments.remove(&id).expect("it is taken once");
        self.by_use.remove(&(segment.used, id));
        segment.blocks.iter().for_each(|name| _ = self.places.remove(name));
        segment.blocks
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
            backlog.count_cached();
            backlog.offer(Time(now), Key::of(Owner(1), chain, at));
        }
    }

    fn with_delay(delay_us: u64) -> Backlog {
        Backlog { delay_us, ..Backlog::default() }
    }

    #[test]
    fn a_chain_waits_while_any_branch_of_it_is_used_but_not_for_good() {
        let (mut backlog, first) = (with_delay(30), chain(1, 4));
        let branch = [&first[..3], &chain(2, 20)].concat();
        cache(&mut backlog, 0, &first, 0);
        for turn in 1..15 {
            cache(&mut backlog, 20 * turn as u64, &branch[..3 + turn], 2 + turn);
            assert_eq!(backlog.take_due(Time(20 * turn as u64 + 19), 1000), None);
        }
        assert_eq!(backlog.take_due(Time(300), 1000), Some(first));
        assert_eq!(backlog.take_due(Time(309), 1000), None);
        assert_eq!(backlog.take_due(Time(310), 1000).as_deref(), Some(&branch[3..17]));
    }

    #[test]
    fn a_chain_is_written_before_the_pool_evicts_it_unless_it_has_moved() {
        let (mut backlog, [moved, glanced, newer]) = (with_delay(30), [1, 2, 3].map(|first| chain(first, 10)));
        cache(&mut backlog, 0, &moved, 0);
        cache(&mut backlog, 1, &glanced, 0);
        backlog.moved(&moved[8]);
        backlog.moved(&glanced[2]);
        assert_eq!(backlog.take_due(Time(2), 50), None);
        cache(&mut backlog, 2, &newer, 0);
        assert_eq!((backlog.take_due(Time(2), 50), backlog.take_due(Time(2), 50), backlog.len()), (Some(glanced), None, 10));
    }
}
