//! Gemma 3: sandwich norms, GeGLU, and sliding-window layers with a RoPE of their own.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result};
use crate::directory_parts::{Heads, layer_windows, refuse_options};
use crate::directory_rope::RopeRules;
use crate::gguf_model::Keys;
use crate::gguf_parts;
use crate::json_file::JsonFile;
use crate::names::zero_centred_norms;
use crate::parts::count;
use crate::{Activation, CheckpointError, ModelConfig, Positions, Rope, Scaling};

pub(super) const FAMILY: Family = Family {
    name: "gemma3_text",
    aliases: &["Gemma3ForCausalLM", "Gemma3ForConditionalGeneration", "gemma3"],
    defaults,
    read,
    canonical: zero_centred_norms,
    gguf: InGguf::Read(GgufFamily {
        name: "gemma3",
        heads: Heads { norms: true, ..Heads::PLAIN },
        complete: complete_gguf,
        renames: &[("ffn_norm.weight", "pre_feedforward_layernorm.weight")],
        ..GgufFamily::BASE
    }),
    ..Family::BASE
};

/// Layers of Gemma 3 27B. No key holds the scale of attention scores, and this is the one size where it is not the usual.
const GEMMA3_27B_LAYERS: usize = 62;

fn defaults() -> Value {
    json!({
        "vocab_size": 262_208, "hidden_size": 2304, "intermediate_size": 9216, "num_hidden_layers": 26,
        "num_attention_heads": 8, "num_key_value_heads": 4, "head_dim": 256, "max_position_embeddings": 131_072,
        "tie_word_embeddings": true, "query_pre_attn_scalar": 256, "sliding_window": 4096, "bos_token_id": 2,
        "eos_token_id": 1,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_options(json, &["attention_bias", "final_logit_softcapping", "query_pre_attn_scalar", "sliding_window"])?;
    let rules = |theta, layer_type| RopeRules { theta, layer_type: Some(layer_type), ..RopeRules::LLAMA };
    let heads = Heads { norms: true, ..Heads::with_attention_bias(json)? };
    let mut config = gemma_config(json, heads, rules(1e6, "full_attention"))?;
    let period = json.count("sliding_window_pattern")?.unwrap_or(6);
    count(&json.path, "sliding_window_pattern", period, usize::MAX)?;
    config.set_windows(layer_windows(json, config.layers.len(), period)?);
    let local = rules(1e4, "sliding_attention").read(json, config.attention.turned_dim(), config.max_positions)?;
    if local.scale.is_some() || config.rope_scale.is_some() {
        return Err(CheckpointError::unsupported(&json.path, "rope_parameters.truncate", false));
    }
    config.window_rope = Some(local.rope).filter(|rope| config.positions != Positions::Rotary(rope.clone()));
    Ok(config)
}

/// What the generations of Gemma share.
pub(super) fn gemma_config(json: &JsonFile, heads: Heads, rules: RopeRules) -> Result<ModelConfig> {
    json.only("hidden_activation", &["gelu_pytorch_tanh", "gelu_new", "silu"])?;
    // transformers does not read `hidden_act` here, and fine-tunes carry a copy of `hidden_activation` in it.
    json.only("hidden_act", &["gelu_pytorch_tanh", "gelu_new", "silu"])?;
    let mut config = heads.config(&json.without("hidden_act"), rules)?;
    config.attention.scale = match json.number("query_pre_attn_scalar")? {
        Some(scalar) if scalar > 0.0 => scalar.powf(-0.5),
        _ => return json.wrong("query_pre_attn_scalar", "is not a number above 0"),
    };
    config.mlp.activation = if json.text("hidden_activation")? == Some("silu") { Activation::Silu } else { Activation::Gelu };
    config.embedding_scale = Some((config.hidden_size as f64).sqrt());
    config.logit_softcap = json.number("final_logit_softcapping")?;
    config.norm.sandwich = true;
    Ok(config)
}

pub(super) fn complete_gguf(keys: &Keys<'_>, config: &mut ModelConfig) -> Result<()> {
    gguf_parts::apply_window_pattern(keys, config, 6)?;
    let attention = &mut config.attention;
    if config.layers.len() == GEMMA3_27B_LAYERS {
        attention.scale = (config.hidden_size as f64 / attention.heads as f64).powf(-0.5);
    }
    if let Some(cap) = keys.float("attn_logit_softcapping")?.filter(|&cap| cap != 0.0) {
        return Err(keys.unsupported("attn_logit_softcapping", cap));
    }

    config.embedding_scale = Some((config.hidden_size as f64).sqrt());
    config.logit_softcap = keys.float("final_logit_softcapping")?.filter(|&cap| cap != 0.0);
    config.norm.sandwich = true;
    config.window_rope = Some(Rope { theta: keys.float("rope.freq_base_swa")?.unwrap_or(10_000.0), scaling: Scaling::Plain });
    config.mlp.activation = Activation::Gelu;
    Ok(())
}
