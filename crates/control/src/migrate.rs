//! When a running request moves: its node is lost, reports a failure, or is drained while another has free capacity.
//!
//! A sequence leaves a live node by live migration. After failed copies, it stops first.

use std::time::Instant;

use crate::log_targets;
use crate::route::{NoPlace, Speed};
use millrace_cluster::cluster::{Node, NodeState};
use millrace_types::message::{Peer, Source};
use millrace_types::planted::{Bug, planted};
use tracing::{debug, info};

use crate::admission::too_late;
use crate::failure::FailureReason;
use crate::gateway::Gateway;
use crate::nodes::Seen;
use crate::place::NotPlaced;
use crate::place::holder::measured_speed;
use crate::request::moving::Stage;
use crate::request::{RequestState, Running};
use crate::standby::Availability;
use crate::types::FailureKind;

/// Tells an admitted request how a later placement went.
pub fn retried(now: Instant, request: &mut RequestState, placed: Result<(), NotPlaced>) {
    match placed {
        Ok(()) => {
            if let Some(running) = request.running().filter(|r| r.id.attempt > 0) {
                let decode = running.decode.as_ref().map(|peer| peer.name.as_str());
                info!(target: log_targets::RUN, attempt = %running.id, prefill = running.prefill.name, decode, delivered = request.delivered(), "moved");
            }
        }
        Err(NotPlaced::OverLimit(reason)) => request.refuse(FailureReason::OverLimit, &reason),
        Err(_) if request.is_queued() || request.awaits_holder() || request.ended() => {}
        Err(NotPlaced::NoTenant(name)) => request.cancel(FailureKind::TenantGone, &tenant_gone(&name)),
        Err(NotPlaced::NoPlace(NoPlace::Overloaded { ttft_us, retry_after_us, .. })) => {
            request.refuse(FailureReason::SloMissed, &too_late(ttft_us, retry_after_us).to_string());
        }
        Err(NotPlaced::NoPlace(error @ NoPlace::TooBig { .. })) if request.is_new() => {
            request.cancel(FailureKind::TooLarge, &error.to_string());
        }
        // A ticket that never left is no failed attempt: a replica that stood still finds all its links ended at once.
        Err(error @ (NotPlaced::NoPlace(_) | NotPlaced::Unsent)) => request.unplaced(now, false, error.to_string()),
    }
}

impl Gateway {
    /// Tells the request which of its nodes is lost, or that its tenant is.
    pub(crate) fn look_after(&self, now: Instant, request: &mut RequestState) {
        self.note_passed(now, request);
        if let Some(attempt) = request.awaited_report().filter(|attempt| self.is_lost(now, attempt, &attempt.prefill)) {
            return request.lost(now, attempt.prefill.node);
        }
        let tenant = &request.spec().tenant;
        if request.spec().key_in(&self.cluster.read()).is_none() {
            let detail = tenant_gone(tenant);
            return request.cancel(FailureKind::TenantGone, &detail);
        }
        // An answer that has begun goes on, so that a rotation of keys breaks no stream.
        if request.delivered() == 0 && request.spec().is_revoked(&self.cluster.read()) {
            return request.cancel(FailureKind::KeyRevoked, &crate::types::SubmitError::KeyRevoked.to_string());
        }
        if let Some(speed) = request.awaited().and_then(|peer| self.measured(now, peer)) {
            request.measured(&speed);
        }
        let Some(running) = request.running() else { return };
        let lost = running.needs().find(|peer| self.is_lost(now, running, peer)).cloned();
        if let Some(peer) = lost {
            // A node closes its link right after its last words, which may still be on their way to the request.
            if request.deaths.evidence < self.registry.evidence(request.id()) {
                return;
            }
            info!(target: log_targets::RUN, attempt = %running.id, node = peer.name, "the node of an attempt is lost");
            request.lost(now, peer.node);
        } else if request.moving.stage == Stage::None {
            self.begin_move(now, request);
        } else {
            self.continue_move(now, request);
        }
        request.checked_tokens = request.delivered();
    }

    fn begin_move(&self, now: Instant, request: &mut RequestState) {
        let Some(peer) = request.decoding().filter(|_| request.moving.may_begin(now)) else { return };
        if planted(Bug::StoppedWithoutTarget) && self.is_draining(peer) {
            return request.drained(now);
        }
        let is_drain = self.to_be_emptied(now, peer, request.context_tokens());
        if !is_drain && !self.should_relieve(now, peer, request) {
            return;
        }
        let why = if is_drain { "is drained" } else { "misses the TPOT SLO" };
        debug!(target: log_targets::RUN, request = %request.id(), node = peer.name, "decodes on a node that {why}");
        if request.moving.may_copy() { request.ask_to_move(is_drain) } else { request.drained(now) }
    }

    fn continue_move(&self, now: Instant, request: &mut RequestState) {
        let Some(source) = request.decoding() else { return };
        if request.moving.is_drain && !self.is_draining(source) {
            return request.withdraw(now);
        }
        match &request.moving.stage {
            Stage::Next => self.choose_target(now, request),
            Stage::Copying(target) | Stage::Paused(target) if !self.is_usable(now, target) => request.withdraw(now),
            &Stage::Paused(Peer { node, .. }) => request.switch(now, node),
            _ => {}
        }
    }

    /// The sequence's turn has come. Those before it may have taken the room that there was.
    fn choose_target(&self, now: Instant, request: &mut RequestState) {
        let tokens = request.context_tokens();
        let has_place = !request.moving.is_drain || request.decoding().is_some_and(|peer| self.to_be_emptied(now, peer, tokens));
        let target = has_place.then(|| self.migration_target(now, request)).flatten();
        match target.and_then(|peer| Some(Source::new(peer.clone(), self.cluster.read().node(peer.node)?.role))) {
            Some(target) => request.copy_to(target),
            // The router would not read the KV at the source. A drain must still empty the node.
            None if has_place && request.moving.is_drain && request.moving.may_stop_first(now) => request.drained(now),
            None => request.withdraw(now),
        }
    }

    /// With scale from zero, a request whose nodes are gone waits for the next one as long as a new request does.
    pub(crate) fn hold_for_first_node(&self, now: Instant, request: &mut RequestState) {
        request.hold_max = match self.availability(now, &self.served) {
            Availability::Held(timeout) => Some(timeout),
            Availability::Routed => None,
        };
        if request.hold_max.is_some() {
            self.served.note_request(now);
        }
    }

    fn is_draining(&self, peer: &Peer) -> bool {
        self.cluster.read().current(peer.node, peer.epoch).is_some_and(|node| node.state == NodeState::Draining)
    }

    fn is_usable(&self, now: Instant, peer: &Peer) -> bool {
        self.cluster.read().current(peer.node, peer.epoch).is_some_and(|node| self.nodes.is_usable(now, node))
    }

    fn is_lost(&self, now: Instant, attempt: &Running, peer: &Peer) -> bool {
        let placed = now.saturating_duration_since(attempt.placed());
        let has_link = |seen: &Seen| seen.linked && seen.link_age >= placed;
        let is_gone = |seen: Seen| !has_link(&seen) || seen.lost() && !self.is_recovering(now);
        let silent = self.nodes.seen(now, &peer.name, peer.epoch).is_none_or(is_gone);
        silent || self.cluster.read().current(peer.node, peer.epoch).is_none()
    }

    /// How fast a node computes prompts; `None` where it has not measured it lately.
    fn measured(&self, now: Instant, peer: &Peer) -> Option<Speed> {
        measured_speed(&self.nodes.seen(now, &peer.name, peer.epoch)?.load)
    }

    /// Whether a sequence of so many tokens that decodes there is to go on elsewhere: the node is drained, and another has room for it, beside
    /// those that left before it and that the other's load cannot show yet.
    pub fn to_be_emptied(&self, now: Instant, peer: &Peer, tokens: usize) -> bool {
        let takes = |node: &Node| self.nodes.is_usable(now, node) && self.has_room(now, node, tokens);
        self.is_draining(peer) && self.pool(&self.cluster.read()).any(|node| self.may_decode(node) && takes(node))
    }

    /// Whether a node has a row and blocks for a sequence of so many tokens, beside those that it has yet to report.
    pub(crate) fn has_room(&self, now: Instant, node: &Node, tokens: usize) -> bool {
        let Some(Seen { load, .. }) = self.nodes.seen(now, &node.name, node.epoch) else { return false };
        let sent = self.registry.sent(node.node);
        let has_blocks = load.free_blocks as usize + load.evictable_blocks as usize >= self.blocks(tokens) + sent.blocks;
        let sequences = (load.running + load.waiting).max(self.nodes.work(node).map_or(0, |work| work.sequences));
        let rows = self.nodes.role_report(&node.name, node.epoch).map(|report| report.sequences_max);
        load.total_blocks == 0 || has_blocks && rows.is_none_or(|rows| sequences + sent.sequences < rows)
    }
}

fn tenant_gone(name: &str) -> String {
    format!("the tenant {name:?} was deleted")
}
