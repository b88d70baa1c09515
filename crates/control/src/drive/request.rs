//! One request at a gateway, from its submission to its removal from the registry.
//!
//! [`RequestState`] holds the rules that concern the request alone, and [`Gateway`] those that need the cluster. This file calls both
//! in the right order.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use millrace_types::ids::{AttemptId, NodeId, RequestId};
use millrace_types::message::{Frame, Trial};
use tracing::warn;

use crate::dispatcher::Verdict;
use crate::gateway::Gateway;
use crate::place::{NotPlaced, Placement};
use crate::request::{Action, RequestState, Running};
use crate::types::{FailureKind, NodeEvent, Output, RequestSpec, SubmitError};
use crate::{log_targets, migrate};

/// How often a request checks its nodes when nothing else happens.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A token that comes within this time of the next check brings it forward, which saves a wake-up.
const CHECK_SLACK: Duration = Duration::from_millis(100);
/// A queued request is woken when its turn comes, so in a long queue only about so many look for themselves in each interval.
const QUEUED_CHECKS_MAX: usize = 16;
/// Each still looks once in so many intervals.
const QUEUED_INTERVALS_MAX: usize = 80;

/// What happens to a request.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "passed once, never stored")]
pub enum RequestInput {
    /// A node's event, from [`LinkOutput::Event`](super::LinkOutput::Event).
    Event(NodeId, NodeEvent),
    /// The deadline has passed, a node's link came or went, or the dispatcher has a verdict for the request.
    Tick,
    /// The driver has dropped events, because the nodes sent them faster than it could pass them on.
    Overrun,
    /// The client is gone or the replica stops. The text is for the client.
    Cancel(FailureKind, &'static str),
}

/// What made a request abandon an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The event that was just heard.
    Event,
    /// Its node is lost, is draining or misses the TPOT SLO.
    Node,
    /// No token came in time.
    Timeout,
}

/// Sees the steps of a request as they happen. The coordinator's journal records them, and the fault simulator checks them.
#[allow(unused_variables)]
pub trait Observer {
    /// The request is valid, and is about to be placed for the first time.
    fn submitted(&mut self, now: Instant, request: &RequestState) {}

    /// Further nodes that the next placement should avoid.
    fn avoided(&mut self, request: &RequestState) -> Vec<NodeId> {
        Vec::new()
    }

    /// The router has found a place, so the prompt's cache hits are known. An error refuses the request, with that text.
    fn check_limits(&mut self, request: &RequestState, placement: &Placement) -> Result<(), String> {
        Ok(())
    }

    /// The router has answered: `None` if the request is queued or has no place. The assignment may still be amended.
    fn routed(&mut self, request: &RequestState, placement: Option<&mut Placement>) {}

    /// When the assignment leaves. A real clock must be read again here; see [`Gateway::assign`].
    fn send_time(&mut self, routed: Instant) -> Instant {
        routed
    }

    /// The link of the chosen node did not take the assignment.
    fn unsent(&mut self, request: &RequestState, attempt: AttemptId) {}

    /// A node's event, before the request handles it.
    fn heard(&mut self, now: Instant, request: &RequestState, from: NodeId, event: &NodeEvent) {}

    /// The running attempt was abandoned, and another will follow.
    fn abandoned(&mut self, now: Instant, request: &RequestState, cause: Cause) {}
}

/// Observes nothing.
impl Observer for () {}

/// An admitted request. The driver must [`close`](Self::close) it.
pub struct Request {
    gateway: Gateway,
    state: RequestState,
    /// The registry knows that the running attempt has reached its decode node.
    is_decoding: bool,
    next_check: Instant,
    outputs: VecDeque<Output>,
}

impl std::fmt::Debug for Request {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.state.fmt(f)
    }
}

impl Request {
    /// Validates a request, enters it in the registry, and places or queues it. O(tokens).
    ///
    /// # Errors
    /// The gateway refuses it. Nothing is left of it then, and no node has heard of it.
    pub fn submit(
        now: Instant,
        gateway: Gateway,
        id: RequestId,
        mut spec: RequestSpec,
        observer: &mut impl Observer,
    ) -> Result<Self, SubmitError> {
        gateway.apply_tier(&mut spec);
        gateway.validate(&spec)?;
        let mut state = RequestState::new(now, id, spec);
        gateway.note_slo(&mut state);
        gateway.check_quarantine(now, &mut state)?;
        gateway.check_capabilities(&state)?;
        gateway.registry.open(id)?;
        let mut request = Self { gateway, state, is_decoding: false, next_check: now + CHECK_INTERVAL, outputs: VecDeque::new() };
        observer.submitted(now, &request.state);
        let placed = if request.gateway.may_place(now, &mut request.state) { request.place(now, None, observer) } else { Ok(()) };
        request.gateway.admit(now, &mut request.state, placed).inspect_err(|_| request.gateway.close(now, id))?;
        request.act(now, observer);
        Ok(request)
    }

    /// Takes an input. Assignments and cancellations are sent before it returns.
    pub fn feed(&mut self, now: Instant, input: RequestInput, observer: &mut impl Observer) {
        match input {
            // No check follows, so that a KV transfer report that has arrived counts even if its node is lost by now.
            RequestInput::Event(from, event) if self.state.ended() => return self.state.handle(now, from, event),
            RequestInput::Event(from, event) => {
                observer.heard(now, &self.state, from, &event);
                if matches!(event, NodeEvent::Failed(_)) {
                    self.gateway.note_prospects(now, &mut self.state);
                }
                let is_plain_token = matches!(&event, NodeEvent::Token(scored) if scored.token.prefill.is_none());
                self.change(now, Cause::Event, observer, |_, state| state.handle(now, from, event));
                if is_plain_token && now + CHECK_SLACK < self.next_check && self.is_steady() {
                    return self.act(now, observer);
                }
            }
            RequestInput::Cancel(kind, detail) => self.state.cancel(kind, detail),
            RequestInput::Overrun if self.state.running().is_some() => {
                self.change(now, Cause::Timeout, observer, |_, state| state.interrupted(now, None, "the gateway is behind"));
            }
            RequestInput::Tick | RequestInput::Overrun => {}
        }
        self.change(now, Cause::Node, observer, |gateway, state| gateway.look_after(now, state));
        if self.state.running().is_some() && now >= self.state.deadline() && self.gateway.is_recovering(now) {
            self.state.restart_timeout(now);
        }
        self.follow_verdict(now, observer);
        self.change(now, Cause::Timeout, observer, |_, state| state.on_time(now));
        self.act(now, observer);

        let intervals = if self.state.is_queued() { self.gateway.registry.running() / QUEUED_CHECKS_MAX } else { 1 };
        self.next_check = now + CHECK_INTERVAL * intervals.clamp(1, QUEUED_INTERVALS_MAX) as u32;
    }

    /// The next output for the client.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When to feed [`RequestInput::Tick`].
    pub fn deadline(&self) -> Instant {
        self.state.deadline().min(self.next_check)
    }

    /// Whether it has ended, and its timings wait for no KV transfer report.
    pub fn is_finished(&self) -> bool {
        self.state.ended() && self.state.awaited_report().is_none()
    }

    /// Removes it from the registry and the dispatcher.
    pub fn close(&self, now: Instant) {
        self.gateway.close(now, self.state.id());
    }

    /// Its attempt, tokens and statistics.
    pub fn state(&self) -> &RequestState {
        &self.state
    }

    /// Whether it decodes, and no rule waits for its next token.
    fn is_steady(&self) -> bool {
        self.is_decoding
            && self.state.running().is_some()
            && self.state.moving.stage == crate::request::moving::Stage::None
            && !self.state.deaths.has_passed
    }

    /// Applies a rule, and tells the observer if that abandons the running attempt.
    fn change(&mut self, now: Instant, cause: Cause, observer: &mut impl Observer, rule: impl FnOnce(&Gateway, &mut RequestState)) {
        let was_running = self.state.running().is_some();
        rule(&self.gateway, &mut self.state);
        if was_running && self.state.running().is_none() && !self.state.ended() {
            observer.abandoned(now, &self.state, cause);
        }
    }

    fn act(&mut self, now: Instant, observer: &mut impl Observer) {
        while let Some(action) = self.state.poll() {
            match action {
                Action::Deliver(output) => self.deliver(now, output),
                // A node without a link has noticed by itself that this gateway is gone.
                Action::Cancel(peer, attempt) => self.gateway.nodes.cancel(&peer.name, attempt),
                Action::BeginTrial(peer, attempt) => {
                    self.gateway.nodes.send_frame(&peer.name, peer.epoch, Frame::Trial(attempt, Trial::Begin));
                }
                Action::Migrate(peer, attempt, step) => {
                    self.gateway.nodes.send_frame(&peer.name, peer.epoch, Frame::Migration(attempt, step));
                }
                Action::Place => self.place_again(now, None, observer),
            }
        }
        self.update_registry();
    }

    /// Leaves the queue if the dispatcher has a verdict.
    fn follow_verdict(&mut self, now: Instant, observer: &mut impl Observer) {
        if self.state.is_queued()
            && let Some(verdict) = self.gateway.take_verdict(now, self.state.id())
        {
            self.state.leave_queue(now);
            let verdict = Some(verdict).filter(|verdict| self.gateway.still_holds(now, verdict));
            self.place_again(now, verdict, observer);
        }
    }

    /// Time has passed since the request was validated, so it may have been quarantined or lost its nodes.
    fn place_again(&mut self, now: Instant, verdict: Option<Verdict>, observer: &mut impl Observer) {
        if self.gateway.may_place(now, &mut self.state) && self.gateway.keep_if_servable(now, &mut self.state) {
            let placed = self.place(now, verdict, observer);
            migrate::retried(now, &mut self.state, placed);
        }
    }

    /// Follows a verdict, or else submits the next attempt. Sends the assignment if there is a place.
    fn place(&mut self, now: Instant, verdict: Option<Verdict>, observer: &mut impl Observer) -> Result<(), NotPlaced> {
        let mut routed = match verdict {
            Some(verdict) => self.gateway.follow(now, &mut self.state, verdict),
            None => {
                let avoided = observer.avoided(&self.state);
                self.gateway.route(now, &mut self.state, &avoided)
            }
        };
        if let Ok(placement) = &routed {
            observer.check_limits(&self.state, placement).map_err(NotPlaced::OverLimit)?;
        }
        observer.routed(&self.state, routed.as_mut().ok());
        if routed.is_err() && !self.state.is_queued() {
            self.gateway.hold_for_first_node(now, &mut self.state);
            self.gateway.note_prospects(now, &mut self.state);
        }
        let (placement, attempt) = (routed?, self.state.next_attempt());
        let sent = self.gateway.assign(observer.send_time(now), &mut self.state, placement);
        sent.inspect_err(|_| observer.unsent(&self.state, attempt))
    }

    fn deliver(&mut self, now: Instant, mut output: Output) {
        match &mut output {
            Output::Token { index, .. } => self.gateway.tell_first_token(&self.state, *index),
            Output::Finished { stats, .. } => {
                self.note_price();
                stats.engine_us = self.state.stated_engine_us();
                stats.charged_us = self.state.engine_us;
                self.gateway.note_finished(now, &self.state, stats);
            }
            // A stop string ends a request by cancelling it, and its client still reads the statistics.
            Output::Failed { .. } if self.state.delivered() > 0 => self.note_price(),
            _ => {}
        }
        // A client that leaves is no fault of the cluster.
        if let Output::Failed { kind, detail, .. } = &output
            && *kind != FailureKind::SlowClient
        {
            warn!(target: log_targets::RUN, request = %self.state.id(), answer = %self.state.answer_id(), ?kind, detail, "request failed");
        }
        self.outputs.push_back(output);
    }

    /// Notes what the queue has charged for the output so far.
    fn note_price(&mut self) {
        self.state.engine_us = self.gateway.charged_us(self.state.id(), self.state.delivered());
    }

    /// Tells the registry which nodes the request occupies, for the placement of others.
    fn update_registry(&mut self) {
        let (registry, running) = (&self.gateway.registry, self.state.running());
        let was_decoding = std::mem::replace(&mut self.is_decoding, running.is_some_and(Running::handed_over));
        if self.is_decoding && !was_decoding {
            registry.decoding(self.state.id());
        } else if running.is_none() && !self.state.ended() && !self.state.is_queued() {
            // The dispatcher may place a queued request at any time, and tells the registry itself.
            registry.waits(self.state.id());
        }
    }
}
