//! Log entry format 4: an archive of a whole enum of commands.
//!
//! The layout of such an archive depends on every variant, so these enums are frozen copies, and the current ones are free to grow. The
//! types inside the variants are shared, since the tagged formats store them too.

use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::identity::TenantKey;
use millrace_types::ids::{BlockHash, Epoch, NodeId, ReplicaId};
use millrace_types::message::{CacheDigest, Delta, Join, SnapshotPage};
use rkyv::{Archive, Deserialize, Serialize};

use crate::cluster::{
    self as current, ApiKeyDigest, Checksum, CodecError, Entry, Limits, LimitsChange, Member, NodeState, ReplicaInfo, codec,
};

pub(in crate::cluster) const FORMAT: u8 = 4;

pub(super) fn read(archive: &[u8]) -> Result<Entry, CodecError> {
    let command: Command = codec::from_archive(archive)?;
    Ok(Entry::Command(command.convert()))
}

#[derive(Archive, Serialize, Deserialize)]
enum Command {
    Join(Join),
    Leave { node: NodeId, epoch: Epoch },
    Renew { elapsed_us: u64, nodes: Vec<(NodeId, Epoch)> },
    SetState { node: NodeId, state: NodeState },
    Deltas(Vec<Delta>),
    Snapshot(SnapshotPage),
    PutTenant { name: String, key: TenantKey },
    Announce { replica: ReplicaId, info: ReplicaInfo },
    Policy(PolicyCommand),
    Digests(Vec<CacheDigest>),
    Checksum { replica: ReplicaId, checksum: Checksum },
    Members(MemberChange),
    Enroll { replica: ReplicaId, member: Member },
    Forget { node: NodeId },
}

#[derive(Archive, Serialize, Deserialize)]
enum PolicyCommand {
    SetConfig { if_version: Option<u64>, set: Vec<(String, Option<u64>)> },
    CreateTenant { name: String, key: TenantKey, api_key: Option<ApiKeyDigest>, limits: Limits },
    RotateKey { name: String, api_key: ApiKeyDigest, keep: bool },
    DeleteTenant { name: String },
    Pin { tenant: String, label: String, names: Vec<BlockHash>, ttl_us: Option<u64> },
    Unpin { pin: u64 },
    ChangeLimits { name: String, limits: LimitsChange },
}

#[derive(Archive, Serialize, Deserialize)]
enum MemberChange {
    Add { replica: ReplicaId, name: String, address: String },
    Promote { replica: ReplicaId },
    Remove { replica: ReplicaId },
    Replace { old: ReplicaId, new: ReplicaId },
}

impl Command {
    fn convert(self) -> current::Command {
        match self {
            Self::Join(join) => current::Command::Join(join),
            Self::Leave { node, epoch } => current::Command::Leave { node, epoch },
            Self::Renew { elapsed_us, nodes } => current::Command::Renew { elapsed_us, nodes },
            Self::SetState { node, state } => current::Command::SetState { node, state },
            Self::Deltas(deltas) => current::Command::Deltas(deltas),
            Self::Snapshot(page) => current::Command::Snapshot(page),
            Self::PutTenant { name, key } => current::Command::PutTenant { name, key },
            Self::Announce { replica, info } => current::Command::Announce { replica, info },
            Self::Policy(command) => current::Command::Policy(command.convert()),
            Self::Digests(digests) => current::Command::Digests(digests),
            Self::Checksum { replica, checksum } => current::Command::Checksum { replica, checksum },
            Self::Members(change) => current::Command::Members(change.convert()),
            Self::Enroll { replica, member } => current::Command::Enroll { replica, member },
            Self::Forget { node } => current::Command::Forget { node },
        }
    }
}

impl PolicyCommand {
    fn convert(self) -> current::PolicyCommand {
        match self {
            Self::SetConfig { if_version, set } => current::PolicyCommand::SetConfig { if_version, set },
            Self::CreateTenant { name, key, api_key, limits } => {
                current::PolicyCommand::CreateTenant { name, key, api_key, limits }
            }
            Self::RotateKey { name, api_key, keep } => current::PolicyCommand::RotateKey { name, api_key, keep },
            Self::DeleteTenant { name } => current::PolicyCommand::DeleteTenant { name },
            Self::Pin { tenant, label, names, ttl_us } => current::PolicyCommand::Pin { tenant, label, names, ttl_us },
            Self::Unpin { pin } => current::PolicyCommand::Unpin { pin },
            Self::ChangeLimits { name, limits } => current::PolicyCommand::ChangeLimits { name, limits },
        }
    }
}

impl MemberChange {
    fn convert(self) -> current::MemberChange {
        match self {
            Self::Add { replica, name, address } => current::MemberChange::Add { replica, name, address },
            Self::Promote { replica } => current::MemberChange::Promote { replica },
            Self::Remove { replica } => current::MemberChange::Remove { replica },
            Self::Replace { old, new } => current::MemberChange::Replace { old, new },
        }
    }
}
