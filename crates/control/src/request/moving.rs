//! A request's live migration: what it has asked of the node that it leaves, and how often that has failed.
//!
//! [`crate::migrate`] decides when it leaves and where it goes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use millrace_types::ids::{AttemptId, NodeId};
use millrace_types::message::{Migration, Peer, Source};

use super::{Action, RequestState};

/// After so many failed copies an attempt stops first and sends its KV afterwards.
const FAILURES_MAX: usize = 3;
/// The time between a move that came to nothing and the next.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The time after a failed copy in which the gateway finds a dead target silent.
const TARGET_DOUBT: Duration = Duration::from_millis(1_250);

/// How far a live migration has come.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    #[default]
    None,
    /// The node knows that the sequence should leave.
    Asked,
    /// It waits for a target.
    Next,
    Copying(Peer),
    Paused(Peer),
}

/// What a request keeps about moving its running attempt.
#[derive(Debug, Default)]
pub(crate) struct Moving {
    pub stage: Stage,
    /// It leaves because its node is draining.
    pub is_drain: bool,
    /// The targets of failed copies.
    pub failed: BTreeSet<NodeId>,
    /// A target had no room, though its reports showed some.
    pub was_declined: bool,
    /// The node that has the copy, until the next attempt is placed.
    pub target: Option<NodeId>,
    failures: usize,
    retry: Option<Instant>,
    last_failure: Option<Instant>,
}

impl Moving {
    pub fn may_begin(&self, now: Instant) -> bool {
        self.stage == Stage::None && self.retry.is_none_or(|retry| now >= retry)
    }

    /// Whether the sequence may stop without a target. It would otherwise go to one that is full, or may be dead.
    pub(crate) fn may_stop_first(&self, now: Instant) -> bool {
        !self.was_declined && self.last_failure.is_none_or(|failure| now >= failure + TARGET_DOUBT)
    }

    pub(crate) const fn may_copy(&self) -> bool {
        self.failures < FAILURES_MAX
    }
}

impl RequestState {
    /// Asks the node that decodes for a turn to move.
    pub(crate) fn ask_to_move(&mut self, is_drain: bool) {
        if self.decoding() != self.left.as_ref() {
            (self.moving.stage, self.moving.is_drain) = (Stage::Asked, is_drain);
            self.tell_source(if is_drain { Migration::Drain } else { Migration::Relieve });
        }
    }

    pub(crate) fn copy_to(&mut self, target: Source) {
        self.moving.stage = Stage::Copying(target.peer.clone());
        self.tell_source(Migration::CopyTo(target));
    }

    /// The sequence stays for now. A copy that had begun counts as failed.
    pub(crate) fn withdraw(&mut self, now: Instant) {
        self.tell_source(Migration::Withdraw);
        self.end_move(now);
    }

    /// Replaces the paused attempt by one that sends the rest of its KV to `target`.
    pub(crate) fn switch(&mut self, now: Instant, target: NodeId) {
        // The new attempt inherits the paused one's blocks, so its assignment must arrive before the cancellation.
        self.ask_for_place(now);
        self.drained(now);
        self.moving.target = Some(target);
    }

    pub(super) fn on_migration(&mut self, now: Instant, (attempt, from): (AttemptId, NodeId), step: &Migration) {
        let is_running = self.running.as_ref().is_some_and(|running| running.id == attempt);
        if !is_running || self.decoding().is_none_or(|peer| peer.node != from) {
            return;
        }
        match (step, &self.moving.stage) {
            (Migration::Next, Stage::Asked) => self.moving.stage = Stage::Next,
            (Migration::Paused, Stage::Copying(target)) => self.moving.stage = Stage::Paused(target.clone()),
            (Migration::Next | Migration::Paused, Stage::None) => self.tell_source(Migration::Withdraw),
            (Migration::Declined, _) => {
                // A target that is full is no reason to stop first: the sequence would wait there.
                let stage = std::mem::take(&mut self.moving.stage);
                self.moving.was_declined |= matches!(stage, Stage::Copying(_));
                self.end_move(now);
            }
            (Migration::Failed, _) => self.end_move(now),
            _ => {}
        }
    }

    fn end_move(&mut self, now: Instant) {
        let moving = &mut self.moving;
        if let Stage::Copying(target) | Stage::Paused(target) = std::mem::take(&mut moving.stage) {
            moving.failed.insert(target.node);
            moving.failures += 1;
            moving.last_failure = Some(now);
        }
        moving.retry = Some(now + RETRY_INTERVAL);
    }

    fn tell_source(&mut self, step: Migration) {
        let source = self.decoding().cloned().zip(self.running.as_ref().map(|running| running.id));
        self.actions.extend(source.map(|(peer, attempt)| Action::Migrate(peer, attempt, step)));
    }
}
