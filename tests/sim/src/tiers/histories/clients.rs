//! Clients' requests, from the failover proxy to the product's request machine at a gateway. Every token is compared with the
//! undisturbed answer, and a request may fail only after several incidents have each taken a node from it.
//!
//! The proxy is modelled. It gives gateways turns, and goes on at the next one if a gateway is down, not ready, or has no node.
//! It avoids one that lacks a leader or links while another does not.

use std::rc::Rc;
use std::time::Instant;

use millrace_cluster::cluster::{Command, Entry, NodeState};
use millrace_control::drive::{Cause as Abandonment, Observer, Request, RequestInput};
use millrace_control::history::{Cause, Explanation};
use millrace_control::place::Placement;
use millrace_control::request::RequestState;
use millrace_control::types::{FailureKind, NodeEvent, Output, RequestSpec, SubmitError};
use millrace_types::identity::{Chain, block_names};
use millrace_types::ids::{AttemptId, BlockHash, NodeId, Time, TokenId};
use millrace_types::message::{Breakpoint, Hits, LogitsOptions};

use super::attempts::Attempt;
use super::explanations::Prompt;
use super::{Action, Histories};
use crate::callers::{Caller, TENANTS, tenant_key};
use crate::event::{Client, Host};
use crate::gateway::{client, name};
use crate::memory::undisturbed;
use crate::tiers::replicas::News;

/// The proxy's pause after every gateway has passed a request on.
const ROUND_PAUSE_US: u64 = 250_000;
/// A client's pause after a 429.
const REFUSAL_PAUSE_US: u64 = 5_000_000;
/// No request may take longer, with all its retries.
const REQUEST_US_MAX: u64 = 400_000_000;

/// What a client asks for.
#[derive(Clone, Debug, Default)]
pub struct Ask {
    /// The number of its tenant, from 0 to 2.
    pub tenant: usize,
    /// The prompt.
    pub tokens: Vec<TokenId>,
    /// The length of the answer.
    pub answer_tokens: u32,
    /// The gateway that is tried first; `None` leaves that to the proxy.
    pub gateway: Option<usize>,
    /// The hosts whose nodes are cordoned while a gateway accepts it.
    pub cordoned: Vec<Host>,
    /// The hash of the client's session id, or 0.
    pub session_id: u64,
    /// What the gateway would find with a chat template.
    pub breakpoints: Vec<Breakpoint>,
}

/// What a request has cost.
#[derive(Clone, Debug, Default)]
pub struct Answer {
    /// The tokens that the client got.
    pub tokens: Vec<TokenId>,
    /// The tokens of the prompt that engines computed, in all attempts.
    pub computed_tokens: u64,
    /// What its gateway says of the tokens that were computed.
    pub explanation: Explanation,
    /// Where its cached tokens came from, if any were loaded.
    pub hits: Hits,
    /// From the request to its first token.
    pub ttft_us: u64,
    /// The host that computed the prompt last.
    pub prefill_host: Host,
    /// The host that decoded last.
    pub host: Host,
    /// How often it was placed.
    pub attempts: u32,
}

impl Answer {
    /// Each cause that the gateway states, with its tokens, in the order of [`Cause::ALL`].
    #[must_use]
    pub fn causes(&self) -> Vec<(Cause, u32)> {
        Cause::ALL.iter().map(|cause| (*cause, self.explanation.tokens_of(*cause))).filter(|(_, tokens)| *tokens > 0).collect()
    }
}

/// A request that has not been answered.
pub(super) struct Call {
    pub ask: Ask,
    pub session: Option<usize>,
    pub began: Time,
    /// The blocks that exist once it is answered.
    pub blocks: Rc<[BlockHash]>,
    expected: Vec<TokenId>,
    pub gateway: usize,
    /// How many gateways were tried before.
    moves: u16,
    /// `None` between two gateways.
    machine: Option<Box<Request>>,
    timer: Option<Time>,
    pub attempt: Option<AttemptId>,
    /// Kept from a placement to the first token.
    pub prompt: Option<Prompt>,
    /// The attempt that has brought that token, which may be abandoned before the client has it.
    pub prefilled: Option<Attempt>,
    pub answer: Answer,
}

impl Call {
    fn spec(&self) -> RequestSpec {
        let mut spec = RequestSpec::greedy(TENANTS[self.ask.tenant].into(), self.ask.tokens.clone(), self.ask.answer_tokens);
        spec.tenant_key = Some(tenant_key(self.ask.tenant));
        spec.session = self.ask.session_id;
        spec.options.breakpoints.clone_from(&self.ask.breakpoints);
        spec.delivered.clone_from(&self.answer.tokens);
        spec
    }
}

impl Histories {
    /// A client sends a request. Returns its number.
    pub(super) fn send(&mut self, ask: Ask, session: Option<usize>) -> Client {
        let client = self.next_client(ask.tenant);
        let plan = &self.world.plan;
        let sampling = RequestSpec::greedy(String::new(), Vec::new(), ask.answer_tokens).sampling;
        let expected = undisturbed(name(client, 0), &ask.tokens, &sampling, &LogitsOptions::default(), plan);
        let tokens = [&ask.tokens[..], &expected].concat();
        // The last token of an answer has no KV.
        let blocks = self.block_hashes(ask.tenant, &tokens[..tokens.len() - 1]);
        for block in &blocks {
            self.ledger.blocks.entry(*block).or_default().tenant = ask.tenant;
        }
        self.next_gateway = (self.next_gateway + 1) % self.world.coordinators.count();
        let call = Call {
            gateway: ask.gateway.unwrap_or(self.next_gateway),
            ask,
            session,
            began: self.world.now,
            blocks: blocks.into(),
            expected,
            moves: 0,
            machine: None,
            timer: None,
            attempt: None,
            prompt: None,
            prefilled: None,
            answer: Answer::default(),
        };
        self.calls.insert(client, call);
        self.schedule(REQUEST_US_MAX, Action::Deadline(client));
        self.submit(client);
        client
    }

    /// The hashes of the full blocks of a tenant's tokens.
    pub(super) fn block_hashes(&self, tenant: usize, tokens: &[TokenId]) -> Vec<BlockHash> {
        let chain = Chain::new(tenant_key(tenant), &self.world.plan.batch.fingerprint, &[]);
        block_names(&chain, &tokens[..tokens.len() / self.block_tokens() * self.block_tokens()], self.block_tokens())
    }

    /// The proxy tries a request's gateway.
    pub(super) fn submit(&mut self, client: Client) {
        let call = &self.calls[&client];
        let now = self.world.clock();
        let is_chosen = call.ask.gateway.is_some() && call.moves == 0;
        let has_fresh = (0..self.world.coordinators.count()).any(|at| self.is_fresh(at));
        let is_avoided = !is_chosen && has_fresh && !self.is_fresh(call.gateway);
        let gateway = self.world.replica(call.gateway).filter(|_| !is_avoided).map(|replica| replica.gateway.clone());
        let Some(gateway) = gateway.filter(|gateway| gateway.can_serve(now)) else { return self.move_on(client) };
        let id = name(client, call.moves);
        let spec = call.spec();
        let cordoned = self.change_states(&call.ask.cordoned, NodeState::Up, NodeState::Cordoned);
        let submitted = Request::submit(now, gateway, id, spec, &mut Watcher { histories: self, client });
        self.change_states(&cordoned, NodeState::Cordoned, NodeState::Up);
        match submitted {
            Ok(machine) => self.settle(client, Box::new(machine)),
            Err(error @ (SubmitError::NotReady(_) | SubmitError::NoNodes { .. })) => {
                self.trace(format_args!("request {client}: {error}"));
                self.move_on(client);
            }
            Err(SubmitError::NoCapacity) => self.retry_later(client),
            Err(error) => panic!("I3: request {client} is refused: {error}"),
        }
    }

    /// Sets the state of those of the hosts' nodes that are in the state `from`, and returns their hosts.
    pub(super) fn change_states(&self, hosts: &[Host], from: NodeState, to: NodeState) -> Vec<Host> {
        let coordinators = &self.world.coordinators;
        let mut changed = Vec::new();
        for &host in hosts {
            let Some(node) = self.world.number(host) else { continue };
            if coordinators.cluster.read().node(node).is_some_and(|node| node.state == from) {
                coordinators.commit(&Entry::Command(Command::SetState { node, state: to }));
                changed.push(host);
            }
        }
        changed
    }

    pub(super) fn on_timer(&mut self, client: Client) {
        let now = self.world.now;
        if self.calls.get_mut(&client).is_some_and(|call| call.timer.take_if(|timer| *timer == now).is_some()) {
            self.feed(client, RequestInput::Tick);
        }
    }

    /// Passes on what the gateways' links have heard.
    pub(super) fn hear_news(&mut self) {
        while let Some((at, news)) = self.world.coordinators.news.pop_front() {
            match news {
                News::Event(from, event) => {
                    let id = event.attempt().request;
                    if self.calls.get(&client(id)).is_some_and(|call| name(client(id), call.moves) == id) {
                        self.feed(client(id), RequestInput::Event(from, event));
                    }
                }
                News::Losses(process, report) => self.hear_losses(at, process, &report),
                News::Released(id) => self.feed(client(id), RequestInput::Tick),
                News::LinksChanged => {
                    for client in self.clients_at(at) {
                        self.feed(client, RequestInput::Tick);
                    }
                }
            }
        }
    }

    /// A gateway has ended with its requests.
    pub(super) fn lose_gateway(&mut self, at: usize) {
        for client in self.clients_at(at) {
            self.reached.add("requests that lost their gateway", 1);
            self.move_on(client);
        }
    }

    pub(super) fn call(&mut self, client: Client) -> &mut Call {
        self.calls.get_mut(&client).expect("the request has not been answered")
    }

    /// Whether a gateway is ready, and has a leader and its links.
    fn is_fresh(&self, at: usize) -> bool {
        let Some(replica) = self.world.replica(at) else { return false };
        let now = self.world.clock();
        self.world.reaches_leader(at) && replica.gateway.can_serve(now) && !replica.gateway.lacks_links(now)
    }

    fn clients_at(&self, at: usize) -> Vec<Client> {
        self.calls.iter().filter(|(_, call)| call.gateway == at && call.machine.is_some()).map(|(client, _)| *client).collect()
    }

    fn feed(&mut self, client: Client, input: RequestInput) {
        let Some(mut machine) = self.calls.get_mut(&client).and_then(|call| call.machine.take()) else { return };
        machine.feed(self.world.clock(), input, &mut Watcher { histories: self, client });
        self.settle(client, machine);
    }

    /// Passes a machine's outputs on, and keeps it with a timer unless it has ended.
    fn settle(&mut self, client: Client, mut machine: Box<Request>) {
        let now = self.world.clock();
        let gateway = self.calls[&client].gateway;
        while let Some(output) = machine.poll_output() {
            self.deliver(client, machine.state(), output);
        }
        if machine.state().ended() {
            machine.close(now);
        } else {
            let after_us = machine.deadline().saturating_duration_since(now).as_micros() as u64 + 1;
            let due = self.world.now.after(after_us);
            let call = self.call(client);
            call.machine = Some(machine);
            if call.timer.is_none_or(|timer| due < timer) {
                call.timer = Some(due);
                self.schedule(after_us, Action::Timer(client));
            }
        }
        self.world.coordinate(gateway, |_, _| {});
    }

    fn deliver(&mut self, client: Client, request: &RequestState, output: Output) {
        let now = self.world.now;
        match output {
            Output::Prefilled { .. } => self.explain(client, request.stats(self.world.clock()).usage.found_tokens()),
            Output::Token { index, token, .. } => {
                let call = self.call(client);
                assert_eq!(index as usize, call.answer.tokens.len(), "I4: request {client} gets a token out of order");
                assert_eq!(Some(&token), call.expected.get(index as usize), "I2: token {index} of request {client}");
                call.answer.tokens.push(token);
                if index == 0 {
                    call.answer.ttft_us = now.since(call.began);
                }
            }
            Output::Finished { stats, .. } => {
                self.call(client).answer.hits = stats.hits;
                self.finish(client);
            }
            Output::Failed { kind, detail, .. } => {
                self.trace(format_args!("request {client}: {kind:?}, {detail}"));
                let (lost_nodes, deaths) = self.count_lost_nodes(self.calls[&client].began);
                match kind {
                    FailureKind::Rejected if detail.contains("quarantined") && deaths >= 2 => self.give_up(client),
                    FailureKind::Attempts if lost_nodes > 2 => self.give_up(client),
                    FailureKind::NoNodes => self.move_on(client),
                    FailureKind::NoCapacity if self.calls[&client].answer.tokens.is_empty() => self.retry_later(client),
                    _ => panic!("I3: request {client} fails: {kind:?}, {detail}"),
                }
            }
        }
    }

    fn finish(&mut self, client: Client) {
        self.end_attempt(client, true);
        let call = self.calls.remove(&client).expect("a request ends once");
        let answer = &call.answer;
        assert_eq!(answer.tokens, call.expected, "I4: request {client} ends early");
        self.trace(format_args!("request {client} ends; first token after {} us", answer.ttft_us));
        self.reached.add("answers", 1);
        self.reached.add("answers after a retry", u64::from(answer.attempts > 1));
        self.reached.add("tokens from disk", answer.hits.disk);
        self.reached.add("tokens from shared storage", answer.hits.shared);
        self.reached.add("tokens forwarded by a decode node", answer.hits.forwarded);
        self.reached.add("tokens from a peer", answer.hits.peer);
        if self.world.hardware.device_blocks.is_some() {
            self.reached.add("tokens loaded for a device", answer.hits.disk + answer.hits.shared + answer.hits.peer);
        }
        if let Some(session) = call.session {
            self.continue_session(session, &call);
        }
        self.answers.insert(client, call.answer);
    }

    /// A request has failed for good. Its session goes on with another turn.
    fn give_up(&mut self, client: Client) {
        self.end_attempt(client, false);
        self.reached.add("requests that failed after several incidents", 1);
        if let Some(session) = self.calls.remove(&client).and_then(|call| call.session) {
            self.schedule(REFUSAL_PAUSE_US, Action::Turn(session));
        }
    }

    /// The proxy goes on at the next gateway, after the tokens that the client has.
    fn move_on(&mut self, client: Client) {
        let gateways = self.world.coordinators.count();
        let moves = self.leave_gateway(client);
        self.schedule(if usize::from(moves).is_multiple_of(gateways) { ROUND_PAUSE_US } else { 0 }, Action::Submit(client));
    }

    fn retry_later(&mut self, client: Client) {
        self.reached.add("refusals for lack of capacity", 1);
        self.leave_gateway(client);
        self.schedule(REFUSAL_PAUSE_US, Action::Submit(client));
    }

    /// Returns how many gateways the request has tried.
    fn leave_gateway(&mut self, client: Client) -> u16 {
        self.end_attempt(client, false);
        let gateways = self.world.coordinators.count();
        let call = self.call(client);
        call.machine = None;
        call.prompt = None;
        call.gateway = (call.gateway + 1) % gateways;
        call.moves += 1;
        call.moves
    }

    /// The number of a request of this tenant without a salt.
    fn next_client(&mut self, tenant: usize) -> Client {
        loop {
            self.client += 1;
            let caller = Caller::of_client(self.client);
            if caller.tenant == tenant && caller.salt.is_empty() {
                return self.client;
            }
        }
    }
}

/// Shows the steps of a request's machine to the checks.
struct Watcher<'a> {
    histories: &'a mut Histories,
    client: Client,
}

impl Observer for Watcher<'_> {
    fn routed(&mut self, request: &RequestState, placement: Option<&mut Placement>) {
        if let Some(placement) = placement {
            self.histories.begin_attempt(self.client, placement);
            self.histories.survey(self.client, request, placement);
        }
    }

    fn heard(&mut self, _: Instant, request: &RequestState, _: NodeId, event: &NodeEvent) {
        match event {
            NodeEvent::Token(scored) => {
                self.histories.on_token(scored);
                self.histories.explain_recomputed(self.client, request, scored);
            }
            NodeEvent::Failed(failed) => self.histories.trace(format_args!("request {}: {failed:?}", self.client)),
            _ => {}
        }
    }

    fn abandoned(&mut self, _: Instant, _: &RequestState, cause: Abandonment) {
        self.histories.trace(format_args!("request {} abandons its attempt: {cause:?}", self.client));
        self.histories.end_attempt(self.client, false);
    }
}
