//! Log entries: their bytes, and the rules that each is applied under.
//!
//! An entry's format says which rules apply. One in the current format raises the cluster version before it changes anything else. So
//! no proposal has to wait for [`Entry::RaiseVersion`] or for another replica, and none can meet the rules of an older release.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::kinds::{KindError, Kinds};

use super::codec::{self, ENTRY_FORMAT};
use super::models::ModelChange;
use super::usage::Report;
use super::weights::{ModelKey, WeightsChange};
use super::{
    AdapterChange, Answer, Cluster, ClusterVersion, CodecError, Command, Eviction, KeyChange, PolicyAnswer, TenantSetting, legacy,
};

/// One entry of the replicated log.
#[derive(Clone, Debug, PartialEq)]
pub enum Entry {
    /// A change of the nodes, their blocks, the replicas or the policy.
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
    /// Changes settings of a tenant.
    SetTenantSettings {
        /// Its name.
        tenant: String,
        /// Those that change; 0 is the default.
        values: Vec<(TenantSetting, u64)>,
    },
    /// Adds or removes a LoRA adapter.
    Adapters(AdapterChange),
    /// Records which weights serve a model.
    Weights(ModelKey, WeightsChange),
    /// Adds what a gateway has counted.
    Usage(Report),
    /// Adds or revokes one API key of a tenant.
    Keys(String, KeyChange),
    /// Adds or removes a model.
    Models(ModelChange),
}

/// An entry as a log has it, whichever release wrote it.
#[derive(Clone, Debug, PartialEq)]
pub struct LoggedEntry {
    /// The entry, converted to the current types.
    pub entry: Entry,
    /// It has an older format, and so replays under that format's rules.
    is_legacy: bool,
}

/// Why an entry cannot be read. A replica stops at a committed entry that it cannot read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnreadableEntry {
    /// The format is unknown, or a limit is exceeded.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// The kind is unknown, or its archive is invalid.
    #[error(transparent)]
    Kind(#[from] KindError),
    /// The entry sets a version that this build does not support.
    #[error("the cluster version is {0}, but this release supports {min} to {max}", min = ClusterVersion::OLDEST, max = ClusterVersion::CURRENT)]
    Version(u8),
}

impl From<Command> for Entry {
    fn from(command: Command) -> Self {
        Self::Command(command)
    }
}

impl Entry {
    /// The entry's bytes, in the current format.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        codec::tagged(ENTRY_FORMAT, self)
    }

    /// Validates and reads an entry that is yet to be proposed. A committed one is a [`LoggedEntry`].
    ///
    /// # Errors
    /// [`UnreadableEntry`].
    pub fn decode(bytes: &[u8]) -> Result<Self, UnreadableEntry> {
        Ok(LoggedEntry::decode(bytes)?.entry)
    }

    fn check_bounds(&self) -> Result<(), UnreadableEntry> {
        match self {
            Self::Command(command) => codec::check_bounds(command)?,
            Self::Evicted(eviction) => codec::check_eviction(eviction)?,
            Self::RaiseVersion { to } => _ = ClusterVersion::new(*to).ok_or(UnreadableEntry::Version(*to))?,
            // These are refused as they are applied.
            Self::SetStorageQuota { .. } | Self::SetTenantSettings { .. } | Self::Adapters(_) | Self::Weights(..) => {}
            Self::Usage(_) | Self::Keys(..) | Self::Models(_) => {}
        }
        Ok(())
    }
}

impl Command {
    /// The bytes of the entry that holds this command.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        codec::tagged(ENTRY_FORMAT, self)
    }
}

impl LoggedEntry {
    /// Validates and reads an entry of any supported format.
    ///
    /// # Errors
    /// [`UnreadableEntry`].
    pub fn decode(bytes: &[u8]) -> Result<Self, UnreadableEntry> {
        codec::check_length(bytes)?;

        let is_legacy = bytes.first() != Some(&ENTRY_FORMAT);
        let entry = if is_legacy {
            legacy::read_entry(bytes)?
        } else {
            let (tag, archive) = codec::split_tagged(bytes)?;
            Entry::read(tag, &archive)?
        };

        entry.check_bounds()?;
        Ok(Self { entry, is_legacy })
    }
}

impl Cluster {
    /// Applies the entry at `index` of the log. Indexes grow strictly, with gaps where the consensus layer has entries of its own.
    /// An index that was applied before changes nothing, so a log may be replayed over a snapshot.
    pub fn apply_logged(&mut self, index: u64, logged: &LoggedEntry) -> Answer {
        if logged.is_legacy {
            self.apply_once(index, |cluster| legacy::replay(cluster, &logged.entry))
        } else {
            self.apply_entry(index, &logged.entry)
        }
    }

    /// [`Self::apply_logged`] for an entry of this release.
    pub fn apply_entry(&mut self, index: u64, entry: &Entry) -> Answer {
        self.apply_once(index, |cluster| {
            if legacy::awaits_upgrade(cluster) {
                legacy::upgrade(cluster);
            }
            cluster.version = ClusterVersion::CURRENT;
            cluster.execute_entry(entry)
        })
    }

    fn apply_once(&mut self, index: u64, change: impl FnOnce(&mut Self) -> Answer) -> Answer {
        if index <= self.applied {
            return Answer::Refused(format!("entry {index} is applied already"));
        }
        self.applied = index;
        self.holders.sweep();
        change(self)
    }

    pub(super) fn execute_entry(&mut self, entry: &Entry) -> Answer {
        match entry {
            Entry::Command(command) => self.execute(command),
            Entry::RaiseVersion { to } => self.raise_version(*to),
            Entry::SetStorageQuota { tenant, bytes } => self.set_storage_quota(tenant, *bytes),
            Entry::Evicted(eviction) => self.record_eviction(eviction),
            Entry::SetTenantSettings { tenant, values } => self.set_tenant_settings(tenant, values),
            Entry::Adapters(change) => self.change_adapters(change),
            Entry::Weights(model, change) => self.change_weights(model, *change),
            Entry::Models(change) => self.change_models(change),
            Entry::Usage(report) => self.record_usage(report, &codec::archive(report)),
            Entry::Keys(tenant, change) => {
                Answer::Policy(self.policy.change_keys(tenant, *change).unwrap_or_else(PolicyAnswer::Refused))
            }
        }
    }

    fn raise_version(&mut self, to: u8) -> Answer {
        let Some(to) = ClusterVersion::new(to) else { return Answer::Refused(format!("unsupported cluster version {to}")) };
        self.version = self.version.max(to);
        Answer::Done
    }
}
