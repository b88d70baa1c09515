//! DeepSeek-V2: multi-head latent attention, and experts that are chosen by softmax.

pub(super) mod gguf;

use super::{Family, InGguf, Result};
use crate::directory_parts::{refuse_attention_options, turned};
use crate::directory_rope::{RopeRules, rope_object};
use crate::json_file::JsonFile;
use crate::{Attention, AttentionKind, CheckpointError, Experts, Groups, Latent, ModelConfig, Router, Score, Yarn};

pub(super) const FAMILY: Family = Family {
    name: "deepseek_v2",
    aliases: &["DeepseekV2ForCausalLM"],
    needs_complete_config: true,
    read,
    gguf: InGguf::Read(gguf::V2),
    ..Family::BASE
};

fn read(json: &JsonFile) -> Result<ModelConfig> {
    latent_model(json, true, |json, count| with_shared_experts(json, count, 2, router(json)?))
}

fn router(json: &JsonFile) -> Result<Router> {
    json.only("topk_method", &["greedy", "group_limited_greedy"])?;
    json.only("scoring_func", &["softmax"])?;
    json.only_flag("norm_topk_prob", false)?;
    let grouped = json.text("topk_method")? == Some("group_limited_greedy");
    let groups = grouped.then(|| groups(json, 1)).transpose()?;
    let scale = json.number("routed_scaling_factor")?.unwrap_or(1.0);
    Ok(Router { score: Score::Softmax, bias: false, groups, normalised: false, scale })
}

/// `pairs` is [`Latent::pairs`]; `experts` reads so many routed experts.
pub(super) fn latent_model(json: &JsonFile, pairs: bool, experts: fn(&JsonFile, usize) -> Result<Experts>) -> Result<ModelConfig> {
    refuse_attention_options(json)?;
    if json.is_true("attention_bias")? {
        return Err(CheckpointError::unsupported(&json.path, "attention_bias", true));
    }
    let latent = Latent {
        query_rank: json.count("q_lora_rank")?,
        rank: json.needed("kv_lora_rank")?,
        plain_dim: json.needed("qk_nope_head_dim")?,
        turned_dim: json.needed("qk_rope_head_dim")?,
        value_dim: json.needed("v_head_dim")?,
        pairs,
    };
    let hidden_size = json.needed("hidden_size")?;
    let mut attention = Attention::new(json.needed("num_attention_heads")?, AttentionKind::Latent(latent));
    attention.scale *= sharpening(json)?.powi(2);
    let experts = json.count("n_routed_experts")?.map(|count| experts(json, count)).transpose()?;

    let mut config = turned(json, hidden_size, attention, RopeRules::LLAMA)?;
    if let Some(experts) = experts {
        config.add_experts(experts);
    }
    Ok(config)
}

/// transformers' `yarn_apply_mscale`: scores are sharpened twice where the configuration says for all dimensions.
fn sharpening(json: &JsonFile) -> Result<f64> {
    let Some(scaling) = rope_object(json)? else { return Ok(1.0) };
    match (scaling.number("mscale_all_dim")?, scaling.number("factor")?) {
        (Some(all), Some(factor)) if all != 0.0 => Ok(Yarn::sharpening(factor, all)),
        _ => Ok(1.0),
    }
}

/// `count` routed experts beside shared ones, of which a file that does not say has `default_shared`.
pub(super) fn with_shared_experts(json: &JsonFile, count: usize, default_shared: usize, router: Router) -> Result<Experts> {
    if let Some(every) = json.count("moe_layer_freq")?.filter(|&every| every != 1) {
        return Err(CheckpointError::unsupported(&json.path, "moe_layer_freq", every));
    }
    let width = json.needed("moe_intermediate_size")?;
    let shared = json.count("n_shared_experts")?.unwrap_or(if json.has("n_shared_experts") { 0 } else { default_shared });
    let first_layer = json.count("first_k_dense_replace")?.unwrap_or(0);
    let chosen = json.needed("num_experts_per_tok")?;
    Ok(Experts { shared_width: width.saturating_mul(shared), first_layer, router, ..Experts::top_k(count, chosen, width) })
}

pub(super) fn groups(json: &JsonFile, best: usize) -> Result<Groups> {
    Ok(Groups { count: json.needed("n_group")?, chosen: json.needed("topk_group")?, best })
}
