//! Roles in admin answers: a node's current role, and the demand on a model's pools.

use std::time::Instant;

use millrace_admin::models::{Pool, Pools};
use millrace_admin::routes::{NodeRole, Roles};
use millrace_cluster::cluster::Node;
use millrace_control::gateway::Gateway;
use millrace_types::message::Role;

pub(super) fn of_node(gateway: &Gateway, node: &Node) -> NodeRole {
    let report = gateway.role_report(node);
    NodeRole {
        name: node.name.clone(),
        kind: node.role.as_str().to_owned(),
        role: gateway.role_of(node).as_str().to_owned(),
        role_pinned: report.is_none_or(|report| report.pinned),
        role_changes: report.map_or(0, |report| report.changes),
        role_changed_ms: report.and_then(|report| report.held_us).map(|held_us| held_us / 1000),
    }
}

/// For each role of the bound model: the nodes that have it now, the nodes' worth of work, and the recommended pool size.
pub(super) fn pools(bound: &Gateway) -> Pools {
    let pools = bound.pools(Instant::now());
    let pool = |role, demand: f64| Pool {
        nodes: pools.nodes(role),
        demand: (demand * 100.0).round() / 100.0,
        recommended: pools.recommended(role),
        needed_for_sessions: pools.needed_for_sessions(role),
    };
    Pools { prefill: pool(Role::Prefill, pools.demand.prefill), decode: pool(Role::Decode, pools.demand.decode) }
}

/// The pools, and the nodes that are not in their preferred role.
pub(super) fn explained(bound: &Gateway) -> Roles {
    let pools = pools(bound);
    let cluster = bound.cluster.read();
    let changed = bound.pool(&cluster).filter(|node| bound.role_of(node) != node.role);
    Roles { pools, changed: changed.map(|node| of_node(bound, node)).collect() }
}
