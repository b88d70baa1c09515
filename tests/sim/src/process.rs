//! Processes and the hosts that they run on: starts and crashes, clocks, turns of their loops, and what they want done.

use std::time::Duration;

use millrace_control::models::Models;
use millrace_log::RaftStartError;
use millrace_log::testing::simdisk::SimDisk;
use millrace_scheduler::node::{NodeInput, NodeSetup, PeerLink};
use millrace_types::ids::{ReplicaId, Time};
use millrace_types::message::{BlockOp, DELTA_OPS_MAX, Delta, Frame, Hello, Join, LinkPurpose, Role};

use crate::engine::STEP_TIMEOUT_US;
use crate::event::{Act, Event, Host, Later, Life, ReplicaEvent, TierAct};
use crate::gateway::Desk;
use crate::node::Node;
use crate::plan::REPLICAS;
use crate::replica::{Replica, Setup};
use crate::storage::{Access, Task};
use crate::world::World;
use millrace_types::ids::LinkNo;

/// How long a replica's loop lets an event wait, microseconds.
const TURN_US: (u64, u64) = (0, 150);
/// A replica whose disk had no room starts again after so long, microseconds.
const START_AGAIN_US: u64 = 300_000;
/// A look through a cache is due at once, as often as there are slots; whoever is due more often would spin.
const SPINS_MAX: u32 = 100;

/// What runs on a host.
pub(crate) enum Process {
    Node(Box<Node>),
    Replica(Box<Replica>),
}

/// A place where processes run, one after another.
pub(crate) struct HostState {
    pub name: String,
    pub role: Role,
    pub life: Life,
    instance: u128,
    /// What its clock showed when the world began, and by how many millionths it runs fast.
    offset_us: u64,
    skew_ppm: i64,
    pub process: Option<Process>,
    turn: Option<Time>,
    /// Turns in a row after which the next was due at once though nothing had happened.
    spins: u32,
    /// Until then nothing in the process runs.
    pub paused: Time,
    /// Until then the process waits for its disk.
    busy: Time,
    pub disk: SimDisk,
}

impl HostState {
    /// A host without a process.
    pub fn new(name: String, role: Role) -> Self {
        Self {
            name,
            role,
            life: 0,
            instance: 0,
            offset_us: 0,
            skew_ppm: 0,
            process: None,
            turn: None,
            spins: 0,
            paused: Time(0),
            busy: Time(0),
            disk: SimDisk::default(),
        }
    }

    /// What the clock of this host shows.
    pub fn local(&self, now: Time) -> Time {
        let skew_us = (now.0 as i64) / 1_000 * self.skew_ppm / 1_000;
        Time(self.offset_us.saturating_add_signed(now.0 as i64 + skew_us))
    }

    /// World time until this clock shows `then`.
    pub fn until(&self, now: Time, then: Time) -> u64 {
        let local_us = then.since(self.local(now)) as i64;
        (local_us - local_us / 1_000 * self.skew_ppm / 1_000).max(0) as u64
    }

    /// Events that wait for the process here.
    pub fn waiting(&self) -> usize {
        match &self.process {
            Some(Process::Node(node)) => node.waiting(),
            Some(Process::Replica(replica)) => replica.waiting(),
            None => 0,
        }
    }

    /// The node that runs here.
    pub fn node(&self) -> Option<&Node> {
        match &self.process {
            Some(Process::Node(node)) => Some(node),
            _ => None,
        }
    }

    /// See [`Self::node`].
    pub fn node_mut(&mut self) -> Option<&mut Node> {
        match &mut self.process {
            Some(Process::Node(node)) => Some(node),
            _ => None,
        }
    }

    /// The replica that runs here.
    pub fn replica(&self) -> Option<&Replica> {
        match &self.process {
            Some(Process::Replica(replica)) => Some(replica),
            _ => None,
        }
    }

    /// The first words of the process that runs here.
    pub fn hello(&self, model: &millrace_types::message::ModelIdentity) -> Hello {
        let (node, epoch) = self.node().and_then(|node| node.machine.joined()).unwrap_or_default();
        Hello {
            cluster: "sim".into(),
            name: self.name.clone(),
            instance: self.instance,
            node,
            epoch,
            model: Some(model.clone()),
            purpose: LinkPurpose::Main,
        }
    }
}

impl World {
    /// The node on a host, if it still is the one that is meant.
    pub(crate) fn node(&mut self, host: Host, life: Life) -> Option<&mut Node> {
        let state = &mut self.hosts[host];
        match &mut state.process {
            Some(Process::Node(node)) if state.life == life => Some(node),
            _ => None,
        }
    }

    /// Whether a process still runs.
    pub(crate) fn lives(&self, (host, life): (Host, Life)) -> bool {
        self.hosts[host].life == life && self.hosts[host].process.is_some()
    }

    /// The host of a name.
    pub(crate) fn host_named(&self, name: &str) -> Host {
        self.hosts.iter().position(|host| host.name == name).expect("names are those of this world's hosts")
    }

    /// The gateway on a host, if its process lives.
    pub(crate) fn desk(&self, host: Host) -> Option<Desk<'_>> {
        let (state, plan, now) = (&self.hosts[host], &self.plan, self.now);
        let local = state.local(now);
        let clock = self.base + Duration::from_micros(local.0);
        state.replica().map(|replica| Desk { host, replica, plan, now, clock })
    }

    pub(crate) fn tell_node(&mut self, host: Host, life: Life, input: NodeInput) {
        let after_us = self.random.between(self.plan.turn_us);
        if let Some(node) = self.node(host, life) {
            node.push(input);
            self.wake(host, after_us);
        }
    }

    pub(crate) fn tell_replica(&mut self, host: Host, event: ReplicaEvent) {
        let after_us = self.random.between(TURN_US);
        if let Some(Process::Replica(replica)) = &mut self.hosts[host].process {
            replica.push(event);
            self.wake(host, after_us);
        }
    }

    /// A link of a process is there: whether this end dialled it, and who is at the other.
    pub(crate) fn end_up(&mut self, (host, life): (Host, Life), (link, dialled): (LinkNo, bool), hello: Hello) {
        if !self.lives((host, life)) {
            return;
        }
        let peer = self.host_named(&hello.name);
        let replica = ReplicaId(peer as u64 + 1);
        match (host < REPLICAS, peer < REPLICAS) {
            (true, true) => self.tell_replica(host, ReplicaEvent::ReplicaUp(replica, link)),
            (true, false) => self.tell_replica(host, ReplicaEvent::NodeUp(link, self.hosts[peer].role, Box::new(hello))),
            (false, true) => self.tell_node(host, life, NodeInput::UplinkUp(replica, link)),
            (false, false) => {
                let up = match dialled {
                    true => NodeInput::Dialed(PeerLink::new(link, hello.name, hello.epoch)),
                    false => NodeInput::PeerUp(link, hello.name, hello.epoch),
                };
                self.tell_node(host, life, up);
            }
        }
    }

    /// A link of a process is gone.
    pub(crate) fn end_down(&mut self, (host, life): (Host, Life), link: LinkNo) {
        match host < REPLICAS {
            true if self.hosts[host].life == life => self.tell_replica(host, ReplicaEvent::Down(link)),
            true => {}
            false => self.tell_node(host, life, NodeInput::Down(link)),
        }
    }

    /// A message on a link of a process. What nodes report is lost or changed on its way, now and then.
    pub(crate) fn end_message(&mut self, (host, life): (Host, Life), link: LinkNo, mut message: Box<Frame>) {
        self.migration_frame(self.other_end(link, host).map(|(peer, _)| peer), &mut message);
        if host >= REPLICAS {
            self.check_arrival(&message);
            let is_policy = self.storage.is_some() && matches!(*message, Frame::StoragePolicy(_));
            self.gateway.placements.coverage.storage_policies += u64::from(is_policy);
            return self.tell_node(host, life, NodeInput::Frame(link, message));
        }
        let report = matches!(*message, Frame::Delta(_) | Frame::Snapshot(_));
        if self.hosts[host].life != life || report && self.random.chance(self.plan.faults.report_lost) {
            return;
        }
        if let Frame::NodeReport(report) = &mut *message
            && let Some((peer, _)) = self.other_end(link, host)
        {
            if self.hosts[peer].role == Role::Decode {
                report.load.queued_tokens += self.plan.split_bias;
                report.work.backlog_us += report.work.times.prompt_us(0, self.plan.split_bias);
                report.work.dated_backlog_us += report.work.times.prompt_us(0, self.plan.split_bias);
            }
            self.swing_demand(&mut report.role);

            // Pings are not simulated: they are as frequent as heartbeats, and acknowledged while both directions are open.
            if !self.unreachable(host, peer) {
                self.tell_replica(host, ReplicaEvent::Acknowledged(link));
            }
        }
        if let Frame::NodeDetails(details) = &*message {
            self.gateway.placements.coverage.path_samples += details.paths.len() as u64;
        }
        if let Frame::Delta(delta) = &mut *message {
            if self.random.chance(self.plan.faults.forgotten) {
                self.watch.forgotten += 1;
                return self.send(link, false, Frame::DeltaApplied { epoch: delta.epoch, seq: delta.seq });
            }
            self.plant_drift(delta);
        }
        self.tell_replica(host, ReplicaEvent::Frame(link, message));
    }

    /// A defect on the way of a report, now and then: an operation is lost, or one is there that nobody sent.
    fn plant_drift(&mut self, delta: &mut Delta) {
        if !self.random.chance(self.plan.faults.drift) {
            return;
        }
        self.drift_planted += 1;
        // A frame with more operations than a delta may have is refused by whoever reads it.
        let lost = (delta.ops.len() == DELTA_OPS_MAX || self.random.chance(500)).then(|| delta.ops.pop()).flatten();
        if lost.is_none() {
            let name = u128::from(self.random.below(1 << 60)) << 64 | u128::from(self.random.below(1 << 60));
            delta.ops.push(BlockOp::Stored(millrace_types::ids::BlockHash(name.to_le_bytes())));
        }
    }

    /// Lets the loop of a host have a turn after so long, or earlier.
    pub(crate) fn wake(&mut self, host: Host, after_us: u64) {
        let (at, state) = (self.now.after(after_us), &mut self.hosts[host]);
        if state.turn.is_none_or(|turn| at < turn) {
            state.turn = Some(at);
            let life = state.life;
            self.schedule(after_us, Event::Turn(host, life));
        }
    }

    /// Whether a turn is not due any more: an earlier one took its place, or the process is another.
    pub(crate) fn is_late(&self, host: Host, life: Life) -> bool {
        let state = &self.hosts[host];
        state.life != life || state.turn != Some(self.now)
    }

    /// One turn of a process's loop, unless it stands still or waits for its disk.
    pub(crate) fn turn(&mut self, host: Host, life: Life) {
        self.show_group(host);
        let (now, state) = (self.now, &mut self.hosts[host]);
        state.turn = None;
        let free = state.paused.max(state.busy);
        if now < free {
            return self.wake(host, free.since(now));
        }
        let (local, syncs) = (state.local(now), state.disk.syncs());
        let (acts, deadline) = match &mut state.process {
            Some(Process::Node(node)) => (node.turn(local), node.deadline()),
            Some(Process::Replica(replica)) => (replica.turn(local), replica.deadline()),
            None => return,
        };
        state.spins = if deadline > local || state.waiting() > 0 { 0 } else { state.spins + 1 };
        assert!(state.spins <= SPINS_MAX, "I7: {} is due again at once, again and again", state.name);
        if let Some(Process::Node(node)) = &mut state.process {
            std::mem::take(&mut node.ended).into_iter().for_each(|attempt| self.watch.cancelled((host, life), attempt));
        }
        let after_us = state.until(now, deadline).max(1_000);
        let syncs = state.disk.syncs() - syncs;
        let waits_us: u64 = (0..syncs).map(|_| self.random.between(self.plan.sync_us)).sum();
        if waits_us == 0 {
            self.acts(host, life, acts);
        } else {
            self.hosts[host].busy = now.after(waits_us);
            self.schedule(waits_us, Event::Acts(host, life, Later(acts)));
        }
        self.wake(host, after_us.max(waits_us));
    }

    /// Does what a process wants done.
    pub(crate) fn acts(&mut self, host: Host, life: Life, acts: Vec<Act>) {
        for act in acts {
            if !self.lives((host, life)) {
                return;
            }
            self.act(host, life, act);
        }
    }

    /// Lets the watcher see what a node wants done.
    fn watch(&mut self, host: Host, life: Life, act: &Act) {
        self.watch_migration(host, act);
        let Some(node) = self.hosts[host].node() else { return };
        match act {
            Act::Send(_, message) => {
                let preempts = node.machine.batch().stats().preemptions > 0;
                self.watch.says((host, life), node.machine.joined(), preempts, message);
                self.check_role((host, life), message);
            }
            Act::Span(job) => {
                let layout = &self.plan.model.layout;
                self.watch.sends((host, life), job, (layout.block_tokens, layout.cell_bytes()));
            }
            _ => {}
        }
    }

    fn act(&mut self, host: Host, life: Life, act: Act) {
        self.watch(host, life, &act);
        match act {
            Act::Send(link, message) => {
                let from_dialler = self.links.get(&link).is_some_and(|l| l.dialler.0 == host);
                self.send(link, from_dialler, message);
            }
            Act::Dial(source) => {
                let (to, after_us) = (self.host_named(&source.peer.name), self.random.between(self.plan.delay_us));
                self.check_dial(to, &source);
                self.schedule(after_us, Event::Dial(host, life, to));
            }
            Act::Close(link) => self.cut(link),
            Act::Span(job) => self.start_stream(host, life, job),
            Act::StopSpans(attempt) => self.stop_streams(host, attempt),
            Act::Step => self.submit_step(host, life),
            Act::JoinRound => self.join_round(host),
            Act::Drained => self.rank_drained(host),
            Act::Leave => {
                self.check_group_exit(host);
                self.crash(host);
            }
            Act::Exit => self.crash(host),
            Act::ExitAfterDrain => {
                let arrivals = self.links.values().filter(|link| link.open && link.ends_at(host)).flat_map(|link| link.last);
                let drain_us = (arrivals.max().unwrap_or(0) + 1).saturating_sub(self.now.0).max(2 * self.plan.delay_us.1);
                self.hosts[host].paused = self.now.after(drain_us + 1);
                self.schedule(drain_us, Event::Exit(host, life));
            }
            Act::Share(list) => {
                let reached = (0..REPLICAS).filter(|other| *other != host && !self.unreachable(host, *other));
                for desk in reached.filter_map(|other| self.desk(other)) {
                    desk.replica.gateway.routing.quarantine.learn(desk.clock, list.clone());
                }
                if let Some(Process::Replica(replica)) = &mut self.hosts[host].process {
                    replica.shared();
                }
            }
            Act::Gateway(from, event) => self.tell_gateway(host, from, event),
            Act::Wake(id) => self.schedule(0, Event::Request(crate::gateway::client(id), crate::event::RequestEvent::Tick)),
            Act::Tier(TierAct::Storage(medium, job, pages)) => self.storage_task(host, life, Task::Job(medium, job, pages)),
            Act::Tier(TierAct::Down) => {}
            Act::Look => self.sweep(host),
            Act::Operated(no, outcome) => self.operators.answered_with(no, outcome),
        }
    }

    pub(crate) fn storage_task(&mut self, host: Host, life: Life, task: Task) {
        let state = &mut self.hosts[host];
        let (Some(storage), Some(Process::Node(node)), true) = (&mut self.storage, &mut state.process, state.life == life) else {
            return;
        };
        let is_calm = self.plan.faults.gap_us == 0;
        let progress = storage.run(&mut Access { host, life, node, now: self.now, random: &mut self.random, is_calm }, task);
        for (after_us, task) in progress.next {
            self.schedule(after_us, Event::Storage(host, life, task));
        }
        if progress.has_crashed {
            self.crash(host);
        } else if progress.has_reported {
            self.wake(host, 0);
        }
    }

    /// Starts a process on a host that has none.
    pub(crate) fn start(&mut self, host: Host) {
        let (instance, offset_us) = (self.random.word().into(), self.random.below(1 << 40));
        let skew_ppm = self.random.below(2 * self.plan.skew_ppm + 1) as i64 - self.plan.skew_ppm as i64;
        let state = &mut self.hosts[host];
        if state.process.is_some() {
            return;
        }
        state.life += 1;
        (state.instance, state.offset_us, state.skew_ppm, state.turn) = (instance, offset_us, skew_ppm, None);
        (state.paused, state.busy) = (self.now, self.now);
        let life = state.life;
        if self.quic.is_some() {
            self.quic_start(host, life);
        }
        match host < REPLICAS {
            true => self.start_replica(host),
            false => self.start_node(host),
        }
        self.other_rank(host).into_iter().for_each(|other| self.start(other));
    }

    fn start_node(&mut self, host: Host) {
        let mut node = Box::new(Node::new(&self.plan, self.node_setup(host)));
        node.details = Some(node.machine.details());
        if let Some(details) = &mut node.details {
            details.data_parallel = self.group_details(host);
            details.rtt_us = self.path().map_or(0, |path| path.rtt_us);
        }
        self.hosts[host].process = Some(Process::Node(node));
        let life = self.hosts[host].life;
        (0..REPLICAS).for_each(|to| self.schedule(0, Event::Dial(host, life, to)));
        self.wake(host, 0);
    }

    fn node_setup(&self, host: Host) -> NodeSetup {
        let state = &self.hosts[host];
        let join = Join {
            name: state.name.clone(),
            role: state.role,
            address: format!("host-{host}"),
            instance: state.instance,
            pid: state.life,
            model: self.plan.model.clone(),
            slots: self.plan.slots,
        };
        let mut setup = NodeSetup::new(join, self.plan.batch.clone());
        setup.roles = self.role_setup(host);
        setup.tiers = self.storage.as_ref().map(|storage| storage.config);
        setup.step_timeout_us = STEP_TIMEOUT_US;
        // The ranks of a group have one step at a time.
        if self.other_rank(host).is_none() {
            setup.pipeline_depth = [1, 1, 2, 3][state.instance as usize % 4];
            setup.async_scheduling = state.instance % 4 == 1;
        }
        setup.tiers.get_or_insert_default();
        setup.checks_engine = true;
        setup.zone = self.zone(host).into();
        setup
    }

    fn start_replica(&mut self, host: Host) {
        let setup = Setup {
            id: ReplicaId(host as u64 + 1),
            models: Models::single(self.plan.model.clone()),
            replicas: REPLICAS as u64,
            disk: self.hosts[host].disk.clone(),
            base: self.base,
            seed: self.random.word(),
            entries_max: self.plan.entries_max,
            ledger: self.ledger.clone(),
        };
        match Replica::start(setup, self.hosts[host].local(self.now)) {
            Ok(replica) => {
                if let Some(cap) = self.zones.and_then(|zones| zones.cap_bytes_per_s) {
                    replica.gateway.routing.zones.cap(cap);
                }
                self.hosts[host].process = Some(Process::Replica(Box::new(replica)));
                let life = self.hosts[host].life;
                // Of each pair, the one with the higher number dials.
                (0..host).for_each(|to| self.schedule(0, Event::Dial(host, life, to)));
                self.wake(host, 0);
            }
            Err(RaftStartError::Disk(_)) => {
                self.lose_links(host);
                self.schedule(START_AGAIN_US, Event::Start(host));
            }
            Err(error) => panic!("replica {} does not start: {error}", host + 1),
        }
    }

    /// The process on a host is gone, and all its links and streams with it; of what its disk was not told to keep, any part.
    pub(crate) fn crash(&mut self, host: Host) {
        if self.hosts[host].process.take().is_none() {
            return;
        }
        self.stalls.disturb(self.now);
        self.lose_links(host);
        self.end_group(host);
        if host < REPLICAS {
            let random = &mut self.random;
            self.hosts[host].disk.crash(&mut |bytes| random.below(bytes as u64 + 1) as usize);
            self.operators.lose(host);
            self.gateway.lose(host);
        }
        let after_us = self.random.below(self.plan.faults.down_max_us);
        self.schedule(after_us, Event::Start(host));
    }
}
