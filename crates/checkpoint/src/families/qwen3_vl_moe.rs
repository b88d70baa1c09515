//! The text model of Qwen3-VL MoE: Qwen3-MoE with other defaults, whose stacked experts may be transposed.

use serde_json::{Value, json};

use super::{Family, Result, Stacked, qwen3_moe};
use crate::ModelConfig;
use crate::json_file::JsonFile;

pub(super) const FAMILY: Family = Family {
    name: "qwen3_vl_moe_text",
    aliases: &["Qwen3VLMoeForConditionalGeneration", "qwen3_vl_moe"],
    defaults,
    read,
    stacked: Stacked::EitherWay,
    ..Family::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 151_936, "hidden_size": 2048, "intermediate_size": 5632, "num_hidden_layers": 24,
        "num_attention_heads": 16, "num_key_value_heads": 16, "max_position_embeddings": 128_000,
        "moe_intermediate_size": 1408, "num_experts_per_tok": 4, "norm_topk_prob": true,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    json.only_flag("norm_topk_prob", true)?;
    json.only_flag("use_sliding_window", false)?;
    let mut json = json.clone();
    if json.get("num_local_experts").is_none() {
        json = json.with_defaults(json!({"num_experts": 60}));
    }
    if json.object("rope_parameters")?.is_none_or(|rope| rope.get("rope_theta").is_none()) {
        json = json.with_defaults(json!({"rope_theta": 500_000.0}));
    }
    qwen3_moe::read(&json)
}
