//! Mistral and Ministral: Llama with sliding windows. Their GGUF files are Llama's.

use serde_json::{Value, json};

use super::{Family, Result};
use crate::ModelConfig;
use crate::directory_parts::{Heads, refuse_attention_options, windows_by_type};
use crate::directory_rope::RopeRules;
use crate::json_file::JsonFile;

pub(super) const FAMILY: Family = Family {
    name: "mistral",
    aliases: &["MistralForCausalLM", "MinistralForCausalLM", "ministral"],
    defaults,
    needs_complete_config: true,
    read,
    ..Family::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 32000, "hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32,
        "num_attention_heads": 32, "num_key_value_heads": 8, "max_position_embeddings": 131_072, "bos_token_id": 1,
        "eos_token_id": 2,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_attention_options(json)?;
    let mut config = Heads::with_attention_bias(json)?.config(json, RopeRules::LLAMA)?;
    // MistralConfig's default, which `null` turns off.
    let window = if json.has("sliding_window") { json.count("sliding_window")? } else { Some(4096) };
    let windows = match (json.get("layer_types"), window) {
        (Some(Value::Array(_)), Some(window)) => windows_by_type(json, config.layers.len(), window, 1)?, // Ministral
        _ => vec![window; config.layers.len()],
    };
    config.set_windows(windows);
    Ok(config)
}
