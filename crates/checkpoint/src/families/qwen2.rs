//! Qwen2 and Qwen2.5: Llama with biases of queries, keys and values, and optional sliding windows.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result};
use crate::ModelConfig;
use crate::directory_parts::{Heads, refuse_attention_options, windows_by_type};
use crate::directory_rope::RopeRules;
use crate::json_file::JsonFile;

pub(super) const FAMILY: Family = Family {
    name: "qwen2",
    aliases: &["Qwen2ForCausalLM", "qwen2_vl_text", "qwen2_5_vl_text"],
    flat_wrappers: &["Qwen2VLForConditionalGeneration", "Qwen2_5_VLForConditionalGeneration", "qwen2_vl", "qwen2_5_vl"],
    defaults,
    needs_complete_config: true,
    read,
    gguf: InGguf::Read(GgufFamily {
        name: "qwen2",
        aliases: &["qwen2vl"],
        heads: Heads { qkv_bias: true, ..Heads::PLAIN },
        ..GgufFamily::BASE
    }),
    ..Family::BASE
};

pub(super) fn defaults() -> Value {
    json!({
        "vocab_size": 151_936, "hidden_size": 4096, "intermediate_size": 22016, "num_hidden_layers": 32,
        "num_attention_heads": 32, "num_key_value_heads": 32, "max_position_embeddings": 32768,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_attention_options(json)?;
    let mut config = Heads { qkv_bias: true, ..Heads::with_attention_bias(json)? }.config(json, RopeRules::LLAMA)?;
    config.set_windows(windows(json, config.layers.len())?);
    Ok(config)
}

pub(super) fn windows(json: &JsonFile, layers: usize) -> Result<Vec<Option<usize>>> {
    let window = json.count("sliding_window")?;
    if !json.is_true("use_sliding_window")? {
        return Ok(vec![None; layers]);
    }
    let window = json.need("sliding_window", window)?;
    if let Some(Value::Array(_)) = json.get("layer_types") {
        return windows_by_type(json, layers, window, 1);
    }
    let first = json.needed("max_window_layers")?;
    Ok((0..layers).map(|layer| (layer >= first).then_some(window)).collect())
}
