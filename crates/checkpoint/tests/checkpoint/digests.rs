//! The digests of every model in `tests/data`. They name stored KV, so no change of a reader or of the config may move one.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use std::path::Path;

use data_encoding::HEXLOWER;
use millrace_checkpoint::{Checkpoint, DraftHead, WeightFiles};
use serde_json::{Value, json};

use crate::common::fixture;

/// A line for each model: its name, then the first bytes of its digest.
const PINNED: &str = "digests.txt";

fn short(digest: &[u8]) -> String {
    HEXLOWER.encode(&digest[..8])
}

/// Fails with the lines that are not pinned. Those of a new fixture are then added to the file; no line of it ever changes.
fn assert_pinned(lines: &[String]) {
    let pinned = std::fs::read_to_string(fixture(PINNED)).unwrap();
    let missing: Vec<&str> = lines.iter().map(String::as_str).filter(|line| !pinned.lines().any(|own| own == *line)).collect();
    assert!(missing.is_empty(), "tests/data/{PINNED} lacks:\n{}", missing.join("\n"));
}

/// The models in a folder of `tests/data`, by their paths from there.
fn models_in(folder: &str) -> Vec<String> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(fixture(folder)).unwrap() {
        let entry = entry.unwrap();
        let path = entry.path();
        if path.join("config.json").exists() || path.extension().is_some_and(|extension| extension == "gguf") {
            names.push(Path::new(folder).join(entry.file_name()).display().to_string());
        }
    }
    assert!(!names.is_empty(), "{folder} has no model");
    names
}

#[test]
fn every_model_keeps_its_config_digest() {
    let folders = ["", "converted", "drafts", "llama-cpp", "published", "quantized", "vision"];
    let mut lines = Vec::new();
    for name in folders.into_iter().flat_map(models_in) {
        // This head is no model by itself.
        if name == "drafts/tiny-eagle3" {
            continue;
        }
        let model = Checkpoint::open_weights_optional(&fixture(&name)).unwrap();
        lines.push(format!("{name} {}", short(&model.config_digest())));
    }
    assert_pinned(&lines);
}

#[test]
fn every_mtp_head_keeps_its_id() {
    let mut lines = Vec::new();
    for name in models_in("drafts").iter().filter(|name| name.ends_with("-mtp")) {
        let model = Checkpoint::open(&fixture(name)).unwrap();
        // Only a head from another path than the model's has its config in its id.
        let other_path = fixture("drafts/..").join(name);
        let head = DraftHead::mtp(&model, Some(&other_path)).unwrap().unwrap();
        lines.push(format!("head:{name} {}", short(&head.id)));
    }
    assert_pinned(&lines);
}

/// Configs of which the digest says more than their layers do, or says the same layers in another way.
#[test]
fn unusual_layers_keep_their_digests() {
    let layers = |kinds: &[&str]| json!({"num_hidden_layers": kinds.len(), "layer_types": kinds});
    let cases: [(&str, Value); 12] = [
        ("tiny-deepseek-v3", json!({"first_k_dense_replace": 99})),
        ("tiny-glm4-moe-lite", json!({"num_hidden_layers": 4, "mlp_layer_types": ["dense", "sparse", "dense", "sparse"]})),
        ("tiny-qwen3-moe", json!({"mlp_only_layers": [0]})),
        ("tiny-qwen3-next", layers(&["full_attention", "full_attention"])),
        ("tiny-qwen3-5", layers(&["linear_attention", "linear_attention"])),
        ("tiny-lfm2", layers(&["conv", "conv"])),
        ("tiny-nemotron-h", layers(&["mamba", "mlp", "attention"])),
        ("tiny-nemotron-h", layers(&["attention", "moe", "mlp"])),
        ("tiny-granite4-hybrid", json!({"position_embedding_type": "rope"})),
        ("tiny-granite4-hybrid", json!({"position_embedding_type": "nope", "num_local_experts": 0})),
        ("tiny-deepseek-v4", json!({"scoring_func": "sigmoid"})),
        ("tiny-gemma4-moe-multimodal", json!({"text_config": {"num_kv_shared_layers": 1, "use_double_wide_mlp": true}})),
    ];
    let mut lines = Vec::new();
    for (index, (name, changes)) in cases.iter().enumerate() {
        let overrides = changes.to_string().parse().unwrap();
        let model = Checkpoint::open_with(&fixture(name), WeightFiles::Skipped, &overrides).unwrap();
        lines.push(format!("case-{index}:{name} {}", short(&model.config_digest())));
    }
    assert_pinned(&lines);
}
