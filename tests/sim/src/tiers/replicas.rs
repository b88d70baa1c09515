//! The coordinators of the tier world. Each runs the product's links, duties and cache reports.
//!
//! Their log is modelled: an entry commits at once to a state that all share, while its proposer reaches a leader that has a quorum.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::{Answer, Command, Entry, ReplicaInfo};
use millrace_control::SharedCluster;
use millrace_control::decisions::Decisions;
use millrace_control::drive::{DutiesSetup, LinkInput, LinkOutput, LogStatus, Origin, Stepped, SteppedOutput};
use millrace_control::gateway::Gateway;
use millrace_control::models::{Models, Served, Weights};
use millrace_control::route::policy::Policy;
use millrace_control::routing::Routing;
use millrace_control::types::NodeEvent;
use millrace_types::ids::{Epoch, NodeId, ReplicaId, RequestId, Time};
use millrace_types::message::LossReport;

use super::net::{End, WATCH_US};
use super::{Event, World};
use crate::callers::{TENANTS, tenant_key};
use crate::memory::Memory;

/// From the loss of a leader to the next, if there is a quorum.
const ELECTION_US: u64 = 1_500_000;
/// A proposal that finds no leader fails after this long.
const PROPOSAL_US: u64 = 2_000_000;

pub(super) struct Coordinators {
    /// `None` while a process is down.
    replicas: Vec<Option<Replica>>,
    pub cluster: SharedCluster,
    /// What [`Time`] 0 is.
    base: Instant,
    leader: Option<usize>,
    /// The last time that there was a leader, or no quorum.
    election_began: Time,
    /// How gateways place requests. With `None`, requests bypass them.
    pub policy: Option<Policy>,
    /// What the requests and the history of each gateway have yet to be told.
    pub news: VecDeque<(usize, News)>,
}

pub(super) struct Replica {
    pub gateway: Gateway,
    machines: Stepped,
    timer: Option<Time>,
    proposals: VecDeque<Proposal>,
}

struct Proposal {
    origin: Origin,
    entry: Entry,
    until: Time,
}

#[allow(clippy::large_enum_variant, reason = "a few live at a time")]
pub(super) enum News {
    Event(NodeId, NodeEvent),
    Losses((NodeId, Epoch), LossReport),
    /// The gateway's queue has released this request.
    Released(RequestId),
    LinksChanged,
}

impl Coordinators {
    /// None runs yet. The log has the world's tenants.
    pub fn new(count: usize, policy: Option<Policy>) -> Self {
        let coordinators = Self {
            replicas: (0..count).map(|_| None).collect(),
            cluster: SharedCluster::default(),
            base: Instant::now(),
            leader: Some(0),
            election_began: Time(0),
            policy,
            news: VecDeque::new(),
        };
        for (number, name) in TENANTS.into_iter().enumerate() {
            coordinators.commit(&Entry::Command(Command::PutTenant { name: name.into(), key: tenant_key(number) }));
        }
        coordinators
    }

    pub const fn count(&self) -> usize {
        self.replicas.len()
    }

    /// Appends an entry to the log and applies it.
    pub fn commit(&self, entry: &Entry) -> Answer {
        let mut cluster = self.cluster.write();
        let index = cluster.applied() + 1;
        cluster.apply_entry(index, entry)
    }
}

impl World {
    /// The time as gateways read it.
    pub(super) fn clock(&self) -> Instant {
        self.coordinators.base + Duration::from_micros(self.now.0)
    }

    pub(super) fn replica(&self, at: usize) -> Option<&Replica> {
        self.coordinators.replicas[at].as_ref()
    }

    pub(super) fn start_replica(&mut self, at: usize) {
        let now = self.clock();
        let layout = &self.plan.model.layout;
        let windows = Memory::new(layout.block_tokens).with_window(self.plan.window).windows(layout);
        let models = Models::new(vec![Served::new(self.plan.model.clone(), Weights::Local).with_windows(windows)]);
        let routing = Routing::new(now, Decisions::default());
        routing.place_by(self.coordinators.policy.unwrap_or_default());
        let id = ReplicaId(at as u64 + 1);
        let gateway = Gateway::serving(id, models, self.coordinators.cluster.clone(), Default::default(), routing);
        let info = ReplicaInfo { http_address: format!("gateway-{id}"), pid: 0, instance: self.now.0.into() };
        let machines = Stepped::new(now, &gateway, DutiesSetup::new(info, || tenant_key(0)));
        self.coordinators.replicas[at] = Some(Replica { gateway, machines, timer: None, proposals: VecDeque::new() });
    }

    /// The process ends, and closes its links.
    pub(super) fn stop_replica(&mut self, at: usize) {
        self.coordinators.replicas[at] = None;
        for link in self.links_of(End::Gateway(at)) {
            self.close(link);
        }
    }

    /// Calls a coordinator's machines, if it runs, and does what they want.
    pub(super) fn coordinate(&mut self, at: usize, call: impl FnOnce(&mut Stepped, Instant)) {
        let now = self.clock();
        let Some(mut replica) = self.coordinators.replicas[at].take() else { return };
        call(&mut replica.machines, now);
        loop {
            self.answer_proposals(at, &mut replica);
            let Some(output) = replica.machines.poll_output() else { break };
            self.on_output(at, &mut replica, output);
        }
        while let Some((link, frame)) = replica.machines.poll_frame() {
            self.send(link, End::Gateway(at), frame);
        }
        while let Some(request) = replica.machines.poll_woken() {
            self.note(at, News::Released(request));
        }
        let after_us = replica.machines.deadline().saturating_duration_since(now).as_nanos().div_ceil(1_000) as u64;
        if replica.timer.is_none_or(|timer| self.now.after(after_us) < timer) {
            replica.timer = Some(self.now.after(after_us));
            self.after(after_us, Event::Tick(at));
        }
        self.coordinators.replicas[at] = Some(replica);
    }

    pub(super) fn tick(&mut self, at: usize) {
        let Some(replica) = &mut self.coordinators.replicas[at] else { return };
        if replica.timer.take_if(|timer| *timer == self.now).is_none() {
            return;
        }
        let status = LogStatus {
            is_leader: self.coordinators.leader == Some(at),
            has_leader: self.reaches_leader(at),
            ..Default::default()
        };
        self.coordinate(at, |machines, now| machines.tick(now, || status));
        assert_eq!(self.coordinators.cluster.read().holders().drift().found, 0, "I6: the index has drifted");
    }

    /// Lets links time out and replicas elect a leader, from now on.
    pub(super) fn watch(&mut self) {
        self.after(WATCH_US, Event::Watch);
        self.watch_links();
        let leader = self.coordinators.leader.filter(|leader| self.has_quorum(*leader));
        let candidate = (0..self.coordinators.count()).find(|at| self.has_quorum(*at));
        if leader.is_some() || candidate.is_none() {
            self.coordinators.election_began = self.now;
        }
        let is_elected = self.now.since(self.coordinators.election_began) >= ELECTION_US;
        self.coordinators.leader = if is_elected { candidate } else { leader };
    }

    pub(super) fn note_changed_links(&mut self, at: usize) {
        self.note(at, News::LinksChanged);
    }

    fn note(&mut self, at: usize, news: News) {
        if self.coordinators.policy.is_some() {
            self.coordinators.news.push_back((at, news));
        }
    }

    fn has_quorum(&self, at: usize) -> bool {
        let is_reached = |other: &usize| self.replica(*other).is_some() && self.can_talk(End::Gateway(at), End::Gateway(*other));
        self.replica(at).is_some() && 2 * (0..self.coordinators.count()).filter(is_reached).count() > self.coordinators.count()
    }

    pub(super) fn reaches_leader(&self, at: usize) -> bool {
        self.coordinators.leader.is_some_and(|leader| self.can_talk(End::Gateway(at), End::Gateway(leader)))
    }

    fn answer_proposals(&self, at: usize, replica: &mut Replica) {
        let commits = self.reaches_leader(at);
        while replica.proposals.front().is_some_and(|proposal| commits || proposal.until <= self.now)
            && let Some(proposal) = replica.proposals.pop_front()
        {
            let answer = if commits { Ok(self.coordinators.commit(&proposal.entry)) } else { Err("there is no leader".into()) };
            replica.machines.proposed(self.clock(), proposal.origin, answer);
        }
    }

    fn on_output(&mut self, at: usize, replica: &mut Replica, output: SteppedOutput) {
        let now = self.clock();
        match output {
            SteppedOutput::Propose(origin, entry) => {
                replica.proposals.push_back(Proposal { origin, entry, until: self.now.after(PROPOSAL_US) });
            }
            SteppedOutput::Link(link, LinkOutput::Ping) => {
                if self.works(link) {
                    replica.machines.feed(now, link, LinkInput::Acknowledged);
                }
            }
            SteppedOutput::Link(_, LinkOutput::Event(from, event)) => self.note(at, News::Event(from, event)),
            SteppedOutput::Link(_, LinkOutput::Losses(process, report)) => self.note(at, News::Losses(process, report)),
            SteppedOutput::Link(_, LinkOutput::Transferred(_) | LinkOutput::OrderResult(_) | LinkOutput::Refused { .. }) => {}
            // No request of these worlds ends a node.
            SteppedOutput::Share(_) => replica.machines.shared(now),
            other => panic!("{other:?} is not simulated"),
        }
    }
}
