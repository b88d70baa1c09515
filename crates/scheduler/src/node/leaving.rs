//! Hand-overs that leave: the sending machine of each attempt, the link it speaks on, and its streams. An attempt is through only when its
//! machine is over and none of its streams reads cells any more, so a slot that is written is never being read.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, BlockHash, Epoch, ReplicaId, SlotRef, Time};
use millrace_types::message::{Assignment, FailKind, Fin, Frame, HandoverStats, OpenTransfer, Peer};
use millrace_types::planted::{Bug, planted};

use super::{Node, NodeOutput, Note, SpanJob};
use crate::batch::SchedulerInput;
use crate::transfer::Span;
use crate::transfer::pace::{self, Claim, Waiting};
use crate::transfer::send::{Input, Output, Sender};

/// How far one level of priority moves a KV transfer among those that share a link.
const PRIORITY_STEP_US: i64 = 60_000_000;
/// The levels that count, either way. A transfer is overtaken for that many minutes, which must stay well below the time that a
/// request may wait for its first token.
const PRIORITY_LEVELS_MAX: i32 = 2;

/// Reports that are kept for cancelled KV transfers. At the bound the oldest is forgotten.
const UNCONFIRMED_MAX: usize = 1024;

/// The report of a cancelled KV transfer that its receiver may still confirm.
#[derive(Debug)]
pub(super) struct Unconfirmed {
    link: LinkNo,
    gateway: ReplicaId,
    stats: HandoverStats,
}

/// One hand-over that leaves.
#[derive(Debug)]
pub(super) struct Leaving {
    pub(super) machine: Sender,
    pub(super) assignment: Assignment,
    /// Its deadline, shifted by its priority.
    due: Time,
    /// The receiver that the ticket means.
    pub(super) peer: Peer,
    table: Vec<SlotRef>,
    names: Vec<BlockHash>,
    pub(super) link: Option<LinkNo>,
    /// Streams whose cells are still read.
    pub(super) undrained: u32,
}

impl Leaving {
    /// Leading blocks that stand when the first `end` tokens are computed; after the last one, the unfinished block too.
    pub(super) fn blocks(&self, end: u32, block_tokens: u16) -> u32 {
        let whole = end as usize == self.assignment.ticket.tokens.len();
        if whole { self.table.len() as u32 } else { end / u32::from(block_tokens) }
    }

    fn claim(&self) -> Claim {
        Claim { deadline: self.due, ..self.machine.claim() }
    }

    /// The gateway's report, of an [`Output::Done`].
    fn stats(&self, done: Output) -> Option<HandoverStats> {
        let Output::Done { bytes, blocks_sent, blocks_had, transfer_us, exposed_us } = done else { return None };
        let (attempt, node) = (self.assignment.ticket.attempt, self.peer.name.clone());
        Some(HandoverStats { attempt, node, bytes, blocks_sent, blocks_had, transfer_us, exposed_us })
    }

    fn job(&self, link: LinkNo, waiting: &Waiting, due: Time) -> SpanJob {
        let place = |(layer, block): (u16, u32)| (layer, block, self.table[block as usize], self.names[block as usize]);
        let (span, generation, priority) = (waiting.span, waiting.generation, pace::priority(due));
        SpanJob {
            attempt: self.assignment.ticket.attempt,
            link,
            span,
            generation,
            priority,
            cells: span.iter().map(place).collect(),
        }
    }
}

impl Node {
    /// A prompt begins whose answer is decoded elsewhere.
    pub(super) fn on_begun(
        &mut self,
        attempt: AttemptId,
        (table, names): (Vec<SlotRef>, Vec<BlockHash>),
        cached_blocks: u32,
        deadline: Time,
    ) {
        let Some(mut assignment) = self.splitting.remove(&attempt) else { return };
        let Some(peer) = assignment.ticket.decode.clone() else { return };
        self.note(Note::Begun(attempt, cached_blocks));
        // It may have waited long: the receiver ranks by what is left.
        assignment.ticket.budget_us = deadline.since(self.now);
        let due = self.now.after(urgency_us(&assignment));
        let skip = self.geometry.skip(self.batch.window_from(attempt));
        let machine = Sender::new(self.geometry.grid(table.len(), true), cached_blocks, deadline)
            .skipping(skip)
            .with_optional(self.geometry.head_pages());
        self.leaving.insert(attempt, Leaving { machine, assignment, due, peer, table, names, link: None, undrained: 0 });
        self.reach(attempt);
    }

    /// Attempts whose receiver is the node `name` and that have no link to it yet, and the incarnation that each means.
    pub(super) fn waiting_for(&self, name: &str) -> Vec<(AttemptId, Epoch)> {
        let waits = |leaving: &Leaving| leaving.link.is_none() && !leaving.machine.is_over() && leaving.peer.name == name;
        let waiting = self.leaving.iter().filter(|(_, leaving)| waits(leaving));
        waiting.map(|(attempt, leaving)| (*attempt, leaving.peer.epoch)).collect()
    }

    /// The link to the receiver is there: ask it. A receiver of another incarnation is not the one that the ticket means.
    pub(super) fn ask(&mut self, attempt: AttemptId, link: LinkNo, epoch: Epoch) {
        let Some(leaving) = self.leaving.get_mut(&attempt) else { return };
        if leaving.peer.epoch != epoch {
            let detail = format!("the receiver has epoch {epoch}, not the assignment's");
            return self.send_input(attempt, Input::Aborted(FailKind::PeerLost, detail));
        }
        leaving.link = Some(link);
        self.send_input(attempt, Input::Linked);
    }

    /// Feeds the machine of an attempt, if it leaves, and does what it wants done.
    pub(super) fn send_input(&mut self, attempt: AttemptId, input: Input) {
        let Some(leaving) = self.leaving.get_mut(&attempt) else { return };
        let link = leaving.link;
        leaving.machine.handle(self.now, input);
        while let Some(output) = self.leaving.get_mut(&attempt).and_then(|leaving| leaving.machine.poll()) {
            self.on_send_output(attempt, output);
        }
        self.finish_leaving(attempt);
        link.into_iter().for_each(|link| self.take_turns(link));
    }

    fn on_send_output(&mut self, attempt: AttemptId, output: Output) {
        let leaving = &self.leaving[&attempt];
        let message = match output {
            Output::Open => {
                let mut open = OpenTransfer::new(leaving.assignment.clone());
                (open.window_from, open.head) = (leaving.machine.skip().window_from(), self.geometry.head);
                return self.effects.extend(leaving.link.map(|link| NodeOutput::Send(link, Frame::OpenTransfer(open))));
            }
            Output::Resume(generation) => Frame::Resume { attempt, generation },
            Output::Fin { generation, cells, digest_sum, first_token, finished } => {
                Frame::Fin(Fin { attempt, generation, cells, digest_sum, first_token, finished })
            }
            Output::Abort(kind, detail) => Frame::Abort { attempt, kind, detail },
            Output::Cells { span, generation } => {
                let link = leaving.link.expect("a grant came on the link of the hand-over");
                let waiting = Waiting { span, generation, bytes: self.span_bytes(span), since: self.now };
                return self.paces.entry(link).or_default().wait(attempt, waiting);
            }
            done @ Output::Done { .. } => {
                let Some(stats) = leaving.stats(done) else { return };
                self.sessions.transferred(attempt);
                return self.tell_gateway(attempt, Frame::Handover(stats));
            }
            Output::Failed(kind, detail) => {
                self.effects.push_back(NodeOutput::StopSpans(attempt));
                return self.fail(attempt, kind, detail);
            }
        };
        self.effects.extend(leaving.link.map(|link| NodeOutput::Send(link, message)));
    }

    /// An attempt is being cancelled. The decode node may have all its KV already, and may even have finished the answer.
    pub(super) fn keep_report(&mut self, attempt: AttemptId) {
        let unconfirmed = || {
            let leaving = self.leaving.get(&attempt)?;
            let stats = leaving.stats(leaving.machine.done(self.now)?)?;
            Some(Unconfirmed { link: leaving.link?, gateway: *self.gateways.get(&attempt)?, stats })
        };
        self.unconfirmed.extend(unconfirmed());
        if self.unconfirmed.len() > UNCONFIRMED_MAX {
            self.unconfirmed.pop_front();
        }
    }

    /// The receiver has verified all KV of an attempt.
    pub(super) fn on_received(&mut self, link: LinkNo, attempt: AttemptId) {
        let at = self.unconfirmed.iter().rposition(|kept| (kept.link, kept.stats.attempt) == (link, attempt));
        match at.and_then(|at| self.unconfirmed.remove(at)) {
            Some(kept) => self.tell(kept.gateway, Frame::Handover(kept.stats)),
            None => self.answer(link, attempt, Input::Received),
        }
    }

    /// Sends what waits for a link, as far as there is room on it.
    pub(super) fn take_turns(&mut self, link: LinkNo) {
        let Some(pace) = self.paces.get_mut(&link) else { return };
        while let Some((attempt, waiting, due)) = pace.next(self.now, |attempt| self.leaving[&attempt].claim()) {
            let leaving = self.leaving.get_mut(&attempt).expect("what is over waits no more");
            leaving.undrained += 1;
            self.effects.push_back(NodeOutput::Span(leaving.job(link, &waiting, due)));
        }
    }

    fn span_bytes(&self, span: Span) -> u64 {
        span.cells() * self.geometry.layout.cell_bytes() as u64
    }

    /// A stream's cells are read no more.
    pub(super) fn on_drained(&mut self, attempt: AttemptId, link: LinkNo, span: Span, elapsed_us: u64, error: Option<String>) {
        let bytes = self.span_bytes(span);
        if let Some(pace) = self.paces.get_mut(&link) {
            pace.drained(bytes);
        }
        if error.is_none() {
            self.rates.sent(self.now, bytes, elapsed_us);
            self.paths.sent(self.now, link, bytes, elapsed_us);
        }
        if let Some(leaving) = self.leaving.get_mut(&attempt) {
            leaving.undrained -= 1;
            // What was on an earlier link was lost with it.
            match error.filter(|_| leaving.link == Some(link)) {
                Some(detail) => self.send_input(attempt, Input::SpanLost(detail)),
                None => self.finish_leaving(attempt),
            }
        }
        self.take_turns(link);
    }

    /// Lets go of the blocks when nothing reads them any more.
    fn finish_leaving(&mut self, attempt: AttemptId) {
        let Some(leaving) = self.leaving.get_mut(&attempt).filter(|leaving| leaving.machine.is_over()) else { return };
        if let Some(pace) = leaving.link.take().and_then(|link| self.paces.get_mut(&link)) {
            pace.forget(attempt);
        }
        if leaving.undrained > 0 && !planted(Bug::FreeUndrained) {
            return;
        }
        self.counts.stale_frames += leaving.machine.stale_frames();
        self.leaving.remove(&attempt);
        self.gateways.remove(&attempt);
        self.batch.feed(self.now, SchedulerInput::Cancel(attempt));
    }
}

/// The time left by which a KV transfer is ordered on its link. All tenants share the link, so only a granted priority shortens it.
fn urgency_us(assignment: &Assignment) -> u64 {
    let levels = if assignment.priority > 0 { assignment.priority } else { assignment.granted_priority };
    let levels = levels.clamp(-PRIORITY_LEVELS_MAX, PRIORITY_LEVELS_MAX);
    assignment.ticket.budget_us.saturating_add_signed(i64::from(levels) * PRIORITY_STEP_US)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_granted_priority_makes_a_transfer_more_urgent() {
        let ungranted = [(1, 0, 6), (i32::MAX, 0, 7), (-2, 0, 5), (i32::MIN, 0, 5)];
        let granted = [(-5, -1, 4), (-2, -2, 3), (i32::MIN, i32::MIN, 3)];
        for (priority, granted_priority, steps) in ungranted.into_iter().chain(granted) {
            let mut assignment = crate::node::engine_health::check();
            assignment.ticket.budget_us = 5 * PRIORITY_STEP_US as u64;
            assignment.priority = priority;
            assignment.granted_priority = granted_priority;
            assert_eq!(urgency_us(&assignment), steps * PRIORITY_STEP_US as u64);
        }
    }
}
