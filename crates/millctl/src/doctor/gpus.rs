//! What nodes report of their GPUs: which fast paths are on, and which have failed, in the check at startup or later.
//! It also names the nodes whose KV pool cuts the context.

use std::collections::BTreeMap;

use serde_json::Value;

use super::checks::{Check, Verdict};
use crate::table::{list, text};

/// A cluster of CPUs has only what its nodes warn of.
pub(super) fn checks(nodes: &[&Value]) -> Vec<Check> {
    let mut checks = devices(nodes);
    checks.extend(cut_contexts(nodes));
    for node in nodes.iter().filter(|node| !node["gpu"].is_object()) {
        for own in list(&node["warnings"]) {
            let detail = format!("{}: {}", text(&node["name"]), text(&own["warning"]));
            checks.push(Check { name: "node".into(), verdict: Verdict::Warn, detail, cure: Some(text(&own["cure"])) });
        }
    }
    checks
}

/// A warning for each group of GPU nodes whose pools cut the context alike.
fn cut_contexts(nodes: &[&Value]) -> Vec<Check> {
    let mut groups = BTreeMap::<_, Vec<String>>::new();
    for node in nodes.iter().filter(|node| node["gpu"].is_object()) {
        let tokens = |field: &str| node["capabilities"][field].as_u64().unwrap_or(0);
        if tokens("context_tokens") < tokens("max_model_len") {
            // Only the node knows which flags work for its model.
            let flags: Vec<String> = list(&node["context_flags"]).iter().map(text).collect();
            let cut = (tokens("context_tokens"), tokens("max_model_len"), flags.join(" or "));
            groups.entry(cut).or_default().push(text(&node["name"]));
        }
    }
    let check = |((served, wanted, flags), names): ((u64, u64, String), Vec<String>)| {
        let detail = format!("the KV pool of {} limits the context to {served} of {wanted} tokens", names.join(", "));
        let longer = if flags.is_empty() { flags } else { format!("add {flags}, or ") };
        let cure = format!("{longer}give the pool more GPU memory, or accept the limit with --max-model-len {served}");
        Check { name: "context".into(), verdict: Verdict::Warn, detail, cure: Some(cure) }
    };
    groups.into_iter().map(check).collect()
}

/// A warning for each failed fast path of `nodes` and for each of their own, or one line for all GPU nodes.
fn devices(nodes: &[&Value]) -> Vec<Check> {
    let check = |verdict, detail, cure| Check { name: "gpu".into(), verdict, detail, cure };
    let (mut warnings, mut lines) = (Vec::new(), Vec::new());
    for node in nodes.iter().filter(|node| node["gpu"].is_object()) {
        let (name, device) = (text(&node["name"]), text(&node["gpu"]["name"]));
        let paths: Vec<&str> = list(&node["gpu"]["fast_paths"]).iter().filter_map(Value::as_str).collect();
        for failed in list(&node["gpu"]["failed_fast_paths"]) {
            let (path, reason) = (text(&failed["name"]), text(&failed["reason"]));
            let is_on = paths.iter().any(|on| *on == path);
            let what = if is_on { "has failed, and some steps run without it" } else { "failed its check and is off" };
            let detail = format!("{name} on {device}: the fast path `{path}` {what}: {reason}");
            let cure = format!(
                "the node serves without it, more slowly; attach the report of `millctl gpu-check` to an issue, and start it with \
                 --disable-fast-paths {path}"
            );
            warnings.push(check(Verdict::Warn, detail, Some(cure)));
        }
        for own in list(&node["warnings"]) {
            warnings.push(check(
                Verdict::Warn,
                format!("{name} on {device}: {}", text(&own["warning"])),
                Some(text(&own["cure"]).to_string()),
            ));
        }
        lines.push(format!("{name}: {device}, fast paths: {}", if paths.is_empty() { "none".into() } else { paths.join(", ") }));
    }
    if warnings.is_empty() && !lines.is_empty() { vec![check(Verdict::Ok, lines.join("; "), None)] } else { warnings }
}
