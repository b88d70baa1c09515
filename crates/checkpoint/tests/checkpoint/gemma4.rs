//! Gemma 4: the published shapes, both spellings of its heads, its pipeline stages, and what is refused.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use millrace_checkpoint::spec::{Mixer, Parallel};
use millrace_checkpoint::{Checkpoint, CheckpointError};
use serde_json::{Value, json};

/// Inside the multimodal wrapper, as published.
fn open(text: &Value) -> Result<Checkpoint, CheckpointError> {
    let (dir, config) =
        (tempfile::tempdir().unwrap(), json!({"architectures": ["Gemma4ForConditionalGeneration"], "text_config": text}));
    std::fs::write(dir.path().join("config.json"), config.to_string()).unwrap();
    Checkpoint::open_weights_optional(dir.path())
}

fn with(mut config: Value, changes: &Value) -> Value {
    config.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    config
}

fn e2b() -> Value {
    let types: Vec<_> = (1..=35).map(|layer| if layer % 5 == 0 { "full_attention" } else { "sliding_attention" }).collect();
    json!({"hidden_size": 1536, "intermediate_size": 6144, "num_hidden_layers": 35, "num_key_value_heads": 1, "layer_types": types,
        "num_kv_shared_layers": 20, "use_double_wide_mlp": true})
}

fn e4b() -> Value {
    json!({"hidden_size": 2560, "intermediate_size": 10240, "num_hidden_layers": 42, "num_key_value_heads": 2, "num_kv_shared_layers": 18})
}

fn dense_31b() -> Value {
    json!({"hidden_size": 5376, "intermediate_size": 21504, "num_hidden_layers": 60, "num_attention_heads": 32,
        "num_key_value_heads": 16, "num_global_key_value_heads": 4, "attention_k_eq_v": true, "sliding_window": 1024,
        "hidden_size_per_layer_input": 0, "use_bidirectional_attention": "vision"})
}

fn moe_26b() -> Value {
    let own = json!({"hidden_size": 2816, "intermediate_size": 2112, "num_hidden_layers": 30, "num_attention_heads": 16,
        "num_key_value_heads": 8, "num_global_key_value_heads": 2, "enable_moe_block": true, "num_experts": 128, "top_k_experts": 8,
        "moe_intermediate_size": 704});
    with(dense_31b(), &own)
}

/// The counts are those of transformers' `state_dict`.
#[test]
fn published_shapes_have_their_parameter_counts() {
    let counts = [e2b(), e4b(), moe_26b(), dense_31b()].map(|config| open(&config).unwrap().spec().parameters());
    assert_eq!(counts, [4_628_569_379, 7_463_013_418, 25_233_141_790, 30_697_345_340]);
}

#[test]
fn per_layer_config_means_the_same_as_the_published_fields() {
    let full = (5..30).step_by(6).map(|layer| (format!("{layer:02}"), json!({"head_dim": 512, "num_key_value_heads": 2})));
    let saved = json!({"per_layer_config": full.collect::<serde_json::Map<_, _>>(), "num_global_key_value_heads": null});
    assert_eq!(open(&with(moe_26b(), &saved)).unwrap().config_digest(), open(&moe_26b()).unwrap().config_digest());
}

#[test]
fn global_kv_heads_count_only_where_keys_are_values() {
    let last_kv_heads = |keys_as_values: bool| {
        let mut spec = open(&with(dense_31b(), &json!({"attention_k_eq_v": keys_as_values}))).unwrap().spec();
        let Mixer::Attention(heads) = spec.layers.pop().unwrap().mixer else { panic!("every layer attends") };
        heads.kv_heads
    };
    assert_eq!([true, false].map(last_kv_heads), [4, 16]);
}

#[test]
fn layers_that_share_kv_stay_in_the_last_stage() {
    let spec = open(&e2b()).unwrap().spec();
    assert_eq!([14, 15, 19, 34].map(|layer| spec.layers[layer].kv_from), [None, Some(13), Some(14), Some(14)]);
    let stages =
        |count| Parallel::new(1, count, false).ranks().map(|rank| spec.for_rank(rank).unwrap().layers.len()).collect::<Vec<_>>();
    assert_eq!([1, 2, 3].map(stages), [vec![35], vec![13, 22], vec![6, 7, 22]]);
    let refusal = spec.check_parallel(Parallel::new(1, 15, false)).unwrap_err().to_string();
    assert!(refusal.contains("--pipeline-parallel-size 15") && refusal.contains("KV"), "{refusal}");
}

#[test]
fn options_that_are_not_implemented_and_bad_numbers_are_refused_by_name() {
    let rope =
        |full: Value| json!({"sliding_attention": {"rope_theta": 1e4}, "full_attention": with(json!({"rope_theta": 1e6}), &full)});
    let cases = [
        ("use_bidirectional_attention", json!("all")),
        ("is_causal", json!(false)),
        ("attn_logit_softcapping", json!(50.0)),
        ("query_pre_attn_scalar", json!(256)),
        ("hidden_activation", json!("relu")),
        ("mlp_bias", json!(true)),
        ("rope_scaling", json!({"rope_type": "linear", "factor": 8.0})),
        ("rope_parameters", json!({"rope_type": "default", "rope_theta": 1e4})),
        ("rope_parameters", rope(json!({"rope_type": "dynamic", "factor": 2.0}))),
        ("rope_parameters", rope(json!({"rope_type": "proportional", "partial_rotary_factor": 1.5}))),
        ("rope_parameters", rope(json!({"rope_type": "proportional", "factor": 0}))),
        ("per_layer_config", json!({"5": {"intermediate_size": 64}})),
        ("per_layer_config", json!({"5": {"skip": ["mlp"]}})),
        ("per_layer_config", json!({"5": {"head_dim": 512}})),
        ("per_layer_config", json!({"30": {"head_dim": 512}})),
        ("global_head_dim", json!(511)),
        ("global_head_dim", json!(u64::MAX)),
        ("head_dim", json!(0)),
        ("num_key_value_heads", json!(3)),
        ("num_global_key_value_heads", json!(3)),
        ("num_kv_shared_layers", json!(25)),
        ("num_kv_shared_layers", json!(u64::MAX)),
        ("num_experts", Value::Null),
        ("top_k_experts", json!(129)),
        ("hidden_size_per_layer_input", json!(u64::MAX)),
        ("vocab_size_per_layer_input", json!(1000)),
        ("sliding_window", json!(0)),
    ];
    for (field, value) in cases {
        let config = with(moe_26b(), &with(json!({"hidden_size_per_layer_input": 256}), &json!({field: value})));
        let message = open(&config).err().unwrap_or_else(|| panic!("{field} = {value} is accepted")).to_string();
        assert!(message.contains(field), "{field} = {value}: {message}");
    }
}
