//! How tenants share the cluster now, and what requests wait for, in admin answers.

use std::collections::BTreeMap;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Admin;
use crate::journal::Recent;

/// The tenants in an answer. Those with the most engine time are kept.
const TENANTS_MAX: usize = 64;

/// One tenant, at one gateway or at all.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct TenantShare {
    name: String,
    weight: u32,
    /// Its engine time in about the last 10 s. Each gateway knows that of all gateways.
    engine_us: u64,
    running: u64,
    waiting: u64,
    last_minute: Recent,
}

/// The requests of one model that wait at a gateway for the same reason. The flex tier is left out, since it has asked to wait.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Wait {
    model: String,
    reason: &'static str,
    requests: u64,
    oldest_us: u64,
}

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
                    reason: reason.as_str(),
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

/// The tenants of all gateways. A member that is unreachable, or of release 0.8 or older, has no figures.
pub(super) fn of_cluster(members: &[Value]) -> Vec<TenantShare> {
    let mut tenants: BTreeMap<String, TenantShare> = BTreeMap::new();
    for own in members.iter().flat_map(|member| Vec::<TenantShare>::deserialize(&member["tenants"]).unwrap_or_default()) {
        let sum = tenants.entry(own.name.clone()).or_default();
        sum.name = own.name;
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
