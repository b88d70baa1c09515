//! Sliding windows between nodes: which peers accept a transfer without the pages before the window, and the driver's page table.
//!
//! A peer of protocol 2 expects every page, and one before protocol 5 every recurrent state.
//! Whether a prompt may drop pages must be known before it is computed, so the first long
//! prompt for a decode node waits until that node has been dialed.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::ops::Range;

use super::{LinkNo, Node, NodeOutput};
use crate::batch::{Chain, SchedulerInput};
use crate::identity::Owner;
use crate::ids::{AttemptId, BlockHash, Time};
use crate::layout::Windows;
use crate::message::Assignment;
use crate::pool::PageOp;
use crate::tier::Medium;
use crate::transfer::Skip;
use crate::version::Version;

/// A shorter continuation on the disk is taken for an answer that the next turn has rewritten.
const BRANCH_TOKENS_MIN: usize = 2048;

#[derive(Debug, Default)]
pub(super) struct Negotiation {
    /// Links whose peer accepts [`window_from`](crate::message::OpenTransfer::window_from).
    pub(super) links: BTreeSet<LinkNo>,
    /// Prompts that wait for a dial, and since when.
    pub(super) waiting: BTreeMap<AttemptId, (Assignment, Time)>,
}

impl Node {
    pub(super) fn negotiate_windows(&mut self, link: LinkNo, version: Version) {
        let needed = if self.batch.pool().windows().is_some_and(Windows::are_states) { Version::V5 } else { Version::V3 };
        self.negotiation.links.extend((version >= needed).then_some(link));
    }

    /// Passes on what has become valuable to the tiers, and what no longer is.
    pub(super) fn sync_windows(&mut self) {
        if self.batch.pool().windows().is_none() {
            return;
        }
        for name in self.batch.take_valued_windows() {
            self.tiers.stores.iter_mut().for_each(|store| store.offer_window(name));
        }
        let superseded = self.batch.take_superseded_windows();
        self.tiers.stores.iter_mut().for_each(|store| store.drop_windows(self.now, &superseded));
    }

    /// The windows that the largest storage tier could hold; at least one.
    pub(super) fn storable_windows(&self) -> usize {
        let config = &self.tiers.config;
        let bytes = [config.disk, config.shared].into_iter().flatten().map(|limits| limits.bytes).max().unwrap_or(0);
        let window_bytes = config.record_bytes - config.bare_record_bytes.unwrap_or(0);
        usize::try_from(bytes / window_bytes.max(1)).map_or(usize::MAX / 2, |windows| windows.clamp(1, usize::MAX / 2))
    }

    /// A request with this chain has arrived, and the tiers have heard what it asks to retain. The windows at its places count as used.
    pub(super) fn note_places(&mut self, attempt: AttemptId, owner: Owner, chain: &[BlockHash]) {
        let tiers = &mut self.tiers;
        let is_leased = |name: &BlockHash| {
            tiers.retention.left_us(self.now, name) > 0 || tiers.stores.iter().any(|store| store.retains(self.now, name))
        };
        self.batch.note_leased(attempt, chain.partition_point(is_leased));
        for &blocks in self.batch.places(attempt) {
            for store in &mut tiers.stores {
                store.on_place_used(self.now, owner, &chain[..blocks]);
            }
        }
        self.drain_stores();
    }

    /// For a fetch of the blocks `asked` of a chain, with windows from block `window_from` on: `None` if this node has those windows.
    /// Otherwise the longest prefix at whose end it has windows, which the asker can fetch instead.
    pub(super) fn shorter_fetch(&self, chain: &[BlockHash], asked: Range<usize>, window_from: usize) -> Option<usize> {
        let windows = self.batch.pool().windows()?;
        let has = |block: usize| block < asked.start || self.has_window(chain, block);
        if asked.end == chain.len() && (window_from..asked.end).all(has) {
            return None;
        }
        Some(windows.longest_hit(asked.end, has)).filter(|blocks| *blocks < chain.len())
    }

    /// Tells the scheduler if a prompt leaves a chain of the disk at a branch point.
    pub(super) fn note_stored_branch(&mut self, attempt: AttemptId, chain: &Chain) {
        let Some((windows, disk)) = self.batch.pool().windows().zip(self.tiers.store(Medium::Disk)) else { return };
        let Some(index) = disk.index() else { return };
        let stored = &chain.names[..index.prefix(&chain.names)];
        let Some(last) = stored.last().filter(|_| stored.len() > chain.cached) else { return };
        let lacks_window = !(self.window_before(stored.len())..stored.len()).all(|block| disk.has_window(stored, block));
        if lacks_window || index.is_continued_by(last, BRANCH_TOKENS_MIN.div_ceil(windows.block_tokens())) {
            self.batch.note_branch(attempt, stored.len());
        }
    }

    /// Passes an assignment to the scheduler, now or when its decode node has been dialed.
    pub(super) fn enqueue(&mut self, assignment: Assignment) {
        let ticket = &assignment.ticket;
        let slides = self.batch.pool().windows().is_some_and(|windows| windows.first_needed(ticket.tokens.len()) > 0);
        match assignment.decode_node().filter(|_| slides).and_then(|source| self.link_to(&source)) {
            Some(None) => _ = self.negotiation.waiting.insert(ticket.attempt, (assignment, self.now)),
            link => self.add_for(link.flatten(), assignment),
        }
    }

    /// A dial has ended, with a link or without.
    pub(super) fn on_receiver_dialed(&mut self, name: &str, link: Option<LinkNo>) {
        let is_for = |assignment: &Assignment| assignment.ticket.decode.as_ref().is_some_and(|peer| peer.name == name);
        let waiting: Vec<_> = self.negotiation.waiting.extract_if(.., |_, (assignment, _)| is_for(assignment)).collect();
        for (_, (mut assignment, since)) in waiting {
            assignment.ticket.budget_us = assignment.ticket.budget_us.saturating_sub(self.now.since(since));
            self.add_for(link, assignment);
        }
    }

    fn add_for(&mut self, link: Option<LinkNo>, assignment: Assignment) {
        let (attempt, keep_windows) = (assignment.ticket.attempt, link.is_some_and(|link| !self.negotiation.links.contains(&link)));
        self.batch.feed(self.now, SchedulerInput::Add { assignment, keep_windows });
        self.note_use(attempt);
    }

    /// What a transfer leaves out when windowed layers start at block `from`.
    pub(super) fn skip(&self, from: usize) -> Skip {
        self.batch.pool().windows().map(|windows| windows.skip(from)).unwrap_or_default()
    }

    /// The first block whose windowed pages a prefix of so many blocks needs.
    pub(super) fn window_before(&self, blocks: usize) -> usize {
        self.batch.pool().windows().map_or(0, |windows| windows.first_needed(blocks * windows.block_tokens()))
    }

    /// The leading blocks of a sequence's chain that are worth reading from the disk, if it has the first `have` and other sources
    /// reach up to block `later`. The blocks before the end of a load need their windows.
    pub(super) fn usable_on_disk(&self, names: &[BlockHash], have: usize, later: usize) -> usize {
        let Some(disk) = self.tiers.store(Medium::Disk) else { return 0 };
        let stored = disk.index().map_or(0, |index| index.extent(names, have).end);
        let has = |block: usize| block < have || disk.has_window(names, block);
        match self.batch.pool().windows() {
            None => stored,
            Some(_) if later > stored => (self.window_before(later)..stored).find(|block| !has(*block)).unwrap_or(stored),
            Some(windows) => windows.longest_hit(stored, has),
        }
    }

    /// What the load or the hold `id` does without.
    pub(super) fn load_skip(&self, id: AttemptId) -> Skip {
        self.skip(self.batch.load_window_from(id))
    }

    /// Has the driver bring its page table up to date. Comes before any action that reads or writes KV.
    pub(super) fn map_pages(&mut self) {
        self.batch.take_page_ops().into_iter().for_each(|ops| self.on_pages(ops));
    }

    pub(super) fn on_pages(&mut self, ops: Vec<PageOp>) {
        for op in &ops {
            let (PageOp::Set { slot, .. } | PageOp::MoveWindow { to: slot, .. }) = op else { continue };
            self.upkeep.forget(*slot);
            self.tiers.stores.iter().for_each(|store| store.on_remapped(*slot));
        }
        self.effects.push_back(NodeOutput::Pages(ops));
    }
}
