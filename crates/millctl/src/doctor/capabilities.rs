//! Nodes of one model that differ in what they can serve, and adapters that nodes cannot load.

use std::collections::BTreeMap;

use serde_json::Value;

use super::checks::{Check, Verdict};
use crate::table::{list, text};

/// Nodes that a finding names; more are counted.
const NAMES_MAX: usize = 8;

/// A warning for each difference among `nodes`, and for each adapter that failed to load. Nothing if there is none.
pub(super) fn checks(nodes: &[&Value]) -> Vec<Check> {
    let mut models = BTreeMap::<_, Vec<&Value>>::new();
    for node in nodes.iter().filter(|node| node["capabilities"].is_object()) {
        models.entry(text(&node["model"]["name"])).or_default().push(node);
    }
    let differences = models.iter().flat_map(|(model, nodes)| differences(model, nodes));
    differences.chain(adapter_failures(nodes)).chain(missing_adapters(nodes)).collect()
}

fn differences(model: &str, nodes: &[&Value]) -> Vec<Check> {
    let level = |node: &Value, field: &str| {
        let value = &node["capabilities"][field];
        value.as_u64().or(value.as_bool().map(u64::from)).unwrap_or(0)
    };
    let check = |(field, flag): (&str, &str)| {
        let best = nodes.iter().map(|node| level(node, field)).max()?;
        let lesser = names(nodes.iter().copied().filter(|node| level(node, field) < best))?;
        let (what, requests) = match field {
            "images" => ("no vision encoder".to_owned(), "requests with images"),
            "max_lora_rank" => (format!("a --max-lora-rank below {best}"), "adapters of a higher rank"),
            _ => (format!("a context shorter than {best} tokens"), "longer sequences"),
        };
        let cure = format!("{requests} run only on the other nodes; start all nodes of the model with the same {flag}");
        Some(warning("capabilities", format!("{model}: {what} on {lesser}"), cure))
    };
    let fields = [("images", "--language-model-only"), ("max_lora_rank", "--max-lora-rank"), ("max_model_len", "--max-model-len")];
    fields.into_iter().filter_map(check).collect()
}

fn adapter_failures(nodes: &[&Value]) -> Vec<Check> {
    let mut failures = BTreeMap::<_, Vec<&Value>>::new();
    for node in nodes {
        for failure in list(&node["adapter_failures"]) {
            failures.entry((text(&failure["name"]), text(&failure["reason"]))).or_default().push(node);
        }
    }
    let cure = "restore its files or raise --max-lora-rank on those nodes, or remove it with `millctl lora remove`";
    let check = |((name, reason), nodes): (_, Vec<&Value>)| {
        Some(warning("adapters", format!("{name} cannot be loaded on {}: {reason}", names(nodes.into_iter())?), cure.into()))
    };
    failures.into_iter().filter_map(check).collect()
}

fn missing_adapters(nodes: &[&Value]) -> Vec<Check> {
    let mut lacking = BTreeMap::<String, Vec<&Value>>::new();
    for node in nodes {
        for name in list(&node["missing_adapters"]) {
            lacking.entry(text(name)).or_default().push(node);
        }
    }
    let cure = "start a node that has a copy, restore the adapter's directory, or remove it with `millctl lora remove`";
    let check = |(name, nodes): (String, Vec<&Value>)| {
        Some(warning("adapters", format!("the files of {name} are missing on {}", names(nodes.into_iter())?), cure.into()))
    };
    lacking.into_iter().filter_map(check).collect()
}

/// `None` for no node.
fn names<'a>(nodes: impl Iterator<Item = &'a Value>) -> Option<String> {
    let names: Vec<_> = nodes.map(|node| text(&node["name"])).collect();
    match names.len() {
        0 => None,
        1..=NAMES_MAX => Some(names.join(", ")),
        count => Some(format!("{} and {} more", names[..NAMES_MAX].join(", "), count - NAMES_MAX)),
    }
}

fn warning(name: &str, detail: String, cure: String) -> Check {
    Check { name: name.into(), verdict: Verdict::Warn, detail, cure: Some(cure) }
}
