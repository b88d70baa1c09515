//! Why a cluster whose processes have loaded is not ready, and the command that mends it.

use millrace_types::message::Role;

use super::{State, View};

/// The cordons and revocations that leave the gateways without a node. `selector` is the flag that names the server.
pub fn kept(states: &[State], view: &View, selector: &str) -> Vec<String> {
    let nodes: Vec<&State> = states.iter().filter(|state| state.kind != Role::Coordinator).collect();
    let is_pending = |node: &&State| !view.has(node) && !view.revoked.contains(&node.name);
    let has_decode_node = nodes
        .iter()
        .any(|node| node.kind == Role::Decode && !view.cordoned.contains(&node.name) && !view.revoked.contains(&node.name));
    // Until then the view may be one from the middle of the Raft log.
    let has_caught_up = view.auth_required.is_some();
    if !has_caught_up || has_decode_node || !view.gateways.is_empty() || nodes.iter().any(is_pending) {
        return Vec::new();
    }
    remedies(states, view, selector)
}

/// All that is known to be missing, for a start that takes too long.
pub fn all(states: &[State], view: &View, selector: &str) -> Vec<String> {
    let mut reasons = remedies(states, view, selector);
    if reasons.is_empty() {
        let reason = match (&view.leader, &view.not_ready) {
            (None, _) => "the coordinators have no leader",
            (Some(_), Some(reason)) => reason,
            (Some(_), None) => "a node has not joined",
        };
        reasons.push(format!("{reason}; `millctl doctor {selector}` looks for the cause"));
    }
    reasons
}

fn remedies(states: &[State], view: &View, selector: &str) -> Vec<String> {
    let mut reasons = Vec::new();
    for State { name, .. } in states {
        if view.revoked.contains(name) {
            reasons.push(format!("{name} is revoked; run `millctl nodes unrevoke {name} {selector}`"));
        } else if view.cordoned.contains(name) {
            reasons.push(format!("{name} is cordoned; run `millctl nodes uncordon {name} {selector}`"));
        }
    }
    reasons
}
