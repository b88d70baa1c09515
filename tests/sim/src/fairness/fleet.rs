//! Real gateways and nodes under load, without faults: one applied state in place of the log, and an engine that only takes time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_control::decisions::Decisions;
use millrace_control::deltas::{Report, Reported, next_batch, tell};
use millrace_control::gateway::Gateway;
use millrace_control::models::Models;
use millrace_control::nodes::{LinkId, Outbox};
use millrace_control::request::{Action, RequestState};
use millrace_control::routing::Routing;
use millrace_control::types::{FailureKind, NodeEvent, Output, RequestSpec};
use millrace_control::{SharedCluster, migrate};
use millrace_core::batch::BatchConfig;
use millrace_core::cluster::{Answer, Command, Entry, ReplicaInfo, TenantSetting};
use millrace_core::engine::{SampledToken, StepInput, StepOutput};
use millrace_core::identity::TenantKey;
use millrace_core::ids::{ReplicaId, RequestId, Time, TokenId};
use millrace_core::layout::{KvDtype, KvLayout, KvParts};
use millrace_core::message::{Frame, Join, Message, ModelIdentity, Role};
use millrace_core::node::{LinkNo, Node, NodeInput, NodeOutput, NodeSetup};
use millrace_core::sampling::Sampling;
use millrace_core::tier::TierConfig;
use millrace_core::version::Version;
use parking_lot::Mutex;

use crate::random::Random;

pub const SECOND_US: u64 = 1_000_000;
pub const BLOCK_TOKENS: u16 = 32;
/// A step takes the first, and the second for each token, microseconds.
const STEP_US: (u64, u64) = (10_000, 100);
const LINK_US: u64 = 300;
const LOOK_US: u64 = 250_000;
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
}

#[allow(clippy::large_enum_variant, reason = "few are queued at a time")]
enum Event {
    Ask(usize),
    Look,
    Turn(usize),
    ToNode(usize, NodeInput),
    ToGateway { gateway: usize, node: usize, frame: Frame },
}

struct Host {
    name: String,
    machine: Node,
    links: Vec<(LinkId, Outbox)>,
    turn: Option<Time>,
}

#[derive(Default)]
struct Conversation {
    tokens: Vec<TokenId>,
    turn: u32,
    id: u64,
}

pub struct Fleet {
    pub gateways: Vec<Gateway>,
    /// By request id.
    pub records: Vec<Record>,
    cluster: SharedCluster,
    hosts: Vec<Host>,
    clients: Vec<(Client, Conversation)>,
    live: BTreeMap<RequestId, RequestState>,
    events: BTreeMap<(Time, u64), Event>,
    serial: u64,
    now: Time,
    base: Instant,
    random: Random,
    /// What the gateways have sent, by gateway and node, and whom their queues have released.
    sent: Arc<Mutex<Vec<(usize, usize, Frame)>>>,
    woken: Arc<Mutex<Vec<RequestId>>>,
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
            live: BTreeMap::new(),
            events: BTreeMap::new(),
            serial: 0,
            now: Time(0),
            base: Instant::now(),
            random: Random::new(seed),
            sent: Arc::default(),
            woken: Arc::default(),
        };
        for (tenant, weight) in shape.weights.iter().enumerate() {
            fleet.apply(&Entry::Command(Command::PutTenant { name: format!("t{tenant}"), key: TenantKey([tenant as u8; 32]) }));
            fleet.apply(&Entry::SetTenantSettings { tenant: format!("t{tenant}"), values: vec![(TenantSetting::WEIGHT, *weight)] });
        }
        (0..shape.gateways).for_each(|_| fleet.add_gateway(shape, &model));
        (0..shape.nodes).for_each(|_| fleet.add_node(shape, &model));
        for (number, client) in clients.iter().enumerate() {
            let after_us = SECOND_US + client.from_us + fleet.random.below(SECOND_US / 2);
            fleet.schedule(after_us, Event::Ask(number));
        }
        fleet.schedule(0, Event::Look);
        fleet
    }

    pub fn run_until(&mut self, until_us: u64) {
        while let Some(entry) = self.events.first_entry().filter(|entry| entry.key().0 <= Time(until_us)) {
            let ((now, _), event) = entry.remove_entry();
            self.now = now;
            self.handle(event);
            self.settle();
        }
    }

    /// All clients leave, and nothing may be left of their requests.
    pub fn stop(&mut self) {
        for id in self.live.keys().copied().collect::<Vec<_>>() {
            self.tell(id, |_, request| request.cancel(FailureKind::SlowClient, "the client has left"));
        }
        let queues = self.gateways.iter().flat_map(|gateway| gateway.queue_stats(self.clock()).into_values());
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
        let http_address = format!("127.0.0.1:{}", replica.0);
        self.apply(&Entry::Command(Command::Announce { replica, info: ReplicaInfo { http_address, pid: 1, instance: 1 } }));
        let woken = self.woken.clone();
        if shape.has_queue {
            gateway.enable_queue(move |id| woken.lock().push(id));
        }
        gateway.keep_sessions(shape.has_sessions);
        self.gateways.push(gateway);
    }

    fn add_node(&mut self, shape: &Shape, model: &ModelIdentity) {
        let (node, name) = (self.hosts.len(), format!("decode-{}", self.hosts.len()));
        let (address, slots) = ("127.0.0.1:9".into(), shape.blocks);
        let join = Join { name: name.clone(), role: Role::Decode, address, instance: 1, pid: 1, model: model.clone(), slots };
        let batch = BatchConfig {
            block_tokens: BLOCK_TOKENS,
            slots,
            step_tokens_max: 256,
            prompt_step_us: 0,
            rows_max: shape.rows,
            context_max: u32::MAX,
            headroom_blocks: 1,
            waiting_max: 1024,
            fingerprint: model.fingerprint(),
        };
        let mut setup = NodeSetup::new(join, batch);
        setup.tiers = Some(TierConfig::default());
        let mut host = Host { name, machine: Node::from_setup(setup), links: Vec::new(), turn: None };
        for gateway in 0..self.gateways.len() {
            let sent = self.sent.clone();
            let frames = Arc::new(move |frame| {
                sent.lock().push((gateway, node, frame));
                true
            });
            let link = self.gateways[gateway].nodes.connect(self.base, &host.name, 1, Version::MAX, frames.clone());
            host.links.push((link, Arc::new(move |message| frames(message.into()))));
            self.schedule(0, Event::ToNode(node, NodeInput::UplinkUp(ReplicaId(gateway as u64 + 1), LinkNo(gateway as u64))));
        }
        self.hosts.push(host);
    }

    fn apply(&self, entry: &Entry) -> Answer {
        let mut cluster = self.cluster.write();
        let index = cluster.applied() + 1;
        cluster.apply_entry(index, entry)
    }

    fn schedule(&mut self, after_us: u64, event: Event) {
        self.serial += 1;
        self.events.insert((self.now.after(after_us), self.serial), event);
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Ask(client) => self.ask(client),
            Event::Look => {
                self.live.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.tell(id, |_, _| {}));
                self.schedule(LOOK_US, Event::Look);
            }
            Event::Turn(node) if self.hosts[node].turn == Some(self.now) => {
                self.hosts[node].turn = None;
                self.turn(node);
            }
            Event::Turn(_) => {}
            Event::ToNode(node, input) => {
                self.hosts[node].machine.feed(self.now, input);
                self.turn(node);
            }
            Event::ToGateway { gateway, node, frame } => self.hear(gateway, node, frame),
        }
    }

    /// Lets released requests go, and puts the gateways' frames on their way.
    fn settle(&mut self) {
        loop {
            let woken = std::mem::take(&mut *self.woken.lock());
            if woken.is_empty() {
                break;
            }
            woken.into_iter().for_each(|id| self.tell(id, |_, _| {}));
        }
        let sent = std::mem::take(&mut *self.sent.lock());
        for (gateway, node, frame) in sent {
            self.schedule(LINK_US, Event::ToNode(node, NodeInput::Frame(LinkNo(gateway as u64), Box::new(frame))));
        }
    }

    fn turn(&mut self, node: usize) {
        self.hosts[node].machine.feed(self.now, NodeInput::Turn);
        while let Some(output) = self.hosts[node].machine.poll_output() {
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

    fn hear(&mut self, gateway: usize, node: usize, frame: Frame) {
        let (now, host, nodes) = (self.clock(), &self.hosts[node], &self.gateways[gateway].nodes);
        let (link, reply) = host.links[gateway].clone();
        let report = match frame {
            Frame::ScoredToken(token) => return self.hear_event(gateway, node, NodeEvent::Token(token)),
            Frame::Message(Message::Failed(failed)) => return self.hear_event(gateway, node, NodeEvent::Failed(failed)),
            Frame::Message(Message::Heartbeat { node, epoch, load }) => {
                nodes.answered(now, &host.name, link);
                return nodes.heartbeat(now, &host.name, link, (node, epoch), load);
            }
            Frame::Message(Message::Join(join)) => {
                if let Answer::Joined { node, epoch } = self.apply(&Entry::Command(Command::Join(join))) {
                    reply(Message::Joined { node, epoch });
                }
                return;
            }
            Frame::Message(Message::Delta(delta)) => Report::Delta(delta),
            Frame::Message(Message::Snapshot(page)) => Report::Page(page),
            _ => return,
        };
        let batch = next_batch(&mut [Reported { report, reply }].into()).expect("a report makes a batch");
        tell(&self.apply(&Entry::Command(batch.command)), &batch.waiting);
    }

    fn hear_event(&mut self, gateway: usize, node: usize, event: NodeEvent) {
        let (from, _) = self.hosts[node].machine.joined().expect("only members get requests");
        self.gateways[gateway].hear(self.clock(), from, &event);
        self.tell(event.attempt().request, |now, request| request.handle(now, from, event));
    }

    fn ask(&mut self, number: usize) {
        let (client, conversation) = &mut self.clients[number];
        if conversation.turn % client.turns.max(1) == 0 {
            *conversation = Conversation { id: if client.has_id { self.random.word() } else { 0 }, ..Conversation::default() };
        }
        let added = if conversation.turn == 0 { client.prompt_tokens } else { client.added_tokens };
        conversation.tokens.extend((0..added).map(|_| self.random.below(1 << 16) as TokenId));
        // Equal answers would end together.
        let max_new = client.answer_tokens - self.random.below(u64::from(client.answer_tokens) / 4 + 1) as u32;
        let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 0, max_new, eos: Vec::new(), ignore_eos: true };
        let mut spec = RequestSpec::new(format!("t{}", client.tenant), conversation.tokens.clone(), sampling);
        spec.session = conversation.id;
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
        let (now, gateway) = (self.clock(), &self.gateways[gateway]);
        gateway.validate(&spec).and_then(|()| gateway.registry.open(id)).expect("I14: a request is refused");
        let mut request = RequestState::new(now, id, spec);
        let placed = gateway.route(now, &mut request, &[]).and_then(|placement| gateway.assign(now, &mut request, placement));
        gateway.admit(now, &mut request, placed).expect("I14: a request is refused");
        self.live.insert(id, request);
    }

    /// Tells a request something, looks after it, and does what it wants done.
    fn tell(&mut self, id: RequestId, say: impl FnOnce(Instant, &mut RequestState)) {
        let Some(mut request) = self.live.remove(&id) else { return };
        let (now, record) = (self.clock(), &mut self.records[id.0 as usize]);
        let (number, client) = (record.client, self.clients[record.client].0);
        let gateway = &self.gateways[client.gateway];
        say(now, &mut request);
        gateway.look_after(now, &mut request);
        request.on_time(now);
        while let Some(action) = request.poll() {
            match action {
                Action::Deliver(Output::Prefilled { cached_tokens }) => record.cached_tokens = cached_tokens,
                Action::Deliver(Output::Token { .. }) => record.tokens.push(self.now),
                Action::Deliver(Output::Finished { .. }) => record.ended = Some(self.now),
                Action::Deliver(Output::Failed { kind: FailureKind::SlowClient, .. }) => {}
                Action::Cancel(peer, attempt) => gateway.nodes.cancel(&peer.name, attempt),
                Action::Place => {
                    let placed =
                        gateway.route(now, &mut request, &[]).and_then(|placement| gateway.assign(now, &mut request, placement));
                    migrate::retried(now, &mut request, placed);
                }
                other => panic!("I14: a request in a cluster without faults gets {other:?}"),
            }
        }
        if request.ended() {
            gateway.close(now, id);
            let after_us = client.pause_us / 2 + self.random.below(client.pause_us / 2 + 1);
            return self.schedule(after_us, Event::Ask(number));
        }
        if request.running().is_some_and(|running| running.handed_over()) {
            gateway.registry.decoding(id);
        }
        self.live.insert(id, request);
    }
}
