//! The task that drives a replica's duties. What they are is in [`millrace_control::drive::Duties`].

use std::time::Instant;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use millrace_cluster::cluster::{Member, ReplicaInfo};
use millrace_control::drive::{self, DutiesInput, DutiesOutput, DutiesSetup, LogStatus};
use millrace_control::gateway::Gateway;
use millrace_control::quarantine::Quarantined;
use millrace_net::shutdown::Shutdown;
use millrace_types::identity::TenantKey;
use tokio::time::sleep_until;

use crate::admin::MEMBER_WAIT_MAX;
use crate::admin::peers::PeerRequest;
use crate::config::ReplicaConfig;
use crate::propose::Proposer;
use millrace_log::Role;

/// One replica's duties.
pub struct Duties {
    proposer: Proposer,
    config: ReplicaConfig,
    /// Where this replica can be reached.
    info: ReplicaInfo,
}

impl Duties {
    /// Duties of the replica that proposes through `proposer`.
    #[must_use]
    pub fn new(proposer: Proposer, config: ReplicaConfig, info: ReplicaInfo) -> Self {
        Self { proposer, config, info }
    }

    /// Does them until shutdown.
    pub async fn run(self, gateway: Gateway, shutdown: Shutdown) {
        let mut duties = drive::Duties::new(Instant::now(), gateway, DutiesSetup::new(self.info.clone(), new_tenant_key));
        let (mut proposals, mut shares) = (FuturesUnordered::new(), FuturesUnordered::new());
        loop {
            let input = tokio::select! {
                () = sleep_until(duties.deadline().into()) => DutiesInput::Tick(self.status()),
                Some(answer) = proposals.next() => DutiesInput::Proposed(answer),
                Some(()) = shares.next() => DutiesInput::Shared,
                _ = shutdown.wait() => return,
            };
            duties.feed(Instant::now(), input);
            while let Some(output) = duties.poll_output() {
                match output {
                    DutiesOutput::Propose(entry) => proposals.push(self.proposer.propose_entry(entry)),
                    DutiesOutput::Share(list) => shares.push(self.share(list)),
                    DutiesOutput::Stop => self.proposer.raft.shutdown(),
                }
            }
        }
    }

    /// A replica that misses the list gets the next one.
    async fn share(&self, list: Vec<Quarantined>) {
        let query = PeerRequest::Quarantine { requests: list }.encode();
        let others = self.proposer.roster.others().into_keys();
        join_all(others.map(|id| self.proposer.replicas.query(id, query.clone(), MEMBER_WAIT_MAX))).await;
    }

    fn status(&self) -> LogStatus {
        let (raft, mut status) = (self.proposer.raft.status(), LogStatus::default());
        status.is_leader = raft.role == Role::Leader;
        status.has_leader = raft.leader.is_some();
        status.is_disk_full = raft.disk_full;
        status.member = raft.members.contains(self.proposer.me.0).then(|| {
            let address = self.config.address(&self.proposer.cluster.read());
            Member { name: self.config.flags.name.clone(), address, log: Some(raft.log) }
        });
        status
    }
}

pub(crate) fn new_tenant_key() -> TenantKey {
    TenantKey(rand::random())
}
