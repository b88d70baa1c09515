//! The released form of a request, as a wrapper around [`RequestState`].
#![allow(deprecated)]

use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut};
use std::time::{Duration, Instant};

use millrace_core::ids::{AttemptId, NodeId, RequestId, TokenId};
use millrace_core::message::{AttemptFailed, HandoverStats, Peer, ScoredToken, TokenOut};
use millrace_core::route::Speed;

use super::{ANSWER_WAIT_MAX, Action, Expected, RequestState, Running};
use crate::types::{Delivered, Event, Extras, FailureKind, PRIORITY_MAX, PRIORITY_STEP, Prompt, Usage};

/// What the driver has to do, in order.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Hand this to the client.
    Deliver(Event),
    /// Tell this node to stop.
    Cancel(Peer, AttemptId),
    /// Find nodes for the next attempt and call [`Request::placed`] or [`Request::unplaced`].
    Place,
}

/// A request. It dereferences to the state that the gateway's rules take.
#[derive(Debug)]
pub struct Request {
    state: RequestState,
    prompt: Prompt,
    extras: Extras,
}

impl Deref for Request {
    type Target = RequestState;

    fn deref(&self) -> &RequestState {
        &self.state
    }
}

impl DerefMut for Request {
    fn deref_mut(&mut self) -> &mut RequestState {
        &mut self.state
    }
}

impl Request {
    /// A request that asks for its first place at once.
    pub fn new(now: Instant, id: RequestId, prompt: Prompt) -> Self {
        Self::resumed(now, id, prompt, Delivered::default())
    }

    /// A request that another gateway began, if anything of it is delivered. The lost attempt counts as its first.
    pub fn resumed(now: Instant, id: RequestId, prompt: Prompt, delivered: Delivered) -> Self {
        Self { state: RequestState::new(now, id, prompt.clone().into_spec(delivered)), prompt, extras: Extras::default() }
    }

    /// The same request with extras.
    #[must_use]
    pub fn with(mut self, extras: Extras) -> Self {
        let spec = &mut self.state.spec;
        (spec.options, spec.priority, spec.beside) = (extras.options.clone(), extras.priority, extras.beside.clone());
        Self { extras, ..self }
    }

    /// What it asks beyond its prompt.
    pub fn extras(&self) -> &Extras {
        &self.extras
    }

    /// What the client asked.
    pub fn prompt(&self) -> &Prompt {
        &self.prompt
    }

    /// Time left for the answer, shifted by priority.
    pub fn time_left(&self, now: Instant) -> Duration {
        let levels = (self.extras.priority.clamp(-PRIORITY_MAX, PRIORITY_MAX) + PRIORITY_MAX).unsigned_abs();
        let budget = ANSWER_WAIT_MAX + PRIORITY_STEP * levels - PRIORITY_STEP * PRIORITY_MAX.unsigned_abs();
        (self.state.started + budget).saturating_duration_since(now)
    }

    /// The next thing to do.
    pub fn poll(&mut self) -> Option<Effect> {
        Some(match self.state.poll()? {
            Action::Deliver(output) => Effect::Deliver(output.into()),
            Action::Cancel(peer, attempt) => Effect::Cancel(peer, attempt),
            Action::Place => Effect::Place,
            Action::BeginTrial(..) | Action::Migrate(..) => unreachable!("the released interface has no trials or live migration"),
        })
    }

    /// A token came from `from`.
    pub fn token(&mut self, now: Instant, from: NodeId, token: TokenOut) {
        self.state.token(now, from, ScoredToken::new(token));
    }

    /// The KV transfer of an attempt is done.
    pub fn handover(&mut self, now: Instant, from: NodeId, stats: HandoverStats) {
        self.state.transferred(now, from, stats);
    }

    /// `from` gave up on an attempt.
    pub fn failed(&mut self, now: Instant, from: NodeId, failed: AttemptFailed) {
        self.state.failed(now, from, failed);
    }

    /// What it took until now.
    pub fn took(&self, now: Instant) -> Usage {
        self.state.stats(now).usage
    }

    /// [`RequestState::id`].
    pub fn id(&self) -> RequestId {
        self.state.id()
    }

    /// [`RequestState::answer_id`].
    pub fn answer_id(&self) -> RequestId {
        self.state.answer_id()
    }

    /// [`RequestState::tokens`].
    pub fn tokens(&self) -> Vec<TokenId> {
        self.state.tokens()
    }

    /// [`RequestState::delivered`].
    pub fn delivered(&self) -> u32 {
        self.state.delivered()
    }

    /// [`RequestState::is_new`].
    pub fn is_new(&self) -> bool {
        self.state.is_new()
    }

    /// [`RequestState::next_attempt`].
    pub fn next_attempt(&self) -> AttemptId {
        self.state.next_attempt()
    }

    /// [`RequestState::avoid`].
    pub fn avoid(&self) -> &BTreeSet<NodeId> {
        self.state.avoid()
    }

    /// [`RequestState::holder`].
    pub fn holder(&self) -> Option<NodeId> {
        self.state.holder()
    }

    /// [`RequestState::decoding`].
    pub fn decoding(&self) -> Option<&Peer> {
        self.state.decoding()
    }

    /// [`RequestState::running`].
    pub fn running(&self) -> Option<&Running> {
        self.state.running()
    }

    /// [`RequestState::ended`].
    pub fn ended(&self) -> bool {
        self.state.ended()
    }

    /// [`RequestState::deadline`].
    pub fn deadline(&self) -> Instant {
        self.state.deadline()
    }

    /// [`RequestState::on_time`].
    pub fn on_time(&mut self, now: Instant) {
        self.state.on_time(now);
    }

    /// [`RequestState::awaited`].
    pub fn awaited(&self) -> Option<&Peer> {
        self.state.awaited()
    }

    /// [`RequestState::expects`].
    pub fn expects(&mut self, expected: Expected) {
        self.state.expects(expected);
    }

    /// [`RequestState::measured`].
    pub fn measured(&mut self, speed: &Speed) {
        self.state.measured(speed);
    }

    /// [`RequestState::placed`].
    pub fn placed(&mut self, now: Instant, prefill: Peer, decode: Option<Peer>) {
        self.state.placed(now, prefill, decode);
    }

    /// [`RequestState::unplaced`].
    pub fn unplaced(&mut self, now: Instant, full: bool, detail: String) {
        self.state.unplaced(now, full, detail);
    }

    /// [`RequestState::lost`].
    pub fn lost(&mut self, now: Instant, node: NodeId) {
        self.state.lost(now, node);
    }

    /// [`RequestState::drained`].
    pub fn drained(&mut self, now: Instant) {
        self.state.drained(now);
    }

    /// [`RequestState::cancel`].
    pub fn cancel(&mut self, kind: FailureKind, detail: &str) {
        self.state.cancel(kind, detail);
    }
}
