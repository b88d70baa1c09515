//! The leader's task that raises the cluster version. The rule is [`millrace_core::cluster::Cluster::next_version`].

use std::time::Duration;

use millrace_core::version::Version;
use millrace_log::Role;
use millrace_net::shutdown::Shutdown;
use tokio::time::{sleep, timeout};

use crate::propose::{COMMIT_WAIT_MAX, Proposer};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Runs until the cluster version is the newest that `own`, this process's protocol, defines, or until shutdown.
pub async fn run(proposer: Proposer, own: Version, shutdown: Shutdown) {
    while proposer.cluster.read().version() < own.for_log() && !shutdown.has_begun() {
        if let Some(entry) = next_entry(&proposer)
            && let Ok(Ok(_)) = timeout(COMMIT_WAIT_MAX, proposer.raft.propose(entry)).await
        {
            tracing::info!(version = %proposer.cluster.read().version(), "cluster version raised");
        }
        sleep(CHECK_INTERVAL).await;
    }
}

fn next_entry(proposer: &Proposer) -> Option<Vec<u8>> {
    if proposer.raft.status().role != Role::Leader {
        return None;
    }
    let versions = proposer.member_versions();
    let cluster = proposer.cluster.read();
    cluster.encode_entry(&cluster.next_version(versions)?).ok()
}
