//! The tenants' weights, as a node knows them from its gateways.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;

use millrace_types::identity::Owner;

/// A tenant that is not listed has weight 1.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Weights(Arc<BTreeMap<Owner, u32>>);

impl Weights {
    pub(crate) fn new(weights: &[(Owner, u32)]) -> Self {
        Self(Arc::new(weights.iter().copied().collect()))
    }

    pub(crate) fn of(&self, owner: Owner) -> u64 {
        self.0.get(&owner).map_or(1, |weight| u64::from(*weight).max(1))
    }
}
