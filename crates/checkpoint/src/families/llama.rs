//! Llama 2 and 3, SmolLM, and the many models of the same shape.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result};
use crate::directory_parts::{Heads, refuse_attention_options};
use crate::directory_rope::RopeRules;
use crate::json_file::JsonFile;
use crate::{CheckpointError, ModelConfig};

pub(super) const FAMILY: Family = Family {
    name: "llama",
    aliases: &["LlamaForCausalLM"],
    defaults,
    needs_complete_config: true,
    read,
    gguf: InGguf::Read(GgufFamily { name: "llama", paired_rope: true, ..GgufFamily::BASE }),
    ..Family::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 32000, "hidden_size": 4096, "intermediate_size": 11008, "num_hidden_layers": 32,
        "num_attention_heads": 32, "bos_token_id": 1, "eos_token_id": 2,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_attention_options(json)?;
    let config = Heads::with_attention_bias(json)?.config(json, RopeRules::LLAMA)?;
    match json.count("sliding_window")? {
        Some(window) => Err(CheckpointError::unsupported(&json.path, "sliding_window", window)),
        None => Ok(config),
    }
}
