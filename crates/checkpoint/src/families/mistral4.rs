//! Mistral Small 4: DeepSeek's MLA and shared experts, with Mixtral's routing and Ministral 3's queries that grow with their position.

use serde_json::{Value, json};

use super::{Family, InGguf, Result, deepseek_v2, ministral3};
use crate::directory_parts::{expert_count, refuse_options};
use crate::json_file::JsonFile;
use crate::{CheckpointError, Experts, ModelConfig, Router, Score};

pub(super) const FAMILY: Family = Family {
    name: "mistral4",
    aliases: &["Mistral4ForCausalLM"],
    defaults,
    read,
    gguf: InGguf::Refused("mistral4"),
    ..Family::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 131_072, "hidden_size": 4096, "intermediate_size": 12288, "moe_intermediate_size": 2048,
        "num_hidden_layers": 36, "num_attention_heads": 32, "n_routed_experts": 128, "kv_lora_rank": 256, "q_lora_rank": 1024,
        "qk_rope_head_dim": 64, "qk_nope_head_dim": 64, "v_head_dim": 128, "n_group": 1, "topk_group": 1, "num_experts_per_tok": 4,
        "max_position_embeddings": 1_048_576, "tie_word_embeddings": false, "bos_token_id": 1, "eos_token_id": 2,
        "rope_parameters": {
            "rope_type": "yarn", "rope_theta": 1e4, "factor": 128.0, "original_max_position_embeddings": 8192, "mscale": 1.0,
            "mscale_all_dim": 1.0, "llama_4_scaling_beta": 0.1,
        },
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_options(
        json,
        &["first_k_dense_replace", "n_shared_experts", "routed_scaling_factor", "norm_topk_prob", "rope_interleave"],
    )?;
    let mut config = deepseek_v2::latent_model(&with_deepseeks_rope(json)?, json.flag("rope_interleave", true)?, experts)?;
    // Mistral's own `params.json` has `apply_scale: false`, which vLLM and SGLang follow. transformers 5.27 sharpens the scores.
    config.attention.scale = (config.attention.query_dim() as f64).powf(-0.5);
    config.attention.query_scale = ministral3::query_scale(json, config.max_positions)?;
    Ok(config)
}

/// Without the scale of queries, and without `partial_rotary_factor`, which repeats the share of `qk_rope_head_dim` in a head.
fn with_deepseeks_rope(json: &JsonFile) -> Result<JsonFile> {
    let rotated = json.needed("qk_rope_head_dim")? as f64;
    let (head_dim, mut plain) = (rotated + json.needed("qk_nope_head_dim")? as f64, json.clone());
    for field in ["rope_parameters", "rope_scaling"] {
        let Some(Value::Object(mut rope)) = json.get(field).cloned() else { continue };
        rope.remove("llama_4_scaling_beta");
        let repeats = |share: &Value| share.as_f64().is_some_and(|share| (share * head_dim).round() == rotated);
        if let Some(share) = rope.remove("partial_rotary_factor").filter(|share| !repeats(share)) {
            return Err(CheckpointError::unsupported(&json.path, format!("{field}.partial_rotary_factor"), share));
        }
        plain = plain.without(field).with_defaults(json!({field: rope}));
    }
    Ok(plain)
}

fn experts(json: &JsonFile, count: usize) -> Result<Experts> {
    let (normalised, scale) = (json.flag("norm_topk_prob", true)?, json.number("routed_scaling_factor")?.unwrap_or(1.0));
    let groups = Some(deepseek_v2::groups(json, 2)?).filter(|groups| (groups.count, groups.chosen) != (1, 1));
    let count = expert_count(json, ["num_local_experts", "n_routed_experts"], count)?;
    deepseek_v2::with_shared_experts(json, count, 1, Router { score: Score::Softmax, bias: false, groups, normalised, scale })
}
