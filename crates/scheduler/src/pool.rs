//! The paged allocator and its prefix cache: which slot holds which block, who may still read it, what goes first when room is needed.
//!
//! A slot is *free* (nothing in it), *in use* (somebody holds a reference, or a cached block that follows it is in use),
//! *pinned* (cached, read by nobody, and to be kept) or *evictable* (cached, read by nobody). Cached blocks form trees by their parents: a block is cached only while the one before it is,
//! so eviction takes leaves first, the least recently used of them. A [`SlotRef`] whose generation has passed has no effect.
//! The pool knows nothing of tokens, sequences or bytes. Idea: vLLM's block pool and SGLang's radix cache, one table for both.

mod ends;
mod forks;
mod left;
mod shares;
mod spare;
mod tiers;
mod unwritten;
mod upkeep;
mod windows;

use alloc::collections::{BTreeSet, VecDeque};
use alloc::vec::Vec;

pub(crate) use ends::EndedTurn;
use hashbrown::{HashMap, HashSet};
use millrace_types::identity::Owner;
use millrace_types::ids::toggle;
use millrace_types::ids::{BlockHash, Generation, Slot, SlotRef};
use millrace_types::message::BlockOp;
use millrace_types::planted::{Bug, planted};
pub(crate) use spare::Demand;
pub use upkeep::Resident;
pub use windows::PageOp;

/// What became of a [`Pool::publish`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Published {
    /// The block can be found from now on.
    Stored,
    /// The name is cached already, in this slot or another: nothing changed.
    Duplicate,
    /// The block before it is not cached, so nobody could find this one: nothing changed.
    Orphan,
    /// The reference has passed, or nobody holds the slot: nothing changed, and counted.
    Stale,
}

/// How full a pool is, in slots: `free + evictable + pinned + in_use == total`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolStats {
    /// All slots.
    pub total: u32,
    /// Holding nothing.
    pub free: u32,
    /// Cached, read by nobody: given out on demand.
    pub evictable: u32,
    /// Cached, read by nobody, and never given out while the pin lasts.
    pub pinned: u32,
    /// Referenced, or cached before a block that is.
    pub in_use: u32,
    /// Holding a block that can be found, in use or not.
    pub cached: u32,
    /// References that had passed when they were used, since the start.
    pub stale_refs: u64,
}

/// A block that can be found.
#[derive(Clone, Copy, Debug)]
struct Cached {
    name: BlockHash,
    owner: Owner,
    /// Counts as in use whoever reads it.
    pinned: bool,
    /// Slot of the block before it; stays put, since a parent outlives its children.
    parent: Option<u32>,
    /// Blocks before it in its chain.
    depth: u32,
    /// Cached blocks right after this one.
    children: u32,
    /// Those of them that are in use.
    busy_children: u32,
    /// Its children, as a doubly linked list of slots.
    first_child: Option<u32>,
    next_sibling: Option<u32>,
    previous_sibling: Option<u32>,
    /// Its session has moved to another node.
    is_left: bool,
    /// Whether it is retained or protected, so that a release needs no lookup.
    eviction_class: u8,
    /// Storage has yet to write it.
    is_unwritten: bool,
    /// Its children that are unwritten, or that lead to an unwritten block.
    guarded_children: u32,
}

#[derive(Clone, Debug, Default)]
struct Entry {
    generation: u32,
    refs: u32,
    block: Option<Cached>,
    /// When the last reference was dropped, on the pool's own counter.
    used: u64,
}

impl Entry {
    fn busy(&self) -> bool {
        self.refs > 0 || self.block.is_some_and(|b| b.pinned && !planted(Bug::EvictPinned) || b.busy_children > 0)
    }

    fn leaf(&self) -> bool {
        self.block.is_some_and(|b| b.children == 0)
    }

    /// Counts a child that has come into use. True when this block has, with it.
    fn gain_busy_child(&mut self) -> bool {
        let was_busy = self.busy();
        self.block.as_mut().expect("a parent outlives its children").busy_children += 1;
        !was_busy
    }
}

/// All slots of one node.
#[derive(Debug)]
pub struct Pool {
    entries: Vec<Entry>,
    free: Vec<u32>,
    by_name: HashMap<BlockHash, u32>,
    /// The checksum of those block hashes, as the KV index computes it.
    digest: u128,
    /// Evictable slots without cached children, by `used`.
    leaves: BTreeSet<(u64, u32)>,
    evictable: u32,
    /// Names to be pinned, cached or not.
    pins: HashSet<BlockHash>,
    /// Blocks that are.
    pinned: u32,
    /// Those of them that nobody references.
    pinned_idle: u32,
    /// Names to be evicted last, cached or not.
    retained: HashSet<BlockHash>,
    /// The ends of the working set's histories, cached or not, with how many end there. They are evicted even after the retained blocks.
    protected: HashMap<BlockHash, u32>,
    /// Blocks that their sessions have left.
    left: u32,
    /// Whether a block is unwritten when it is cached.
    guards_new_blocks: bool,
    /// The evictable blocks that are unwritten, or that lead to an unwritten block.
    guarded_idle: u32,
    clock: u64,
    stale_refs: u64,
    ops: VecDeque<BlockOp>,
    /// Where the model has sliding-window layers.
    pages: Option<windows::WindowPages>,
}

impl Pool {
    /// A pool of `slots` free slots.
    #[must_use]
    pub fn new(slots: u32) -> Self {
        Self {
            entries: alloc::vec![Entry::default(); slots as usize],
            free: (0..slots).rev().collect(),
            // With this much room the table never grows, which would stall the node.
            by_name: HashMap::with_capacity(2 * slots as usize),
            digest: 0,
            leaves: BTreeSet::new(),
            evictable: 0,
            pins: HashSet::new(),
            pinned: 0,
            pinned_idle: 0,
            retained: HashSet::new(),
            protected: HashMap::new(),
            left: 0,
            guards_new_blocks: false,
            guarded_idle: 0,
            clock: 0,
            stale_refs: 0,
            ops: VecDeque::new(),
            pages: None,
        }
    }

    /// Gives out `n` slots with one reference each, evicting cached blocks when free slots do not suffice; `None`, and nothing is evicted, when
    /// those do not either. Each giving-out raises the slot's generation. O(n log slots).
    pub fn alloc(&mut self, n: u32) -> Option<Vec<SlotRef>> {
        self.has_room(n as usize, 0).then(|| (0..n).map(|_| self.give()).collect())
    }

    fn give(&mut self) -> SlotRef {
        let free = if planted(Bug::SlotTwice) { self.free.last().copied() } else { self.free.pop() };
        let slot = free.unwrap_or_else(|| self.evict());
        let entry = &mut self.entries[slot as usize];
        // After 2^32 giving-outs of one slot a generation returns; no reference lives that long.
        entry.generation = entry.generation.wrapping_add(u32::from(!planted(Bug::GenerationKept)));
        entry.refs = 1;
        let at = SlotRef { slot: Slot(slot), generation: Generation(entry.generation) };
        self.back(slot);
        at
    }

    /// Takes the least recently used leaf out of the cache and returns its slot.
    fn evict(&mut self) -> u32 {
        let (_, slot) = self.first_written_leaf().expect("an evictable block has an evictable leaf below it");
        self.take_out(slot);
        slot
    }

    /// Takes an evictable leaf out of the cache; its slot is the caller's.
    fn take_out(&mut self, slot: u32) {
        self.unmark_left(slot);
        self.mark_unwritten(slot, false);
        let entry = &mut self.entries[slot as usize];
        let block = entry.block.take().expect("leaves are cached");
        self.leaves.remove(&(entry.used, slot));
        self.by_name.remove(&block.name);
        self.digest = toggle(self.digest, &block.name);
        self.evictable -= 1;
        self.vacate(slot);
        self.forget_window(&block.name);
        if !planted(Bug::EvictionUnsaid) {
            self.ops.push_back(BlockOp::Evicted(block.name));
        }
        if let Some(parent) = block.parent {
            self.unlink(parent, &block);
            let entry = &mut self.entries[parent as usize];
            entry.block.as_mut().expect("a parent outlives its children").children -= 1;
            if !entry.busy() && entry.leaf() {
                self.leaves.insert((entry.used, parent));
            }
        }
    }

    /// How many of the leading `names`, which are one chain, are cached. Takes nothing and marks nothing as used. O(log names), since a block is
    /// cached only while the one before it is.
    #[must_use]
    pub fn prefix(&self, names: &[BlockHash]) -> usize {
        names.partition_point(|name| self.by_name.contains_key(name))
    }

    /// Takes a reference on each block of the longest leading run of `names` that is cached.
    pub fn acquire(&mut self, names: &[BlockHash]) -> Vec<SlotRef> {
        let mut run: Vec<SlotRef> = Vec::new();
        for name in names {
            let Some(slot) = self.find_after(run.last().map(|parent| parent.slot.0), name) else { break };
            let entry = &mut self.entries[slot as usize];
            let was_busy = entry.busy();
            entry.refs += u32::from(!planted(Bug::HitUnheld));
            self.pinned_idle -= u32::from(entry.refs == 1 && entry.block.is_some_and(|b| b.pinned));
            run.push(SlotRef { slot: Slot(slot), generation: Generation(entry.generation) });
            if !was_busy {
                self.enter_use(slot);
            }
        }
        run
    }

    /// Takes one more reference on a slot that somebody holds.
    pub(crate) fn share(&mut self, at: SlotRef) {
        assert!(self.holds(at), "only a held slot is shared");
        self.entries[at.slot.0 as usize].refs += 1;
    }

    /// From now on the block in `at` can be found under `name`, behind the block `parent` (`None` for a first block); it is `owner`'s.
    pub fn publish(&mut self, at: SlotRef, parent: Option<BlockHash>, name: BlockHash, owner: Owner) -> Published {
        let slot = at.slot.0;
        if !self.holds(at) {
            self.stale_refs += 1;
            return Published::Stale;
        }
        if self.by_name.contains_key(&name) {
            self.note_duplicate(slot, name);
            return Published::Duplicate;
        }
        let parent = match parent.map(|p| self.by_name.get(&p).copied()) {
            Some(None) => return Published::Orphan,
            Some(found) => found,
            None => None,
        };
        let pinned = self.born_pinned(parent, &name);
        self.pinned += u32::from(pinned);
        let eviction_class = self.eviction_class(&name);
        let depth = parent.and_then(|parent| self.entries[parent as usize].block).map_or(0, |parent| parent.depth + 1);
        let entry = &mut self.entries[slot as usize];
        assert!(entry.block.is_none(), "slot {slot} holds another block already: content never changes within a generation");
        entry.block = Some(Cached {
            name,
            owner,
            pinned,
            parent,
            depth,
            children: 0,
            busy_children: 0,
            first_child: None,
            next_sibling: None,
            previous_sibling: None,
            is_left: false,
            eviction_class,
            is_unwritten: false,
            guarded_children: 0,
        });
        self.by_name.insert(name, slot);
        self.digest = toggle(self.digest, &name);
        self.ops.push_back(BlockOp::Stored(name));
        self.requeue_window(slot);
        if let Some(parent) = parent {
            self.link(parent, slot);
            let entry = &mut self.entries[parent as usize];
            entry.block.as_mut().expect("parents are cached").children += 1;
            if entry.gain_busy_child() {
                self.enter_use(parent);
            }
        }
        self.mark_unwritten(slot, self.guards_new_blocks);
        Published::Stored
    }

    /// Drops one reference. At none, a published block stays cached and becomes evictable, any other slot is free again.
    /// A passed generation, or a slot that nobody holds (a second release), has no effect and is counted;
    /// while others still hold the slot a second release cannot be told from a first.
    pub fn release(&mut self, at: SlotRef) {
        if !self.holds(at) {
            self.stale_refs += 1;
            return;
        }
        let slot = at.slot.0;
        self.clock += 1;
        let used = self.stamp(slot, self.clock);
        let entry = &mut self.entries[slot as usize];
        entry.refs -= 1;
        entry.used = used;
        if entry.refs > 0 {
            return;
        }
        self.pinned_idle += u32::from(entry.block.is_some_and(|b| b.pinned));
        if entry.block.is_none() {
            self.free.push(slot);
            self.vacate(slot);
        } else if !entry.busy() {
            self.leave_use(slot);
        }
    }

    /// Whether `at` is current and somebody holds it.
    fn holds(&self, at: SlotRef) -> bool {
        self.entries.get(at.slot.0 as usize).is_some_and(|e| e.generation == at.generation.0 && e.refs > 0)
    }

    /// A cached block that was idle is in use now; so is all before it. Amortised O(log slots): each level changes only when its first user comes.
    fn enter_use(&mut self, slot: u32) {
        let mut next = Some(slot);
        while let Some(slot) = next {
            self.evictable -= 1;
            self.guarded_idle -= u32::from(self.block(slot).is_guarded());
            self.unmark_left(slot);
            let entry = &self.entries[slot as usize];
            // A block with an idle child was no leaf.
            if entry.block.is_some_and(|block| block.children <= block.busy_children) && !planted(Bug::EvictInUse) {
                self.leaves.remove(&(entry.used, slot));
            }
            let parent = entry.block.expect("only cached blocks are idle").parent;
            next = parent.filter(|&parent| self.entries[parent as usize].gain_busy_child());
        }
    }

    /// A cached block has lost its last user; so may those before it.
    fn leave_use(&mut self, slot: u32) {
        let mut next = Some(slot);
        while let Some(slot) = next {
            self.evictable += 1;
            self.guarded_idle += u32::from(self.block(slot).is_guarded());
            let entry = &self.entries[slot as usize];
            if entry.leaf() {
                self.leaves.insert((entry.used, slot));
            }
            next = entry.block.expect("only cached blocks become evictable").parent.filter(|&parent| {
                let entry = &mut self.entries[parent as usize];
                entry.block.as_mut().expect("a parent outlives its children").busy_children -= 1;
                !entry.busy()
            });
        }
    }

    /// How full the pool is.
    #[must_use]
    pub fn stats(&self) -> PoolStats {
        let (total, free) = (self.entries.len() as u32, self.free.len() as u32);
        PoolStats {
            total,
            free,
            evictable: self.evictable,
            pinned: self.pinned_idle,
            in_use: total - free - self.evictable - self.pinned_idle,
            cached: self.by_name.len() as u32,
            stale_refs: self.stale_refs,
        }
    }

    /// The next change of what is cached, in the order of happening. To be drained after every call that changes the pool: that is its bound.
    pub fn poll(&mut self) -> Option<BlockOp> {
        self.ops.pop_front()
    }

    /// All cached blocks, in the order of their slots; equals the sum of all changes up to now, polled or not. O(slots).
    pub fn cached_names(&self) -> impl Iterator<Item = BlockHash> + '_ {
        self.entries.iter().filter_map(|entry| entry.block.map(|b| b.name))
    }

    /// References held on a slot.
    #[must_use]
    pub fn refs(&self, slot: Slot) -> u32 {
        self.entries.get(slot.0 as usize).map_or(0, |e| e.refs)
    }

    /// Asserts every invariant: conservation, counters, names, leaf order. O(slots log slots), for tests and the simulator.
    pub fn check(&self) {
        let mut seen = alloc::vec![false; self.entries.len()];
        for &slot in &self.free {
            assert!(!core::mem::replace(&mut seen[slot as usize], true), "slot {slot} is free twice");
            let entry = &self.entries[slot as usize];
            assert!(entry.refs == 0 && entry.block.is_none(), "slot {slot} is free and not empty");
        }
        let mut children = alloc::vec![(0u32, 0u32); self.entries.len()];
        let (mut idle, mut idle_leaves, mut cached) = (0, 0, 0);
        for (slot, entry) in self.entries.iter().enumerate() {
            let Some(block) = entry.block else {
                assert!(entry.refs > 0 || seen[slot], "slot {slot} is lost");
                continue;
            };
            cached += 1;
            assert_eq!(block.eviction_class, self.eviction_class(&block.name), "the eviction class of slot {slot}");
            assert_eq!(self.by_name.get(&block.name), Some(&(slot as u32)), "the name of slot {slot} leads elsewhere");
            if let Some(parent) = block.parent {
                assert!(self.entries[parent as usize].block.is_some(), "slot {slot} outlived its parent {parent}");
                children[parent as usize].0 += 1;
                children[parent as usize].1 += u32::from(entry.busy());
            }
            if !entry.busy() {
                idle += 1;
                idle_leaves += usize::from(entry.leaf());
                assert_eq!(self.leaves.contains(&(entry.used, slot as u32)), entry.leaf(), "slot {slot} and the eviction order");
            }
        }
        for (slot, entry) in self.entries.iter().enumerate() {
            let counted = entry.block.map_or((0, 0), |b| (b.children, b.busy_children));
            assert_eq!(counted, children[slot], "children of slot {slot}");
        }
        assert_eq!((idle, idle_leaves, cached), (self.evictable, self.leaves.len(), self.by_name.len()));
        assert_eq!(self.digest, self.by_name.keys().fold(0, toggle));
        let stats = self.stats();
        let in_use = self.entries.iter().filter(|e| e.busy()).count() as u32;
        assert_eq!(stats.in_use + stats.pinned, in_use, "conservation: {stats:?}");
        self.check_pins();
        self.check_left();
        self.check_unwritten();
    }
}
