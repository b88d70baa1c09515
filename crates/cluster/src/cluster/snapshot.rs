//! The whole state as bytes. Equal states give equal bytes.
//!
//! | Bytes | Content |
//! |---|---|
//! | 1 | The format |
//! | 1 | The cluster version. It is an older one if the snapshot was taken while an older log was replayed. |
//! | 4 + n, seven times | A length and an archive, for each of the other fields of [`Parts`] |
//! | The rest | The blocks of the KV index |

use alloc::vec::Vec;

use millrace_types::ids::{Epoch, NodeId, ReplicaId};
use millrace_types::message::ModelIdentity;
use rkyv::{Archive, Deserialize, Serialize};

use super::adapters::{Adapters, Removed};
use super::codec::{SNAPSHOT_FORMAT, archive, from_archive};
use super::models::{Models, ModelsImage};
use super::policy::PolicyImage;
use super::settings::{SettingsImage, TenantSettings};
use super::storage::Storage;
use super::usage::{Ledger, LedgerImage};
use super::weights::Choice;
use super::{Assembly, Audit, Cluster, ClusterVersion, CodecError, Member, Node, Policy, ReplicaInfo, legacy};
use crate::holders::{Drift, Held, Holders};

/// What a snapshot has before the blocks, in order.
pub(super) struct Parts {
    pub version: ClusterVersion,
    pub image: Image,
    pub storage: Storage,
    pub settings: SettingsImage,
    pub adapters: Adapters,
    pub choices: Vec<Choice>,
    pub usage: LedgerImage,
    pub models: ModelsImage,
}

/// The nodes, replicas and policy as they are written: sorted lists, nothing that can be derived.
#[derive(Archive, Serialize, Deserialize)]
pub(super) struct Image {
    applied: u64,
    now_us: u64,
    last_epoch: Epoch,
    last_node: NodeId,
    model: Option<ModelIdentity>,
    nodes: Vec<Node>,
    policy: PolicyImage,
    replicas: Vec<(ReplicaId, ReplicaInfo)>,
    members: Vec<(ReplicaId, Member)>,
    removed: Vec<ReplicaId>,
    assemblies: Vec<Assembly>,
    holders: Vec<Held>,
    drift: Drift,
}

impl Cluster {
    /// The whole state, for a replica that lags behind the log. O(locations, sorted).
    #[must_use]
    pub fn snapshot(&self) -> Vec<u8> {
        let mut bytes = self.snapshot_head(&self.image());
        for piece in self.holders.pieces() {
            bytes.extend_from_slice(&piece);
        }
        bytes
    }

    /// The state that [`Self::snapshot`] of any release wrote.
    ///
    /// # Errors
    /// When the bytes are not a snapshot, or of a state that no log leads to.
    pub fn restore(bytes: &[u8]) -> Result<Self, CodecError> {
        let Some(rest) = bytes.strip_prefix(&[SNAPSHOT_FORMAT]) else { return legacy::read_snapshot(bytes) };
        let (version, mut rest) = rest.split_first().ok_or(CodecError::Malformed)?;

        let parts = Parts {
            version: ClusterVersion::new(*version).ok_or(CodecError::Inconsistent("an unknown cluster version"))?,
            image: from_archive(take_archive(&mut rest)?)?,
            storage: from_archive(take_archive(&mut rest)?)?,
            settings: from_archive(take_archive(&mut rest)?)?,
            adapters: from_archive(take_archive(&mut rest)?)?,
            choices: from_archive(take_archive(&mut rest)?)?,
            usage: from_archive(take_archive(&mut rest)?)?,
            models: from_archive(take_archive(&mut rest)?)?,
        };
        Self::from_parts(parts, rest)
    }

    pub(super) fn from_parts(parts: Parts, blocks: &[u8]) -> Result<Self, CodecError> {
        let image = parts.image;
        let listed = [image.nodes.len(), image.replicas.len(), image.members.len(), image.removed.len(), image.assemblies.len()];

        let mut holders = Holders::default();
        holders.read((image.drift, &image.holders), blocks)?;
        let cluster = Self {
            version: parts.version,
            applied: image.applied,
            now_us: image.now_us,
            last_epoch: image.last_epoch,
            last_node: image.last_node,
            model: image.model,
            nodes: image.nodes.into_iter().map(|node| (node.node, node)).collect(),
            policy: Policy::restore(image.policy).map_err(CodecError::Inconsistent)?,
            storage: parts.storage,
            settings: TenantSettings::restore(parts.settings),
            adapters: parts.adapters,
            removed_adapters: Removed::new(),
            adapters_changed: image.applied,
            choices: parts.choices,
            usage: Ledger::restore(parts.usage).map_err(CodecError::Inconsistent)?,
            models: Models::restore(parts.models),
            replicas: image.replicas.into_iter().collect(),
            members: image.members.into_iter().collect(),
            removed: image.removed.into_iter().collect(),
            assemblies: image.assemblies.into_iter().map(|assembly| (assembly.node, assembly)).collect(),
            holders,
            audit: Audit::default(),
        };

        let kept =
            [cluster.nodes.len(), cluster.replicas.len(), cluster.members.len(), cluster.removed.len(), cluster.assemblies.len()];
        if listed != kept {
            return Err(CodecError::Inconsistent("something is listed twice"));
        }
        // The index was compared with its digests as it was read; to count it again would take as long.
        cluster.validate_members().map_err(CodecError::Inconsistent)?;
        Ok(cluster)
    }

    /// A snapshot up to its blocks.
    fn snapshot_head(&self, image: &Image) -> Vec<u8> {
        let archives = [
            archive(image),
            archive(&self.storage),
            archive(&self.settings.image()),
            archive(&self.adapters),
            archive(&self.choices),
            archive(&self.usage.image()),
            archive(&self.models.image()),
        ];

        let mut bytes = Vec::from([SNAPSHOT_FORMAT, self.version.number()]);
        for archive in archives {
            bytes.extend_from_slice(&(archive.len() as u32).to_le_bytes());
            bytes.extend_from_slice(&archive);
        }
        bytes
    }

    fn image(&self) -> Image {
        Image {
            applied: self.applied,
            now_us: self.now_us,
            last_epoch: self.last_epoch,
            last_node: self.last_node,
            model: self.model.clone(),
            nodes: self.nodes.values().cloned().collect(),
            policy: self.policy.image(),
            replicas: self.replicas.iter().map(|(id, info)| (*id, info.clone())).collect(),
            members: self.members.iter().map(|(id, member)| (*id, member.clone())).collect(),
            removed: self.removed.iter().copied().collect(),
            assemblies: self.assemblies.values().cloned().collect(),
            holders: self.holders.held(),
            drift: self.holders.drift(),
        }
    }
}

/// Takes a length and an archive of that length from the front of `bytes`.
pub(super) fn take_archive<'a>(bytes: &mut &'a [u8]) -> Result<&'a [u8], CodecError> {
    let (len, rest) = bytes.split_first_chunk().ok_or(CodecError::Malformed)?;
    let (archive, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize).ok_or(CodecError::Malformed)?;
    *bytes = rest;
    Ok(archive)
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use millrace_types::layout::{KvDtype, KvLayout, KvParts};
    use millrace_types::message::Role;

    use super::*;
    use crate::cluster::{LEASE_US, NodeState};
    use crate::holders::HoldersError;

    #[test]
    fn refused_blocks_are_remembered_and_duplicates_are_not_a_state() {
        let layout =
            KvLayout { layers: 1, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 8, block_tokens: 16, dtype: KvDtype::F32 };
        let model = ModelIdentity { name: "m".into(), weights: [0; 32], tokenizer: [0; 32], layout };
        let (id, epoch, state) = (NodeId(1), Epoch(1), NodeState::Up);
        let node = |name: &str| Node {
            node: id,
            name: name.into(),
            role: Role::Decode,
            address: "a".into(),
            instance: 1,
            pid: 1,
            model: model.clone(),
            slots: 2,
            epoch,
            state,
            cordoned: false,
            lease_until_us: LEASE_US,
        };
        let block = [1; 16];
        let held = || Held { node: id, seq: 4, refused: 3, blocks: 1, digest: u128::from_le_bytes(block), drifted: true };
        let image = |nodes, holders| {
            let (policy, replicas, assemblies) = (Policy::default().image(), Vec::new(), Vec::new());
            let (members, removed) = (Vec::new(), Vec::new());
            Image {
                applied: 9,
                now_us: 0,
                last_epoch: epoch,
                last_node: id,
                model: Some(model.clone()),
                nodes,
                policy,
                replicas,
                members,
                removed,
                assemblies,
                holders,
                drift: Drift { found: 2, repaired: 1 },
            }
        };
        let bytes = |image: &Image| {
            let empty = Cluster::new();
            [&empty.snapshot_head(image)[..], &block, &[1, 0], &[0, 0]].concat()
        };
        let whole = bytes(&image(vec![node("x")], vec![held()]));
        let cluster = Cluster::restore(&whole).unwrap();
        assert_eq!(cluster.holders().tally(id).unwrap().refused, 3);
        assert_eq!(cluster.holders().drift(), Drift { found: 2, repaired: 1 });
        assert_eq!(cluster.snapshot(), whole);
        let restored = |image: &Image| Cluster::restore(&bytes(image)).unwrap_err();
        let twice = restored(&image(vec![node("x"), node("y")], vec![held()]));
        assert_eq!(twice, CodecError::Inconsistent("something is listed twice"));
        assert_eq!(restored(&image(vec![node("x")], vec![held(), held()])), CodecError::Index(HoldersError::Twice));
        let lost = Held { blocks: 2, ..held() };
        assert_eq!(restored(&image(vec![node("x")], vec![lost])), CodecError::Index(HoldersError::Digest(id)));
        assert_eq!(Cluster::restore(&whole[..whole.len() - 1]).unwrap_err(), CodecError::Index(HoldersError::Truncated));
        let mut policy = Policy::default();
        policy.outdate_pins(10);
        let ahead = Image { policy: policy.image(), ..image(vec![node("x")], vec![held()]) };
        assert!(matches!(restored(&ahead), CodecError::Inconsistent(_)), "more changes than entries");
    }
}
