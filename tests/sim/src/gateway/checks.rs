//! Watches the steps of one request at a gateway: checks each placement, and counts why attempts are abandoned.

use std::time::Instant;

use millrace_control::drive::{Cause, Observer};
use millrace_control::place::Placement;
use millrace_control::request::RequestState;
use millrace_control::types::NodeEvent;
use millrace_types::ids::{AttemptId, NodeId};
use millrace_types::message::{FailKind, Role};
use millrace_types::sampling::mix;

use super::{Desk, Gateway};
use crate::event::Client;

/// Lives for one input of the request.
pub(super) struct Checks<'a> {
    gateway: &'a mut Gateway,
    id: Client,
    desk: Desk<'a>,
    /// The failure that a node has just reported.
    failure: Option<FailKind>,
    /// The prefill node of the last placement, and whether another node decodes.
    placed: Option<(NodeId, bool)>,
}

impl<'a> Checks<'a> {
    pub(super) fn new(gateway: &'a mut Gateway, id: Client, desk: Desk<'a>) -> Self {
        Self { gateway, id, desk, failure: None, placed: None }
    }
}

impl Observer for Checks<'_> {
    /// Some first attempts avoid all decode nodes, so that prefill nodes decode too.
    fn avoided(&mut self, request: &RequestState) -> Vec<NodeId> {
        if request.next_attempt().attempt > 0 || mix(self.id) % 1000 >= self.desk.plan.whole {
            return Vec::new();
        }
        self.desk.replica.cluster().nodes().filter(|node| node.role == Role::Decode).map(|node| node.node).collect()
    }

    fn routed(&mut self, request: &RequestState, placement: Option<&mut Placement>) {
        let avoided = self.avoided(request);
        let Gateway { requests, placements, split, .. } = &mut *self.gateway;
        let client = requests.get_mut(&self.id).expect("requests are never removed");
        if request.is_new() && request.was_routed() {
            placements.submitted(self.desk, request);
        }
        if request.is_queued() {
            placements.coverage.queued += 1;
            client.was_queued = true;
            return;
        }
        if request.awaits_holder() || request.ended() {
            return;
        }
        // Nodes may have joined while it waited, which it was not told to avoid.
        let avoided = if client.was_queued { Vec::new() } else { avoided };
        placements.check(self.desk, request, &avoided, client.was_queued);
        let Some(Placement { prefill, assignment, .. }) = placement else { return };
        // The product gives a day. Here it is what the client has left, so that nodes see deadlines pass.
        assignment.ticket.budget_us = client.until.since(self.desk.now);
        placements.coverage.advised_fetches += u64::from(assignment.options.reads.holder.is_some());
        *split += u64::from(assignment.ticket.decode.is_some());
        self.placed = Some((prefill.node, assignment.ticket.decode.is_some()));
    }

    fn unsent(&mut self, request: &RequestState, _: AttemptId) {
        let (prefill, is_split) = self.placed.expect("only a placement is sent");
        assert_eq!(request.holder(), Some(prefill), "usable nodes are linked");
        self.gateway.split -= u64::from(is_split);
    }

    fn heard(&mut self, _: Instant, _: &RequestState, _: NodeId, event: &NodeEvent) {
        self.failure = if let NodeEvent::Failed(failed) = event { Some(failed.kind) } else { None };
    }

    fn abandoned(&mut self, _: Instant, request: &RequestState, cause: Cause) {
        let (why, is_fault) = match (cause, self.failure) {
            _ if request.holder().is_some() => ("drained".into(), false),
            (Cause::Event, Some(kind)) => (format!("{kind:?}"), kind != FailKind::NoRoom),
            (Cause::Event, None) => ("a token is missing".into(), true),
            (Cause::Timeout, _) => ("no token in time".into(), true),
            _ => ("node lost".into(), true),
        };
        self.gateway.requests.entry(self.id).and_modify(|request| request.faults += u16::from(is_fault));
        *self.gateway.broken.entry(why).or_default() += 1;
    }
}
