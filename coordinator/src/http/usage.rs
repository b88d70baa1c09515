//! The requests and tokens of each tenant, for the `millrace_tenant_*` counters.
//!
//! They are kept here because an OpenTelemetry counter cannot drop a series. A deleted tenant's series must end: a tenant that is
//! created under its name starts at zero, and its label is free for another.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_cluster::cluster::Policy;
use parking_lot::Mutex;

use crate::tenant::TenantId;

/// Tenants that have a label of their own: the first that ask; the rest are [`OTHER_TENANTS`].
const TENANT_LABELS_MAX: usize = 64;
/// The label of the rest. Tenant names cannot contain parentheses.
const OTHER_TENANTS: &str = "(other)";

/// One counter's values, by the value of its other label.
pub(super) type Series = Mutex<BTreeMap<&'static str, u64>>;

/// What is counted under one `tenant` label.
#[derive(Default)]
pub(super) struct Account {
    /// By outcome.
    pub(super) requests: Series,
    /// By token type.
    pub(super) tokens: Series,
}

#[derive(Default)]
pub(super) struct Accounts {
    own: BTreeMap<String, (TenantId, Arc<Account>)>,
    others: Arc<Account>,
}

pub(super) fn add(series: &Series, label: &'static str, count: u64) {
    *series.lock().entry(label).or_default() += count;
}

impl Accounts {
    /// Where a tenant is counted. A request that outlives its tenant is counted among the others.
    pub(super) fn of(&mut self, policy: &Policy, tenant: &TenantId) -> Arc<Account> {
        if let Some((_, account)) = self.own.get(&tenant.name).filter(|(id, _)| id.matches(tenant)) {
            return account.clone();
        }
        if self.own.contains_key(&tenant.name) || self.own.len() >= TENANT_LABELS_MAX {
            self.close_deleted(policy);
        }
        if self.own.len() >= TENANT_LABELS_MAX || !exists(policy, tenant) {
            return self.others.clone();
        }
        self.own.entry(tenant.name.clone()).or_insert_with(|| (tenant.clone(), Arc::default())).1.clone()
    }

    /// The label under which a tenant is counted.
    fn label<'a>(&self, tenant: &'a str) -> &'a str {
        if self.own.contains_key(tenant) { tenant } else { OTHER_TENANTS }
    }

    /// Sums a gauge's values by `tenant` label. A tenant without a value gets 0, so that its series does not end while it is idle.
    pub(super) fn sum_by_label(&mut self, policy: &Policy, values: Vec<(String, u64)>) -> BTreeMap<String, u64> {
        self.close_deleted(policy);
        let mut sums: BTreeMap<String, u64> = self.own.keys().map(|tenant| (tenant.clone(), 0)).collect();
        for (tenant, value) in values {
            *sums.entry(self.label(&tenant).to_owned()).or_default() += value;
        }
        sums
    }

    /// Every `tenant` label and its account.
    pub(super) fn all(&mut self, policy: &Policy) -> Vec<(String, Arc<Account>)> {
        self.close_deleted(policy);
        let own = self.own.iter().map(|(name, (_, account))| (name.clone(), account.clone()));
        own.chain([(OTHER_TENANTS.to_owned(), self.others.clone())]).collect()
    }

    fn close_deleted(&mut self, policy: &Policy) {
        self.own.retain(|_, (id, _)| exists(policy, id));
    }
}

fn exists(policy: &Policy, tenant: &TenantId) -> bool {
    tenant.owner.is_none_or(|owner| policy.tenant(&tenant.name).is_some_and(|now| now.key.owner() == owner))
}

#[cfg(test)]
mod tests {
    use millrace_cluster::cluster::{Cluster, Command, PolicyCommand};
    use millrace_types::identity::TenantKey;

    use super::*;

    fn create(cluster: &mut Cluster, name: &str) -> TenantId {
        let index = cluster.applied() + 1;
        cluster.apply_entry(index, &Command::PutTenant { name: name.into(), key: TenantKey([index as u8; 32]) }.into());
        TenantId::named(cluster.policy(), name)
    }

    fn delete(cluster: &mut Cluster, name: &str) {
        cluster.apply_entry(cluster.applied() + 1, &Command::Policy(PolicyCommand::DeleteTenant { name: name.into() }).into());
    }

    fn requests(accounts: &mut Accounts, cluster: &Cluster) -> BTreeMap<String, u64> {
        let all = accounts.all(cluster.policy()).into_iter();
        all.map(|(label, account)| (label, account.requests.lock().values().sum())).collect()
    }

    #[test]
    fn a_gauge_stays_at_zero_for_an_idle_tenant_until_that_is_deleted() {
        let (mut cluster, mut accounts) = (Cluster::new(), Accounts::default());
        for name in ["busy", "deleted", "idle"] {
            let tenant = create(&mut cluster, name);
            accounts.of(cluster.policy(), &tenant);
        }
        delete(&mut cluster, "deleted");
        let values = [("busy", 2), ("busy", 3), ("unlabelled", 7)].map(|(tenant, value)| (tenant.to_owned(), value));
        let sums = accounts.sum_by_label(cluster.policy(), values.into());
        let sums: Vec<(&str, u64)> = sums.iter().map(|(label, sum)| (label.as_str(), *sum)).collect();
        assert_eq!(sums, [(OTHER_TENANTS, 7), ("busy", 5), ("idle", 0)]);
    }

    #[test]
    fn labels_are_bounded_and_a_deleted_tenant_frees_its_own() {
        let (mut cluster, mut accounts) = (Cluster::new(), Accounts::default());
        for number in 0..2 * TENANT_LABELS_MAX {
            let tenant = create(&mut cluster, &format!("t{number}"));
            add(&accounts.of(cluster.policy(), &tenant).requests, "ok", 1);
        }
        let counted = requests(&mut accounts, &cluster);
        assert_eq!((counted.len(), counted["t3"], counted[OTHER_TENANTS]), (TENANT_LABELS_MAX + 1, 1, TENANT_LABELS_MAX as u64));
        delete(&mut cluster, "t3");
        let other = create(&mut cluster, "other");
        accounts.of(cluster.policy(), &other);
        assert_eq!(["t3", "t4", "other"].map(|name| accounts.label(name)), [OTHER_TENANTS, "t4", "other"]);
    }

    #[test]
    fn a_new_tenant_of_the_same_name_starts_at_zero() {
        let (mut cluster, mut accounts) = (Cluster::new(), Accounts::default());
        let old = create(&mut cluster, "acme");
        let running = accounts.of(cluster.policy(), &old);
        add(&running.requests, "ok", 7);
        delete(&mut cluster, "acme");
        let new = create(&mut cluster, "acme");
        add(&accounts.of(cluster.policy(), &new).requests, "ok", 1);
        add(&running.requests, "tenant_deleted", 1);
        add(&accounts.of(cluster.policy(), &old).requests, "not_ready", 1);
        assert_eq!(requests(&mut accounts, &cluster)["acme"], 1);
    }
}
