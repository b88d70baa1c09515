//! The replicated state of the cluster, as this replica has applied it. The raft thread writes it; everybody else reads.

use std::sync::Arc;

use millrace_cluster::cluster::{Cluster, Entry, LoggedEntry};
use millrace_control::cluster_lock::ClusterLock;

use millrace_log::{EntryError, RestoreError, StateMachine};

use crate::journal::Journal;

/// The applied state. Hold the lock for a computation, never across an await.
pub type SharedCluster = Arc<ClusterLock>;

/// Applies the log to the shared state.
pub struct Replicated {
    cluster: SharedCluster,
    journal: Option<Arc<Journal>>,
}

impl Replicated {
    /// A machine that writes to `cluster`, which nobody else may write.
    #[must_use]
    pub fn new(cluster: SharedCluster) -> Self {
        Self { cluster, journal: None }
    }

    /// Tells `journal` of operators' evictions.
    pub(crate) fn with_journal(self, journal: Arc<Journal>) -> Self {
        Self { journal: Some(journal), ..self }
    }
}

impl StateMachine for Replicated {
    type State = Cluster;

    fn apply(&mut self, index: u64, command: &[u8]) -> Result<Vec<u8>, EntryError> {
        let logged = LoggedEntry::decode(command).map_err(|error| EntryError(foreign(&error)))?;
        if let (Some(journal), Entry::Evicted(eviction)) = (&self.journal, &logged.entry) {
            journal.cache.deleted(&eviction.what);
        }
        let answer = self.cluster.write().apply_logged(index, &logged);
        Ok(answer.encode())
    }

    fn view(&self) -> Cluster {
        self.cluster.read().clone()
    }

    fn encode(state: &Cluster) -> Vec<u8> {
        state.snapshot()
    }

    fn decode(bytes: &[u8]) -> Result<Cluster, RestoreError> {
        Cluster::restore(bytes).map_err(|error| RestoreError(foreign(&error)))
    }

    fn install(&mut self, state: Cluster) {
        let old = std::mem::replace(&mut *self.cluster.write(), state);
        // To free millions of blocks takes a while, for which the log is not to wait; where the system gives no thread, it does.
        drop(std::thread::Builder::new().spawn(move || drop(old)));
    }
}

/// What is in a log was whole when it was written, and its checksums are right: another version wrote it.
fn foreign(error: &impl std::error::Error) -> String {
    format!("{error}; start the version of the coordinator that wrote it")
}

#[cfg(test)]
mod tests {
    use millrace_cluster::cluster::{self, Answer, Command};
    use millrace_types::identity::TenantKey;

    use super::*;

    #[test]
    fn commands_apply_and_one_of_another_version_is_not_skipped() {
        let cluster = SharedCluster::default();
        let mut machine = Replicated::new(cluster.clone());
        let put = Command::PutTenant { name: "t".into(), key: TenantKey([3; 32]) };
        let answer = cluster::decode_answer(&machine.apply(1, &put.encode()).unwrap()).unwrap();
        assert_eq!(answer, Answer::Tenant(TenantKey([3; 32])));
        let older = [&[1][..], &put.encode()[1..]].concat();
        let error = machine.apply(2, &older).unwrap_err().to_string();
        assert!(error.starts_with("format 1, ") && error.contains("start the version"), "{error}");
        let bytes = Replicated::encode(&machine.view());
        let copy = SharedCluster::default();
        let mut other = Replicated::new(copy.clone());
        assert!(Replicated::decode(&bytes[..bytes.len() - 1]).is_err());
        other.install(Replicated::decode(&bytes).unwrap());
        assert_eq!(copy.read().tenant("t"), Some(&TenantKey([3; 32])));
    }
}
