//! Sliding windows between nodes: which peers accept a transfer without the pages before the window, and the driver's page table.
//!
//! A peer of protocol 2 expects every page. Whether a prompt may drop pages must be known before it is computed, so the first long
//! prompt for a decode node waits until that node has been dialed.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use super::{Action, LinkNo, Node};
use crate::batch::{Batch, BatchConfig};
use crate::ids::{AttemptId, Time};
use crate::layout::Windows;
use crate::message::{Join, Options, Role, Source, Ticket};
use crate::pool::PageOp;
use crate::transfer::Skip;
use crate::version::Version;

#[derive(Debug, Default)]
pub(super) struct Negotiation {
    /// Links whose peer knows [`Frame::OpenWindow`](crate::message::Frame::OpenWindow).
    pub(super) links: BTreeSet<LinkNo>,
    /// Prompts that wait for a dial, and since when.
    pub(super) waiting: BTreeMap<AttemptId, (Ticket, Options, Time)>,
}

impl Node {
    /// A node whose sliding-window layers keep only their window ([`Batch::with_windows`]). Its driver must handle every [`Action`].
    #[must_use]
    pub fn with_windows(join: Join, batch: BatchConfig, windows: Windows, slots: u32) -> Self {
        Self { batch: Batch::with_windows(batch.clone(), windows, slots), ..Self::new(join, batch) }
    }

    /// Tells the protocol version of a link that this node dialed, before [`Input::Dialed`](super::Input::Dialed). Otherwise it counts as 2.
    pub fn link_version(&mut self, link: LinkNo, version: Version) {
        self.negotiation.links.extend((version >= Version::V3).then_some(link));
    }

    /// Passes an assigned ticket to the batch, now or when its decode node has been dialed.
    pub(super) fn enqueue(&mut self, ticket: Ticket, options: Options) {
        let slides = self.batch.pool().windows().is_some_and(|windows| windows.first_needed(ticket.tokens.len()) > 0);
        match ticket.decode.clone().filter(|_| slides).and_then(|peer| self.link_to(&Source::new(peer, Role::Decode))) {
            Some(None) => _ = self.negotiation.waiting.insert(ticket.attempt, (ticket, options, self.now)),
            link => self.add_for(link.flatten(), ticket, options),
        }
    }

    /// A dial has ended, with a link or without.
    pub(super) fn on_receiver_dialed(&mut self, name: &str, link: Option<LinkNo>) {
        let is_for = |ticket: &Ticket| ticket.decode.as_ref().is_some_and(|peer| peer.name == name);
        let waiting: Vec<_> = self.negotiation.waiting.extract_if(.., |_, (ticket, ..)| is_for(ticket)).collect();
        for (_, (mut ticket, options, since)) in waiting {
            ticket.budget_us = ticket.budget_us.saturating_sub(self.now.since(since));
            self.add_for(link, ticket, options);
        }
    }

    fn add_for(&mut self, link: Option<LinkNo>, ticket: Ticket, options: Options) {
        let attempt = ticket.attempt;
        if link.is_some_and(|link| !self.negotiation.links.contains(&link)) {
            self.batch.add_whole(self.now, ticket, options);
        } else {
            self.batch.add(self.now, ticket, options);
        }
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

    /// What the load or the hold `id` does without.
    pub(super) fn load_skip(&self, id: AttemptId) -> Skip {
        self.skip(self.batch.load_window_from(id))
    }

    /// Has the driver bring its page table up to date. Comes before any action that reads or writes KV.
    pub(super) fn map_pages(&mut self) {
        let ops: Vec<PageOp> = core::iter::from_fn(|| self.batch.poll_page_op()).collect();
        for op in &ops {
            let (PageOp::Set { slot, .. } | PageOp::MoveWindow { to: slot, .. }) = op;
            self.upkeep.forget(*slot);
        }
        self.effects.extend((!ops.is_empty()).then_some(Action::Pages(ops)));
    }
}
