//! The released table of requests with their input queues. The dispatcher does not use it.

use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

pub use millrace_control::registry::Input;
use millrace_control::registry::Registry as Table;
use millrace_control::types::SubmitError;
use millrace_core::ids::{NodeId, RequestId};
use millrace_core::route::NodeView;
use parking_lot::Mutex;
use tokio::sync::mpsc;

/// Messages of nodes that wait for the task of one request; at more the request ends, because its client does not read.
pub const INPUTS_MAX: usize = crate::dispatch::INPUTS_MAX;

/// The table, and each request's input queue.
#[derive(Default)]
pub struct Registry {
    table: Table,
    inputs: Mutex<HashMap<RequestId, mpsc::Sender<Input>>>,
}

impl Registry {
    /// A new request and what nodes will say about it.
    ///
    /// # Errors
    /// When [`crate::dispatch::REQUESTS_MAX`] run, or the replica stops.
    pub fn open(&self, id: RequestId) -> Result<mpsc::Receiver<Input>, SubmitError> {
        // Locked first, so that `stop` cannot miss the queue of a request that the table has accepted.
        let mut inputs = self.inputs.lock();
        self.table.open(id)?;
        let (sender, receiver) = mpsc::channel(INPUTS_MAX);
        inputs.insert(id, sender);
        Ok(receiver)
    }

    /// Requests in the table.
    pub fn running(&self) -> usize {
        self.table.running()
    }

    /// The decoding node has the sequence.
    pub fn decoding(&self, id: RequestId) {
        self.table.decoding(id);
    }

    /// The request runs nowhere now: it waits for a place.
    pub fn waits(&self, id: RequestId) {
        self.table.waits(id);
    }

    /// Adds to each view what its load, which is from `since` (one for each view), cannot show: prompts that were sent after it and are not
    /// computed yet, and sequences that will be decoded there. The views must be sorted by node. O(requests).
    pub fn add_in_flight(&self, views: &mut [NodeView], since: &[Instant]) {
        self.table.add_in_flight(views, since);
    }

    /// Blocks of the sequences that were sent to be decoded at `node` from `since` on. O(requests).
    pub fn blocks_sent(&self, node: NodeId, since: Instant) -> usize {
        self.table.blocks_sent(node, since)
    }

    /// How many requests still need each node: the one that decodes, and the one that computes the prompt until that is done.
    pub fn needed(&self) -> BTreeMap<NodeId, u32> {
        self.table.needed()
    }

    /// Takes no new requests.
    pub fn drain(&self) {
        self.table.drain();
    }

    /// Takes no new requests and ends those that run.
    pub fn stop(&self) {
        self.drain();
        self.inputs.lock().clear();
    }

    /// Whether [`Registry::drain`] or [`Registry::stop`] was called.
    pub fn stopping(&self) -> bool {
        self.table.stopping()
    }
}
