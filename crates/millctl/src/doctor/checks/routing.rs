//! Checks that gateways with `--route split` can disaggregate requests.

use std::collections::BTreeMap;

use millrace_admin::models::Model;

use super::{Findings, Topic};

/// A fallback longer ago is history, milliseconds.
const FALLBACK_MS_MAX: u64 = 300_000;

/// Adds one finding for each model and cause. A lack of decode nodes is a finding under every policy, in the `nodes` check.
pub(super) fn check(topic: &mut Topic, findings: &Findings) {
    let mut found: BTreeMap<_, (Vec<&str>, u64)> = BTreeMap::new();
    for replica in findings.replicas.iter().filter(|replica| replica.health().is_some_and(|health| health.route == "split")) {
        for (model, cause) in replica.models.iter().filter_map(|model| Some((model, cause(model)?))) {
            let (gateways, attempts) = found.entry((&model.name, cause)).or_default();
            gateways.push(&replica.name);
            *attempts += model.route_fallbacks;
        }
    }
    for ((model, (cause, cure)), (gateways, attempts)) in found {
        let gateways = gateways.join(", ");
        topic
            .warn(format_args!("--route split runs {model} aggregated on {gateways}: {cause} ({attempts} fallbacks so far)"), cure);
    }
}

/// The cause and its cure.
fn cause(model: &Model) -> Option<(&'static str, &'static str)> {
    if model.prefill == 0 && model.ready {
        return Some(("no prefill node is usable", "start prefill nodes, or uncordon them"));
    }
    let recent = model.last_route_fallback.as_ref().filter(|last| last.ago_ms < FALLBACK_MS_MAX)?;
    (recent.reason == "kv_capacity").then_some(("requests do not fit the KV pools of one role", "raise --kv-blocks on those nodes"))
}
