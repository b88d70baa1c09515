//! Real gateways and nodes under load, without faults: one applied state in place of the log, and an engine that only takes time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::{Command, Entry, PolicyCommand, TenantSetting};
use millrace_control::SharedCluster;
use millrace_control::decisions::Decisions;
use millrace_control::drive::InMemory;
use millrace_control::failure::FailureReason;
use millrace_control::gateway::Gateway;
use millrace_control::models::Models;
use millrace_control::queue::WaitReason;
use millrace_control::routing::Routing;
use millrace_control::types::{DEFAULT_TENANT, FailureKind, Output, RequestSpec};
use millrace_scheduler::batch::BatchConfig;
use millrace_scheduler::node::{Node, NodeInput, NodeOutput, NodeSetup, RoleSetup};
use millrace_scheduler::tier::TierConfig;
use millrace_types::engine::{SampledToken, StepInput, StepOutput};
use millrace_types::identity::TenantKey;
use millrace_types::ids::LinkNo;
use millrace_types::ids::{ReplicaId, RequestId, Time, TokenId};
use millrace_types::layout::{KvDtype, KvLayout, KvParts};
use millrace_types::message::{Frame, Join, ModelIdentity, Role};
use millrace_types::sampling::Sampling;

use crate::random::Random;

pub const SECOND_US: u64 = 1_000_000;
pub const BLOCK_TOKENS: u16 = 32;
/// A step takes the first, and the second for each token, microseconds.
pub const STEP_US: (u64, u64) = (10_000, 100);
const LINK_US: u64 = 300;
/// The only token that the engine samples.
const SAMPLED: TokenId = 7;

/// The cluster.
#[derive(Clone, Debug)]
pub struct Shape {
    pub gateways: usize,
    pub nodes: usize,
    pub rows: u32,
    pub blocks: u32,
    /// Of the tenants 0, 1 and so on.
    pub weights: Vec<u64>,
    pub has_queue: bool,
    pub has_sessions: bool,
    /// The cluster's, and that of tenant 0 alone. With one, requests may be refused.
    pub slo: Option<Slo>,
    pub own_slo: Option<Slo>,
}

#[derive(Clone, Copy, Debug)]
pub struct Slo {
    pub ttft_ms: u64,
    pub tpot_ms: u64,
    pub serves_late: bool,
}

/// A client that sends one request after another.
#[derive(Clone, Copy, Debug, Default)]
pub struct Client {
    pub tenant: usize,
    pub gateway: usize,
    pub from_us: u64,
    pub prompt_tokens: usize,
    pub answer_tokens: u32,
    /// Between an answer and the next request, at most.
    pub pause_us: u64,
    /// Requests of one session; each further one has the last prompt, its answer and `added_tokens`. 0 counts as 1.
    pub turns: u32,
    pub added_tokens: usize,
    /// It sends a session id.
    pub has_id: bool,
    /// Its prompts begin with so many tokens that all such clients have.
    pub shared_tokens: usize,
    /// An answer is as likely to have up to 10 tokens as 10 to 100, and so on up to `answer_tokens`.
    pub has_unlike_answers: bool,
    pub is_flex: bool,
}

/// What became of one request.
#[derive(Clone, Debug, Default)]
pub struct Record {
    pub client: usize,
    pub tenant: usize,
    pub sent: Time,
    pub prompt_tokens: u32,
    pub cached_tokens: u32,
    /// When each token came.
    pub tokens: Vec<Time>,
    pub ended: Option<Time>,
    pub is_refused: bool,
    /// When it was refused as a new session.
    pub(super) held_until: Option<Time>,
}

#[allow(clippy::large_enum_variant, reason = "few are queued at a time")]
enum Event {
    CheckIdle,
    Ask(usize),
    Tick(usize),
    Turn(usize),
    ToNode(usize, NodeInput),
    ToGateway { gateway: usize, node: usize, frame: Frame },
}

/// A node's links have the numbers of their gateways, and a gateway's those of their nodes.
struct Host {
    machine: Node,
    turn: Option<Time>,
    was_busy: Time,
}

struct Coordinator {
    machine: InMemory,
    tick: Option<Time>,
}

#[derive(Default)]
struct Conversation {
    tokens: Vec<TokenId>,
    turn: u32,
    id: u64,
}

pub struct Fleet {
    gateways: Vec<Coordinator>,
    /// By request id.
    pub records: Vec<Record>,
    cluster: SharedCluster,
    hosts: Vec<Host>,
    clients: Vec<(Client, Conversation)>,
    events: BTreeMap<(Time, u64), Event>,
    serial: u64,
    now: Time,
    base: Instant,
    random: Random,
    has_slo: bool,
    /// When nobody last waited beside idle nodes.
    was_in_order: Time,
    /// The requests that have no token yet, and when each last waited for session admission or was sent.
    unanswered: BTreeMap<usize, Time>,
}

impl Fleet {
    /// Clients begin a second after their `from_us`, when the nodes have joined.
    pub fn new(seed: u64, shape: &Shape, clients: &[Client]) -> Self {
        let layout = KvLayout {
            layers: 1,
            parts: KvParts::KeysValues,
            kv_heads: 1,
            head_dim: 8,
            block_tokens: BLOCK_TOKENS,
            dtype: KvDtype::F32,
        };
        let model = ModelIdentity { name: "model".into(), weights: [1; 32], tokenizer: [2; 32], layout };
        let mut fleet = Self {
            gateways: Vec::new(),
            records: Vec::new(),
            cluster: SharedCluster::default(),
            hosts: Vec::new(),
            clients: clients.iter().map(|client| (*client, Conversation::default())).collect(),
            events: BTreeMap::new(),
            serial: 0,
            now: Time(0),
            base: Instant::now(),
            random: Random::new(seed),
            has_slo: shape.slo.or(shape.own_slo).is_some(),
            was_in_order: Time(0),
            unanswered: BTreeMap::new(),
        };
        (0..shape.gateways).for_each(|_| fleet.add_gateway(shape, &model));
        for (tenant, weight) in shape.weights.iter().enumerate() {
            let (leader, name) = (&fleet.gateways[0].machine, tenant_name(tenant));
            leader.commit(&Entry::Command(Command::PutTenant { name: name.clone(), key: TenantKey([tenant as u8; 32]) }));
            leader.commit(&Entry::SetTenantSettings { tenant: name, values: vec![(TenantSetting::WEIGHT, *weight)] });
        }
        if let Some(Slo { ttft_ms, tpot_ms, .. }) = shape.slo {
            let set = vec![("slo.ttft_ms".into(), Some(ttft_ms)), ("slo.tpot_ms".into(), Some(tpot_ms))];
            fleet.gateways[0].machine.commit(&Entry::Command(Command::Policy(PolicyCommand::SetConfig { if_version: None, set })));
        }
        if let Some(Slo { ttft_ms, tpot_ms, .. }) = shape.own_slo {
            let values = vec![(TenantSetting::SLO_TTFT_MS, ttft_ms), (TenantSetting::SLO_TPOT_MS, tpot_ms)];
            fleet.gateways[0].machine.commit(&Entry::SetTenantSettings { tenant: tenant_name(0), values });
        }
        (0..shape.nodes).for_each(|_| fleet.add_node(shape, &model));
        for (number, client) in clients.iter().enumerate() {
            let after_us = SECOND_US + client.from_us + fleet.random.below(SECOND_US / 2);
            fleet.schedule(after_us, Event::Ask(number));
        }
        fleet.schedule(SECOND_US, Event::CheckIdle);
        fleet
    }

    pub(super) fn limit_session_wait(&self, wait_max_ms: u64) {
        let set = vec![("sessions.wait_max_ms".into(), Some(wait_max_ms))];
        self.gateways[0].machine.commit(&Entry::Command(Command::Policy(PolicyCommand::SetConfig { if_version: None, set })));
    }

    /// A wait must gain something. It does not while most nodes are idle, or while half of the pools' blocks would stay free with every
    /// waiting prompt in them.
    fn check_idle(&mut self) {
        let queues = self.gateways.iter().flat_map(|gateway| gateway.machine.gateway().queue_stats(self.clock()).into_values());
        let tenants: Vec<_> = queues.flat_map(|queue| queue.tenants.into_values()).collect();
        let held: u64 = tenants.iter().map(|tenant| tenant.held).sum();
        let waiting_blocks = tenants.iter().map(|tenant| tenant.waiting_tokens).sum::<u64>() / u64::from(BLOCK_TOKENS);

        let batches = || self.hosts.iter().map(|host| host.machine.batch());
        let are_busy = 2 * batches().filter(|batch| !batch.is_idle()).count() >= self.hosts.len();
        let free_blocks: u32 = batches().map(|batch| batch.pool_stats().free).sum();
        let total_blocks: u32 = batches().map(|batch| batch.pool_stats().total).sum();
        let all_fits = u64::from(free_blocks) >= waiting_blocks + u64::from(total_blocks / 2);
        if held == 0 || are_busy && !all_fits {
            self.was_in_order = self.now;
        }
        assert!(
            self.now.since(self.was_in_order) < SECOND_US,
            "I24: {held} turns have waited for a second beside idle nodes or free blocks"
        );
        self.check_waits();
        self.schedule(SECOND_US / 10, Event::CheckIdle);
    }

    /// A request may wait for its prefix's node for as long as the router takes a move to cost. That is a few times the prompt's time.
    fn check_waits(&mut self) {
        for host in self.hosts.iter_mut().filter(|host| !host.machine.batch().is_idle()) {
            host.was_busy = self.now;
        }
        let idle_since = self.hosts.iter().map(|host| host.was_busy).min().expect("a fleet has nodes");

        for (number, since) in &mut self.unanswered {
            let record = &self.records[*number];
            let gateway = self.gateways[self.clients[record.client].0.gateway].machine.gateway();
            if gateway.waits_for(RequestId(*number as u128)).is_some_and(|(reason, _)| reason == WaitReason::SessionAdmission) {
                *since = self.now;
            }
            let waited_us = self.now.since(idle_since.max(*since));
            let is_placed = gateway.waits_for(RequestId(*number as u128)).is_none();
            let patience_us = SECOND_US + 3 * STEP_US.1 * u64::from(record.prompt_tokens);
            assert!(is_placed || waited_us < patience_us, "I30: a request has waited for {waited_us} us beside an idle node");
        }
    }

    pub fn run_until(&mut self, until_us: u64) {
        while let Some(entry) = self.events.first_entry().filter(|entry| entry.key().0 <= Time(until_us)) {
            let ((now, _), event) = entry.remove_entry();
            self.now = now;
            self.handle(event);
        }
    }

    /// All clients leave, and nothing may be left of their requests.
    pub fn stop(&mut self) {
        (0..self.gateways.len()).for_each(|gateway| self.coordinate(gateway, InMemory::cancel_all));
        let queues = self.gateways.iter().flat_map(|gateway| gateway.machine.gateway().queue_stats(self.clock()).into_values());
        for (tenant, stats) in queues.flat_map(|queue| queue.tenants) {
            assert_eq!((stats.waiting, stats.running), (0, 0), "I14: requests of {tenant} have ended and are still counted");
        }
    }

    pub fn clock(&self) -> Instant {
        self.base + Duration::from_micros(self.now.0)
    }

    fn add_gateway(&mut self, shape: &Shape, model: &ModelIdentity) {
        let (replica, routing) = (ReplicaId(self.gateways.len() as u64 + 1), Routing::new(self.base, Decisions::default()));
        let gateway = Gateway::serving(replica, Models::single(model.clone()), self.cluster.clone(), Arc::default(), routing);
        gateway.keep_sessions(shape.has_sessions);
        // The nodes have no links to one another. So each is a zone, and no KV may leave it.
        gateway.routing.zones.cap(0);
        gateway.routing.serve_late(shape.slo.is_some_and(|slo| slo.serves_late));
        let machine = InMemory::new(self.base, gateway);
        if shape.has_queue {
            machine.enable_queue();
        }
        self.gateways.push(Coordinator { machine, tick: None });
    }

    fn add_node(&mut self, shape: &Shape, model: &ModelIdentity) {
        let (node, name) = (self.hosts.len(), format!("decode-{}", self.hosts.len()));
        let (address, slots) = ("127.0.0.1:9".into(), shape.blocks);
        let join = Join { name, role: Role::Decode, address, instance: 1, pid: 1, model: model.clone(), slots };
        let batch = BatchConfig {
            block_tokens: BLOCK_TOKENS,
            slots,
            step_tokens_max: if shape.slo.is_some() { 2048 } else { 256 },
            prompt_step_us: 0,
            rows_max: shape.rows,
            context_max: u32::MAX,
            headroom_blocks: 1,
            waiting_max: 1024,
            fingerprint: model.fingerprint(),
        };
        let mut setup = NodeSetup::new(join.clone(), batch);
        setup.tiers = Some(TierConfig::default());
        setup.roles = Some(RoleSetup::default());
        setup.zone = format!("zone-{node}");
        self.hosts.push(Host { machine: Node::from_setup(setup), turn: None, was_busy: self.now });
        for gateway in 0..self.gateways.len() {
            self.coordinate(gateway, |machine, now| machine.connect(now, LinkNo(node as u64), &join));
            let details = Frame::NodeDetails(self.hosts[node].machine.details());
            self.schedule(0, Event::ToGateway { gateway, node, frame: details });
            self.schedule(0, Event::ToNode(node, NodeInput::UplinkUp(ReplicaId(gateway as u64 + 1), LinkNo(gateway as u64))));
        }
    }

    fn schedule(&mut self, after_us: u64, event: Event) {
        self.serial += 1;
        self.events.insert((self.now.after(after_us), self.serial), event);
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::CheckIdle => self.check_idle(),
            Event::Ask(client) => self.ask(client),
            Event::Tick(gateway) if self.gateways[gateway].tick == Some(self.now) => {
                self.gateways[gateway].tick = None;
                self.coordinate(gateway, InMemory::tick);
            }
            Event::Turn(node) if self.hosts[node].turn == Some(self.now) => {
                self.hosts[node].turn = None;
                self.turn(node);
            }
            Event::Tick(_) | Event::Turn(_) => {}
            Event::ToNode(node, input) => {
                self.hosts[node].machine.feed(self.now, input);
                self.turn(node);
            }
            Event::ToGateway { gateway, node, frame } => {
                self.coordinate(gateway, |machine, now| machine.receive(now, LinkNo(node as u64), frame))
            }
        }
    }

    /// Calls a gateway, passes on its frames and outputs, and sets its timer.
    fn coordinate(&mut self, gateway: usize, call: impl FnOnce(&mut InMemory, Instant)) {
        let now = self.clock();
        call(&mut self.gateways[gateway].machine, now);
        while let Some((link, mut frame)) = self.gateways[gateway].machine.poll_frame() {
            // These nodes have no links to one another, so they compute what they would fetch.
            if let Frame::Assignment(assignment) = &mut frame {
                assignment.options.reads.holder = None;
            }
            self.schedule(LINK_US, Event::ToNode(link.0 as usize, NodeInput::Frame(LinkNo(gateway as u64), Box::new(frame))));
        }
        while let Some((id, output)) = self.gateways[gateway].machine.poll_output() {
            self.deliver(id, output);
        }
        let Coordinator { machine, tick } = &mut self.gateways[gateway];
        let after_us = machine.deadline().saturating_duration_since(now).as_nanos().div_ceil(1000) as u64;
        if tick.is_none_or(|tick| self.now.after(after_us) < tick) {
            *tick = Some(self.now.after(after_us));
            self.schedule(after_us, Event::Tick(gateway));
        }
    }

    fn turn(&mut self, node: usize) {
        self.hosts[node].machine.feed(self.now, NodeInput::Turn);
        while let Some(output) = self.hosts[node].machine.poll_output() {
            crate::outputs::note(self.now, &output);
            match output {
                NodeOutput::Send(link, frame) => self.schedule(LINK_US, Event::ToGateway { gateway: link.0 as usize, node, frame }),
                NodeOutput::Step(step) => self.compute(node, &step),
                _ => {}
            }
        }
        let due = self.hosts[node].machine.deadline().max(self.now.after(1));
        if self.hosts[node].turn.is_none_or(|turn| due < turn) {
            self.hosts[node].turn = Some(due);
            self.schedule(due.since(self.now), Event::Turn(node));
        }
    }

    fn compute(&mut self, node: usize, step: &StepInput) {
        let mut output = StepOutput::for_step(step);
        for (row, result) in step.rows.iter().zip(&mut output.rows) {
            result.token = row.sample.as_ref().map(|_| SampledToken::new(SAMPLED, 0.0));
        }
        let elapsed_us = STEP_US.0 + STEP_US.1 * step.rows.iter().map(|row| row.tokens.len() as u64).sum::<u64>();
        self.schedule(elapsed_us, Event::ToNode(node, NodeInput::Stepped { result: Ok(output), elapsed_us }));
    }

    fn ask(&mut self, number: usize) {
        let (client, conversation) = &mut self.clients[number];
        if conversation.turn % client.turns.max(1) == 0 {
            *conversation = Conversation { id: if client.has_id { self.random.word() } else { 0 }, ..Conversation::default() };
        }
        if conversation.turn == 0 {
            conversation.tokens.extend((0..client.shared_tokens).map(|at| (at % 1000) as TokenId));
        }
        let added = if conversation.turn == 0 { client.prompt_tokens } else { client.added_tokens };
        conversation.tokens.extend((0..added).map(|_| self.random.below(1 << 16) as TokenId));
        // Equal answers would end together.
        let max_new = if client.has_unlike_answers {
            f64::from(client.answer_tokens).powf(self.random.below(1001) as f64 / 1000.0) as u32
        } else {
            client.answer_tokens - self.random.below(u64::from(client.answer_tokens) / 4 + 1) as u32
        };
        let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 0, max_new, eos: Vec::new(), ignore_eos: true };
        let mut spec = RequestSpec::new(tenant_name(client.tenant), conversation.tokens.clone(), sampling);
        spec.session = conversation.id;
        spec.is_flex = client.is_flex;
        conversation.tokens.extend(std::iter::repeat_n(SAMPLED, max_new as usize));
        conversation.turn += 1;
        let (id, tenant, gateway) = (RequestId(self.records.len() as u128), client.tenant, client.gateway);
        self.records.push(Record {
            client: number,
            tenant,
            sent: self.now,
            prompt_tokens: spec.tokens.len() as u32,
            ..Record::default()
        });
        self.unanswered.insert(id.0 as usize, self.now);
        let mut refusal = None;
        self.coordinate(gateway, |machine, now| refusal = machine.submit(now, id, spec).err());
        if let Some(error) = refusal {
            self.deliver(id, Output::Failed { kind: FailureKind::NoCapacity, reason: None, detail: error.to_string() });
        }
    }

    /// Records an output. After the last of a request, its client pauses and asks again.
    fn deliver(&mut self, id: RequestId, output: Output) {
        let record = &mut self.records[id.0 as usize];
        self.unanswered.remove(&(id.0 as usize));
        match output {
            Output::Prefilled { cached_tokens } => return record.cached_tokens = cached_tokens,
            Output::Token { .. } => return record.tokens.push(self.now),
            Output::Finished { .. } => record.ended = Some(self.now),
            Output::Failed { kind: FailureKind::SlowClient, .. } => {}
            Output::Failed { reason: Some(FailureReason::SessionsFull), .. } => {
                record.is_refused = true;
                record.held_until = Some(self.now);
                self.clients[record.client].1.turn = 0;
            }
            Output::Failed { kind: FailureKind::NoCapacity, .. } if self.has_slo => record.is_refused = true,
            other => panic!("I14: a request in a cluster without faults gets {other:?}"),
        }
        let (client, pause_us) = (record.client, self.clients[record.client].0.pause_us);
        let after_us = pause_us / 2 + self.random.below(pause_us / 2 + 1);
        self.schedule(after_us, Event::Ask(client));
    }
}

/// Tenant 0 is the default one, which every cluster has: a further tenant would count as its rival.
fn tenant_name(tenant: usize) -> String {
    if tenant == 0 { DEFAULT_TENANT.into() } else { format!("t{tenant}") }
}
