//! Live migration at the node that a sequence moves to: fetches its full blocks in rounds, and holds them until its KV transfer opens.
//!
//! Each round caches what it has verified. A copy that breaks off therefore leaves a prefix that the next attempt can hit.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, RequestId, Time};
use millrace_types::message::{Frame, Precopy};

use super::Node;
use super::loads::{Purpose, Sources};

/// Copies that arrive at a time. A further one is refused.
const PRECOPIES_MAX: usize = 256;
/// A round fetches at most this much, so that the KV index learns of a long copy's progress.
const ROUND_BYTES_MAX: usize = 512 << 20;
/// Blocks are held this long after a round, for the next round or the KV transfer.
const HOLD_US: u64 = 3_000_000;

#[derive(Clone, Copy, Debug)]
struct Incoming {
    attempt: AttemptId,
    link: LinkNo,
    /// Of its hold and its loads.
    id: AttemptId,
    /// `None` while a round runs, which has its own deadline.
    until: Option<Time>,
}

/// By request, because the KV transfer belongs to its next attempt.
#[derive(Debug, Default)]
pub(super) struct Precopies(BTreeMap<RequestId, Incoming>);

impl Precopies {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}

impl Node {
    /// The node on `link` starts a round.
    pub(super) fn on_precopy(&mut self, link: LinkNo, precopy: &Precopy) {
        let attempt = precopy.attempt;
        let id = self.stop_precopy(attempt.request).unwrap_or_else(|| self.loader().fresh_id());
        let takes = self.stores.is_enabled() && self.stopping.is_none() && self.precopies.len() < PRECOPIES_MAX;
        let Some(mut chain) = takes.then(|| self.batch.hold_precopy(id, precopy)).flatten() else {
            self.batch.release(id);
            return self.send(link, Frame::Precopied(attempt, None));
        };
        let end = chain.names.len().min(chain.cached + (ROUND_BYTES_MAX / self.geometry.layout.block_bytes()).max(1));
        chain.names.truncate(end);
        chain.table.truncate(end);
        self.precopies.0.insert(attempt.request, Incoming { attempt, link, id, until: None });
        if end == 0 {
            return self.on_round_loaded(id, 0);
        }
        self.with_loader(|loader| loader.begin(id, Purpose::Precopy, chain, Sources::linked(link, end)));
    }

    /// The load of a round has ended with so many leading blocks.
    pub(super) fn on_round_loaded(&mut self, id: AttemptId, blocks: usize) {
        let Some(incoming) = self.precopies.0.values_mut().find(|incoming| incoming.id == id) else { return };
        incoming.until = Some(self.now.after(HOLD_US));
        let Incoming { attempt, link, .. } = *incoming;
        self.send(link, Frame::Precopied(attempt, Some(blocks as u32)));
    }

    /// The sequence stays where it is, or has ended.
    pub(super) fn on_precopy_end(&mut self, link: LinkNo, attempt: AttemptId) {
        if self.precopies.0.get(&attempt.request).is_some_and(|incoming| (incoming.link, incoming.attempt) == (link, attempt)) {
            self.drop_precopy(attempt.request);
        }
    }

    /// A request is about to reserve its blocks here, and will find those of its copy cached.
    pub(super) fn claim_precopy(&mut self, request: RequestId) {
        if let Some(id) = self.stop_precopy(request) {
            self.batch.release_for_reuse(id);
        }
    }

    /// Heartbeats cause the turn that notices a timeout.
    pub(super) fn turn_precopies(&mut self) {
        let is_over = |incoming: &&Incoming| {
            incoming.until.is_some_and(|until| until <= self.now || !self.peers.by_link.contains_key(&incoming.link))
        };
        let over: Vec<_> = self.precopies.0.values().filter(is_over).map(|incoming| incoming.attempt.request).collect();
        over.into_iter().for_each(|request| self.drop_precopy(request));
    }

    fn drop_precopy(&mut self, request: RequestId) {
        if let Some(id) = self.stop_precopy(request) {
            self.batch.release(id);
        }
    }

    /// Ends its round, if one runs, and returns the id of its hold.
    fn stop_precopy(&mut self, request: RequestId) -> Option<AttemptId> {
        let id = self.precopies.0.remove(&request)?.id;
        self.loader().cancel(id);
        Some(id)
    }
}
