//! How much of a tier each tenant may use.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;

use millrace_types::identity::Owner;

use crate::weights::Weights;

/// Bytes by tenant. The default limits nobody.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quotas {
    others: Option<u64>,
    own: Arc<BTreeMap<Owner, u64>>,
    weights: Weights,
}

impl Quotas {
    /// The quotas that operators have set, and that of all other tenants.
    #[must_use]
    pub fn new(own: &[(Owner, u64)], others: u64) -> Self {
        Self { others: Some(others), own: Arc::new(own.iter().copied().collect()), weights: Weights::default() }
    }

    pub(crate) fn with_weights(self, weights: Weights) -> Self {
        Self { weights, ..self }
    }

    /// By these, tenants share a full disk.
    pub(crate) const fn weights(&self) -> &Weights {
        &self.weights
    }

    pub(crate) fn of(&self, owner: Owner) -> u64 {
        self.own.get(&owner).copied().or(self.others).unwrap_or(u64::MAX)
    }

    pub(crate) const fn are_known(&self) -> bool {
        self.others.is_some()
    }
}
