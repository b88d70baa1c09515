//! Worlds with an operator's routine work: rollouts, restarts, slow disks and stalls, under the turns of agent sessions.
//!
//! The coordinators are the main world's replicas, with real Raft, duties and links. Freshness, readiness, the choice of weights, the
//! stall clock, sessions and the proxy's rules are real too. No KV moves, so a run can last for minutes. `scenarios` has the
//! invariants I26 to I29, and `rollout` paces pods as Kubernetes does. `adapters` and `usage` have the scenarios of user data.

mod adapters;
mod coordinator;
mod pod;
mod proxy;
mod rollout;
mod scenarios;
mod usage;

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use millrace_control::failover::State;
use millrace_control::models::{Models, Served, Weights};
use millrace_control::request::NODES_WAIT_MAX;
use millrace_control::route::policy::Policy;
use millrace_control::types::{DEFAULT_TENANT, RequestSpec};
use millrace_log::testing::simdisk::SimDisk;
use millrace_scheduler::node::NodeInput;
use millrace_types::ids::LinkNo;
use millrace_types::ids::{ReplicaId, Time, TokenId};
use millrace_types::layout::{KvDtype, KvLayout, KvParts};
use millrace_types::message::{Frame, ModelIdentity, Role};
use millrace_types::sampling::Sampling;

pub use self::adapters::{adapter_and_replay, adapter_in_a_rollout};
use self::coordinator::Coordinator;
use self::pod::Pod;
use self::proxy::Proxy;
pub use self::scenarios::*;
pub use self::usage::usage_and_restarts;
use crate::event::ReplicaEvent;
use crate::random::Random;
use crate::replica::{Ledger, Replica, Setup};

/// Every process has a turn this often, and a frame takes as long.
const STEP_US: u64 = 10_000;
const SECOND_US: u64 = 1_000_000;
const PROBE_INTERVAL_US: u64 = 200_000;
const VOTERS: usize = 3;
/// The model whose weights change, and one whose do not.
const MAIN: &str = "main";
const OTHER: &str = "other";
/// The digest of both models' configs.
const CONFIG: [u8; 32] = [100; 32];
const OLD: u8 = 1;
const NEW: u8 = 2;
const WRONG: u8 = 9;
const OTHER_WEIGHTS: u8 = 50;

fn model(name: &str, weights: [u8; 32]) -> ModelIdentity {
    let layout =
        KvLayout { layers: 1, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 8, block_tokens: 64, dtype: KvDtype::F32 };
    ModelIdentity { name: name.into(), weights, tokenizer: [2; 32], layout }
}

/// The `--rollout` of the pods that have these weights.
fn rollout_name(weights: u8) -> String {
    format!("weights-{weights}")
}

/// The cluster at its start.
#[derive(Clone, Copy)]
struct Shape {
    /// The decode nodes of the main model, and its prefill nodes.
    nodes: usize,
    prefill_nodes: usize,
    has_other_model: bool,
    /// The coordinators have the main model's weights.
    has_files: bool,
    /// They have a `--rollout`.
    follows_rollouts: bool,
    weights_timeout_s: u64,
}

impl Shape {
    const fn replicas(&self, role: Role) -> usize {
        if matches!(role, Role::Prefill) { self.prefill_nodes } else { self.nodes }
    }
}

/// A coordinator's machine.
#[derive(Default)]
struct Host {
    process: Option<Coordinator>,
    disk: SimDisk,
    /// The weights that its next process has, or whose rollout it follows.
    weights: u8,
    /// When that starts.
    starts: Option<Time>,
    stall: std::ops::Range<Time>,
    /// So many syncs in a thousand take so many milliseconds.
    slow_syncs: (u64, u64),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Host(usize),
    Pod(usize),
}

/// A session, which sends its next turn half a second after the last.
struct Agent {
    model: &'static str,
    tokens: Vec<TokenId>,
    /// `None` while it has a request, or once it has ended.
    next_turn: Option<Time>,
}

struct World {
    shape: Shape,
    now: Time,
    base: Instant,
    random: Random,
    ledger: Ledger,
    hosts: Vec<Host>,
    /// Those that have exited too.
    pods: Vec<Pod>,
    links: BTreeMap<LinkNo, [End; 2]>,
    last_link: u64,
    /// Frames between coordinators, with their arrival.
    flights: VecDeque<(Time, usize, LinkNo, Frame)>,
    raft_delay_us: u64,
    /// A coordinator that hears no other.
    deaf_host: Option<usize>,
    /// The trainer has yet to delete the adapter's own directory.
    has_adapter_directory: bool,
    proxy: Proxy,
    /// Each has the session id of its index plus one.
    agents: Vec<Agent>,
    are_agents_active: bool,
    /// The weights that last served the main model.
    served_by: u8,
    /// The models whose requests may fail for now, and how many did.
    may_fail: Vec<&'static str>,
    failures: usize,
    /// The longest that a request may take.
    wait_max: Duration,
}

impl World {
    /// Returns once the cluster has served for a few seconds.
    fn new(seed: u64, shape: Shape) -> Self {
        let host = |_| Host { weights: OLD, starts: Some(Time(0)), ..Host::default() };
        let mut world = Self {
            shape,
            now: Time(0),
            base: Instant::now(),
            random: Random::new(seed),
            ledger: Ledger::default(),
            hosts: (0..VOTERS).map(host).collect(),
            pods: Vec::new(),
            links: BTreeMap::new(),
            last_link: 0,
            flights: VecDeque::new(),
            raft_delay_us: 0,
            deaf_host: None,
            has_adapter_directory: false,
            proxy: Proxy::default(),
            agents: Vec::new(),
            are_agents_active: true,
            served_by: 0,
            may_fail: Vec::new(),
            failures: 0,
            // One that has lost its node waits for another.
            wait_max: Duration::from_secs(shape.weights_timeout_s + 3) + NODES_WAIT_MAX,
        };
        for _ in 0..shape.nodes {
            world.add_pod(MAIN, OLD, 0);
        }
        for _ in 0..shape.prefill_nodes {
            world.add_pod_as(Role::Prefill, MAIN, OLD, 0);
        }
        if shape.has_other_model {
            world.add_pod(OTHER, OTHER_WEIGHTS, 0);
        }
        world.run_for(5.0);

        for number in 0..4 {
            let model = if shape.has_other_model && number == 0 { OTHER } else { MAIN };
            let tokens = (0..2560).map(|_| world.random.below(1 << 16) as TokenId).collect();
            let next_turn = Some(world.now.after(world.random.below(SECOND_US)));
            world.agents.push(Agent { model, tokens, next_turn });
        }
        world.run_for(3.0);
        assert_eq!(world.served_by, OLD, "I26: a new cluster does not serve");
        world
    }

    fn clock(&self) -> Instant {
        self.base + Duration::from_micros(self.now.0)
    }

    fn run_for(&mut self, seconds: f64) {
        self.run_with(seconds, |_| {});
    }

    /// Calls `each` before every step.
    fn run_with(&mut self, seconds: f64, mut each: impl FnMut(&mut Self)) {
        let end = self.now.after((seconds * 1e6) as u64);
        while self.now < end {
            each(self);
            self.step();
        }
    }

    fn add_pod(&mut self, name: &str, weights: u8, load_us: u64) -> usize {
        self.add_pod_as(Role::Decode, name, weights, load_us)
    }

    fn add_pod_as(&mut self, role: Role, name: &str, weights: u8, load_us: u64) -> usize {
        let number = self.pods.len();
        let loaded = Time(self.now.0.saturating_add(load_us));
        self.pods.push(Pod::new(
            format!("{}-{number}", role.as_str()),
            role,
            model(name, [weights; 32]),
            self.random.word().into(),
            loaded,
        ));
        number
    }

    /// Ends a coordinator's process. Its machine loses power too.
    fn kill(&mut self, host: usize, down_us: Option<u64>) {
        let Host { process, disk, starts, .. } = &mut self.hosts[host];
        *process = None;
        *starts = down_us.map(|down_us| self.now.after(down_us));
        disk.crash(&mut |bytes| self.random.below(bytes as u64 + 1) as usize);
        self.proxy.lose(self.clock(), host);
    }

    fn stall(&mut self, host: usize, length_us: u64) {
        self.hosts[host].stall = self.now..self.now.after(length_us);
    }

    fn coordinators(&self) -> impl Iterator<Item = &Coordinator> {
        self.hosts.iter().filter_map(|host| host.process.as_ref())
    }

    fn probe(&self, host: usize) -> State {
        self.hosts[host].process.as_ref().map_or(State::Gone, |process| process.probe(self.clock()))
    }

    /// The leader of the highest term, and that term.
    fn leader(&self) -> Option<(usize, u64)> {
        let statuses = self.coordinators().map(|process| process.replica.status());
        let leaders = statuses.filter(|status| status.role == millrace_log::Role::Leader);
        leaders.max_by_key(|status| status.term).map(|status| (status.id as usize - 1, status.term))
    }

    fn send_turn(&mut self, agent: usize, gateway: Option<usize>) {
        let Agent { model, tokens, next_turn } = &mut self.agents[agent];
        *next_turn = None;
        tokens.extend((0..64).map(|_| self.random.below(1 << 16) as TokenId));
        let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 0, max_new: 8, eos: Vec::new(), ignore_eos: true };
        let mut spec = RequestSpec::new(DEFAULT_TENANT.to_owned(), tokens.clone(), sampling);
        spec.session = agent as u64 + 1;
        let model = *model;
        self.proxy.accept(self.clock(), model, spec, gateway);
    }

    fn step(&mut self) {
        self.now = self.now.after(STEP_US);
        for host in 0..self.hosts.len() {
            if self.hosts[host].starts.take_if(|starts| *starts <= self.now).is_some() {
                self.start(host);
            }
        }
        self.mend_links();
        self.turn_proxy();

        while let Some((_, host, link, frame)) = self.flights.pop_front_if(|(arrival, ..)| *arrival <= self.now) {
            self.tell_host(host, link, frame);
        }
        for host in 0..self.hosts.len() {
            self.turn_host(host);
        }
        for pod in 0..self.pods.len() {
            if self.pods[pod].runs(self.now) {
                let frames = self.pods[pod].turn(self.now);
                self.carry(End::Pod(pod), frames);
                self.turn_copies(pod);
            }
        }
    }

    fn start(&mut self, host: usize) {
        let served = |name, files: Option<u8>| match files {
            Some(files) => Served::new(model(name, [files; 32]), Weights::Local).with_digests(CONFIG, None),
            None => Served::new(model(name, CONFIG), Weights::Nodes),
        };
        let weights = self.hosts[host].weights;
        let mut models = vec![served(MAIN, self.shape.has_files.then_some(weights))];
        models.extend(self.shape.has_other_model.then(|| served(OTHER, Some(OTHER_WEIGHTS))));
        let setup = Setup {
            id: ReplicaId(host as u64 + 1),
            models: Models::new(models),
            replicas: VOTERS as u64,
            disk: self.hosts[host].disk.clone(),
            base: self.base,
            seed: self.random.word(),
            entries_max: 200,
            ledger: self.ledger.clone(),
        };
        let replica = Replica::start(setup, self.now).expect("a replica opens its own log");
        replica.gateway.set_weights_timeout(Duration::from_secs(self.shape.weights_timeout_s));
        if self.shape.follows_rollouts {
            replica.gateway.follow_rollouts(vec![rollout_name(weights)]);
        }
        if self.shape.prefill_nodes > 0 {
            // No KV moves in this world.
            replica.gateway.routing.place_by(Policy::Whole);
        }
        self.hosts[host].process = Some(Coordinator::new(replica));
    }

    fn runs(&self, end: End) -> bool {
        match end {
            End::Host(host) => self.hosts[host].process.is_some(),
            End::Pod(pod) => self.pods[pod].runs(self.now),
        }
    }

    /// Links end with a process, and every process is linked to every coordinator.
    fn mend_links(&mut self) {
        let broken = Vec::from_iter(self.links.clone().into_iter().filter(|(_, ends)| !ends.iter().all(|end| self.runs(*end))));
        for (link, ends) in broken {
            self.links.remove(&link);
            for end in ends {
                match end {
                    End::Host(host) => self.push(host, ReplicaEvent::Down(link)),
                    End::Pod(pod) => self.pods[pod].inputs.push(NodeInput::Down(link)),
                }
            }
        }

        for host in 0..self.hosts.len() {
            for peer in (0..host).map(End::Host).chain((0..self.pods.len()).map(End::Pod)) {
                let ends = [End::Host(host), peer];
                if self.runs(ends[0]) && self.runs(peer) && self.links.values().all(|linked| *linked != ends) {
                    self.connect(host, peer);
                }
            }
        }
    }

    fn connect(&mut self, host: usize, peer: End) {
        self.last_link += 1;
        let link = LinkNo(self.last_link);
        self.links.insert(link, [End::Host(host), peer]);

        let id = |host: usize| ReplicaId(host as u64 + 1);
        match peer {
            End::Host(other) => {
                self.push(host, ReplicaEvent::ReplicaUp(id(other), link));
                self.push(other, ReplicaEvent::ReplicaUp(id(host), link));
            }
            End::Pod(pod) => {
                let (hello, details) = self.pods[pod].greeting();
                self.push(host, ReplicaEvent::NodeUp(link, self.pods[pod].join.role, Box::new(hello)));
                self.tell_host(host, link, Frame::NodeDetails(details));
                self.pods[pod].inputs.push(NodeInput::UplinkUp(id(host), link));
            }
        }
    }

    fn push(&mut self, host: usize, event: ReplicaEvent) {
        if let Some(process) = &mut self.hosts[host].process {
            process.replica.push(event);
        }
    }

    fn tell_host(&mut self, host: usize, link: LinkNo, frame: Frame) {
        if !self.links.contains_key(&link) {
            return;
        }
        // Pings are as frequent as heartbeats.
        if matches!(frame, Frame::NodeReport(_)) {
            self.push(host, ReplicaEvent::Acknowledged(link));
        }
        self.push(host, ReplicaEvent::Frame(link, Box::new(frame)));
    }

    fn carry(&mut self, from: End, frames: Vec<(LinkNo, Frame)>) {
        for (link, frame) in frames {
            let Some(to) = self.links.get(&link).and_then(|ends| ends.iter().copied().find(|end| *end != from)) else { continue };
            match (from, to) {
                (End::Host(_), End::Host(host)) if self.deaf_host == Some(host) => {}
                (End::Host(_), End::Host(host)) => self.flights.push_back((self.now.after(self.raft_delay_us), host, link, frame)),
                (End::Pod(_), End::Host(host)) => self.tell_host(host, link, frame),
                (_, End::Pod(pod)) => self.pods[pod].inputs.push(NodeInput::Frame(link, Box::new(frame))),
            }
        }
    }

    fn turn_host(&mut self, host: usize) {
        let clock = self.clock();
        let Host { process: Some(process), stall, slow_syncs: (per_mille, sync_ms), .. } = &mut self.hosts[host] else { return };
        if stall.contains(&self.now) {
            return;
        }
        process.replica.delay_syncs(Duration::from_millis(if self.random.chance(*per_mille) { *sync_ms } else { 0 }));

        let frames = process.turn(self.now, clock);
        for (id, answer) in process.answers.drain(..) {
            self.proxy.answered(id, answer);
        }
        self.carry(End::Host(host), frames);
    }

    fn turn_proxy(&mut self) {
        let clock = self.clock();
        let is_probe_due = self.now.0.is_multiple_of(PROBE_INTERVAL_US);
        for host in (0..self.hosts.len()).filter(|_| is_probe_due) {
            let stall = &self.hosts[host].stall;
            if !stall.contains(&self.now) {
                let state = self.probe(host);
                self.proxy.rules.probed(clock, proxy::address(host), state);
            } else if self.now.since(stall.start) >= SECOND_US {
                self.proxy.rules.probed(clock, proxy::address(host), State::Late);
            }
        }

        for agent in 0..self.agents.len() {
            if self.are_agents_active && self.agents[agent].next_turn.is_some_and(|due| due <= self.now) {
                self.send_turn(agent, None);
            }
        }
        let open = Vec::from_iter((0..self.hosts.len()).filter(|host| self.runs(End::Host(*host))));
        self.proxy.turn(clock, &open);
        for (host, order) in self.proxy.orders.drain(..) {
            if let Some(process) = &mut self.hosts[host].process {
                process.orders.push_back(order);
            }
        }
        self.check_answers();
    }

    /// I26, for requests.
    fn check_answers(&mut self) {
        for (call, answer) in std::mem::take(&mut self.proxy.ended) {
            self.agents[call.spec.session as usize - 1].next_turn = Some(self.now.after(SECOND_US / 2));
            match answer {
                Ok(weights) if call.model == MAIN => self.served_by = weights,
                Ok(_) => {}
                Err(_) if self.may_fail.contains(&call.model) => self.failures += 1,
                Err(reason) => panic!("I26: a request for {} fails at {:?}: {reason}", call.model, self.now),
            }
        }

        if let Some(call) = self.proxy.calls.iter().find(|call| self.clock() > call.sent + self.wait_max) {
            panic!("I27: at {:?} a request for {} waits for something that is not under way", self.now, call.model);
        }
    }
}
