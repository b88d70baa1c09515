//! The configurations of models with sparse attention: their spellings, their published sizes, and what is refused.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use millrace_checkpoint::{Checkpoint, CheckpointError};
use millrace_types::layout::KvDtype;
use serde_json::{Value, json};

use crate::common::fixture;

const GLM: &str = "tiny-glm-moe-dsa";
const V32: &str = "tiny-deepseek-v32";
const V4: &str = "tiny-deepseek-v4";

fn open(config: &Value) -> Result<Checkpoint, CheckpointError> {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
    Checkpoint::open_without_weights(folder.path())
}

/// A fixture's configuration with other fields; `null` removes one.
fn changed(model: &str, fields: &Value) -> Result<Checkpoint, CheckpointError> {
    let mut config: Value = serde_json::from_slice(&std::fs::read(fixture(model).join("config.json")).unwrap()).unwrap();
    config.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    config.as_object_mut().unwrap().retain(|_, value| !value.is_null());
    open(&config)
}

#[test]
fn other_spellings_give_the_same_model() {
    let yarn = json!({"rope_type": "yarn", "rope_theta": 160_000.0, "factor": 4.0, "original_max_position_embeddings": 128,
        "attention_factor": 1.0, "partial_rotary_factor": 0.25});
    let (sliding, indexed, heavy) = ("sliding_attention", "compressed_sparse_attention", "heavily_compressed_attention");
    let cases = [
        (GLM, json!({"indexer_types": null, "index_topk_pattern": "FSSF"})),
        (GLM, json!({"indexer_types": null, "index_topk_freq": 3, "index_skip_topk_offset": 1})),
        (GLM, json!({"n_routed_experts": 256, "num_experts": 8})),
        (V4, json!({"compress_ratios": [0, 4, 128, 4, 0]})),
        (V4, json!({"compress_ratios": null, "layer_types": [sliding, indexed, heavy, indexed]})),
        (V4, json!({"num_hash_layers": null, "mlp_layer_types": ["hash_moe", "moe", "moe", "moe"]})),
        (V4, json!({"qk_rope_head_dim": null, "partial_rotary_factor": 0.25})),
        (V4, json!({"rope_scaling": null, "rope_parameters": {"main": {"rope_theta": 10_000.0}, "compress": yarn}})),
    ];
    for (model, fields) in cases {
        assert_eq!(changed(model, &fields).unwrap().spec(), changed(model, &json!({})).unwrap().spec(), "{fields}");
    }
}

#[test]
fn options_change_the_fingerprint() {
    let cases = [
        (GLM, json!({"index_topk": 47})),
        (GLM, json!({"indexer_types": ["full", "shared", "shared", "shared"]})),
        (V4, json!({"compress_rate_hca": 64})),
        (V4, json!({"sliding_window": 23})),
        (V4, json!({"hc_sinkhorn_iters": 19})),
        (V4, json!({"num_hash_layers": 2})),
        (V4, json!({"scoring_func": "sigmoid"})),
        (V4, json!({"swiglu_limit": 2.0})),
    ];
    for (model, fields) in cases {
        let [other, own] = [&fields, &json!({})].map(|fields| changed(model, fields).unwrap().config_digest());
        assert_ne!(other, own, "{fields}");
    }
}

#[test]
fn wrong_and_unimplemented_options_are_refused_by_name() {
    let cases = [
        (GLM, "indexer_types", json!(["shared", "full", "full", "full"])),
        (GLM, "indexer_types", json!(["full", "half", "full", "full"])),
        (GLM, "indexer_types", json!(["full"])),
        (GLM, "indexer_rope_interleave", json!(false)),
        (GLM, "rope_interleave", json!(false)),
        (GLM, "index_topk", json!(0)),
        (GLM, "index_head_dim", json!(4)),
        (GLM, "index_n_heads", json!(u64::MAX)),
        (GLM, "layer_types", json!(vec!["sliding_attention"; 4])),
        (GLM, "is_causal", json!(false)),
        (V32, "index_topk_freq", json!(2)),
        (V32, "attention_bias", json!(true)),
        (V4, "compress_ratios", json!([0, 4, 8, 4])),
        (V4, "compress_ratios", json!([0, 4])),
        (V4, "compress_rates", json!({"compressed_sparse_attention": 0})),
        (V4, "compress_rates", json!({"compressed_sparse_attention": 3})),
        (V4, "mlp_layer_types", json!(vec!["dense"; 4])),
        (V4, "num_key_value_heads", json!(2)),
        (V4, "n_shared_experts", json!(2)),
        (V4, "norm_topk_prob", json!(false)),
        (V4, "scoring_func", json!("softmax")),
        (V4, "o_groups", json!(3)),
        (V4, "qk_rope_head_dim", json!(40)),
        (V4, "hc_mult", json!(0)),
        (V4, "hc_sinkhorn_iters", json!(1 << 20)),
        (V4, "hc_eps", json!(-1)),
        (V4, "swiglu_limit", json!(0)),
        (V4, "sliding_window", json!(0)),
        (V4, "mlp_bias", json!(true)),
        (V4, "hidden_act", json!("gelu")),
        (V4, "is_causal", json!(false)),
    ];
    for (model, field, value) in cases {
        let error = changed(model, &json!({field: value})).map(drop).expect_err(field).to_string();
        assert!(error.contains(field), "{field} not in: {error}");
    }
}

/// transformers' defaults are the published shapes. Numbers of a token: latents and index keys, or compressed entries of both.
#[test]
fn published_shapes_take_little_more_than_their_true_bytes() {
    let cases = [
        (json!({"model_type": "deepseek_v32"}), 61 * (576 + 128)),
        (json!({"model_type": "glm_moe_dsa", "index_topk_freq": 4, "index_skip_topk_offset": 3}), 78 * 576 + 21 * 128),
        (json!({"model_type": "deepseek_v4"}), 20 * (512 + 128) / 4 + 23 * 512 / 128),
    ];
    for (config, numbers) in cases {
        let checkpoint = open(&config).unwrap();
        let layout = checkpoint.kv_layout(KvDtype::Bf16, 16);
        let bytes = checkpoint.spec().kv_block_bytes(layout);
        assert_eq!(bytes.full, 2 * numbers * usize::from(layout.block_tokens), "{config}");
        assert!(10 * layout.block_bytes() <= 11 * (bytes.full + bytes.window), "{config}: {layout:?}");
    }
}
