//! Checks the nodes' disks and shared storage.

use serde_json::Value;

use super::{Check, Findings, Topic};

/// A cluster without storage tiers has no such check.
pub(super) fn storage(findings: &Findings) -> Vec<Check> {
    let nodes = findings.cache.iter().filter_map(|cache| cache["nodes"].as_array()).flatten();
    let tiers = nodes.flat_map(|node| ["disk", "shared"].map(|tier| (node["name"].as_str().unwrap_or("?"), tier, &node[tier])));
    let tiers: Vec<(&str, &str, &Value)> = tiers.filter(|(.., store)| store.is_object()).collect();
    if tiers.is_empty() {
        return Vec::new();
    }
    let mut topic = Topic::new("storage");
    for (node, tier, store) in tiers.iter().filter(|(.., store)| store["up"] == false) {
        match store["error"].as_str() {
            Some(error) => topic.bad(
                format_args!("the {tier} tier of {node} is down: {error}"),
                format_args!(
                    "make --kv-{tier} writable and give it free space; the node serves without it and retries within 5 minutes"
                ),
            ),
            None => topic.warn(format_args!("the {tier} tier of {node} is still opening"), "wait; if this stays, check its mount"),
        }
    }
    topic.or_ok(format_args!("{0} of {0} tiers are up", tiers.len()))
}
