//! The product's codec on every link of a world, and rolling restarts.
//!
//! I11: every frame can be encoded, and options and priority reach every node.

use bytes::Bytes;
use millrace_net::frame::{Assembler, FrameKind, encode_frame};
use millrace_types::message::{Assignment, Frame};

use crate::event::Event;
use crate::gateway::client;
use crate::orders::GRANTED_TENANT;
use crate::world::World;

/// Between two restarts of a rolling restart, microseconds.
const RESTART_GAP_US: (u64, u64) = (50_000, 400_000);

/// The bytes of a frame.
pub fn encode(frame: &Frame) -> Bytes {
    encode_frame(frame).unwrap_or_else(|error| panic!("I11: {error}: {frame:?}"))
}

/// The next frame, once `assembler` has all of it from `bytes`.
pub fn decode(assembler: &mut Assembler, bytes: &mut Bytes) -> Option<Frame> {
    let whole = assembler.feed(bytes).expect("a peer of this program writes frames");
    whole.then(|| assembler.decode().expect("what a peer wrote can be read"))
}

/// What arrives of a frame that is sent on a link.
pub fn carry(frame: &Frame) -> Frame {
    decode(&mut Assembler::new(FrameKind::Message), &mut encode(frame)).expect("all bytes are there")
}

impl World {
    /// A rolling restart reaches one more host.
    pub(crate) fn restart_next(&mut self) {
        if self.calm || self.plan.restarts.is_empty() {
            return;
        }
        let host = self.random.pick(&self.plan.restarts);
        self.plan.restarts.retain(|other| *other != host);
        let after_us = self.random.between(RESTART_GAP_US);
        self.schedule(after_us, Event::Restart);

        self.gateway.placements.coverage.restarted_hosts += 1;
        self.stop(host);
    }

    /// A frame has arrived at a node.
    pub(crate) fn check_arrival(&mut self, frame: &Frame) {
        let (assignment, from_gateway): (&Assignment, _) = match frame {
            Frame::Assignment(assignment) if !assignment.is_background => (assignment, true),
            Frame::OpenTransfer(open) => (&open.assignment, false),
            _ => return,
        };
        let attempt = assignment.ticket.attempt;
        let spec = self.gateway.requests[&client(attempt.request)].spec();
        assert_eq!(assignment.options.logits, spec.options.logits, "I11: {attempt} arrives with other options");
        assert_eq!(assignment.priority, spec.priority, "I11: {attempt} arrives with another priority");
        let is_granted = assignment.granted_priority != 0;
        let may_be = !is_granted || spec.tenant == GRANTED_TENANT && assignment.granted_priority == spec.priority;
        assert!(may_be, "I8: {attempt} of {} has a priority that nobody granted", spec.tenant);
        let transfer_with_options = !from_gateway && !spec.options.logits.is_plain();
        let coverage = &mut self.gateway.placements.coverage;
        coverage.priorities += u64::from(assignment.priority != 0);
        coverage.granted_priorities += u64::from(is_granted);
        coverage.transfers_with_options += u64::from(transfer_with_options);
    }
}
