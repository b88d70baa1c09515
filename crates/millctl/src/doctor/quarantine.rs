//! The requests that gateways refuse because nodes died under them.

use std::collections::BTreeMap;

use serde_json::Value;

use super::checks::{Check, Verdict};
use crate::table::{list, text};

/// A warning for each request that any of the coordinators in `members` has in quarantine.
pub(super) fn checks(members: &[Value]) -> Vec<Check> {
    let all = members.iter().flat_map(|member| list(&member["quarantined"]));
    let by_request: BTreeMap<_, _> = all.map(|each| (text(&each["request"]), each)).collect();
    let check = |(request, each): (_, &Value)| {
        let nodes: Vec<_> = list(&each["nodes"]).iter().map(text).collect();
        let (tenant, model, seconds) = (text(&each["tenant"]), text(&each["model"]), each["left_ms"].as_u64().unwrap_or(0) / 1000);
        let detail = format!(
            "{} died under request {request} of tenant {tenant} for {model}; it is refused for another {seconds} s",
            nodes.join(" and ")
        );
        let cure = format!(
            "find the cause in those nodes' logs and memory limits; if the request is harmless, `millctl requests unquarantine {request}`"
        );
        Check { name: "quarantine".into(), verdict: Verdict::Warn, detail, cure: Some(cure) }
    };
    by_request.into_iter().map(check).collect()
}
