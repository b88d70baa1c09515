//! What a replica does by itself, again and again: the leader renews the leases of nodes that it hears, forgets those that are gone
//! and makes sure that the default tenant exists; every replica speaks for nodes that the leader does not hear, says where it can be reached
//! and what its state comes to, and stops when a majority says otherwise.

use std::time::{Duration, Instant};

use millrace_control::forget::{Forgetting, Retention};
use millrace_control::leases::Leases;
use millrace_core::cluster::{Answer, Command, Member, ReplicaInfo};
use millrace_core::identity::TenantKey;
use millrace_net::shutdown::Shutdown;
use tokio::time::MissedTickBehavior;
use tracing::{debug, error, info, warn};

use crate::config::ReplicaConfig;
use crate::dispatch::DEFAULT_TENANT;
use crate::propose::{NoAnswer, Proposer};
use millrace_log::Role;

/// How often a replica looks whether there is something to do.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// One replica's duties.
pub struct Duties {
    proposer: Proposer,
    config: ReplicaConfig,
    /// Where this replica can be reached.
    info: ReplicaInfo,
    leases: Leases,
    forgetting: Forgetting,
    /// The entry of the last checksum that was told.
    told: u64,
}

impl Duties {
    /// Duties of the replica that proposes through `proposer`.
    #[must_use]
    pub fn new(proposer: Proposer, config: ReplicaConfig, info: ReplicaInfo) -> Self {
        let leases = Leases::new(proposer.cluster.clone(), proposer.nodes.table.clone());
        let forgetting = Forgetting::new(proposer.cluster.clone(), proposer.nodes.table.clone(), Retention::default());
        Self { proposer, config, info, leases, forgetting, told: 0 }
    }

    /// Does them until shutdown.
    pub async fn run(mut self, shutdown: Shutdown) {
        let mut look = tokio::time::interval(LOOK_INTERVAL);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = look.tick() => {}
                _ = shutdown.wait() => return,
            }
            if let Err(error) = self.look(Instant::now()).await {
                debug!(%error, "a duty waits");
            }
        }
    }

    async fn look(&mut self, now: Instant) -> Result<(), NoAnswer> {
        let status = self.proposer.raft.status();
        if status.role == Role::Leader {
            ensure_default_tenant(&self.proposer).await?;
            self.renew(now).await?;
        } else {
            self.leases.follow();
            self.forgetting.follow();
        }
        self.stop_if_differing();
        // While its disk is full a replica would not see that it was heard, and go on saying the same.
        if status.leader.is_some() && !status.disk_full {
            self.enroll().await?;
            self.announce().await?;
            self.vouch(now).await?;
            self.tell_checksum().await?;
        }
        Ok(())
    }

    /// A state that is not the majority's is a defect of this replica's memory, disk or program. It must not serve, vote or be copied.
    fn stop_if_differing(&self) {
        if let Some(entry) = self.proposer.cluster.read().audit().differs_at() {
            error!(entry, "the state of this replica is not that of the majority: it stops");
            self.proposer.raft.shutdown();
        }
    }

    /// After each renewal all replicas say what their state came to after it.
    async fn tell_checksum(&mut self) -> Result<(), NoAnswer> {
        let (newest, replicas) = {
            let cluster = self.proposer.cluster.read();
            (cluster.audit().newest(), cluster.replicas().count())
        };
        let Some(checksum) = newest.filter(|newest| newest.index > self.told && replicas > 1) else { return Ok(()) };
        self.told = checksum.index;
        self.proposer.propose(&Command::Checksum { replica: self.proposer.me, checksum }).await.map(drop)
    }

    async fn renew(&mut self, now: Instant) -> Result<(), NoAnswer> {
        let Some(renewal) = self.leases.renew(now) else { return Ok(()) };
        let answer = self.proposer.propose(&renewal.command()).await?;
        self.leases.renewed(&renewal, &answer);
        for command in self.forgetting.due(Instant::now()) {
            self.proposer.propose(&command).await?;
        }
        Ok(())
    }

    async fn vouch(&self, now: Instant) -> Result<(), NoAnswer> {
        let Some(renewal) = self.leases.vouch(now) else { return Ok(()) };
        self.proposer.propose(&renewal.command()).await.map(drop)
    }

    /// Says which log is this replica's, and where it listens.
    async fn enroll(&self) -> Result<(), NoAnswer> {
        let (me, status) = (self.proposer.me, self.proposer.raft.status());
        let address = self.config.address(&self.proposer.cluster.read());
        let member = Member { name: self.config.flags.name.clone(), address, log: Some(status.log) };
        if !status.members.contains(me.0) || self.proposer.cluster.read().member(me) == Some(&member) {
            return Ok(());
        }
        match self.proposer.propose(&Command::Enroll { replica: me, member }).await? {
            Answer::Done => info!("enrolled"),
            other => warn!(?other, "this replica cannot be enrolled"),
        }
        Ok(())
    }

    async fn announce(&self) -> Result<(), NoAnswer> {
        let me = self.proposer.me;
        if self.proposer.cluster.read().replicas().any(|(id, info)| id == me && *info == self.info) {
            return Ok(());
        }
        let command = Command::Announce { replica: me, info: self.info.clone() };
        match self.proposer.propose(&command).await? {
            Answer::Done => info!(http = self.info.http_address, "announced"),
            other => warn!(?other, "this replica cannot be announced"),
        }
        Ok(())
    }
}

/// Creates the default tenant unless this replica knows it. Any replica may: the log keeps the first key.
pub(crate) async fn ensure_default_tenant(proposer: &Proposer) -> Result<(), NoAnswer> {
    if proposer.cluster.read().tenant(DEFAULT_TENANT).is_some() {
        return Ok(());
    }
    let key = TenantKey(rand::random());
    match proposer.propose(&Command::PutTenant { name: DEFAULT_TENANT.into(), key }).await? {
        Answer::Tenant(_) => info!(tenant = DEFAULT_TENANT, "tenant exists"),
        other => warn!(?other, "the default tenant cannot be made"),
    }
    Ok(())
}
