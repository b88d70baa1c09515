//! Qwen3-MoE: Qwen3 with experts in some or all layers.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result};
use crate::ModelConfig;
use crate::directory_parts::{Heads, apply_dense_layers, refuse_options, same_window, top_k};
use crate::directory_rope::RopeRules;
use crate::gguf_parts;
use crate::json_file::JsonFile;

pub(super) const FAMILY: Family = Family {
    name: "qwen3_moe",
    aliases: &["Qwen3MoeForCausalLM"],
    defaults,
    read,
    gguf: InGguf::Read(GgufFamily {
        name: "qwen3moe",
        aliases: &["qwen3vlmoe"],
        heads: Heads { norms: true, ..Heads::PLAIN },
        experts: Some(gguf_parts::unshared_experts),
        ..GgufFamily::BASE
    }),
    ..Family::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 151_936, "hidden_size": 2048, "intermediate_size": 6144, "num_hidden_layers": 24,
        "num_attention_heads": 32, "num_key_value_heads": 4, "max_position_embeddings": 32768, "sliding_window": 4096,
        "moe_intermediate_size": 768, "num_experts_per_tok": 8,
    })
}

pub(super) fn read(json: &JsonFile) -> Result<ModelConfig> {
    let own =
        ["attention_bias", "sliding_window", "use_sliding_window", "mlp_only_layers", "decoder_sparse_step", "norm_topk_prob"];
    refuse_options(json, &[&own[..], &["use_qk_norm"]].concat())?;
    json.only_flag("use_qk_norm", true)?;
    let mut config = Heads { norms: true, ..Heads::with_attention_bias(json)? }.config(json, RopeRules::LLAMA)?;
    let window = if json.is_true("use_sliding_window")? { json.count("sliding_window")? } else { None };
    config.set_windows(same_window(json, config.layers.len(), window)?);
    let mut experts = top_k(json, 128, "moe_intermediate_size")?;
    experts.router.normalised = json.is_true("norm_topk_prob")?;
    config.add_experts(experts);
    apply_dense_layers(json, &mut config)?;
    Ok(config)
}
