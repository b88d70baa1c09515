//! A tenant as a gateway tells it from others. A name can be deleted and created again, so whatever outlives a request is kept by
//! [`TenantId`], never by name alone.

use std::ops::Deref;
use std::sync::Arc;

use millrace_api::auth::{self, Caller};
use millrace_api::key_file::KeyFile;

use millrace_cluster::cluster::usage::Account;
use millrace_cluster::cluster::{ApiKeyDigest, Cluster, Limits, Policy, TenantSetting};
use millrace_control::limits::Rates;
use millrace_control::types::{KeyCheck, RequestSpec};
use millrace_types::identity::{Owner, TenantKey};
use millrace_types::ids::TokenId;
use millrace_types::sampling::Sampling;
use serde::{Deserialize, Serialize};

/// One tenant, from its creation to its deletion.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct TenantId {
    pub(crate) name: String,
    /// Derived from its secret. `None` where the replica knows no tenant of this name, as before the default one is created.
    pub(crate) owner: Option<Owner>,
}

/// An authenticated [`Caller`], and which tenant of that name it was at the time.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    caller: Caller,
    key: Option<TenantKey>,
    pub(crate) id: TenantId,
    /// `None` for a request that needed no key.
    pub(crate) api_key: Option<ApiKeyDigest>,
    key_check: Option<KeyCheck>,
    pub(crate) rates: Rates,
}

/// A [`Client`] as a job stores it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) tenant: String,
    owner: Option<u64>,
    /// The digest of its API key.
    key: Option<[u8; 32]>,
}

impl Identity {
    /// The client with its limits of now. `None` once its tenant is deleted or its key is revoked.
    pub(crate) fn client(&self, cluster: &Cluster, key_file: Option<&KeyFile>) -> Option<Client> {
        let tenant = cluster.policy().tenant(&self.tenant).filter(|tenant| Some(tenant.key.owner().0) == self.owner)?;
        let caller = Caller { tenant: self.tenant.clone(), limits: tenant.limits };
        Some(Client::new(cluster, caller, self.key.map(ApiKeyDigest), key_file)).filter(|client| !client.is_revoked(cluster))
    }
}

/// The limits that a gateway's [`Allowance`](millrace_control::limits::Allowance) applies to a tenant.
pub(crate) fn rates(cluster: &Cluster, tenant: &str, limits: Limits) -> Rates {
    Rates {
        running_max: limits.running_max,
        prompt_tokens_per_minute: limits.prompt_tokens_per_minute,
        uncached_tokens_per_minute: cluster.tenant_setting(tenant, TenantSetting::UNCACHED_TOKENS_PER_MINUTE),
        is_cluster_wide: cluster.tenant_setting(tenant, TenantSetting::CLUSTER_LIMITS) != 0,
    }
}

impl TenantId {
    /// The tenant that has this name now.
    pub(crate) fn named(policy: &Policy, name: &str) -> Self {
        Self { name: name.to_owned(), owner: policy.tenant(name).map(|tenant| tenant.key.owner()) }
    }

    /// Whether both are the same tenant. Where an owner is not known, the name decides.
    pub(crate) fn matches(&self, other: &Self) -> bool {
        self.name == other.name && self.owner.zip(other.owner).is_none_or(|(own, other)| own == other)
    }

    #[cfg(test)]
    pub(crate) fn of(name: &str, owner: u64) -> Self {
        Self { name: name.into(), owner: Some(Owner(owner)) }
    }
}

impl Client {
    /// `cluster` and `key_file` must be those that authenticated `caller`.
    pub(crate) fn new(cluster: &Cluster, caller: Caller, api_key: Option<ApiKeyDigest>, key_file: Option<&KeyFile>) -> Self {
        let key = cluster.tenant(&caller.tenant).copied();
        let id = TenantId::named(cluster.policy(), &caller.tenant);
        let key_file = key_file.cloned();
        let key_check =
            api_key.map(|digest| KeyCheck(Arc::new(move |now: &Cluster| auth::is_valid(now.policy(), key_file.as_ref(), &digest))));
        Self { key, id, api_key, key_check, rates: rates(cluster, &caller.tenant, caller.limits), caller }
    }

    pub(crate) const fn key(&self) -> Option<TenantKey> {
        self.key
    }

    pub(crate) fn identity(&self) -> Identity {
        Identity {
            tenant: self.id.name.clone(),
            owner: self.id.owner.map(|owner| owner.0),
            key: self.api_key.map(|digest| digest.0),
        }
    }

    /// Its rows of usage, without a model and a tier.
    pub(crate) fn account(&self) -> Account {
        let key = self.api_key.map(|digest| digest.short()).unwrap_or_default();
        Account { tenant: self.id.name.clone(), owner: self.id.owner, key, ..Account::default() }
    }

    /// Whether its API key is no longer valid.
    pub(crate) fn is_revoked(&self, cluster: &Cluster) -> bool {
        self.key_check.as_ref().is_some_and(|KeyCheck(is_valid)| !is_valid(cluster))
    }

    /// A request that runs only for as long as this tenant exists, and starts only while its API key is valid.
    pub(crate) fn request(&self, tokens: Vec<TokenId>, sampling: Sampling) -> RequestSpec {
        let mut spec = RequestSpec::new(self.tenant.clone(), tokens, sampling);
        spec.tenant_key = self.key;
        spec.key_check.clone_from(&self.key_check);
        spec
    }
}

impl Deref for Client {
    type Target = Caller;

    fn deref(&self) -> &Caller {
        &self.caller
    }
}
