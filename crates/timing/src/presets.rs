//! Well-known models with experts, sliding windows or recurrent layers, as the fields of their published `config.json` that shape them.

use serde_json::{Value, json};

/// A model's name, and its config.
pub(crate) type Preset = (&'static str, fn() -> Value);

pub(crate) const PRESETS: [Preset; 5] = [
    ("qwen3.5-9b", qwen3_5_9b),
    ("gemma-3-12b", gemma_3_12b),
    ("gpt-oss-20b", gpt_oss_20b),
    ("qwen3-235b", qwen3_235b),
    ("deepseek-v3.2", deepseek_v3_2),
];

/// Every `period`th layer has full attention.
fn layer_types(layers: usize, period: usize, other: &'static str) -> Vec<&'static str> {
    (1..=layers).map(|layer| if layer.is_multiple_of(period) { "full_attention" } else { other }).collect()
}

fn qwen3_5_9b() -> Value {
    json!({
        "model_type": "qwen3_5_text", "hidden_size": 4096, "intermediate_size": 12_288, "num_hidden_layers": 32, "head_dim": 256,
        "num_attention_heads": 16, "num_key_value_heads": 4, "vocab_size": 248_320, "max_position_embeddings": 262_144,
        "linear_conv_kernel_dim": 4, "linear_key_head_dim": 128, "linear_value_head_dim": 128, "linear_num_key_heads": 16,
        "linear_num_value_heads": 32, "layer_types": layer_types(32, 4, "linear_attention"),
    })
}

fn gemma_3_12b() -> Value {
    json!({
        "model_type": "gemma3_text", "hidden_size": 3840, "intermediate_size": 15_360, "num_hidden_layers": 48, "head_dim": 256,
        "num_attention_heads": 16, "num_key_value_heads": 8, "vocab_size": 262_208, "max_position_embeddings": 131_072,
        "sliding_window": 1024, "layer_types": layer_types(48, 6, "sliding_attention"),
    })
}

fn gpt_oss_20b() -> Value {
    json!({
        "model_type": "gpt_oss", "hidden_size": 2880, "intermediate_size": 2880, "num_hidden_layers": 24, "head_dim": 64,
        "num_attention_heads": 64, "num_key_value_heads": 8, "vocab_size": 201_088, "max_position_embeddings": 131_072,
        "num_local_experts": 32, "num_experts_per_tok": 4, "sliding_window": 128,
        "layer_types": layer_types(24, 2, "sliding_attention"),
    })
}

/// Qwen3-235B-A22B, with the context of its 2507 releases.
fn qwen3_235b() -> Value {
    json!({
        "model_type": "qwen3_moe", "hidden_size": 4096, "intermediate_size": 12_288, "num_hidden_layers": 94, "head_dim": 128,
        "num_attention_heads": 64, "num_key_value_heads": 4, "vocab_size": 151_936, "max_position_embeddings": 262_144,
        "num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 1536,
    })
}

/// The family's defaults are this model's.
fn deepseek_v3_2() -> Value {
    json!({"model_type": "deepseek_v32", "n_shared_experts": 1})
}
