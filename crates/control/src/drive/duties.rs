//! What a replica does unasked, in rounds.
//!
//! A round is a list of duties, each of which proposes at most one entry and waits for its answer. A proposal that fails ends the round,
//! and the next one starts from the top. A new duty is a variant of `Duty`, an arm of `Duties::perform` and a place in a list.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::{Answer, ClusterVersion, Command, Entry, Member, ReplicaInfo};
use millrace_types::ids::{BlockHash, NodeId};
use tracing::{debug, error, info, warn};

use super::{NewTenantKey, Proposed, missing_default_tenant};
use crate::forget::{Forgetting, Retention};
use crate::gateway::Gateway;
use crate::leases::{LOG, Leases, Renewal};
use crate::quarantine::Quarantined;
use crate::types::DEFAULT_TENANT;

/// Between the starts of two rounds, unless the first takes longer.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);

const LEADER_DUTIES: [Duty; 3] = [Duty::RaiseVersion, Duty::CreateDefaultTenant, Duty::RenewLeases];
const REPLICA_DUTIES: [Duty; 5] = [Duty::Enroll, Duty::Announce, Duty::Vouch, Duty::ReportChecksum, Duty::ChooseWeights];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Duty {
    /// Raise the cluster version of a new log, or of one that an older release wrote.
    RaiseVersion,
    CreateDefaultTenant,
    /// Renew the leases of the nodes that the leader hears.
    RenewLeases,
    /// Take a node off the list. These follow a renewal, when the applied state is current.
    Forget(NodeId),
    /// Say which log is this replica's, and where it listens.
    Enroll,
    /// Say where this replica serves clients.
    Announce,
    /// Renew the leases of nodes that this replica hears and the leader does not.
    Vouch,
    /// Say what the state came to after the last renewal, so that the replicas can compare.
    ReportChecksum,
    /// Record which weights serve, and switch them in a rollout.
    ChooseWeights,
}

/// What a replica knows of its log.
#[derive(Clone, Debug, Default)]
pub struct LogStatus {
    /// This replica leads.
    pub is_leader: bool,
    /// This or another replica leads.
    pub has_leader: bool,
    /// The log's disk is full.
    pub is_disk_full: bool,
    /// What the log should list for this replica; `None` while it is no member.
    pub member: Option<Member>,
}

/// What the duties of a replica start with.
#[derive(Clone, Debug)]
pub struct DutiesSetup {
    /// Where the replica serves clients.
    pub info: ReplicaInfo,
    /// For the default tenant.
    pub new_tenant_key: NewTenantKey,
    /// How long nodes that are gone stay listed.
    pub retention: Retention,
}

impl DutiesSetup {
    /// With the default retention.
    pub fn new(info: ReplicaInfo, new_tenant_key: NewTenantKey) -> Self {
        Self { info, new_tenant_key, retention: Retention::default() }
    }
}

/// What happens to the duties.
#[derive(Debug)]
pub enum DutiesInput {
    /// The deadline has passed. Ticks go on while a proposal waits.
    Tick(LogStatus),
    /// The answer to [`DutiesOutput::Propose`].
    Proposed(Proposed),
    /// Every other replica has taken the list of [`DutiesOutput::Share`], or does not answer.
    Shared,
}

/// What the driver has to do.
#[derive(Debug, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "one lives at a time")]
pub enum DutiesOutput {
    /// Propose this and feed the answer. No other proposal follows before that.
    Propose(Entry),
    /// Give this to the other replicas' [quarantine](crate::quarantine::Quarantine::learn), and feed [`DutiesInput::Shared`].
    Share(Vec<Quarantined>),
    /// Stop the log: this replica's state is not the majority's, so it must not serve, vote or be copied.
    Stop,
}

/// The duties of one replica.
pub struct Duties {
    gateway: Gateway,
    setup: DutiesSetup,
    leases: Leases,
    forgetting: Forgetting,
    status: LogStatus,
    /// What is left of this round.
    round: VecDeque<Duty>,
    /// The duty whose proposal awaits its answer.
    awaited: Option<Duty>,
    /// The proposal of [`Duty::RenewLeases`].
    renewal: Option<Renewal>,
    /// Log index of the last checksum that was reported.
    checksum_index: u64,
    /// The entries of the quarantine that are on their way to the other replicas.
    sharing: Option<Vec<BlockHash>>,
    next_tick: Instant,
    outputs: VecDeque<DutiesOutput>,
}

impl Duties {
    /// The duties of the replica that has this gateway. The first round is due at once.
    pub fn new(now: Instant, gateway: Gateway, setup: DutiesSetup) -> Self {
        Self {
            leases: Leases::new(gateway.cluster.clone(), gateway.nodes.clone()),
            forgetting: Forgetting::new(gateway.cluster.clone(), gateway.nodes.clone(), setup.retention),
            gateway,
            setup,
            status: LogStatus::default(),
            round: VecDeque::new(),
            awaited: None,
            renewal: None,
            checksum_index: 0,
            sharing: None,
            next_tick: now,
            outputs: VecDeque::new(),
        }
    }

    /// Takes an input.
    pub fn feed(&mut self, now: Instant, input: DutiesInput) {
        match input {
            DutiesInput::Tick(status) => self.on_tick(now, status),
            DutiesInput::Proposed(answer) => self.on_proposed(now, answer),
            DutiesInput::Shared => self.gateway.routing.quarantine.shared(&self.sharing.take().unwrap_or_default()),
        }
        while self.awaited.is_none()
            && let Some(duty) = self.round.pop_front()
        {
            if let Some(entry) = self.perform(now, duty) {
                self.awaited = Some(duty);
                self.outputs.push_back(DutiesOutput::Propose(entry));
            }
        }
    }

    /// The next thing to do.
    pub fn poll_output(&mut self) -> Option<DutiesOutput> {
        self.outputs.pop_front()
    }

    /// When to feed [`DutiesInput::Tick`].
    pub fn deadline(&self) -> Instant {
        self.next_tick
    }

    fn on_tick(&mut self, now: Instant, status: LogStatus) {
        (self.status, self.next_tick) = (status, now + ROUND_INTERVAL);
        let applied = self.gateway.cluster.read().applied();
        self.gateway.routing.quarantine.watch_log(now, applied);
        self.gateway.watch_leases(now);
        self.gateway.watch_outage(now);
        self.gateway.watch_weights();
        self.gateway.look_after_pauses(now);
        if self.sharing.is_none()
            && let Some(list) = self.gateway.routing.quarantine.due(now)
        {
            self.sharing = Some(list.iter().filter(|entry| entry.left_ms > 0).map(|entry| BlockHash(entry.key)).collect());
            self.outputs.push_back(DutiesOutput::Share(list));
        }
        if let Some(entry) = self.gateway.cluster.read().audit().differs_at() {
            error!(target: LOG, entry, "the state of this replica is not that of the majority: it stops");
            return self.outputs.push_back(DutiesOutput::Stop);
        }
        if self.awaited.is_none() {
            self.begin_round();
        }
    }

    fn begin_round(&mut self) {
        if self.status.is_leader {
            self.round.extend(LEADER_DUTIES);
        } else {
            self.leases.follow();
            self.forgetting.follow();
        }
        // A replica with a full disk would not apply its own entries, and would propose them again and again.
        if self.status.has_leader && !self.status.is_disk_full {
            self.round.extend(REPLICA_DUTIES);
        }
    }

    /// The entry that a duty proposes now, if any.
    fn perform(&mut self, now: Instant, duty: Duty) -> Option<Entry> {
        let (cluster, replica) = (&self.gateway.cluster, self.gateway.me);
        let command = match duty {
            Duty::RaiseVersion => {
                let is_behind = cluster.read().version() < ClusterVersion::CURRENT;
                return is_behind.then_some(Entry::RaiseVersion { to: ClusterVersion::CURRENT.number() });
            }
            Duty::ChooseWeights => return self.gateway.weights_entry(),
            Duty::CreateDefaultTenant => missing_default_tenant(cluster, self.setup.new_tenant_key)?,
            Duty::RenewLeases => self.renewal.insert(self.leases.renew(now)?).command(),
            Duty::Forget(node) => Command::Forget { node },
            Duty::Enroll => {
                let member = self.status.member.as_ref().filter(|member| cluster.read().member(replica) != Some(member))?;
                Command::Enroll { replica, member: member.clone() }
            }
            Duty::Announce => {
                let is_listed = cluster.read().replicas().any(|listed| listed == (replica, &self.setup.info));
                (!is_listed).then(|| Command::Announce { replica, info: self.setup.info.clone() })?
            }
            Duty::Vouch => self.leases.vouch(now)?.command(),
            Duty::ReportChecksum => {
                let cluster = cluster.read();
                let newest = cluster.audit().newest().filter(|newest| newest.index > self.checksum_index);
                let checksum = newest.filter(|_| cluster.replicas().count() > 1)?;
                self.checksum_index = checksum.index;
                Command::Checksum { replica, checksum }
            }
        };
        Some(Entry::Command(command))
    }

    fn on_proposed(&mut self, now: Instant, answer: Proposed) {
        match (self.awaited.take().expect("a duty has proposed"), answer) {
            (duty, Err(error)) => {
                debug!(target: LOG, ?duty, %error, "a duty waits");
                self.round.clear();
            }
            (Duty::RenewLeases, Ok(answer)) => self.on_renewed(now, &answer),
            (Duty::RaiseVersion, Ok(_)) => {
                info!(target: "coordinator::upgrade", version = %self.gateway.cluster.read().version(), "cluster version raised");
            }
            (Duty::CreateDefaultTenant, Ok(Answer::Tenant(_))) => info!(target: LOG, tenant = DEFAULT_TENANT, "tenant exists"),
            (Duty::CreateDefaultTenant, Ok(other)) => warn!(target: LOG, ?other, "the default tenant cannot be made"),
            (Duty::Enroll, Ok(Answer::Done)) => info!(target: LOG, "enrolled"),
            (Duty::Enroll, Ok(other)) => warn!(target: LOG, ?other, "this replica cannot be enrolled"),
            (Duty::Announce, Ok(Answer::Done)) => info!(target: LOG, http = self.setup.info.http_address, "announced"),
            (Duty::Announce, Ok(other)) => warn!(target: LOG, ?other, "this replica cannot be announced"),
            (Duty::Forget(_) | Duty::Vouch | Duty::ReportChecksum | Duty::ChooseWeights, Ok(_)) => {}
        }
    }

    fn on_renewed(&mut self, now: Instant, answer: &Answer) {
        self.leases.renewed(&self.renewal.take().expect("a renewal was proposed"), answer);
        for command in self.forgetting.due(now).into_iter().rev() {
            let Command::Forget { node } = command else { unreachable!("forgetting proposes {command:?}") };
            self.round.push_front(Duty::Forget(node));
        }
    }
}
