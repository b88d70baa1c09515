//! GLM-4 MoE: DeepSeek-V3's experts, and partial RoPE.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result, RopeExtent, deepseek_v3};
use crate::directory_parts::{Heads, expert_count, refuse_options, same_window};
use crate::directory_rope::RopeRules;
use crate::gguf_model::Keys;
use crate::gguf_parts::{self, SIGMOID, layers_with};
use crate::json_file::JsonFile;
use crate::{AttentionKind, Experts, ModelConfig, Router, Score};

pub(super) const FAMILY: Family = Family {
    name: "glm4_moe",
    aliases: &["Glm4MoeForCausalLM"],
    defaults,
    read,
    gguf: InGguf::Read(GgufFamily {
        name: "glm4moe",
        rope: RopeExtent::Partial,
        experts: Some(gguf_experts),
        complete: complete_gguf,
        ..GgufFamily::BASE
    }),
    ..Family::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 151_552, "hidden_size": 4096, "intermediate_size": 10944, "num_hidden_layers": 46,
        "num_attention_heads": 96, "num_key_value_heads": 8, "max_position_embeddings": 131_072, "rms_norm_eps": 1e-5,
        "moe_intermediate_size": 1408, "num_experts_per_tok": 8, "n_shared_experts": 1, "routed_scaling_factor": 1.0,
        "n_group": 1, "topk_group": 1, "first_k_dense_replace": 1,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    let routing = ["first_k_dense_replace", "n_shared_experts", "routed_scaling_factor", "scoring_func", "topk_method"];
    refuse_options(json, &[&routing[..], &["attention_bias", "use_qk_norm", "norm_topk_prob"]].concat())?;
    let heads = Heads { norms: json.is_true("use_qk_norm")?, qkv_bias: json.is_true("attention_bias")?, ..Heads::PLAIN };
    let mut config = heads.config(json, RopeRules { partial: Some(0.5), ..RopeRules::LLAMA })?;
    config.set_windows(same_window(json, config.layers.len(), None)?);
    let experts = expert_count(json, ["n_routed_experts", "num_local_experts"], 128)?;
    config.add_experts(deepseek_v3::experts(json, experts)?);
    Ok(config)
}

fn gguf_experts(keys: &Keys<'_>) -> Result<Experts> {
    let (plain, scale) = (gguf_parts::top_k(keys)?, gguf_parts::expert_scale(keys)?);
    keys.only("expert_gating_func", SIGMOID)?;
    let groups = gguf_parts::groups(keys, 2)?;
    let normalised = keys.gguf.flag(&keys.name("expert_weights_norm"))?.unwrap_or(false);
    Ok(Experts {
        shared_width: plain.width.saturating_mul(keys.needed("expert_shared_count")?),
        first_layer: keys.count("leading_dense_block_count")?.unwrap_or(0),
        router: Router { score: Score::Sigmoid, bias: true, groups, normalised, scale },
        ..plain
    })
}

fn complete_gguf(keys: &Keys<'_>, config: &mut ModelConfig) -> Result<()> {
    config.attention.qkv_bias = !layers_with(keys, "attn_q.bias", config.layers.len()).is_empty();
    if let AttentionKind::Grouped(grouped) = &mut config.attention.kind {
        grouped.norms = !layers_with(keys, "attn_q_norm.weight", config.layers.len()).is_empty();
    }
    Ok(())
}
