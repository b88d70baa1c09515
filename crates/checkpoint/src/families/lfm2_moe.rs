//! LFM2 with routed experts, which are chosen by sigmoid and a learned bias.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result, lfm2};
use crate::directory_parts::{refuse_options, top_k};
use crate::gguf_parts;
use crate::json_file::JsonFile;
use crate::{Experts, ModelConfig, Router, Score};

pub(super) const FAMILY: Family = Family {
    name: "lfm2_moe",
    aliases: &["Lfm2MoeForCausalLM"],
    defaults,
    read,
    gguf: InGguf::Read(GgufFamily { name: "lfm2moe", experts: Some(gguf_parts::sigmoid_experts), ..lfm2::GGUF }),
    ..lfm2::FAMILY
};

fn defaults() -> Value {
    json!({
        "vocab_size": 65536, "hidden_size": 2048, "intermediate_size": 7168, "moe_intermediate_size": 1792, "num_hidden_layers": 32,
        "num_attention_heads": 32, "num_key_value_heads": 8, "max_position_embeddings": 128_000, "num_experts_per_tok": 4,
        "bos_token_id": 1, "eos_token_id": 2,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_options(json, &["routed_scaling_factor", "norm_topk_prob"])?;
    json.need("layer_types", json.get("layer_types"))?;
    let router = Router {
        score: Score::Sigmoid,
        bias: json.flag("use_expert_bias", true)?,
        groups: None,
        normalised: json.flag("norm_topk_prob", true)?,
        scale: json.number("routed_scaling_factor")?.unwrap_or(1.0),
    };
    let first_layer = json.count("num_dense_layers")?.unwrap_or(2);
    let experts = Experts { router, first_layer, ..top_k(json, 32, "moe_intermediate_size")? };

    let mut config = lfm2::mixers(json)?;
    config.add_experts(experts);
    Ok(config)
}
