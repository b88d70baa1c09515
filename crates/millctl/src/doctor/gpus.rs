//! What nodes report of their GPUs: which fast paths are on, and which have failed, in the check at startup or later.
//! It also names the nodes whose KV pool cuts the context.

use std::collections::BTreeMap;

use millrace_admin::nodes::{Capabilities, FailedFastPath, Node};

use super::checks::{Check, Verdict};

/// A cluster of CPUs has only what its nodes warn of.
pub(super) fn checks(nodes: &[&Node]) -> Vec<Check> {
    let mut checks = devices(nodes);
    checks.extend(cut_contexts(nodes));
    for node in nodes.iter().filter(|node| node.gpu.is_none()) {
        for own in &node.warnings {
            let detail = format!("{}: {}", node.name, own.warning);
            checks.push(Check { name: "node".into(), verdict: Verdict::Warn, detail, cure: Some(own.cure.clone()) });
        }
    }
    checks
}

/// A warning for each group of GPU nodes whose pools cut the context alike.
fn cut_contexts(nodes: &[&Node]) -> Vec<Check> {
    let mut groups = BTreeMap::<_, Vec<String>>::new();
    for node in nodes.iter().filter(|node| node.gpu.is_some()) {
        let Capabilities { context_tokens, max_model_len, .. } = node.capabilities.unwrap_or_default();
        if context_tokens < max_model_len {
            // Only the node knows which flags work for its model.
            let cut = (context_tokens, max_model_len, node.context_flags.join(" or "));
            groups.entry(cut).or_default().push(node.name.clone());
        }
    }
    let check = |((served, wanted, flags), names): ((u32, u32, String), Vec<String>)| {
        let detail = format!("the KV pool of {} limits the context to {served} of {wanted} tokens", names.join(", "));
        let longer = if flags.is_empty() { flags } else { format!("add {flags}, or ") };
        let cure = format!("{longer}give the pool more GPU memory, or accept the limit with --max-model-len {served}");
        Check { name: "context".into(), verdict: Verdict::Warn, detail, cure: Some(cure) }
    };
    groups.into_iter().map(check).collect()
}

/// A warning for each failed fast path of `nodes` and for each of their own, or one line for all GPU nodes.
fn devices(nodes: &[&Node]) -> Vec<Check> {
    let check = |verdict, detail, cure| Check { name: "gpu".into(), verdict, detail, cure };
    let (mut warnings, mut lines) = (Vec::new(), Vec::new());
    for Node { name, gpu, warnings: own_warnings, .. } in nodes {
        let Some(gpu) = gpu else { continue };
        let device = &gpu.name;
        let paths = &gpu.fast_paths;
        for FailedFastPath { name: path, reason } in &gpu.failed_fast_paths {
            let is_on = paths.contains(path);
            let what = if is_on { "has failed, and some steps run without it" } else { "failed its check and is off" };
            let detail = format!("{name} on {device}: the fast path `{path}` {what}: {reason}");
            let cure = format!(
                "the node serves without it, more slowly; attach the report of `millctl gpu-check` to an issue, and start it with \
                 --disable-fast-paths {path}"
            );
            warnings.push(check(Verdict::Warn, detail, Some(cure)));
        }
        for own in own_warnings {
            warnings.push(check(Verdict::Warn, format!("{name} on {device}: {}", own.warning), Some(own.cure.clone())));
        }
        lines.push(format!("{name}: {device}, fast paths: {}", if paths.is_empty() { "none".into() } else { paths.join(", ") }));
    }
    if warnings.is_empty() && !lines.is_empty() { vec![check(Verdict::Ok, lines.join("; "), None)] } else { warnings }
}
