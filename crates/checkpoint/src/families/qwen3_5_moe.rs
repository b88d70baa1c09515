//! Qwen3.5 MoE: Qwen3.5 with experts and a gated shared expert.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result, qwen3_5};
use crate::directory_parts::top_k;
use crate::gguf_model::Keys;
use crate::json_file::JsonFile;
use crate::names::zero_centred_norms;
use crate::parts::count;
use crate::{Experts, INTERMEDIATE_MAX, ModelConfig, gguf_parts};

pub(super) const FAMILY: Family = Family {
    name: "qwen3_5_moe_text",
    aliases: &["Qwen3_5MoeForCausalLM", "Qwen3_5MoeForConditionalGeneration", "qwen3_5_moe"],
    defaults,
    read,
    canonical: zero_centred_norms,
    gguf: InGguf::Read(GGUF),
    ..Family::BASE
};

pub(super) const GGUF: GgufFamily = GgufFamily { name: "qwen35moe", experts: Some(gguf_experts), ..qwen3_5::GGUF };

/// No layer is dense, so `intermediate_size` is never used.
fn defaults() -> Value {
    json!({
        "vocab_size": 248_320, "hidden_size": 2048, "intermediate_size": 512, "num_hidden_layers": 40,
        "num_attention_heads": 16, "num_key_value_heads": 2, "head_dim": 256, "max_position_embeddings": 32768,
        "moe_intermediate_size": 512, "shared_expert_intermediate_size": 512, "num_experts_per_tok": 8,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    with_experts(json, qwen3_5::read(json)?, 256)
}

/// Gives every layer experts, `default_count` of them unless the file says otherwise.
pub(super) fn with_experts(json: &JsonFile, mut config: ModelConfig, default_count: usize) -> Result<ModelConfig> {
    let mut experts = top_k(json, default_count, "moe_intermediate_size")?;
    experts.shared_width = json.needed("shared_expert_intermediate_size")?;
    count(&json.path, "shared_expert_intermediate_size", experts.shared_width, INTERMEDIATE_MAX)?;
    config.add_experts(Experts { shared_gate: true, ..experts });
    Ok(config)
}

fn gguf_experts(keys: &Keys<'_>) -> Result<Experts> {
    let routed = gguf_parts::softmax_experts(keys)?;
    Ok(Experts { shared_width: keys.needed("expert_shared_feed_forward_length")?, shared_gate: true, ..routed })
}
