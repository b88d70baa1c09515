//! The places that one HTTP request takes under `request.running_max`, one for each choice or input that runs.
//!
//! Only its first part can be refused for capacity. The others wait, and run side by side only while the gateway has places to spare,
//! so that large requests slow down before a new one is refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use millrace_control::request::QUEUE_WAIT_MAX;
use millrace_control::types::{RequestSpec, SubmitError};
use tokio::sync::{Mutex, Notify};

use crate::dispatch::{Dispatcher, RequestHandle};

/// How often the next part looks for a place that another request has left.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Further parts leave one in so many of a tenant's places to new requests.
const SPARE_ONE_IN: usize = 4;
/// How long a part waits for the links to nodes to take large assignments.
pub(super) const PACING_MAX: Duration = Duration::from_secs(10);

/// Clones share the places.
#[derive(Clone)]
pub(super) struct Places(Arc<Shared>);

struct Shared {
    dispatcher: Dispatcher,
    /// Parts that may run at a time.
    parts_max: usize,
    /// The gateway's requests at which only one part runs.
    crowded_at: usize,
    running: AtomicUsize,
    has_begun: AtomicBool,
    /// Held by the part that is next.
    turn: Mutex<()>,
    freed: Notify,
}

/// Free again when it is dropped, which should be after its request has left the gateway's table.
pub(super) struct Place(Arc<Shared>);

impl Drop for Place {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Relaxed);
        self.0.freed.notify_one();
    }
}

impl Places {
    /// An idle gateway gives one tenant all its places. Among several tenants it is half: each leaves as many as it has queued.
    pub(super) fn new(dispatcher: &Dispatcher, parts_max: usize) -> Self {
        let cluster = dispatcher.gateway().cluster.read();
        let shares = if cluster.policy().tenants().nth(1).is_some() { 2 } else { 1 };
        let count = (dispatcher.gateway().running_max(&cluster) / shares).max(1);
        let crowded_at = count - count / SPARE_ONE_IN;
        Self(Arc::new(Shared {
            dispatcher: dispatcher.clone(),
            parts_max: parts_max.min(crowded_at),
            crowded_at,
            running: AtomicUsize::new(0),
            has_begun: AtomicBool::new(false),
            turn: Mutex::new(()),
            freed: Notify::new(),
        }))
    }

    pub(super) fn parts_max(&self) -> usize {
        self.0.parts_max
    }

    /// Submits a part, unless it has to wait.
    pub(super) fn try_submit(&self, spec: impl FnOnce() -> RequestSpec) -> Result<Option<(RequestHandle, Place)>, SubmitError> {
        let shared = &self.0;
        let running = shared.running.load(Relaxed);
        if running > 0 && (running >= shared.parts_max || shared.dispatcher.running() >= shared.crowded_at) {
            return Ok(None);
        }

        let request = match shared.dispatcher.submit(spec()) {
            Err(SubmitError::NoCapacity) if shared.has_begun.load(Relaxed) => return Ok(None),
            submitted => submitted?,
        };
        shared.has_begun.store(true, Relaxed);
        shared.running.fetch_add(1, Relaxed);
        Ok(Some((request, Place(shared.clone()))))
    }

    /// Submits a part when its turn has come. Cancel-safe.
    pub(super) async fn submit(&self, spec: impl Fn() -> RequestSpec) -> Result<(RequestHandle, Place), SubmitError> {
        let _turn = self.0.turn.lock().await;
        let began = Instant::now();
        let mut idle_since = began;
        while idle_since.elapsed() < QUEUE_WAIT_MAX {
            self.0.dispatcher.backlog().room(began + PACING_MAX).await;
            if let Some(submitted) = self.try_submit(&spec)? {
                return Ok(submitted);
            }
            // The request's own parts may take long, and waiting for them is no lack of capacity.
            if self.0.running.load(Relaxed) > 0 {
                idle_since = Instant::now();
            }
            let _ = tokio::time::timeout(POLL_INTERVAL, self.0.freed.notified()).await;
        }
        Err(SubmitError::NoCapacity)
    }
}
