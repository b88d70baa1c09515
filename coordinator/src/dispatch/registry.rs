//! Leads what nodes send to the task of its request. The table of running requests is in `millrace_control::registry`.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

pub use millrace_control::registry::Input;
use millrace_control::registry::Registry as Table;
use millrace_core::ids::{NodeId, RequestId};
use millrace_core::message::Hits;
use millrace_core::route::NodeView;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::types::SubmitError;

/// Messages of nodes that wait for the task of one request; at more the request ends, because its client does not read.
pub const INPUTS_MAX: usize = 8192;

/// The table, and each request's input queue.
#[derive(Default)]
pub struct Registry {
    table: Arc<Table>,
    inputs: Mutex<HashMap<RequestId, mpsc::Sender<Input>>>,
    hits: Mutex<HashMap<RequestId, Arc<OnceLock<Hits>>>>,
}

impl Registry {
    pub(super) fn new(table: Arc<Table>) -> Self {
        Self { table, inputs: Mutex::default(), hits: Mutex::default() }
    }

    /// A new request and what nodes will say about it.
    ///
    /// # Errors
    /// When [`REQUESTS_MAX`] run, or the replica stops.
    pub fn open(&self, id: RequestId) -> Result<mpsc::Receiver<Input>, SubmitError> {
        // Locked first, so that `stop` cannot miss the queue of a request that the table has accepted.
        let mut inputs = self.inputs.lock();
        self.table.open(id)?;
        let (sender, receiver) = mpsc::channel(INPUTS_MAX);
        inputs.insert(id, sender);
        Ok(receiver)
    }

    /// Drops the queue of a request that has ended.
    pub(super) fn close(&self, id: RequestId) {
        self.inputs.lock().remove(&id);
        self.hits.lock().remove(&id);
    }

    /// Where [`Self::loaded`] leaves the sources of a request's cached tokens, until it is closed.
    pub(super) fn hits(&self, id: RequestId) -> Arc<OnceLock<Hits>> {
        self.hits.lock().entry(id).or_default().clone()
    }

    /// A node has loaded some of a request's prompt.
    pub(super) fn loaded(&self, id: RequestId, hits: Hits) {
        self.hits.lock().get(&id).into_iter().for_each(|known| _ = known.set(hits));
    }

    /// Leads an input to its request. Dropped when that has ended; ends that when its queue is full.
    pub(super) fn input(&self, id: RequestId, input: Input) {
        let mut inputs = self.inputs.lock();
        if inputs.get(&id).is_some_and(|queue| queue.try_send(input).is_err()) {
            inputs.remove(&id);
        }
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
