//! Which records a tier holds, and which go first. As in the pool, blocks form trees: a record is kept only while its parent is, and
//! eviction takes the least recently used leaf of the tenants above their share. Retained leaves go last. The records of a
//! [run](super::run) share one last use.
//!
//! A removal of any size is only noted at first, and [`Index::reap`] carries it out a little at a time.

mod gaps;
mod open;
mod runs;
mod strays;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::ids::BlockHash;
use millrace_types::message::{Evict, LossReason};
use millrace_types::planted::{Bug, planted};

pub(crate) use self::gaps::{Extent, Loss, Repair};
pub(crate) use self::open::{Kept, Listed};
use self::runs::{Place, RUNS_MAX, Run, RunId, Runs};
use self::strays::Strays;
use super::run::Location;
use super::{Key, Quotas};

/// A leaf's place in the eviction order: whether it is retained, then its last use. It is the last block of its run.
type Rank = (bool, u64, RunId);

/// The size and the leaves of all records, or of one tenant's.
#[derive(Clone, Debug, Default)]
struct Share {
    bytes: u64,
    blocks: usize,
    leaves: BTreeSet<Rank>,
}

/// The end of a run, or all of it, that has left the index.
#[derive(Clone, Debug)]
pub(crate) struct Cut {
    /// The first record that has left, and where it was.
    pub first: Key,
    pub location: Location,
    pub names: Vec<BlockHash>,
    /// Those of them that had a window record.
    pub windows: Vec<Key>,
    /// Why its blocks have left; `None` if they could not be found before either.
    pub loss: Option<LossReason>,
}

impl Cut {
    const fn whole(run: Key, record_bytes: u64, names: Vec<BlockHash>) -> Self {
        Self { first: run, location: Location { run, index: 0, record_bytes }, names, windows: Vec::new(), loss: None }
    }

    fn of(run: Run) -> Self {
        let windows = run.window_keys(0);
        Self { windows, ..Self::whole(run.key(0), run.record_bytes, run.names) }
    }
}

/// Blocks with all that continues them.
#[derive(Debug)]
pub(crate) struct Subtrees {
    roots: Vec<Place>,
    pub blocks: u64,
}

/// The records of a tier.
#[derive(Clone, Debug)]
pub struct Index {
    bytes_max: u64,
    quotas: Quotas,
    window_bytes: u64,
    runs: Runs,
    /// Each run that has a parent, after that block.
    links: BTreeSet<(Place, RunId)>,
    /// The others.
    roots: BTreeSet<(Owner, RunId)>,
    all: Share,
    tenants: BTreeMap<Owner, Share>,
    clock: u64,
    /// The clock when the tier was opened.
    opened: u64,
    /// What is to be removed, from the back, and whether a lowered limit may be exceeded.
    doomed: Vec<(Place, LossReason)>,
    may_exceed: bool,
    cuts: Vec<Cut>,
    /// Records that wait to be written again. They keep those after them.
    damaged_blocks: usize,
    /// Blocks that were removed to make room.
    displaced: u64,
    strays: Strays,
    /// The last blocks of the runs that were cut short while the tier was down. A gap that ends with one was never written.
    pub(crate) unwritten_ends: BTreeSet<BlockHash>,
}

impl Index {
    pub(crate) fn new(bytes_max: u64, quotas: Quotas, window_bytes: u64) -> Self {
        let (runs, links, roots, all, tenants, doomed, cuts) = Default::default();
        Self {
            bytes_max,
            quotas,
            window_bytes,
            runs,
            links,
            roots,
            all,
            tenants,
            clock: 0,
            opened: 0,
            doomed,
            may_exceed: false,
            cuts,
            damaged_blocks: 0,
            displaced: 0,
            strays: Strays::default(),
            unwritten_ends: BTreeSet::new(),
        }
    }

    /// Whether it holds this block.
    #[must_use]
    pub fn has(&self, name: &BlockHash) -> bool {
        self.runs.find(name).is_some()
    }

    /// How many leading blocks of a chain it holds.
    #[must_use]
    pub fn prefix(&self, chain: &[BlockHash]) -> usize {
        self.readable_end(chain, 0)
    }

    /// All blocks.
    pub fn names(&self) -> impl Iterator<Item = BlockHash> + '_ {
        self.runs.iter().flat_map(|(_, run)| run.names.iter().copied())
    }

    /// For a walk that takes several turns: the blocks of run `number`, and how many come before them in their chain. `None` after
    /// the last run.
    pub(crate) fn run(&self, number: u32) -> Option<(&[BlockHash], u32)> {
        self.runs.ids().contains(&number).then(|| (&self.runs[number].names[..], self.runs[number].depth))
    }

    /// The same for the run that begins with a block, with its tenant.
    pub(crate) fn run_from(&self, first: &BlockHash) -> Option<(Owner, &[BlockHash], u32)> {
        let run = &self.runs[self.runs.find(first)?.run()];
        Some((run.owner, &run.names, run.depth))
    }

    pub(crate) fn bytes_by_tenant(&self) -> impl Iterator<Item = (Owner, u64)> + '_ {
        self.tenants.iter().map(|(owner, share)| (*owner, share.bytes))
    }

    pub(crate) fn owners(&self) -> impl Iterator<Item = Owner> + '_ {
        self.tenants.keys().copied().chain(self.strays.owners())
    }

    pub(crate) const fn len(&self) -> usize {
        self.all.blocks + self.strays.blocks
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.all.bytes + self.strays.bytes
    }

    /// The index's clock, and its value at the last use of the run that is evicted next.
    pub(crate) fn clock_and_oldest_use(&self) -> (u64, Option<u64>) {
        (self.clock, self.all.leaves.first().map(|(_, used, _)| *used))
    }

    /// Where a block's record is, and whether it has a window record too.
    pub(crate) fn locate(&self, name: &BlockHash) -> Option<(Location, bool)> {
        let place = self.runs.find(name)?;
        Some(self.runs[place.run()].locate(place.at()))
    }

    fn location(&self, place: Place) -> Location {
        self.runs[place.run()].locate(place.at()).0
    }

    /// Adds a record whose parent is here, evicting others. It begins a run, or `extends` the one that ends with its parent. False
    /// if only its own chain or retained records could make room. Not while the index [is busy](Self::is_busy).
    pub(crate) fn admit(&mut self, key: Key, bytes: u64, retained: bool, extends: bool) -> bool {
        if !self.make_room(key, bytes, retained) || !extends && self.runs.len() == RUNS_MAX {
            return false;
        }
        self.strays.note_parent(key.name);
        self.clock += 1;
        let parent = key.parent.map(|parent| self.runs.find(&parent).expect("a parent is admitted first"));
        if let Some(parent) = parent.filter(|_| extends) {
            self.update(parent.run(), |index| {
                index.runs.push(parent.run(), key.name);
                index.runs.get_mut(parent.run()).retained |= u128::from(retained) << (parent.at() + 1);
            });
            return true;
        }
        let depth = parent.map_or(0, |parent| self.runs[parent.run()].depth + parent.at() as u32 + 1);
        let (id, _) =
            self.runs.add(Run { depth, retained: retained.into(), ..Run::new(key, bytes, self.clock) }, alloc::vec![key.name]);
        self.count(id, true);
        match parent {
            Some(parent) => self.update(parent.run(), |index| _ = index.links.insert((parent, id))),
            None => _ = self.roots.insert((key.owner, id)),
        }
        true
    }

    /// The same for the window record of a block that is here.
    pub(crate) fn admit_window(&mut self, key: Key, retained: bool) -> bool {
        let has_room = self.make_room(key, self.window_bytes, retained);
        if has_room {
            self.change(&key.name, |run, bit| run.windows |= bit);
        }
        has_room
    }

    /// False if the block had no window record.
    pub(crate) fn remove_window(&mut self, name: &BlockHash) -> bool {
        let had = self.locate(name).is_some_and(|(_, has_window)| has_window);
        self.change(name, |run, bit| run.windows &= !bit);
        had
    }

    fn make_room(&mut self, key: Key, bytes: u64, retained: bool) -> bool {
        loop {
            let own = self.tenants.get(&key.owner);
            let over_quota = own.map_or(0, |own| own.bytes) + bytes > self.quotas.of(key.owner);
            let victim = if over_quota && !planted(Bug::QuotaIgnored) {
                own.and_then(|own| self.first_leaf(own, key))
            } else if self.bytes() + bytes > self.bytes_max {
                if self.displace_stray() {
                    continue;
                }
                self.first_leaf_above_share(key).or_else(|| self.first_leaf(&self.all, key))
            } else {
                return true;
            };
            match victim {
                Some((is_retained, _, victim)) if retained || !is_retained => self.displace(victim),
                _ => return false,
            }
        }
    }

    /// The leaf that goes first, apart from the chain that `key` continues.
    fn first_leaf(&self, share: &Share, key: Key) -> Option<Rank> {
        let is_other = |(.., id): &Rank| ![key.parent, Some(key.name)].contains(&self.runs[*id].names.last().copied());
        share.leaves.iter().copied().find(is_other)
    }

    /// The same among the tenants that hold more than their weighted share of the tier, unless it is retained. O(tenants).
    fn first_leaf_above_share(&self, key: Key) -> Option<Rank> {
        let weights = self.quotas.weights();
        let total_weight: u64 = self.tenants.keys().map(|owner| weights.of(*owner)).sum();

        // Shares are of what the tier holds now. The writer is about to hold more, so some tenant is always above its share.
        let is_above = |owner: Owner, share: &Share| {
            let bytes = share.bytes + u64::from(owner == key.owner);
            u128::from(bytes) * u128::from(total_weight) > u128::from(self.all.bytes) * u128::from(weights.of(owner))
        };
        let above = self.tenants.iter().filter(|(owner, share)| is_above(**owner, share));
        above.filter_map(|(_, share)| self.first_leaf(share, key)).min().filter(|(is_retained, ..)| !is_retained)
    }

    pub(crate) fn set_weights(&mut self, weights: &crate::weights::Weights) {
        self.quotas = self.quotas.clone().with_weights(weights.clone());
    }

    /// Notes that what exceeds the new size is to be removed.
    pub(crate) const fn set_bytes_max(&mut self, bytes_max: u64) {
        (self.bytes_max, self.may_exceed) = (bytes_max, true);
    }

    /// The same for new quotas.
    pub(crate) fn set_quotas(&mut self, quotas: Quotas) {
        (self.quotas, self.may_exceed) = (quotas, true);
    }

    /// The last block of each chain of records that are retained or `pinned`. O(runs + pinned).
    pub(crate) fn kept_ends(&self, pinned: &BTreeSet<BlockHash>) -> impl Iterator<Item = BlockHash> {
        let is_kept = move |place: Place| self.runs[place.run()].retained & place.bit() != 0 || pinned.contains(&self.runs[place]);
        let last_retained = self.runs.iter().filter_map(|(id, run)| Some(Place::new(id, run.retained.checked_ilog2()? as usize)));
        let kept = pinned.iter().filter_map(|name| self.runs.find(name)).chain(last_retained);
        kept.filter(move |place| !self.children(*place).any(is_kept)).map(|place| self.runs[place])
    }

    /// The chains that nothing has used since the tier was opened, the newest first, by their last block and their length.
    /// One counts only if it adds `blocks_min` to the newer chains, since a session leaves a short branch with each turn. O(runs).
    pub(crate) fn unused_ends(&self, blocks_min: usize) -> impl Iterator<Item = (BlockHash, u32)> {
        let mut seen = BTreeSet::new();
        self.all.leaves.iter().rev().filter_map(move |&(_, used, leaf)| {
            let runs = core::iter::successors(Some(leaf), |id| self.parent_of(*id).map(Place::run));
            let added_blocks: usize = runs.take_while(|id| seen.insert(*id)).map(|id| self.runs[id].names.len()).sum();
            let run = &self.runs[leaf];
            let end = (*run.names.last()?, run.depth + run.names.len() as u32);
            (used < self.opened && added_blocks >= blocks_min).then_some(end)
        })
    }

    /// The tenant and the chain that ends with a record.
    pub(crate) fn chain(&self, last: BlockHash) -> Option<(Owner, Vec<BlockHash>)> {
        let last = self.runs.find(&last)?;
        let ends = Vec::from_iter(core::iter::successors(Some(last), |place| self.parent_of(place.run())));
        Some((
            self.runs[last.run()].owner,
            ends.iter().rev().flat_map(|end| &self.runs[end.run()].names[..=end.at()]).copied().collect(),
        ))
    }

    /// Marks a block as just used. That also protects the blocks before it.
    pub(crate) fn touch(&mut self, name: &BlockHash) {
        self.clock += 1;
        let now = self.clock;
        self.change(name, |run, _| run.used = now);
    }

    pub(crate) fn set_retained(&mut self, name: &BlockHash, retained: bool) {
        self.change(name, |run, bit| run.retained = if retained { run.retained | bit } else { run.retained & !bit });
    }

    /// A block and all that continues it. O(their runs).
    pub(crate) fn subtree(&self, name: &BlockHash) -> Subtrees {
        self.below(self.runs.find(name))
    }

    /// What an operator means, with the pool's rules. O(first blocks) for a tenant or for all.
    pub(crate) fn select(&self, what: &Evict) -> Subtrees {
        let (roots, share) = match what {
            Evict::All => (self.roots.range(..), Some(&self.all)),
            Evict::Owner(owner) => (self.roots.range((*owner, 0)..=(*owner, RunId::MAX)), self.tenants.get(owner)),
            Evict::Prompt(chain) => return self.below(self.unshared(chain)),
        };
        Subtrees { roots: roots.map(|(_, id)| Place::new(*id, 0)).collect(), blocks: share.map_or(0, |share| share.blocks as u64) }
    }

    /// Whether at least so many blocks continue this one. O(their runs).
    pub(crate) fn is_continued_by(&self, name: &BlockHash, blocks: usize) -> bool {
        let trees = Subtrees { roots: self.runs.find(name).into_iter().collect(), blocks: 0 };
        self.blocks(&trees).flatten().nth(blocks).is_some()
    }

    /// Their blocks, run by run and parents first.
    pub(crate) fn blocks(&self, trees: &Subtrees) -> impl Iterator<Item = &[BlockHash]> + use<'_> {
        let mut left = trees.roots.clone();
        core::iter::from_fn(move || {
            let from = left.pop()?;
            left.extend(self.links.range(from.links_onward()).map(|(_, child)| Place::new(*child, 0)));
            Some(&self.runs[from.run()].names[from.at()..])
        })
    }

    /// Notes that these are to be removed, and returns how many blocks they have.
    pub(crate) fn doom(&mut self, trees: Subtrees, reason: LossReason) -> u64 {
        self.doomed.extend(trees.roots.into_iter().map(|root| (root, reason)));
        trees.blocks
    }

    /// Whether removals have been noted and not carried out.
    pub(crate) const fn is_busy(&self) -> bool {
        !self.doomed.is_empty() || self.may_exceed || self.strays.is_due()
    }

    /// Carries out noted removals, up to about so many blocks.
    pub(crate) fn reap(&mut self, blocks_max: usize) {
        let until = self.len().saturating_sub(blocks_max);
        while (self.len() > until || until == 0)
            && let Some((from, reason)) = self.doomed.pop()
        {
            match self.links.range(from.links_onward()).next() {
                Some((_, child)) => self.doomed.extend([(from, reason), (Place::new(*child, 0), reason)]),
                // A later removal may have covered it.
                None if from.at() < self.runs[from.run()].names.len() => self.cut(from, reason),
                None => {}
            }
        }
        self.adopt_strays(blocks_max);
        if !self.may_exceed {
            return;
        }
        while self.bytes() > self.bytes_max && self.displace_stray() {}
        let victim = |share: &Share, bytes_max| share.leaves.first().filter(|_| share.bytes > bytes_max).map(|rank| rank.2);
        for tenant in self.owners().map(Some).chain([None]).collect::<Vec<_>>() {
            let own = |index: &Self, tenant| victim(index.tenants.get(&tenant)?, index.quotas.of(tenant));
            while let Some(id) = tenant.map_or_else(|| victim(&self.all, self.bytes_max), |tenant| own(self, tenant)) {
                if self.len() <= until {
                    return;
                }
                self.displace(id);
            }
        }
        self.may_exceed = false;
    }

    /// What has left since the last call, and how many of those blocks made room.
    pub(crate) fn take_cuts(&mut self) -> (Vec<Cut>, u64) {
        (core::mem::take(&mut self.cuts), core::mem::take(&mut self.displaced))
    }

    /// The first block of a prompt that no other prompt continues.
    fn unshared(&self, chain: &[BlockHash]) -> Option<Place> {
        let held = Vec::from_iter(chain.iter().map_while(|name| self.runs.find(name)));
        let is_own = |at: &usize| at + 1 == chain.len() || self.children(held[*at]).nth(usize::from(at + 1 < held.len())).is_none();
        (0..held.len()).rev().take_while(is_own).last().map(|at| held[at])
    }

    fn children(&self, place: Place) -> impl Iterator<Item = Place> {
        let next = (place.at() + 1 < self.runs[place.run()].names.len()).then(|| Place::new(place.run(), place.at() + 1));
        next.into_iter().chain(self.links.range(place.links()).map(|(_, child)| Place::new(*child, 0)))
    }

    fn parent_of(&self, id: RunId) -> Option<Place> {
        self.runs.find(&self.runs[id].parent?)
    }

    fn below(&self, root: Option<Place>) -> Subtrees {
        let trees = Subtrees { roots: root.into_iter().collect(), blocks: 0 };
        Subtrees { blocks: self.blocks(&trees).map(|names| names.len() as u64).sum(), ..trees }
    }

    /// Removes a leaf to make room.
    fn displace(&mut self, id: RunId) {
        self.displaced += 1;
        self.cut(Place::new(id, self.runs[id].names.len() - 1), LossReason::Evicted);
    }

    /// Removes the end of a run, which no other run continues. The parent of a run that is gone inherits its last use.
    fn cut(&mut self, from: Place, reason: LossReason) {
        let (id, parent, location) = (from.run(), self.parent_of(from.run()), self.location(from));
        let (run, kept) = (&self.runs[id], from.bit() - 1);
        let windows = run.window_keys(from.at());
        let mut cut = Cut { first: run.key(from.at()), location, names: Vec::new(), windows, loss: Some(reason) };
        let used = run.used;
        self.update(id, |index| {
            cut.names = index.runs.cut(from);
            let run = index.runs.get_mut(id);
            (run.retained, run.windows) = (run.retained & kept, run.windows & kept);
            run.damaged &= kept;
        });
        if from.at() == 0 {
            self.roots.remove(&(location.run.owner, id));
        }
        if let Some(parent) = parent.filter(|_| from.at() == 0) {
            self.update(parent.run(), |index| {
                index.links.remove(&(parent, id));
                index.runs.get_mut(parent.run()).used = used.max(index.runs[parent.run()].used);
            });
        }
        if let Some(earlier) =
            self.cuts.pop_if(|earlier| earlier.location.run == location.run && earlier.location.index > location.index)
        {
            cut.names.extend(earlier.names);
            cut.windows.extend(earlier.windows);
        }
        self.cuts.push(cut);
    }

    /// Changes the run of a block, which has the given bit in the run's sets.
    fn change(&mut self, name: &BlockHash, change: impl FnOnce(&mut Run, u128)) {
        if let Some(place) = self.runs.find(name) {
            self.update(place.run(), |index| change(index.runs.get_mut(place.run()), place.bit()));
        }
    }

    /// Changes a run or its links, and the shares with it.
    fn update(&mut self, id: RunId, change: impl FnOnce(&mut Self)) {
        self.count(id, false);
        change(self);
        self.count(id, true);
        if self.tenants.get(&self.runs[id].owner).is_some_and(|own| own.blocks == 0) {
            self.tenants.remove(&self.runs[id].owner);
        }
    }

    /// Adds a run to the shares, or takes it out.
    fn count(&mut self, id: RunId, adds: bool) {
        let (run, bytes, rank) = (&self.runs[id], self.bytes_of(id), self.rank(id));
        let damaged = run.damaged.count_ones() as usize;
        self.damaged_blocks = if adds { self.damaged_blocks + damaged } else { self.damaged_blocks - damaged };
        for share in [&mut self.all, self.tenants.entry(run.owner).or_default()] {
            if adds {
                (share.bytes, share.blocks) = (share.bytes + bytes, share.blocks + run.names.len());
                share.leaves.extend(rank);
            } else {
                (share.bytes, share.blocks) = (share.bytes - bytes, share.blocks - run.names.len());
                rank.iter().for_each(|rank| _ = share.leaves.remove(rank));
            }
        }
    }

    fn bytes_of(&self, id: RunId) -> u64 {
        self.runs[id].bytes(self.window_bytes)
    }

    /// `None` unless its last block is a leaf.
    fn rank(&self, id: RunId) -> Option<Rank> {
        let (run, last) = (&self.runs[id], Place::new(id, self.runs[id].names.len().checked_sub(1)?));
        self.children(last).next().is_none().then_some((run.retained & last.bit() != 0, run.used, id))
    }

    /// Asserts every invariant. O(n log n).
    pub(crate) fn check(&self) {
        for (id, run) in self.runs.iter() {
            let parent = self.parent_of(id).filter(|parent| self.links.contains(&(*parent, id)));
            assert_eq!(parent.is_some(), run.parent.is_some(), "{} outlived its parent", run.names[0]);
            assert_eq!(run.depth, parent.map_or(0, |parent| self.runs[parent.run()].depth + parent.at() as u32 + 1));
            assert!(run.names.iter().enumerate().all(|(at, name)| self.runs.find(name) == Some(Place::new(id, at))));
        }
        assert_eq!(self.roots, self.runs.iter().filter(|(_, run)| run.parent.is_none()).map(|(id, run)| (run.owner, id)).collect());
        assert_eq!(self.all.leaves, self.runs.iter().filter_map(|(id, _)| self.rank(id)).collect());
        assert_eq!(self.all.bytes, self.runs.iter().map(|(id, _)| self.bytes_of(id)).sum::<u64>());
        assert_eq!(self.damaged_blocks, self.runs.iter().map(|(_, run)| run.damaged.count_ones() as usize).sum::<usize>());
        assert_eq!(self.all.leaves.len(), self.tenants.values().map(|own| own.leaves.len()).sum::<usize>());
        assert!(self.may_exceed || self.all.bytes <= self.bytes_max, "the tier holds {} bytes", self.all.bytes);
        let is_within = |(owner, own): (&Owner, &Share)| own.bytes <= self.quotas.of(*owner);
        assert!(self.may_exceed || self.tenants.iter().all(is_within), "a tenant exceeds its quota");
    }
}
