//! Ministral 3 and Devstral 2: Mistral whose queries grow with their position.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result};
use crate::directory_parts::{Heads, positive_count, refuse_options, same_window};
use crate::directory_rope::{RopeRules, rope_object};
use crate::gguf_model::Keys;
use crate::gguf_parts;
use crate::json_file::JsonFile;
use crate::parts::count;
use crate::{ModelConfig, QueryScale};

pub(super) const FAMILY: Family = Family {
    name: "ministral3",
    aliases: &["Ministral3ForCausalLM"],
    defaults,
    read,
    gguf: InGguf::Read(GgufFamily { name: "mistral3", paired_rope: true, complete: complete_gguf, ..GgufFamily::BASE }),
    ..Family::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 131_072, "hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 34,
        "num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 262_144,
        "rms_norm_eps": 1e-5, "bos_token_id": 1, "eos_token_id": 2,
        "rope_parameters": {
            "rope_type": "yarn", "rope_theta": 1e6, "factor": 16.0, "original_max_position_embeddings": 16384, "mscale": 1.0,
            "mscale_all_dim": 1.0, "llama_4_scaling_beta": 0.1,
        },
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_options(json, &["sliding_window"])?;
    let mut config = Heads::PLAIN.config(json, RopeRules { query_scale: true, ..RopeRules::LLAMA })?;
    config.set_windows(same_window(json, config.layers.len(), json.count("sliding_window")?)?);
    config.attention.query_scale = query_scale(json, config.max_positions)?;
    Ok(config)
}

pub(super) fn query_scale(json: &JsonFile, max_positions: usize) -> Result<Option<QueryScale>> {
    let Some(rope) = rope_object(json)? else { return Ok(None) };
    let Some(beta) = rope.number("llama_4_scaling_beta")?.filter(|&beta| beta != 0.0) else { return Ok(None) };
    let field = "original_max_position_embeddings";
    let period = positive_count(&rope, field, json.count(field)?.unwrap_or(max_positions))?;
    Ok(Some(QueryScale { beta, period, offset: 0, with_rope: true }))
}

/// Mistral Small 3.1 has this architecture's name too, without YaRN or a query scale.
fn complete_gguf(keys: &Keys<'_>, config: &mut ModelConfig) -> Result<()> {
    gguf_parts::apply_mscale(keys, config, 1.0, |_| 1.0)?;
    let Some(beta) = keys.float("attention.temperature_scale")?.filter(|&beta| beta != 0.0) else { return Ok(()) };
    if !beta.is_finite() {
        return Err(keys.unsupported("attention.temperature_scale", beta));
    }
    let key = "rope.scaling.original_context_length";
    let period = keys.needed(key)?;
    count(keys.gguf.file, &keys.name(key), period, usize::MAX)?;
    config.attention.query_scale = Some(QueryScale { beta, period, offset: 0, with_rope: true });
    Ok(())
}
