//! Gateways and proxies that are short of CPU time or memory, and nodes that keep losing their lease.

use std::collections::{BTreeMap, BTreeSet};

use millrace_admin::health::Resource;
use millrace_admin::members::Member;
use millrace_admin::nodes::Node;

use super::checks::{Check, Verdict};

/// A node flaps from so many rejoins in a minute.
const REJOINS_MIN: usize = 3;

pub(super) fn checks(members: &[Member], nodes: &[&Node]) -> Vec<Check> {
    let mut short = BTreeMap::<Resource, BTreeSet<String>>::new();
    for member in members {
        for shortage in &member.health.shortages {
            let name = shortage.proxy.map_or_else(|| member.name.clone(), |address| format!("the proxy at {address}"));
            short.entry(shortage.resource).or_default().insert(name);
        }
    }

    let mut checks = Vec::new();
    for (resource, names) in short {
        let what = if resource == Resource::Cpu { "CPU time" } else { "memory" };
        let detail = format!("short of {what}: {}", Vec::from_iter(names).join(", "));
        let cure = format!("give them more {what}, or add replicas; `millload size` says how much");
        checks.push(Check { name: "resources".into(), verdict: Verdict::Warn, detail, cure: Some(cure) });
    }

    for node in nodes.iter().filter(|node| node.recent_rejoins >= REJOINS_MIN) {
        let detail = format!("{} has lost its lease and joined again {} times in a minute", node.name, node.recent_rejoins);
        let cure = format!("`millctl nodes cordon {}`, then check its network", node.name);
        checks.push(Check { name: "flapping".into(), verdict: Verdict::Warn, detail, cure: Some(cure) });
    }
    checks
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_proxy_is_named_once_and_a_node_only_if_it_keeps_rejoining() {
        let proxy = json!({"resource": "memory", "proxy": "10.0.0.7"});
        let members = [
            json!({"name": "c-1", "shortages": [proxy, {"resource": "cpu"}]}),
            json!({"name": "c-2", "shortages": [proxy]}),
            json!({"name": "c-3"}),
        ];
        let members = members.map(|member| from_value(member).unwrap());
        let node = |name: &str, recent_rejoins| Node { name: name.into(), recent_rejoins, ..Node::default() };
        let nodes = [&node("d-1", 2), &node("d-2", 3)];

        let details = Vec::from_iter(checks(&members, &nodes).into_iter().map(|check| check.detail));
        let flapping = "d-2 has lost its lease and joined again 3 times in a minute";
        assert_eq!(details, ["short of CPU time: c-1", "short of memory: the proxy at 10.0.0.7", flapping]);
    }
}
