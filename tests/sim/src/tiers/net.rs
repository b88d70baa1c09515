//! The links and KV streams of the tier world, and what a cut or a frozen node does to them.
//!
//! A cut drops packets and tells nobody. Frames wait, as retransmissions do, and each end of a link gives it up by itself after the
//! transport's idle timeout. Nodes dial their gateways again until they answer.

use std::collections::VecDeque;

use millrace_scheduler::node::{NodeInput, PeerLink, SpanJob};
use millrace_types::ids::LinkNo;
use millrace_types::ids::{Epoch, ReplicaId, Time};
use millrace_types::message::{Frame, Hello, LinkPurpose};

use super::{Event, HOSTS, World};
use crate::event::{Host, Life};
use crate::memory::digest;
use crate::node::Cell;
use crate::wire;

/// How often waiting frames and streams try again, and links are checked for their timeout.
pub(super) const WATCH_US: u64 = 50_000;
/// The time after each packet of a handshake that gets no answer. The dial fails after the last.
const HANDSHAKE_US: [u64; 3] = [300_000, 600_000, 600_000];
/// The first and the longest pause between two dials of a gateway.
const REDIAL_US: (u64, u64) = (50_000, 2_000_000);

/// A process at the end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The node on this host.
    Node(Host),
    /// The gateway of this number, from 0.
    Gateway(usize),
}

/// The processes on one side of a [`Cut`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The node on this host.
    Node(Host),
    /// The gateway of this number.
    Gateway(usize),
    /// All nodes.
    Nodes,
    /// All nodes but the one on this host.
    NodesBut(Host),
    /// All gateways.
    Gateways,
    /// All nodes and gateways.
    All,
}

impl Side {
    fn has(self, end: End) -> bool {
        match (self, end) {
            (Self::Node(own), End::Node(other)) | (Self::Gateway(own), End::Gateway(other)) => own == other,
            (Self::NodesBut(spared), End::Node(host)) => host != spared,
            (Self::Nodes, End::Node(_)) | (Self::Gateways, End::Gateway(_)) | (Self::All, _) => true,
            _ => false,
        }
    }
}

/// Packets that are dropped. Clients still reach every gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cut {
    from: Side,
    to: Side,
    is_one_way: bool,
}

impl Cut {
    /// Nothing passes between two sides.
    #[must_use]
    pub const fn between(from: Side, to: Side) -> Self {
        Self { from, to, is_one_way: false }
    }

    /// Nothing gets from one side to the other.
    #[must_use]
    pub const fn one_way(from: Side, to: Side) -> Self {
        Self { from, to, is_one_way: true }
    }

    /// Whether it drops packets between two processes, in either direction.
    pub(super) fn separates(&self, one: End, other: End) -> bool {
        self.drops(one, other) || self.drops(other, one)
    }

    fn drops(&self, from: End, to: End) -> bool {
        let is_forward = self.from.has(from) && self.to.has(to);
        let is_backward = self.from.has(to) && self.to.has(from);
        from != to && (is_forward || is_backward && !self.is_one_way)
    }
}

pub(super) struct Link {
    /// The node that dialed is first.
    sockets: [Socket; 2],
    /// When its last frame arrives.
    busy: Time,
}

/// One end of a link.
struct Socket {
    end: End,
    /// The process lives, and has not given the link up.
    is_open: bool,
    /// When a packet last reached it.
    heard: Time,
    /// The frames for it that have not got through.
    waiting: VecDeque<Frame>,
}

impl Link {
    pub fn ends(&self) -> [End; 2] {
        [self.sockets[0].end, self.sockets[1].end]
    }

    pub fn is_between_nodes(&self) -> bool {
        matches!(self.sockets[1].end, End::Node(_))
    }

    fn index_of(&self, end: End) -> usize {
        usize::from(self.sockets[0].end != end)
    }
}

/// The time in which the world has held back any of a host's streams.
#[derive(Debug, Default)]
pub(super) struct SlowStreams {
    pub total_us: u64,
    until: Time,
}

impl SlowStreams {
    fn add(&mut self, now: Time, delay_us: u64) {
        let until = self.until.max(now.after(delay_us));
        self.total_us += until.since(self.until.max(now));
        self.until = until;
    }
}

impl World {
    /// Whether a packet gets from one process to another now.
    fn is_open(&self, from: End, to: End) -> bool {
        !self.is_frozen(from) && !self.is_frozen(to) && !self.cuts.iter().any(|cut| cut.drops(from, to))
    }

    pub(super) fn can_talk(&self, one: End, other: End) -> bool {
        self.is_open(one, other) && self.is_open(other, one)
    }

    fn is_frozen(&self, end: End) -> bool {
        matches!(end, End::Node(host) if self.now < self.hosts[host].frozen_until)
    }

    /// Whether a link's packets reach its socket at `index`.
    fn reaches(&self, link: &Link, index: usize) -> bool {
        let from = &link.sockets[1 - index];
        let to = &link.sockets[index];
        from.is_open && to.is_open && self.is_open(from.end, to.end)
    }

    /// Whether a link carries packets in both directions.
    pub(super) fn works(&self, link: LinkNo) -> bool {
        self.links.get(&link).is_some_and(|link| self.reaches(link, 0) && self.reaches(link, 1))
    }

    fn link(&mut self, host: Host, to: End) -> LinkNo {
        self.serial += 1;
        let sockets = [End::Node(host), to].map(|end| Socket { end, is_open: true, heard: self.now, waiting: VecDeque::new() });
        self.links.insert(LinkNo(self.serial), Link { sockets, busy: self.now });
        LinkNo(self.serial)
    }

    pub(super) fn epoch(&self, host: Host) -> Option<Epoch> {
        Some(self.hosts[host].node.as_ref()?.machine.joined()?.1)
    }

    /// A node sends a packet of a handshake, after so many that had no answer.
    pub(super) fn dial(&mut self, host: Host, life: Life, to: End, unanswered: usize) {
        if self.node(host, life).is_none() {
            return;
        }
        let is_reachable = self.can_talk(End::Node(host), to);
        match to {
            End::Gateway(at) if is_reachable && self.replica(at).is_some() => return self.connect_gateway(host, at),
            End::Node(other) if unanswered == HANDSHAKE_US.len() => {
                return self.tell(host, NodeInput::DialFailed { name: HOSTS[other].0.into(), reason: "no answer".into() });
            }
            End::Node(other) if is_reachable => return self.connect_peer(host, other),
            _ => {}
        }
        let packet = unanswered % HANDSHAKE_US.len();
        let mut after_us = HANDSHAKE_US[packet];
        if packet + 1 == HANDSHAKE_US.len() && matches!(to, End::Gateway(_)) {
            after_us += self.redial_us(1 + unanswered / HANDSHAKE_US.len());
        }
        self.after(after_us, Event::Dial(host, life, to, unanswered + 1));
    }

    fn redial_us(&mut self, failed_dials: usize) -> u64 {
        let pause_us = (REDIAL_US.0 << failed_dials.min(8)).min(REDIAL_US.1);
        self.random.between((pause_us / 2, pause_us))
    }

    fn connect_gateway(&mut self, host: Host, at: usize) {
        let link = self.link(host, End::Gateway(at));
        let (name, role) = HOSTS[host];
        let place = &mut self.hosts[host];
        place.uplink = link;
        let (node, epoch) = place.node.as_ref().and_then(|node| node.machine.joined()).unwrap_or_default();
        let hello = Hello {
            cluster: String::new(),
            name: name.into(),
            instance: place.instance,
            node,
            epoch,
            model: None,
            purpose: LinkPurpose::Main,
        };
        self.tell(host, NodeInput::UplinkUp(ReplicaId(at as u64 + 1), link));
        self.coordinate(at, |machines, now| machines.connect(now, link, &hello, role));
        self.note_changed_links(at);
    }

    fn connect_peer(&mut self, host: Host, to: Host) {
        let Some(epoch) = self.epoch(to) else {
            return self.tell(host, NodeInput::DialFailed { name: HOSTS[to].0.into(), reason: "it is not running".into() });
        };
        let link = self.link(host, End::Node(to));
        self.tell(to, NodeInput::PeerUp(link, HOSTS[host].0.into(), self.epoch(host).unwrap_or_default()));
        self.tell(host, NodeInput::Dialed(PeerLink::new(link, HOSTS[to].0.into(), epoch)));
    }

    pub(super) fn links_of(&self, end: End) -> Vec<LinkNo> {
        self.links.iter().filter(|(_, link)| link.ends().contains(&end)).map(|(no, _)| *no).collect()
    }

    /// Ends a link so that both ends know at once.
    pub(super) fn close(&mut self, link: LinkNo) {
        self.give_up(link, 0);
        self.give_up(link, 1);
    }

    /// A process ends without a word to its peers.
    pub(super) fn abandon_links(&mut self, end: End) {
        for link in self.links.values_mut() {
            for socket in link.sockets.iter_mut().filter(|socket| socket.end == end) {
                socket.is_open = false;
            }
        }
        self.links.retain(|_, link| link.sockets.iter().any(|socket| socket.is_open));
    }

    fn give_up(&mut self, no: LinkNo, index: usize) {
        let Some(link) = self.links.get_mut(&no).filter(|link| link.sockets[index].is_open) else { return };
        link.sockets[index].is_open = false;
        let ends = link.ends();
        if !link.sockets[1 - index].is_open {
            self.links.remove(&no);
        }
        match ends[index] {
            End::Node(host) => {
                self.tell(host, NodeInput::Down(no));
                if matches!(ends[1], End::Gateway(_)) && self.hosts[host].node.is_some() {
                    let after_us = self.redial_us(0);
                    self.after(after_us, Event::Dial(host, self.hosts[host].life, ends[1], 0));
                }
            }
            End::Gateway(at) => {
                self.coordinate(at, |machines, _| _ = machines.disconnect(no));
                self.note_changed_links(at);
            }
        }
    }

    /// Ends the links that have been silent for too long, and delivers the frames that get through now.
    pub(super) fn watch_links(&mut self) {
        for no in Vec::from_iter(self.links.keys().copied()) {
            for index in 0..2 {
                let Some(link) = self.links.get(&no) else { break };
                let socket = &link.sockets[index];
                if !self.is_frozen(socket.end) && self.now.since(socket.heard) > self.idle_timeout_us {
                    self.give_up(no, index);
                } else if self.reaches(link, index) {
                    self.receive_waiting(no, index);
                }
            }
        }
    }

    pub(super) fn send(&mut self, no: LinkNo, from: End, frame: Frame) {
        self.reached.offers += u64::from(matches!(frame, Frame::HistoryOffer(..)));
        let arrives = self.now.after(self.random.between(self.plan.delay_us));
        let Some(link) = self.links.get_mut(&no) else { return };
        let frame = wire::carry(&frame);
        link.busy = link.busy.max(arrives);
        let after_us = link.busy.since(self.now);
        let to = link.ends()[1 - link.index_of(from)];
        self.after(after_us, Event::Frame(no, to, Box::new(frame)));
    }

    pub(super) fn deliver(&mut self, no: LinkNo, to: End, frame: Frame) {
        let Some(link) = self.links.get_mut(&no) else { return };
        let index = link.index_of(to);
        link.sockets[index].waiting.push_back(frame);
        if self.reaches(&self.links[&no], index) {
            self.receive_waiting(no, index);
        }
    }

    fn receive_waiting(&mut self, no: LinkNo, index: usize) {
        let socket = &mut self.links.get_mut(&no).expect("the link reaches this socket").sockets[index];
        socket.heard = self.now;
        let to = socket.end;
        for frame in std::mem::take(&mut socket.waiting) {
            match to {
                End::Gateway(at) => self.hear(at, no, frame),
                End::Node(host) => self.tell(host, NodeInput::Frame(no, Box::new(frame))),
            }
        }
    }

    pub(super) fn begin_stream(&mut self, host: Host, life: Life, job: SpanJob) {
        let Some(node) = self.node(host, life) else { return };
        let mut lend = |&(layer, block, slot, name): &(u16, u32, millrace_types::ids::SlotRef, _)| {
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
    pub(super) fn stream(&mut self, (host, life): (Host, Life), job: SpanJob, cells: Vec<Cell>, sent: usize) {
        let link = self.links.get(&job.link).filter(|link| link.sockets[link.index_of(End::Node(host))].is_open);
        let other = match link.map(|link| link.ends()[1 - link.index_of(End::Node(host))]) {
            Some(_) if !self.works(job.link) => return self.after(WATCH_US, Event::Stream(host, life, job, cells, sent)),
            Some(End::Node(other)) => Some(other),
            _ => None,
        };
        let end = cells.len().min(sent + 1 + self.random.below(cells.len() as u64) as usize);
        let arrives = other.and_then(|other| self.hosts[other].node.as_mut()).is_some_and(|to| {
            (sent > 0 || to.stream_opens(job.link, job.attempt, job.generation, &job.span))
                && cells[sent..end].iter().all(|cell| to.cell_arrives(job.attempt, job.generation, cell))
        });
        other.into_iter().for_each(|other| self.wake(other, 0));
        if arrives && end < cells.len() {
            // Some fetches are slower than the engine.
            let slow = job.attempt.attempt == u16::MAX && job.generation.0.is_multiple_of(2);
            let delay_us = if slow { self.gateway.gap_us(&self.plan) / 4 } else { 0 };
            self.slow_streams[host].add(self.now, delay_us);
            let after_us = self.random.between(self.plan.task_us) + delay_us;
            return self.after(after_us, Event::Stream(host, life, job, cells, end));
        }
        let Some(node) = self.node(host, life) else { return };
        job.cells.iter().for_each(|(layer, _, slot, _)| node.memory.give_back(slot.slot, *layer));
        let error = (!arrives).then(|| "the stream was stopped".into());
        self.tell(host, NodeInput::SpanDrained { attempt: job.attempt, link: job.link, span: job.span, elapsed_us: 1, error });
    }
}
