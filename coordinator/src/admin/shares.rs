//! How tenants share the cluster now, and what requests wait for, in admin answers.

use std::collections::BTreeMap;
use std::time::Instant;

use millrace_admin::health::Wait;
use millrace_admin::members::Member;
use millrace_admin::tenants::TenantShare;

use super::Admin;

/// The tenants in an answer. Those with the most engine time are kept.
const TENANTS_MAX: usize = 64;

impl Admin {
    /// The tenants and the waits of this gateway.
    pub(super) fn own_shares(&self) -> (Vec<TenantShare>, Vec<Wait>) {
        let mut tenants: BTreeMap<String, TenantShare> = BTreeMap::new();
        let mut waits = Vec::new();
        for (model, queue) in self.dispatcher.gateway().queue_stats(Instant::now()) {
            for (name, stats) in queue.tenants {
                let tenant = tenants.entry(name).or_default();
                tenant.engine_us += stats.recent_engine_us;
                tenant.running += stats.running;
                tenant.waiting += stats.waiting;
            }
            for (reason, stats) in queue.by_reason {
                waits.push(Wait {
                    model: model.clone(),
                    reason: reason.as_str().to_owned(),
                    requests: stats.waiting,
                    oldest_us: stats.oldest_us,
                });
            }
        }

        for (name, recent) in self.dispatcher.journal().last_minute() {
            tenants.entry(name).or_default().last_minute = recent;
        }
        let cluster = self.proposer.cluster.read();
        tenants.retain(|name, _| cluster.tenant(name).is_some());
        for (name, tenant) in &mut tenants {
            tenant.name.clone_from(name);
            tenant.weight = cluster.tenant_weight(name);
        }
        (busiest(tenants), waits)
    }
}

/// The tenants of all gateways. A member that is unreachable has no figures.
pub(super) fn of_cluster(members: &[Member]) -> Vec<TenantShare> {
    let mut tenants: BTreeMap<String, TenantShare> = BTreeMap::new();
    for own in members.iter().flat_map(|member| &member.health.tenants) {
        let sum = tenants.entry(own.name.clone()).or_default();
        sum.name.clone_from(&own.name);
        sum.weight = own.weight;
        sum.engine_us = sum.engine_us.max(own.engine_us);
        sum.running += own.running;
        sum.waiting += own.waiting;
        sum.last_minute.add(&own.last_minute);
    }
    busiest(tenants)
}

fn busiest(tenants: BTreeMap<String, TenantShare>) -> Vec<TenantShare> {
    let mut tenants = Vec::from_iter(tenants.into_values());
    tenants.sort_by_key(|tenant| std::cmp::Reverse(tenant.engine_us));
    tenants.truncate(TENANTS_MAX);
    tenants
}
