//! What will happen, in the order of time. Events of one moment keep the order in which they were queued.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use millrace_scheduler::node::NodeInput;
use millrace_scheduler::tier::{Job, Medium};
use millrace_types::ids::Time;

use crate::network::{Delivery, Stream};

/// One of the processes that run on a host, one after another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProcessId {
    pub host: usize,
    pub life: u32,
}

pub(crate) enum Event {
    Node(ProcessId, NodeEvent),
    Stream(Stream),
    /// A frame from another zone.
    Frame(Box<Delivery>),
    /// The timer of a coordinator.
    Coordinator(usize),
}

pub(crate) enum NodeEvent {
    Timer,
    Input(Box<NodeInput>),
    /// The oldest step has computed the layers before this one.
    Layers(u16),
    Stepped,
    /// The host's data-parallel group begins its next round.
    Round,
    Storage(Medium, Box<Job>),
}

#[allow(clippy::large_enum_variant, reason = "one lives at a time")]
pub(crate) enum Next {
    Event(Event),
    Frame(Delivery),
}

#[derive(Default)]
pub(crate) struct Queue {
    /// Time, serial number and index into `events`.
    order: BinaryHeap<Reverse<(Time, u64, usize)>>,
    events: Vec<Option<Event>>,
    free: Vec<usize>,
    serial: u64,
    /// Frames within a zone all have one latency, so they are in order already. They are most of what happens.
    frames: VecDeque<(Time, Delivery)>,
}

impl Queue {
    pub fn push(&mut self, at: Time, event: Event) {
        let index = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[index] = Some(event);
        self.serial += 1;
        self.order.push(Reverse((at, self.serial, index)));
    }

    pub(crate) fn push_frame(&mut self, at: Time, delivery: Delivery) {
        self.frames.push_back((at, delivery));
    }

    /// Whether nothing is under way but timers.
    pub(crate) fn has_only_timers(&self) -> bool {
        let is_timer = |index: usize| matches!(self.events[index], Some(Event::Coordinator(_) | Event::Node(_, NodeEvent::Timer)));
        self.frames.is_empty() && self.order.iter().all(|Reverse((.., index))| is_timer(*index))
    }

    /// Makes every event so much later.
    pub fn postpone(&mut self, us: u64) {
        self.order = self.order.drain().map(|Reverse((at, serial, index))| Reverse((at.after(us), serial, index))).collect();
    }

    pub(crate) fn next_time(&self) -> Option<Time> {
        self.order.peek().map(|Reverse((at, ..))| *at).into_iter().chain(self.frames.front().map(|(at, _)| *at)).min()
    }

    /// The next event, unless it comes after `until`. Of one moment, frames come last.
    pub fn pop(&mut self, until: Time) -> Option<(Time, Next)> {
        let next = self.next_time().filter(|next| *next <= until)?;
        match self.order.peek() {
            Some(&Reverse((at, _, index))) if at == next => {
                self.order.pop();
                self.free.push(index);
                Some((at, Next::Event(self.events[index].take()?)))
            }
            _ => self.frames.pop_front().map(|(at, delivery)| (at, Next::Frame(delivery))),
        }
    }
}
