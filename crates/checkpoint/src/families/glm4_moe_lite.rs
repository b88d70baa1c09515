//! GLM-4.7-Flash: DeepSeek-V3 with other defaults, and a list of the layers that have experts.

use serde_json::{Value, json};

use super::{Family, Result, deepseek_v2, deepseek_v3};
use crate::json_file::JsonFile;
use crate::{LATENT_NORM_EPS, LayerMlp, ModelConfig};

pub(super) const FAMILY: Family =
    Family { name: "glm4_moe_lite", aliases: &["Glm4MoeLiteForCausalLM"], defaults, read, ..Family::BASE };

fn defaults() -> Value {
    json!({
        "vocab_size": 154_880, "hidden_size": 2048, "intermediate_size": 10240, "moe_intermediate_size": 1536,
        "num_hidden_layers": 47, "num_attention_heads": 20, "n_routed_experts": 64, "routed_scaling_factor": 1.8,
        "kv_lora_rank": 512, "q_lora_rank": 768, "qk_rope_head_dim": 64, "qk_nope_head_dim": 192, "v_head_dim": 256,
        "n_group": 1, "topk_group": 1, "num_experts_per_tok": 4, "max_position_embeddings": 202_752, "rms_norm_eps": 1e-5,
        "first_k_dense_replace": 1,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    listed_experts(json).map(with_own_latent_eps)
}

/// GLM's latents have the epsilon of its other norms, as in vLLM, SGLang and Z.ai's code for later models. transformers 5.27 has
/// DeepSeek's constant.
pub(super) fn with_own_latent_eps(mut config: ModelConfig) -> ModelConfig {
    config.attention.latent_norm_eps = Some(config.norm.eps).filter(|eps| *eps != LATENT_NORM_EPS);
    config
}

/// DeepSeek-V3 with `mlp_layer_types`.
pub(super) fn listed_experts(json: &JsonFile) -> Result<ModelConfig> {
    let mut config = deepseek_v2::latent_model(json, json.flag("rope_interleave", true)?, deepseek_v3::experts)?;
    let (Some(types), Some(experts)) = (json.get("mlp_layer_types"), &mut config.experts) else { return Ok(config) };
    let known =
        |types: &&Vec<Value>| types.len() == config.layers.len() && types.iter().all(|kind| kind == "dense" || kind == "sparse");
    let Some(types) = types.as_array().filter(known) else {
        return json.wrong("mlp_layer_types", "is not dense or sparse for each layer");
    };
    experts.first_layer = types.iter().take_while(|kind| *kind == "dense").count();
    for (layer, kind) in config.layers.iter_mut().zip(types) {
        layer.mlp = if kind == "dense" { LayerMlp::Dense } else { LayerMlp::Experts };
    }
    Ok(config)
}
