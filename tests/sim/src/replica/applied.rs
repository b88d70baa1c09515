//! The state machine of the log: the real one, and a ledger that no two replicas may write differently.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use millrace_cluster::cluster::{Cluster, ClusterVersion, Entry, LoggedEntry};
use millrace_control::SharedCluster;
use millrace_log::{EntryError, RestoreError, StateMachine};
use xxhash_rust::xxh3::xxh3_64;

use crate::invariants::{applied, follows};

/// One thread only, so a lock is never waited for; a replica that panicked is gone.
pub(super) fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What each entry of the log was, as whoever applied it first has seen it. All replicas must see the same (I6).
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    hashes: Arc<Mutex<BTreeMap<u64, u64>>>,
    gaps: Arc<AtomicU64>,
    /// Indexes of quotas and evictions.
    storage: Arc<Mutex<BTreeSet<u64>>>,
}

impl Ledger {
    /// Reports that did not build on what the index had, on all replicas.
    pub fn gaps(&self) -> u64 {
        self.gaps.load(Ordering::Relaxed)
    }

    /// Quotas and evictions in the log.
    pub fn storage_entries(&self) -> u64 {
        lock(&self.storage).len() as u64
    }

    fn gap(&self, count: u64) {
        self.gaps.fetch_add(count, Ordering::Relaxed);
    }

    fn note(&self, index: u64, command: &[u8]) {
        let hash = xxh3_64(command);
        let first = *lock(&self.hashes).entry(index).or_insert(hash);
        assert_eq!(hash, first, "I6: two replicas applied different commands as entry {index}");
    }
}

/// Applies the log.
pub(super) struct Applied {
    cluster: SharedCluster,
    ledger: Ledger,
}

impl Applied {
    pub fn new(cluster: SharedCluster, ledger: Ledger) -> Self {
        Self { cluster, ledger }
    }
}

impl StateMachine for Applied {
    type State = Cluster;

    fn apply(&mut self, index: u64, command: &[u8]) -> Result<Vec<u8>, EntryError> {
        self.ledger.note(index, command);
        let logged = LoggedEntry::decode(command).map_err(|error| EntryError(error.to_string()))?;
        let mut cluster = self.cluster.write();
        let before = applied(&cluster);
        let answer = cluster.apply_logged(index, &logged);
        let entry = logged.entry;
        assert_eq!(cluster.version(), ClusterVersion::CURRENT, "I11: {entry:?} was applied under the rules of an older release");
        lock(&self.ledger.storage).extend(matches!(entry, Entry::SetStorageQuota { .. } | Entry::Evicted(_)).then_some(index));
        self.ledger.gap(follows(&before, &cluster, &entry, &answer));
        cluster.check();
        Ok(answer.encode())
    }

    fn view(&self) -> Cluster {
        self.cluster.read().clone()
    }

    fn encode(state: &Cluster) -> Vec<u8> {
        state.snapshot()
    }

    fn decode(bytes: &[u8]) -> Result<Cluster, RestoreError> {
        let state = Cluster::restore(bytes).map_err(|error| RestoreError(error.to_string()))?;
        assert_eq!(state.snapshot(), bytes, "I6: a restored state differs");
        Ok(state)
    }

    fn install(&mut self, state: Cluster) {
        *self.cluster.write() = state;
    }
}
