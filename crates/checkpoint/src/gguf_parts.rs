//! The pieces from which a family in `families` reads its experts and other parts in a GGUF file. Defaults are llama.cpp's
//! (`src/models/*.cpp`).

use std::collections::BTreeSet;

use crate::families::{GgufFamily, RopeExtent};
use crate::gguf_model::Keys;
use crate::parts::count;
use crate::{CheckpointError, Experts, Groups, HEAD_DIM_MAX, LayerMlp, ModelConfig, Positions, Rope, Scaling, Yarn};

type Result<T> = std::result::Result<T, CheckpointError>;

/// Values of `expert_gating_func`.
pub(crate) const SOFTMAX: usize = 1;
pub(crate) const SIGMOID: usize = 2;

/// Adds the family's own parts to a description that was read as Llama's.
pub(crate) fn complete(keys: &Keys<'_>, family: &GgufFamily, config: &mut ModelConfig) -> Result<()> {
    let is_dense = family.may_be_dense && keys.count("expert_count")?.unwrap_or(0) == 0;
    match family.experts.filter(|_| !is_dense) {
        Some(read) => config.add_experts(read(keys)?),
        None => keys.only("expert_count", 0)?,
    }
    (family.complete)(keys, config)?;

    config.rotary_dim = rotary_dim(keys, config, family.rope == RopeExtent::Partial)?;
    if !keys.flag("rope.scaling.yarn_truncate")?.unwrap_or(family.truncates_yarn) {
        untruncate_yarn(keys, config)?;
    }

    // A layer with a dense MLP has no experts, unless they are a branch beside it.
    if config.experts.as_ref().is_some_and(|experts| !experts.is_branch) {
        for index in layers_with(keys, "ffn_down.weight", config.layers.len()) {
            config.layers[index].mlp = LayerMlp::Dense;
        }
    }
    Ok(())
}

/// Gives YaRN the form that a directory with `truncate: false` gets.
fn untruncate_yarn(keys: &Keys<'_>, config: &mut ModelConfig) -> Result<()> {
    let dim = config.rotated();
    let Positions::Rotary(rope) = &mut config.positions else { return Ok(()) };
    let Scaling::Yarn(yarn) = rope.scaling else { return Ok(()) };
    count(keys.gguf.file, "head_dim", dim, HEAD_DIM_MAX)?;
    rope.validate(keys.gguf.file, dim)?;
    rope.scaling = Scaling::Factors(yarn.untruncated_divisors(dim, rope.theta));
    config.rope_scale = Some(yarn.turn_scale);
    Ok(())
}

/// Applies `yarn_log_multiplier`, which is `unit` times transformers' `mscale_all_dim`. `mscale` gives the setting of that name, which no
/// key has. Returns how much `mscale_all_dim` sharpens attention.
pub(crate) fn apply_mscale(keys: &Keys<'_>, config: &mut ModelConfig, unit: f64, mscale: fn(f64) -> f64) -> Result<f64> {
    let Positions::Rotary(Rope { scaling: Scaling::Yarn(yarn), .. }) = &mut config.positions else { return Ok(1.0) };
    let Some(multiplier) = keys.float("rope.scaling.yarn_log_multiplier")?.filter(|&found| found != 0.0) else { return Ok(1.0) };
    let all_dim = multiplier / unit;
    let sharpening = Yarn::sharpening(yarn.factor, all_dim);
    if !(sharpening.is_finite() && sharpening > 0.0) {
        return Err(keys.unsupported("rope.scaling.yarn_log_multiplier", multiplier));
    }

    if keys.float("rope.scaling.yarn_attn_factor")?.is_none() {
        yarn.turn_scale *= Yarn::sharpening(yarn.factor, mscale(all_dim)) / sharpening / Yarn::sharpening(yarn.factor, 1.0);
    }
    Ok(sharpening)
}

/// Leaves their windows to the layers that `attention.sliding_window_pattern` marks. That is an array, or the period of the layers with
/// full attention.
pub(crate) fn apply_window_pattern(keys: &Keys<'_>, config: &mut ModelConfig, default_period: usize) -> Result<()> {
    let key = "attention.sliding_window_pattern";
    let slides: Vec<bool> = if keys.gguf.is_array(&keys.name(key)) {
        keys.by_layer(key, config.layers.len())?.into_iter().flatten().map(|flag| flag != 0).collect()
    } else {
        let period = keys.count(key)?.unwrap_or(default_period);
        (1..=config.layers.len()).map(|number| !number.is_multiple_of(period)).collect()
    };
    for (layer, slides) in config.layers.iter_mut().zip(slides) {
        layer.window = layer.window.filter(|_| slides);
    }
    Ok(())
}

/// Whether any layer has this tensor.
pub(crate) fn has_tensor(keys: &Keys<'_>, tensor: &str) -> bool {
    !layers_with(keys, tensor, crate::LAYERS_MAX).is_empty()
}

/// The groups among which a router chooses first, each by its `best` experts.
pub(crate) fn groups(keys: &Keys<'_>, best: usize) -> Result<Option<Groups>> {
    let Some(count) = keys.count("expert_group_count")?.filter(|&count| count > 1) else { return Ok(None) };
    Ok(Some(Groups { count, chosen: keys.needed("expert_group_used_count")?, best }))
}

/// [`top_k`] by sigmoid and, if the file has one, a learned bias.
pub(crate) fn sigmoid_experts(keys: &Keys<'_>) -> Result<Experts> {
    keys.only("expert_gating_func", SIGMOID)?;
    let mut experts = top_k(keys)?;
    experts.router.score = crate::Score::Sigmoid;
    experts.router.bias = has_tensor(keys, "exp_probs_b.bias");
    experts.router.scale = expert_scale(keys)?;
    experts.first_layer = keys.count("leading_dense_block_count")?.unwrap_or(0);
    Ok(experts)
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
