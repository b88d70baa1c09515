//! The memory of a model with sliding-window layers, counted in pages.
//!
//! Every block has its pages of the other layers. Its *window*, the pages of the windowed layers, is optional and has references of
//! its own. Both come out of one budget, so neither kind can run out while the other has room. An idle window stays cached. One that
//! a sequence only passed through is evicted before anything else; one that ends a likely prefix ages like a block.
//! Recurrent states are windows of one block.
//! Idea: vLLM's hybrid KV cache manager.

use alloc::collections::{BTreeSet, VecDeque};
use alloc::vec::Vec;
use core::ops::Range;

use millrace_types::identity::Owner;
use millrace_types::ids::{BlockHash, Slot, SlotRef};
use millrace_types::layout::Windows;

use super::ends::Ends;
use super::shares::Shares;
use super::{Pool, PoolStats};

/// A change of which pages a physical block has. The driver applies these to its KV memory, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageOp {
    /// From now on the block has these pages and no others. Those that it had before keep their bytes.
    Set {
        /// The block.
        slot: Slot,
        /// Whether it has the pages of layers without a window.
        full: bool,
        /// Whether it has those of windowed layers.
        window: bool,
    },
    /// The pages of windowed layers go, with their bytes, to a block that has none.
    MoveWindow {
        /// Loses them.
        from: Slot,
        /// Gets them.
        to: Slot,
    },
    /// The block's recurrent states are about to lose their pages. An engine that has newer ones must not write them back.
    Discard {
        /// The block.
        slot: Slot,
    },
}

/// An idle window's place in the eviction order: whether it is valuable, its last use, its slot.
pub(super) type Turn = (bool, u64, u32);

#[derive(Clone, Copy, Debug, Default)]
struct Window {
    refs: u32,
    /// It ends a prefix that later prompts are likely to share.
    valuable: bool,
    used: u64,
    turn: Option<Turn>,
    /// The tenant in whose share it counts.
    owner: Option<Owner>,
    /// Its block is complete, but another slot is cached under this hash.
    duplicate: Option<BlockHash>,
}

/// The windows of a pool's blocks.
#[derive(Debug)]
pub(super) struct WindowPages {
    windows: Windows,
    /// Pages of the pool, of a block without its window, and of a window.
    total: usize,
    per_block: usize,
    per_window: usize,
    /// What the pool's size is reported as.
    reported_blocks: usize,
    by_slot: Vec<Option<Window>>,
    present: usize,
    /// Windows of pinned blocks, referenced or not, and those of them that are not.
    pinned: BTreeSet<u32>,
    pinned_idle: BTreeSet<u32>,
    evictable: BTreeSet<Turn>,
    /// The valuable ones among them that storage has yet to write.
    guarded: BTreeSet<u32>,
    /// Windows that have become valuable after their block was cached, until storage hears of them.
    valued: BTreeSet<u32>,
    ops: VecDeque<PageOp>,
    shares: Shares,
    pub(super) ends: Ends,
}

impl WindowPages {
    const fn of(&self, blocks: usize, windows: usize) -> usize {
        blocks * self.per_block + windows * self.per_window
    }

    fn window(&mut self, slot: u32) -> &mut Window {
        self.by_slot[slot as usize].as_mut().expect("the block has its window")
    }

    fn dequeue(&mut self, slot: u32) {
        if let Some(window) = &mut self.by_slot[slot as usize]
            && let Some(turn) = window.turn.take()
        {
            self.evictable.remove(&turn);
            if let Some(owner) = window.owner.take() {
                self.shares.remove(owner, &turn);
            }
        }
        self.guarded.remove(&slot);
        self.pinned.remove(&slot);
        self.pinned_idle.remove(&slot);
    }

    fn remove(&mut self, slot: u32) {
        self.dequeue(slot);
        self.valued.remove(&slot);
        self.present -= usize::from(self.by_slot[slot as usize].take().is_some());
    }

    /// Takes the value from a slot's window, if it has one. False if somebody holds that.
    pub(super) fn devalue(&mut self, slot: u32) -> bool {
        let Some(window) = &mut self.by_slot[slot as usize] else { return true };
        window.valuable &= window.refs > 0;
        window.refs == 0
    }

    /// The windows that the pool's memory could hold.
    pub(super) fn windows_max(&self) -> usize {
        self.total / self.per_window
    }

    /// The idle valuable windows that a tenant may keep at the cost of others, beside its marked ones.
    fn share(&self, owner: Owner) -> usize {
        (self.windows_max() / 2).saturating_sub(self.ends.irreplaceable(owner))
    }

    fn tell(&mut self, slot: u32, full: bool) {
        self.ops.push_back(PageOp::Set { slot: Slot(slot), full, window: self.by_slot[slot as usize].is_some() });
    }
}

impl Pool {
    /// A pool of `slots` physical blocks, with the memory of `total` pages. Also returns the blocks of the longest sequence that
    /// fits, up to `context_blocks`.
    pub(crate) fn with_windows(windows: Windows, total: usize, slots: u32, context_blocks: usize) -> (Self, usize) {
        let (per_block, per_window) = (windows.full_pages(), windows.window_pages());
        let longest = windows.longest_in(total, context_blocks.min(slots as usize));
        let pages = WindowPages {
            windows,
            total,
            per_block,
            per_window,
            reported_blocks: longest.max(total / (per_block + per_window)),
            by_slot: alloc::vec![None; slots as usize],
            present: 0,
            pinned: BTreeSet::new(),
            pinned_idle: BTreeSet::new(),
            evictable: BTreeSet::new(),
            guarded: BTreeSet::new(),
            valued: BTreeSet::new(),
            ops: VecDeque::new(),
            shares: Shares::default(),
            ends: Ends::default(),
        };
        (Self { pages: Some(pages), ..Self::new(slots) }, longest)
    }

    pub(crate) fn windows(&self) -> Option<&Windows> {
        self.pages.as_ref().map(|pages| &pages.windows)
    }

    pub(crate) fn poll_page_op(&mut self) -> Option<PageOp> {
        self.pages.as_mut()?.ops.pop_front()
    }

    /// Whether so many blocks and windows can be given out now.
    pub(crate) fn has_room(&self, blocks: usize, windows: usize) -> bool {
        self.has_room_after_writes(blocks + self.guarded_idle as usize, windows + self.guarded_windows())
    }

    /// The idle windows that wait for a write before they can be evicted.
    pub(super) fn guarded_windows(&self) -> usize {
        self.pages.as_ref().map_or(0, |pages| pages.guarded.len())
    }

    /// Whether so many blocks and windows can be given out once storage has written what it lacks.
    pub(crate) fn has_room_after_writes(&self, blocks: usize, windows: usize) -> bool {
        let idle = self.free.len() + self.evictable as usize;
        let fits = |pages: &WindowPages| {
            pages.of(self.entries.len() - idle + blocks, pages.present - pages.evictable.len() + windows) <= pages.total
        };
        blocks <= idle && self.pages.as_ref().is_none_or(fits)
    }

    /// Whether they could be, if the only user were a sequence that holds the cached blocks `hit` and their windows `held`.
    pub(crate) fn fits_alone(&self, hit: &[BlockHash], held: Range<usize>) -> impl Fn(usize, usize) -> bool {
        let slots = self.reach(hit) - hit.len();
        let pinned = self.reach(hit) - self.reach(&[]);
        let own = (hit.len() - pinned, held.end.min(hit.len()).saturating_sub(held.start.max(pinned)));
        move |blocks, windows| {
            let fits = |pages: &WindowPages| {
                pages.of(self.pinned as usize + own.0 + blocks, pages.pinned.len() + own.1 + windows) <= pages.total
            };
            blocks <= slots && self.pages.as_ref().is_none_or(fits)
        }
    }

    /// The longest cached prefix of a chain that has the windows which the token after it reads.
    pub(crate) fn hit(&self, names: &[BlockHash]) -> usize {
        let blocks = self.prefix(names);
        self.windows().map_or(blocks, |windows| windows.longest_hit(blocks, |block| self.has_window(&names[block])))
    }

    /// The longest cached prefix of a chain that has all its windows from block `from` on.
    pub(crate) fn hit_from(&self, names: &[BlockHash], from: usize) -> usize {
        let blocks = self.prefix(names);
        if self.pages.is_none() { blocks } else { (from..blocks).find(|block| !self.has_window(&names[*block])).unwrap_or(blocks) }
    }

    /// Whether a block is cached with its window.
    pub(crate) fn has_window(&self, name: &BlockHash) -> bool {
        self.pages.as_ref().zip(self.by_name.get(name)).is_some_and(|(pages, slot)| pages.by_slot[*slot as usize].is_some())
    }

    /// Whether a block is cached with a window that ends a likely prefix.
    pub(crate) fn has_valuable_window(&self, name: &BlockHash) -> bool {
        let window = self.pages.as_ref().zip(self.by_name.get(name)).and_then(|(pages, slot)| pages.by_slot[*slot as usize]);
        window.is_some_and(|window| window.valuable)
    }

    /// A block that is about to be cached ends a likely prefix, so that storage takes its window with it.
    pub(crate) fn value_window(&mut self, at: SlotRef) {
        let is_new = self.entries[at.slot.0 as usize].block.is_none();
        if let Some(window) = self.pages.as_mut().and_then(|pages| pages.by_slot[at.slot.0 as usize].as_mut()) {
            window.valuable |= is_new;
        }
    }

    /// The cached blocks whose windows have become valuable since the last call.
    pub(crate) fn take_valued(&mut self) -> Vec<BlockHash> {
        let slots = self.pages.as_mut().map(|pages| core::mem::take(&mut pages.valued)).unwrap_or_default();
        slots.into_iter().filter_map(|slot| Some(self.entries[slot as usize].block?.name)).collect()
    }

    /// Takes a reference on the window of a block that the caller holds. One that is not there yet needs [room](Self::has_room),
    /// and must be filled before the block is published.
    pub(crate) fn take_window(&mut self, at: SlotRef) {
        let (Some(pages), slot) = (&mut self.pages, at.slot.0) else { return };
        let is_new = pages.by_slot[slot as usize].is_none();
        pages.by_slot[slot as usize].get_or_insert_default().refs += 1;
        pages.present += usize::from(is_new);
        self.requeue_window(slot);
        if is_new {
            assert!(self.entries[slot as usize].block.is_none(), "a cached block gets only a complete window");
            self.back(slot);
        }
    }

    /// Drops a reference on a window, before that on its block. At none, the window of a cached block stays cached. That of a
    /// duplicate goes to the cached block if that has none, so that a prefix which was recomputed for its windows can be hit again.
    pub(crate) fn release_window(&mut self, at: SlotRef, valuable: bool) {
        let (Some(pages), mut slot) = (&mut self.pages, at.slot.0) else { return };
        self.clock += 1;
        let window = pages.window(slot);
        (window.refs, window.used) = (window.refs - 1, self.clock);
        if self.entries[slot as usize].block.is_none() {
            let cached = window.duplicate.and_then(|name| self.by_name.get(&name).copied());
            pages.remove(slot);
            match cached {
                Some(to) if pages.by_slot[to as usize].is_none() => {
                    pages.by_slot[to as usize] = Some(Window::default());
                    pages.present += 1;
                    pages.ops.push_back(PageOp::MoveWindow { from: Slot(slot), to: Slot(to) });
                }
                _ => {
                    pages.ops.extend(pages.windows.are_states().then_some(PageOp::Discard { slot: Slot(slot) }));
                    pages.tell(slot, true);
                }
            }
            let Some(cached) = cached else { return };
            slot = cached;
        }
        if valuable && !pages.window(slot).valuable {
            pages.valued.insert(slot);
        }
        let window = pages.window(slot);
        (window.valuable, window.used) = (window.valuable || valuable, self.clock);
        if let Some(block) = self.entries[slot as usize].block.filter(|_| valuable) {
            pages.ends.name(block.name, block.owner, self.clock);
        }
        self.requeue_window(slot);
    }

    /// If a block is cached with its window, that is valuable and has just been used.
    pub(crate) fn refresh_window(&mut self, name: &BlockHash) {
        let Some(&slot) = self.by_name.get(name) else { return };
        let owner = self.block(slot).owner;
        let Some(pages) = &mut self.pages else { return };
        let Some(window) = &mut pages.by_slot[slot as usize] else { return };
        self.clock += 1;
        window.used = self.clock;
        if !core::mem::replace(&mut window.valuable, true) {
            pages.valued.insert(slot);
        }
        pages.ends.name(*name, owner, self.clock);
        self.requeue_window(slot);
    }

    /// Moves a block's cached window to the end of the eviction order. A turn can still supersede it.
    pub(super) fn touch_window(&mut self, name: &BlockHash) {
        let Some(&slot) = self.by_name.get(name) else { return };
        let Some(window) = self.pages.as_mut().and_then(|pages| pages.by_slot[slot as usize].as_mut()) else { return };
        self.clock += 1;
        window.used = self.clock;
        self.requeue_window(slot);
    }

    /// How full the pool is. With windows the unit is a share of its pages, chosen so that the total is the longest sequence that
    /// fits, if that is more than the whole blocks that its memory holds.
    pub(crate) fn reported_stats(&self) -> PoolStats {
        let stats = self.stats();
        let Some(pages) = &self.pages else { return stats };
        let referenced = pages.present - pages.evictable.len() - pages.pinned_idle.len();
        let mut left = pages.reported_blocks;
        let mut share = |blocks: u32, windows: usize| {
            let share = (pages.of(blocks as usize, windows) * pages.reported_blocks).div_ceil(pages.total).min(left);
            left -= share;
            share as u32
        };
        let (in_use, pinned) = (share(stats.in_use, referenced), share(stats.pinned, pages.pinned_idle.len()));
        let evictable = share(stats.evictable, pages.evictable.len());
        PoolStats { total: pages.reported_blocks as u32, free: left as u32, evictable, pinned, in_use, ..stats }
    }

    /// The blocks that the pool's memory holds with all their pages.
    pub(super) fn whole_blocks(&self) -> u32 {
        self.pages.as_ref().map_or(self.entries.len(), |pages| pages.total / pages.of(1, 1)) as u32
    }

    /// The blocks without a window that fit into the free pages.
    pub(super) fn free_history_blocks(&self) -> u32 {
        let free_slots = self.free.len();
        let Some(pages) = &self.pages else { return free_slots as u32 };
        let free_pages = pages.total.saturating_sub(pages.of(self.entries.len() - free_slots, pages.present));
        free_slots.min(free_pages / pages.of(1, 0).max(1)) as u32
    }

    /// The free pages, and those of the windows that are evicted before anything else.
    pub(super) fn spare_pages(&self) -> usize {
        let Some(pages) = &self.pages else { return 0 };
        let passed = pages.evictable.iter().take_while(|(is_valuable, ..)| !is_valuable).count();
        pages.total.saturating_sub(pages.of(self.entries.len() - self.free.len(), pages.present - passed))
    }

    /// Evicts until the pages that `slot` has just been given exist.
    pub(super) fn back(&mut self, slot: u32) {
        while let Some(pages) = &mut self.pages {
            if pages.of(self.entries.len() - self.free.len(), pages.present) <= pages.total {
                return pages.tell(slot, true);
            }
            let leaf = self.first_written_leaf();
            let Some(pages) = &mut self.pages else { return };
            let is_first = |(valuable, used, _): &&Turn| !*valuable || leaf.is_none_or(|(leaf_used, _)| *used < leaf_used);
            let window = pages.evictable.iter().find(|(.., slot)| !pages.guarded.contains(slot));
            let window = window.filter(is_first).copied();
            let loser = match window {
                Some((is_valuable, _, victim)) => is_valuable.then_some(victim),
                None => leaf.map(|(_, victim)| victim),
            };
            let excess = loser.and_then(|loser| self.excess_window(self.block(loser).owner));
            if let Some(victim) = excess.or(window.map(|(.., victim)| victim)) {
                self.evict_window(victim);
            } else {
                let victim = self.evict();
                self.free.push(victim);
            }
        }
    }

    /// The window that goes instead of a block or a window of `loser`, because its tenant has more than its share.
    fn excess_window(&self, loser: Owner) -> Option<u32> {
        let pages = self.pages.as_ref()?;
        let (owner, turns) = pages.shares.largest()?;
        if owner == loser || turns.len() <= pages.share(owner) {
            return None;
        }
        turns.iter().map(|(.., slot)| *slot).find(|slot| !pages.guarded.contains(slot))
    }

    fn evict_window(&mut self, slot: u32) {
        if let Some(pages) = &mut self.pages {
            pages.remove(slot);
            pages.tell(slot, true);
        }
        let name = self.block(slot).name;
        self.forget_window(&name);
    }

    /// A block has lost its window, or has been evicted.
    pub(super) fn forget_window(&mut self, name: &BlockHash) {
        if let Some(pages) = &mut self.pages {
            pages.ends.on_evicted(name);
        }
    }

    /// See [`Self::requeue_window`]. The block need not be cached.
    pub(super) fn requeue_window_of(&mut self, name: &BlockHash) {
        if let Some(&slot) = self.by_name.get(name) {
            self.requeue_window(slot);
        }
    }

    /// A slot holds nothing any more.
    pub(super) fn vacate(&mut self, slot: u32) {
        if let Some(pages) = &mut self.pages {
            pages.remove(slot);
            pages.tell(slot, false);
        }
    }

    /// The complete block in `slot` is cached elsewhere already.
    pub(super) fn note_duplicate(&mut self, slot: u32, name: BlockHash) {
        if let Some(window) = self.pages.as_mut().and_then(|pages| pages.by_slot[slot as usize].as_mut()) {
            window.duplicate = Some(name);
        }
    }

    /// Puts a block's window where its references, its pin and its retention say.
    pub(super) fn requeue_window(&mut self, slot: u32) {
        let Some(window) = self.pages.as_ref().and_then(|pages| pages.by_slot[slot as usize]) else { return };
        let (block, used) = (self.entries[slot as usize].block, self.stamp(slot, window.used));
        let Some(pages) = &mut self.pages else { return };
        pages.dequeue(slot);
        if block.is_some_and(|block| block.pinned) {
            pages.pinned.insert(slot);
            pages.pinned_idle.extend((window.refs == 0).then_some(slot));
        } else if window.refs == 0 {
            let turn = (window.valuable, if window.valuable { used } else { window.used }, slot);
            pages.window(slot).turn = Some(turn);
            pages.evictable.insert(turn);
            if window.valuable && block.is_some_and(|block| block.is_unwritten) {
                pages.guarded.insert(slot);
            }
            if let Some(block) = block.filter(|block| window.valuable && !pages.ends.is_irreplaceable(&block.name)) {
                pages.window(slot).owner = Some(block.owner);
                pages.shares.insert(block.owner, turn, pages.share(block.owner));
            }
        }
    }

    /// Asserts what must hold of windows, given the references that their users hold on each slot's.
    pub(crate) fn check_windows(&self, refs: &[u32]) {
        let Some(pages) = &self.pages else { return };
        assert!(pages.of(self.entries.len() - self.free.len(), pages.present) <= pages.total, "more pages than the pool has");
        assert_eq!(pages.by_slot.iter().flatten().count(), pages.present);
        let (mut evictable, mut pinned) = (0, 0);
        for (slot, (window, entry)) in pages.by_slot.iter().zip(&self.entries).enumerate() {
            assert_eq!(window.map_or(0, |window| window.refs), refs[slot], "references on the window of slot {slot}");
            let Some(window) = window else { continue };
            let is_pinned = entry.block.is_some_and(|block| block.pinned);
            assert!(window.refs <= entry.refs && (window.refs > 0 || entry.block.is_some()), "slot {slot} has a stray window");
            assert_eq!(window.turn.is_some_and(|turn| pages.evictable.contains(&turn)), window.refs == 0 && !is_pinned);
            assert_eq!(pages.pinned_idle.contains(&(slot as u32)), window.refs == 0 && is_pinned);
            (evictable, pinned) = (evictable + usize::from(window.turn.is_some()), pinned + usize::from(is_pinned));
        }
        assert_eq!((evictable, pinned), (pages.evictable.len(), pages.pinned.len()));
        pages.ends.check();
    }
}
