//! A hit on a model with sliding windows or states can end only where the blocks before its end have their windows. Storage keeps a
//! window only while the pool counts it as valuable, so a stored chain may be longer than its longest hit.

use alloc::vec::Vec;
use core::ops::Range;

use millrace_types::identity::Owner;
use millrace_types::ids::{AttemptId, BlockHash};

use super::Stores;
use crate::batch::{Batch, Chain};
use crate::node::NodeOutput;
use crate::node::context::Context;
use crate::node::geometry::Geometry;
use crate::pool::PageOp;
use crate::tier::Medium;

/// A shorter continuation on the disk is taken for an answer that the next turn has rewritten.
const BRANCH_TOKENS_MIN: usize = 2048;

impl Stores {
    /// Whether the pool or the disk has the window of a block of a chain.
    pub fn has_window(&self, batch: &Batch, chain: &[BlockHash], block: usize) -> bool {
        let disk = self.store(Medium::Disk);
        batch.pool().has_window(&chain[block]) || disk.is_some_and(|disk| disk.has_window(chain, block))
    }

    /// For a fetch of the blocks `asked` of a chain, with windows from block `window_from` on: `None` if this node has those windows.
    /// Otherwise the longest prefix at whose end it has windows, which the asker can fetch instead.
    pub fn shorter_fetch(&self, batch: &Batch, chain: &[BlockHash], asked: Range<usize>, window_from: usize) -> Option<usize> {
        let windows = batch.pool().windows()?;
        let has = |block: usize| block < asked.start || self.has_window(batch, chain, block);
        if asked.end == chain.len() && (window_from..asked.end).all(has) {
            return None;
        }
        Some(windows.longest_hit(asked.end, has)).filter(|blocks| *blocks < chain.len())
    }

    /// The leading blocks of a sequence's chain that are worth reading from the disk, if it has the first `have` and other sources
    /// reach up to block `later`. The blocks before the end of a load need their windows.
    pub fn usable_on_disk(&self, geometry: &Geometry, names: &[BlockHash], have: usize, later: usize) -> usize {
        let Some(disk) = self.store(Medium::Disk) else { return 0 };
        let stored = disk.index().map_or(0, |index| index.extent(names, have).end);
        let has = |block: usize| block < have || disk.has_window(names, block);
        match &geometry.windows {
            None => stored,
            Some(_) if later > stored => (geometry.window_before(later)..stored).find(|block| !has(*block)).unwrap_or(stored),
            Some(windows) => windows.longest_hit(stored, has),
        }
    }

    /// Tells the scheduler if a prompt leaves a chain of the disk at a branch point.
    pub fn note_branch(&self, cx: &mut Context, attempt: AttemptId, chain: &Chain) {
        let Some((windows, disk)) = cx.geometry.windows.as_ref().zip(self.store(Medium::Disk)) else { return };
        let Some(index) = disk.index() else { return };
        let stored = &chain.names[..index.prefix(&chain.names)];
        let Some(last) = stored.last().filter(|_| stored.len() > chain.cached) else { return };

        let lacks_window = !(cx.geometry.window_before(stored.len())..stored.len()).all(|block| disk.has_window(stored, block));
        if lacks_window || index.is_continued_by(last, BRANCH_TOKENS_MIN.div_ceil(windows.block_tokens())) {
            cx.batch.note_branch(attempt, stored.len());
        }
    }

    /// Has the driver bring its page table up to date. Comes before any output that reads or writes KV.
    pub fn map_pages(&self, cx: &mut Context) {
        if let Some(ops) = cx.batch.take_page_ops() {
            self.on_pages(cx, ops);
        }
    }

    /// Passes changes of the page table to the driver. A write or a digest of a block whose pages change no longer counts.
    pub fn on_pages(&self, cx: &mut Context, ops: Vec<PageOp>) {
        for op in &ops {
            let (PageOp::Set { slot, .. } | PageOp::MoveWindow { to: slot, .. }) = op else { continue };
            cx.upkeep.forget(*slot);
            for store in &self.tiers {
                store.on_remapped(*slot);
            }
        }
        cx.effects.push_back(NodeOutput::Pages(ops));
    }

    /// Passes on which windows have become valuable, and which no longer are.
    pub(super) fn sync_windows(&mut self, cx: &mut Context) {
        if cx.geometry.windows.is_none() {
            return;
        }
        for name in cx.batch.take_valued_windows() {
            for store in &mut self.tiers {
                store.offer_window(name);
            }
        }
        let superseded = cx.batch.take_superseded_windows();
        for store in &mut self.tiers {
            store.drop_windows(cx.now, &superseded);
        }
    }

    /// The windows that the largest tier could hold; at least one.
    pub(super) fn storable_windows(&self) -> usize {
        let config = &self.config;
        let bytes = [config.disk, config.shared].into_iter().flatten().map(|limits| limits.bytes).max().unwrap_or(0);
        let window_bytes = config.record_bytes - config.bare_record_bytes.unwrap_or(0);
        usize::try_from(bytes / window_bytes.max(1)).map_or(usize::MAX / 2, |windows| windows.clamp(1, usize::MAX / 2))
    }

    /// A request with this chain has arrived, and the tiers have heard what it asks to retain. The windows at its places count as used.
    pub(super) fn note_places(&mut self, cx: &mut Context, attempt: AttemptId, owner: Owner, chain: &[BlockHash]) {
        let now = cx.now;
        let is_leased =
            |name: &BlockHash| self.retention.left_us(now, name) > 0 || self.iter().any(|store| store.retains(now, name));
        cx.batch.note_leased(attempt, chain.partition_point(is_leased));

        for &blocks in cx.batch.places(attempt) {
            for store in &mut self.tiers {
                store.on_place_used(now, owner, &chain[..blocks]);
            }
        }
        self.drain(cx);
    }
}
