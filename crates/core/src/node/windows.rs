//! Sliding windows between nodes: which peers accept a transfer without the pages before the window.
//!
//! A peer of protocol 2 expects every page, and one before protocol 5 every recurrent state.
//! Whether a prompt may drop pages must be known before it is computed, so the first long
//! prompt for a decode node waits until that node has been dialed.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use super::{LinkNo, Node};
use crate::batch::SchedulerInput;
use crate::ids::{AttemptId, Time};
use crate::layout::Windows;
use crate::message::Assignment;
use crate::version::Version;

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
}
