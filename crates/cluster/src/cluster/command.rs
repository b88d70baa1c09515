//! The commands of the log, and what the state machine answers. A stored command's fields never change (`tags.rs`).

use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::identity::TenantKey;
use millrace_types::ids::{Epoch, NodeId, ReplicaId};
use millrace_types::message::{CacheDigest, Delta, Join, ModelIdentity, Role, SnapshotPage};
use millrace_types::planted::{Bug, planted};
use rkyv::{Archive, Deserialize, Serialize};

use super::members::{Member, MemberChange};
use super::{Checksum, PolicyAnswer, PolicyCommand};

/// One entry of the log.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// A node asks to be a member. Answers [`Answer::Joined`] or [`Answer::Refused`].
    ///
    /// A live incarnation under the same name is replaced: the leader proposes this only when that one may be, and else says
    /// [`Answer::Held`]. The same instance, still alive, gets the epoch that it has (its answer was lost).
    Join(Join),
    /// A node leaves on purpose. Its blocks are dropped. Answers [`Answer::Done`], or `Refused` for another incarnation.
    Leave {
        /// The node.
        node: NodeId,
        /// Its incarnation.
        epoch: Epoch,
    },
    /// The leader has heard from these nodes, or another replica from some that the leader does not hear. Answers [`Answer::Renewed`].
    Renew {
        /// Microseconds on the leader's monotonic clock since its previous renewal; 0 for the first of its term, and from others.
        /// At most [`super::RENEW_STEP_MAX_US`] of it count.
        elapsed_us: u64,
        /// Heard since then, and so renewed before leases are compared.
        nodes: Vec<(NodeId, Epoch)>,
    },
    /// An operator cordons, drains or readmits a live node. Answers [`Answer::Done`] or `Refused`.
    SetState {
        /// The node.
        node: NodeId,
        /// `Up`, `Cordoned` or `Draining`.
        state: NodeState,
    },
    /// What nodes cache now: all that came within a few milliseconds, in the order of arrival. Answers [`Answer::Deltas`].
    Deltas(Vec<Delta>),
    /// A page of everything that one node caches. Answers [`Answer::Snapshot`].
    Snapshot(SnapshotPage),
    /// A tenant and a fresh key. Answers [`Answer::Tenant`] with the key that counts, which is the first that was put.
    PutTenant {
        /// The tenant.
        name: String,
        /// 32 random bytes.
        key: TenantKey,
    },
    /// A replica says where it can be reached. Answers [`Answer::Done`] or `Refused`.
    Announce {
        /// The replica.
        replica: ReplicaId,
        /// Where.
        info: ReplicaInfo,
    },
    /// An operator changes settings, tenants or pins. Answers [`Answer::Policy`].
    Policy(PolicyCommand),
    /// What nodes say of their caches in short, in the order of arrival. Answers [`Answer::Digests`].
    Digests(Vec<CacheDigest>),
    /// A replica says what its state was after an entry, in short. Answers [`Answer::Done`].
    Checksum {
        /// The replica.
        replica: ReplicaId,
        /// What it says.
        checksum: Checksum,
    },
    /// The members change; goes with the change of the consensus layer in one entry. Answers [`Answer::Done`] or `Refused`.
    Members(MemberChange),
    /// A replica says what it is called, where it listens and which log is its own. Answers [`Answer::Done`], or `Refused` when
    /// it is no member or another log is enrolled under its number.
    Enroll {
        /// The replica.
        replica: ReplicaId,
        /// What it says; `log` is never `None`.
        member: Member,
    },
    /// An operator takes a node off the list that is dead or left, with its cordon. Answers [`Answer::Done`] or `Refused`.
    Forget {
        /// The node.
        node: NodeId,
    },
}

/// What an applied entry gives back to its proposer.
#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    /// It is so now.
    Done,
    /// Nothing was changed, and why.
    Refused(String),
    /// The node is a member.
    Joined {
        /// Its number.
        node: NodeId,
        /// Its incarnation.
        epoch: Epoch,
    },
    /// Leases were compared with log time.
    Renewed {
        /// Nodes that are dead from now on.
        expired: Vec<NodeId>,
        /// Nodes of the entry whose epoch is not current, or that are not alive: they must join again.
        stale: Vec<NodeId>,
    },
    /// For each delta, in order.
    Deltas(Vec<(NodeId, DeltaVerdict)>),
    /// For a snapshot's page.
    Snapshot(SnapshotVerdict),
    /// The tenant's key.
    Tenant(TenantKey),
    /// For a change of policy.
    Policy(PolicyAnswer),
    /// For each digest, in order.
    Digests(Vec<DigestVerdict>),
    /// A join was not even proposed, and why: a live process has that name, or it is revoked. The node may ask again.
    Held(String),
}

/// What became of a delta.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeltaVerdict {
    /// It is in the index.
    Applied {
        /// The last applied sequence number now.
        seq: u64,
    },
    /// It builds on something else than the index has: the node must send a snapshot.
    Gap {
        /// The last applied sequence number.
        last_seq: u64,
    },
    /// Its incarnation is not current or not alive: the node must join again.
    StaleEpoch,
    /// It was in the index before (its answer was lost).
    AlreadyApplied {
        /// The last applied sequence number.
        seq: u64,
    },
}

/// How a node's cache compares with the index.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum DigestVerdict {
    /// They agree.
    Same,
    /// They do not, after the same deltas: the node must send a snapshot.
    Drifted,
    /// The index lacks blocks that it had no room for, and has room now: the node must send a snapshot.
    Lacking,
    /// It says nothing: it is of the past, or the index lacks blocks and has no room.
    Skipped,
    /// Its incarnation is not current or not alive: the node must join again.
    StaleEpoch,
}

/// What became of a snapshot's page.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotVerdict {
    /// It is kept; this page is next.
    Wanted {
        /// The next page.
        page: u32,
    },
    /// It was the last: the index has the snapshot, or something newer than it.
    Applied {
        /// The last applied sequence number now.
        seq: u64,
    },
    /// It is not the page that was next, or there is no room to keep it. What was assembled is dropped: send all again.
    Restart,
    /// Its incarnation is not current or not alive: the node must join again.
    StaleEpoch,
}

/// Where a node is in its life.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// Takes requests.
    Up,
    /// Gets no new requests, by an operator's will, until readmitted. Survives the process.
    Cordoned,
    /// Gets no new requests and is about to leave.
    Draining,
    /// Its lease ended.
    Dead,
    /// It left on purpose.
    Left,
}

impl NodeState {
    /// Whether the incarnation counts: it has a lease and its blocks are indexed.
    #[must_use]
    pub const fn alive(self) -> bool {
        matches!(self, Self::Up | Self::Cordoned | Self::Draining)
    }

    /// Whether new requests may go there.
    #[must_use]
    pub fn usable(self) -> bool {
        matches!(self, Self::Up) || planted(Bug::CordonIgnored) && self.alive()
    }

    /// The word for it in logs and output.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Cordoned => "cordoned",
            Self::Draining => "draining",
            Self::Dead => "dead",
            Self::Left => "left",
        }
    }
}

/// A node that joined once.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub struct Node {
    /// Its number.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Prefill or decode.
    pub role: Role,
    /// Where its QUIC endpoint listens, `ip:port`.
    pub address: String,
    /// A random number of its process's life.
    pub instance: u128,
    /// Its process id, for the operator.
    pub pid: u32,
    /// What it serves.
    pub model: ModelIdentity,
    /// Blocks that its pool can hold.
    pub slots: u32,
    /// Its latest incarnation.
    pub epoch: Epoch,
    /// Where it is in its life.
    pub state: NodeState,
    /// An operator cordoned it: the next incarnation starts cordoned too.
    pub cordoned: bool,
    /// Log time at which it is dead if not renewed, microseconds.
    pub lease_until_us: u64,
}

/// Where a replica of the coordinator serves clients, and by which process.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ReplicaInfo {
    /// Its HTTP gateway, `ip:port`.
    pub http_address: String,
    /// Its process id, for the operator.
    pub pid: u32,
    /// A random number of its process's life.
    pub instance: u128,
}
