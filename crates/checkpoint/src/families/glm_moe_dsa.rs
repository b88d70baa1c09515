//! GLM-5: DeepSeek-V3.2 with another RoPE in the indexer. From 5.2 on, layers share the choice of an indexer.

use serde_json::{Value, json};

use super::{Family, Result, deepseek_v32, glm4_moe_lite};
use crate::ModelConfig;
use crate::json_file::JsonFile;

pub(super) const FAMILY: Family =
    Family { name: "glm_moe_dsa", aliases: &["GlmMoeDsaForCausalLM"], defaults, read, ..Family::BASE };

fn defaults() -> Value {
    json!({
        "vocab_size": 154_880, "hidden_size": 6144, "intermediate_size": 12288, "moe_intermediate_size": 2048,
        "num_hidden_layers": 78, "num_attention_heads": 64, "n_routed_experts": 256, "kv_lora_rank": 512, "q_lora_rank": 2048,
        "qk_rope_head_dim": 64, "qk_nope_head_dim": 192, "v_head_dim": 256, "n_group": 1, "topk_group": 1, "num_experts_per_tok": 8,
        "max_position_embeddings": 202_752, "rms_norm_eps": 1e-5, "first_k_dense_replace": 3, "index_topk": 2048,
        "index_head_dim": 128, "index_n_heads": 32,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    // As in transformers, this other name wins.
    let renamed =
        json.get("num_experts").map(|count| json.without("n_routed_experts").with_defaults(json!({"n_routed_experts": count})));
    deepseek_v32::indexed_model(renamed.as_ref().unwrap_or(json), true, shared_layers).map(glm4_moe_lite::with_own_latent_eps)
}

/// From a list of types, else from a pattern of F and S, else from a period.
pub(super) fn shared_layers(json: &JsonFile, layers: usize) -> Result<Vec<usize>> {
    let Some((field, value)) =
        ["indexer_types", "index_topk_pattern"].into_iter().find_map(|field| Some((field, json.get(field)?)))
    else {
        let (period, offset) =
            (json.count("index_topk_freq")?.unwrap_or(1).max(1), json.count("index_skip_topk_offset")?.unwrap_or(2));
        return Ok((0..layers).filter(|layer| !(layer + 1).saturating_sub(offset).is_multiple_of(period)).collect());
    };
    let is_shared = |kind: &str, [full, shared]: [&str; 2]| (kind == full || kind == shared).then_some(kind == shared);
    let shared: Option<Vec<bool>> = match value {
        Value::String(letters) => letters.chars().map(|letter| is_shared(&letter.to_string(), ["F", "S"])).collect(),
        Value::Array(types) => types.iter().map(|kind| is_shared(kind.as_str()?, ["full", "shared"])).collect(),
        _ => None,
    };
    match shared.filter(|shared| shared.len() >= layers) {
        Some(shared) => Ok((0..layers).filter(|layer| shared[*layer]).collect()),
        None => json.wrong(field, "is not full or shared for each layer"),
    }
}
