//! Checks that all coordinators serve the same models, that each model has nodes, and that each node's model is served.

use std::collections::{BTreeMap, BTreeSet};

use millrace_admin::models::Model;
use millrace_admin::nodes::Node;

use super::{Findings, Topic};

/// Adds what is wrong to `topic`, and returns the summary for when nothing is.
pub(super) fn check(topic: &mut Topic, findings: &Findings) -> String {
    let all = || findings.replicas.iter().flat_map(|replica| &replica.models);
    let names: BTreeSet<&str> = all().map(|model| model.name.as_str()).collect();
    let mut prints: BTreeSet<&str> = all().filter_map(|model| model.fingerprint.as_deref()).collect();
    names.iter().for_each(|name| check_model(topic, findings, name));
    let mut standby = Vec::new();
    for node in findings.nodes().filter(|node| node.is_alive() && !node.model.fingerprint.is_empty()) {
        if !names.is_empty() && !prints.contains(node.model.fingerprint.as_str()) {
            if all().flat_map(|model| &model.loaded_weights).any(|loaded| loaded.fingerprint == node.model.fingerprint) {
                standby.push(node);
                continue;
            }
            let detail = format!("{} serves {} ({})", node.name, node.model.name, node.model.fingerprint);
            topic.bad(detail, "it gets no new requests: start it with a model of the coordinators, or finish replacing the model");
        }
    }
    check_roles(topic, findings, &standby);
    let lacking = check_awaited_roles(topic, findings);
    let standby = Vec::from_iter(standby.iter().map(|node| node.name.as_str()));
    let summary = match names.len() {
        0 | 1 => format!("one everywhere: {}", prints.pop_first().unwrap_or("unknown")),
        _ => format!("the same everywhere: {}", Vec::from_iter(names).join(", ")),
    };
    if standby.is_empty() {
        summary
    } else {
        format!("{summary}; with other weights until `millctl model switch`: {}{lacking}", standby.join(", "))
    }
}

/// Names the role that a rollout waits for. Returns the same of standby weights that nobody has ordered, for the summary.
fn check_awaited_roles(topic: &mut Topic, findings: &Findings) -> String {
    // A rollout reaches the coordinators one by one, so any of them may be the first to know of it.
    let mut uneven = BTreeMap::new();
    for model in findings.replicas.iter().flat_map(|replica| &replica.models) {
        for loaded in &model.loaded_weights {
            if let Some(role) = &loaded.awaited_role {
                *uneven.entry((&model.name, role, loaded.nodes.join(", "))).or_insert(false) |= loaded.ordered;
            }
        }
    }

    let mut lacking = String::new();
    for ((model, role, nodes), is_ordered) in uneven {
        if is_ordered {
            topic.warn(
                format_args!("the rollout of {model} waits for {role} nodes with the weights of {nodes}"),
                format_args!(
                    "start one; in Kubernetes, the {role} pool needs a spare GPU of its own, or rollingUpdate.maxUnavailable: 1"
                ),
            );
        } else {
            lacking += &format!("; the weights of {nodes} lack {role} nodes");
        }
    }
    lacking
}

/// A role of which every node stands by serves nothing.
fn check_roles(topic: &mut Topic, findings: &Findings, standby: &[&Node]) {
    for (model, role) in BTreeSet::from_iter(standby.iter().map(|node| (&node.model.name, &node.kind))) {
        let pool =
            Vec::from_iter(findings.nodes().filter(|node| node.is_alive() && node.model.name == *model && node.kind == *role));
        if pool.iter().all(|node| standby.iter().any(|other| other.name == node.name)) {
            let names = Vec::from_iter(pool.iter().map(|node| node.name.as_str())).join(", ");
            topic.warn(
                format_args!("every {role} node of {model} stands by with other weights: {names}"),
                format_args!("start {role} nodes with the serving weights, or finish the rollout of the other role"),
            );
        }
    }
}

fn check_model(topic: &mut Topic, findings: &Findings, name: &str) {
    let (mut serving, mut lacking): (Vec<(&str, &Model)>, Vec<&str>) = Default::default();
    for replica in findings.replicas.iter().filter(|replica| !replica.models.is_empty()) {
        match replica.models.iter().find(|model| model.name == name) {
            Some(model) => serving.push((&replica.name, model)),
            None => lacking.push(&replica.name),
        }
    }
    if !lacking.is_empty() {
        let cure = "finish the rolling update: start every coordinator with the same --model and --serve";
        topic.warn(format_args!("{name} is not served by {}", lacking.join(", ")), cure);
    }
    let prints: Vec<_> = serving.iter().filter_map(|(replica, model)| Some((replica, model.fingerprint.as_ref()?))).collect();
    if prints.windows(2).any(|pair| pair[0].1 != pair[1].1) {
        let each: Vec<String> = prints.iter().map(|(replica, print)| format!("{replica} {print}")).collect();
        let cure = format!("replicas must serve {name} with the same files, --dtype, --kv-dtype and --block-tokens");
        topic.bad(each.join(", "), cure);
    }
    if serving.iter().all(|(_, model)| !model.ready) {
        let has_standby = serving.iter().any(|(_, model)| !model.loaded_weights.is_empty());
        let switch = if has_standby { ", or serve standby weights with `millctl model switch`" } else { "" };
        topic.bad(
            format_args!("{name} has no usable node"),
            format_args!("start or uncordon nodes with --model-name {name}{switch}"),
        );
    }
}
