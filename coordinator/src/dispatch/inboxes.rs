//! Leads what nodes send to the task of its request. The table of running requests is in `millrace_control::registry`.

use std::collections::HashMap;

use millrace_control::types::NodeEvent;
use millrace_core::ids::{NodeId, RequestId};
use parking_lot::Mutex;
use tokio::sync::mpsc;

/// Events that wait for the task of one request; at more its inbox closes.
pub(crate) const INPUTS_MAX: usize = 8192;

/// What nodes say about one request, each event with its sender.
pub(super) type Inbox = mpsc::Receiver<(NodeId, NodeEvent)>;

#[derive(Default)]
pub(super) struct Inboxes(Mutex<HashMap<RequestId, mpsc::Sender<(NodeId, NodeEvent)>>>);

impl Inboxes {
    /// Comes before the request enters the registry, so that `close_all` cannot miss one that the registry has accepted.
    pub(super) fn open(&self, id: RequestId) -> Inbox {
        let (sender, inbox) = mpsc::channel(INPUTS_MAX);
        self.0.lock().insert(id, sender);
        inbox
    }

    /// Drops the event if its request has ended; closes its inbox if that is full.
    pub(super) fn deliver(&self, from: NodeId, event: NodeEvent) {
        let (mut senders, id) = (self.0.lock(), event.attempt().request);
        if senders.get(&id).is_some_and(|sender| sender.try_send((from, event)).is_err()) {
            senders.remove(&id);
        }
    }

    pub(super) fn close(&self, id: RequestId) {
        self.0.lock().remove(&id);
    }

    pub(super) fn close_all(&self) {
        self.0.lock().clear();
    }
}
