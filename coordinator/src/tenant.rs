//! A tenant as a gateway tells it from others. A name can be deleted and created again, so whatever outlives a request is kept by
//! [`TenantId`], never by name alone.

use std::ops::Deref;

use millrace_api::auth::Caller;

use millrace_control::types::RequestSpec;
use millrace_core::cluster::Policy;
use millrace_core::identity::{Owner, TenantKey};
use millrace_core::ids::TokenId;
use millrace_core::sampling::Sampling;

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
    /// `policy` must be the one that authenticated `caller`.
    pub(crate) fn new(policy: &Policy, caller: Caller) -> Self {
        Self { key: policy.tenant(&caller.tenant).map(|tenant| tenant.key), id: TenantId::named(policy, &caller.tenant), caller }
    }

    pub(crate) const fn key(&self) -> Option<TenantKey> {
        self.key
    }

    /// A request that runs only for as long as this tenant exists.
    pub(crate) fn request(&self, tokens: Vec<TokenId>, sampling: Sampling) -> RequestSpec {
        let mut spec = RequestSpec::new(self.tenant.clone(), tokens, sampling);
        spec.tenant_key = self.key;
        spec
    }
}

impl Deref for Client {
    type Target = Caller;

    fn deref(&self) -> &Caller {
        &self.caller
    }
}
