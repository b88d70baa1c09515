//! A coordinator's copies of the adapters that were added at run time.
//!
//! They lie beside the Raft log that names them, so they outlast the loss of every node, as in a scale to zero. A coordinator gets a
//! copy as a node does: from the adapter's directory, or else from a node.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_adapters::{AdapterCopy, Copies, Keeping};
use millrace_cluster::cluster::{Cluster, Node};
use millrace_control::freshness::Standing;
use millrace_net::endpoint::Endpoint;
use millrace_types::message::{Adapter, AdapterList, Hello, WeightsSource};
use tokio::task::spawn_blocking;

use crate::dispatch::Dispatcher;

/// How often the adapters in the log are looked at.
const LIST_INTERVAL: Duration = Duration::from_secs(1);
/// The nodes that are asked for a missing copy.
const PEERS_MAX: usize = 32;

pub(crate) struct AdapterCopies {
    copies: Arc<Copies>,
    pub(crate) keeping: Keeping,
}

impl AdapterCopies {
    pub(crate) fn new(log_dir: &Path) -> Self {
        let copies = Arc::new(Copies::of_coordinator(log_dir));
        let keeping = Keeping::new(copies.clone());
        // A coordinator's readiness does not wait for copies, so its fetches repeat at the slow pace of a ready node's.
        let reason = keeping.check_ready();
        assert!(reason.is_none(), "nothing is wanted before the first list");
        Self { copies, keeping }
    }

    /// Copies an adapter that the log has at the index `applied`. The error says why it has no copy.
    pub(crate) async fn keep(&self, adapter: &Adapter, applied: u64) -> Result<(), String> {
        let (copies, adapter) = (self.copies.clone(), adapter.clone());
        match spawn_blocking(move || copies.keep(&adapter, applied)).await.map_err(|error| error.to_string())? {
            AdapterCopy::Kept => Ok(()),
            AdapterCopy::NotKept(reason) | AdapterCopy::Unreadable(reason) => Err(reason),
        }
    }

    /// Gets the copies that the log asks for, and deletes the others. Never returns.
    pub(crate) async fn follow_log(&self, dispatcher: &Dispatcher, endpoint: &Endpoint, hello: &Hello) {
        let fetches = async {
            loop {
                self.keeping.fetch_next(endpoint, hello).await;
            }
        };
        tokio::select! {
            () = fetches => {}
            () = self.keep_listing(dispatcher) => {}
        }
    }

    async fn keep_listing(&self, dispatcher: &Dispatcher) {
        let mut swept_at = None;
        loop {
            // A replica that is replaying its log would delete an adapter that a later entry adds again.
            if dispatcher.lifecycle().standing(Instant::now()) == Standing::Fresh {
                let list = wanted(&dispatcher.gateway().cluster.read());
                if swept_at.replace(list.changed_at) != Some(list.changed_at) {
                    self.remove_others(&list).await;
                }
                self.keeping.take_list(list);
            }
            tokio::time::sleep(LIST_INTERVAL).await;
        }
    }

    async fn remove_others(&self, list: &AdapterList) {
        let wanted = BTreeSet::from_iter(list.adapters.iter().map(|adapter| adapter.digest));
        let (copies, index) = (self.copies.clone(), list.index);
        let remove = move || {
            let mut others = copies.digests();
            others.retain(|digest| !wanted.contains(digest));
            copies.remove(&others, index);
        };
        let _ = spawn_blocking(remove).await;
    }
}

/// An adapter from the Hub needs no copy, since its commit does not change.
pub(crate) fn needs_copy(adapter: &Adapter) -> bool {
    Path::new(&adapter.source).is_absolute()
}

/// The adapters of all models, also of one that this process was started without. O(adapters + nodes).
fn wanted(cluster: &Cluster) -> AdapterList {
    let mut list = AdapterList {
        index: cluster.applied(),
        changed_at: cluster.adapters_changed(),
        adapters: cluster.adapters().iter().map(|each| each.adapter.clone()).filter(needs_copy).collect(),
        ..Default::default()
    };
    if list.adapters.is_empty() {
        return list;
    }

    // Only the nodes of an adapter's model have it, so a large cluster's nodes take turns.
    let mut nodes = Vec::from_iter(cluster.nodes().filter(|node| node.state.alive()));
    let first = rand::random_range(0..nodes.len().max(1));
    nodes.rotate_left(first);
    let source = |node: &Node| WeightsSource::new(node.name.clone(), node.epoch, node.role, node.address.clone());
    list.peers = nodes.into_iter().take(PEERS_MAX).map(source).collect();
    list
}
