//! A smaller world for storage tiers and fetches: three real node machines, their disks, shared storage, and a coordinator whose
//! assignments give any advice, right or wrong. The shipped driver stores the records. Files rot and get lost, drives fill, fail
//! and hang, and the power fails during writes.
//!
//! The invariants are those of [`crate::invariants`]: I1 nothing is left, I2 only the undisturbed answer, I5 no write under a reader,
//! I6 the index lists what a node holds, I7 sizes hold, I8 an eviction reaches every tier. This world adds I13: no
//! sweep takes a record of a whole chain for an orphan.

mod gateway;
pub mod histories;
mod net;
pub mod places;
mod replicas;

use std::collections::BTreeMap;

use millrace_net::endpoint::EndpointConfig;
use millrace_scheduler::node::{NodeInput, NodeSetup, RoleSetup, SpanJob};
use millrace_types::device::DeviceReport;
use millrace_types::engine::{EngineError, StepInput};
use millrace_types::ids::LinkNo;
use millrace_types::ids::Time;
use millrace_types::message::{Evict, Frame, Hits, Join, Role};

use self::gateway::Gateway;
use self::net::{Cut, End, Link};
use self::replicas::Coordinators;
use crate::event::{Act, Host, Life, TierAct};
use crate::memory::STATE;
use crate::node::{Cell, Node};
use crate::plan::Plan;
use crate::random::Random;
use crate::storage::{Access, Storage, Task};

const HOSTS: [(&str, Role); 3] = [("prefill", Role::Prefill), ("decode-1", Role::Decode), ("decode-2", Role::Decode)];
/// Time for the world to come to rest: more than a request's budget, a hang and the longest wait to reopen a tier.
const REST_US: u64 = 400_000_000;

/// What a run reached. The invariants say nothing unless runs get there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reached {
    /// Complete answers.
    pub answers: u64,
    /// Their prompt tokens that were loaded.
    pub hits: Hits,
    /// Reads of damaged records.
    pub damaged: u64,
    /// Times that a tier went down.
    pub outages: u64,
    /// Chains that draining nodes offered.
    pub offers: u64,
    /// Layers that were computed beside a load.
    pub overlapped_layers: u64,
    /// Steps beside a load that were stopped.
    pub stopped_steps: u64,
    /// Writes that found their file system full.
    pub full_writes: u64,
    /// Runs of which the pool evicted a block before it was copied.
    pub cut_runs: u64,
    /// Damaged records that were written again.
    pub repairs: u64,
    /// Blocks that were read from a run on shared storage.
    pub shared_run_reads: u64,
    /// Files that a read or a listing found cut or unreadable.
    pub broken_files: u64,
    /// Drives that failed beside others that work.
    pub lost_drives: u64,
    /// Writes whose files were complete before those of an earlier write.
    pub overtaking_writes: u64,
    /// Reads that could go straight into their slots.
    pub direct_reads: u64,
    /// Those that still owned slots when their load was given up.
    pub abandoned_reads: u64,
}

enum Event {
    Turn(Host, Life),
    Layer(Host, Life, u16),
    /// On a link, for this end.
    Frame(LinkNo, End, Box<Frame>),
    /// A packet of a handshake, after so many that had no answer.
    Dial(Host, Life, End, usize),
    /// A stream has delivered this many of its cells.
    Stream(Host, Life, SpanJob, Vec<Cell>, usize),
    Storage(Host, Life, Task),
    /// The timer of a coordinator.
    Tick(usize),
    /// See [`World::watch`].
    Watch,
    Start(Host),
    Request,
    Fault,
}

#[derive(Default)]
struct Place {
    node: Option<Node>,
    life: Life,
    instance: u128,
    turn: Option<Time>,
    /// Its newest link to a gateway.
    uplink: LinkNo,
    /// Until then nothing in the process runs.
    frozen_until: Time,
    /// The layer that its engine waits for.
    awaited: Option<u16>,
}

/// What sets the nodes of a world with long prompts apart.
#[derive(Clone, Copy, Default)]
struct Hardware {
    /// What each token of a step adds to each layer's time.
    layer_token_us: u64,
    /// The size of a device that holds fewer blocks than the pool.
    device_blocks: Option<u32>,
    /// See [`Node::unchecked_turns`].
    unchecked_turns: u32,
}

impl Hardware {
    /// The device's report after `step`. Its uploads end within a step.
    fn device_report(&self, step: Option<&StepInput>) -> Option<DeviceReport> {
        let report = DeviceReport {
            blocks: self.device_blocks?,
            prefetched: step.iter().flat_map(|step| &step.prefetches).map(|prefetch| prefetch.attempt).collect(),
            ..Default::default()
        };
        Some(report)
    }
}

struct World {
    plan: Plan,
    hardware: Hardware,
    random: Random,
    now: Time,
    queue: BTreeMap<(Time, u64), Event>,
    /// Numbers events and links.
    serial: u64,
    hosts: [Place; 3],
    links: BTreeMap<LinkNo, Link>,
    cuts: Vec<Cut>,
    /// How long the world has delayed each host's KV streams.
    slow_streams: [net::SlowStreams; 3],
    /// After so much silence the transport gives a link up.
    idle_timeout_us: u64,
    storage: Storage,
    coordinators: Coordinators,
    gateway: Gateway,
    calm: bool,
    reached: Reached,
}

/// Runs the world of a seed for `steps` events, lets it come to rest, and checks it.
///
/// # Panics
/// When an invariant breaks.
#[must_use]
pub fn run(seed: u64, steps: u64) -> Reached {
    run_world(World::new(seed), seed, steps)
}

/// [`run`] for a model whose even layers have a sliding window or a recurrent state.
///
/// # Panics
/// When an invariant breaks.
#[must_use]
pub fn run_with_windows(seed: u64, steps: u64) -> Reached {
    let mut world = World::new(seed);
    world.plan.window = Some(world.random.pick(&[1, STATE, 3, 4, 7, 12]));
    world.storage.pack(&world.plan);
    run_world(world, seed, steps)
}

fn run_world(mut world: World, seed: u64, steps: u64) -> Reached {
    (0..HOSTS.len()).for_each(|host| world.after(0, Event::Start(host)));
    world.after(400_000, Event::Request);
    world.after(500_000, Event::Fault);
    (0..steps).for_each(|_| world.step());
    world.calm = true;
    world.rest();
    if seed.is_multiple_of(2) {
        (0..HOSTS.len()).for_each(|host| world.order(host, Evict::All));
    } else {
        (0..HOSTS.len()).for_each(|host| world.crash(host));
        world.log_eviction(Evict::All);
    }
    world.rest();
    assert!(world.storage.is_empty(), "I8: records are left after everything was evicted");
    let counts = world.storage.counts;
    Reached {
        damaged: counts.damaged,
        full_writes: counts.full_writes,
        cut_runs: counts.cut_runs,
        repairs: counts.repairs,
        shared_run_reads: counts.shared_run_reads,
        broken_files: counts.broken_files,
        lost_drives: counts.lost_drives,
        overtaking_writes: counts.overtaking_writes,
        direct_reads: counts.direct_reads,
        abandoned_reads: counts.abandoned_reads,
        ..world.reached
    }
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let plan = Plan::draw(&mut random);
        let storage = Storage::draw(&plan, 0..HOSTS.len(), &mut random);
        Self::of_plan(plan, storage, Coordinators::new(1, None), random)
    }

    fn of_plan(plan: Plan, storage: Storage, coordinators: Coordinators, random: Random) -> Self {
        let (hardware, queue, links, hosts, reached) = Default::default();
        let mut world = Self {
            plan,
            hardware,
            random,
            now: Time(1),
            queue,
            serial: 0,
            hosts,
            links,
            cuts: Vec::new(),
            slow_streams: Default::default(),
            idle_timeout_us: EndpointConfig::default().idle_timeout.as_micros() as u64,
            storage,
            coordinators,
            gateway: Gateway::default(),
            calm: false,
            reached,
        };
        for at in 0..world.coordinators.count() {
            world.start_replica(at);
        }
        world
    }

    fn after(&mut self, us: u64, event: Event) {
        self.serial += 1;
        self.queue.insert((self.now.after(us), self.serial), event);
    }

    /// True `per_mille` times in a thousand, until the world is calm.
    fn fault(&mut self, per_mille: u64) -> bool {
        !self.calm && self.random.chance(per_mille)
    }

    fn node(&mut self, host: Host, life: Life) -> Option<&mut Node> {
        let place = &mut self.hosts[host];
        place.node.as_mut().filter(|_| place.life == life)
    }

    fn tell(&mut self, host: Host, input: NodeInput) {
        self.hosts[host].node.as_mut().into_iter().zip([input]).for_each(|(node, input)| node.push(input));
        self.wake(host, 0);
    }

    fn wake(&mut self, host: Host, after_us: u64) {
        let after_us = after_us + self.random.between(self.plan.turn_us);
        let (at, place) = (self.now.after(after_us), &mut self.hosts[host]);
        if place.turn.is_none_or(|turn| at < turn) {
            place.turn = Some(at);
            let life = place.life;
            self.after(after_us, Event::Turn(host, life));
        }
    }

    fn step(&mut self) {
        let ((now, _), event) = self.queue.pop_first().expect("nodes always have a next turn");
        self.now = now;
        self.handle(event);
    }

    fn handle(&mut self, event: Event) {
        if let Event::Layer(host, ..) | Event::Dial(host, ..) | Event::Stream(host, ..) | Event::Storage(host, ..) = event
            && self.now < self.hosts[host].frozen_until
        {
            return self.after(self.hosts[host].frozen_until.since(self.now), event);
        }
        match event {
            Event::Turn(host, life) => self.turn(host, life),
            Event::Layer(host, life, layer) => self.compute(host, life, layer),
            Event::Frame(link, to, frame) => self.deliver(link, to, *frame),
            Event::Dial(host, life, to, unanswered) => self.dial(host, life, to, unanswered),
            Event::Stream(host, life, job, cells, sent) => self.stream((host, life), job, cells, sent),
            Event::Storage(host, life, task) => self.storage_task(host, life, task),
            Event::Tick(at) => self.tick(at),
            Event::Watch => self.watch(),
            Event::Start(host) => self.start(host),
            Event::Request | Event::Fault if self.calm => {}
            Event::Request => self.request(),
            Event::Fault => self.disturb(),
        }
    }

    fn start(&mut self, host: Host) {
        let ((name, role), model) = (HOSTS[host], self.plan.model.clone());
        let (instance, slots) = (self.random.word().into(), self.plan.slots);
        let join = Join { name: name.into(), role, address: name.into(), instance, pid: 0, model, slots };
        let mut setup = NodeSetup::new(join, self.plan.batch.clone());
        (setup.tiers, setup.reads_by_layer) = (Some(self.storage.config), self.random.chance(750));
        setup.device = self.hardware.device_report(None);
        // Gateways that place requests need the reports that nodes ship with.
        let is_routed = self.coordinators.policy.is_some();
        setup.roles = RoleSetup { pinned: !is_routed, ..RoleSetup::default() };
        let mut node = Node::new(&self.plan, setup);
        node.details = is_routed.then(|| node.machine.details());
        node.unchecked_turns = self.hardware.unchecked_turns;
        let life = self.hosts[host].life + 1;
        self.hosts[host] = Place { node: Some(node), life, instance, ..Place::default() };
        for at in 0..self.coordinators.count() {
            self.dial(host, life, End::Gateway(at), 0);
        }
    }

    fn storage_task(&mut self, host: Host, life: Life, task: Task) {
        let place = &mut self.hosts[host];
        let Some(node) = place.node.as_mut().filter(|_| place.life == life) else { return };
        let mut access = Access { host, life, node, now: self.now, random: &mut self.random, is_calm: self.calm };
        let progress = self.storage.run(&mut access, task);
        for (after_us, task) in progress.next {
            self.after(after_us, Event::Storage(host, life, task));
        }
        if progress.has_crashed {
            self.crash(host);
        } else if progress.has_reported {
            self.wake(host, 0);
        }
    }

    fn crash(&mut self, host: Host) {
        if self.hosts[host].node.take().is_some() {
            for link in self.links_of(End::Node(host)) {
                self.close(link);
            }
            let after_us = self.random.below(300_000);
            self.after(after_us, Event::Start(host));
        }
    }

    fn disturb(&mut self) {
        let host = self.random.below(HOSTS.len() as u64) as Host;
        match self.random.below(8) {
            0 => self.crash(host),
            1 => self.drain(host),
            2 => {
                let peers: Vec<LinkNo> = self.links.iter().filter(|(_, link)| link.is_between_nodes()).map(|(no, _)| *no).collect();
                peers.get(self.random.below(4) as usize).into_iter().for_each(|link| self.close(*link));
            }
            3 => self.evict_some(host),
            5 if self.random.chance(300) => self.set_quota(),
            4 if self.random.chance(100) => self.storage.break_for_a_while(self.now, host, &mut self.random),
            _ => self.storage.rot(self.now, host, &mut self.random),
        }
        let after_us = self.random.below(self.gateway.gap_us(&self.plan) * 8);
        self.after(after_us, Event::Fault);
    }

    fn turn(&mut self, host: Host, life: Life) {
        let now = self.now;
        if self.hosts[host].turn != Some(now) {
            return;
        }
        if now < self.hosts[host].frozen_until {
            self.hosts[host].turn = None;
            return self.wake(host, self.hosts[host].frozen_until.since(now));
        }
        let Some(node) = self.node(host, life) else { return };
        let (acts, deadline) = (node.turn(now), node.deadline());
        self.hosts[host].turn = None;
        self.wake(host, deadline.since(now).max(100));
        acts.into_iter().for_each(|act| self.act(host, life, act));
        self.hosts[host].awaited.take().into_iter().for_each(|layer| self.next_layer(host, life, layer));
    }

    fn act(&mut self, host: Host, life: Life, act: Act) {
        match act {
            Act::Send(link, frame) => self.send(link, End::Node(host), frame),
            Act::Tier(TierAct::Storage(medium, job, pages)) => self.storage_task(host, life, Task::Job(medium, job, pages)),
            Act::Tier(TierAct::Down) => self.reached.outages += 1,
            Act::Dial(millrace_types::message::Source { peer, .. }) => {
                let to = HOSTS.iter().position(|(name, _)| *name == peer.name).expect("a name of this world");
                self.after(self.plan.delay_us.1, Event::Dial(host, life, End::Node(to), 0));
            }
            Act::Close(link) => self.close(link),
            Act::Span(job) => self.begin_stream(host, life, job),
            Act::Step => self.next_layer(host, life, 0),
            Act::Leave | Act::Exit => self.crash(host),
            _ => {}
        }
    }

    fn next_layer(&mut self, host: Host, life: Life, layer: u16) {
        let tokens = self.node(host, life).map_or(0, |node| node.step_tokens()) as u64;
        let after_us = self.random.between(self.plan.layer_us) + tokens * self.hardware.layer_token_us;
        self.after(after_us, Event::Layer(host, life, layer));
    }

    fn compute(&mut self, host: Host, life: Life, layer: u16) {
        match self.node(host, life).map(|node| node.layer_limit) {
            Some(None) if layer > 0 => {
                self.reached.stopped_steps += 1;
                return self.tell(host, NodeInput::Stepped { result: Err(EngineError::cancelled()), elapsed_us: 0 });
            }
            Some(Some(limit)) if layer >= limit => {
                self.hosts[host].awaited = Some(layer);
                return;
            }
            Some(Some(limit)) => self.reached.overlapped_layers += u64::from(limit < u16::MAX),
            _ => {}
        }
        let hardware = self.hardware;
        let Some(node) = self.node(host, life) else { return };
        let device = hardware.device_report(node.current_step());
        let mut sampled = node.compute(layer);
        if let Some(output) = &mut sampled {
            output.device = device;
        }
        self.tell(host, NodeInput::Layer(layer));
        match sampled {
            Some(sampled) => self.tell(host, NodeInput::Stepped { result: Ok(sampled), elapsed_us: 0 }),
            None => self.next_layer(host, life, layer + 1),
        }
    }

    /// Runs until every node has been at rest for a second.
    fn rest(&mut self) {
        let (until, mut quiet) = (self.now.after(REST_US), 0);
        while quiet < 2 {
            let look = self.now.after(1_000_000);
            while self.now < look {
                self.step();
            }
            let unrest = (0..HOSTS.len()).find_map(|host| self.unrest(host));
            assert!(unrest.is_none() || self.now < until, "{}", unrest.unwrap_or_default());
            quiet = if unrest.is_some() { 0 } else { quiet + 1 };
        }
    }

    fn unrest(&self, host: Host) -> Option<String> {
        let name = HOSTS[host].0;
        let Some(node) = &self.hosts[host].node else { return Some(format!("I3: {name} is not running")) };
        let (load, mut held) = (node.machine.tier_load(), node.machine.held_blocks());
        let mut listed = node.machine.listed_blocks();
        held.sort_unstable();
        listed.sort_unstable();
        let share = self.storage.config.index_share.map_or(usize::MAX, |share| share as usize);
        let on_disk = load.disk.as_ref().map_or(0, |disk| disk.blocks);
        let wrong = [
            (load.stores().any(|(_, store)| !store.up), "I3: a tier stays down"),
            (self.queue.values().any(|event| matches!(event, Event::Storage(..))), "I1: storage stays busy"),
            (!self.storage.has_records(host, on_disk, &held), "I6: the disk holds other records than its node knows of"),
            (listed != self.indexed(host), "I6: the index has other blocks than the node lists"),
            (listed.iter().any(|name| held.binary_search(name).is_err()), "I6: the node lists a block that it lacks"),
            (listed.len() > share, "I7: the node lists more than its share"),
        ];
        node.unrest().or_else(|| wrong.iter().find(|(wrong, _)| *wrong).map(|(_, what)| format!("{what}: {name}")))
    }
}
