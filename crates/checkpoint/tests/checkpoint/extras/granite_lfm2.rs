//! The configurations of Granite 4.0 and LFM2: published shapes, other spellings, and what is refused.

use millrace_types::layout::KvDtype;
use serde_json::{Value, json};

use super::{changed, config_of, open};

#[test]
fn published_shapes_have_their_parameters_and_little_padding() {
    let mamba_or_attention: Vec<_> = (0..40).map(|layer| if layer % 10 == 5 { "attention" } else { "mamba" }).collect();
    let granite_h_tiny = json!({"model_type": "granitemoehybrid", "vocab_size": 100_352, "hidden_size": 1536, "intermediate_size": 512,
        "num_hidden_layers": 40, "num_attention_heads": 12, "num_key_value_heads": 4, "num_local_experts": 64, "num_experts_per_tok": 6,
        "mamba_n_heads": 48, "mamba_d_head": 64, "mamba_d_state": 128, "position_embedding_type": "nope", "tie_word_embeddings": true,
        "layer_types": mamba_or_attention});
    let lfm2_350m = json!({"model_type": "lfm2", "hidden_size": 1024, "block_ff_dim": 6656, "num_hidden_layers": 16,
        "num_attention_heads": 16, "full_attn_idxs": [2, 5, 8, 10, 12, 14]});
    for (config, parameters, recurrent) in [(granite_h_tiny, 6_939_037_248, 36), (lfm2_350m, 354_483_968, 10)] {
        let model = open(&config).unwrap();
        let (spec, layout) = (model.spec(), model.kv_layout(KvDtype::Bf16, 16));
        assert_eq!((spec.parameters(), spec.placement.recurrent_layers.len()), (parameters, recurrent));
        let needed = spec.kv_block_bytes(layout);
        assert!(layout.block_bytes() as f64 <= 1.1 * (needed.full + needed.state) as f64, "{layout:?}");
    }
}

#[test]
fn the_fingerprint_follows_the_model_and_not_its_spelling() {
    for (name, field, value, is_same) in [
        ("tiny-granite4-hybrid", "layers_block_type", json!(["mamba", "attention", "mamba"]), true),
        ("tiny-granite4-hybrid", "mamba_d_head", json!("auto"), true),
        ("tiny-granite4-hybrid", "position_embedding_type", Value::Null, true),
        ("tiny-granite4-hybrid", "position_embedding_type", json!("rope"), false),
        ("tiny-lfm2", "layer_types", json!(["conv", "full_attention", "conv"]), true),
        ("tiny-lfm2", "rms_norm_eps", json!(0.5), true),
        ("tiny-lfm2", "full_attn_idxs", json!([2]), false),
        ("tiny-lfm2", "conv_L_cache", json!(1), false),
        ("tiny-lfm2", "conv_bias", json!(true), false),
        ("tiny-lfm2", "tie_embedding", json!(false), false),
        ("tiny-lfm2", "block_auto_adjust_ff_dim", json!(false), false),
    ] {
        let digests = [open(&config_of(name)), changed(name, field, value)].map(|model| model.unwrap().config_digest());
        assert_eq!(digests[0] == digests[1], is_same, "{name}: {field}");
    }
}

#[test]
fn other_options_and_bad_numbers_are_refused_by_name() {
    for (name, field, value) in [
        ("tiny-granite4", "position_embedding_type", json!("alibi")),
        ("tiny-granite4", "normalization_function", json!("layernorm")),
        ("tiny-granite4", "shared_intermediate_size", json!(0)),
        ("tiny-granite4", "layer_types", json!(["attention", "sliding_attention", "attention"])),
        ("tiny-granite4-hybrid", "mamba_n_heads", json!(0)),
        ("tiny-granite4-hybrid", "mamba_n_groups", json!(4)),
        ("tiny-granite4-hybrid", "mamba_d_head", json!(8)),
        ("tiny-granite4-hybrid", "mamba_d_conv", json!(1000)),
        ("tiny-granite4-hybrid", "time_step_limit", json!([0.001, 0.1])),
        ("tiny-olmo2", "sliding_window", json!(16)),
        ("tiny-lfm2", "conv_L_cache", json!(0)),
        ("tiny-lfm2", "norm_eps", json!(0)),
        ("tiny-lfm2", "block_multiple_of", json!(0)),
        ("tiny-lfm2", "block_use_swiglu", json!(false)),
        ("tiny-lfm2", "layer_types", json!(["conv", "sliding_attention", "conv"])),
        ("tiny-lfm2-moe", "layer_types", Value::Null),
    ] {
        let message = changed(name, field, value).map(drop).unwrap_err().to_string();
        assert!(message.contains(field), "{name}: {field} not in: {message}");
    }
}
