//! Which of its blocks a node with a large cache lists in the cluster's KV index (`docs/design/kv-tiers.md`).
//!
//! A listed block stands for all blocks before it, so any choice of them is correct. The node lists a *grid*: one block in
//! 1,024 tokens, and more near the start of a chain. It also lists the few by which the router finds the end of a prompt or an answer.
//! Within each kind the oldest entries go first. A node that holds few blocks lists them all.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use hashbrown::HashMap;
use millrace_types::ids::BlockHash;
use millrace_types::ids::toggle;
use millrace_types::message::{BlockOp, DELTA_OPS_MAX, Tier};
use millrace_types::planted::{Bug, planted};

use super::Stores;
use crate::batch::Batch;
use crate::node::context::Context;
use crate::publish::Publisher;
use crate::tier::{Index, TierConfig};

/// A node that can hold no more blocks lists all, and walks its disk for each digest. The KV index has room for that on every node.
const SMALL_BLOCKS_MAX: u64 = (millrace_types::limits::INDEX_BLOCKS_MAX / millrace_types::limits::NODES_MAX) as u64;
/// One part in this many of the share is kept for blocks off the grid. They never take more than [`SMALL_BLOCKS_MAX`] entries.
const END_PARTS: usize = 4;
const GRID_TOKENS: u32 = 1024;
const STRIDE_MAX: u64 = 1024;
/// Slots, runs and entries that a scan handles in one turn, about a millisecond.
const SCANNED_PER_TURN: usize = 2048;

#[derive(Clone, Copy, Debug)]
struct Entry {
    stamp: u64,
    is_grid: bool,
    tier: Tier,
}

/// Where a walk over the cache stands. It ends with the pool, whose blocks are the newest.
#[derive(Clone, Copy, Debug)]
enum Scan {
    Disk(u32),
    Pool(u32),
}

#[derive(Debug)]
pub(super) struct Listing {
    share: usize,
    /// Blocks between two of the grid: a power of two, as the router's search needs.
    stride: u32,
    /// The node has held too many blocks to list each. A long prompt that evicts some does not undo that.
    is_sparse: bool,
    entries: HashMap<BlockHash, Entry>,
    /// The blocks off the grid, then those on it, oldest first.
    by_age: [BTreeMap<u64, BlockHash>; 2],
    clock: u64,
    digest: u128,
    scan: Option<Scan>,
    ops: Vec<BlockOp>,
}

impl Listing {
    /// `None` for a node that lists all its blocks.
    pub(super) fn new(config: &TierConfig, slots: usize, block_tokens: u16) -> Option<Self> {
        let record_bytes = config.bare_record_bytes.unwrap_or(config.record_bytes).max(1);
        let capacity = slots as u64 + config.disk.map_or(0, |disk| disk.bytes / record_bytes);
        let share = config.index_share.filter(|share| capacity > SMALL_BLOCKS_MAX.min((*share).into()))?.max(1) as usize;
        let stride = stride(capacity, share).max(1 << (GRID_TOKENS / u32::from(block_tokens)).max(1).ilog2());

        // With this much room the table seldom grows, or sorts its tombstones out.
        let entries = HashMap::with_capacity(2 * share.min((SMALL_BLOCKS_MAX + 2 * capacity / u64::from(stride)) as usize));
        let (by_age, ops) = Default::default();
        Some(Self { share, stride, is_sparse: false, entries, by_age, clock: 0, digest: 0, scan: None, ops })
    }

    /// Lists a block, or makes its entry the newest.
    fn add(&mut self, name: BlockHash, is_grid: bool, tier: Tier) {
        self.clock += 1;
        let entry = Entry { stamp: self.clock, is_grid, tier };
        self.update(name, Some(tier));
        match self.entries.insert(name, entry) {
            Some(before) => _ = self.by_age[usize::from(before.is_grid)].remove(&before.stamp),
            None => {
                self.digest = toggle(self.digest, &name);
                self.ops.push(BlockOp::Stored(name));
                self.ops.extend((tier == Tier::Disk).then_some(BlockOp::ToDisk(name)));
            }
        }
        self.by_age[usize::from(entry.is_grid)].insert(entry.stamp, name);

        let off_grid = self.by_age[0].len();
        if self.entries.len() > self.share || off_grid > SMALL_BLOCKS_MAX as usize {
            let is_grid = off_grid <= (self.share / END_PARTS).min(SMALL_BLOCKS_MAX as usize);
            let oldest = *self.by_age[usize::from(is_grid)].values().next().expect("the share is exceeded");
            self.update(oldest, None);
            self.ops.pop_if(|_| planted(Bug::WithdrawalUnsaid));
        }
    }

    /// Says where a block is now, if it is listed.
    fn update(&mut self, name: BlockHash, tier: Option<Tier>) {
        let Some(entry) = self.entries.get_mut(&name).filter(|entry| Some(entry.tier) != tier) else { return };
        match tier {
            Some(Tier::Disk) => self.ops.push(BlockOp::ToDisk(name)),
            // The index has no operation for a move into the pool.
            Some(_) => self.ops.extend([BlockOp::Evicted(name), BlockOp::Stored(name)]),
            None => {
                self.by_age[usize::from(entry.is_grid)].remove(&entry.stamp);
                self.entries.remove(&name);
                self.digest = toggle(self.digest, &name);
                return self.ops.push(BlockOp::Evicted(name));
            }
        }
        entry.tier = tier.unwrap_or(entry.tier);
    }

    /// Whether a block is on the grid, and far from its withdrawal.
    fn is_fresh(&self, name: &BlockHash) -> bool {
        self.entries.get(name).is_some_and(|entry| entry.is_grid && self.clock - entry.stamp < (self.share / END_PARTS / 2) as u64)
    }

    /// Lists what the node holds, over the next turns.
    const fn begin_scan(&mut self) {
        self.scan = Some(Scan::Disk(0));
    }

    /// Begins anew, after an empty snapshot.
    fn reset(&mut self) {
        self.entries.clear();
        (self.by_age, self.digest) = Default::default();
        self.begin_scan();
    }

    pub(super) fn check(&self) {
        assert_eq!(self.entries.len(), self.by_age[0].len() + self.by_age[1].len(), "each entry has one age");
        assert!(self.entries.len() <= self.share, "the node lists more than its share");
        assert!(self.ops.is_empty(), "the KV index has not been told of a change");
    }
}

/// The least that fits the grid of so many blocks into its part of the share.
fn stride(blocks: u64, share: usize) -> u32 {
    if blocks <= share as u64 {
        1
    } else {
        blocks.div_ceil((share - share / END_PARTS) as u64).next_power_of_two().min(STRIDE_MAX) as u32
    }
}

/// The grid has at least two blocks in each doubling of the length, so that short prefixes are found too.
fn is_on_grid(depth: u32, stride: u32) -> bool {
    let blocks = depth + 1;
    blocks.is_multiple_of(stride) || blocks >> blocks.trailing_zeros() <= 3
}

/// The router's search passes the block at `depth` on its way to an end that is fewer than so many blocks after it.
const fn search_span(depth: u32) -> usize {
    1 << (depth + 1).trailing_zeros()
}

impl Stores {
    /// The blocks that the KV index should list for this node, in no order. O(those).
    pub fn listed_blocks(&self, batch: &Batch) -> Vec<BlockHash> {
        let listed = |listing: &Listing| listing.by_age.iter().flat_map(BTreeMap::values).copied().collect();
        self.listing.as_ref().map_or_else(|| self.held(batch), listed)
    }

    /// Their number and digest.
    pub fn listed_digest(&self, batch: &Batch) -> (u64, u128) {
        let Some(listing) = &self.listing else {
            if self.disk().is_none() {
                return batch.pool().cached_digest();
            }
            let held = self.held(batch);
            return (held.len() as u64, held.iter().fold(0, toggle));
        };
        (listing.entries.len() as u64, listing.digest)
    }

    /// A block has come to the pool, or has left the pool or the disk.
    fn relist(&mut self, cx: &mut Context, name: BlockHash, is_new: bool) {
        let depth = cx.batch.pool().depth(&name).filter(|_| is_new);
        let tier = self.tier_of(cx.batch, &name);
        let lists_all = self.lists_all(cx.batch);
        self.change_listing(cx, |listing| listing.is_sparse = !lists_all);
        self.change_listing(cx, |listing| match depth {
            Some(depth) if is_on_grid(depth, listing.stride) => listing.add(name, true, Tier::Device),
            Some(_) if lists_all => listing.add(name, false, Tier::Device),
            // A history that returns from the disk drops the ends of its earlier turns.
            Some(_) => listing.update(name, None),
            None => listing.update(name, tier),
        });

        // No request lists the end of a chain that was computed or loaded in the background.
        if !lists_all && cx.batch.pool().is_idle_leaf(&name) {
            let chain = cx.batch.pool().chain(name);
            self.list_end(cx, &chain);
        }
    }

    /// A request uses a chain. Renews the grid of what the node holds of it, and lists that end.
    pub fn list_chain(&mut self, cx: &mut Context, chain: &[BlockHash]) {
        let Some(stride) = self.listing.as_ref().map(|listing| listing.stride) else { return };
        let held = &chain[..chain.partition_point(|name| self.tier_of(cx.batch, name).is_some())];
        self.list_end(cx, held);

        // The start of a chain comes last, so that it is withdrawn last.
        let blocks = held.len() as u32;
        let lengths = (1..(2 * stride).min(blocks + 1)).chain((2..=blocks / stride).map(|step| step * stride));
        for depth in lengths.rev().map(|length| length - 1).filter(|depth| is_on_grid(*depth, stride)) {
            let name = held[depth as usize];
            if self.listing.as_ref().is_some_and(|listing| !listing.is_fresh(&name)) {
                self.list(cx, name, true);
            }
        }
    }

    /// Lists the blocks by which the router's search gets from the grid to the end of a chain.
    pub(super) fn list_end(&mut self, cx: &mut Context, chain: &[BlockHash]) {
        let Some(stride) = self.listing.as_ref().map(|listing| listing.stride) else { return };
        let mut blocks = chain.len();
        while blocks > 0 && !is_on_grid(blocks as u32 - 1, stride) {
            self.list(cx, chain[blocks - 1], false);
            blocks &= blocks - 1;
        }
    }

    /// Whether the node holds so few blocks that it lists each.
    fn lists_all(&self, batch: &Batch) -> bool {
        let held = self.disk().map_or(0, Index::len).max(batch.pool_stats().cached as usize);
        self.listing.as_ref().is_some_and(|listing| !listing.is_sparse && held <= listing.share.min(SMALL_BLOCKS_MAX as usize))
    }

    /// Whether a scan can go on. It waits for the log, so that few operations are pending.
    pub fn is_scan_due(&self, publisher: Option<&Publisher>) -> bool {
        self.is_scanning() && publisher.is_some_and(|publisher| publisher.has_room_for(2 * DELTA_OPS_MAX))
    }

    /// Whether the node holds blocks that it has yet to list.
    pub fn is_scanning(&self) -> bool {
        self.listing.as_ref().is_some_and(|listing| listing.scan.is_some())
    }

    /// The blocks of a new snapshot. That of a large cache is empty, and a scan lists its entries anew.
    pub fn begin_snapshot(&mut self, batch: &Batch) -> Vec<BlockHash> {
        let Some(listing) = &mut self.listing else { return self.held(batch) };
        listing.reset();
        Vec::new()
    }

    pub fn scan_some(&mut self, cx: &mut Context) {
        let Some(listing) = self.listing.as_ref().filter(|_| self.is_scan_due(cx.uplinks.publisher.as_ref())) else { return };
        let (pool, disk) = (cx.batch.pool(), self.disk());
        let stats = pool.stats();
        let stride = if self.lists_all(cx.batch) { 1 } else { listing.stride };
        let (mut scan, mut found, mut steps) = (listing.scan, Vec::new(), 0);
        while steps + found.len() < SCANNED_PER_TURN
            && let Some(at) = scan
        {
            steps += 1;
            scan = match at {
                Scan::Disk(number) => Some(disk.and_then(|disk| disk.run(number)).map_or(Scan::Pool(0), |(names, depth)| {
                    let end = depth as usize + names.len();
                    let is_listed = |depth: u32| is_on_grid(depth, stride) || depth as usize + search_span(depth) >= end;
                    found.extend(names.iter().copied().zip(depth..).filter(|(_, depth)| is_listed(*depth)));
                    Scan::Disk(number + 1)
                })),
                Scan::Pool(slot) => (slot < stats.total).then(|| {
                    let leads_to_end = |name, depth| pool.continuation(&name).nth(search_span(depth) - 1).is_none();
                    found.extend(
                        pool.cached_in(slot).filter(|&(name, depth)| is_on_grid(depth, stride) || leads_to_end(name, depth)),
                    );
                    Scan::Pool(slot + 1)
                }),
            };
        }
        let grid_stride = listing.stride;
        self.change_listing(cx, |listing| listing.scan = scan);
        found.into_iter().for_each(|(name, depth)| self.list(cx, name, is_on_grid(depth, grid_stride)));
    }

    fn list(&mut self, cx: &mut Context, name: BlockHash, is_grid: bool) {
        if let Some(tier) = self.tier_of(cx.batch, &name) {
            self.change_listing(cx, |listing| listing.add(name, is_grid, tier));
        }
    }

    pub fn tier_of(&self, batch: &Batch, name: &BlockHash) -> Option<Tier> {
        let on_disk = || self.disk().is_some_and(|disk| disk.has(name)).then_some(Tier::Disk);
        batch.resident(name).map(|_| Tier::Device).or_else(on_disk)
    }

    fn change_listing(&mut self, cx: &mut Context, change: impl FnOnce(&mut Listing)) {
        let Some(listing) = &mut self.listing else { return };
        change(listing);
        cx.announce(listing.ops.drain(..));
    }

    pub(super) fn list_pool_change(&mut self, cx: &mut Context, op: BlockOp, is_on_disk: bool) {
        let name = *op.block();
        match op {
            _ if self.listing.is_some() => self.relist(cx, name, matches!(op, BlockOp::Stored(_))),
            // The index has no operation for a move into the pool.
            BlockOp::Stored(_) if is_on_disk => cx.announce([BlockOp::Evicted(name), op]),
            BlockOp::Evicted(_) if is_on_disk => cx.announce([BlockOp::ToDisk(name)]),
            _ => cx.announce([op]),
        }
    }

    pub(super) fn list_opened_disk(&mut self, cx: &mut Context) {
        if let Some(listing) = &mut self.listing {
            return listing.begin_scan();
        }
        for name in self.held(cx.batch).into_iter().skip(cx.batch.pool_stats().cached as usize) {
            cx.announce([BlockOp::Stored(name), BlockOp::ToDisk(name)]);
        }
    }

    /// A large disk is not walked on the event loop. The node sends a new snapshot instead.
    pub(super) fn unlist_closed_disk(&mut self, cx: &mut Context, index: &Index) {
        let Some(listing) = &mut self.listing else {
            return index.names().for_each(|name| self.unlist_lost(cx, name));
        };
        if index.len() > 0 {
            listing.reset();
            if let Some(publisher) = &mut cx.uplinks.publisher {
                publisher.start_over();
            }
        }
    }

    pub(super) fn list_regained(&mut self, cx: &mut Context, name: BlockHash) {
        match &mut self.listing {
            Some(listing) => listing.begin_scan(),
            None if cx.batch.resident(&name).is_some() => {}
            None => cx.announce([BlockOp::Stored(name), BlockOp::ToDisk(name)]),
        }
    }

    pub(super) fn unlist_lost(&mut self, cx: &mut Context, name: BlockHash) {
        match self.listing {
            _ if cx.batch.resident(&name).is_some() || planted(Bug::DiskLossUnsaid) => {}
            Some(_) => self.relist(cx, name, false),
            None => cx.announce([BlockOp::Evicted(name)]),
        }
    }
}
