//! The nodes that have died under a request since it last made progress, and what that says about the request.
//!
//! A death is strong evidence if the node named the request, or if the request had no token yet. A node that merely disappears
//! under a decoding request has most likely lost its host. What follows from a verdict is in [`crate::quarantine`].

use std::time::{Duration, Instant};

use millrace_types::ids::{AttemptId, BlockHash, NodeId};
use millrace_types::limits::TRIAL_TOKENS;
use millrace_types::message::{Peer, Suspicion, Trial};

use super::{Action, RequestState};
use crate::types::{ATTEMPTS_MAX, FailureKind};

/// Deaths that put a request in quarantine: strong ones, or any.
const STRONG_DEATHS_MAX: usize = 2;
const DEATHS_MAX: usize = 3;
/// Beyond so many attempts, progress no longer clears a request's failures, so that their numbers stay in range.
const CLEARED_ATTEMPTS_MAX: u16 = 1024;
/// How often a request that is held back asks again.
const HOLD_INTERVAL: Duration = Duration::from_millis(50);

/// A node that was lost while it computed the request.
#[derive(Clone, Debug)]
pub(crate) struct Death {
    pub node: Peer,
    /// When the attempt was placed there, and when it was given up.
    pub placed: Instant,
    pub noticed: Instant,
    /// The node said that its engine failed in a step with the request.
    pub is_reported: bool,
    /// The node was a rank of a data-parallel group, so a suspect on another rank may have ended it.
    pub is_in_group: bool,
    pub before_first_token: bool,
}

/// What a request keeps about its deaths.
#[derive(Debug, Default)]
pub(crate) struct Deaths {
    pub list: Vec<Death>,
    /// Those before it last made progress. They convict nobody, but a request must not outlive any number of nodes.
    pub earlier: Vec<Death>,
    /// Its name in the quarantine's tables, once that was needed.
    pub key: Option<BlockHash>,
    /// A suspect has made progress, and the gateway has not heard of it yet.
    pub has_passed: bool,
    /// Events with evidence that it has handled.
    pub evidence: u32,
    /// The node on which the running attempt is on trial.
    trial: Option<NodeId>,
    /// An attempt was given up during a trial.
    was_interrupted: bool,
}

impl Deaths {
    pub fn all(&self) -> impl Iterator<Item = &Death> {
        self.earlier.iter().chain(&self.list)
    }

    pub fn suspicion(&self) -> Suspicion {
        match self.list.len() {
            0 => Suspicion::None,
            count if count + 1 >= DEATHS_MAX || self.strong() + 1 >= STRONG_DEATHS_MAX => Suspicion::Strong,
            _ => Suspicion::Weak,
        }
    }

    /// Whether its next trial must do without a KV transfer. A transfer that fails ends the attempt while the trial's step still runs,
    /// and a death in that step then counts against nobody. One lost node is no reason for this: the request is most likely harmless.
    pub(crate) fn needs_one_node(&self) -> bool {
        self.suspicion() == Suspicion::Strong && (self.list.len() > 1 || self.was_interrupted)
    }

    /// The ranks of a group try their suspects at the same time, so only a trial that [needs one node](Self::needs_one_node) convicts
    /// there. All of those are on its first rank.
    pub(crate) fn is_guilty(&self) -> bool {
        let was_alone = self.list.last().is_some_and(|death| !death.is_in_group);
        self.list.len() >= DEATHS_MAX || self.strong() >= STRONG_DEATHS_MAX && was_alone
    }

    fn strong(&self) -> usize {
        self.list.iter().filter(|death| death.is_reported || death.before_first_token).count()
    }
}

impl RequestState {
    /// Asks for a place again shortly. The wait does not count as a lack of nodes or of room.
    pub(crate) fn hold(&mut self, now: Instant) {
        self.pause.retry = now + HOLD_INTERVAL;
    }

    /// Whether it has failed too often, or outlived too many nodes, for another attempt.
    pub(crate) fn is_spent(&self) -> bool {
        self.failures >= ATTEMPTS_MAX || self.deaths.all().count() >= ATTEMPTS_MAX.into()
    }

    pub(crate) fn give_up(&mut self) {
        let (attempts, nodes) = (self.tickets, self.deaths.all().count());
        self.fail(FailureKind::Attempts, format!("{attempts} attempts failed, and {nodes} nodes were lost under them"));
    }

    /// Whether no attempt of it has run at this gateway.
    pub(crate) fn is_untried(&self) -> bool {
        self.usage.timings.attempts == 0
    }

    pub(super) fn on_trial(&mut self, from: NodeId, attempt: AttemptId, step: Trial) {
        let Some(peer) = self.running.as_ref().filter(|running| running.id == attempt).and_then(|running| running.peer(from))
        else {
            return;
        };
        if step == Trial::Ready {
            self.deaths.trial = Some(from);
            self.actions.push_back(Action::BeginTrial(peer.clone(), attempt));
        } else {
            self.deaths.trial.take_if(|node| *node == from);
        }
    }

    /// Call this before the running attempt is stopped. Only the node that owes the next token can have died of it, and a strong
    /// suspect answers only for its own trial.
    pub(super) fn note_death(&mut self, now: Instant, node: NodeId, is_reported: bool) {
        let Some((running, peer)) = self.running.as_ref().and_then(|running| Some((running, running.peer(node)?))) else { return };
        let was_computing = match self.deaths.suspicion() {
            Suspicion::Strong => self.deaths.trial == Some(node),
            _ => is_reported || self.awaited() == Some(peer),
        };
        if was_computing && self.deaths.list.iter().all(|death| death.node != *peer) {
            let (node, placed, before_first_token) = (peer.clone(), running.placed, self.delivered() == 0);
            self.deaths.list.push(Death { node, placed, noticed: now, is_reported, is_in_group: false, before_first_token });
        }
    }

    /// Clears the request of its suspicion and its failures, once its attempt has come past the point where they happened.
    pub(super) fn note_progress(&mut self, is_finished: bool) {
        if is_finished || self.running.as_ref().is_some_and(|running| self.delivered() >= running.first + TRIAL_TOKENS) {
            self.deaths.has_passed |= !self.deaths.list.is_empty();
            self.deaths.earlier.append(&mut self.deaths.list);
            self.holders.peer_failures = 0;
            self.timeouts = 0;
            if self.tickets < CLEARED_ATTEMPTS_MAX {
                self.failures = 0;
                self.interruptions = 0;
            }
        }
    }

    /// Call this before an attempt is stopped for lack of room.
    pub(super) const fn interrupt_trial(&mut self) {
        self.deaths.was_interrupted |= self.deaths.trial.is_some();
    }

    pub(super) const fn end_trial(&mut self) {
        self.deaths.trial = None;
    }
}
