//! A node as one machine: everything that happens to its process goes in, everything that it wants done comes out. It joins the machines of one
//! sequence and one hand-over ([`crate::batch`], [`crate::transfer`]) with the links, the coordinator's word and time, and so fixes the one order of
//! calls for every shell: processes and the simulator.
//!
//! It decides what is sent, written, computed, freed and told. It holds no KV byte, no socket and no clock: streams ask the
//! [`Gate`](crate::transfer::gate::Gate) of their hand-over, which the shell keeps for them, and digests of bytes are the shell's to take.
//!
//! Outputs are to be carried out in the order in which they are polled, since they lean on it: a gate is closed before a step or another gate
//! may use its slots.

mod ages;
mod arriving;
mod asked;
mod batching;
mod cache_use;
mod context;
mod copies;
mod details;
mod doubts;
mod engine_health;
mod geometry;
mod group;
mod io;
mod leaving;
mod loads;
mod migrating;
mod note;
mod paths;
mod peers;
mod precopies;
mod preloads;
mod rates;
mod report;
mod roles;
mod serving;
mod sessions;
mod setup;
mod sharing;
mod startup;
mod storage;
mod stores;
mod succession;
mod tier_reports;
mod traffic;
mod upkeep;
mod uplinks;

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;

use arriving::{Arriving, Asking};
pub use io::{NodeInput, NodeOutput, PeerLink};
use leaving::{Leaving, Unconfirmed};
use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, BlockHash, Epoch, Generation, NodeId, ReplicaId, SlotRef, Time};
use millrace_types::message::{Assignment, Frame, NodeDetails};
pub use note::Note;
pub use paths::PathState;
use peers::Peers;
use rates::Rates;
pub use roles::{ROLE_HOLD_US, RoleSetup};
pub use setup::NodeSetup;
use startup::Startup;
use upkeep::Upkeep;
use uplinks::Uplinks;

use crate::batch::{Batch, SchedulerInput};
use crate::transfer::pace::Pace;
use crate::transfer::{Span, recv, send};
use crate::watchdog::Watchdog;

/// A stopping node that had work leaves when it has had none for so long: a gateway that moves a sequence cancels it here before it asks for
/// its KV.
const DRAINED_QUIET_US: u64 = 300_000;

/// A span to be sent on a stream of its own.
#[derive(Clone, Debug)]
pub struct SpanJob {
    /// For which attempt.
    pub attempt: AttemptId,
    /// Over which link.
    pub link: LinkNo,
    /// Which cells.
    pub span: Span,
    /// The reservation that they may be written to.
    pub generation: Generation,
    /// Among the streams of the link: greater goes first.
    pub priority: i32,
    /// Layer, block, slot and name of each cell, in payload order.
    pub cells: Vec<(u16, u32, SlotRef, BlockHash)>,
}

/// What a node has counted since its process began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Messages and streams that named another generation or a hand-over that is over: none had an effect.
    pub stale_frames: u64,
    /// Hand-overs that went on after a lost link, each time.
    pub resumes: u64,
}

/// Everything that a node knows.
#[derive(Debug)]
pub struct Node {
    name: String,
    /// What [`Self::details`] starts from.
    details: NodeDetails,
    geometry: geometry::Geometry,
    now: Time,
    batch: Batch,
    uplinks: Uplinks,
    /// Why it is no member, as it was noted last.
    not_yet: String,
    peers: Peers,
    leaving: BTreeMap<AttemptId, Leaving>,
    /// What waits for each link that KV leaves on.
    paces: BTreeMap<LinkNo, Pace>,
    paths: paths::Paths,
    arriving: BTreeMap<AttemptId, Arriving>,
    /// The last hand-overs that arrived whole, in the order of their ends, and who sent them.
    received: VecDeque<(AttemptId, (String, Epoch))>,
    /// The last attempts that their gateways have cancelled, oldest first.
    cancelled: VecDeque<AttemptId>,
    /// The last KV transfers that were cancelled after their manifest had left, oldest first.
    unconfirmed: VecDeque<Unconfirmed>,
    startup: Startup,
    /// What the coordinators have said in [`Frame::Standby`].
    is_standby: Option<bool>,
    migrating: migrating::Migrating,
    precopies: precopies::Precopies,
    preloads: preloads::Preloads,
    upkeep: Upkeep,
    stores: stores::Stores,
    loads: loads::Loads,
    serving: serving::Serving,
    copies: copies::Copies,
    succession: succession::Succession,
    hits: millrace_types::message::Hits,
    /// A load or a hold has ended since the last step was planned.
    step_due: bool,
    rates: Rates,
    roles: roles::Roles,
    reports: report::Reports,
    sharing: sharing::Sharing,
    sessions: sessions::Sessions,
    cache_use: cache_use::CacheUseReports,
    watchdog: Watchdog,
    /// Sequences that have failed in the engine since its last token; `None` if the node does not check its engine.
    engine_failures: Option<u32>,
    /// For each step in flight, the hand-overs that leave and that it computes further: how many of their blocks stand in a layer that is told of.
    in_flight: VecDeque<Vec<(AttemptId, u32)>>,
    /// Where the tokens of each live attempt go.
    gateways: BTreeMap<AttemptId, ReplicaId>,
    /// Tickets whose slots are asked for on behalf of a sender, and the link it speaks on.
    asking: BTreeMap<AttemptId, Asking>,
    /// Requests that are computed here and decoded elsewhere, until their hand-over begins.
    splitting: BTreeMap<AttemptId, Assignment>,
    /// Attempts whose gateway has cancelled them and of which something is still here.
    ending: BTreeSet<AttemptId>,
    counts: Counts,
    /// The last that a reservation was given.
    generation: Generation,
    stopping: Option<Stopping>,
    /// `None` unless it is a rank of a data-parallel group.
    group: Option<group::Group>,
    shutdown_timeout_us: u64,
    effects: VecDeque<NodeOutput>,
}

/// An operator has stopped the process.
#[derive(Clone, Copy, Debug)]
struct Stopping {
    /// When the node leaves whatever is here.
    last: Time,
    /// When it leaves if nothing is here.
    quiet: Time,
}

impl Stopping {
    /// When the node leaves if nothing changes.
    fn deadline(&self, empty: bool) -> Time {
        if empty { self.quiet.min(self.last) } else { self.last }
    }
}

impl Node {
    /// Takes one input. What comes late, twice, or from nobody known has no effect.
    pub fn feed(&mut self, now: Time, input: NodeInput) {
        self.now = now;
        self.watchdog.advance(now, self.loads.may_hold_up_engine());
        match input {
            NodeInput::UplinkUp(replica, link) => {
                self.uplinks.up(replica, link);
                self.sharing.connect(replica);
                self.announce_startup(link);
                self.reports.hasten();
            }
            NodeInput::Dialed(link) => self.on_dialed(link),
            NodeInput::PeerUp(link, name, epoch) => _ = self.peers.by_link.insert(link, (name, epoch)),
            NodeInput::Path(link, state) => self.on_path(link, state),
            NodeInput::Down(link) => self.on_down(link),
            NodeInput::Frame(link, frame) => self.on_frame(link, *frame),
            NodeInput::DialFailed { name, reason } => self.on_dial_failed(&name, &reason),
            NodeInput::Layer(layer) => self.on_layer(layer),
            NodeInput::Stepped { result, elapsed_us } => self.on_stepped(result, elapsed_us),
            NodeInput::Masked(job) => self.batch.feed(now, SchedulerInput::Masked(job)),
            NodeInput::Encoded(job) => self.batch.feed(now, SchedulerInput::Encoded(job)),
            NodeInput::AdapterLoaded(digest, result) => self.batch.feed(now, SchedulerInput::AdapterLoaded(digest, result)),
            NodeInput::SpanSent { attempt, span, digest_sum } => self.send_input(attempt, send::Input::Sent { span, digest_sum }),
            NodeInput::SpanDrained { attempt, span, elapsed_us, error, .. } if self.serving.has(attempt) => {
                self.with_fetch_server(|server| server.on_sent(attempt, span, error.is_none().then_some(elapsed_us)));
            }
            NodeInput::SpanDrained { attempt, link, span, elapsed_us, error } => {
                self.on_drained(attempt, link, span, elapsed_us, error);
            }
            NodeInput::Standing(gate, standing) if self.loads.has_gate(gate) => self.loader().on_fetched_pages(gate, &standing),
            NodeInput::Stands(gate, stands) if self.loads.has_gate(gate) => self.on_part_stands(gate, &stands),
            NodeInput::Standing(attempt, standing) => self.recv_input(attempt, recv::Input::Standing(standing)),
            NodeInput::Stands(attempt, stands) => self.on_stands(attempt, &stands),
            NodeInput::StreamRefused => self.counts.stale_frames += 1,
            NodeInput::Digested(blocks) => self.on_digested(blocks),
            NodeInput::StorageDone(medium, done) => self.on_storage_done(medium, done),
            NodeInput::EngineFailed => self.on_engine_failed(),
            NodeInput::Group(state) => self.on_group(state),
            NodeInput::RoundEnded => self.on_round_ended(),
            NodeInput::Stop => self.stop(),
            NodeInput::StopExpected => self.stores.iter_mut().for_each(crate::tier::Store::flush),
            NodeInput::Turn => self.turn(),
        }
        // Heard before the next input: an attempt that ends and is asked for anew must not get the slots that it had before.
        self.drain_batch();
    }

    /// The next output; to be drained after each input.
    pub fn poll_output(&mut self) -> Option<NodeOutput> {
        self.effects.pop_front()
    }

    /// When the next [`NodeInput::Turn`] is due, if nothing happens before. O(hand-overs).
    #[must_use]
    pub fn deadline(&self) -> Time {
        let leaving = self.leaving.values().filter_map(|leaving| leaving.machine.deadline()).min();
        let arriving = self.arriving.values().filter_map(|arriving| arriving.machine.deadline()).min();
        let stop = self.stopping.filter(|_| !self.has_drained()).map(|stopping| stopping.deadline(self.may_leave()));
        let parts = [self.batch.deadline(), self.peers.doubts.deadline(), self.upkeep.deadline(self.now), self.tiers_deadline()];
        let all = [self.uplinks.deadline(), leaving, arriving, stop, self.watchdog.deadline()].into_iter().chain(parts);
        let all = all.chain([self.report_deadline(), self.migrating.deadline()]);
        all.flatten().min().unwrap_or(self.now)
    }

    /// Asserts every invariant of the node and of the machines in it. O(sequences + slots), for tests and the simulator.
    pub fn check(&self) {
        self.batch.check();
        self.stores.check();
        self.loads.check(&self.batch);
        self.serving.check(&self.loads);
        for (attempt, leaving) in &self.leaving {
            leaving.machine.check();
            assert!(!self.arriving.contains_key(attempt), "{attempt} leaves and arrives");
            assert!(!self.splitting.contains_key(attempt), "{attempt} leaves before it begins");
            assert!(self.batch.keeps(*attempt), "{attempt} leaves, and its slots are given away");
        }
        self.arriving.values().for_each(|arriving| arriving.machine.check());
        self.paces.values().for_each(Pace::check);
        let unknown = self.asking.keys().find(|attempt| !self.batch.knows(**attempt));
        assert!(unknown.is_none(), "nobody will answer whoever asks for slots for {unknown:?}");
        assert!(self.splitting.keys().all(|attempt| self.gateways.contains_key(attempt)), "a ticket without a gateway");
    }

    /// Whether an attempt is on this node.
    #[must_use]
    pub fn knows(&self, attempt: AttemptId) -> bool {
        self.gateways.contains_key(&attempt) || self.batch.knows(attempt)
    }

    /// The sequences and the pool.
    #[must_use]
    pub fn batch(&self) -> &Batch {
        &self.batch
    }

    /// The node's number and incarnation, once it has them.
    #[must_use]
    pub fn joined(&self) -> Option<(NodeId, Epoch)> {
        self.uplinks.joined()
    }

    /// What was counted.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// What is kept for attempts, by kind: all 0 when none is left.
    #[must_use]
    pub fn kept(&self) -> [(&'static str, usize); 8] {
        [
            ("sequences", usize::from(!self.batch.is_idle())),
            ("blocks in use", self.batch.pool_stats().in_use as usize),
            ("hand-overs that leave", self.leaving.len()),
            ("hand-overs that arrive", self.arriving.len()),
            ("tickets that ask", self.asking.len() + self.preloads.len()),
            ("tickets that leave", self.splitting.len()),
            ("attempts with a gateway", self.gateways.len()),
            ("attempts that end", self.ending.len()),
        ]
    }

    /// Nodes that did not answer when they were dialed last: hand-overs to them are refused until they do.
    #[must_use]
    pub fn doubted(&self) -> usize {
        self.peers.doubts.len()
    }

    /// Hand-overs that leave over a link and are not over.
    pub fn sends(&self) -> impl Iterator<Item = (LinkNo, AttemptId)> {
        let under_way = self.leaving.iter().filter(|(_, leaving)| !leaving.machine.is_over());
        under_way.filter_map(|(attempt, leaving)| Some((leaving.link?, *attempt)))
    }

    /// Whether an attempt keeps slots for its hand-over or for streams that still read them.
    #[must_use]
    pub fn is_leaving(&self, attempt: AttemptId) -> bool {
        self.leaving.contains_key(&attempt)
    }

    /// Hand-overs that were asked for over a link and are not over.
    pub fn awaits(&self) -> impl Iterator<Item = (LinkNo, AttemptId)> {
        let asking = self.asking.iter().map(|(attempt, asking)| (asking.link, *attempt));
        asking.chain(self.arriving.iter().map(|(attempt, arriving)| (arriving.link, *attempt)))
    }

    // --- links -----------------------------------------------------------------------------------------------------

    fn on_down(&mut self, link: LinkNo) {
        match self.uplinks.replica(link) {
            Some(replica) => {
                self.uplinks.down(replica);
                self.sharing.forget(replica);
                self.cache_use.forget(replica);
                self.cancel_all_of(replica);
            }
            None => self.on_peer_down(link),
        }
    }

    fn on_frame(&mut self, link: LinkNo, frame: Frame) {
        self.peers.note_use(self.now, link);
        match self.uplinks.replica(link) {
            Some(replica) => self.on_coordinator(replica, link, frame),
            None if self.peers.by_link.contains_key(&link) => self.on_peer_frame(link, frame),
            None => {}
        }
    }

    fn send(&mut self, link: LinkNo, frame: Frame) {
        self.effects.push_back(NodeOutput::Send(link, frame));
    }

    /// To a replica, if there is a link to it.
    fn tell(&mut self, replica: ReplicaId, frame: Frame) {
        self.effects.extend(self.uplinks.link(replica).map(|link| NodeOutput::Send(link, frame)));
    }

    /// To the gateway of an attempt, if there is a link to it.
    fn tell_gateway(&mut self, attempt: AttemptId, frame: Frame) {
        if let Some(replica) = self.gateways.get(&attempt) {
            self.tell(*replica, frame);
        }
    }

    fn note(&mut self, note: Note) {
        self.effects.push_back(NodeOutput::Note(note));
    }

    // --- time and the end ------------------------------------------------------------------------------------------

    fn turn(&mut self) {
        if let Some(stall) = self.watchdog.take_stall() {
            self.on_engine_failed();
            self.effects.push_back(NodeOutput::Stalled(stall));
        }
        self.tick();
        self.dial_again();
        self.close_idle_links();
        self.drain_batch();
        self.turn_migrations();
        self.turn_precopies();
        self.evict_removed_adapters();
        self.turn_tiers();
        self.turn_startup();
        self.begin_step();
        self.loader().time_load_waits();
        self.join_round();
        self.look_on();
        self.drain_batch();
        self.uplinks.advance(self.now, &mut self.effects);
        self.publish();
        self.turn_sessions();
        self.report_if_due();
        self.note_freed();
        let has_stopped = self.stopped();
        if self.may_exit(has_stopped) {
            self.uplinks.tell_all(&mut self.effects, |node, epoch| Frame::Leave { node, epoch });
            self.effects.push_back(NodeOutput::Exit);
        }
    }

    /// Says which of the cancelled attempts are over.
    fn note_freed(&mut self) {
        let is_over = |attempt: &AttemptId| !self.batch.knows(*attempt) && !self.leaving.contains_key(attempt);
        let over = self.ending.extract_if(.., is_over);
        self.effects.extend(over.map(|attempt| NodeOutput::Note(Note::Freed(attempt))));
    }

    /// Tells every machine whose time has come.
    fn tick(&mut self) {
        let now = self.now;
        let due = |deadline: Option<Time>| deadline.is_some_and(|deadline| deadline <= now);
        if due(self.batch.deadline()) {
            self.batch.feed(now, SchedulerInput::Tick);
        }
        let leaving: Vec<_> = self.leaving.iter().filter(|(_, l)| due(l.machine.deadline())).map(|(a, _)| *a).collect();
        leaving.into_iter().for_each(|attempt| self.send_input(attempt, send::Input::Tick));
        let arriving: Vec<_> = self.arriving.iter().filter(|(_, a)| due(a.machine.deadline())).map(|(a, _)| *a).collect();
        arriving.into_iter().for_each(|attempt| self.recv_input(attempt, recv::Input::Tick));
    }

    /// One that has nothing to do leaves at once; else it asks to be drained, hands over and finishes what it has.
    fn stop(&mut self) {
        if self.stopping.is_none() {
            self.stopping = Some(Stopping { last: self.now.after(self.shutdown_timeout_us), quiet: self.now });
            self.batch.stop_background(None);
            self.stores.iter_mut().for_each(crate::tier::Store::flush);
            self.begin_drain();
            if !self.is_empty() || self.succession.is_under_way() || self.group.is_some() {
                self.uplinks.tell_all(&mut self.effects, |node, epoch| Frame::Drain { node, epoch });
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.batch.is_idle() && self.leaving.is_empty()
    }

    fn may_leave(&self) -> bool {
        self.is_empty() && self.tiers_are_done()
    }

    fn stopped(&mut self) -> bool {
        let (now, empty, may_leave) = (self.now, self.is_empty(), self.may_leave());
        let Some(stopping) = &mut self.stopping else { return false };
        if !empty {
            stopping.quiet = now.after(DRAINED_QUIET_US);
        }
        now >= stopping.deadline(may_leave)
    }
}
