//! Granite 3: Llama with multipliers of the embeddings, the attention scores, the residual branches and the logits.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result};
use crate::ModelConfig;
use crate::directory_parts::{Heads, refuse_options};
use crate::directory_rope::RopeRules;
use crate::gguf_model::Keys;
use crate::json_file::JsonFile;

pub(super) const FAMILY: Family =
    Family { name: "granite", aliases: &["GraniteForCausalLM"], defaults, read, gguf: InGguf::Read(GGUF), ..Family::BASE };

/// The converter gives this name to Granite 4.0 too, if it has no Mamba layers.
pub(super) const GGUF: GgufFamily = GgufFamily { name: "granite", paired_rope: true, complete: complete_gguf, ..GgufFamily::BASE };

fn defaults() -> Value {
    json!({
        "vocab_size": 32000, "hidden_size": 4096, "intermediate_size": 11008, "num_hidden_layers": 32,
        "num_attention_heads": 32, "bos_token_id": 1, "eos_token_id": 2,
    })
}

pub(super) fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_options(json, &["attention_bias"])?;
    let mut config = Heads::with_attention_bias(json)?.config(json, RopeRules::LLAMA)?;
    config.attention.scale = match json.number("attention_multiplier")?.unwrap_or(1.0) {
        scale if scale > 0.0 => scale,
        _ => return json.wrong("attention_multiplier", "is not a number above 0"),
    };
    config.embedding_scale = json.number("embedding_multiplier")?;
    config.residual_scale = json.number("residual_multiplier")?;
    config.logit_scale = json.number("logits_scaling")?.map(f64::recip);
    Ok(config)
}

fn complete_gguf(keys: &Keys<'_>, config: &mut ModelConfig) -> Result<()> {
    let scale = |key: &str| keys.float(key).map(|found| found.filter(|&scale| scale != 0.0));
    match scale("attention.scale")? {
        Some(own) if own.is_finite() && own > 0.0 => config.attention.scale = own,
        Some(wrong) => return Err(keys.unsupported("attention.scale", wrong)),
        None => {}
    }
    config.embedding_scale = scale("embedding_scale")?;
    config.residual_scale = scale("residual_scale")?;
    config.logit_scale = scale("logit_scale")?.map(f64::recip);

    // In Granite's files, this key turns RoPE on and off.
    let has_rope = keys.flag("rope.scaling.finetuned")?.unwrap_or(true);
    for layer in &mut config.layers {
        layer.rotary = has_rope;
    }
    Ok(())
}
