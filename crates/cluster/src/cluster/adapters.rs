//! The LoRA adapters that operators have added at run time, for all tenants or for one.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::limits::NAME_BYTES_MAX;
use millrace_types::message::{Adapter, AdapterDigest};
use rkyv::{Archive, Deserialize, Serialize};

use super::{Answer, Cluster, PolicyAnswer, PolicyError};

/// Adapters of a cluster; a further one is refused.
const ADAPTERS_MAX: usize = 4096;
/// Bytes of an adapter's path or id.
const SOURCE_BYTES_MAX: usize = 4096;
/// Removals that are remembered until the nodes have been told.
const REMOVED_MAX: usize = 256;

/// An adapter of the replicated state.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RegisteredAdapter {
    /// The only tenant that sees it; `None` for all.
    pub tenant: Option<String>,
    /// The name of its base model.
    pub model: String,
    /// Its name, files and digest.
    pub adapter: Adapter,
}

/// A change of the adapters.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum AdapterChange {
    /// Adds one. The same again changes nothing, and another of its name is refused.
    Add(RegisteredAdapter),
    /// Adds one, in place of any of its name.
    Replace(RegisteredAdapter),
    /// Removes the one of this tenant and name.
    Remove(Option<String>, String),
}

impl RegisteredAdapter {
    /// An adapter of `model`.
    #[must_use]
    pub const fn new(tenant: Option<String>, model: String, adapter: Adapter) -> Self {
        Self { tenant, model, adapter }
    }

    fn key(&self) -> (Option<&str>, &str) {
        (self.tenant.as_deref(), &self.adapter.name)
    }

    fn is_bounded(&self) -> bool {
        let names = [&self.adapter.name, &self.model].iter().all(|name| (1..=NAME_BYTES_MAX).contains(&name.len()));
        names && self.adapter.source.len() <= SOURCE_BYTES_MAX
    }
}

impl Cluster {
    /// All adapters, by tenant and name. Those for all tenants come first.
    #[must_use]
    pub fn adapters(&self) -> &[RegisteredAdapter] {
        &self.adapters
    }

    /// The adapter that `name` means to a tenant: its own, or else the one for all.
    #[must_use]
    pub fn adapter(&self, tenant: &str, name: &str) -> Option<&RegisteredAdapter> {
        let index = self.adapter_index((Some(tenant), name)).or_else(|_| self.adapter_index((None, name)));
        index.ok().map(|index| &self.adapters[index])
    }

    /// The adapters that have lost a name after the log entry `index`. They may have another.
    pub fn adapters_removed_since(&self, index: u64) -> impl Iterator<Item = AdapterDigest> {
        self.removed_adapters.iter().take_while(move |(at, _)| *at > index).map(|(_, digest)| *digest)
    }

    /// A log index at or after the last change of the adapters.
    #[must_use]
    pub const fn adapters_changed(&self) -> u64 {
        self.adapters_changed
    }

    fn note_removed(&mut self, removed: &RegisteredAdapter) {
        self.removed_adapters.truncate(REMOVED_MAX - 1);
        self.removed_adapters.push_front((self.applied, removed.adapter.digest));
    }

    pub(super) fn change_adapters(&mut self, change: &AdapterChange) -> Answer {
        self.adapters_changed = self.applied;
        let changed = match change {
            AdapterChange::Add(new) => self.add_adapter(new, false),
            AdapterChange::Replace(new) => self.add_adapter(new, true),
            AdapterChange::Remove(tenant, name) => self.remove_adapter(tenant.as_deref(), name),
        };
        Answer::Policy(changed.map_or_else(PolicyAnswer::Refused, |()| PolicyAnswer::Done))
    }

    pub(super) fn remove_adapters(&mut self, is_removed: impl Fn(&RegisteredAdapter) -> bool) {
        let removed = Vec::from_iter(self.adapters.extract_if(.., |registered| is_removed(registered)));
        for registered in &removed {
            self.adapters_changed = self.applied;
            self.note_removed(registered);
        }
    }

    pub(super) fn validate_adapters(&self) -> Result<(), &'static str> {
        let is_sound =
            |each: &RegisteredAdapter| each.is_bounded() && each.tenant.iter().all(|tenant| self.tenant(tenant).is_some());
        let is_sorted = self.adapters.is_sorted_by(|a, b| a.key() < b.key());
        let valid = is_sorted && self.adapters.len() <= ADAPTERS_MAX && self.adapters.iter().all(is_sound);
        if valid { Ok(()) } else { Err("the adapters are unsorted, over a limit, or of no tenant") }
    }

    fn adapter_index(&self, key: (Option<&str>, &str)) -> Result<usize, usize> {
        self.adapters.binary_search_by(|registered| registered.key().cmp(&key))
    }

    fn add_adapter(&mut self, new: &RegisteredAdapter, replaces: bool) -> Result<(), PolicyError> {
        if !new.is_bounded() {
            let limits = format!("an adapter's name has 1 to {NAME_BYTES_MAX} bytes, and its path at most {SOURCE_BYTES_MAX}");
            return Err(PolicyError::Invalid(limits));
        }
        if let Some(tenant) = new.tenant.as_ref().filter(|tenant| self.tenant(tenant).is_none()) {
            return Err(PolicyError::NotFound(format!("no tenant {tenant:?}")));
        }
        match self.adapter_index(new.key()) {
            Ok(index) if replaces || self.adapters[index] == *new => {
                let replaced = core::mem::replace(&mut self.adapters[index], new.clone());
                self.note_removed(&replaced);
            }
            Ok(_) => {
                return Err(PolicyError::Conflict(format!(
                    "another adapter is named {:?}; --replace replaces it",
                    new.adapter.name
                )));
            }
            Err(index) if self.adapters.len() < ADAPTERS_MAX => self.adapters.insert(index, new.clone()),
            Err(_) => return Err(PolicyError::Full(format!("there are {ADAPTERS_MAX} adapters already"))),
        }
        Ok(())
    }

    fn remove_adapter(&mut self, tenant: Option<&str>, name: &str) -> Result<(), PolicyError> {
        let whose = tenant.map_or("all tenants".into(), |tenant| format!("tenant {tenant:?}"));
        let index = self.adapter_index((tenant, name));
        let index = index.map_err(|_| PolicyError::NotFound(format!("no adapter {name:?} was added for {whose}")))?;
        let removed = self.adapters.remove(index);
        self.note_removed(&removed);
        Ok(())
    }
}

/// Sorted by [`RegisteredAdapter::key`].
pub(super) type Adapters = Vec<RegisteredAdapter>;

/// The log index and digest of recent removals, newest first. Snapshots and checksums leave them out.
pub(super) type Removed = alloc::collections::VecDeque<(u64, AdapterDigest)>;
