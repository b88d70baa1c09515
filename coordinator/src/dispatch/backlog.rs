//! Paces large assignments. All tenants share the link to a node, which ends when too much waits on it, and one request can have
//! hundreds of assignments of a megabyte each.

use std::time::{Duration, Instant};

use millrace_net::link::Link;
use parking_lot::Mutex;

/// Bytes on a link behind which no large assignment is queued.
const QUEUED_BYTES_MAX: usize = 4 << 20;
const LOOK_INTERVAL: Duration = Duration::from_millis(2);

/// The links to nodes.
#[derive(Default)]
pub(crate) struct Backlog(Mutex<Vec<Link>>);

impl Backlog {
    pub(crate) fn watch(&self, link: Link) {
        let mut links = self.0.lock();
        links.retain(|link| link.is_closed().is_none());
        links.push(link);
    }

    pub(crate) fn link_to(&self, node: &str) -> Option<Link> {
        self.0.lock().iter().rfind(|link| link.peer().name == node).cloned()
    }

    /// Returns when every link has room, or at `deadline`: a node that reads nothing must not stop requests for the others.
    pub(crate) async fn room(&self, deadline: Instant) {
        tokio::task::yield_now().await;
        while self.is_full() && Instant::now() < deadline {
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    fn is_full(&self) -> bool {
        self.0.lock().iter().any(|link| link.queued_bytes() > QUEUED_BYTES_MAX && link.is_closed().is_none())
    }
}
