//! The requests that gateways refuse because nodes died under them.

use std::collections::BTreeMap;

use millrace_admin::health::Quarantined;
use millrace_admin::members::Member;

use super::checks::{Check, Verdict};

/// A warning for each request that any of the coordinators in `members` has in quarantine.
pub(super) fn checks(members: &[Member]) -> Vec<Check> {
    let all = members.iter().flat_map(|member| &member.health.quarantined);
    let by_request: BTreeMap<_, _> = all.map(|each| (&each.request, each)).collect();
    let check = |Quarantined { request, tenant, model, nodes, left_ms }: &Quarantined| {
        let seconds = left_ms / 1000;
        let detail = format!(
            "{} died under request {request} of tenant {tenant} for {model}; it is refused for another {seconds} s",
            nodes.join(" and ")
        );
        let cure = format!(
            "find the cause in those nodes' logs and memory limits; if the request is harmless, `millctl requests unquarantine {request}`"
        );
        Check { name: "quarantine".into(), verdict: Verdict::Warn, detail, cure: Some(cure) }
    };
    by_request.into_values().map(check).collect()
}
