//! Hand-overs that arrive: the receiving machine of each attempt and the link that it listens to. No slot of one is given away before its gate is
//! closed.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, BlockHash, Epoch, Generation, SlotRef, Time};
use millrace_types::message::{FailKind, Frame, Granted, OpenTransfer, Resumed};
use millrace_types::planted::{Bug, planted};

use super::asked::CANCELLED;
use super::{Node, NodeOutput};
use crate::batch::SchedulerInput;
use crate::transfer::Cells;
use crate::transfer::gate::Gate;
use crate::transfer::recv::{Input, Output, Receiver};

/// Hand-overs that arrived whole and are remembered, for a sender that lost the link and has not heard of it. At the bound the oldest is
/// forgotten, and its sender is told that there is none: a new ticket follows.
const RECEIVED_MAX: usize = 1024;
/// Cancelled attempts that are remembered. A KV transfer that opens after so many later cancellations is decoded in vain.
const CANCELLED_MAX: usize = 1024;

/// A ticket whose sender waits for slots.
#[derive(Debug)]
pub(super) struct Asking {
    /// The link that asks.
    pub(super) link: LinkNo,
    /// When the request has no time left.
    until: Time,
    /// Whether the sender has this node's draft head.
    has_head: bool,
}

/// One hand-over that arrives.
#[derive(Debug)]
pub(super) struct Arriving {
    /// The link that asked for it: no other may write.
    pub(super) link: LinkNo,
    /// Who asked for it: no other may go on with it on a new link.
    sender: (String, Epoch),
    has_head: bool,
    pub(super) machine: Receiver,
}

impl Node {
    /// Why this node does not take a KV transfer.
    pub(super) fn refusal(&self, open: &OpenTransfer) -> Option<&'static str> {
        let ticket = &open.assignment.ticket;
        let meant = ticket.decode.as_ref().map(|peer| (peer.node, peer.epoch));
        if meant.is_none() || meant != self.joined() || self.stopping.is_some() {
            return Some("the assignment does not name this epoch of this node, or it is stopping");
        }
        // Without a link to the gateway tokens would go nowhere, and the gateway, which may hold the link for up already, would wait for them.
        self.uplinks.link(ticket.gateway).is_none().then_some("there is no connection to the request's gateway")
    }

    /// A cancellation can overtake its KV transfer, and does not reach a sender that has lost its gateway.
    pub(super) fn remember_cancelled(&mut self, attempt: AttemptId) {
        if self.cancelled.len() == CANCELLED_MAX {
            self.cancelled.pop_front();
        }
        self.cancelled.push_back(attempt);
    }

    /// Finds slots for the KV transfer that a sender opens.
    pub(super) fn reserve(&mut self, link: LinkNo, open: OpenTransfer) {
        let ticket = &open.assignment.ticket;
        let attempt = ticket.attempt;
        if self.cancelled.contains(&attempt) {
            return self.send(link, Frame::Declined { attempt, kind: FailKind::Stopping, detail: CANCELLED.into() });
        }
        if let Some(detail) = self.refusal(&open) {
            return self.send(link, Frame::Declined { attempt, kind: FailKind::PeerLost, detail: detail.into() });
        }
        if self.gateways.contains_key(&attempt) {
            return self.on_reopen(link, attempt);
        }
        self.note_arrival(attempt, ticket.gateway);
        self.gateways.insert(attempt, ticket.gateway);
        self.asking.insert(
            attempt,
            Asking { link, until: self.now.after(ticket.budget_us), has_head: self.geometry.shares_head(open.head) },
        );
        self.claim_precopy(attempt.request);
        let owner = open.assignment.ticket.tenant_key.owner();
        let turn = open.assignment.session.clone();
        let rank = open.assignment.session_rank;
        self.batch.feed(self.now, SchedulerInput::Reserve(open));
        self.note_use(attempt);
        if let Some(turn) = turn {
            self.begin_turn(attempt, owner, turn, rank);
        }
    }

    /// Whoever asks for slots gets none.
    pub(super) fn decline(&mut self, attempt: AttemptId, kind: FailKind, detail: String) {
        if let Some(asking) = self.asking.remove(&attempt) {
            self.send(asking.link, Frame::Declined { attempt, kind, detail });
        }
    }

    /// The slots that a sender asked for are there.
    pub(super) fn on_reserved(&mut self, attempt: AttemptId, table: Vec<SlotRef>, names: Vec<BlockHash>, have_blocks: u32) {
        let Some(Asking { link, until, has_head }) = self.asking.remove(&attempt) else { return };
        let sender = self.peers.by_link.get(&link).cloned().expect("a link that is gone takes its questions with it");
        self.generation = Generation(self.generation.0.wrapping_add(1));
        let (generation, grid) = (self.generation, self.geometry.grid(table.len(), has_head));
        let skip = self.geometry.skip(self.batch.window_from(attempt));
        let machine = Receiver::skipping(grid, &skip, have_blocks, generation, until);
        self.arriving.insert(attempt, Arriving { link, sender, has_head, machine });
        if !has_head {
            self.effects.extend(self.geometry.clear_head(table[have_blocks as usize..].iter().copied()));
        }
        let gate = Box::new(Gate::new(grid, have_blocks, generation, table, names).skipping(skip));
        self.effects.push_back(NodeOutput::OpenGate(attempt, link, gate));
        self.tell_grant(attempt);
    }

    fn tell_grant(&mut self, attempt: AttemptId) {
        let Some(Arriving { link, machine, has_head, .. }) = self.arriving.get(&attempt) else { return };
        self.effects.extend(has_head.then(|| NodeOutput::Send(*link, Frame::SameHead(attempt))));
        let (have_blocks, generation, credit_bytes) = (machine.have_blocks(), machine.generation(), machine.credit_bytes());
        self.send(*link, Frame::Granted(Granted { attempt, have_blocks, generation, credit_bytes }));
    }

    /// Whether the sender of an attempt speaks on this link.
    pub(super) fn arrives_on(&self, attempt: AttemptId, link: LinkNo) -> bool {
        self.arriving.get(&attempt).is_some_and(|arriving| arriving.link == link)
    }

    /// Feeds the machine of an attempt, if it arrives, and does what it wants done.
    pub(super) fn recv_input(&mut self, attempt: AttemptId, input: Input) {
        let Some(arriving) = self.arriving.get_mut(&attempt) else { return };
        let link = arriving.link;
        arriving.machine.handle(self.now, input);
        while let Some(output) = self.arriving.get_mut(&attempt).and_then(|arriving| arriving.machine.poll()) {
            self.on_recv_output(attempt, link, output);
        }
    }

    fn on_recv_output(&mut self, attempt: AttemptId, link: LinkNo, output: Output) {
        match output {
            Output::Granted => self.tell_grant(attempt),
            Output::Resumed => self.effects.push_back(NodeOutput::ReadGate(attempt)),
            Output::Credit(bytes) => self.send(link, Frame::Credit { attempt, bytes }),
            Output::Abort(kind, detail) => self.send(link, Frame::Abort { attempt, kind, detail }),
            Output::Complete { first_token, finished } => {
                let arrived = self.close_gate(attempt);
                self.received.extend(arrived.map(|arrived| (attempt, arrived.sender)));
                if self.received.len() > RECEIVED_MAX {
                    self.received.pop_front();
                }
                self.send(link, Frame::Received { attempt });
                self.copy_places(attempt, link, usize::MAX);
                self.batch.feed(self.now, SchedulerInput::Arrived { attempt, first_token, finished });
                if finished {
                    self.gateways.remove(&attempt);
                }
            }
            Output::Failed(kind, detail) => {
                self.close_gate(attempt);
                self.batch.feed(self.now, SchedulerInput::Cancel(attempt));
                self.fail(attempt, kind, detail);
            }
        }
    }

    fn close_gate(&mut self, attempt: AttemptId) -> Option<Arriving> {
        if !planted(Bug::GateLeftOpen) {
            self.effects.push_back(NodeOutput::CloseGate(attempt));
        }
        let arriving = self.arriving.remove(&attempt)?;
        self.counts.stale_frames += arriving.machine.stale_frames();
        Some(arriving)
    }

    // --- after a lost link -----------------------------------------------------------------------------------------

    /// The sender asks again, since it lost the link on which it asked: it is answered on this one.
    fn on_reopen(&mut self, link: LinkNo, attempt: AttemptId) {
        let at = |link: LinkNo| self.peers.by_link.get(&link);
        if let Some(asking) = self.asking.get_mut(&attempt).filter(|asking| at(asking.link) == at(link)) {
            asking.link = link;
        } else if self.move_link(link, attempt) {
            self.recv_input(attempt, Input::Reopened);
        } else if self.asking.contains_key(&attempt) || self.arriving.contains_key(&attempt) {
            // The sender has joined since it first asked. Without an answer it would keep its blocks until the deadline.
            let detail = "this KV transfer was opened by another node epoch".into();
            self.send(link, Frame::Declined { attempt, kind: FailKind::PeerLost, detail });
        }
    }

    /// The sender goes on. One that is not known any more, or is another's, is told so.
    pub(super) fn on_resume(&mut self, link: LinkNo, attempt: AttemptId, generation: Generation) {
        let sender = self.peers.by_link.get(&link);
        if self.received.iter().any(|(received, from)| *received == attempt && Some(from) == sender) {
            return self.send(link, Frame::Received { attempt });
        }
        if self.move_link(link, attempt) {
            return self.recv_input(attempt, Input::Resume(generation));
        }
        let detail = "this KV transfer is no longer known here".into();
        self.send(link, Frame::Abort { attempt, kind: FailKind::PeerLost, detail });
    }

    /// Listens to the sender of an attempt on another link; false when it is not the sender's.
    fn move_link(&mut self, link: LinkNo, attempt: AttemptId) -> bool {
        let sender = self.peers.by_link.get(&link);
        let Some(arriving) = self.arriving.get_mut(&attempt).filter(|arriving| Some(&arriving.sender) == sender) else {
            return false;
        };
        if arriving.link != link {
            arriving.link = link;
            self.effects.push_back(NodeOutput::MoveGate(attempt, link));
        }
        true
    }

    /// What stands is read: the sender is told.
    pub(super) fn on_stands(&mut self, attempt: AttemptId, stands: &Cells) {
        let Some(Arriving { link, machine, .. }) = self.arriving.get(&attempt) else { return };
        let (link, generation, credit_bytes) = (*link, machine.generation(), machine.credit_bytes());
        self.counts.resumes += 1;
        self.send(link, Frame::Resumed(Resumed { attempt, generation, credit_bytes, stands: stands.words().to_vec() }));
    }
}
