//! A replica of the coordinator: the real driver of the log with the real state machine over a disk that behaves badly, and the machines
//! of `millrace_control::drive`. It is stepped in virtual time like a node: events go in, acts come out.

mod applied;
mod calls;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::{Cluster, Command, Member, NodeState, ReplicaInfo};
use millrace_control::SharedCluster;
use millrace_control::decisions::Decisions;
use millrace_control::drive::{self, DutiesSetup, LinkInput, LinkOutput, LogStatus, SteppedOutput};
use millrace_control::forget::Retention;
use millrace_control::gateway::Gateway;
use millrace_control::models::Models;
use millrace_control::routing::Routing;
use millrace_log::testing::simdisk::SimDisk;
use millrace_log::{LogLimits, RaftConfig, RaftFailure, RaftHandle, RaftStartError, RaftStatus, Role, Stepped, Stop};
use millrace_types::ids::{ReplicaId, Time};
use millrace_types::message::Frame;
use parking_lot::RecursiveRwLockReadGuard;

use applied::Applied;
pub use applied::Ledger;
pub use calls::{Asked, Outcome};
use calls::{Asker, Calls};

#[cfg(millrace_planted)]
use millrace_log::Planted;
#[cfg(millrace_planted)]
use millrace_types::planted::{Bug, planted};

use crate::callers::{TENANTS, tenant_key};
use crate::event::{Act, ReplicaEvent};
use crate::invariants::check_report;
use millrace_types::ids::LinkNo;

/// Between two checks of the leader that the world's tenants exist, microseconds.
const TENANTS_US: u64 = 250_000;

/// What a replica's process is started with.
pub struct Setup {
    /// Which.
    pub id: ReplicaId,
    /// The served models.
    pub models: Models,
    /// How many founded the cluster. A replica with a higher id joins it.
    pub replicas: u64,
    /// Outlives the process.
    pub disk: SimDisk,
    /// What [`Time`] 0 is.
    pub base: Instant,
    /// Decides election timeouts.
    pub seed: u64,
    /// When the log is compacted.
    pub entries_max: u64,
    /// What the log has said so far, on any replica.
    pub ledger: Ledger,
}

/// One process of a replica.
pub struct Replica {
    id: ReplicaId,
    base: Instant,
    raft: Stepped<Applied>,
    /// The product's rules and their state.
    pub gateway: Gateway,
    /// When the process started, on its own clock.
    pub started: Instant,
    /// Its links to nodes, its duties and its cache reports.
    pub machines: drive::Stepped,
    now: Time,
    /// Links to other replicas; the newest is written to.
    others: BTreeMap<ReplicaId, Vec<LinkNo>>,
    calls: Calls,
    next_tenants: Time,
    inbox: VecDeque<ReplicaEvent>,
    acts: Vec<Act>,
}

impl Replica {
    /// Opens the log; time begins at `now`.
    ///
    /// # Errors
    /// The disk has no room, or holds what it should not.
    pub fn start(setup: Setup, now: Time) -> Result<Self, RaftStartError> {
        let Setup { id, models, replicas, disk, base, seed, entries_max, ledger } = setup;
        let cluster = SharedCluster::default();
        let machine = Applied::new(Arc::clone(&cluster), ledger);
        let founders = (1..=replicas).filter(|_| id.0 <= replicas).collect();
        let log = LogLimits { entries_max, entries_kept: 8, ..LogLimits::default() };
        let config = RaftConfig { log, reserve_bytes: 1 << 16, ..RaftConfig::new(id.0, founders, "/raft".into(), "sim") };
        #[allow(unused_mut, reason = "only a planted bug changes it")]
        let mut raft = Stepped::open(Arc::new(disk), config, machine, base + Duration::from_micros(now.0), seed)?;
        #[cfg(millrace_planted)]
        raft.plant(match () {
            () if planted(Bug::StaleRead) => Planted::StaleRead,
            () if planted(Bug::EarlyAck) => Planted::EarlyAck,
            () if planted(Bug::HeartbeatsAwaitSync) => Planted::HeartbeatsAwaitSync,
            () if planted(Bug::HungLeaderStays) => Planted::HungLeaderStays,
            () if planted(Bug::HeartbeatsByTicks) => Planted::HeartbeatsByTicks,
            () if planted(Bug::SilentLeaderKept) => Planted::SilentLeaderKept,
            () => Planted::Nothing,
        });
        let started = base + Duration::from_micros(now.0);
        let gateway = Gateway::serving(id, models, cluster, Arc::default(), Routing::new(started, Decisions::default()));
        let info = ReplicaInfo { http_address: format!("gateway-{id}"), pid: 1, instance: seed.into() };
        let mut duties = DutiesSetup::new(info, || tenant_key(0));
        // Short, so that nodes return to a cluster that has forgotten them.
        duties.retention = Retention { left_us: 2_000_000, dead_us: 7_000_000 };
        let machines = drive::Stepped::new(started, &gateway, duties);
        Ok(Self {
            id,
            base,
            raft,
            gateway,
            started,
            machines,
            now,
            others: BTreeMap::new(),
            calls: Calls::default(),
            next_tenants: now,
            inbox: VecDeque::new(),
            acts: Vec::new(),
        })
    }

    /// The applied state.
    pub fn cluster(&self) -> RecursiveRwLockReadGuard<'_, Cluster> {
        self.gateway.cluster.read()
    }

    fn clock(&self) -> Instant {
        self.base + Duration::from_micros(self.now.0)
    }

    /// How the log is.
    pub fn status(&self) -> RaftStatus {
        self.raft.handle().status()
    }

    pub fn log(&self) -> &RaftHandle {
        self.raft.handle()
    }

    /// See [`Stepped::delay_syncs`].
    pub fn delay_syncs(&mut self, delay: Duration) {
        self.raft.delay_syncs(delay);
    }

    /// Puts an event in the queue.
    pub fn push(&mut self, event: ReplicaEvent) {
        self.inbox.push_back(event);
    }

    /// Handles what has come, does what is due, lets the log get on. Gives what is to be done.
    pub fn turn(&mut self, now: Time) -> Vec<Act> {
        self.now = now;
        while let Some(event) = self.inbox.pop_front() {
            self.on_event(event);
        }
        let status = self.log_status();
        if status.is_leader && now >= self.next_tenants {
            self.put_tenants();
        }
        self.machines.tick(self.clock(), || status);
        self.act_on_outputs();
        match self.raft.step(self.clock()) {
            Ok(()) => {}
            Err(Stop::Failed(RaftFailure::Disk(_))) => self.acts.push(Act::Exit),
            Err(stop) => panic!("replica {} broke: {stop:?}", self.id),
        }
        // A drain is seen at once, or most answers would be over before.
        if self.cluster().nodes().any(|node| node.state == NodeState::Draining) {
            self.acts.push(Act::Look);
        }
        while let Some((to, frame)) = self.raft.next_frame() {
            self.tell_replica(ReplicaId(to), Frame::Raft(frame));
        }
        self.settle_calls();
        self.act_on_outputs();
        self.acts.extend(std::iter::from_fn(|| self.machines.poll_frame()).map(|(link, frame)| Act::Send(link, frame)));
        std::mem::take(&mut self.acts)
    }

    /// When the next turn is due, if nothing happens before.
    pub fn deadline(&self) -> Time {
        if !self.inbox.is_empty() || self.calls.fresh() {
            return self.now;
        }
        let next = self.raft.next_tick().min(self.machines.deadline());
        let next = Time(next.saturating_duration_since(self.base).as_micros() as u64);
        self.calls.deadline().map_or(next, |call| call.min(next))
    }

    /// Events that wait.
    pub fn waiting(&self) -> usize {
        self.inbox.len()
    }

    /// What is still under way; `None` at rest.
    pub fn unrest(&self) -> Option<String> {
        let busy = !self.machines.reports().is_settled() || !self.inbox.is_empty();
        busy.then(|| format!("replica {} has reports to put into the log", self.id))
    }

    fn on_event(&mut self, event: ReplicaEvent) {
        match event {
            ReplicaEvent::ReplicaUp(id, link) => self.others.entry(id).or_default().push(link),
            ReplicaEvent::NodeUp(link, role, hello) => {
                self.machines.connect(self.clock(), link, &hello, role);
                self.acts.push(Act::Look);
            }
            ReplicaEvent::Acknowledged(link) => self.machines.feed(self.clock(), link, LinkInput::Acknowledged),
            ReplicaEvent::Down(link) => self.down(link),
            ReplicaEvent::Frame(link, frame) => match (self.replica_on(link), *frame) {
                (Some(id), frame) => self.on_replica(id, link, frame),
                (None, frame) => self.machines.feed(self.clock(), link, LinkInput::Frame(frame)),
            },
            ReplicaEvent::Operator(no, asked) => self.operate(no, asked),
            ReplicaEvent::SetState(node, state) => self.propose(Command::SetState { node, state }, Asker::Nobody),
            ReplicaEvent::Propose(entry) => self.propose_entry(&entry, Asker::Nobody),
        }
    }

    fn down(&mut self, link: LinkNo) {
        self.others.values_mut().for_each(|links| links.retain(|other| *other != link));
        self.calls.lose(link);
        if self.machines.disconnect(link) {
            self.acts.push(Act::Look);
        }
    }

    fn replica_on(&self, link: LinkNo) -> Option<ReplicaId> {
        self.others.iter().find(|(_, links)| links.contains(&link)).map(|(id, _)| *id)
    }

    fn link_to(&self, replica: ReplicaId) -> Option<LinkNo> {
        self.others.get(&replica)?.last().copied()
    }

    fn tell_replica(&mut self, to: ReplicaId, message: Frame) -> bool {
        let link = self.link_to(to);
        self.acts.extend(link.map(|link| Act::Send(link, message)));
        link.is_some()
    }

    fn on_replica(&mut self, from: ReplicaId, link: LinkNo, message: Frame) {
        match message {
            Frame::Raft(frame) => self.raft.handle().step(from.0, &frame),
            Frame::Forward { id, command } => self.forwarded(link, id, command),
            Frame::Forwarded { id, result } => self.calls.answered(link, id, result),
            other => panic!("a replica got {other:?} from another"),
        }
    }

    /// An [`Act::Share`] has been carried out.
    pub(crate) fn shared(&mut self) {
        self.machines.shared(self.clock());
    }

    fn act_on_outputs(&mut self) {
        while let Some(output) = self.machines.poll_output() {
            match output {
                SteppedOutput::Propose(origin, entry) => self.propose_entry(&entry, Asker::Machine(origin)),
                SteppedOutput::Link(_, LinkOutput::Event(from, event)) => self.acts.push(Act::Gateway(from, event)),
                SteppedOutput::Link(_, LinkOutput::OrderResult(report)) => check_report(&report),
                SteppedOutput::Link(_, LinkOutput::Refused { reason, retry }) => {
                    assert!(retry, "I3: a node is refused for good: {reason}")
                }
                // The network decides what is acknowledged; see `World::end_message`.
                SteppedOutput::Link(_, LinkOutput::Ping | LinkOutput::Transferred(_) | LinkOutput::Losses(..)) => {}
                SteppedOutput::Link(_, LinkOutput::Close(reason)) => panic!("I6: replica {} ends a link: {reason}", self.id),
                SteppedOutput::Share(list) => self.acts.push(Act::Share(list)),
                SteppedOutput::Stop => panic!("I6: the state of replica {} is not the majority's", self.id),
                other => panic!("{other:?} is not simulated"),
            }
        }
        self.acts.extend(std::iter::from_fn(|| self.machines.poll_woken()).map(Act::Wake));
    }

    fn log_status(&self) -> LogStatus {
        let (raft, mut status) = (self.status(), LogStatus::default());
        status.is_leader = raft.role == Role::Leader;
        status.has_leader = raft.leader.is_some();
        status.is_disk_full = raft.disk_full;
        let name = format!("coordinator-{}", self.id);
        status.member = Some(Member { address: name.clone(), name, log: Some(raft.log) });
        status
    }

    /// Stands in for the operator who creates the tenants beside the default one.
    fn put_tenants(&mut self) {
        self.next_tenants = self.now.after(TENANTS_US);
        for (number, name) in TENANTS.into_iter().enumerate().skip(1) {
            if self.cluster().tenant(name).is_none() {
                self.propose(Command::PutTenant { name: name.into(), key: tenant_key(number) }, Asker::Nobody);
            }
        }
    }
}
