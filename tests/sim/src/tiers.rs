//! A smaller world for storage tiers and fetches: three real node machines, their disks, shared storage, and a coordinator whose
//! assignments give any advice, right or wrong. The shipped driver stores the records. Files rot and get lost, drives fill, fail
//! and hang, and the power fails during writes.
//!
//! The invariants are those of [`crate::invariants`]: I1 nothing is left, I2 only the undisturbed answer, I5 no write under a reader,
//! I6 the index lists what a node holds, I7 sizes hold, I8 an eviction reaches every tier. This world adds I13: no
//! sweep takes a record of a whole chain for an orphan.

mod gateway;
pub mod histories;
pub mod places;

use std::collections::BTreeMap;

use millrace_core::device::DeviceReport;
use millrace_core::engine::{EngineError, StepInput};
use millrace_core::ids::{Epoch, ReplicaId, Time};
use millrace_core::message::{Evict, Frame, Hits, Join, NodeDetails, Role};
use millrace_core::node::{LinkNo, NodeInput, NodeSetup, PeerLink, SpanJob};
use millrace_core::version::Version;

use self::gateway::Gateway;
use crate::event::{Act, Host, Life, TierAct};
use crate::memory::{STATE, digest};
use crate::node::{Cell, Node};
use crate::plan::Plan;
use crate::random::Random;
use crate::storage::{Access, Storage, Task};
use crate::wire;

const HOSTS: [(&str, Role); 3] = [("prefill", Role::Prefill), ("decode-1", Role::Decode), ("decode-2", Role::Decode)];
/// Time for the world to come to rest: more than a request's budget, a hang and the longest wait to reopen a tier.
const REST_US: u64 = 400_000_000;

/// What a run reached. The invariants say nothing unless runs get there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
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
}

enum Event {
    Turn(Host, Life),
    Layer(Host, Life, u16),
    /// On a link, for this end; `None` is the gateway.
    Frame(LinkNo, Option<Host>, Box<Frame>),
    Dial(Host, Life, Host),
    /// A stream has delivered this many of its cells.
    Stream(Host, Life, SpanJob, Vec<Cell>, usize),
    Storage(Host, Life, Task),
    /// The timer of the coordinator.
    Tick,
    Start(Host),
    Request,
    Fault,
}

#[derive(Default)]
struct Place {
    node: Option<Node>,
    life: Life,
    turn: Option<Time>,
    uplink: LinkNo,
    /// The layer that its engine waits for.
    awaited: Option<u16>,
}

struct Link {
    ends: [Option<Host>; 2],
    version: Version,
    /// When its last frame arrives.
    busy: Time,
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
        let mut report = DeviceReport::default();
        report.blocks = self.device_blocks?;
        report.prefetched = step.iter().flat_map(|step| &step.prefetches).map(|prefetch| prefetch.attempt).collect();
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
    storage: Storage,
    gateway: Gateway,
    calm: bool,
    /// Whether nodes report their sessions and losses.
    reports_cache_use: bool,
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
        ..world.reached
    }
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let plan = Plan::draw(&mut random);
        let storage = Storage::draw(&plan, 0..HOSTS.len(), &mut random);
        Self::of_plan(plan, storage, random)
    }

    fn of_plan(plan: Plan, storage: Storage, random: Random) -> Self {
        let gateway = Gateway::new(&plan);
        let (hardware, queue, links, hosts, reached) = Default::default();
        Self {
            plan,
            hardware,
            random,
            now: Time(1),
            queue,
            serial: 0,
            hosts,
            links,
            storage,
            gateway,
            calm: false,
            reports_cache_use: false,
            reached,
        }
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
        match event {
            Event::Turn(host, life) => self.turn(host, life),
            Event::Layer(host, life, layer) => self.compute(host, life, layer),
            Event::Frame(link, to, frame) => self.deliver(link, to, *frame),
            Event::Dial(host, life, to) => self.connect(host, life, to),
            Event::Stream(host, life, job, cells, sent) => self.stream((host, life), job, cells, sent),
            Event::Storage(host, life, task) => self.storage_task(host, life, task),
            Event::Tick => self.tick(),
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
        let mut setup = NodeSetup::new(join.clone(), self.plan.batch.clone());
        (setup.tiers, setup.reads_by_layer) = (Some(self.storage.config), self.random.chance(750));
        setup.device = self.hardware.device_report(None);
        let mut node = Node::new(&self.plan, setup);
        node.unchecked_turns = self.hardware.unchecked_turns;
        let uplink = self.link([Some(host), None]);
        self.hosts[host] = Place { node: Some(node), life: self.hosts[host].life + 1, turn: None, uplink, awaited: None };
        self.tell(host, NodeInput::UplinkUp(ReplicaId(1), uplink));
        let version = self.links[&uplink].version;
        self.coordinate(|coordinator, now| coordinator.connect(now, uplink, &join, version));
        let mut details = NodeDetails::default();
        details.reports_cache_use = true;
        if self.reports_cache_use {
            self.coordinate(|coordinator, now| coordinator.receive(now, uplink, Frame::NodeDetails(details)));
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
            let own = self.links.iter().filter(|(_, link)| link.ends.contains(&Some(host)));
            own.map(|(no, _)| *no).collect::<Vec<_>>().into_iter().for_each(|link| self.cut(link));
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
                let peers: Vec<LinkNo> = self.links.iter().filter(|(_, link)| link.ends[1].is_some()).map(|(no, _)| *no).collect();
                peers.get(self.random.below(4) as usize).into_iter().for_each(|link| self.cut(*link));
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
        let Some(node) = self.node(host, life) else { return };
        let (acts, deadline) = (node.turn(now), node.deadline());
        self.hosts[host].turn = None;
        self.wake(host, deadline.since(now).max(100));
        acts.into_iter().for_each(|act| self.act(host, life, act));
        self.hosts[host].awaited.take().into_iter().for_each(|layer| self.next_layer(host, life, layer));
    }

    fn act(&mut self, host: Host, life: Life, act: Act) {
        match act {
            Act::Send(link, frame) => self.send(link, Some(host), frame),
            Act::Tier(TierAct::Storage(medium, job, pages)) => self.storage_task(host, life, Task::Job(medium, job, pages)),
            Act::Tier(TierAct::Down) => self.reached.outages += 1,
            Act::Dial(millrace_core::message::Source { peer, .. }) => {
                let to = HOSTS.iter().position(|(name, _)| *name == peer.name).expect("a name of this world");
                self.after(self.plan.delay_us.1, Event::Dial(host, life, to));
            }
            Act::Close(link) => self.cut(link),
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

    fn link(&mut self, ends: [Option<Host>; 2]) -> LinkNo {
        self.serial += 1;
        // The gateway's model needs the frames about tiers, so only links between nodes are of protocol 2.
        let version =
            ends.map(|end| end.map_or(Version::MAX, |host| self.plan.versions[host])).into_iter().fold(Version::MAX, Ord::min);
        let version = if ends[1].is_none() { version.max(Version::V3) } else { version };
        self.links.insert(LinkNo(self.serial), Link { ends, version, busy: self.now });
        LinkNo(self.serial)
    }

    fn epoch(&self, host: Host) -> Option<Epoch> {
        Some(self.hosts[host].node.as_ref()?.machine.joined()?.1)
    }

    fn connect(&mut self, host: Host, life: Life, to: Host) {
        if self.node(host, life).is_none() {
            return;
        }
        let Some(epoch) = self.epoch(to) else {
            return self.tell(host, NodeInput::DialFailed { name: HOSTS[to].0.into(), reason: "it is not running".into() });
        };
        let link = self.link([Some(host), Some(to)]);
        self.tell(to, NodeInput::PeerUp(link, HOSTS[host].0.into(), self.epoch(host).unwrap_or_default()));
        self.tell(host, NodeInput::Dialed(PeerLink::new(link, HOSTS[to].0.into(), epoch, self.links[&link].version)));
    }

    fn cut(&mut self, link: LinkNo) {
        let ends = self.links.remove(&link).into_iter().flat_map(|link| link.ends).flatten();
        ends.for_each(|host| self.tell(host, NodeInput::Down(link)));
        self.coordinate(|coordinator, now| coordinator.disconnect(now, link));
    }

    fn send(&mut self, no: LinkNo, from: Option<Host>, frame: Frame) {
        self.reached.offers += u64::from(matches!(frame, Frame::Offer(_)));
        let arrives = self.now.after(self.random.between(self.plan.delay_us));
        let Some(link) = self.links.get_mut(&no) else { return };
        let Some(frame) = wire::carry(link.version, &frame) else { return };
        link.busy = link.busy.max(arrives);
        let (after_us, to) = (link.busy.since(self.now), link.ends[usize::from(link.ends[0] == from)]);
        self.after(after_us, Event::Frame(no, to, Box::new(frame)));
    }

    fn deliver(&mut self, link: LinkNo, to: Option<Host>, frame: Frame) {
        match (self.links.get(&link).and_then(|link| link.ends[0]), to) {
            (None, _) => {}
            (Some(_), None) => self.hear(link, frame),
            (Some(_), Some(host)) => {
                self.hosts[host].node.as_mut().expect("a crash ends a node's links").push(NodeInput::Frame(link, Box::new(frame)));
                self.wake(host, 0);
            }
        }
    }

    fn begin_stream(&mut self, host: Host, life: Life, job: SpanJob) {
        let Some(node) = self.node(host, life) else { return };
        let mut lend = |&(layer, block, slot, name): &(u16, u32, millrace_core::ids::SlotRef, _)| {
            let words = node.memory.lend(slot.slot, layer);
            Cell { layer, block, digest: digest(&name, layer, &words), words }
        };
        let mut cells: Vec<Cell> = job.cells.iter().map(&mut lend).collect();
        let digest_sum = cells.iter().map(|cell| cell.digest).fold(0, u64::wrapping_add);
        self.tell(host, NodeInput::SpanSent { attempt: job.attempt, span: job.span, digest_sum });
        if self.fault(30) {
            let at = self.random.below(cells.len() as u64) as usize;
            cells[at].words[0] ^= 1;
        }
        self.after(self.plan.delay_us.1, Event::Stream(host, life, job, cells, 0));
    }

    /// Delivers some more cells, or ends the stream.
    fn stream(&mut self, (host, life): (Host, Life), job: SpanJob, cells: Vec<Cell>, sent: usize) {
        let other = self.links.get(&job.link).and_then(|link| link.ends[usize::from(link.ends[0] == Some(host))]);
        let end = cells.len().min(sent + 1 + self.random.below(cells.len() as u64) as usize);
        let arrives = other.and_then(|other| self.hosts[other].node.as_mut()).is_some_and(|to| {
            (sent > 0 || to.stream_opens(job.link, job.attempt, job.generation, &job.span))
                && cells[sent..end].iter().all(|cell| to.cell_arrives(job.attempt, job.generation, cell))
        });
        other.into_iter().for_each(|other| self.wake(other, 0));
        if arrives && end < cells.len() {
            // Some fetches are slower than the engine.
            let slow = job.attempt.attempt == u16::MAX && job.generation.0.is_multiple_of(2);
            let after_us = self.random.between(self.plan.task_us) + if slow { self.gateway.gap_us(&self.plan) / 4 } else { 0 };
            return self.after(after_us, Event::Stream(host, life, job, cells, end));
        }
        let Some(node) = self.node(host, life) else { return };
        job.cells.iter().for_each(|(layer, _, slot, _)| node.memory.give_back(slot.slot, *layer));
        let error = (!arrives).then(|| "the stream was stopped".into());
        self.tell(host, NodeInput::SpanDrained { attempt: job.attempt, link: job.link, span: job.span, elapsed_us: 1, error });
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
            (!self.storage.has_records(host, on_disk), "I6: the disk holds other records than its node knows of"),
            (listed != self.indexed(host), "I6: the index has other blocks than the node lists"),
            (listed.iter().any(|name| held.binary_search(name).is_err()), "I6: the node lists a block that it lacks"),
            (listed.len() > share, "I7: the node lists more than its share"),
        ];
        node.unrest().or_else(|| wrong.iter().find(|(wrong, _)| *wrong).map(|(_, what)| format!("{what}: {name}")))
    }
}
