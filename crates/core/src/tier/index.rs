//! Which records a tier holds, and which go first. As in the pool, blocks form trees: a record is kept only while its parent is, and
//! eviction takes the least recently used leaf. Retained leaves go last.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use super::{Found, Key, Quotas};
use crate::identity::Owner;
use crate::ids::BlockHash;
use crate::message::Evict;
use crate::planted::{TierBug, planted_tier};

/// A leaf's place in the eviction order: whether it is retained, then its last use.
type Rank = (bool, u64, BlockHash);

#[derive(Debug)]
struct Entry {
    key: Key,
    bytes: u64,
    children: Vec<BlockHash>,
    used: u64,
    retained: bool,
}

/// The size and the leaves of all records, or of one tenant's.
#[derive(Debug, Default)]
struct Share {
    bytes: u64,
    leaves: BTreeSet<Rank>,
}

/// A block that was retained when its tier was last open.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kept {
    pub key: Key,
    pub depth: u32,
    pub left_us: u64,
}

/// The records of a tier.
#[derive(Debug)]
pub struct Index {
    bytes_max: u64,
    quotas: Quotas,
    entries: BTreeMap<BlockHash, Entry>,
    all: Share,
    tenants: BTreeMap<Owner, Share>,
    clock: u64,
    removed: Vec<Key>,
    /// How many records opening found without their parents.
    orphans: usize,
}

impl Index {
    pub(crate) fn new(bytes_max: u64, quotas: Quotas) -> Self {
        let (entries, all, tenants, removed) = Default::default();
        Self { bytes_max, quotas, entries, all, tenants, clock: 0, removed, orphans: 0 }
    }

    /// The index of a listing. Orphans and whatever exceeds the limits count as removed.
    pub(crate) fn open(mut found: Vec<Found>, bytes_max: u64, quotas: Quotas) -> (Self, Vec<Kept>) {
        found.sort_unstable_by_key(|record| (record.stamp_us, record.key));
        let mut index = Self { clock: found.len() as u64, ..Self::new(bytes_max, quotas) };
        let mut waiting: BTreeMap<Option<BlockHash>, Vec<usize>> = BTreeMap::new();
        found.iter().enumerate().for_each(|(age, record)| waiting.entry(record.key.parent).or_default().push(age));
        let mut next: Vec<(usize, u32)> = waiting.remove(&None).into_iter().flatten().map(|age| (age, 0)).collect();
        let mut order = Vec::new();
        while let Some((age, depth)) = next.pop() {
            let Found { key, bytes, stamp_us } = found[age];
            if index.has(&key.name) {
                continue;
            }
            index.link(Entry { key, bytes, children: Vec::new(), used: age as u64, retained: false });
            order.push(Kept { key, depth, left_us: stamp_us.max(0).unsigned_abs() });
            next.extend(waiting.remove(&Some(key.name)).into_iter().flatten().map(|age| (age, depth + 1)));
        }
        index.removed.extend(waiting.into_values().flatten().map(|age| found[age].key));
        index.orphans = index.removed.len();
        let mut kept = inherit(order);
        kept.iter().for_each(|block| index.set_retained(&block.key.name, true));
        index.shrink();
        kept.retain(|block| index.has(&block.key.name));
        (index, kept)
    }

    /// Whether it holds this block.
    #[must_use]
    pub fn has(&self, name: &BlockHash) -> bool {
        self.entries.contains_key(name)
    }

    /// How many leading blocks of a chain it holds.
    #[must_use]
    pub fn prefix(&self, chain: &[BlockHash]) -> usize {
        chain.partition_point(|name| self.has(name))
    }

    /// All blocks, sorted.
    pub fn names(&self) -> impl Iterator<Item = BlockHash> + '_ {
        self.entries.keys().copied()
    }

    pub(crate) fn owners(&self) -> impl Iterator<Item = Owner> + '_ {
        self.tenants.keys().copied()
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) const fn orphans(&self) -> usize {
        self.orphans
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.all.bytes
    }

    pub(crate) fn bytes_of(&self, name: &BlockHash) -> Option<u64> {
        self.entries.get(name).map(|entry| entry.bytes)
    }

    /// Adds a record whose parent is here, or lets one grow to `bytes`, evicting others. False if only its own chain or retained
    /// records could make room.
    pub(crate) fn admit(&mut self, key: Key, bytes: u64, retained: bool) -> bool {
        let before = self.bytes_of(&key.name);
        let added = bytes - before.unwrap_or(0);
        if !self.make_room(key, added, retained) {
            return false;
        }
        self.clock += 1;
        if before.is_some() {
            self.update(&key.name, |entry| entry.bytes = bytes);
            [&mut self.all, self.tenants.entry(key.owner).or_default()].into_iter().for_each(|share| share.bytes += added);
        } else {
            self.link(Entry { key, bytes, children: Vec::new(), used: self.clock, retained });
        }
        true
    }

    fn make_room(&mut self, key: Key, bytes: u64, retained: bool) -> bool {
        loop {
            let own = self.tenants.get(&key.owner);
            let over_quota = own.map_or(0, |own| own.bytes) + bytes > self.quotas.of(key.owner);
            let share = if over_quota && !planted_tier(TierBug::QuotaIgnored) {
                own
            } else if self.all.bytes + bytes > self.bytes_max {
                Some(&self.all)
            } else {
                return true;
            };
            match share.and_then(|share| share.leaves.iter().find(|(.., name)| Some(*name) != key.parent && *name != key.name)) {
                Some(&(is_retained, _, victim)) if retained || !is_retained => self.unlink(&victim),
                _ => return false,
            }
        }
    }

    /// Removes what exceeds the new size.
    pub(crate) fn set_bytes_max(&mut self, bytes_max: u64) {
        self.bytes_max = bytes_max;
        self.shrink();
    }

    /// Removes what exceeds the new quotas.
    pub(crate) fn set_quotas(&mut self, quotas: Quotas) {
        self.quotas = quotas;
        self.shrink();
    }

    /// The last block of each chain of records that are retained or `pinned`. O(n log n).
    pub(crate) fn kept_ends(&self, pinned: &BTreeSet<BlockHash>) -> impl Iterator<Item = BlockHash> {
        let kept = move |name: &BlockHash| self.entries[name].retained || pinned.contains(name);
        self.names().filter(move |name| kept(name) && !self.entries[name].children.iter().any(kept))
    }

    /// The tenant and the chain that ends with a record.
    pub(crate) fn chain(&self, last: BlockHash) -> Option<(Owner, Vec<BlockHash>)> {
        let owner = self.entries.get(&last)?.key.owner;
        let mut chain: Vec<BlockHash> = core::iter::successors(Some(last), |name| self.entries[name].key.parent).collect();
        chain.reverse();
        Some((owner, chain))
    }

    /// Marks a block as just used. That also protects the blocks before it.
    pub(crate) fn touch(&mut self, name: &BlockHash) {
        self.clock += 1;
        let now = self.clock;
        self.update(name, |entry| entry.used = now);
    }

    pub(crate) fn set_retained(&mut self, name: &BlockHash, retained: bool) {
        self.update(name, |entry| entry.retained = retained);
    }

    /// Removes a block and all that continues it, and returns them, parents first.
    pub(crate) fn remove(&mut self, name: &BlockHash) -> Vec<BlockHash> {
        let names = self.subtree(name);
        names.iter().rev().for_each(|name| self.unlink(name));
        names
    }

    /// Removes what an operator means, with the pool's rules, or only lists it.
    pub(crate) fn evict(&mut self, what: &Evict, dry_run: bool) -> Vec<BlockHash> {
        let roots = self.entries.values().filter(|entry| entry.key.parent.is_none());
        let roots: Vec<BlockHash> = match what {
            Evict::All => roots.map(|entry| entry.key.name).collect(),
            Evict::Owner(owner) => roots.filter(|entry| entry.key.owner == *owner).map(|entry| entry.key.name).collect(),
            Evict::Prompt(chain) => self.unshared(chain).into_iter().collect(),
        };
        let names: Vec<BlockHash> = roots.iter().flat_map(|root| self.subtree(root)).collect();
        if !dry_run {
            names.iter().rev().for_each(|name| self.unlink(name));
        }
        names
    }

    /// The records that have left since the last call.
    pub(crate) fn take_removed(&mut self) -> Vec<Key> {
        core::mem::take(&mut self.removed)
    }

    /// The first block of a prompt that no other prompt continues.
    fn unshared(&self, chain: &[BlockHash]) -> Option<BlockHash> {
        let held = chain.iter().take_while(|name| self.has(name)).count();
        let own_children = |at: usize| if at + 1 == chain.len() { usize::MAX } else { usize::from(at + 1 < held) };
        let unshared = (0..held).rev().take_while(|at| self.entries[&chain[*at]].children.len() <= own_children(*at));
        unshared.last().map(|at| chain[at])
    }

    /// A block and its descendants, parents first.
    fn subtree(&self, root: &BlockHash) -> Vec<BlockHash> {
        let mut names: Vec<BlockHash> = self.has(root).then_some(*root).into_iter().collect();
        let mut at = 0;
        while let Some(name) = names.get(at) {
            names.extend_from_slice(&self.entries[name].children);
            at += 1;
        }
        names
    }

    fn shrink(&mut self) {
        let victim = |share: &Share, bytes_max| share.leaves.first().filter(|_| share.bytes > bytes_max).map(|rank| rank.2);
        for tenant in self.tenants.keys().copied().collect::<Vec<_>>() {
            while let Some(name) = self.tenants.get(&tenant).and_then(|own| victim(own, self.quotas.of(tenant))) {
                self.unlink(&name);
            }
        }
        while let Some(name) = victim(&self.all, self.bytes_max) {
            self.unlink(&name);
        }
    }

    fn link(&mut self, entry: Entry) {
        let Key { name, parent, owner } = entry.key;
        for share in [&mut self.all, self.tenants.entry(owner).or_default()] {
            share.bytes += entry.bytes;
            share.leaves.insert((entry.retained, entry.used, name));
        }
        self.entries.insert(name, entry);
        parent.iter().for_each(|parent| self.update(parent, |entry| entry.children.push(name)));
    }

    /// Removes a leaf. Its parent inherits its last use.
    fn unlink(&mut self, name: &BlockHash) {
        let Entry { key, bytes, used, retained, .. } = self.entries.remove(name).expect("leaves are entries");
        let own = self.tenants.entry(key.owner).or_default();
        for share in [&mut self.all, &mut *own] {
            share.bytes -= bytes;
            share.leaves.remove(&(retained, used, *name));
        }
        if own.bytes == 0 {
            self.tenants.remove(&key.owner);
        }
        if let Some(parent) = &key.parent {
            self.update(parent, |entry| {
                entry.children.retain(|child| child != name);
                entry.used = entry.used.max(used);
            });
        }
        self.removed.push(key);
    }

    /// Changes an entry, and its place among the leaves with it.
    fn update(&mut self, name: &BlockHash, change: impl FnOnce(&mut Entry)) {
        let Some(entry) = self.entries.get_mut(name) else { return };
        let before = (entry.retained, entry.used, *name);
        change(entry);
        for share in [&mut self.all, self.tenants.entry(entry.key.owner).or_default()] {
            share.leaves.remove(&before);
            if entry.children.is_empty() {
                share.leaves.insert((entry.retained, entry.used, *name));
            }
        }
    }

    /// Asserts every invariant. O(n log n).
    pub(crate) fn check(&self) {
        for (name, entry) in &self.entries {
            let parent = entry.key.parent.map(|parent| self.entries.get(&parent));
            assert!(parent.is_none_or(|parent| parent.is_some_and(|p| p.children.contains(name))), "{name} outlived its parent");
            assert_eq!(self.all.leaves.contains(&(entry.retained, entry.used, *name)), entry.children.is_empty());
        }
        assert_eq!(self.all.bytes, self.entries.values().map(|entry| entry.bytes).sum::<u64>());
        assert_eq!(self.all.leaves.len(), self.tenants.values().map(|own| own.leaves.len()).sum::<usize>());
        assert!(self.all.bytes <= self.bytes_max, "the tier holds {} bytes", self.all.bytes);
        assert!(self.tenants.iter().all(|(owner, own)| own.bytes <= self.quotas.of(*owner)), "a tenant exceeds its quota");
    }
}

/// Only the end of a retained prefix needs a stamp: passes lifetimes up to the parents, which come first in `blocks`.
fn inherit(mut blocks: Vec<Kept>) -> Vec<Kept> {
    let mut from_children: BTreeMap<BlockHash, u64> = BTreeMap::new();
    for block in blocks.iter_mut().rev() {
        block.left_us = block.left_us.max(from_children.remove(&block.key.name).unwrap_or(0));
        if let Some(parent) = block.key.parent.filter(|_| block.left_us > 0) {
            let left_us = from_children.entry(parent).or_default();
            *left_us = block.left_us.max(*left_us);
        }
    }
    blocks.retain(|block| block.left_us > 0);
    blocks
}
