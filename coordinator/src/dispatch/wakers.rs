//! Wakes the task of a request whose turn in the gateway's queue has come.

use std::collections::HashMap;
use std::sync::Arc;

use millrace_types::ids::RequestId;
use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Default)]
pub(super) struct Wakers(Mutex<HashMap<RequestId, Arc<Notify>>>);

impl Wakers {
    /// A turn that comes before the task waits is kept for it.
    pub(super) fn open(&self, id: RequestId) -> Arc<Notify> {
        self.0.lock().entry(id).or_default().clone()
    }

    pub(super) fn wake(&self, id: RequestId) {
        self.0.lock().get(&id).into_iter().for_each(|turn| turn.notify_one());
    }

    pub(super) fn close(&self, id: RequestId) {
        self.0.lock().remove(&id);
    }
}
