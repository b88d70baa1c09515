//! A whole replica in one thread, for simulators without Raft. Its log commits at once, to a state that all replicas share.
//! Replica 1 leads, and every open link answers its pings.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use millrace_cluster::cluster::{Answer, Entry, ReplicaInfo};
use millrace_types::identity::TenantKey;
use millrace_types::ids::LinkNo;
use millrace_types::ids::{Epoch, NodeId, ReplicaId, RequestId};
use millrace_types::message::{Frame, Hello, Join, LinkPurpose};

use super::timers::Timers;
use super::{DutiesSetup, LinkInput, LinkOutput, LogStatus, Request, RequestInput, Stepped, SteppedOutput};
use crate::gateway::Gateway;
use crate::types::{FailureKind, Output, RequestSpec, SubmitError};

/// One replica and its requests. After each call, drain [`Self::poll_frame`] and [`Self::poll_output`].
pub struct InMemory {
    gateway: Gateway,
    stepped: Stepped,
    requests: BTreeMap<RequestId, Box<Request>>,
    timers: Timers<RequestId>,
    outputs: VecDeque<(RequestId, Output)>,
}

impl InMemory {
    /// A replica without links.
    pub fn new(now: Instant, gateway: Gateway) -> Self {
        let info = ReplicaInfo { http_address: format!("gateway-{}", gateway.me), pid: 0, instance: 0 };
        let stepped = Stepped::new(now, &gateway, DutiesSetup::new(info, || TenantKey([0; 32])));
        Self { gateway, stepped, requests: BTreeMap::new(), timers: Timers::default(), outputs: VecDeque::new() }
    }

    /// Its rules and the applied state.
    pub const fn gateway(&self) -> &Gateway {
        &self.gateway
    }

    /// Appends an entry to the log and applies it.
    pub fn commit(&self, entry: &Entry) -> Answer {
        let mut cluster = self.gateway.cluster.write();
        let index = cluster.applied() + 1;
        cluster.apply_entry(index, entry)
    }

    /// A node that has not joined yet connects.
    pub fn connect(&mut self, now: Instant, link: LinkNo, node: &Join) {
        let (name, instance) = (node.name.clone(), node.instance);
        let hello = Hello {
            cluster: String::new(),
            name,
            instance,
            node: NodeId(0),
            epoch: Epoch(0),
            model: None,
            purpose: LinkPurpose::Main,
        };
        self.stepped.connect(now, link, &hello, node.role);
        self.feed_all(now, || RequestInput::Tick);
    }

    /// A node's link has ended.
    pub fn disconnect(&mut self, now: Instant, link: LinkNo) {
        self.stepped.disconnect(link);
        self.feed_all(now, || RequestInput::Tick);
    }

    /// A frame from a node.
    pub fn receive(&mut self, now: Instant, link: LinkNo, frame: Frame) {
        self.stepped.feed(now, link, LinkInput::Frame(frame));
        self.settle(now);
    }

    /// Starts a request.
    ///
    /// # Errors
    /// The gateway refuses it.
    pub fn submit(&mut self, now: Instant, id: RequestId, spec: RequestSpec) -> Result<(), SubmitError> {
        let submitted = Request::submit(now, self.gateway.clone(), id, spec, &mut ()).map(|request| {
            self.timers.arm(id, request.deadline());
            self.requests.insert(id, Box::new(request));
        });
        self.settle(now);
        submitted
    }

    /// The client of a request leaves.
    pub fn cancel(&mut self, now: Instant, id: RequestId) {
        self.feed(now, id, client_gone());
        self.settle(now);
    }

    /// All clients leave.
    pub fn cancel_all(&mut self, now: Instant) {
        self.feed_all(now, client_gone);
    }

    /// Does what is due.
    pub fn tick(&mut self, now: Instant) {
        let is_leader = self.gateway.me == ReplicaId(1);
        let status = || LogStatus { is_leader, has_leader: true, ..LogStatus::default() };
        self.stepped.tick(now, status);
        self.settle(now);
        while let Some(id) = self.timers.pop(now) {
            match self.requests.get(&id).map(|request| request.deadline()) {
                Some(deadline) if deadline > now => self.timers.arm(id, deadline),
                _ => self.feed(now, id, RequestInput::Tick),
            }
        }
        self.settle(now);
    }

    /// When to call [`Self::tick`].
    pub fn deadline(&self) -> Instant {
        self.timers.next().into_iter().fold(self.stepped.deadline(), Instant::min)
    }

    /// The next frame for a node.
    pub fn poll_frame(&self) -> Option<(LinkNo, Frame)> {
        self.stepped.poll_frame()
    }

    /// The next output for a client.
    pub fn poll_output(&mut self) -> Option<(RequestId, Output)> {
        self.outputs.pop_front()
    }

    fn feed(&mut self, now: Instant, id: RequestId, input: RequestInput) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        request.feed(now, input, &mut ());
        self.outputs.extend(std::iter::from_fn(|| request.poll_output()).map(|output| (id, output)));
        if request.is_finished() {
            request.close(now);
            self.requests.remove(&id);
        } else {
            self.timers.arm(id, request.deadline());
        }
    }

    fn feed_all(&mut self, now: Instant, input: impl Fn() -> RequestInput) {
        for id in self.requests.keys().copied().collect::<Vec<_>>() {
            self.feed(now, id, input());
        }
        self.settle(now);
    }

    /// Passes outputs on until no machine has any.
    fn settle(&mut self, now: Instant) {
        while let Some(output) = self.stepped.poll_output() {
            match output {
                SteppedOutput::Propose(origin, entry) => self.stepped.proposed(now, origin, Ok(self.commit(&entry))),
                SteppedOutput::Link(link, output) => self.on_link_output(now, link, output),
                // No request of these simulators ends a node.
                SteppedOutput::Share(_) => self.stepped.shared(now),
                SteppedOutput::Stop => panic!("replicas that share their state differ"),
            }
        }
        while let Some(id) = self.stepped.poll_woken() {
            self.feed(now, id, RequestInput::Tick);
        }
    }

    fn on_link_output(&mut self, now: Instant, link: LinkNo, output: LinkOutput) {
        match output {
            LinkOutput::Event(from, event) => self.feed(now, event.attempt().request, RequestInput::Event(from, event)),
            LinkOutput::Ping => self.stepped.feed(now, link, LinkInput::Acknowledged),
            // All replicas serve the same models.
            LinkOutput::AskReplicas(_) => self.stepped.feed(now, link, LinkInput::ReplicasAccept(Vec::new())),
            LinkOutput::Transferred(_) | LinkOutput::Losses(..) | LinkOutput::OrderResult(_) | LinkOutput::Refused { .. } => {}
            other => panic!("{other:?} is not simulated"),
        }
    }
}

fn client_gone() -> RequestInput {
    RequestInput::Cancel(FailureKind::SlowClient, "the client is gone")
}
