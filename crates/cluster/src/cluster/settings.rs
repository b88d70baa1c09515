//! Tenant settings beyond the frozen [`Limits`](super::Limits): numbered values whose default is 0.
//!
//! A new setting is a constant of [`TenantSetting`], and changes no format. A release keeps the numbers that it does not know.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::slo::Slo;
use rkyv::{Archive, Deserialize, Serialize};

use super::{Answer, Cluster, PolicyAnswer, PolicyError};

/// The number of a tenant setting. It is never reused, and stored logs have taken 3, 4, 5 and 7.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TenantSetting(pub(super) u8);

impl TenantSetting {
    /// Levels of negative `priority` that count against other tenants.
    pub const PRIORITY_GRANT: Self = Self(1);
    /// Its share of a full cluster, relative to other tenants; 0 counts as 1.
    pub const WEIGHT: Self = Self(2);
    /// 1 serves all of the tenant's requests at the flex tier.
    pub const FLEX: Self = Self(6);
    /// Its own TTFT SLO in milliseconds; 0 for the cluster's.
    pub const SLO_TTFT_MS: Self = Self(8);
    /// Its own TPOT SLO in milliseconds; 0 for the cluster's.
    pub const SLO_TPOT_MS: Self = Self(9);
    /// Prompt tokens in a minute that are not cached; 0 for no limit.
    pub const UNCACHED_TOKENS_PER_MINUTE: Self = Self(10);
    /// 1 applies the tenant's limits to all gateways together.
    pub const CLUSTER_LIMITS: Self = Self(11);
    /// The greatest weight.
    pub const WEIGHT_MAX: u32 = 1000;
}

/// The settings that are not 0, by tenant.
#[derive(Clone, Debug, Default)]
pub(super) struct TenantSettings(BTreeMap<String, BTreeMap<TenantSetting, u64>>);

/// The settings as they are written, sorted.
pub(super) type SettingsImage = Vec<(String, Vec<(TenantSetting, u64)>)>;

impl TenantSettings {
    pub(super) fn image(&self) -> SettingsImage {
        self.0.iter().map(|(tenant, values)| (tenant.clone(), values.clone().into_iter().collect())).collect()
    }

    pub(super) fn restore(image: SettingsImage) -> Self {
        let mut settings = Self::default();
        image.iter().for_each(|(tenant, values)| settings.set(tenant, values));
        settings
    }

    pub(super) fn remove(&mut self, tenant: &str) {
        self.0.remove(tenant);
    }

    pub(super) fn set(&mut self, tenant: &str, changes: &[(TenantSetting, u64)]) {
        let values = self.0.entry(tenant.into()).or_default();
        values.extend(changes.iter().copied());
        values.retain(|_, value| *value != 0);
        if values.is_empty() {
            self.remove(tenant);
        }
    }
}

impl Cluster {
    /// A tenant's setting; 0 if it was never set.
    #[must_use]
    pub fn tenant_setting(&self, tenant: &str, setting: TenantSetting) -> u64 {
        self.settings.0.get(tenant).and_then(|values| values.get(&setting)).copied().unwrap_or(0)
    }

    /// A tenant's weight in the gateways' queues, from 1 to [`TenantSetting::WEIGHT_MAX`].
    #[must_use]
    pub fn tenant_weight(&self, tenant: &str) -> u32 {
        self.tenant_setting(tenant, TenantSetting::WEIGHT).clamp(1, TenantSetting::WEIGHT_MAX.into()) as u32
    }

    /// The weights that are not 1, in the order of the tenants' names.
    #[must_use]
    pub fn tenant_weights(&self) -> Vec<(Owner, u32)> {
        let weighted = self.settings.0.keys().filter(|tenant| self.tenant_weight(tenant) != 1);
        weighted.filter_map(|tenant| Some((self.tenant(tenant)?.owner(), self.tenant_weight(tenant)))).collect()
    }

    /// A tenant's SLO. Each limit that the tenant lacks is the cluster's.
    #[must_use]
    pub fn tenant_slo(&self, tenant: &str) -> Option<Slo> {
        let unlimited = Slo { ttft_us: u64::MAX, tpot_us: u64::MAX };
        let default = self.config().slo().unwrap_or(unlimited);
        let limit_us = |setting, default_us| match self.tenant_setting(tenant, setting) {
            0 => default_us,
            own_ms => own_ms.saturating_mul(1000),
        };

        let ttft_us = limit_us(TenantSetting::SLO_TTFT_MS, default.ttft_us);
        let tpot_us = limit_us(TenantSetting::SLO_TPOT_MS, default.tpot_us);
        Some(Slo { ttft_us, tpot_us }).filter(|slo| *slo != unlimited)
    }

    /// The part of a request's `priority` that counts against other tenants; never positive. The only tenant of a cluster has a full
    /// grant.
    #[must_use]
    pub fn granted_priority(&self, tenant: &str, priority: i32) -> i32 {
        let is_alone = self.policy.tenants().nth(1).is_none();
        let grant = if is_alone { u64::MAX } else { self.tenant_setting(tenant, TenantSetting::PRIORITY_GRANT) };
        priority.clamp(-i32::try_from(grant).unwrap_or(i32::MAX), 0)
    }

    pub(super) fn set_tenant_settings(&mut self, tenant: &str, changes: &[(TenantSetting, u64)]) -> Answer {
        if self.tenant(tenant).is_none() {
            return Answer::Policy(PolicyAnswer::Refused(PolicyError::NotFound(format!("no tenant {tenant:?}"))));
        }
        self.settings.set(tenant, changes);
        Answer::Policy(PolicyAnswer::Done)
    }

    pub(super) fn validate_settings(&self) -> Result<(), &'static str> {
        let known = self.settings.0.keys().all(|tenant| self.tenant(tenant).is_some());
        if known { Ok(()) } else { Err("there are settings of no tenant") }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use millrace_types::identity::TenantKey;

    use super::*;
    use crate::cluster::{Command, Entry, PolicyCommand};

    const GRANT: TenantSetting = TenantSetting::PRIORITY_GRANT;

    fn apply(cluster: &mut Cluster, entry: &Entry) -> Answer {
        let answer = cluster.apply_entry(cluster.applied() + 1, entry);
        cluster.check();
        answer
    }

    fn with_tenants(names: &[&str]) -> Cluster {
        let mut cluster = Cluster::new();
        for (name, key) in names.iter().zip(1..) {
            apply(&mut cluster, &Entry::Command(Command::PutTenant { name: (*name).into(), key: TenantKey([key; 32]) }));
        }
        cluster
    }

    fn set(tenant: &str, setting: TenantSetting, value: u64) -> Entry {
        Entry::SetTenantSettings { tenant: tenant.into(), values: vec![(setting, value)] }
    }

    #[test]
    fn a_grant_bounds_the_priority_that_counts_against_others() {
        let granted = |cluster: &Cluster, tenant| [-1000, -5, -2, 0, 7].map(|priority| cluster.granted_priority(tenant, priority));
        assert_eq!(granted(&with_tenants(&["default"]), "default"), [-1000, -5, -2, 0, 0]);
        let mut cluster = with_tenants(&["default", "acme"]);
        apply(&mut cluster, &set("acme", GRANT, 5));
        assert_eq!((granted(&cluster, "acme"), granted(&cluster, "default")), ([-5, -5, -2, 0, 0], [0; 5]));
    }

    #[test]
    fn settings_are_in_the_snapshot_known_or_not_and_end_with_their_tenant() {
        let (mut cluster, later) = (with_tenants(&["default", "acme"]), TenantSetting(200));
        assert!(matches!(apply(&mut cluster, &set("nobody", GRANT, 1)), Answer::Policy(PolicyAnswer::Refused(_))));
        let mut other = cluster.clone();
        apply(&mut cluster, &set("acme", GRANT, 5));
        apply(&mut other, &set("acme", GRANT, 6));
        assert_ne!(cluster.checksum(), other.checksum());
        apply(&mut cluster, &set("acme", later, 9));
        let mut restored = Cluster::restore(&cluster.snapshot()).unwrap();
        let values = |cluster: &Cluster| [GRANT, later].map(|setting| cluster.tenant_setting("acme", setting));
        assert_eq!((values(&restored), restored.checksum()), ([5, 9], cluster.checksum()));
        apply(&mut restored, &Entry::Command(Command::Policy(PolicyCommand::DeleteTenant { name: "acme".into() })));
        assert_eq!(values(&restored), [0, 0]);
    }
}
