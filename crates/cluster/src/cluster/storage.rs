//! What the log keeps for storage tiers: tenants' quotas, and the latest evictions, for nodes that missed them.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::ids::Epoch;
use millrace_types::message::{Evict, StoragePolicy};
use rkyv::{Archive, Deserialize, Serialize};

use super::{Answer, Cluster, PolicyAnswer, PolicyError, TENANTS_MAX};

/// Evictions that are remembered. Storage that has missed an older one is emptied.
const EVICTIONS_MAX: usize = 256;
/// Block hashes in all of them.
const EVICTED_NAMES_MAX: usize = 1 << 17;

/// An operator's eviction, after it was sent to the live nodes.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub struct Eviction {
    /// Which blocks.
    pub what: Evict,
    /// Only on the nodes of this model.
    pub model: Option<String>,
    /// The incarnations that have carried it out. Repeating it there would take blocks that were cached since.
    pub obeyed: Vec<Epoch>,
}

impl Eviction {
    /// An eviction and who has carried it out.
    #[must_use]
    pub const fn new(what: Evict, model: Option<String>, obeyed: Vec<Epoch>) -> Self {
        Self { what, model, obeyed }
    }

    pub(super) const fn names(&self) -> usize {
        if let Evict::Prompt(names) = &self.what { names.len() } else { 0 }
    }
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub(super) struct Storage {
    /// Log index of the last change.
    changed: u64,
    /// Bytes, sorted by tenant.
    quotas: Vec<(Owner, u64)>,
    /// By log index.
    evictions: Vec<(u64, Eviction)>,
    /// Log index of the last eviction that is no longer listed; 0 for none.
    forgotten: u64,
}

impl Storage {
    pub(super) fn set_quota(&mut self, owner: Owner, bytes: u64) {
        self.quotas.retain(|(other, _)| *other != owner);
        if bytes > 0 {
            self.quotas.insert(self.quotas.partition_point(|(other, _)| *other < owner), (owner, bytes));
        }
    }

    pub(super) fn validate(&self, applied: u64) -> Result<(), &'static str> {
        let indexes = self.evictions.iter().map(|(index, _)| *index);
        let ordered = [self.forgotten].into_iter().chain(indexes).chain([self.changed, applied]).is_sorted();
        let quotas = self.quotas.len() <= TENANTS_MAX && self.quotas.is_sorted_by(|a, b| a.0 < b.0);
        if ordered && quotas && self.fits() { Ok(()) } else { Err("quotas or evictions are out of order, or over a bound") }
    }

    fn fits(&self) -> bool {
        let names: usize = self.evictions.iter().map(|(_, eviction)| eviction.names()).sum();
        self.evictions.len() <= EVICTIONS_MAX && names <= EVICTED_NAMES_MAX
    }
}

impl Cluster {
    /// Bytes that a tenant may use of each storage tier, unless the nodes' default applies.
    #[must_use]
    pub fn storage_quota(&self, owner: Owner) -> Option<u64> {
        let quotas = &self.storage.quotas;
        quotas.binary_search_by_key(&owner, |(owner, _)| *owner).ok().map(|at| quotas[at].1)
    }

    /// What a node has to hear after the policy of log index `told`; `None` if that is current. `concerns` selects its evictions.
    pub fn storage_policy(&self, told: Option<u64>, concerns: impl Fn(&Eviction) -> bool) -> Option<StoragePolicy> {
        let Storage { changed, quotas, evictions, forgotten } = &self.storage;
        if told == Some(*changed) {
            return None;
        }
        let listed = evictions.iter().filter(|(_, eviction)| concerns(eviction)).map(|(index, eviction)| (*index, &eviction.what));
        let all = [(*forgotten, &Evict::All)].into_iter().chain(listed);
        let evictions = all.filter(|(index, _)| *index > told.unwrap_or(0)).map(|(index, what)| (index, what.clone())).collect();
        Some(StoragePolicy::new(*changed, quotas.clone(), evictions))
    }

    pub(super) fn set_storage_quota(&mut self, name: &str, bytes: u64) -> Answer {
        let Some(owner) = self.tenant(name).map(|key| key.owner()) else {
            return Answer::Policy(PolicyAnswer::Refused(PolicyError::NotFound(format!("no tenant {name:?}"))));
        };
        self.storage.set_quota(owner, bytes);
        self.storage.changed = self.applied;
        Answer::Policy(PolicyAnswer::Done)
    }

    pub(super) fn record_eviction(&mut self, eviction: &Eviction) -> Answer {
        let storage = &mut self.storage;
        storage.evictions.push((self.applied, eviction.clone()));
        storage.changed = self.applied;
        while !storage.fits() {
            storage.forgotten = storage.evictions.remove(0).0;
        }
        Answer::Policy(PolicyAnswer::Done)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use millrace_types::identity::TenantKey;

    use super::*;
    use crate::cluster::{Command, Entry, PolicyCommand};

    fn apply(cluster: &mut Cluster, entry: &Entry) -> Answer {
        cluster.apply_entry(cluster.applied() + 1, entry)
    }

    #[test]
    fn a_quota_is_in_the_snapshot_and_ends_with_its_tenant() {
        let (mut cluster, key) = (Cluster::new(), TenantKey([1; 32]));
        let quota = Entry::SetStorageQuota { tenant: "acme".into(), bytes: 7 };
        assert!(matches!(apply(&mut cluster, &quota), Answer::Policy(PolicyAnswer::Refused(PolicyError::NotFound(_)))));
        apply(&mut cluster, &Entry::Command(Command::PutTenant { name: "acme".into(), key }));
        apply(&mut cluster, &quota);
        let mut restored = Cluster::restore(&cluster.snapshot()).unwrap();
        assert_eq!((restored.storage_quota(key.owner()), restored.checksum()), (Some(7), cluster.checksum()));
        apply(&mut restored, &Entry::Command(Command::Policy(PolicyCommand::DeleteTenant { name: "acme".into() })));
        assert_eq!(restored.storage_quota(key.owner()), None);
    }

    #[test]
    fn a_forgotten_eviction_becomes_one_of_everything() {
        let (mut cluster, what) = (Cluster::new(), Evict::Owner(Owner(1)));
        for _ in 0..EVICTIONS_MAX + 2 {
            apply(&mut cluster, &Entry::Evicted(Eviction::new(what.clone(), None, Vec::new())));
        }
        cluster.check();
        let since = |told| cluster.storage_policy(told, |_| true).map(|policy| policy.evictions);
        assert_eq!(since(None).unwrap()[..2], [(2, Evict::All), (3, what.clone())]);
        assert_eq!((since(Some(257)), since(Some(258))), (Some(vec![(258, what)]), None));
    }
}
