//! Qwen3.5, dense and MoE: gated attention in some layers, Gated DeltaNet in the others.

use super::defaults::refuse_options;
use super::{Heads, Parts, Result, layers_of_type, moe};
use crate::directory_rope::RopeRules;
use crate::json_file::JsonFile;
use crate::parts::count;
use crate::{DeltaNet, INTERMEDIATE_MAX};

pub(super) fn qwen3_5(json: &JsonFile) -> Result<Parts> {
    refuse_options(json, &["attention_bias", "attn_output_gate", "shared_expert_intermediate_size"])?;
    json.only_flag("attn_output_gate", true)?;
    json.only("output_gate_type", &["silu", "swish"])?;
    let bias = json.is_true("attention_bias")?;
    let heads = Heads { norms: true, qkv_bias: bias, output_bias: bias, ..Heads::PLAIN };
    let mut parts = heads.parts(json, RopeRules { partial: Some(0.25), ..RopeRules::LLAMA })?;
    let period = json.count("full_attention_interval")?.unwrap_or(4);
    count(&json.path, "full_attention_interval", period, usize::MAX)?;
    let or = |field: &str, default: usize| json.count(field).map(|found| found.unwrap_or(default));
    let net = DeltaNet {
        layers: layers_of_type(json, parts.layers, "linear_attention", period)?,
        key_heads: or("linear_num_key_heads", 16)?,
        value_heads: or("linear_num_value_heads", 32)?,
        key_dim: or("linear_key_head_dim", 128)?,
        value_dim: or("linear_value_head_dim", 128)?,
        conv_taps: or("linear_conv_kernel_dim", 4)?,
        tiled: false,
    };
    parts.extras.delta_net = Some(net).filter(|net| !net.layers.is_empty());
    parts.extras.attention_gate = true;
    Ok(parts)
}

pub(super) fn qwen3_5_moe(json: &JsonFile) -> Result<Parts> {
    let mut parts = qwen3_5(json)?;
    let mut experts = moe::top_k(json, 256, "moe_intermediate_size")?;
    experts.shared_width = json.needed("shared_expert_intermediate_size")?;
    count(&json.path, "shared_expert_intermediate_size", experts.shared_width, INTERMEDIATE_MAX)?;
    parts.experts = Some(experts);
    parts.extras.shared_expert_gate = true;
    Ok(parts)
}
