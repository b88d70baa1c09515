//! What the gateways have noticed of engines, KV transfers, storage, SLOs and the response store.

use std::collections::{BTreeMap, BTreeSet};

use millrace_admin::health::{StoreFault, Trouble};
use millrace_admin::members::Member;

use super::checks::{Check, Verdict};
use super::probes::Probes;

const LINK_CURE: &str =
    "raise --data-connections or use faster links; with more --kv-host-size, prefill nodes keep their histories and less KV moves";
const STORAGE_CURE: &str = "add host memory (--kv-host-size) or faster storage, and remove any --kv-read-rate or --no-dual-path";

/// One finding for each trouble that any of the coordinators in `members` reports.
pub(super) fn checks(members: &[Member], probes: &Probes) -> Vec<Check> {
    let troubles = members.iter().flat_map(|member| &member.health.troubles).filter(|trouble| !is_refuted(trouble, probes));
    let troubles: BTreeMap<_, _> = troubles.map(|trouble| (subject(trouble), trouble)).collect();
    let stores = members.iter().filter_map(|member| member.health.response_store.as_ref());
    let full = BTreeSet::from_iter(stores.flat_map(|store| &store.tenants_at_quota));
    let faults = members.iter().filter_map(store_fault);
    troubles.into_values().map(of_trouble).chain(faults).chain(full.into_iter().map(|tenant| at_quota(tenant))).collect()
}

/// What the reports of several gateways have in common if they are of the same trouble. Findings are in this order.
fn subject(trouble: &Trouble) -> [&str; 3] {
    match trouble {
        Trouble::CannotSend { node, .. } => ["cannot send", node, ""],
        Trouble::EngineSlow { node, .. } => ["engine slow", node, ""],
        Trouble::EngineStalled { node, .. } => ["engine stalled", node, ""],
        Trouble::LinkBound { model, .. } => ["link bound", model, ""],
        Trouble::SloUnmeetable { model, setting, .. } => ["slo unmeetable", model, setting],
        Trouble::StorageBound { model, .. } => ["storage bound", model, ""],
    }
}

/// Whether the probes clear a node that is blamed for failed transfers: it reaches those receivers, or no other node reaches any.
fn is_refuted(trouble: &Trouble, probes: &Probes) -> bool {
    let Trouble::CannotSend { node, receivers } = trouble else { return false };
    let passes = |receiver: &String| probes.paths.get(&(node.clone(), receiver.clone())).is_some_and(|path| path.has_passed());
    let none_passes = !probes.paths.is_empty() && !probes.paths.values().any(|path| path.has_passed());
    none_passes || receivers.iter().all(passes)
}

fn of_trouble(trouble: &Trouble) -> Check {
    let ms = |us: &u64| *us as f64 / 1e3;
    match trouble {
        Trouble::EngineStalled { node, seconds } => bad(
            "engines",
            format!("the engine of {node} has made no progress for {seconds} s"),
            format!("restart {node} now, or wait until its --step-timeout ends it; its requests then migrate"),
        ),
        Trouble::EngineSlow { node, phase, took_us, expected_us } => {
            let what = if phase == "decode" { "a decode step" } else { "a thousand prompt tokens" };
            let detail =
                format!("{node} is slow: {:.0} ms for {what}, where similar nodes take {:.0} ms", ms(took_us), ms(expected_us));
            let cure = format!("`millctl nodes drain {node}`, and look for throttling or other work on its machine");
            Check { verdict: Verdict::Warn, ..bad("engines", detail, cure) }
        }
        Trouble::CannotSend { node, receivers } => {
            let mut receivers = receivers.clone();
            receivers.sort_unstable();
            let detail = format!("{node} cannot send KV to {}, so its circuit breaker is open", receivers.join(", "));
            let cure =
                format!("let UDP pass from {node} to the other nodes' --listen and --data-port, or `millctl nodes drain {node}`");
            bad("transfers", detail, cure)
        }
        Trouble::SloUnmeetable { model, setting, limit_us, least_us } => {
            let least_ms = ms(least_us);
            let detail =
                format!("{setting}={} can never be met: one step of {model} takes {least_ms:.1} ms on an idle node", ms(limit_us));
            let cure = format!("`millctl config set {setting}={:.0}` or more, or use faster nodes", (2.0 * least_ms).ceil());
            bad("slo", detail, cure)
        }
        Trouble::LinkBound { model, percent, wait_us } => {
            let detail = format!("the links between nodes are {}", limit_of(model, *percent, *wait_us));
            Check { verdict: Verdict::Warn, ..bad("transfers", detail, LINK_CURE.into()) }
        }
        Trouble::StorageBound { model, percent, wait_us } => {
            let detail = format!("storage is {}", limit_of(model, *percent, *wait_us));
            Check { verdict: Verdict::Warn, ..bad("storage", detail, STORAGE_CURE.into()) }
        }
    }
}

fn limit_of(model: &str, percent: u32, wait_us: u64) -> String {
    let wait_s = wait_us as f64 / 1e6;
    format!("the limit of {model}: requests wait {wait_s:.1} s for KV, {percent} % of their time on the nodes")
}

fn store_fault(member: &Member) -> Option<Check> {
    let StoreFault { state, error } = member.health.response_store.as_ref()?.fault.as_ref()?;
    let (problem, cure) = match state.as_str() {
        "full" => ("is full", "`millctl tenants prune-responses TENANT --older-than 7d`, or give it more space"),
        "hanging" => ("hangs", "check its mount or its S3 endpoint; until it answers, no response is stored or continued"),
        "not_deleting" => ("deletes nothing", "allow deletions; an S3 server must support DeleteObjects"),
        _ => ("fails", "check that --response-store exists and that the coordinators may write to it"),
    };
    let detail = format!("the response store {problem} at {}: {error}", member.name);
    Some(bad("responses", detail, cure.into()))
}

fn at_quota(tenant: &str) -> Check {
    let detail = format!("tenant {tenant} is at its quota, so its new responses are not stored");
    let cure = format!("`millctl tenants prune-responses {tenant} --older-than 7d`, or raise --response-quota");
    Check { verdict: Verdict::Warn, ..bad("responses", detail, cure) }
}

fn bad(name: &str, detail: String, cure: String) -> Check {
    Check { name: name.into(), verdict: Verdict::Bad, detail, cure: Some(cure) }
}
