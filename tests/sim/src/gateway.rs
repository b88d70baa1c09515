//! Clients' fronts, and their requests at the gateways, each of which is a `millrace_control::drive::Request`. When a gateway is lost, the
//! client's front goes on at another one, under another request id, after the tokens that went through. Every token is compared with the
//! undisturbed answer.

mod checks;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use millrace_control::drive::{Request as Machine, RequestInput};
use millrace_control::request::Running;
use millrace_control::types::{ATTEMPTS_MAX, FailureKind, NodeEvent, Output, RequestSpec, SubmitError, Usage};
use millrace_types::ids::{AttemptId, Epoch, NodeId, RequestId, Time, TokenId};
use millrace_types::message::{AttemptFailed, FailKind, Finish, Frame, ScoredToken, Scores, TokenOut};

use crate::event::{Client, Host, RequestEvent};
use crate::logits;
use crate::placements::Placements;
use crate::plan::{Plan, REPLICAS};
use crate::replica::Replica;
use checks::Checks;
use millrace_types::ids::LinkNo;

/// How long the front waits before it asks another gateway, microseconds.
const FRONT_PAUSE_US: u64 = 100_000;

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The whole answer was delivered.
    Whole,
    /// Its time was used up.
    Deadline,
    /// Its gateway gave up: too many attempts met faults, or no pool can hold it beside what is pinned.
    GivenUp,
    /// It was not admitted, because it would have missed its SLO.
    Refused,
    /// Nodes died under it, or under an equal one.
    Quarantined,
    /// The client went away.
    ClientLeft,
}

/// One client's request.
#[derive(Debug)]
pub struct Request {
    /// The gateway that its front asks.
    pub home: Host,
    /// Gateways that were asked before.
    moves: u16,
    spec: RequestSpec,
    /// The undisturbed answer.
    expected: Vec<TokenId>,
    /// So many of its tokens the client has.
    delivered: usize,
    /// How long the client waits.
    until: Time,
    /// What its gateway knows of it; `None` while it has none.
    machine: Option<Machine>,
    /// When the timer of `machine` fires.
    timer: Option<Time>,
    /// Attempts that met a fault at this gateway and were followed by another.
    faults: u16,
    /// Attempts that met a fault at the gateways that were asked before.
    earlier_faults: u16,
    /// It has waited in a gateway's queue.
    was_queued: bool,
    /// How it ended.
    pub end: Option<End>,
}

/// What the gateway wants done.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a few live at a time")]
pub enum Act {
    /// Say this on a link.
    Send(LinkNo, Frame),
    /// This happens to a request after so many microseconds.
    After(u64, Client, RequestEvent),
}

/// A gateway: its host, its replica and what its clock shows.
#[derive(Clone, Copy)]
pub struct Desk<'a> {
    /// Where.
    pub host: Host,
    /// Its replica.
    pub replica: &'a Replica,
    /// Its world.
    pub plan: &'a Plan,
    /// The world's time.
    pub now: Time,
    /// Its own.
    pub clock: Instant,
}

/// A request at one gateway, as tickets name it.
pub(crate) fn name(client: Client, moves: u16) -> RequestId {
    RequestId(u128::from(client) << 16 | u128::from(moves))
}

/// Whose request it is.
pub(crate) fn client(id: RequestId) -> Client {
    (id.0 >> 16) as Client
}

/// All requests.
#[derive(Debug, Default)]
pub struct Gateway {
    /// By number.
    pub requests: BTreeMap<Client, Request>,
    /// Those that have not ended.
    pub live: BTreeSet<Client>,
    /// Attempts of which a KV stream was damaged on purpose.
    pub damaged: BTreeSet<AttemptId>,
    /// Attempts that were followed by another, and why.
    pub broken: BTreeMap<String, u64>,
    /// Tickets that were handed over.
    pub split: u64,
    /// Requests that went on at another gateway.
    pub moved: u64,
    /// Checks what the gateways decide.
    pub placements: Placements,
    /// Whether operators pin blocks in this world: else every sequence fits into a pool.
    pins: bool,
    /// What is to be done.
    pub acts: Vec<Act>,
}

impl Gateway {
    /// No requests yet; whether operators pin blocks.
    pub fn new(pins: bool) -> Self {
        Self { pins, ..Self::default() }
    }

    /// A client's request; its front asks a gateway at once.
    pub fn open(&mut self, home: Host, spec: RequestSpec, expected: Vec<TokenId>, until: Time) {
        let id = self.requests.len() as Client + 1;
        let request = Request {
            home,
            moves: 0,
            spec,
            expected,
            delivered: 0,
            until,
            machine: None,
            timer: None,
            faults: 0,
            earlier_faults: 0,
            was_queued: false,
            end: None,
        };
        self.requests.insert(id, request);
        self.live.insert(id);
        self.acts.push(Act::After(0, id, RequestEvent::Due));
    }

    /// The gateway of a request is lost, or cannot serve it: the front asks the next one in a while.
    pub fn move_on(&mut self, id: Client) {
        let Some(request) = self.requests.get_mut(&id).filter(|r| r.end.is_none()) else { return };
        self.moved += u64::from(request.machine.take().is_some());
        (request.home, request.moves) = ((request.home + 1) % REPLICAS, request.moves + 1);
        self.acts.push(Act::After(FRONT_PAUSE_US, id, RequestEvent::Due));
    }

    /// The faults that count against `request`. Gateways share their evidence, and the quarantine treats equal requests as one.
    pub(crate) fn faults_of_equal_requests(&self, request: &Request) -> u16 {
        let spec = &request.spec;
        let is_equal = |other: &&Request| {
            other.spec.tenant == spec.tenant && other.spec.tokens == spec.tokens && other.spec.options.logits == spec.options.logits
        };
        self.requests.values().filter(is_equal).map(|other| other.earlier_faults + other.faults).sum()
    }

    /// The gateway on a host is gone, with all that it ran.
    pub fn lose(&mut self, host: Host) {
        self.placements.lose(host);
        self.run_on(host).into_iter().for_each(|id| self.move_on(id));
    }

    /// The front asks this gateway, for the tokens after those that its client has.
    pub fn due(&mut self, id: Client, desk: Desk<'_>) {
        let Some(request) = self.requests.get_mut(&id).filter(|r| r.end.is_none() && r.machine.is_none()) else { return };
        request.earlier_faults += request.faults;
        (request.faults, request.timer) = (0, None);
        let (mut spec, name) = (request.spec.clone(), name(id, request.moves));
        spec.delivered = request.expected[..request.delivered].to_vec();
        match Machine::submit(desk.clock, desk.replica.gateway.clone(), name, spec, &mut Checks::new(self, id, desk)) {
            Ok(machine) => self.settle(id, desk, machine),
            Err(error) => self.refused(id, desk, &error),
        }
    }

    /// A request's timer fires, or the queue has released it.
    pub fn tick(&mut self, id: Client, desk: Desk<'_>) {
        self.requests.entry(id).and_modify(|request| _ = request.timer.take_if(|timer| *timer <= desk.now));
        self.feed(id, desk, RequestInput::Tick);
    }

    /// A gateway does not admit a request: only for a reason that the world gave it.
    fn refused(&mut self, id: Client, desk: Desk<'_>, error: &SubmitError) {
        // The queue's periodic report may be due at any time.
        while let Some((_, frame)) = desk.replica.machines.poll_frame() {
            let is_report = matches!(frame, millrace_types::message::Frame::QueueReport(_));
            assert!(is_report, "I9: request {id} is refused and a node hears of it");
        }
        self.flush(desk);
        let end = match error {
            SubmitError::NotReady(_) | SubmitError::NoNodes { .. } => return self.move_on(id),
            SubmitError::TooLate { retry_after_s, .. } => {
                assert!(*retry_after_s > 0, "I9: request {id} is told to retry at once");
                End::Refused
            }
            SubmitError::Invalid(why) | SubmitError::Suspended(why) if why.contains("quarantined") => End::Quarantined,
            SubmitError::TooLong { .. } if self.pins => End::GivenUp,
            _ => panic!("I3: request {id} is refused for no reason: {error}"),
        };
        self.requests.entry(id).and_modify(|request| request.end = Some(end));
        self.live.remove(&id);
    }

    /// The client waits no longer. The gateway of the request, if it has one, tells the nodes.
    pub fn cancel(&mut self, id: Client, kind: FailureKind, desk: Option<Desk<'_>>) {
        if let Some(desk) = desk {
            self.feed(id, desk, RequestInput::Cancel(kind, "the client waits no longer"));
        }
        if self.live.contains(&id) {
            self.deliver(id, Output::Failed { kind, reason: None, detail: "no gateway has it".into() });
        }
    }

    /// The node `from` says something about an attempt. A token must be right, whether or not it still counts.
    pub fn hear(&mut self, from: NodeId, event: NodeEvent, desk: Desk<'_>) {
        let id = client(event.attempt().request);
        match &event {
            NodeEvent::Token(token) => self.requests[&id].check(token),
            NodeEvent::Failed(failed) => self.check_failure(failed),
            NodeEvent::Hits(_, hits) => self.placements.coverage.hits.add(hits),
            _ => {}
        }
        self.feed(id, desk, RequestInput::Event(from, event));
        self.flush(desk);
    }

    fn check_failure(&self, failed: &AttemptFailed) {
        let (attempt, kind, detail) = (failed.attempt, failed.kind, &failed.detail);
        if self.running(attempt).is_some() {
            assert!(kind != FailKind::BadTicket, "I3: a node does not understand a ticket of this gateway: {detail}");
            assert!(kind != FailKind::TooLarge || self.pins, "I3: {attempt}: too large where nothing is pinned: {detail}");
            let honest = kind != FailKind::Integrity || self.damaged.contains(&attempt);
            assert!(honest, "I2: {attempt}: KV that nobody damaged is refused: {detail}");
        }
    }

    /// An attempt, if it runs.
    pub fn running(&self, attempt: AttemptId) -> Option<&Running> {
        let machine = self.requests.get(&client(attempt.request))?.machine.as_ref()?;
        machine.state().running().filter(|running| running.id == attempt)
    }

    /// Incarnations that attempts wait for.
    pub fn waits_for(&self) -> impl Iterator<Item = (AttemptId, NodeId, Epoch)> {
        let running = self.live.iter().filter_map(|id| self.requests[id].machine.as_ref()?.state().running());
        running.flat_map(|running| running.needs().map(|peer| (running.id, peer.node, peer.epoch)))
    }

    /// Gives each request of this gateway a tick.
    pub fn sweep(&mut self, desk: Desk<'_>) {
        self.run_on(desk.host).into_iter().for_each(|id| self.feed(id, desk, RequestInput::Tick));
    }

    /// Requests that the gateway on a host has.
    fn run_on(&self, host: Host) -> Vec<Client> {
        let here = |id: &&Client| self.requests[*id].home == host && self.requests[*id].machine.is_some();
        self.live.iter().filter(here).copied().collect()
    }

    fn feed(&mut self, id: Client, desk: Desk<'_>, input: RequestInput) {
        let request = self.requests.get_mut(&id).filter(|request| request.home == desk.host);
        let Some(mut machine) = request.and_then(|request| request.machine.take()) else { return };
        machine.feed(desk.clock, input, &mut Checks::new(self, id, desk));
        self.settle(id, desk, machine);
    }

    /// Passes a machine's outputs on, and keeps it with a timer unless it has finished.
    fn settle(&mut self, id: Client, desk: Desk<'_>, mut machine: Machine) {
        while let Some(output) = machine.poll_output() {
            if let Output::Finished { stats, .. } = &output
                && desk.plan.has_pauses
            {
                self.prefill_during_pause(id, &stats.usage.timings, desk);
            }
            self.deliver(id, output);
        }
        if machine.is_finished() {
            machine.close(desk.clock);
        } else if let Some(request) = self.requests.get_mut(&id) {
            let after_us = machine.deadline().saturating_duration_since(desk.clock).as_micros() as u64 + 1;
            if request.timer.is_none_or(|timer| desk.now.after(after_us) < timer) {
                request.timer = Some(desk.now.after(after_us));
                self.acts.push(Act::After(after_us, id, RequestEvent::Tick));
            }
            request.machine = Some(machine);
        }
        self.flush(desk);
    }

    /// Sends the frames of a gateway's requests, and wakes those that its queue has released.
    fn flush(&mut self, desk: Desk<'_>) {
        let machines = &desk.replica.machines;
        self.acts.extend(std::iter::from_fn(|| machines.poll_frame()).map(|(link, frame)| Act::Send(link, frame)));
        self.acts.extend(std::iter::from_fn(|| machines.poll_woken()).map(|id| Act::After(0, client(id), RequestEvent::Tick)));
    }

    /// The client gets something; nothing comes after the last.
    fn deliver(&mut self, id: Client, event: Output) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        assert_eq!(request.end, None, "I4: request {id} has ended and gets {event:?}");
        let end = match event {
            Output::Prefilled { .. } => return,
            Output::Token { index, token, scores, .. } => {
                let next = (request.delivered as u32, request.expected.get(request.delivered).copied());
                assert_eq!((index, Some(token)), next, "I4: request {id}: this is not its next token");
                request.check_scores(id, index, token, &scores);
                request.delivered += 1;
                self.placements.coverage.scored_tokens += u64::from(scores.token.is_some());
                self.placements.coverage.scored_prompts += u64::from(!scores.prompt.is_empty());
                return;
            }
            Output::Finished { stats, .. } => request.finished(id, &stats.usage, self.pins),
            // The front asks another gateway, which may reach some.
            Output::Failed { kind: FailureKind::NoNodes, .. } => return self.move_on(id),
            Output::Failed { kind, detail, .. } => request.failed(id, kind, &detail),
        };
        request.end = Some(end);
        self.live.remove(&id);
    }
}

impl Request {
    /// The name of the node that decodes it now.
    pub fn decode_node(&self) -> Option<&str> {
        self.machine.as_ref()?.state().decoding().map(|peer| peer.name.as_str())
    }

    /// The name of the node that owes its next token.
    pub fn awaited_node(&self) -> Option<&str> {
        self.machine.as_ref()?.state().awaited().map(|peer| peer.name.as_str())
    }

    /// Tokens that its client has.
    pub const fn delivered(&self) -> usize {
        self.delivered
    }

    /// Attempts that met a fault at its last gateway.
    pub const fn faults(&self) -> u16 {
        self.faults
    }

    /// What the client asked for.
    pub const fn spec(&self) -> &RequestSpec {
        &self.spec
    }

    /// What a node says is a token of the undisturbed answer, and the last one ends it. This is looked at when it comes, because the machine
    /// drops what it has already.
    fn check(&self, ScoredToken { token, scores, .. }: &ScoredToken) {
        let TokenOut { attempt, index, finish, .. } = token;
        let (count, all) = (*index as usize + 1, self.expected.len());
        let right = self.expected.get(count - 1).is_none_or(|expected| *expected == token.token);
        assert!(right, "I2: {attempt}: token {index} is not that of the undisturbed answer");
        assert_eq!(finish.is_some(), count == all, "I4: {attempt}: {finish:?} after {count} tokens of {all}");
        let stops = self.spec.sampling.is_end(token.token);
        assert!(finish.is_none_or(|finish| (finish == Finish::Stop) == stops), "I4: {attempt}: why it ends");
        self.check_scores(client(attempt.request), *index, token.token, scores);
    }

    fn check_scores(&self, id: Client, index: u32, token: TokenId, scores: &Scores) {
        let own = logits::scores(id, &self.spec.options.logits, &self.spec.tokens, index, token);
        assert_eq!(*scores, own, "I12: request {id}: token {index} has other scores than its own");
    }

    /// The gateway says that the answer is over.
    fn finished(&self, id: Client, usage: &Usage, pins: bool) -> End {
        let (prompt, delivered, all) = (self.spec.tokens.len(), self.delivered, self.expected.len());
        let counted = (usage.prompt_tokens as usize, usage.completion_tokens as usize);
        assert_eq!(counted, (prompt, delivered), "I4: request {id}: usage");
        // An answer that has begun ends where the pools end, and without pins they hold all.
        assert!(delivered == all || pins, "I4: request {id} is over after {delivered} tokens of {all}");
        if delivered == all { End::Whole } else { End::GivenUp }
    }

    /// The gateway gives an error in place of the rest of the answer: only for a reason that the world gave it.
    fn failed(&self, id: Client, kind: FailureKind, detail: &str) -> End {
        match kind {
            FailureKind::Deadline => End::Deadline,
            FailureKind::SlowClient => End::ClientLeft,
            FailureKind::TooLarge => End::GivenUp,
            FailureKind::Rejected if detail.contains("quarantined") => End::Quarantined,
            // Only an SLO ends the wait before the client's time is over.
            FailureKind::NoCapacity if self.was_queued && self.delivered == 0 => End::Refused,
            FailureKind::Attempts => {
                let faults = self.faults + 1; // the last was followed by no other
                assert!(faults >= ATTEMPTS_MAX, "I3: request {id} is given up after {faults} faults: {detail}");
                End::GivenUp
            }
            _ => panic!("I3: request {id} ends for no reason: {kind:?}, {detail}"),
        }
    }
}
