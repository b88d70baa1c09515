//! Leads what nodes send to the task of its request. The table of running requests is in `millrace_control::registry`.

use std::collections::HashMap;

use millrace_control::types::NodeEvent;
use millrace_types::ids::{NodeId, RequestId};
use parking_lot::Mutex;
use tokio::sync::mpsc;

/// Events that wait for the task of one request; at more its inbox closes.
pub(crate) const INPUTS_MAX: usize = 8192;

/// What nodes say about one request, each event with its sender.
pub(super) type Inbox = mpsc::Receiver<(NodeId, NodeEvent)>;

type Shard = Mutex<HashMap<RequestId, mpsc::Sender<(NodeId, NodeEvent)>>>;

/// In shards, so that the links of different nodes seldom meet at a lock.
#[derive(Default)]
pub(super) struct Inboxes([Shard; 32]);

impl Inboxes {
    /// Request ids are random.
    fn shard(&self, id: RequestId) -> &Shard {
        &self.0[id.0 as usize % self.0.len()]
    }

    /// Comes before the request enters the registry, so that `close_all` cannot miss one that the registry has accepted.
    pub(super) fn open(&self, id: RequestId) -> Inbox {
        let (sender, inbox) = mpsc::channel(INPUTS_MAX);
        self.shard(id).lock().insert(id, sender);
        inbox
    }

    /// Drops the event if its request has ended; closes its inbox if that is full.
    pub(super) fn deliver(&self, from: NodeId, event: NodeEvent) {
        let id = event.attempt().request;
        let mut senders = self.shard(id).lock();
        if senders.get(&id).is_some_and(|sender| sender.try_send((from, event)).is_err()) {
            senders.remove(&id);
        }
    }

    pub(super) fn close(&self, id: RequestId) {
        self.shard(id).lock().remove(&id);
    }

    pub(super) fn close_all(&self) {
        for shard in &self.0 {
            shard.lock().clear();
        }
    }
}
