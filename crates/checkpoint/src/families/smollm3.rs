//! SmolLM3: Llama in which some layers have no RoPE.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result};
use crate::ModelConfig;
use crate::directory_parts::{Heads, layer_windows, no_rope_layers, refuse_options};
use crate::directory_rope::RopeRules;
use crate::gguf_model::Keys;
use crate::json_file::JsonFile;

pub(super) const FAMILY: Family = Family {
    name: "smollm3",
    aliases: &["SmolLM3ForCausalLM"],
    defaults,
    read,
    gguf: InGguf::Read(GgufFamily { name: "smollm3", paired_rope: true, complete: complete_gguf, ..GgufFamily::BASE }),
    ..Family::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 128_256, "hidden_size": 2048, "intermediate_size": 11008, "num_hidden_layers": 36,
        "num_attention_heads": 16, "num_key_value_heads": 4, "max_position_embeddings": 32768, "tie_word_embeddings": true,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_options(json, &["attention_bias", "sliding_window", "use_sliding_window"])?;
    let mut config = Heads::with_attention_bias(json)?.config(json, RopeRules { theta: 2e6, ..RopeRules::LLAMA })?;
    let no_rope = no_rope_layers(json, config.layers.len())?;
    let window = if json.is_true("use_sliding_window")? { json.count("sliding_window")? } else { None };
    let windows = match json.get("layer_types") {
        Some(_) => layer_windows(json, config.layers.len(), 1)?,
        None => (0..config.layers.len()).map(|layer| window.filter(|_| no_rope.contains(&layer))).collect(),
    };
    config.set_windows(windows);
    for index in no_rope {
        config.layers[index].rotary = false;
    }
    Ok(config)
}

/// Older files have no pattern. Every fourth layer of the published model lacks RoPE.
fn complete_gguf(keys: &Keys<'_>, config: &mut ModelConfig) -> Result<()> {
    let pattern = keys.by_layer("attention.rope_pattern", config.layers.len())?;
    for (index, layer) in config.layers.iter_mut().enumerate() {
        layer.rotary = pattern.as_ref().map_or(index % 4 != 3, |flags| flags[index] != 0);
    }
    Ok(())
}
