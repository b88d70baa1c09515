//! One running request as a machine: which tokens count, when an attempt is broken, when to try again and when to give up.
//!
//! It decides everything that concerns one request alone. Where the next attempt runs is the router's; the caller
//! (`drive::Request`) places and sends. `handle`-style methods take the time and change the state; [`RequestState::poll`] is drained
//! to `None` after each; [`RequestState::deadline`] says when to call [`RequestState::on_time`].

mod attempt;
mod deaths;
mod holder;
pub(crate) mod moving;
mod report;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::route::Speed;
use crate::route::policy::Fallback;
use millrace_types::ids::{AttemptId, NodeId, RequestId, TokenId};
use millrace_types::message::{AttemptFailed, FailKind, Finish, Hits, Peer, PrefillStats, ScoredToken, TokenOut};
use millrace_types::slo::Slo;
use millrace_types::speculate::SpeculationStats;
use tracing::info;

use super::history::Cause;
use super::log_targets;
use super::types::{ATTEMPTS_MAX, FailureKind, NodeEvent, Output, REQUEST_BUDGET, RequestSpec, RequestStats, Usage};
use crate::failure::FailureReason;
pub use attempt::Running;
pub(crate) use deaths::Death;
pub use report::REPORT_WAIT_MAX;

/// An attempt whose first token takes longer is broken, unless it was predicted to take more than a quarter of that: a long prompt may queue,
/// and machines are slow.
pub(crate) const FIRST_TOKEN_WAIT_MAX: Duration = Duration::from_secs(180);
/// It gets this much more for each token of an image. No prediction includes the encoder, which may take minutes on a busy CPU.
const IMAGE_TOKEN_WAIT: Duration = Duration::from_secs(1);
/// An attempt whose next token takes longer is broken, unless a step is predicted to take more than a quarter of that.
pub(crate) const NEXT_TOKEN_WAIT_MAX: Duration = Duration::from_secs(60);
/// An answer whose tokens all come in time still ends by then: nodes drop what is older, should nobody have told them that it is over.
pub const ANSWER_WAIT_MAX: Duration = Duration::from_secs(24 * 3600);
/// Tokens come over two links, so a later one may overtake; a hole that stays longer is a broken attempt.
pub(crate) const GAP_WAIT_MAX: Duration = Duration::from_secs(5);
/// Tokens that may overtake a missing one.
pub(crate) const EARLY_TOKENS_MAX: usize = 256;
/// How long a request without a TTFT SLO may wait in the dispatcher. It then gets 429, but its client will have left long before.
pub const QUEUE_WAIT_MAX: Duration = Duration::from_secs(12 * 3600);
/// How long a request without a usable node waits for one, unless a node that holds its lease is only late.
pub const NODES_WAIT_MAX: Duration = Duration::from_secs(10);
/// How long a request that finds every pool full waits for room, unless a node has work whose end will make some.
pub(crate) const ROOM_WAIT_MAX: Duration = Duration::from_secs(60);
/// First and longest pause before the next try to place; it doubles in between.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// Attempts without progress in between that may be interrupted, by a lost connection or a timeout, before they count as failed.
const INTERRUPTIONS_MAX: u16 = 64;
/// Each timeout doubles the next, up to so many times.
const DOUBLINGS_MAX: u32 = 8;

/// Predictions may be wrong by this factor.
const PREDICTION_ERROR: u32 = 4;
/// Tokens of others' prompts that a node may compute in the step that makes the next token, if its operator has not said otherwise.
const STEP_TOKENS: u64 = 256;

/// What is predicted of an attempt.
#[derive(Clone, Copy, Debug, Default)]
pub struct Expected {
    /// Tokens that are cached where the prompt is computed.
    pub cached_tokens: u32,
    /// Time to the first token.
    pub first_token: Duration,
    /// Time to each further token while its node computes prompts, too.
    pub next_token: Duration,
}

/// What the driver has to do, in order.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Hand this to the client.
    Deliver(Output),
    /// Tell this node to stop.
    Cancel(Peer, AttemptId),
    /// Confirm to this node that its trial of the attempt is noted.
    BeginTrial(Peer, AttemptId),
    /// Send this step of a live migration to the node that decodes the attempt.
    Migrate(Peer, AttemptId, millrace_types::message::Migration),
    /// Find nodes for the next attempt and call [`RequestState::placed`] or [`RequestState::unplaced`].
    Place,
}

/// Waiting for a place, and since when it is vain.
#[derive(Debug)]
struct Pause {
    length: Duration,
    retry: Instant,
    no_nodes_since: Option<Instant>,
    no_room_since: Option<Instant>,
}

/// Why a request without a place may expect one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Prospects {
    pub has_late_node: bool,
    pub has_busy_node: bool,
}

/// A request.
#[derive(Debug)]
pub struct RequestState {
    id: RequestId,
    spec: Arc<RequestSpec>,
    started: Instant,
    answer: Vec<TokenId>,
    early: BTreeMap<u32, ScoredToken>,
    running: Option<Running>,
    /// An attempt that is over and whose KV transfer report may still come.
    unreported: Option<Running>,
    pause: Pause,
    /// Its next attempt waits in the dispatcher.
    is_queued: bool,
    was_routed: bool,
    /// Its SLO when it arrived. The flex tier has none.
    pub slo: Option<Slo>,
    tickets: u16,
    failures: u16,
    interruptions: u16,
    timeouts: u32,
    /// When it last left the queue, or had an attempt.
    last_served: Instant,
    pub(crate) prospects: Prospects,
    avoid: BTreeSet<NodeId>,
    pub(crate) deaths: deaths::Deaths,
    holders: holder::Holders,
    /// The longest context of the nodes that could serve it at its last placement; 0 if that does not matter.
    pub(crate) context_max: u32,
    /// How long it may wait for its model's first node, while the model scales from zero.
    pub(crate) hold_max: Option<Duration>,
    /// A node that is to be emptied and has the KV: the next attempt reads it there.
    holder: Option<NodeId>,
    /// The node that was left last in this way. One that comes back to it for want of another stays.
    left: Option<Peer>,
    pub(crate) moving: moving::Moving,
    /// The tokens that it had delivered when its nodes were last checked.
    pub(crate) checked_tokens: u32,
    usage: Usage,
    hits: Option<Hits>,
    /// Of the last attempt that computed the prompt.
    pub(crate) load_waits: millrace_types::message::LoadWaits,
    speculation: SpeculationStats,
    /// What the queue has charged for it. Set when it ends.
    pub(crate) engine_us: u64,
    /// The step time that nodes have reported with its tokens.
    measured_us: u64,
    /// Of the newest attempt.
    pub(crate) fallback: Option<Fallback>,
    /// What was predicted of the running attempt.
    expected: Expected,
    /// Tokens of the prompt that were cached when the first ticket left: later ones find this request's own work, too.
    cached_before: Option<u32>,
    actions: VecDeque<Action>,
    ended: bool,
}

impl RequestState {
    /// A request that asks for its first place at once. If another gateway began it, the lost attempt counts as its first.
    pub fn new(now: Instant, id: RequestId, spec: RequestSpec) -> Self {
        let cached_before = (!spec.delivered.is_empty()).then_some(spec.cached_tokens);
        let usage =
            Usage { prompt_tokens: spec.tokens.len() as u32, cached_tokens: cached_before.unwrap_or(0), ..Usage::default() };
        let pause = Pause { length: PAUSE.0, retry: now, no_nodes_since: None, no_room_since: None };
        Self {
            id,
            answer: spec.delivered.clone(),
            checked_tokens: spec.delivered.len() as u32,
            spec: Arc::new(spec),
            started: now,
            early: BTreeMap::new(),
            running: None,
            unreported: None,
            pause,
            is_queued: false,
            was_routed: false,
            slo: None,
            tickets: cached_before.is_some().into(),
            failures: 0,
            interruptions: 0,
            timeouts: 0,
            last_served: now,
            prospects: Prospects::default(),
            avoid: BTreeSet::new(),
            deaths: deaths::Deaths::default(),
            holders: holder::Holders::default(),
            context_max: 0,
            hold_max: None,
            holder: None,
            left: None,
            moving: moving::Moving::default(),
            usage,
            hits: None,
            load_waits: Default::default(),
            speculation: SpeculationStats::default(),
            engine_us: 0,
            measured_us: 0,
            fallback: None,
            expected: Expected::default(),
            cached_before,
            actions: VecDeque::from([Action::Place]),
            ended: false,
        }
    }

    /// Its name.
    pub fn id(&self) -> RequestId {
        self.id
    }

    /// The id by which the client knows the answer.
    pub fn answer_id(&self) -> RequestId {
        self.spec.answer.map_or(self.id, RequestId)
    }

    /// What the client asked.
    pub fn spec(&self) -> &RequestSpec {
        &self.spec
    }

    pub(crate) fn shared_spec(&self) -> Arc<RequestSpec> {
        self.spec.clone()
    }

    pub(crate) const fn started(&self) -> Instant {
        self.started
    }

    /// Whether its next attempt waits in the dispatcher.
    pub const fn is_queued(&self) -> bool {
        self.is_queued
    }

    pub(crate) const fn enter_queue(&mut self) {
        self.is_queued = true;
    }

    /// The dispatcher has a verdict for it.
    pub(crate) const fn leave_queue(&mut self, now: Instant) {
        self.is_queued = false;
        self.last_served = now;
        self.pause.retry = now;
    }

    /// Whether its prompt has been hashed and submitted to the dispatcher.
    #[must_use]
    pub const fn was_routed(&self) -> bool {
        self.was_routed
    }

    /// True the first time.
    pub(crate) const fn begin_routing(&mut self) -> bool {
        !std::mem::replace(&mut self.was_routed, true)
    }

    /// Everything known so far: the prompt and the tokens delivered.
    pub fn tokens(&self) -> Vec<TokenId> {
        [self.spec.tokens.as_slice(), &self.answer].concat()
    }

    /// Tokens delivered.
    pub fn delivered(&self) -> u32 {
        self.answer.len() as u32
    }

    /// Tokens of the prompt and the output so far.
    pub(crate) fn context_tokens(&self) -> usize {
        self.spec.tokens.len() + self.answer.len()
    }

    /// Whether nobody has looked for a place for it before, here or at another gateway.
    pub fn is_new(&self) -> bool {
        self.tickets == 0 && self.pause.no_nodes_since.is_none() && self.pause.no_room_since.is_none()
    }

    /// The name of the next ticket.
    pub fn next_attempt(&self) -> AttemptId {
        AttemptId { request: self.id, attempt: self.tickets }
    }

    /// Nodes that failed this request: to be avoided while others can do it.
    pub fn avoid(&self) -> &BTreeSet<NodeId> {
        &self.avoid
    }

    /// The node from which the next attempt takes the KV, when the last one was moved off it.
    pub fn holder(&self) -> Option<NodeId> {
        self.holder
    }

    pub(crate) const fn has_moved(&self) -> bool {
        self.left.is_some()
    }

    /// The node that decodes, once it has the KV of the whole prompt.
    pub fn decoding(&self) -> Option<&Peer> {
        let running = self.running.as_ref()?;
        match &running.decode {
            Some(decode) => running.handed_over.then_some(decode),
            None => (self.delivered() > running.first).then_some(&running.prefill),
        }
    }

    /// The attempt that runs.
    pub fn running(&self) -> Option<&Running> {
        self.running.as_ref()
    }

    /// Whether the last event has been given out.
    pub fn ended(&self) -> bool {
        self.ended
    }

    /// Time left for the answer, as nodes are told. They order their queues by it, so it counts from the beginning for all.
    pub(crate) fn time_left(&self, now: Instant) -> Duration {
        (self.started + ANSWER_WAIT_MAX).saturating_duration_since(now)
    }

    /// When its time is used up.
    fn until(&self) -> Instant {
        let end = self.started + ANSWER_WAIT_MAX;
        if self.delivered() == 0 && self.running.is_none() { end.min(self.last_served + REQUEST_BUDGET) } else { end }
    }

    /// The next thing to do.
    pub fn poll(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// When to call [`RequestState::on_time`].
    pub fn deadline(&self) -> Instant {
        if let Some(deadline) = self.report_deadline().or(self.is_queued.then(|| self.last_served + QUEUE_WAIT_MAX)) {
            return deadline;
        }
        let Some(running) = &self.running else { return self.until().min(self.pause.retry) };
        self.until().min(running.progress + self.patience(running))
    }

    fn patience(&self, running: &Running) -> Duration {
        self.first_patience(running).min(ANSWER_WAIT_MAX) * 2u32.pow(self.timeouts.min(DOUBLINGS_MAX))
    }

    fn first_patience(&self, running: &Running) -> Duration {
        if !self.early.is_empty() {
            GAP_WAIT_MAX
        } else if self.delivered() == running.first {
            let image_tokens =
                self.spec().options.images.spans().map(|(span, _)| span.end - span.start).fold(0, u32::saturating_add);
            at_least(FIRST_TOKEN_WAIT_MAX, self.expected.first_token).saturating_add(IMAGE_TOKEN_WAIT * image_tokens)
        } else {
            at_least(NEXT_TOKEN_WAIT_MAX, self.expected.next_token)
        }
    }

    /// Acts on the time.
    pub fn on_time(&mut self, now: Instant) {
        if self.report_deadline().is_some_and(|deadline| now >= deadline) {
            self.unreported = None;
        }
        if self.ended {
            return;
        }
        if self.is_queued {
            let waited = now.saturating_duration_since(self.last_served);
            if waited >= QUEUE_WAIT_MAX {
                let detail = format!("the cluster is at capacity: the request was queued for {} ms", waited.as_millis());
                self.fail(FailureKind::NoCapacity, detail);
            }
            return;
        }
        if now >= self.until() {
            return self.fail(FailureKind::Deadline, "the request's time is used up".into());
        }
        match &self.running {
            None if now >= self.pause.retry => self.ask_for_place(now),
            Some(running) if now >= running.progress + self.patience(running) => {
                let slow = self.awaited().map(|peer| peer.node);
                self.timeouts += 1;
                self.interrupted(now, slow, "no token in time");
            }
            _ => {}
        }
    }

    /// Counts the wait for the next token from now.
    pub(crate) const fn restart_timeout(&mut self, now: Instant) {
        if let Some(running) = &mut self.running {
            running.progress = now;
        }
    }

    /// Whose the next token is: the first one is the prefill node's.
    pub fn awaited(&self) -> Option<&Peer> {
        let running = self.running.as_ref()?;
        let decode = running.decode.as_ref().filter(|_| self.delivered() > running.first);
        Some(decode.unwrap_or(&running.prefill))
    }

    /// What is predicted of the next attempt, before it is placed.
    pub fn expects(&mut self, expected: Expected) {
        self.cached_before.get_or_insert(expected.cached_tokens);
        self.expected = expected;
    }

    /// How fast the awaited node has found itself to be. Where it had measured nothing when the attempt was placed, what was predicted is a guess.
    pub fn measured(&mut self, speed: &Speed) {
        let tokens = (self.spec.tokens.len() + self.answer.len()) as u64;
        let Expected { cached_tokens, first_token, next_token } = &mut self.expected;
        *first_token = Duration::from_micros(speed.prompt_us((*cached_tokens).into(), tokens)).max(*first_token);
        *next_token = Duration::from_micros(speed.curve_us(STEP_TOKENS, 0)).max(*next_token);
    }

    /// The ticket has left at `now`.
    pub fn placed(&mut self, now: Instant, prefill: Peer, decode: Option<Peer>) {
        let id = self.next_attempt();
        self.tickets += 1;
        self.usage.timings.attempts = self.tickets;
        self.usage.timings.decode_node = Some(decode.as_ref().unwrap_or(&prefill).name.clone());
        self.pause.no_nodes_since = None;
        self.holders.end_wait();
        (self.holder, self.moving.target) = (None, None);
        let first = self.delivered();
        if first == 0 {
            self.usage.timings.route_us = self.elapsed_us(now);
        }
        self.running =
            Some(Running { id, prefill, decode, first, placed: now, progress: now, handed_over: false, reported: false });
    }

    /// There is no place now.
    pub fn unplaced(&mut self, now: Instant, full: bool, detail: String) {
        let (since, wait_max, kind) = match (full, self.hold_max.filter(|hold_max| *hold_max > NODES_WAIT_MAX)) {
            (true, _) => (&mut self.pause.no_room_since, ROOM_WAIT_MAX, FailureKind::NoCapacity),
            // After a 503 the proxy would have each other gateway hold it too.
            (false, Some(hold_max)) => (&mut self.pause.no_nodes_since, hold_max, FailureKind::Deadline),
            (false, None) => (&mut self.pause.no_nodes_since, NODES_WAIT_MAX, FailureKind::NoNodes),
        };
        let may_wait = if full { self.prospects.has_busy_node } else { self.prospects.has_late_node };
        if now.saturating_duration_since(*since.get_or_insert(now)) >= wait_max && !may_wait {
            return self.fail(kind, detail);
        }
        // A node that failed before may be the only one left, or may have come back.
        self.avoid.clear();
        self.holders.clear_contacts();
        self.holders.end_wait();
        (self.holder, self.moving.target) = (None, None);
        self.pause.retry = now + self.pause.length;
        self.pause.length = (self.pause.length * 2).min(PAUSE.1);
    }

    /// Takes what the node `from` says. What concerns another attempt, or comes from a node that has no part in it, has no effect.
    pub fn handle(&mut self, now: Instant, from: NodeId, event: NodeEvent) {
        self.deaths.evidence += u32::from(event.is_evidence());
        match event {
            NodeEvent::Hits(attempt, hits) => {
                self.hits = self.hits.or(self.running.as_ref().filter(|running| running.is(attempt, from)).map(|_| hits));
            }
            NodeEvent::Token(token) => {
                self.measured_us += u64::from(token.engine_us);
                self.token(now, from, token);
            }
            NodeEvent::Transferred(stats) => self.transferred(now, from, stats),
            NodeEvent::Trial(attempt, step) => self.on_trial(from, attempt, step),
            NodeEvent::Migration(attempt, step) => self.on_migration(now, (attempt, from), &step),
            NodeEvent::Failed(failed) => {
                let attempt = failed.attempt;
                info!(target: log_targets::RUN, %attempt, node = %from, kind = ?failed.kind, detail = failed.detail, "an attempt failed");
                self.failed(now, from, failed);
                self.unreported.take_if(|unreported| unreported.id == attempt && unreported.prefill.node == from);
            }
        }
    }

    fn token(&mut self, now: Instant, from: NodeId, scored: ScoredToken) {
        let (next, index) = (self.delivered(), scored.token.index);
        let Some(running) = self.running.as_mut().filter(|running| running.is(scored.token.attempt, from)) else { return };
        if index < next {
            return;
        }
        if self.early.is_empty() {
            running.progress = now;
        }
        let mut due = None;
        if index == next {
            due = Some(scored);
        } else {
            self.early.insert(index, scored);
        }
        while let Some(token) = due.take().or_else(|| self.early.remove(&self.delivered())) {
            self.deliver(now, token);
            if self.running.is_none() {
                return;
            }
        }
        if self.early.len() > EARLY_TOKENS_MAX {
            let slow = self.awaited().map(|peer| peer.node);
            self.interrupted(now, slow, "a token is missing");
        }
    }

    fn deliver(&mut self, now: Instant, ScoredToken { token, scores, draft, retained_tokens, load_waits, .. }: ScoredToken) {
        draft.into_iter().for_each(|outcome| self.speculation.add(outcome));
        self.answer.push(token.token);
        if let Some(running) = &mut self.running {
            running.progress = now;
            // The second token of an attempt can only come from where the KV is now.
            running.handed_over |= token.index > running.first;
        }
        if token.index == 0 {
            self.usage.timings.ttft_us = self.elapsed_us(now);
        }
        // The response has counted what is written by the time that a later attempt reports.
        if self.usage.timings.prefill.is_none()
            && let Some((retained, tokens)) = self.spec.retained.as_ref().zip(retained_tokens)
        {
            retained.limit(tokens);
        }
        if let Some(stats) = token.prefill {
            self.load_waits = load_waits;
            self.prefilled(stats);
        }
        self.pause.no_room_since = None;
        self.pause.length = PAUSE.0;
        let TokenOut { index, token, finish, .. } = token;
        self.actions.push_back(Action::Deliver(Output::Token { index, token, scores }));
        self.note_progress(finish.is_some());
        if finish == Some(Finish::Length) && self.fits_a_longer_context() {
            self.stop_attempt();
            self.ask_for_place(now);
        } else if let Some(finish) = finish {
            if let Some(running) = self.running.take().filter(Running::owes_report) {
                self.unreported = Some(running);
            }
            self.finish(now, finish);
        }
    }

    /// Whether the output has ended only at its node's context length, and another node has a longer one.
    fn fits_a_longer_context(&self) -> bool {
        self.delivered() < self.spec.sampling.max_new && self.spec.tokens.len() + self.answer.len() <= self.context_max as usize
    }

    fn finish(&mut self, now: Instant, finish: Finish) {
        self.end(Output::Finished { finish, stats: Box::new(self.stats(now)) });
    }

    /// What it took until now.
    pub fn stats(&self, now: Instant) -> RequestStats {
        let mut usage = self.usage.clone();
        usage.completion_tokens = self.delivered();
        usage.timings.total_us = self.elapsed_us(now);
        let hits = self.hits.unwrap_or_default();
        let (engine_us, charged_us) = (self.stated_engine_us(), self.engine_us);
        RequestStats { usage, hits, fallback: self.fallback, speculation: self.speculation, engine_us, charged_us }
    }

    /// Nodes report engine time with their tokens. For a request that has had none, the queue's price stands for it.
    pub(crate) const fn stated_engine_us(&self) -> u64 {
        if self.measured_us > 0 { self.measured_us } else { self.engine_us }
    }

    /// The running attempt has computed its prompt.
    fn prefilled(&mut self, stats: PrefillStats) {
        let later = self.running.as_ref().filter(|running| running.id.attempt > 0);
        if let Some(running) = later {
            // What it found cached need not be computed again.
            let tokens = self.spec.tokens.len() as u32 + running.first;
            self.usage.timings.recomputed_tokens += tokens.saturating_sub(stats.cached_tokens);
        }
        if self.usage.timings.prefill.is_none() {
            let cached = self.cached_before.filter(|_| later.is_some()).unwrap_or(stats.cached_tokens);
            let cached_tokens = cached.min(self.usage.prompt_tokens);
            self.usage.cached_tokens = cached_tokens;
            self.usage.timings.prefill = Some(stats);
            self.actions.push_back(Action::Deliver(Output::Prefilled { cached_tokens }));
        }
    }

    /// `from` gave up on an attempt.
    fn failed(&mut self, now: Instant, from: NodeId, failed: AttemptFailed) {
        let Some(running) = self.running.as_ref().filter(|running| running.is(failed.attempt, from)) else { return };
        let AttemptFailed { kind, detail, .. } = failed;
        self.holders.peer_failures += u16::from(matches!(kind, FailKind::PeerLost | FailKind::FetchFailed));
        match kind {
            FailKind::Deadline => self.fail(FailureKind::Deadline, detail),
            FailKind::BadTicket => self.fail(FailureKind::Rejected, detail),
            FailKind::MemoryShortage => self.refuse(FailureReason::MemoryShortage, &detail),
            FailKind::NoRoom => {
                self.interrupt_trial();
                self.last_served = now;
                self.stop_attempt();
                self.unplaced(now, true, detail);
            }
            FailKind::TooLarge | FailKind::ImageMemory => self.outgrown(now, kind, detail),
            // The node is sound. The gateway has noted the pair, or waits for the holder.
            FailKind::FetchFailed => self.interrupted(now, None, &detail),
            _ => {
                let suspect = running.suspect(from, kind);
                let is_reported = kind == FailKind::EngineDied;
                if let Some(node) = suspect.filter(|_| is_reported || kind == FailKind::PeerLost) {
                    self.note_death(now, node, is_reported);
                }
                if let Some(node) = suspect.filter(|_| kind == FailKind::PeerLost) {
                    self.holders.lose_contact(node, Cause::TransferFailed, &self.avoid);
                }
                if kind == FailKind::PeerLost {
                    self.interrupted(now, suspect, &detail);
                } else {
                    self.broken(now, suspect, &detail);
                }
                if let Some(node) = suspect.filter(|_| matches!(kind, FailKind::PeerLost | FailKind::Integrity)) {
                    self.holders.note_loss(Cause::TransferFailed, node);
                }
            }
        }
    }

    /// A pool of the attempt could never hold it; whose it is the sender of a hand-over does not say. Larger ones may: when all that were
    /// asked have refused, that is the answer, or its end.
    fn outgrown(&mut self, now: Instant, kind: FailKind, detail: String) {
        let asked = self.running.iter().flat_map(|r| std::iter::once(&r.prefill).chain(&r.decode)).map(|peer| peer.node);
        let asked: Vec<NodeId> = asked.collect();
        self.failures += 1;
        let none_left = self.failures >= ATTEMPTS_MAX || asked.iter().all(|node| self.avoid.contains(node));
        self.stop_attempt();
        if none_left && kind == FailKind::ImageMemory {
            return self.refuse(FailureReason::ImageMemory, &detail);
        }
        if none_left {
            return self.end_too_large(now, detail);
        }
        self.avoid.extend(asked);
        self.ask_for_place(now);
    }

    /// No node holds it. An output that has begun ends here.
    pub(crate) fn end_too_large(&mut self, now: Instant, detail: String) {
        if self.delivered() > 0 { self.finish(now, Finish::Length) } else { self.fail(FailureKind::TooLarge, detail) }
    }

    /// A node of the running attempt is lost, or is not the one that the ticket means any more.
    pub fn lost(&mut self, now: Instant, node: NodeId) {
        if self.running.as_ref().is_some_and(|r| r.needs().any(|peer| peer.node == node)) {
            self.note_death(now, node, false);
            self.holders.lose_contact(node, Cause::NodeLost, &self.avoid);
            self.interrupted(now, Some(node), "the node is lost");
        }
        self.unreported.take_if(|attempt| attempt.prefill.node == node);
    }

    /// The node that decodes is to be emptied: stops there, and goes on elsewhere with the KV that it has. It did not fail.
    pub fn drained(&mut self, now: Instant) {
        let Some(peer) = self.decoding().cloned().filter(|peer| self.left.as_ref() != Some(peer)) else { return };
        self.stop_attempt();
        self.holders.note_loss(Cause::TransferFailed, peer.node);
        self.holder = Some(peer.node);
        self.left = Some(peer);
        self.ask_for_place(now);
    }

    /// The client is gone, or the replica stops: nothing more is delivered but this.
    pub fn cancel(&mut self, kind: FailureKind, detail: &str) {
        if !self.ended {
            self.fail(kind, detail.into());
        }
    }

    pub(crate) fn refuse(&mut self, reason: FailureReason, explanation: &str) {
        if !self.ended {
            self.fail_for(reason.kind(), Some(reason), reason.detail(explanation));
        }
    }

    /// As [`Self::broken`] for a node that may only be late, so the request keeps its last attempt. Nodes that prove dead count in
    /// `deaths`.
    pub(crate) fn interrupted(&mut self, now: Instant, suspect: Option<NodeId>, detail: &str) {
        self.interruptions += 1;
        if self.interruptions < INTERRUPTIONS_MAX {
            self.failures = self.failures.min(ATTEMPTS_MAX - 2);
        }
        self.broken(now, suspect, detail);
    }

    /// Gives the attempt up and asks for a new place, while that makes sense.
    fn broken(&mut self, now: Instant, suspect: Option<NodeId>, detail: &str) {
        self.stop_attempt();
        if let Some(node) = suspect {
            self.avoid.insert(node);
            self.holders.note_loss(Cause::NodeLost, node);
        }
        self.last_served = now;
        self.failures += 1;
        if self.failures >= ATTEMPTS_MAX && !self.deaths.is_guilty() {
            return self.fail(FailureKind::Attempts, format!("{} attempts failed; the last: {detail}", self.failures));
        }
        self.ask_for_place(now);
    }

    /// Asks once: a second place would run the request twice.
    fn ask_for_place(&mut self, now: Instant) {
        self.pause.retry = now;
        if !self.actions.contains(&Action::Place) {
            self.actions.push_back(Action::Place);
        }
    }

    fn stop_attempt(&mut self) {
        self.early.clear();
        self.end_trial();
        self.moving = moving::Moving::default();
        let Some(running) = self.running.take() else { return };
        // The decode node has all KV, so the prefill node has only its report left to send. A cancellation could overtake the
        // decode node's receipt and suppress it.
        let report_follows = running.handed_over && running.owes_report();
        let nodes = (!report_follows).then_some(&running.prefill).into_iter().chain(&running.decode);
        self.actions.extend(nodes.map(|peer| Action::Cancel(peer.clone(), running.id)));
        if report_follows {
            self.unreported = Some(running);
        }
    }

    fn fail(&mut self, kind: FailureKind, detail: String) {
        self.fail_for(kind, None, detail);
    }

    fn fail_for(&mut self, kind: FailureKind, reason: Option<FailureReason>, detail: String) {
        self.stop_attempt();
        self.end(Output::Failed { kind, reason, detail });
    }

    fn end(&mut self, last: Output) {
        self.ended = true;
        self.is_queued = false;
        self.actions.retain(|action| *action != Action::Place);
        self.actions.push_back(Action::Deliver(last));
    }

    pub(crate) fn elapsed_us(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.started).as_micros() as u64
    }
}

/// `wait_max`, or longer where so much was predicted.
fn at_least(wait_max: Duration, predicted: Duration) -> Duration {
    wait_max.max(predicted.saturating_mul(PREDICTION_ERROR))
}

#[cfg(test)]
#[path = "request_tests.rs"]
mod tests;
