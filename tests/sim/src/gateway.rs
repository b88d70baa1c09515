//! Clients' fronts and gateways. Admission, placement and migration are decided by `millrace-control`: a gateway passes on what nodes say
//! and the time, and does what the rules want done. When a gateway is lost, the client's front goes on at another one, under another request id, after
//! the tokens that went through. Every token is compared with the undisturbed answer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use millrace_control::migrate;
use millrace_control::place::NotPlaced;
use millrace_control::request::{Action, RequestState as Machine, Running};
use millrace_control::types::{ATTEMPTS_MAX, FailureKind, NodeEvent, Output, RequestSpec, SubmitError, Usage};
use millrace_core::ids::{AttemptId, Epoch, NodeId, RequestId, Time, TokenId};
use millrace_core::message::{AttemptFailed, FailKind, Finish, Frame, Role, ScoredToken, Scores, TokenOut};
use millrace_core::sampling::mix;

use crate::event::{Client, Host, LinkNo};
use crate::logits;
use crate::placements::Placements;
use crate::plan::{Plan, REPLICAS};
use crate::replica::Replica;

/// How long the front waits before it asks another gateway, microseconds.
const FRONT_PAUSE_US: u64 = 100_000;
/// Attempts that are given up for these reasons met no fault.
const NO_FAULT: [&str; 2] = ["NoRoom", "drained"];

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
    /// Attempts that met a fault at this gateway and were followed by another.
    faults: u16,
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
    /// The request is due after so many microseconds.
    DueIn(u64, Client),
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
        let request =
            Request { home, moves: 0, spec, expected, delivered: 0, until, machine: None, faults: 0, was_queued: false, end: None };
        self.requests.insert(id, request);
        self.live.insert(id);
        self.acts.push(Act::DueIn(0, id));
    }

    /// The gateway of a request is lost, or cannot serve it: the front asks the next one in a while.
    pub fn move_on(&mut self, id: Client) {
        let Some(request) = self.requests.get_mut(&id).filter(|r| r.end.is_none()) else { return };
        self.moved += u64::from(request.machine.take().is_some());
        (request.home, request.moves) = ((request.home + 1) % REPLICAS, request.moves + 1);
        self.acts.push(Act::DueIn(FRONT_PAUSE_US, id));
    }

    /// The gateway on a host is gone, with all that it ran.
    pub fn lose(&mut self, host: Host) {
        self.placements.lose(host);
        self.run_on(host).into_iter().for_each(|id| self.move_on(id));
    }

    /// The front asks this gateway, or the pause before the next try to place is over.
    pub fn due(&mut self, id: Client, desk: Desk<'_>) {
        let Some(request) = self.requests.get_mut(&id).filter(|r| r.end.is_none()) else { return };
        if request.machine.as_ref().is_some_and(Machine::is_queued) {
            return self.look_after(id, desk);
        }
        if request.machine.is_some() {
            return self.tell(id, desk, "no token in time", Machine::on_time);
        }
        request.faults = 0;
        match self.submit(id, desk) {
            Ok(machine) => self.drive(id, desk, machine, desk.clock),
            Err(error) => self.refused(id, desk, &error),
        }
    }

    /// Starts a request at a gateway, after the tokens that its client has.
    fn submit(&mut self, id: Client, desk: Desk<'_>) -> Result<Machine, SubmitError> {
        let (request, rules) = (&self.requests[&id], &desk.replica.gateway);
        let (mut spec, name) = (request.spec.clone(), name(id, request.moves));
        spec.delivered = request.expected[..request.delivered].to_vec();
        rules.validate(&spec)?;
        rules.registry.open(name)?;
        let mut machine = Machine::new(desk.clock, name, spec);
        let placed = self.place(id, &mut machine, desk);
        rules.admit(desk.clock, &mut machine, placed).inspect_err(|_| rules.close(desk.clock, name))?;
        Ok(machine)
    }

    /// A gateway does not admit a request: only for a reason that the world gave it.
    fn refused(&mut self, id: Client, desk: Desk<'_>, error: &SubmitError) {
        assert!(desk.replica.take_sent().is_empty(), "I9: request {id} is refused and a node hears of it");
        let end = match error {
            SubmitError::NotReady(_) | SubmitError::NoNodes { .. } => return self.move_on(id),
            SubmitError::TooLate { retry_after_s, .. } => {
                assert!(*retry_after_s > 0, "I9: request {id} is told to retry at once");
                End::Refused
            }
            SubmitError::TooLong { .. } if self.pins => End::GivenUp,
            _ => panic!("I3: request {id} is refused for no reason: {error}"),
        };
        self.requests.entry(id).and_modify(|request| request.end = Some(end));
        self.live.remove(&id);
    }

    /// The client waits no longer. The gateway of the request, if it has one, tells the nodes.
    pub fn cancel(&mut self, id: Client, kind: FailureKind, desk: Option<Desk<'_>>) {
        if let Some(desk) = desk {
            self.tell(id, desk, "cancelled", |machine, _| machine.cancel(kind, "the client waits no longer"));
        }
        if self.live.contains(&id) {
            self.deliver(id, Output::Failed { kind, detail: "no gateway has it".into() });
        }
    }

    /// The node `from` says something about an attempt. A token must be right, whether or not it still counts.
    pub fn hear(&mut self, from: NodeId, event: NodeEvent, desk: Desk<'_>) {
        let id = client(event.attempt().request);
        let what = match &event {
            NodeEvent::Token(token) => {
                self.requests[&id].check(token);
                "a token is missing".to_owned()
            }
            NodeEvent::Failed(failed) => {
                self.check_failure(failed);
                format!("{:?}", failed.kind)
            }
            _ => "handed over".to_owned(),
        };
        desk.replica.gateway.hear(desk.clock, from, &event);
        self.tell(id, desk, &what, |machine, now| machine.handle(now, from, event));
        self.look_after(id, desk);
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
        machine.running().filter(|running| running.id == attempt)
    }

    /// Incarnations that attempts wait for.
    pub fn waits_for(&self) -> impl Iterator<Item = (AttemptId, NodeId, Epoch)> {
        let running = self.live.iter().filter_map(|id| self.requests[id].machine.as_ref()?.running());
        running.flat_map(|running| running.needs().map(|peer| (running.id, peer.node, peer.epoch)))
    }

    /// Looks after what this gateway runs: whose node is lost, or drained, or too slow.
    pub fn sweep(&mut self, desk: Desk<'_>) {
        self.run_on(desk.host).into_iter().for_each(|id| self.look_after(id, desk));
    }

    fn look_after(&mut self, id: Client, desk: Desk<'_>) {
        self.tell(id, desk, "node lost", |machine, now| desk.replica.gateway.look_after(now, machine));
        self.tell(id, desk, "no token in time", Machine::on_time);
    }

    /// Requests that the gateway on a host has.
    fn run_on(&self, host: Host) -> Vec<Client> {
        let here = |id: &&Client| self.requests[*id].home == host && self.requests[*id].machine.is_some();
        self.live.iter().filter(here).copied().collect()
    }

    /// Tells a request's machine something, and does what it wants done. An attempt that it gives up for another counts as broken by `what`.
    fn tell(&mut self, id: Client, desk: Desk<'_>, what: &str, say: impl FnOnce(&mut Machine, Instant)) {
        let Some(request) = self.requests.get_mut(&id).filter(|r| r.home == desk.host) else { return };
        let Some(mut machine) = request.machine.take() else { return };
        let (ran, due) = (machine.running().is_some(), machine.deadline());
        say(&mut machine, desk.clock);
        if ran && machine.running().is_none() && !machine.ended() {
            let what = if machine.holder().is_some() { "drained" } else { what };
            request.faults += u16::from(!NO_FAULT.contains(&what));
            *self.broken.entry(what.to_owned()).or_default() += 1;
        }
        self.drive(id, desk, machine, due);
    }

    /// Does what a machine wants done, and keeps it unless it has ended. `due` is the deadline that it had before.
    fn drive(&mut self, id: Client, desk: Desk<'_>, mut machine: Machine, due: Instant) {
        let rules = &desk.replica.gateway;
        while let Some(effect) = machine.poll() {
            match effect {
                Action::Deliver(event) => self.deliver(id, event),
                Action::Cancel(peer, attempt) => rules.nodes.cancel(&peer.name, attempt),
                Action::Place => {
                    let placed = self.place(id, &mut machine, desk);
                    migrate::retried(desk.clock, &mut machine, placed);
                }
                other => panic!("{other:?} is not simulated"),
            }
        }
        self.acts.extend(desk.replica.take_sent().into_iter().map(|(link, message)| Act::Send(link, message)));
        if machine.ended() {
            rules.close(desk.clock, machine.id());
        }
        self.acts.extend(desk.replica.take_woken().into_iter().map(|woken| Act::DueIn(0, client(woken))));
        match machine.running() {
            _ if machine.ended() => return,
            None => rules.registry.waits(machine.id()),
            Some(running) if running.handed_over() => rules.registry.decoding(machine.id()),
            Some(_) => {}
        }
        // A new pause. What an attempt waits for is looked after by `sweep`.
        if machine.running().is_none() && machine.deadline() != due {
            let pause = machine.deadline().saturating_duration_since(desk.clock);
            self.acts.push(Act::DueIn(pause.as_micros() as u64, id));
        }
        if let Some(request) = self.requests.get_mut(&id) {
            request.machine = Some(machine);
        }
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
            Output::Failed { kind, detail } => request.failed(id, kind, &detail),
            other => panic!("{other:?} is not simulated"),
        };
        request.end = Some(end);
        self.live.remove(&id);
    }

    /// Finds nodes for the next attempt and sends the ticket.
    fn place(&mut self, id: Client, machine: &mut Machine, desk: Desk<'_>) -> Result<(), NotPlaced> {
        let Desk { replica, plan, clock, .. } = desk;
        let mut avoid = Vec::new();
        if machine.next_attempt().attempt == 0 && mix(id) % 1000 < plan.whole {
            avoid.extend(replica.cluster().nodes().filter(|n| n.role == Role::Decode).map(|n| n.node));
        }
        let placed = replica.gateway.route(clock, machine, &avoid);
        if machine.is_queued() {
            self.placements.coverage.queued += 1;
            self.requests.entry(id).and_modify(|request| request.was_queued = true);
            return placed.map(drop);
        }
        if machine.is_new() {
            self.placements.submitted(desk, machine);
        }
        self.placements.check(desk, machine, &avoid);
        let mut placement = placed?;
        // The product gives a day. Here it is what the client has left, so that nodes see deadlines pass.
        placement.assignment.ticket.budget_us = self.requests[&id].until.since(desk.now);
        let (prefill, split) = (placement.prefill.node, placement.assignment.ticket.decode.is_some());
        let sent = replica.gateway.assign(clock, machine, placement);
        assert!(sent.is_ok() || machine.holder() == Some(prefill), "usable nodes are linked");
        self.split += u64::from(split && sent.is_ok());
        sent
    }
}

impl Request {
    /// The name of the node that decodes it now.
    pub fn decode_node(&self) -> Option<&str> {
        self.machine.as_ref()?.decoding().map(|peer| peer.name.as_str())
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
            // Only an SLO ends the wait before the client's time is over.
            FailureKind::NoCapacity if self.was_queued && self.delivered == 0 => End::Refused,
            FailureKind::Attempts => {
                let faults = self.faults + 1; // the last was followed by no other
                assert_eq!(faults, ATTEMPTS_MAX, "I3: request {id} is given up after {faults} faults: {detail}");
                End::GivenUp
            }
            _ => panic!("I3: request {id} ends for no reason: {kind:?}, {detail}"),
        }
    }
}
