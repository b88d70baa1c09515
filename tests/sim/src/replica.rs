//! A replica of the coordinator: the real driver of the log with the real state machine over a disk that behaves badly, and the rules of
//! `millrace-control`. In place of the coordinator's tasks, it is stepped in virtual time like a node: events go in, acts come out.

mod applied;
mod calls;
mod reports;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_control::SharedCluster;
use millrace_control::decisions::Decisions;
use millrace_control::deltas::{Report, Reported};
use millrace_control::forget::{Forgetting, Retention};
use millrace_control::gateway::Gateway;
use millrace_control::join::{self, Identity};
use millrace_control::leases::Leases;
use millrace_control::models::Models;
use millrace_control::nodes::{FrameOutbox, LinkId, Nodes, Outbox};
use millrace_control::roles::Balancer;
use millrace_control::routing::Routing;
use millrace_control::types::NodeEvent;
use millrace_core::cluster::{Cluster, Command, NodeState};
use millrace_core::ids::{Epoch, NodeId, ReplicaId, RequestId, Time};
use millrace_core::message::{self, Frame, Hello, Message, ModelIdentity};
use millrace_core::version::Version;
use millrace_log::testing::simdisk::SimDisk;
use millrace_log::{LogLimits, RaftConfig, RaftFailure, RaftStartError, RaftStatus, Role, Stepped, Stop};
use parking_lot::{Mutex, RwLockReadGuard};

use applied::Applied;
pub use applied::Ledger;
pub use calls::{Asked, Outcome};
use calls::{Asker, Calls};
use reports::Reports;

#[cfg(millrace_planted)]
use millrace_core::planted::{Bug, planted};
#[cfg(millrace_planted)]
use millrace_log::Planted;

use crate::callers::{TENANTS, tenant_key};
use crate::event::{Act, LinkNo, ReplicaEvent};
use crate::invariants::check_report;

/// Between two looks at what a replica does unasked, microseconds.
const LOOK_US: u64 = 250_000;

/// A node's link.
struct Linked {
    who: Identity,
    id: LinkId,
    outbox: Outbox,
}

/// What a replica's process is started with.
pub struct Setup {
    /// Which.
    pub id: ReplicaId,
    /// The served model.
    pub model: ModelIdentity,
    /// The newest protocol version of its release.
    pub version: Version,
    /// How many founded the cluster.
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
    version: Version,
    base: Instant,
    raft: Stepped<Applied>,
    /// The product's rules and their state.
    pub gateway: Gateway,
    /// When the process started, on its own clock.
    pub started: Instant,
    /// What the rules have put into the outboxes of nodes.
    sent: Arc<Mutex<Vec<(LinkNo, Frame)>>>,
    /// Requests that the queue has released.
    woken: Arc<Mutex<Vec<RequestId>>>,
    now: Time,
    nodes: BTreeMap<LinkNo, Linked>,
    /// Links to other replicas; the newest is written to.
    others: BTreeMap<ReplicaId, Vec<(LinkNo, Version)>>,
    calls: Calls,
    reports: Reports,
    leases: Leases,
    forgetting: Forgetting,
    balancer: Balancer,
    next_look: Time,
    inbox: VecDeque<ReplicaEvent>,
    acts: Vec<Act>,
}

impl Replica {
    /// Opens the log; time begins at `now`.
    ///
    /// # Errors
    /// The disk has no room, or holds what it should not.
    pub fn start(setup: Setup, now: Time) -> Result<Self, RaftStartError> {
        let Setup { id, model, version, replicas, disk, base, seed, entries_max, ledger } = setup;
        let cluster = SharedCluster::default();
        let machine = Applied::new(Arc::clone(&cluster), version, ledger);
        let founders = (1..=replicas).collect();
        let log = LogLimits { entries_max, entries_kept: 8, ..LogLimits::default() };
        let config = RaftConfig { log, reserve_bytes: 1 << 16, ..RaftConfig::new(id.0, founders, "/raft".into(), "sim") };
        #[allow(unused_mut, reason = "only a planted bug changes it")]
        let mut raft = Stepped::open(Arc::new(disk), config, machine, base + Duration::from_micros(now.0), seed)?;
        #[cfg(millrace_planted)]
        raft.plant(match () {
            () if planted(Bug::StaleRead) => Planted::StaleRead,
            () if planted(Bug::EarlyAck) => Planted::EarlyAck,
            () => Planted::Nothing,
        });
        let (nodes, started) = (Arc::new(Nodes::default()), base + Duration::from_micros(now.0));
        let leases = Leases::new(cluster.clone(), nodes.clone());
        // Short, so that nodes return to a cluster that has forgotten them.
        let forgetting = Forgetting::new(cluster.clone(), nodes.clone(), Retention { left_us: 2_000_000, dead_us: 7_000_000 });
        let gateway = Gateway::serving(id, Models::single(model), cluster, nodes, Routing::new(started, Decisions::default()));
        let woken = Arc::<Mutex<Vec<RequestId>>>::default();
        let wakes = woken.clone();
        gateway.enable_queue(move |id| wakes.lock().push(id));
        Ok(Self {
            id,
            version,
            base,
            raft,
            gateway,
            started,
            sent: Arc::default(),
            woken,
            now,
            nodes: BTreeMap::new(),
            others: BTreeMap::new(),
            calls: Calls::default(),
            reports: Reports::default(),
            leases,
            forgetting,
            balancer: Balancer::default(),
            next_look: now,
            inbox: VecDeque::new(),
            acts: Vec::new(),
        })
    }

    /// The applied state.
    pub fn cluster(&self) -> RwLockReadGuard<'_, Cluster> {
        self.gateway.cluster.read()
    }

    /// Takes the messages that wait in the outboxes of nodes, oldest first.
    pub fn take_sent(&self) -> Vec<(LinkNo, Frame)> {
        std::mem::take(&mut self.sent.lock())
    }

    /// Takes the requests whose turn in the queue has come.
    pub fn take_woken(&self) -> Vec<RequestId> {
        std::mem::take(&mut self.woken.lock())
    }

    fn clock(&self) -> Instant {
        self.base + Duration::from_micros(self.now.0)
    }

    /// How the log is.
    pub fn status(&self) -> RaftStatus {
        self.raft.handle().status()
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
        self.duties();
        self.send_reports();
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
            self.tell_replica(ReplicaId(to), Message::Raft(frame));
        }
        self.settle_calls();
        self.acts.extend(self.take_sent().into_iter().map(|(link, message)| Act::Send(link, message)));
        std::mem::take(&mut self.acts)
    }

    /// When the next turn is due, if nothing happens before.
    pub fn deadline(&self) -> Time {
        if !self.inbox.is_empty() || self.calls.fresh() {
            return self.now;
        }
        let tick = Time(self.raft.next_tick().saturating_duration_since(self.base).as_micros() as u64);
        [Some(tick), Some(self.next_look), self.calls.deadline(), self.reports.deadline()]
            .into_iter()
            .flatten()
            .min()
            .unwrap_or(tick)
    }

    /// Events that wait.
    pub fn waiting(&self) -> usize {
        self.inbox.len()
    }

    /// What is still under way; `None` at rest.
    pub fn unrest(&self) -> Option<String> {
        let busy = !self.reports.is_idle(&self.cluster()) || !self.inbox.is_empty();
        busy.then(|| format!("replica {} has reports to put into the log", self.id))
    }

    // --- what is known of nodes ------------------------------------------------------------------------------------

    /// The link of an incarnation.
    pub fn link_of(&self, node: NodeId, epoch: Epoch) -> Option<LinkNo> {
        let mine = |linked: &Linked| self.gateway.nodes.who(&linked.who.name, linked.id) == Some((node, epoch));
        self.nodes.iter().find(|(_, linked)| mine(linked)).map(|(link, _)| *link)
    }

    // --- events ----------------------------------------------------------------------------------------------------

    fn on_event(&mut self, event: ReplicaEvent) {
        match event {
            ReplicaEvent::ReplicaUp(id, link, version) => self.others.entry(id).or_default().push((link, version)),
            ReplicaEvent::NodeUp(link, version, role, hello) => self.node_up(link, version, role, &hello),
            ReplicaEvent::Acknowledged(link) => {
                if let Some(linked) = self.nodes.get(&link) {
                    self.gateway.nodes.answered(self.clock(), &linked.who.name, linked.id);
                }
            }
            ReplicaEvent::Down(link) => self.down(link),
            ReplicaEvent::Frame(link, frame) => match (self.replica_on(link), *frame) {
                (Some(id), Frame::Message(message)) => self.on_replica(id, link, message),
                (Some(_), frame) => panic!("a replica got {frame:?} from another"),
                (None, frame) => self.on_node(link, frame),
            },
            ReplicaEvent::Operator(no, asked) => self.operate(no, asked),
            ReplicaEvent::SetState(node, state) => self.propose(Command::SetState { node, state }, Asker::Nobody),
            ReplicaEvent::Propose(entry) => self.propose_entry(&entry, Asker::Nobody),
        }
    }

    fn node_up(&mut self, link: LinkNo, version: Version, role: message::Role, hello: &Hello) {
        let sent = self.sent.clone();
        let frames: FrameOutbox = Arc::new(move |frame| {
            sent.lock().push((link, frame));
            true
        });
        let who = Identity { name: hello.name.clone(), role, instance: hello.instance };
        let id = self.gateway.nodes.connect(self.clock(), &who.name, who.instance, version, frames.clone());
        let outbox: Outbox = Arc::new(move |message| frames(message.into()));
        if hello.epoch != Epoch(0) {
            self.gateway.nodes.joined(&who.name, id, (hello.node, hello.epoch));
        }
        self.nodes.insert(link, Linked { who, id, outbox });
        self.acts.push(Act::Look);
    }

    fn down(&mut self, link: LinkNo) {
        self.others.values_mut().for_each(|links| links.retain(|(other, _)| *other != link));
        self.calls.lose(link);
        if let Some(linked) = self.nodes.remove(&link) {
            self.gateway.nodes.detach(&linked.who.name, linked.id);
            self.acts.push(Act::Look);
        }
    }

    fn replica_on(&self, link: LinkNo) -> Option<ReplicaId> {
        self.others.iter().find(|(_, links)| links.iter().any(|(other, _)| *other == link)).map(|(id, _)| *id)
    }

    fn link_to(&self, replica: ReplicaId) -> Option<(LinkNo, Version)> {
        self.others.get(&replica)?.last().copied()
    }

    fn tell_replica(&mut self, to: ReplicaId, message: Message) -> bool {
        let link = self.link_to(to);
        self.acts.extend(link.map(|(link, _)| Act::Send(link, message.into())));
        link.is_some()
    }

    fn on_replica(&mut self, from: ReplicaId, link: LinkNo, message: Message) {
        match message {
            Message::Raft(frame) => self.raft.handle().step(from.0, &frame),
            Message::Forward { id, command } => self.forwarded(link, id, command),
            Message::Forwarded { id, result } => self.calls.answered(link, id, result),
            other => panic!("a replica got {other:?} from another"),
        }
    }

    fn on_node(&mut self, link: LinkNo, frame: Frame) {
        let Some(Linked { who, id, outbox }) = self.nodes.get(&link) else { return };
        let (now, nodes) = (self.clock(), &self.gateway.nodes);
        let reported = |report| Reported { report, reply: outbox.clone() };
        nodes.heard(now, &who.name, *id);
        let for_gateway = |event| nodes.who(&who.name, *id).map(|(node, _)| Act::Gateway(node, event));
        let message = match frame {
            Frame::ScoredToken(token) => return self.acts.extend(for_gateway(NodeEvent::Token(token))),
            Frame::RoleReport(report) => return nodes.reported_role(&who.name, *id, report),
            Frame::Message(message) => message,
            other => panic!("a replica got {other:?} from a node"),
        };
        match message {
            Message::Heartbeat { node, epoch, load } => nodes.heartbeat(now, &who.name, *id, (node, epoch), load),
            Message::Join(join) => match join::refusal(&self.gateway, now, who, &join) {
                Some(refused) => self.answer_join(link, refused),
                None => self.propose(Command::Join(join), Asker::Join(link)),
            },
            Message::Delta(delta) => self.reports.push(self.now, reported(Report::Delta(delta))),
            Message::CacheDigest(digest) => self.reports.push(self.now, reported(Report::Digest(digest))),
            Message::Snapshot(page) => self.reports.push(self.now, reported(Report::Page(page))),
            Message::Leave { node, epoch } => self.propose(Command::Leave { node, epoch }, Asker::Nobody),
            Message::Drain { node, epoch } => {
                if self.cluster().current(node, epoch).is_some() {
                    self.propose(Command::SetState { node, state: NodeState::Draining }, Asker::Nobody);
                }
            }
            Message::Failed(failed) => self.acts.extend(for_gateway(NodeEvent::Failed(failed))),
            Message::Handover(stats) => self.acts.extend(for_gateway(NodeEvent::Transferred(stats))),
            Message::CacheReport(report) => check_report(&report),
            other => panic!("a replica got {other:?} from a node"),
        }
    }

    fn answer_join(&self, link: LinkNo, answer: Message) {
        let Some(Linked { who, id, outbox }) = self.nodes.get(&link) else { return };
        assert!(!matches!(answer, Message::JoinRefused { retry: false, .. }), "I3: {} is refused for good: {answer:?}", who.name);
        if let Message::Joined { node, epoch } = answer {
            self.gateway.nodes.joined(&who.name, *id, (node, epoch));
        }
        outbox(answer);
    }

    // --- what a replica does unasked -------------------------------------------------------------------------------

    fn duties(&mut self) {
        if self.now < self.next_look {
            return;
        }
        self.next_look = self.now.after(LOOK_US);
        self.acts.push(Act::Look);
        // The coordinator awaits each renewal before its next duty.
        if self.calls.renewing() {
            return;
        }
        let status = self.status();
        if status.role == Role::Leader {
            self.raise_version(&status);
            self.put_tenants();
            self.balancer.turn(self.clock(), &self.gateway);
            if let Some(renewal) = self.leases.renew(self.clock()) {
                return self.propose(renewal.command(), Asker::Renew(renewal));
            }
        } else {
            self.leases.follow();
            self.forgetting.follow();
            self.balancer.follow();
        }
        if status.leader.is_some()
            && !status.disk_full
            && let Some(renewal) = self.leases.vouch(self.clock())
        {
            self.propose(renewal.command(), Asker::Vouch);
        }
    }

    fn raise_version(&mut self, status: &RaftStatus) {
        let version = |id: &u64| if *id == self.id.0 { Some(self.version) } else { Some(self.link_to(ReplicaId(*id))?.1) };
        let raise = self.cluster().next_version(status.members.voters.iter().map(version));
        raise.into_iter().for_each(|entry| self.propose_entry(&entry, Asker::Nobody));
    }

    fn put_tenants(&mut self) {
        for (number, name) in TENANTS.into_iter().enumerate() {
            if self.cluster().tenant(name).is_none() {
                self.propose(Command::PutTenant { name: name.into(), key: tenant_key(number) }, Asker::Nobody);
            }
        }
    }
}
