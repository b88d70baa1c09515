//! Mixtures of experts with grouped-query attention: Mixtral, Qwen3-MoE, GLM-4 MoE and gpt-oss.

use serde_json::{Value, json};

use super::defaults::refuse_options;
use super::{Heads, Parts, Result, layer_windows, same_window};
use crate::directory_rope::{RopeRules, rope_object};
use crate::json_file::JsonFile;
use crate::parts::count;
use crate::{Activation, Architecture, EXPERTS_MAX, Experts, GateUp};

/// Every layer has experts, as wide as a dense MLP.
pub(super) fn mixtral(json: &JsonFile) -> Result<Parts> {
    refuse_options(json, &["sliding_window"])?;
    let mut parts = Heads::PLAIN.parts(json, RopeRules { theta: 1e6, ..RopeRules::LLAMA })?;
    parts.attention.windows = same_window(json, parts.layers, json.count("sliding_window")?)?;
    parts.experts = Some(top_k(json, 8, "intermediate_size")?);
    Ok(parts)
}

/// Qwen3 with experts in some or all layers.
pub(super) fn qwen3(json: &JsonFile) -> Result<Parts> {
    let own =
        ["attention_bias", "sliding_window", "use_sliding_window", "mlp_only_layers", "decoder_sparse_step", "norm_topk_prob"];
    refuse_options(json, &[&own[..], &["use_qk_norm"]].concat())?;
    json.only_flag("use_qk_norm", true)?;
    let bias = json.is_true("attention_bias")?;
    let mut parts = Heads { norms: true, qkv_bias: bias, output_bias: bias, ..Heads::PLAIN }.parts(json, RopeRules::LLAMA)?;
    let window = if json.is_true("use_sliding_window")? { json.count("sliding_window")? } else { None };
    parts.attention.windows = same_window(json, parts.layers, window)?;
    let mut experts = top_k(json, 128, "moe_intermediate_size")?;
    experts.router.normalised = json.is_true("norm_topk_prob")?;
    parts.experts = Some(experts);
    let step = json.count("decoder_sparse_step")?.unwrap_or(1);
    count(&json.path, "decoder_sparse_step", step, usize::MAX)?;
    let listed = json.get("mlp_only_layers").map_or(Some(Vec::new()), |list| list.as_array()?.iter().map(Value::as_u64).collect());
    let Some(listed) = listed else { return json.wrong("mlp_only_layers", "is not a list of layer numbers") };
    let dense = |layer: &usize| listed.contains(&(*layer as u64)) || !(layer + 1).is_multiple_of(step);
    parts.extras.dense_layers = (0..parts.layers).filter(dense).collect();
    Ok(parts)
}

/// DeepSeek-V3's experts with partial RoPE. The multi-token prediction layers after the last are not read.
pub(super) fn glm4(json: &JsonFile) -> Result<Parts> {
    let routing = ["first_k_dense_replace", "n_shared_experts", "routed_scaling_factor", "scoring_func", "topk_method"];
    refuse_options(json, &[&routing[..], &["attention_bias", "use_qk_norm", "norm_topk_prob"]].concat())?;
    let heads = Heads { norms: json.is_true("use_qk_norm")?, qkv_bias: json.is_true("attention_bias")?, ..Heads::PLAIN };
    let mut parts = heads.parts(json, RopeRules { partial: Some(0.5), ..RopeRules::LLAMA })?;
    parts.attention.windows = same_window(json, parts.layers, None)?;
    let experts = expert_count(json, ["n_routed_experts", "num_local_experts"], 128)?;
    parts.experts = Some(super::experts(json, Architecture::DeepseekV3, experts)?);
    Ok(parts)
}

/// Attention sinks, alternating windows, biases everywhere, and a clamped SwiGLU.
pub(super) fn gpt_oss(json: &JsonFile) -> Result<Parts> {
    refuse_options(json, &["attention_bias", "sliding_window", "swiglu_limit"])?;
    let yarn = json!({"rope_type": "yarn", "factor": 32.0, "truncate": false, "original_max_position_embeddings": 4096});
    let json = &match rope_object(json)? {
        Some(_) => json.clone(),
        None => json.without("rope_parameters").with_defaults(json!({"rope_parameters": yarn})),
    };
    let bias = json.is_true("attention_bias")?;
    let heads = Heads { qkv_bias: bias, output_bias: bias, ..Heads::PLAIN };
    let mut parts = heads.parts(json, RopeRules { theta: 150_000.0, ..RopeRules::LLAMA })?;
    parts.attention.windows = layer_windows(json, parts.layers, 2)?;
    // A softmax over the chosen logits equals the renormalised softmax over all.
    parts.experts = Some(top_k(json, 128, "intermediate_size")?);
    let (alpha, limit) = (json.number("swiglu_alpha")?.unwrap_or(1.702), json.number("swiglu_limit")?.unwrap_or(7.0));
    let extras = &mut parts.extras;
    (extras.activation, extras.gate_up) = (Activation::Clamped { alpha, limit }, GateUp::Interleaved);
    (extras.attention_sinks, extras.mlp_bias) = (true, true);
    Ok(parts)
}

/// Experts in all layers, chosen by softmax, with weights that add up to one.
pub(super) fn top_k(json: &JsonFile, default_count: usize, width_field: &str) -> Result<Experts> {
    let count = expert_count(json, ["num_experts", "num_local_experts"], default_count)?;
    Ok(Experts::top_k(count, json.needed("num_experts_per_tok")?, json.needed(width_field)?))
}

/// Versions of transformers write it under different names.
fn expert_count(json: &JsonFile, fields: [&str; 2], default: usize) -> Result<usize> {
    let Some(field) = fields.into_iter().find(|field| json.get(field).is_some()) else { return Ok(default) };
    let experts = json.needed(field)?;
    count(&json.path, field, experts, EXPERTS_MAX)?;
    Ok(experts)
}
