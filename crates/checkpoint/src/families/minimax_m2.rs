//! MiniMax-M2: norms over all query heads and over all key heads, partial RoPE, and experts that are chosen by sigmoid and a bias.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result, RopeExtent};
use crate::directory_parts::{Heads, numbers, positive_count, refuse_options, top_k};
use crate::directory_rope::RopeRules;
use crate::gguf_parts;
use crate::json_file::JsonFile;
use crate::{CheckpointError, ModelConfig, QkNorm, Score};

pub(super) const FAMILY: Family = Family {
    name: "minimax_m2",
    aliases: &["MiniMaxM2ForCausalLM"],
    defaults,
    read,
    gguf: InGguf::Read(GgufFamily {
        name: "minimax-m2",
        heads: Heads { norms: true, ..Heads::PLAIN },
        rope: RopeExtent::Partial,
        experts: Some(gguf_parts::sigmoid_experts),
        complete: |_, config| {
            config.attention.qk_norm = QkNorm::AcrossHeads;
            Ok(())
        },
        ..GgufFamily::BASE
    }),
    ..Family::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 200_064, "hidden_size": 3072, "intermediate_size": 1536, "num_hidden_layers": 62,
        "num_attention_heads": 48, "num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 196_608,
        "num_experts_per_tok": 8,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_options(json, &["use_qk_norm", "scoring_func"])?;
    json.only("scoring_func", &["sigmoid"])?;
    json.only("qk_norm_type", &["per_layer"])?;
    ["use_qk_norm", "use_routing_bias"].into_iter().try_for_each(|field| json.only_flag(field, true))?;
    if let Some(width) = json.count("shared_intermediate_size")?.filter(|&width| width > 0) {
        return Err(CheckpointError::unsupported(&json.path, "shared_intermediate_size", width));
    }
    if let Some(kind) = numbers(json, "attn_type_list")?.into_iter().flatten().find(|&kind| kind != 1) {
        return Err(CheckpointError::unsupported(&json.path, "attn_type_list", kind));
    }
    let head_dim = positive_count(json, "head_dim", 128)?;
    let partial = Some(positive_count(json, "rotary_dim", head_dim)? as f64 / head_dim as f64);
    let mut config = Heads { norms: true, ..Heads::PLAIN }.config(json, RopeRules { theta: 5e6, partial, ..RopeRules::LLAMA })?;
    let mut experts = top_k(json, 256, "intermediate_size")?;
    (experts.router.score, experts.router.bias) = (Score::Sigmoid, true);
    config.add_experts(experts);
    config.attention.qk_norm = QkNorm::AcrossHeads;
    Ok(config)
}
