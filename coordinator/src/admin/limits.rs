//! Tells the other gateways what this one has spent of the limits that hold for the whole cluster.

use std::sync::Arc;

use millrace_control::limits::{SHARE_INTERVAL, Spent};
use millrace_net::shutdown::Shutdown;
use millrace_types::ids::ReplicaId;
use serde::{Deserialize, Serialize};

use super::Admin;
use super::peers::PeerRequest;
use crate::tenant::{TenantId, rates};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Shared {
    gateway: u64,
    /// Each tenant's name and owner number, since a name can be given to a new tenant.
    tenants: Vec<(String, u64, Spent)>,
}

impl Admin {
    /// Runs until shutdown. A gateway that misses a message lets the tenant have that much more.
    pub(crate) async fn share_limits(self: Arc<Self>, shutdown: Shutdown) {
        while tokio::time::timeout(SHARE_INTERVAL, shutdown.wait()).await.is_err() {
            let spent = self.limiter.take_spent().into_iter();
            let tenants = Vec::from_iter(spent.filter_map(|(tenant, spent)| Some((tenant.name, tenant.owner?.0, spent))));
            if tenants.is_empty() {
                continue;
            }

            // In a task of its own, so that a silent gateway does not delay the next word to the others.
            let request = PeerRequest::LimitsSpent(Shared { gateway: self.proposer.me.0, tenants }).encode();
            let admin = self.clone();
            tokio::spawn(async move { admin.texts_of_others(request).await });
        }
    }

    pub(super) fn hear_limits(&self, shared: Shared) {
        let cluster = self.proposer.cluster.read();
        for (name, owner, spent) in shared.tenants {
            if let Some(tenant) = cluster.policy().tenant(&name).filter(|tenant| tenant.key.owner().0 == owner) {
                let id = TenantId::named(cluster.policy(), &name);
                self.limiter.hear(&id, rates(&cluster, &name, tenant.limits), ReplicaId(shared.gateway), spent);
            }
        }
    }
}
