//! The pieces from which a family in `families` reads its experts and [`Extras`] in a GGUF file. Defaults are llama.cpp's
//! (`src/models/*.cpp`).

use std::collections::BTreeSet;

use crate::families::{GgufFamily, RopeExtent};
use crate::gguf_model::Keys;
use crate::{CheckpointError, Experts, Extras, ModelConfig};

type Result<T> = std::result::Result<T, CheckpointError>;

/// Values of `expert_gating_func`.
const SOFTMAX: usize = 1;
pub(crate) const SIGMOID: usize = 2;

/// Adds the family's own parts to a description that was read as Llama's.
pub(crate) fn complete(keys: &Keys<'_>, family: &GgufFamily, config: &mut ModelConfig) -> Result<Extras> {
    match family.experts {
        Some(read) => config.experts = Some(read(keys)?),
        None => keys.only("expert_count", 0)?,
    }
    let mut extras = (family.complete)(keys, config)?;
    extras.rotary_dim = rotary_dim(keys, config, family.rope == RopeExtent::Partial)?;
    if let Some(experts) = &config.experts {
        extras.dense_layers = layers_with(keys, "ffn_down.weight", config.layers);
        extras.dense_layers.retain(|&layer| layer >= experts.first_layer);
    }
    Ok(extras)
}

/// The layers that have this tensor: no key says which are dense or recurrent.
pub(crate) fn layers_with(keys: &Keys<'_>, tensor: &str, layers: usize) -> Vec<usize> {
    let names = keys.gguf.tensors.iter().filter_map(|info| info.name.strip_prefix("blk.")?.split_once('.'));
    let found: BTreeSet<usize> = names.filter(|(_, name)| *name == tensor).filter_map(|(layer, _)| layer.parse().ok()).collect();
    found.range(..layers).copied().collect()
}

fn rotary_dim(keys: &Keys<'_>, config: &ModelConfig, partial: bool) -> Result<Option<usize>> {
    let (key, head_dim) = ("rope.dimension_count", config.attention.turned_dim());
    match keys.count(key)?.filter(|&dim| dim != head_dim) {
        Some(dim) if !partial || dim == 0 || dim > head_dim || !dim.is_multiple_of(2) => {
            Err(keys.unsupported(key, format!("{dim} (with heads of {head_dim})")))
        }
        dim => Ok(dim),
    }
}

/// [`softmax_experts`] of a family that has no shared expert.
pub(crate) fn unshared_experts(keys: &Keys<'_>) -> Result<Experts> {
    let experts = softmax_experts(keys)?;
    keys.only("expert_shared_count", 0)?;
    keys.only("expert_shared_feed_forward_length", 0)?;
    Ok(experts)
}

/// [`top_k`], and no key may ask for another router.
pub(crate) fn softmax_experts(keys: &Keys<'_>) -> Result<Experts> {
    let (experts, scale) = (top_k(keys)?, expert_scale(keys)?);
    keys.only("expert_gating_func", SOFTMAX)?;
    if scale != 1.0 {
        return Err(keys.unsupported("expert_weights_scale", scale));
    }
    Ok(experts)
}

/// Experts in all layers, chosen by softmax, with weights that add up to one.
pub(crate) fn top_k(keys: &Keys<'_>) -> Result<Experts> {
    let count = keys.needed("expert_count")?;
    let Some(chosen) = keys.count("expert_used_count")? else {
        let reason = format!("is missing, although {} is {count}", keys.name("expert_count"));
        return Err(CheckpointError::malformed(keys.gguf.file, keys.name("expert_used_count"), reason));
    };
    let width = keys.count("expert_feed_forward_length")?.map_or_else(|| keys.needed("feed_forward_length"), Ok)?;
    Ok(Experts::top_k(count, chosen, width))
}

/// The factor of the experts' weights; 0 in a file means none.
pub(crate) fn expert_scale(keys: &Keys<'_>) -> Result<f64> {
    Ok(keys.float("expert_weights_scale")?.filter(|&scale| scale != 0.0).unwrap_or(1.0))
}
