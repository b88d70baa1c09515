//! Roles in admin answers: a node's current role, and the demand on a model's pools.

use std::time::Instant;

use millrace_control::gateway::Gateway;
use millrace_core::cluster::Node;
use millrace_core::message::Role;
use serde_json::{Value, json};

/// Fields of a node beside its `kind`, which is the role of its certificate.
pub(super) fn of_node(gateway: &Gateway, node: &Node) -> Value {
    let report = gateway.role_report(node);
    json!({
        "role": gateway.role_of(node).as_str(),
        "role_pinned": report.is_none_or(|report| report.pinned),
        "role_changes": report.map_or(0, |report| report.changes),
        "role_changed_ms": report.and_then(|report| report.held_us).map(|held_us| held_us / 1000),
    })
}

/// For each role of the bound model: the nodes that have it now, the nodes' worth of work, and the recommended pool size.
pub(super) fn pools(bound: &Gateway) -> Value {
    let pools = bound.pools(Instant::now());
    let pool = |role, demand: f64| {
        json!({
            "nodes": pools.nodes(role), "demand": (demand * 100.0).round() / 100.0, "recommended": pools.recommended(role),
            "needed_for_sessions": pools.needed_for_sessions(role),
        })
    };
    json!({
        "prefill": pool(Role::Prefill, pools.demand.prefill),
        "decode": pool(Role::Decode, pools.demand.decode),
    })
}

/// The pools, and the nodes that are not in their preferred role.
pub(super) fn explained(bound: &Gateway) -> Value {
    let pools = pools(bound);
    let cluster = bound.cluster.read();
    let changed = bound.pool(&cluster).filter(|node| bound.role_of(node) != node.role);
    let node = |node: &Node| super::view::with(of_node(bound, node), json!({"name": node.name, "kind": node.role.as_str()}));
    json!({"pools": pools, "changed": changed.map(node).collect::<Vec<_>>()})
}
