//! The one coordinator: its links to nodes, its duties, and a log that commits at once.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_control::decisions::Decisions;
use millrace_control::deltas::{self, FOLD_WAIT, REPORTS_MAX, Report, Reported};
use millrace_control::gateway::Gateway;
use millrace_control::join::{self, Identity};
use millrace_control::leases::Leases;
use millrace_control::models::Models;
use millrace_control::nodes::{FrameOutbox, LinkId, Nodes, Outbox};
use millrace_control::roles::Balancer;
use millrace_control::routing::Routing;
use millrace_control::types::{DEFAULT_TENANT, NodeEvent};
use millrace_core::cluster::{Answer, Command, Entry, NodeState, PolicyCommand, SETTINGS, Spec, TenantSetting};
use millrace_core::identity::TenantKey;
use millrace_core::ids::{ReplicaId, Time};
use millrace_core::message::{Frame, Join, Message, Source};
use millrace_core::node::LinkNo;
use millrace_core::version::Version;
use parking_lot::Mutex;

use crate::events::Event;
use crate::network::End;
use crate::{Setup, SetupError, Simulator};

/// How often the coordinator sees to its duties and its requests.
const DUTIES_US: u64 = 100_000;

pub(crate) struct Coordinator {
    pub gateway: Gateway,
    /// What [`Time`] 0 is. Only differences matter.
    base: Instant,
    links: BTreeMap<LinkNo, Linked>,
    /// What the rules have put into the outboxes of nodes.
    outgoing: Arc<Mutex<Vec<(LinkNo, Frame)>>>,
    reports: VecDeque<Reported>,
    leases: Leases,
    balancer: Balancer,
}

struct Linked {
    who: Identity,
    id: LinkId,
    frames: FrameOutbox,
    messages: Outbox,
    successor: (Option<Source>, bool),
}

impl Coordinator {
    pub fn new(setup: &Setup) -> Result<Self, SetupError> {
        let (base, nodes) = (Instant::now(), Arc::new(Nodes::default()));
        let routing = Routing::new(base, Decisions::default());
        routing.place_by(setup.policy);
        let gateway = Gateway::serving(ReplicaId(1), Models::single(setup.identity()), Arc::default(), nodes.clone(), routing);
        let leases = Leases::new(gateway.cluster.clone(), nodes);
        let coordinator = Self {
            gateway,
            base,
            links: BTreeMap::new(),
            outgoing: Arc::default(),
            reports: VecDeque::new(),
            balancer: Balancer::default(),
            leases,
        };
        let raise = coordinator.gateway.cluster.read().next_version([Some(Version::MAX)]);
        raise.iter().for_each(|entry| _ = coordinator.commit_entry(entry));
        for (number, name) in (1u64..).zip([DEFAULT_TENANT].into_iter().chain(setup.tenants.iter().map(|(name, _)| name.as_str())))
        {
            let mut key = TenantKey([0; 32]);
            key.0[..8].copy_from_slice(&number.to_le_bytes());
            if !matches!(coordinator.commit(Command::PutTenant { name: name.into(), key }), Answer::Tenant(_)) {
                return Err(SetupError(format!("{name:?} cannot be the name of a tenant")));
            }
        }
        for (tenant, weight) in setup.tenants.iter().cloned() {
            coordinator.commit_entry(&Entry::SetTenantSettings { tenant, values: vec![(TenantSetting::WEIGHT, weight.into())] });
        }
        setup.settings.iter().try_for_each(|(key, value)| coordinator.set(key, value))?;
        Ok(coordinator)
    }

    fn set(&self, key: &str, value: &str) -> Result<(), SetupError> {
        let known = || SETTINGS.iter().map(|spec| spec.key).collect::<Vec<_>>().join(", ");
        let spec = Spec::of(key).ok_or_else(|| SetupError(format!("{key:?} is no setting; there are {}", known())))?;
        let set = vec![(key.to_owned(), Some(spec.parse(value).map_err(|error| SetupError(error.to_string()))?))];
        self.gateway.cluster.read().config().plan(None, &set).map_err(|error| SetupError(error.to_string()))?;
        self.commit(Command::Policy(PolicyCommand::SetConfig { if_version: None, set }));
        Ok(())
    }

    pub fn clock(&self, now: Time) -> Instant {
        self.base + Duration::from_micros(now.0)
    }

    pub fn commit(&self, command: Command) -> Answer {
        self.commit_entry(&Entry::Command(command))
    }

    pub fn commit_entry(&self, entry: &Entry) -> Answer {
        let mut cluster = self.gateway.cluster.write();
        let index = cluster.applied() + 1;
        cluster.apply_entry(index, entry)
    }

    pub fn connect(&mut self, now: Time, link: LinkNo, node: &Join) {
        let outgoing = self.outgoing.clone();
        let frames: FrameOutbox = Arc::new(move |frame| {
            outgoing.lock().push((link, frame));
            true
        });
        let who = Identity { name: node.name.clone(), role: node.role, instance: node.instance };
        let id = self.gateway.nodes.connect(self.clock(now), &who.name, who.instance, Version::MAX, frames.clone());
        let sender = frames.clone();
        let messages: Outbox = Arc::new(move |message| sender(message.into()));
        self.links.insert(link, Linked { who, id, frames, messages, successor: (None, false) });
    }

    pub fn disconnect(&mut self, link: LinkNo) {
        if let Some(linked) = self.links.remove(&link) {
            self.gateway.nodes.detach(&linked.who.name, linked.id);
        }
    }

    pub fn commit_reports(&mut self) {
        deltas::drop_confirmed(&mut self.reports, &self.gateway.cluster.read());
        while let Some(batch) = deltas::next_batch(&mut self.reports) {
            deltas::tell(&self.commit(batch.command), &batch.waiting);
        }
    }

    fn join(&self, now: Instant, linked: &Linked, join: Join) {
        let refusal = join::refusal(&self.gateway, now, &linked.who, &join);
        let answer = refusal.unwrap_or_else(|| join::told(Ok(self.commit(Command::Join(join)))));
        if let Message::Joined { node, epoch } = answer {
            let policy = self.gateway.cluster.read().storage_policy(None, |_| false);
            policy.into_iter().for_each(|policy| _ = (linked.frames)(Frame::StoragePolicy(policy)));
            self.gateway.nodes.joined(&linked.who.name, linked.id, (node, epoch));
        }
        (linked.messages)(answer);
    }

    /// Tells each node that is being drained where its cache is to go.
    fn name_successors(&mut self, now: Instant) {
        let cluster = self.gateway.cluster.read();
        let draining: Vec<_> = cluster.nodes().filter(|node| node.state == NodeState::Draining).cloned().collect();
        drop(cluster);
        for node in draining {
            let successor = self.gateway.successor(now, node.node);
            for linked in self.links.values_mut().filter(|linked| linked.who.name == node.name && linked.successor != successor) {
                (linked.frames)(Frame::Successor(successor.0.clone(), successor.1));
                linked.successor = successor.clone();
            }
        }
    }
}

impl Simulator {
    /// Sends what the coordinator's rules have queued, and wakes the requests that they have named.
    pub(crate) fn send_from_coordinator(&mut self) {
        self.wake_requests();
        let outgoing = std::mem::take(&mut *self.coordinator.outgoing.lock());
        outgoing.into_iter().for_each(|(link, frame)| self.send(link, End::Coordinator, frame));
    }

    pub(crate) fn duties(&mut self) {
        let (now, coordinator) = (self.coordinator.clock(self.now), &mut self.coordinator);
        if let Some(renewal) = coordinator.leases.renew(now) {
            coordinator.leases.renewed(&renewal, &coordinator.commit(renewal.command()));
        }
        coordinator.name_successors(now);
        coordinator.balancer.turn(now, &coordinator.gateway);
        self.look_after_all();
        self.queue.push(self.now.after(DUTIES_US), Event::Duties);
    }

    pub(crate) fn hear_node(&mut self, link: LinkNo, frame: Frame) {
        let (now, coordinator) = (self.coordinator.clock(self.now), &self.coordinator);
        let Some(linked @ Linked { who: Identity { name, .. }, id, .. }) = coordinator.links.get(&link) else { return };
        let nodes = &coordinator.gateway.nodes;
        let event = match frame {
            Frame::ScoredToken(token) => NodeEvent::Token(token),
            Frame::Hits(attempt, hits) => NodeEvent::Hits(attempt, hits),
            Frame::Message(Message::Failed(failed)) => NodeEvent::Failed(failed),
            Frame::Message(Message::Handover(stats)) => NodeEvent::Transferred(stats),
            Frame::Message(Message::Heartbeat { node, epoch, load }) => {
                // Pings are as frequent, and an open link answers them all.
                nodes.answered(now, name, *id);
                return nodes.heartbeat(now, name, *id, (node, epoch), load);
            }
            Frame::Message(Message::Delta(delta)) => return self.report(link, Report::Delta(delta)),
            Frame::Message(Message::Snapshot(page)) => return self.report(link, Report::Page(page)),
            Frame::Message(Message::CacheDigest(digest)) => return self.report(link, Report::Digest(digest)),
            Frame::Message(Message::Join(join)) => return coordinator.join(now, linked, join),
            Frame::Message(Message::Leave { node, epoch }) => return drop(coordinator.commit(Command::Leave { node, epoch })),
            Frame::Message(Message::Drain { node, .. }) => {
                return drop(coordinator.commit(Command::SetState { node, state: NodeState::Draining }));
            }
            Frame::Indexing => return nodes.set_indexing(name, *id, true),
            Frame::Indexed(..) => return nodes.set_indexing(name, *id, false),
            Frame::RoleReport(report) => return nodes.reported_role(name, *id, report),
            Frame::Tiers(tiers) => return nodes.reported_tiers(name, *id, tiers),
            Frame::NodeDetails(details) => return nodes.reported_details(name, *id, details),
            other => unreachable!("no simulated node sends {other:?}"),
        };
        if let Some((node, _)) = nodes.who(name, *id) {
            self.hear_event(node, event);
        }
    }

    fn report(&mut self, link: LinkNo, report: Report) {
        let Coordinator { reports, links, .. } = &mut self.coordinator;
        if reports.is_empty() {
            self.queue.push(self.now.after(FOLD_WAIT.as_micros() as u64), Event::CommitReports);
        }
        if reports.len() < REPORTS_MAX {
            reports.push_back(Reported { report, reply: links[&link].messages.clone() });
        }
    }
}
