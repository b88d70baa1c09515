//! A replica's links, duties and cache reports in one thread, for simulators. It does what the coordinator's tasks do: it passes
//! outputs from one machine to another, and keeps their deadlines.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use millrace_cluster::cluster::Entry;
use millrace_types::ids::LinkNo;
use millrace_types::ids::{Epoch, NodeId, RequestId};
use millrace_types::message::{Frame, Hello, Role};
use parking_lot::Mutex;

use super::timers::Timers;
use super::{CacheReports, Duties, DutiesInput, DutiesOutput, DutiesSetup, LogStatus, ReportsInput};
use super::{LinkInput, LinkOutput, NodeLink, NodeLinks, Proposed};
use crate::gateway::Gateway;
use crate::quarantine::Quarantined;

/// Who waits for the answer to a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A node's join.
    Link(LinkNo),
    /// A node's departure. Nothing depends on the answer.
    Departure,
    /// [`Duties`].
    Duties,
    /// [`CacheReports`].
    Reports,
}

/// What the simulator has to do.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "few live at a time")]
pub enum SteppedOutput {
    /// Propose this, and pass the answer to [`Stepped::proposed`].
    Propose(Origin, Entry),
    /// An output of a link that is neither a proposal nor a cache report.
    Link(LinkNo, LinkOutput),
    /// See [`DutiesOutput::Share`]. Call [`Stepped::shared`] when it is done.
    Share(Vec<Quarantined>),
    /// See [`DutiesOutput::Stop`].
    Stop,
}

/// The machines of one replica, without its requests.
pub struct Stepped {
    shared: NodeLinks,
    links: BTreeMap<LinkNo, NodeLink>,
    timers: Timers<LinkNo>,
    duties: Duties,
    reports: CacheReports,
    sent: Arc<Mutex<VecDeque<(LinkNo, Frame)>>>,
    woken: Arc<Mutex<VecDeque<RequestId>>>,
    outputs: VecDeque<SteppedOutput>,
}

impl Stepped {
    /// A replica without links.
    pub fn new(now: Instant, gateway: &Gateway, setup: DutiesSetup) -> Self {
        let woken = Arc::new(Mutex::new(VecDeque::new()));
        let waker = woken.clone();
        gateway.wake_with(move |id| waker.lock().push_back(id));
        Self {
            shared: NodeLinks::new(gateway.clone(), setup.new_tenant_key),
            links: BTreeMap::new(),
            timers: Timers::default(),
            duties: Duties::new(now, gateway.clone(), setup),
            reports: CacheReports::new(gateway.cluster.clone()),
            sent: Arc::default(),
            woken,
            outputs: VecDeque::new(),
        }
    }

    /// A node has connected; see [`NodeLinks::accept`].
    pub fn connect(&mut self, now: Instant, link: LinkNo, hello: &Hello, role: Role) {
        let sent = self.sent.clone();
        let outbox = Arc::new(move |frame| {
            sent.lock().push_back((link, frame));
            true
        });
        self.links.insert(link, self.shared.accept(now, hello, role, outbox));
        self.feed(now, link, LinkInput::Tick);
    }

    /// The other replicas have the list of [`SteppedOutput::Share`].
    pub fn shared(&mut self, now: Instant) {
        self.feed_duties(now, DutiesInput::Shared);
    }

    /// A link has ended. False if it was no node's.
    pub fn disconnect(&mut self, link: LinkNo) -> bool {
        self.links.remove(&link).inspect(NodeLink::close).is_some()
    }

    /// Feeds a link, unless it has ended.
    pub fn feed(&mut self, now: Instant, link: LinkNo, input: LinkInput) {
        let Some(machine) = self.links.get_mut(&link) else { return };
        machine.feed(now, input);
        self.timers.arm(link, machine.deadline());
        while let Some(output) = machine.poll_output() {
            self.outputs.push_back(match output {
                LinkOutput::Report(reported) => {
                    self.reports.feed(now, ReportsInput::Report(reported));
                    continue;
                }
                LinkOutput::Propose(command) => SteppedOutput::Propose(Origin::Link(link), Entry::Command(command)),
                LinkOutput::ProposeDeparture(command) => SteppedOutput::Propose(Origin::Departure, Entry::Command(command)),
                other => SteppedOutput::Link(link, other),
            });
        }
    }

    /// Takes the answer to a proposal.
    pub fn proposed(&mut self, now: Instant, origin: Origin, answer: Proposed) {
        match origin {
            Origin::Link(link) => self.feed(now, link, LinkInput::Proposed(answer)),
            Origin::Departure => {}
            Origin::Duties => self.feed_duties(now, DutiesInput::Proposed(answer)),
            Origin::Reports => self.feed_reports(now, ReportsInput::Proposed(answer)),
        }
    }

    /// Feeds a tick to each machine whose deadline has passed.
    pub fn tick(&mut self, now: Instant, status: impl FnOnce() -> LogStatus) {
        if now >= self.duties.deadline() {
            self.feed_duties(now, DutiesInput::Tick(status()));
        }
        self.feed_reports(now, ReportsInput::Tick);
        while let Some(link) = self.timers.pop(now) {
            self.feed(now, link, LinkInput::Tick);
        }
    }

    /// When to call [`Self::tick`].
    pub fn deadline(&self) -> Instant {
        [self.timers.next(), self.reports.deadline()].into_iter().flatten().fold(self.duties.deadline(), Instant::min)
    }

    /// The next thing to do.
    pub fn poll_output(&mut self) -> Option<SteppedOutput> {
        self.outputs.pop_front()
    }

    /// The next frame for a node, also from this replica's requests.
    pub fn poll_frame(&self) -> Option<(LinkNo, Frame)> {
        self.sent.lock().pop_front()
    }

    /// The next request for which the dispatcher has a verdict. It needs a tick.
    pub fn poll_woken(&self) -> Option<RequestId> {
        self.woken.lock().pop_front()
    }

    /// The link of a node in this epoch.
    pub fn link_of(&self, node: NodeId, epoch: Epoch) -> Option<LinkNo> {
        self.links.iter().find(|(_, machine)| machine.member() == Some((node, epoch))).map(|(link, _)| *link)
    }

    /// The cache reports.
    pub fn reports(&self) -> &CacheReports {
        &self.reports
    }

    fn feed_duties(&mut self, now: Instant, input: DutiesInput) {
        self.duties.feed(now, input);
        while let Some(output) = self.duties.poll_output() {
            self.outputs.push_back(match output {
                DutiesOutput::Propose(entry) => SteppedOutput::Propose(Origin::Duties, entry),
                DutiesOutput::Share(list) => SteppedOutput::Share(list),
                DutiesOutput::Stop => SteppedOutput::Stop,
            });
        }
    }

    fn feed_reports(&mut self, now: Instant, input: ReportsInput) {
        self.reports.feed(now, input);
        let proposal = self.reports.poll_output().map(|command| SteppedOutput::Propose(Origin::Reports, Entry::Command(command)));
        self.outputs.extend(proposal);
    }
}
