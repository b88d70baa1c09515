//! Nodes of one model that differ in what they can serve, and adapters that nodes cannot load.

use std::collections::BTreeMap;

use millrace_admin::nodes::{Capabilities, Node};

use super::checks::{Check, Verdict};

/// Nodes that a finding names; more are counted.
const NAMES_MAX: usize = 8;

/// A warning for each difference among `nodes`, and for each adapter that failed to load. Nothing if there is none.
pub(super) fn checks(nodes: &[&Node]) -> Vec<Check> {
    let mut models = BTreeMap::<_, Vec<&Node>>::new();
    for node in nodes.iter().filter(|node| node.capabilities.is_some()) {
        models.entry(&node.model.name).or_default().push(node);
    }
    let differences = models.iter().flat_map(|(model, nodes)| differences(model, nodes));
    differences.chain(adapter_failures(nodes)).chain(missing_adapters(nodes)).collect()
}

fn differences(model: &str, nodes: &[&Node]) -> Vec<Check> {
    let check = |level: fn(Capabilities) -> u32, lack: fn(u32) -> String, requests: &str, flag: &str| {
        let level = |node: &Node| node.capabilities.map_or(0, level);
        let best = nodes.iter().map(|node| level(node)).max()?;
        let lesser = names(nodes.iter().copied().filter(|node| level(node) < best))?;
        let cure = format!("{requests} run only on the other nodes; start all nodes of the model with the same {flag}");
        Some(warning("capabilities", format!("{model}: {} on {lesser}", lack(best)), cure))
    };
    let checks = [
        check(|own| own.images.into(), |_| "no vision encoder".into(), "requests with images", "--language-model-only"),
        check(
            |own| own.max_lora_rank,
            |best| format!("a --max-lora-rank below {best}"),
            "adapters of a higher rank",
            "--max-lora-rank",
        ),
        check(
            |own| own.max_model_len,
            |best| format!("a context shorter than {best} tokens"),
            "longer sequences",
            "--max-model-len",
        ),
    ];
    checks.into_iter().flatten().collect()
}

fn adapter_failures(nodes: &[&Node]) -> Vec<Check> {
    let mut failures = BTreeMap::<_, Vec<&Node>>::new();
    for node in nodes {
        for failure in &node.adapter_failures {
            failures.entry((&failure.name, &failure.reason)).or_default().push(node);
        }
    }
    let cure = "restore its files or raise --max-lora-rank on those nodes, or remove it with `millctl lora remove`";
    let check = |((name, reason), nodes): (_, Vec<&Node>)| {
        Some(warning("adapters", format!("{name} cannot be loaded on {}: {reason}", names(nodes.into_iter())?), cure.into()))
    };
    failures.into_iter().filter_map(check).collect()
}

fn missing_adapters(nodes: &[&Node]) -> Vec<Check> {
    let mut lacking = BTreeMap::<String, Vec<&Node>>::new();
    for node in nodes {
        for name in &node.missing_adapters {
            lacking.entry(name.clone()).or_default().push(node);
        }
    }
    let cure = "start a node that has a copy, restore the adapter's directory, or remove it with `millctl lora remove`";
    let check = |(name, nodes): (String, Vec<&Node>)| {
        Some(warning("adapters", format!("the files of {name} are missing on {}", names(nodes.into_iter())?), cure.into()))
    };
    lacking.into_iter().filter_map(check).collect()
}

/// `None` for no node.
fn names<'a>(nodes: impl Iterator<Item = &'a Node>) -> Option<String> {
    let names: Vec<_> = nodes.map(|node| node.name.as_str()).collect();
    match names.len() {
        0 => None,
        1..=NAMES_MAX => Some(names.join(", ")),
        count => Some(format!("{} and {} more", names[..NAMES_MAX].join(", "), count - NAMES_MAX)),
    }
}

fn warning(name: &str, detail: String, cure: String) -> Check {
    Check { name: name.into(), verdict: Verdict::Warn, detail, cure: Some(cure) }
}
