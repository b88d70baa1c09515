//! Links between processes. Frames have a fixed latency. KV also queues for the sender's and the receiver's network interface.

use std::collections::{BTreeMap, VecDeque};

use millrace_scheduler::node::{NodeInput, PathState, PeerLink, SpanJob};
use millrace_types::ids::LinkNo;
use millrace_types::ids::Time;
use millrace_types::message::Frame;

use crate::Simulator;
use crate::events::{Event, NodeEvent, ProcessId};

/// One way, with the work of both ends.
const LATENCY_US: u64 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Coordinator(usize),
    Node(usize),
}

pub(crate) struct Delivery {
    link: LinkNo,
    to: End,
    frame: Box<Frame>,
}

/// A span on its way.
pub(crate) struct Stream {
    sender: ProcessId,
    opened: Time,
    job: SpanJob,
}

#[derive(Default)]
struct Interface {
    sends_until: Time,
    receives_until: Time,
    /// Asked for since the node's last turn.
    queued: VecDeque<SpanJob>,
}

pub(crate) struct Network {
    /// By link number; `None` once closed.
    links: Vec<Option<[End; 2]>>,
    interfaces: Vec<Interface>,
    /// Until when the link from one zone to another is busy.
    pub crossings: BTreeMap<(String, String), Time>,
}

impl Network {
    pub fn new(hosts: usize) -> Self {
        Self { links: Vec::new(), interfaces: (0..hosts).map(|_| Interface::default()).collect(), crossings: BTreeMap::new() }
    }

    pub fn connect(&mut self, dialer: End, listener: End) -> LinkNo {
        self.links.push(Some([dialer, listener]));
        LinkNo(self.links.len() as u64 - 1)
    }

    pub fn links_of(&self, host: usize) -> Vec<LinkNo> {
        let links = (0..).map(LinkNo).zip(&self.links);
        links.filter(|(_, ends)| ends.is_some_and(|ends| ends.contains(&End::Node(host)))).map(|(link, _)| link).collect()
    }

    pub fn other_end(&self, link: LinkNo, from: End) -> Option<End> {
        self.links[link.0 as usize]?.into_iter().find(|end| *end != from)
    }
}

impl Simulator {
    pub(crate) fn send(&mut self, link: LinkNo, from: End, frame: Frame) {
        let Some(to) = self.network.other_end(link, from) else { return };
        let frame = Box::new(frame);
        match self.distance_us(from, to) {
            0 => self.queue.push_frame(self.now.after(LATENCY_US), Delivery { link, to, frame }),
            us => self.queue.push(self.now.after(LATENCY_US + us), Event::Frame(Box::new(Delivery { link, to, frame }))),
        }
    }

    pub(crate) fn deliver(&mut self, Delivery { link, to, frame }: Delivery) {
        match to {
            _ if self.network.links[link.0 as usize].is_none() => {}
            End::Coordinator(at) => self.coordinate(at, |machine, now| machine.receive(now, link, *frame)),
            End::Node(host) => self.feed(host, NodeInput::Frame(link, frame)),
        }
    }

    fn tell(&mut self, host: usize, input: NodeInput) {
        self.schedule(self.now.after(LATENCY_US), host, NodeEvent::Input(Box::new(input)));
    }

    pub(crate) fn dial(&mut self, from: usize, name: &str) {
        let epoch = |host: usize| Some(self.hosts[host].process.as_ref()?.machine.joined().unwrap_or_default().1);
        let to = self.hosts.iter().position(|host| host.stats.name == name);
        let (Some(to), Some(its_epoch), Some(own_epoch)) = (to, to.and_then(epoch), epoch(from)) else {
            return self.tell(from, NodeInput::DialFailed { name: name.into(), reason: "it does not run".into() });
        };
        let link = self.network.connect(End::Node(from), End::Node(to));
        self.tell(to, NodeInput::PeerUp(link, self.hosts[from].stats.name.clone(), own_epoch));
        self.tell(from, NodeInput::Dialed(PeerLink::new(link, name.into(), its_epoch)));
    }

    /// Both ends learn of it at once, as when a process ends.
    pub(crate) fn close(&mut self, link: LinkNo) {
        for end in self.network.links[link.0 as usize].take().into_iter().flatten() {
            match end {
                End::Coordinator(at) => self.coordinate(at, |machine, now| machine.disconnect(now, link)),
                End::Node(host) => self.tell(host, NodeInput::Down(link)),
            }
        }
    }

    pub(crate) fn queue_span(&mut self, host: usize, job: SpanJob) {
        self.network.interfaces[host].queued.push_back(job);
    }

    /// Sends what the node has queued. That may let it queue more.
    pub(crate) fn send_spans(&mut self, host: usize) {
        let (page_bytes, sender) = (self.setup.model.layout.cell_bytes() as u64, ProcessId { host, life: self.hosts[host].life });
        while let Some(job) = self.network.interfaces[host].queued.pop_front() {
            self.feed(host, NodeInput::SpanSent { attempt: job.attempt, span: job.span, digest_sum: 0 });
            let arrives = self.transmit(host, job.link, self.setup.with_head_kv(job.span.cells() * page_bytes));
            self.queue.push(arrives, Event::Stream(Stream { sender, opened: self.now, job }));
        }
    }

    /// When the bytes have passed both interfaces.
    fn transmit(&mut self, from: usize, link: LinkNo, bytes: u64) -> Time {
        let Some(End::Node(to)) = self.network.other_end(link, End::Node(from)) else { return self.now.after(LATENCY_US) };
        let [send_us, receive_us] =
            [from, to].map(|host| (bytes as f64 * 1e6 / self.setup.link_rate(&self.hosts[host].pool)).ceil() as u64);
        let interfaces = &mut self.network.interfaces;
        let sent = interfaces[from].sends_until.max(self.now).after(send_us);
        let received = interfaces[to].receives_until.max(self.now).after(receive_us);
        (interfaces[from].sends_until, interfaces[to].receives_until) = (sent, received);
        self.hosts[from].stats.sent_bytes += bytes;
        self.hosts[from].stats.send_us += send_us;
        self.hosts[to].stats.received_bytes += bytes;
        self.hosts[to].stats.receive_us += receive_us;
        sent.max(received).max(self.cross(from, to, bytes)).after(LATENCY_US)
    }

    pub(crate) fn stream_ends(&mut self, Stream { sender, opened, job }: Stream) {
        let receiver = self.network.other_end(job.link, End::Node(sender.host));
        if let Some(End::Node(host)) = receiver {
            self.receive_span(host, &job);
        }
        if self.is_alive(sender) {
            let SpanJob { attempt, link, span, .. } = job;
            let (mut elapsed_us, error) = (self.now.since(opened), receiver.is_none().then(|| "the connection has ended".into()));
            if let Some(receiver) = receiver.filter(|_| self.has_zones()) {
                // A stream ends on arrival, without the way back.
                let rtt_us = 2 * self.distance_us(End::Node(sender.host), receiver);
                self.feed(sender.host, NodeInput::Path(link, PathState::new(0, rtt_us)));
                elapsed_us += rtt_us / 2;
            }
            self.feed(sender.host, NodeInput::SpanDrained { attempt, link, span, elapsed_us, error });
        }
    }

    fn receive_span(&mut self, host: usize, job: &SpanJob) {
        let Some(process) = &mut self.hosts[host].process else { return };
        let gate = process.gates.get_mut(&job.attempt).filter(|(link, _)| *link == job.link);
        if !gate.is_some_and(|(_, gate)| gate.admit(job.generation, &job.span)) {
            return self.feed(host, NodeInput::StreamRefused);
        }
        process.place(job.attempt, job.generation, job.cells.iter().map(|(layer, block, ..)| (*layer, *block)));
        let standing = process.gates[&job.attempt].1.standing().clone();
        self.feed(host, NodeInput::Standing(job.attempt, standing));
    }
}
