//! What GGUF files say of experts and of the parts in [`Extras`]. Defaults are llama.cpp's (`src/models/*.cpp`).

use std::collections::BTreeSet;

use crate::gguf_model::Keys;
use crate::{
    Activation, Architecture, AttentionKind, CheckpointError, DeltaNet, Experts, Extras, Groups, ModelConfig, Rope, Router,
    Scaling, Score,
};

type Result<T> = std::result::Result<T, CheckpointError>;

/// Layers of Gemma 3 27B. No key holds the scale of attention scores, and this is the one size where it is not the usual.
const GEMMA3_27B_LAYERS: usize = 62;
/// Values of `expert_gating_func`.
const SOFTMAX: usize = 1;
const SIGMOID: usize = 2;

/// Adds the family's own parts to a description that was read as Llama's.
pub(crate) fn complete(keys: &Keys<'_>, config: &mut ModelConfig) -> Result<Extras> {
    config.experts = experts(keys, config.architecture)?;
    let mut extras = match config.architecture {
        Architecture::Glm4Moe => glm4(keys, config)?,
        Architecture::Gemma3 => gemma3(keys, config)?,
        Architecture::Qwen35 | Architecture::Qwen35Moe => qwen3_5(keys, config)?,
        _ => Extras::default(),
    };
    extras.rotary_dim = rotary_dim(keys, config)?;
    if let Some(experts) = &config.experts {
        extras.dense_layers = layers_with(keys, "ffn_down.weight", config.layers);
        extras.dense_layers.retain(|&layer| layer >= experts.first_layer);
    }
    Ok(extras)
}

/// The layers that have this tensor: no key says which are dense or recurrent.
fn layers_with(keys: &Keys<'_>, tensor: &str, layers: usize) -> Vec<usize> {
    let names = keys.gguf.tensors.iter().filter_map(|info| info.name.strip_prefix("blk.")?.split_once('.'));
    let found: BTreeSet<usize> = names.filter(|(_, name)| *name == tensor).filter_map(|(layer, _)| layer.parse().ok()).collect();
    found.range(..layers).copied().collect()
}

fn rotary_dim(keys: &Keys<'_>, config: &ModelConfig) -> Result<Option<usize>> {
    let (key, head_dim) = ("rope.dimension_count", config.attention.turned_dim());
    let partial = matches!(config.architecture, Architecture::Glm4Moe | Architecture::Qwen35 | Architecture::Qwen35Moe);
    match keys.count(key)?.filter(|&dim| dim != head_dim) {
        Some(dim) if !partial || dim == 0 || dim > head_dim || !dim.is_multiple_of(2) => {
            Err(keys.unsupported(key, format!("{dim} (with heads of {head_dim})")))
        }
        dim => Ok(dim),
    }
}

fn experts(keys: &Keys<'_>, architecture: Architecture) -> Result<Option<Experts>> {
    use Architecture::{Glm4Moe, Mixtral, Qwen3Moe, Qwen35Moe};
    if !matches!(architecture, Mixtral | Qwen3Moe | Qwen35Moe | Glm4Moe) {
        return keys.only("expert_count", 0).map(|()| None);
    }
    let count = keys.needed("expert_count")?;
    let Some(chosen) = keys.count("expert_used_count")? else {
        let reason = format!("is missing, although {} is {count}", keys.name("expert_count"));
        return Err(CheckpointError::malformed(keys.gguf.file, keys.name("expert_used_count"), reason));
    };
    let width = keys.count("expert_feed_forward_length")?.map_or_else(|| keys.needed("feed_forward_length"), Ok)?;
    let (plain, scale) = (Experts::top_k(count, chosen, width), keys.float("expert_weights_scale")?.filter(|&scale| scale != 0.0));
    if architecture == Glm4Moe {
        return glm4_experts(keys, plain, scale.unwrap_or(1.0)).map(Some);
    }
    keys.only("expert_gating_func", SOFTMAX)?;
    if let Some(scale) = scale.filter(|&scale| scale != 1.0) {
        return Err(keys.unsupported("expert_weights_scale", scale));
    }
    if architecture == Qwen35Moe {
        return Ok(Some(Experts { shared_width: keys.needed("expert_shared_feed_forward_length")?, ..plain }));
    }
    keys.only("expert_shared_count", 0)?;
    keys.only("expert_shared_feed_forward_length", 0)?;
    Ok(Some(plain))
}

fn glm4_experts(keys: &Keys<'_>, plain: Experts, scale: f64) -> Result<Experts> {
    keys.only("expert_gating_func", SIGMOID)?;
    let groups = match keys.count("expert_group_count")?.filter(|&count| count > 1) {
        Some(count) => Some(Groups { count, chosen: keys.needed("expert_group_used_count")?, best: 2 }),
        None => None,
    };
    let normalised = keys.gguf.flag(&keys.name("expert_weights_norm"))?.unwrap_or(false);
    Ok(Experts {
        shared_width: plain.width.saturating_mul(keys.needed("expert_shared_count")?),
        first_layer: keys.count("leading_dense_block_count")?.unwrap_or(0),
        router: Router { score: Score::Sigmoid, bias: true, groups, normalised, scale },
        ..plain
    })
}

fn glm4(keys: &Keys<'_>, config: &mut ModelConfig) -> Result<Extras> {
    config.attention.qkv_bias = !layers_with(keys, "attn_q.bias", config.layers).is_empty();
    if let AttentionKind::Grouped(grouped) = &mut config.attention.kind {
        grouped.norms = !layers_with(keys, "attn_q_norm.weight", config.layers).is_empty();
    }
    Ok(Extras::default())
}

fn gemma3(keys: &Keys<'_>, config: &mut ModelConfig) -> Result<Extras> {
    let (attention, period) = (&mut config.attention, keys.count("attention.sliding_window_pattern")?.unwrap_or(6));
    for (layer, window) in attention.windows.iter_mut().enumerate() {
        *window = window.filter(|_| !(layer + 1).is_multiple_of(period));
    }
    if config.layers == GEMMA3_27B_LAYERS {
        attention.scale = (config.hidden_size as f64 / attention.heads as f64).powf(-0.5);
    }
    if let Some(cap) = keys.float("attn_logit_softcapping")?.filter(|&cap| cap != 0.0) {
        return Err(keys.unsupported("attn_logit_softcapping", cap));
    }
    Ok(Extras {
        embedding_scale: Some((config.hidden_size as f64).sqrt()),
        logit_softcap: keys.float("final_logit_softcapping")?.filter(|&cap| cap != 0.0),
        sandwich_norms: true,
        window_rope: Some(Rope { theta: keys.float("rope.freq_base_swa")?.unwrap_or(10_000.0), scaling: Scaling::Plain }),
        activation: Activation::Gelu,
        ..Extras::default()
    })
}

fn qwen3_5(keys: &Keys<'_>, config: &ModelConfig) -> Result<Extras> {
    let value_heads = keys.needed("ssm.time_step_rank")?;
    let net = DeltaNet {
        layers: layers_with(keys, "ssm_a", config.layers),
        key_heads: keys.needed("ssm.group_count")?,
        value_heads,
        key_dim: keys.needed("ssm.state_size")?,
        value_dim: keys.needed("ssm.inner_size")? / value_heads.max(1),
        conv_taps: keys.needed("ssm.conv_kernel")?,
        tiled: true,
    };
    let (delta_net, shared_expert_gate) = (Some(net).filter(|net| !net.layers.is_empty()), config.experts.is_some());
    Ok(Extras { attention_gate: true, shared_expert_gate, delta_net, ..Extras::default() })
}
