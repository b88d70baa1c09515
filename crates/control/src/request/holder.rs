//! What a request keeps about the nodes that have its history: whom it waits for, whom it has lost, and why it computed tokens again.
//! The rules that need the cluster are in `place::holder`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use millrace_types::ids::NodeId;
use millrace_types::message::PrefillStats;

use super::RequestState;
use crate::history::{Cause, Explanation, Reason};
use crate::types::ATTEMPTS_MAX;

#[derive(Debug, Default)]
pub(super) struct Holders {
    /// The node that it waits for, and until when.
    awaited: Option<(NodeId, Instant)>,
    /// When the wait before this attempt began. A time without any usable node does not count.
    since: Option<Instant>,
    has_waited: bool,
    /// The nodes that it avoids only because a link to them broke, each with the cause of what that costs.
    out_of_contact: BTreeMap<NodeId, Cause>,
    /// Its KV transfers and fetches that have failed since it last made progress.
    pub(super) peer_failures: u16,
    /// What ended the last attempt that failed or moved.
    loss: Option<Reason>,
}

impl Holders {
    pub(super) const fn end_wait(&mut self) {
        self.awaited = None;
        self.since = None;
    }

    /// An attempt has ended, and its KV is on `node`.
    pub(super) const fn note_loss(&mut self, cause: Cause, node: NodeId) {
        self.loss = Some(Reason::on(cause, node));
    }

    /// The link to a node has broken. A node that the request avoids already has failed it in another way, or twice.
    pub(super) fn lose_contact(&mut self, node: NodeId, cause: Cause, avoided: &BTreeSet<NodeId>) {
        if !avoided.contains(&node) {
            self.out_of_contact.insert(node, cause);
        }
    }

    pub(super) fn clear_contacts(&mut self) {
        self.out_of_contact.clear();
        self.peer_failures = 0;
    }
}

impl RequestState {
    /// Whether it waits for an absent node that has its history.
    pub const fn awaits_holder(&self) -> bool {
        self.holders.awaited.is_some()
    }

    /// Explains the prompt tokens that the running attempt has computed again after the first token; `None` if they are less than a block.
    pub fn explain_recomputed(&self, stats: &PrefillStats, block_tokens: u32) -> Option<Explanation> {
        let cached_tokens = (self.usage.prompt_tokens.saturating_sub(1) / block_tokens.max(1)) * block_tokens;
        let is_retry = self.running.as_ref().is_some_and(|running| running.first > 0);
        let reason = self.holders.loss.unwrap_or(Reason::of(Cause::Unknown));
        (is_retry && stats.cached_tokens < cached_tokens).then(|| Explanation::of(stats.cached_tokens..cached_tokens, reason))
    }

    /// A sequence that moves names its source itself, and a client with its own TTFT SLO prefers a refusal to a wait.
    pub(crate) fn may_await_holder(&self) -> bool {
        self.holder.is_none() && (self.spec.ttft_max.is_none() || self.delivered() > 0)
    }

    /// Waits for `node`, for `patience` from the beginning of the wait.
    pub(crate) fn await_holder(&mut self, now: Instant, node: NodeId, patience: Duration) {
        let since = *self.holders.since.get_or_insert(now);
        self.holders.awaited = Some((node, since + patience));
        self.holders.has_waited = true;
        // There is a usable node.
        self.pause.no_nodes_since = self.pause.no_nodes_since.map(|_| now);
        self.hold(now);
    }

    /// The node that it waits for, while it has patience left.
    pub(crate) fn awaited_holder(&self, now: Instant) -> Option<NodeId> {
        self.holders.awaited.filter(|(_, until)| now < *until).map(|(node, _)| node)
    }

    /// The router is asked again, and may decide on a further wait.
    pub(crate) const fn review_holder_wait(&mut self) {
        self.holders.awaited = None;
    }

    /// How long it has waited before this attempt.
    pub(crate) fn holder_wait(&self, now: Instant) -> Duration {
        self.holders.since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// The gateway chose that wait, so it does not refuse the request for being late.
    pub(crate) const fn has_awaited_holder(&self) -> bool {
        self.holders.has_waited
    }

    /// The nodes that it avoids only because a link broke, each with the cause.
    pub(crate) const fn lost_contacts(&self) -> &BTreeMap<NodeId, Cause> {
        &self.holders.out_of_contact
    }

    pub(crate) const fn peer_failures(&self) -> u16 {
        self.holders.peer_failures
    }

    /// Its last attempt avoids every node that has failed it.
    pub(crate) fn may_return_to_holder(&self) -> bool {
        !self.holders.out_of_contact.is_empty() && !self.is_last_attempt()
    }

    pub(crate) fn stop_avoiding(&mut self, node: NodeId) {
        self.holders.out_of_contact.remove(&node);
        self.avoid.remove(&node);
    }

    /// Whether two more attempts would follow if a node gave the next one back.
    pub(crate) const fn may_be_returned(&self) -> bool {
        self.failures + 2 < ATTEMPTS_MAX
    }

    /// Whether the next attempt is its last, and the one before failed between two nodes. It then does without a KV transfer.
    pub(crate) fn must_stay_on_one_node(&self) -> bool {
        self.is_last_attempt() && self.holders.loss.is_some_and(|loss| loss.cause == Cause::TransferFailed)
    }

    const fn is_last_attempt(&self) -> bool {
        self.failures + 1 >= ATTEMPTS_MAX
    }
}
