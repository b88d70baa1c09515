//! The configurations of Qwen4 and GLM-5.3-Flash: their spellings, their published sizes, and what is refused.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use millrace_checkpoint::{Checkpoint, CheckpointError, HfOverrides, WeightFiles};
use millrace_types::layout::KvDtype;
use serde_json::{Value, json};

use crate::common::fixture;

const QWEN: &str = "tiny-qwen4";
const QWEN_MOE: &str = "tiny-qwen4-moe-multimodal";
const GLM: &str = "tiny-glm5-next";
const LINEAR: &str = "linear_attention";

fn open(config: &Value) -> Result<Checkpoint, CheckpointError> {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
    Checkpoint::open_without_weights(folder.path())
}

/// The configuration of a fixture's text model, with other fields.
fn changed(model: &str, fields: &Value) -> Result<Checkpoint, CheckpointError> {
    let config: Value = serde_json::from_slice(&std::fs::read(fixture(model).join("config.json")).unwrap()).unwrap();
    let mut text = config.get("text_config").unwrap_or(&config).clone();
    text.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    open(&text)
}

#[test]
fn other_spellings_give_the_same_model() {
    let linear = json!({"num_heads": 4, "head_dim": 8, "short_conv_kernel_size": 4, "gate_lower_bound": null});
    let cases = [
        (QWEN, json!({"layer_types": null, "full_attention_interval": 2})),
        (QWEN, json!({"layer_types": [LINEAR, "full_attention"], "output_gate_type": "silu"})),
        (QWEN_MOE, json!({"model_type": "qwen4_exp_text", "layer_types": [LINEAR, LINEAR, "qwen_sparse_attention"]})),
        (QWEN_MOE, json!({"ple_layer_ids": [2, 2], "eos_token_id": [2, 1], "split_ngram_parts": 128, "mtp_num_hidden_layers": 1})),
        (GLM, json!({"model_type": "glm5_next", "layer_types": [LINEAR, "deepseek_sparse_attention", "full_attention", LINEAR]})),
        (GLM, json!({"linear_num_heads": 64, "linear_head_dim": 128, "linear_lower_bound": -1.0, "linear_attn_config": linear})),
        (GLM, json!({"indexer_types": null, "index_topk_pattern": "SFSS"})),
        (GLM, json!({"mlp_layer_types": null, "first_k_dense_replace": 3})),
        (GLM, json!({"n_routed_experts": 288, "num_local_experts": 4, "mhc": true, "moe_router_dtype": "float32"})),
    ];
    for (model, fields) in cases {
        assert_eq!(changed(model, &fields).unwrap().spec(), changed(model, &json!({})).unwrap().spec(), "{fields}");
    }
}

#[test]
fn options_change_the_spec_and_the_fingerprint() {
    let cases = [
        (QWEN, json!({"output_gate_type": "sigmoid"})),
        (QWEN, json!({"indexer_budget": 24, "indexer_compress_ratio": 2})),
        (QWEN, json!({"hc_count": 4})),
        (QWEN, json!({"hc_lowrank": 9})),
        (QWEN_MOE, json!({"norm_topk_prob": false})),
        (QWEN_MOE, json!({"seed": 1})),
        (QWEN_MOE, json!({"ple_layer_ids": [1]})),
        (QWEN_MOE, json!({"ple_conv_kernel_size": 3})),
        (QWEN_MOE, json!({"ngram_vocab_size_base": 54})),
        (GLM, json!({"linear_lower_bound": null})),
        (GLM, json!({"linear_lower_bound": -4.0})),
        (GLM, json!({"index_topk": 24, "index_kpool": 2})),
        (GLM, json!({"attention_bias": true})),
    ];
    for (model, fields) in cases {
        let [own, other] = [json!({}), fields.clone()].map(|fields| changed(model, &fields).unwrap());
        assert!(own.spec() != other.spec() && own.config_digest() != other.config_digest(), "{fields}");
    }
}

#[test]
fn what_cannot_be_applied_is_refused_by_name() {
    let cases = [
        (QWEN, "output_gate_type", json!("tanh")),
        (QWEN, "hidden_act", json!("gelu")),
        (QWEN, "layer_types", json!([LINEAR, "sliding_attention"])),
        (QWEN, "hc_count", json!(1)),
        (QWEN, "hc_lowrank", json!(0)),
        (QWEN, "indexer_kv_heads", json!(2)),
        (QWEN, "indexer_n_heads", json!(null)),
        (QWEN, "indexer_head_dim", json!(6)),
        (QWEN, "indexer_budget", json!(50)),
        (QWEN, "indexer_compress_ratio", json!(0)),
        (QWEN, "ple_layer_ids", json!([1])),
        (QWEN_MOE, "ple_layer_ids", json!([0])),
        (QWEN_MOE, "ple_layer_ids", json!([3])),
        (QWEN_MOE, "ple_embed_dim", json!(25)),
        (QWEN_MOE, "ple_conv_kernel_size", json!(0)),
        (QWEN_MOE, "ngram_size", json!(1)),
        (QWEN_MOE, "heads_per_ngram", json!(1024)),
        (QWEN_MOE, "ngram_vocab_size_base", json!(1u64 << 40)),
        (QWEN_MOE, "make_ngram_vocab_size_divisible_by", json!(0)),
        (QWEN_MOE, "eos_token_id", json!([])),
        (GLM, "qk_rope_head_dim", json!(8)),
        (GLM, "num_key_value_heads", json!(2)),
        (GLM, "q_lora_rank", json!(null)),
        (GLM, "rope_scaling", json!({"rope_type": "yarn", "factor": 2.0})),
        (GLM, "index_kpool", json!(5)),
        (GLM, "index_kpool_always_select_tail", json!(false)),
        (GLM, "index_kpool_compress", json!(false)),
        (GLM, "indexer_types", json!(["full", "shared", "full", "full"])),
        (GLM, "linear_lower_bound", json!(1.0)),
        (GLM, "linear_num_heads", json!(0)),
        (GLM, "mhc", json!(false)),
        (GLM, "scoring_func", json!("softmax")),
        (GLM, "swiglu_limit", json!(0.0)),
    ];
    for (model, field, value) in cases {
        let error = changed(model, &json!({field: value})).map(drop).expect_err(field).to_string();
        assert!(error.contains(field), "{field} not in: {error}");
    }
}

#[test]
fn the_hash_of_a_configuration_is_the_one_that_transformers_stores() {
    let model = Checkpoint::open(&fixture(QWEN_MOE)).unwrap();
    let own = model.spec().layers.remove(1).ngrams.unwrap();
    let reseeded = changed(QWEN_MOE, &json!({"seed": 1})).unwrap().spec().layers.remove(1).ngrams.unwrap();
    assert_ne!(reseeded.hash, own.hash);
    assert_eq!(model.ngram_hash(&reseeded).unwrap(), own.hash);
}

#[test]
fn shards_that_lack_rows_of_their_table_are_refused() {
    let overrides: HfOverrides = r#"{"text_config": {"ngram_vocab_size_base": 100}}"#.parse().unwrap();
    let error = Checkpoint::open_with(&fixture(QWEN_MOE), WeightFiles::Required, &overrides).map(drop).unwrap_err().to_string();
    assert!(error.contains("ngram_embedding.weight") && error.contains("its 3 have 240"), "{error}");
}

/// Numbers of a token: keys and values or a latent, what the indexer pools, and a share of its group's key.
#[test]
fn published_shapes_take_little_more_than_their_true_bytes() {
    let qwen = json!({
        "model_type": "qwen4_exp_text", "hidden_size": 2560, "num_hidden_layers": 48, "num_attention_heads": 24,
        "linear_num_value_heads": 48, "moe_intermediate_size": 640, "shared_expert_intermediate_size": 640, "indexer_head_dim": 128,
        "partial_rotary_factor": 0.25, "ple_layer_ids": [2], "eos_token_id": 2,
    });
    let cases =
        [(qwen, 12 * (1024 + 128 + 32), 177), (json!({"model_type": "glm5_next", "index_kpool": 4}), 11 * (512 + 256 + 32), 313)];
    for (config, numbers, billions) in cases {
        let checkpoint = open(&config).unwrap();
        let (spec, layout) = (checkpoint.spec(), checkpoint.kv_layout(KvDtype::Bf16, 16));
        let bytes = spec.kv_block_bytes(layout);
        assert_eq!(bytes.full, 2 * numbers * usize::from(layout.block_tokens), "{config}");
        assert!(100 * layout.block_bytes() <= 103 * (bytes.full + bytes.state), "{config}: {layout:?}");
        assert_eq!((spec.parameters() as f64 / 1e9).round() as usize, billions, "{config}");
    }
}
