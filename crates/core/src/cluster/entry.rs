//! Log entries, and the replicated cluster version that decides which of them may be written and in which format.
//!
//! The version only rises, and only when every coordinator supports the new one. Until then the log and its snapshots stay
//! readable by the older release. Beyond 3 it rises only with the first entry that needs it.

use alloc::string::String;
use alloc::vec::Vec;

use super::codec::{self, TAGGED_VERSION};
use super::usage::Report;
use super::weights::{ModelKey, WeightsChange};
use super::{AdapterChange, Answer, Cluster, CodecError, Command, Eviction, KeyChange, PolicyAnswer, TenantSetting};
use crate::kinds::{KindError, Kinds, TooNew};
use crate::version::Version;

/// One entry of the replicated log.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Entry {
    /// A command that every version knows.
    Command(Command),
    /// Raises the cluster version. A lower number changes nothing.
    RaiseVersion {
        /// The new version's number.
        to: u8,
    },
    /// Sets how much a tenant may use of each storage tier.
    SetStorageQuota {
        /// Its name.
        tenant: String,
        /// 0 for the nodes' default.
        bytes: u64,
    },
    /// Records an eviction for the nodes that missed it.
    Evicted(Eviction),
    /// Changes settings of a tenant, and raises the cluster version to 4.
    SetTenantSettings {
        /// Its name.
        tenant: String,
        /// Those that change; 0 is the default.
        values: Vec<(TenantSetting, u64)>,
    },
    /// Adds or removes a LoRA adapter, and raises the cluster version to 4.
    Adapters(AdapterChange),
    /// Records which weights serve a model, and raises the cluster version to 6.
    #[doc(hidden)]
    Weights(ModelKey, WeightsChange),
    /// Adds what a gateway has counted, and raises the cluster version to 7.
    #[doc(hidden)]
    Usage(Report),
    /// Adds or revokes one API key of a tenant, and raises the cluster version to 7.
    #[doc(hidden)]
    Keys(String, KeyChange),
}

/// Why an entry cannot be read. A replica stops at a committed entry that it cannot read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UnreadableEntry {
    /// The format is unknown, or a limit is exceeded.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// The kind is unknown, or its archive is invalid.
    #[error(transparent)]
    Kind(#[from] KindError),
    /// The entry sets a version that this build does not support.
    #[error("the cluster version is {0}, but this release supports {min} to {max}", min = Version::MIN, max = Version::MAX)]
    Version(u8),
}

impl Entry {
    /// Validates and reads an entry of any supported format.
    ///
    /// # Errors
    /// [`UnreadableEntry`].
    pub fn decode(bytes: &[u8]) -> Result<Self, UnreadableEntry> {
        if bytes.first() != Some(&TAGGED_VERSION) {
            return Ok(Self::Command(codec::decode_command(bytes)?));
        }
        let (tag, archive) = codec::split_tagged(bytes)?;
        let entry = Self::read(tag, &archive)?;
        match &entry {
            Self::Command(command) => codec::check_bounds(command)?,
            Self::RaiseVersion { to } => _ = Version::new(*to).ok_or(UnreadableEntry::Version(*to))?,
            Self::SetStorageQuota { .. } | Self::SetTenantSettings { .. } | Self::Adapters(_) | Self::Weights(..) => {}
            Self::Usage(_) | Self::Keys(..) => {}
            Self::Evicted(eviction) => codec::check_eviction(eviction)?,
        }
        Ok(entry)
    }
}

impl Cluster {
    /// The cluster version, which every coordinator supported when it was set.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.version
    }

    /// The entry that raises the version as far as is safe, if any.
    ///
    /// `members` gives the newest version of each voter and learner. `None` stands for an unreachable one, which blocks the
    /// upgrade because it may still run the older release.
    pub fn next_version(&self, members: impl IntoIterator<Item = Option<Version>>) -> Option<Entry> {
        let common = members.into_iter().min().flatten()?.for_log();
        (common > self.version).then_some(Entry::RaiseVersion { to: common.number() })
    }

    /// Encodes a command in the format of the cluster version.
    #[must_use]
    pub fn encode_command(&self, command: &Command) -> Vec<u8> {
        if self.version < Version::V3 { codec::untagged(command) } else { codec::tagged(command) }
    }

    /// Encodes an answer in the format of the cluster version.
    #[must_use]
    pub fn encode_answer(&self, answer: &Answer) -> Vec<u8> {
        if self.version < Version::V3 { codec::untagged(answer) } else { codec::tagged(answer) }
    }

    /// Encodes an entry for proposal.
    ///
    /// # Errors
    /// [`TooNew`] until the cluster version has reached the one that introduced the entry's kind.
    pub fn encode_entry(&self, entry: &Entry) -> Result<Vec<u8>, TooNew> {
        entry.allowed_at(self.version)?;
        Ok(match entry {
            Entry::Command(command) => self.encode_command(command),
            _ => codec::tagged(entry),
        })
    }

    /// [`Self::encode_entry`], but an entry that raises the version itself is allowed once all `members` support it. They are
    /// given as for [`Self::next_version`].
    ///
    /// # Errors
    /// [`TooNew`] while a coordinator may be unable to read the entry.
    pub fn encode_change(&self, entry: &Entry, members: impl IntoIterator<Item = Option<Version>>) -> Result<Vec<u8>, TooNew> {
        let is_common = members.into_iter().min().flatten().is_some_and(|common| entry.allowed_at(common).is_ok());
        match entry {
            Entry::SetTenantSettings { .. } | Entry::Adapters(_) | Entry::Weights(..) if is_common => Ok(codec::tagged(entry)),
            Entry::Usage(_) | Entry::Keys(..) if is_common => Ok(codec::tagged(entry)),
            _ => self.encode_entry(entry),
        }
    }

    /// Applies the entry at `index` of the log. Indexes grow strictly, with gaps where the consensus layer has entries of its own.
    /// An index that was applied before changes nothing, so a log may be replayed over a snapshot.
    pub fn apply_entry(&mut self, index: u64, entry: &Entry) -> Answer {
        match entry {
            Entry::Command(command) => self.apply_once(index, |cluster| cluster.execute(command)),
            Entry::RaiseVersion { to } => self.apply_once(index, |cluster| cluster.raise_version(*to)),
            Entry::SetStorageQuota { tenant, bytes } => self.apply_once(index, |cluster| cluster.set_storage_quota(tenant, *bytes)),
            Entry::Evicted(eviction) => self.apply_once(index, |cluster| cluster.record_eviction(eviction)),
            Entry::Weights(model, change) => self.apply_once(index, |cluster| cluster.change_weights(model, *change)),
            Entry::Usage(report) => self.apply_once(index, |cluster| cluster.record_usage(report)),
            Entry::Keys(tenant, change) => self.apply_once(index, |cluster| cluster.change_keys(tenant, *change)),
            Entry::Adapters(change) => self.apply_once(index, |cluster| cluster.change_adapters(change)),
            Entry::SetTenantSettings { tenant, values } => {
                self.apply_once(index, |cluster| cluster.set_tenant_settings(tenant, values))
            }
        }
    }

    /// The version rises even after a refusal, since the entry is in the log.
    fn change_keys(&mut self, tenant: &str, change: KeyChange) -> Answer {
        self.version = self.version.max(Version::V7);
        Answer::Policy(self.policy.change_keys(tenant, change).unwrap_or_else(PolicyAnswer::Refused))
    }

    fn raise_version(&mut self, to: u8) -> Answer {
        let Some(to) = Version::new(to) else { return Answer::Refused(alloc::format!("unsupported cluster version {to}")) };
        self.version = self.version.max(to);
        Answer::Done
    }
}
