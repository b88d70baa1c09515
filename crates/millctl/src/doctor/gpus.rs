//! What nodes report of their GPUs: which fast paths are on, and which have failed, in the check at startup or later.

use serde_json::Value;

use super::checks::{Check, Verdict};
use crate::table::{list, text};

/// A warning for each failed fast path of `nodes` and for each of their own, or one line for all GPU nodes. Nothing for a cluster of CPUs.
pub(super) fn checks(nodes: &[&Value]) -> Vec<Check> {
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
