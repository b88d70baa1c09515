//! Phi-3 (which Phi-4 is too) and Gemma 3.

use super::defaults::refuse_options;
use super::{Heads, Parts, Result, layer_windows, same_window};
use crate::directory_rope::RopeRules;
use crate::json_file::JsonFile;
use crate::{Activation, CheckpointError, GateUp, Positions};

/// Fused projections, partial RoPE and LongRoPE.
pub(super) fn phi3(json: &JsonFile) -> Result<Parts> {
    refuse_options(json, &["sliding_window"])?;
    let rules = RopeRules { partial: Some(1.0), long: true, ..RopeRules::LLAMA };
    let mut parts = Heads { joined: true, ..Heads::PLAIN }.parts(json, rules)?;
    parts.attention.windows = same_window(json, parts.layers, json.count("sliding_window")?)?;
    parts.extras.gate_up = GateUp::Concatenated;
    Ok(parts)
}

/// Sandwich norms, GeGLU, and sliding-window layers with a RoPE of their own.
pub(super) fn gemma3(json: &JsonFile) -> Result<Parts> {
    refuse_options(json, &["attention_bias", "final_logit_softcapping", "query_pre_attn_scalar", "sliding_window"])?;
    json.only("hidden_activation", &["gelu_pytorch_tanh", "gelu_new", "silu"])?;
    let bias = json.is_true("attention_bias")?;
    let rules = |theta, layer_type| RopeRules { theta, layer_type: Some(layer_type), ..RopeRules::LLAMA };
    // transformers does not read `hidden_act` here, and fine-tunes carry a copy of `hidden_activation` in it.
    json.only("hidden_act", &["gelu_pytorch_tanh", "gelu_new", "silu"])?;
    let heads = Heads { norms: true, qkv_bias: bias, output_bias: bias, ..Heads::PLAIN };
    let mut parts = heads.parts(&json.without("hidden_act"), rules(1e6, "full_attention"))?;
    let period = json.count("sliding_window_pattern")?.unwrap_or(6);
    crate::parts::count(&json.path, "sliding_window_pattern", period, usize::MAX)?;
    parts.attention.windows = layer_windows(json, parts.layers, period)?;
    parts.attention.scale = match json.number("query_pre_attn_scalar")? {
        Some(scalar) if scalar > 0.0 => scalar.powf(-0.5),
        _ => return json.wrong("query_pre_attn_scalar", "is not a number above 0"),
    };
    let local = rules(1e4, "sliding_attention").read(json, parts.attention.turned_dim(), parts.max_positions)?;
    if local.scale.is_some() || parts.extras.rope_scale.is_some() {
        return Err(CheckpointError::unsupported(&json.path, "rope_parameters.truncate", false));
    }
    let extras = &mut parts.extras;
    extras.window_rope = Some(local.rope).filter(|rope| parts.positions != Positions::Rotary(rope.clone()));
    extras.activation = if json.text("hidden_activation")? == Some("silu") { Activation::Silu } else { Activation::Gelu };
    extras.embedding_scale = Some((parts.hidden_size as f64).sqrt());
    extras.logit_softcap = json.number("final_logit_softcapping")?;
    extras.sandwich_norms = true;
    Ok(parts)
}
