//! SmolLM3: Llama in which some layers have no RoPE.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result};
use crate::directory_parts::{Heads, Parts, layer_windows, no_rope_layers, refuse_options};
use crate::directory_rope::RopeRules;
use crate::gguf_model::Keys;
use crate::json_file::JsonFile;
use crate::{Extras, ModelConfig};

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

fn read(json: &JsonFile) -> Result<Parts> {
    refuse_options(json, &["attention_bias", "sliding_window", "use_sliding_window"])?;
    let mut parts = Heads::with_attention_bias(json)?.parts(json, RopeRules { theta: 2e6, ..RopeRules::LLAMA })?;
    let no_rope = no_rope_layers(json, parts.layers)?;
    let window = if json.is_true("use_sliding_window")? { json.count("sliding_window")? } else { None };
    parts.attention.windows = match json.get("layer_types") {
        Some(_) => layer_windows(json, parts.layers, 1)?,
        None => (0..parts.layers).map(|layer| window.filter(|_| no_rope.contains(&layer))).collect(),
    };
    parts.extras.no_rope_layers = no_rope;
    Ok(parts)
}

/// Older files have no pattern. Every fourth layer of the published model lacks RoPE.
fn complete_gguf(keys: &Keys<'_>, config: &mut ModelConfig) -> Result<Extras> {
    let pattern = keys.by_layer("attention.rope_pattern", config.layers)?;
    let lacks_rope = |layer: &usize| pattern.as_ref().map_or(layer % 4 == 3, |flags| flags[*layer] == 0);
    Ok(Extras { no_rope_layers: (0..config.layers).filter(lacks_rope).collect(), ..Extras::default() })
}
