//! Loads a history from this node's disk before its KV transfer gets slots, so that the sender leaves those blocks out.

use alloc::collections::BTreeMap;

use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, Time};
use millrace_types::message::OpenTransfer;

use super::Node;
use super::loads::{Purpose, Sources};
use crate::batch::Wanted;

/// Loads at a time. A further KV transfer brings all that the pool lacks.
const PRELOADS_MAX: usize = 64;

#[derive(Debug)]
struct Preload {
    link: LinkNo,
    open: OpenTransfer,
    since: Time,
    /// Of its hold and its load. The attempt's own id may name a sequence by the time that a read ends.
    id: AttemptId,
}

#[derive(Debug, Default)]
pub(super) struct Preloads(BTreeMap<AttemptId, Preload>);

impl Preloads {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}

impl Node {
    /// A sender asks for slots.
    pub(super) fn on_open(&mut self, link: LinkNo, open: OpenTransfer) {
        let attempt = open.assignment.ticket.attempt;
        if let Some(preload) = self.preloads.0.get_mut(&attempt) {
            // The sender has lost its first link.
            return (preload.link, preload.open) = (link, open);
        }
        let is_disk_slower = open.assignment.options.reads.decode_skips_disk;
        let may_load = self.preloads.len() < PRELOADS_MAX && !self.gateways.contains_key(&attempt) && !is_disk_slower;
        let Some(disk) = self.stores.disk().filter(|_| may_load && self.refusal(&open).is_none()) else {
            return self.reserve(link, open);
        };
        let (owner, names) = (open.assignment.ticket.tenant_key.owner(), self.batch.names_of(&open.assignment));
        let (stored, cached) = (disk.prefix(&names), self.batch.pool().prefix(&names));
        if stored <= cached {
            return self.reserve(link, open);
        }
        let id = self.loader().fresh_id();
        // The windows that decoding needs come with the transfer.
        let wanted = Wanted { least: cached, ..Wanted::whole(owner, &names[..stored], stored) };
        let Some(chain) = self.batch.hold(id, wanted) else { return self.reserve(link, open) };
        self.preloads.0.insert(attempt, Preload { link, open, since: self.now, id });
        self.with_loader(|loader| loader.begin(id, Purpose::Transfer, chain, Sources::storage(0)));
    }

    /// The load has ended, and the pool caches what it brought.
    pub(super) fn on_preloaded(&mut self, id: AttemptId) {
        let Some((_, preload)) = self.preloads.0.extract_if(.., |_, preload| preload.id == id).next() else { return };
        let Preload { link, mut open, since, .. } = preload;
        let ticket = &mut open.assignment.ticket;
        ticket.budget_us = ticket.budget_us.saturating_sub(self.now.since(since));
        self.batch.release_for_reuse(id);
        self.reserve(link, open);
        self.batch.release(id);
    }

    /// The sender on `link` has given up one KV transfer, or all.
    pub(super) fn end_preloads(&mut self, link: LinkNo, only: Option<AttemptId>) {
        let is_over = |attempt: &AttemptId, preload: &mut Preload| preload.link == link && only.is_none_or(|only| only == *attempt);
        for id in alloc::vec::Vec::from_iter(self.preloads.0.extract_if(.., is_over).map(|(_, preload)| preload.id)) {
            self.loader().cancel(id);
            self.batch.release(id);
        }
    }
}
