//! GGUF's `deepseek2`: DeepSeek-V2 and V3, Kimi K2 and GLM-4.7-Flash.

use crate::families::{GgufFamily, Result};
use crate::gguf_model::Keys;
use crate::gguf_parts::{self, SIGMOID, SOFTMAX, has_tensor};
use crate::names::{part_of, transposed};
use crate::weights::Slot;
use crate::{Attention, AttentionKind, Experts, Groups, LATENT_NORM_EPS, Latent, ModelConfig, Router, Score};

pub(in crate::families) const V2: GgufFamily = GgufFamily {
    name: "deepseek2",
    claims: |keys| !has_score_bias(keys),
    attention: Some(attention),
    experts: Some(experts),
    may_be_dense: true,
    complete,
    split: kv_up_by_head,
    ..GgufFamily::BASE
};

pub(in crate::families) const V3: GgufFamily = GgufFamily { claims: has_score_bias, ..V2 };

fn has_score_bias(keys: &Keys<'_>) -> bool {
    has_tensor(keys, "exp_probs_b.bias")
}

fn attention(keys: &Keys<'_>) -> Result<Attention> {
    // In newer files the keys without `_mla` describe the latent, as one KV head.
    let length = |key: &str| -> Result<usize> {
        let older = keys.needed(key)?;
        Ok(keys.count(&format!("{key}_mla"))?.unwrap_or(older))
    };
    let query_dim = length("attention.key_length")?;
    let turned_dim = keys.needed("rope.dimension_count")?;
    let heads = keys.needed("attention.head_count")?;
    if let Some(found) = keys.count("attention.head_count_kv")?.filter(|found| ![1, heads].contains(found)) {
        return Err(keys.unsupported("attention.head_count_kv", found));
    }

    let latent = Latent {
        query_rank: keys.count("attention.q_lora_rank")?.filter(|&rank| rank > 0),
        rank: keys.needed("attention.kv_lora_rank")?,
        plain_dim: query_dim.saturating_sub(turned_dim),
        turned_dim,
        value_dim: length("attention.value_length")?,
        pairs: true,
    };
    Ok(Attention::new(heads, AttentionKind::Latent(latent)))
}

fn experts(keys: &Keys<'_>) -> Result<Experts> {
    let plain = gguf_parts::top_k(keys)?;
    let bias = has_score_bias(keys);
    // GLM-4.7-Flash does not name its function. Every model with a bias chooses by sigmoid.
    let score = match keys.count("expert_gating_func")? {
        Some(SIGMOID) => Score::Sigmoid,
        None | Some(0) if bias => Score::Sigmoid,
        None | Some(0 | SOFTMAX) => Score::Softmax,
        Some(other) => return Err(keys.unsupported("expert_gating_func", other)),
    };
    let best = if bias { 2 } else { 1 };
    let groups = match keys.count("expert_group_count")? {
        Some(_) => gguf_parts::groups(keys, best)?,
        None => published_groups(keys.needed("block_count")?, plain.count, best),
    };

    let normalised = keys.flag("expert_weights_norm")?.unwrap_or(false);
    Ok(Experts {
        shared_width: plain.width.saturating_mul(keys.count("expert_shared_count")?.unwrap_or(0)),
        first_layer: keys.count("leading_dense_block_count")?.unwrap_or(0),
        router: Router { score, bias, groups, normalised, scale: gguf_parts::expert_scale(keys)? },
        ..plain
    })
}

/// Older files lack the groups of experts, so DeepSeek-V2 and V3 are known by their size.
fn published_groups(layers: usize, experts: usize, best: usize) -> Option<Groups> {
    match (layers, experts) {
        (60, 160) => Some(Groups { count: 8, chosen: 3, best }),
        (61, 256) => Some(Groups { count: 8, chosen: 4, best }),
        _ => None,
    }
}

fn complete(keys: &Keys<'_>, config: &mut ModelConfig) -> Result<()> {
    // The published models have the same `mscale` for all dimensions as for the rotary ones.
    config.attention.scale *= gguf_parts::apply_mscale(keys, config, 0.1, |all_dim| all_dim)?.powi(2);
    let is_own_eps = config.norm.eps as f32 != LATENT_NORM_EPS as f32;
    config.attention.latent_norm_eps = is_own_eps.then_some(config.norm.eps);
    Ok(())
}

/// The converter splits `kv_b_proj` into keys, which it transposes, and values. Each head's two matrices become its pieces again.
fn kv_up_by_head(config: &ModelConfig, name: &str, slot: &Slot) -> Option<Vec<(String, Slot)>> {
    let (module, is_key) = match name.strip_suffix(".k_b_proj.weight") {
        Some(module) => (module, true),
        None => (name.strip_suffix(".v_b_proj.weight")?, false),
    };
    let &[heads, rows, columns] = &slot.shape[..] else { return None };
    let piece = |head: usize| {
        let own = part_of(slot, (head, heads), [rows, columns]);
        let name = format!("{module}.kv_b_proj.shard_{}.weight", 2 * head + usize::from(!is_key));
        (name, if is_key { transposed(own) } else { own })
    };
    (heads == config.attention.heads).then(|| (0..heads).map(piece).collect())
}
