//! Mixtral: every layer has experts, as wide as a dense MLP.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result};
use crate::ModelConfig;
use crate::directory_parts::{Heads, refuse_options, same_window, top_k};
use crate::directory_rope::RopeRules;
use crate::gguf_parts;
use crate::json_file::JsonFile;

pub(super) const FAMILY: Family = Family {
    name: "mixtral",
    aliases: &["MixtralForCausalLM"],
    defaults,
    read,
    gguf: InGguf::Read(GgufFamily {
        name: "llama",
        paired_rope: true,
        experts: Some(gguf_parts::unshared_experts),
        ..GgufFamily::BASE
    }),
    ..Family::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 32000, "hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32,
        "num_attention_heads": 32, "num_key_value_heads": 8, "max_position_embeddings": 131_072, "rms_norm_eps": 1e-5,
        "num_experts_per_tok": 2, "bos_token_id": 1, "eos_token_id": 2,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_options(json, &["sliding_window"])?;
    let mut config = Heads::PLAIN.config(json, RopeRules { theta: 1e6, ..RopeRules::LLAMA })?;
    config.set_windows(same_window(json, config.layers.len(), json.count("sliding_window")?)?);
    config.add_experts(top_k(json, 8, "intermediate_size")?);
    Ok(config)
}
