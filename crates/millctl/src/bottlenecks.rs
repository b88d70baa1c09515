//! What requests wait for, why they are refused or late, and what helps. `requests`, `doctor` and `top` share these words.

use std::collections::BTreeMap;

use millrace_admin::health::SloMisses;
use millrace_admin::members::Member;

/// Each name in JSON, its words, and its cure.
const BOTTLENECKS: &[(&str, &str, &str)] = &[
    ("session_admission", "session admission", "add nodes, host memory or a disk"),
    ("kv_blocks", "KV blocks", "add nodes that decode, or KV memory (--gpu-memory-utilization, or --kv-cache-size on a CPU)"),
    ("batch_slot", "a batch slot", "raise the nodes' --max-num-seqs, or add nodes that decode"),
    ("tpot_slo", "step time within the TPOT SLO", "add nodes that decode, or relax the tightest TPOT SLO"),
    ("prefill", "prefill time", "add nodes; `millctl top` shows which tenants use them"),
    ("history_node", "the node that has the history", "start that node again; without it, the requests soon go elsewhere"),
    ("queue_limit", "a place in the gateway's queue", "add nodes, or raise request.running_max"),
    ("tokenize", "reading and tokenizing", "give the coordinators more CPU, or check the clients' uploads"),
    ("node_queue", "the node's queue", "add nodes; `millctl top` shows which tenants use them"),
    ("cache_load", "loading cached KV", "check the disks and shared storage with `millctl cache stat`"),
    ("prefill_compute", "computing the prompt", "give each node more GPUs, raise the hit rate, or relax the TTFT SLO"),
    ("decode", "decode steps", "add nodes that decode, or relax the TPOT SLO"),
    ("retry", "a retry", "`millctl requests list --troubled` shows which nodes fail"),
];

/// A tenant is affected if at least so many of its requests have missed, and one in so many.
const MISSES_MIN: u64 = 3;
const MISSED_ONE_IN: u64 = 20;
const TENANTS_NAMED_MAX: usize = 4;

/// The misses of a model's affected tenants.
pub(crate) struct Overload {
    pub sum: SloMisses,
    /// Those with the most misses first.
    tenants: Vec<String>,
}

pub(crate) fn in_words(name: &str) -> &str {
    BOTTLENECKS.iter().find(|(own, ..)| *own == name).map_or(name, |(_, words, _)| words)
}

pub(crate) fn cure(name: &str) -> &'static str {
    BOTTLENECKS.iter().find(|(own, ..)| *own == name).map_or("add nodes", |(.., cure)| cure)
}

/// The models that refuse requests or serve them late. Each tenant is judged alone, or a flood of good requests would hide it.
pub(crate) fn overloads(members: &[Member]) -> Vec<Overload> {
    let mut by_tenant: BTreeMap<(&str, &str), SloMisses> = BTreeMap::new();
    for own in members.iter().flat_map(|member| &member.health.slo_misses) {
        by_tenant.entry((&own.model, &own.tenant)).or_default().add(own);
    }
    let is_affected = |sum: &SloMisses| sum.missed() >= MISSES_MIN && sum.missed() * MISSED_ONE_IN >= sum.requests;
    let mut affected = Vec::from_iter(by_tenant.into_iter().filter(|(_, sum)| is_affected(sum)));
    affected.sort_by_key(|(_, sum)| std::cmp::Reverse(sum.missed()));

    let mut by_model: BTreeMap<&str, Overload> = BTreeMap::new();
    for ((model, tenant), sum) in affected {
        let empty = Overload { sum: SloMisses { model: model.to_owned(), ..SloMisses::default() }, tenants: Vec::new() };
        let overload = by_model.entry(model).or_insert(empty);
        overload.sum.add(&sum);
        overload.tenants.push(tenant.to_owned());
    }
    by_model.into_values().collect()
}

impl Overload {
    pub fn bottleneck(&self) -> &str {
        self.sum.bottlenecks.iter().max_by_key(|(_, count)| **count).map_or("", |(name, _)| name)
    }
}

impl std::fmt::Display for Overload {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let SloMisses { model, requests, refused, late, .. } = &self.sum;
        let mut tenants = self.tenants[..self.tenants.len().min(TENANTS_NAMED_MAX)].join(", ");
        if self.tenants.len() > TENANTS_NAMED_MAX {
            tenants += &format!(" and {} more", self.tenants.len() - TENANTS_NAMED_MAX);
        }
        write!(
            formatter,
            "{model}: {refused} refused and {late} late of {requests} requests of {tenants} in {} min; bottleneck: {}",
            SloMisses::WINDOW_MINUTES,
            in_words(self.bottleneck())
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn the_gateways_add_up_and_a_flood_of_good_requests_hides_no_tenant() {
        let misses = |tenant: &str, requests: u64, refused: u64, bottleneck: &str| json!({"model": "m", "tenant": tenant, "requests": requests, "refused": refused, "bottlenecks": {bottleneck: refused}});
        let members = [
            json!({"slo_misses": [misses("acme", 10, 2, "kv_blocks"), misses("flood", 2200, 9, "prefill")]}),
            json!({"slo_misses": [misses("acme", 10, 1, "prefill"), misses("rare", 2, 2, "prefill")]}),
        ];
        let found = Vec::from_iter(overloads(&members.map(|member| from_value(member).unwrap())).iter().map(ToString::to_string));
        assert_eq!(found, ["m: 3 refused and 0 late of 20 requests of acme in 5 min; bottleneck: KV blocks"]);
    }
}
