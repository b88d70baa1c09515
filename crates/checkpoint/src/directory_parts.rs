//! The pieces from which a family in `families` reads its `config.json`. Defaults are those of transformers' `configuration_*.py`.

use serde_json::{Value, json};

use crate::directory_rope::RopeRules;
use crate::json_file::JsonFile;
use crate::parts::count;
use crate::sparse::COMPRESSED_BLOCK_MAX;
use crate::{
    Attention, AttentionKind, CheckpointError, EXPERTS_MAX, Experts, Grouped, LAYERS_MAX, LayerMlp, Mlp, MlpKind, ModelConfig,
    Norm, NormKind, POSITIONS_MAX, Positions,
};

type Result<T> = std::result::Result<T, CheckpointError>;

/// What families with grouped-query attention differ in.
#[derive(Clone, Copy)]
pub(crate) struct Heads {
    pub(crate) joined: bool,
    pub(crate) norms: bool,
    pub(crate) qkv_bias: bool,
    pub(crate) output_bias: bool,
}

impl Heads {
    pub(crate) const PLAIN: Self = Self { joined: false, norms: false, qkv_bias: false, output_bias: false };

    /// Plain heads whose projections all have biases if `attention_bias` says so.
    pub(crate) fn with_attention_bias(json: &JsonFile) -> Result<Self> {
        let bias = json.is_true("attention_bias")?;
        Ok(Self { qkv_bias: bias, output_bias: bias, ..Self::PLAIN })
    }

    /// A dense model with such heads and no windows.
    pub(crate) fn config(self, json: &JsonFile, rules: RopeRules) -> Result<ModelConfig> {
        let Self { joined, norms, qkv_bias, output_bias } = self;
        let (heads, hidden_size) = (json.needed("num_attention_heads")?, json.needed("hidden_size")?);
        let head_dim = match json.count("head_dim")? {
            Some(head_dim) => head_dim,
            None if heads > 0 && hidden_size % heads == 0 => hidden_size / heads,
            None => return json.wrong("num_attention_heads", "does not divide hidden_size, and there is no head_dim"),
        };
        let kv_heads = json.count("num_key_value_heads")?.unwrap_or(heads);
        let kind = AttentionKind::Grouped(Grouped { kv_heads, head_dim, joined, norms });
        let attention = Attention { qkv_bias, output_bias, ..Attention::new(heads, kind) };
        turned(json, hidden_size, attention, rules)
    }
}

/// What the families with RMS norms, turned heads and SwiGLU share.
pub(crate) fn turned(json: &JsonFile, hidden_size: usize, attention: Attention, rules: RopeRules) -> Result<ModelConfig> {
    let layers = layers(json, "num_hidden_layers")?;
    if json.is_true("mlp_bias")? {
        return Err(CheckpointError::unsupported(&json.path, "mlp_bias", true));
    }
    json.only("hidden_act", &["silu"])?;
    let max_positions = json.count("max_position_embeddings")?.unwrap_or(2048); // LlamaConfig's default, the smallest
    let rotary = rules.read(json, attention.turned_dim(), max_positions)?;
    let norm = Norm::new(NormKind::Rms, json.number("rms_norm_eps")?.unwrap_or(1e-6));
    let mlp = Mlp::new(json.needed("intermediate_size")?, MlpKind::SwiGlu);
    Ok(ModelConfig {
        max_positions: max_positions.max(rotary.positions),
        norm,
        positions: Positions::Rotary(rotary.rope),
        rotary_dim: rotary.dim,
        rope_scale: rotary.scale,
        long_rope: rotary.long,
        ..ModelConfig::dense(hidden_size, layers, attention, mlp)
    })
}

/// A number of layers that a list may have as its length.
pub(crate) fn layers(json: &JsonFile, field: &str) -> Result<usize> {
    bounded(json, field, LAYERS_MAX)
}

/// `window` for the layers that [`layers_of_type`] finds sliding.
pub(crate) fn windows_by_type(json: &JsonFile, layers: usize, window: usize, period: usize) -> Result<Vec<Option<usize>>> {
    let sliding = layers_of_type(json, layers, "sliding_attention", period)?;
    Ok((0..layers).map(|layer| sliding.contains(&layer).then_some(window)).collect())
}

/// As [`windows_by_type`], with the file's `sliding_window`, which may be `null` where no layer slides.
pub(crate) fn layer_windows(json: &JsonFile, layers: usize, period: usize) -> Result<Vec<Option<usize>>> {
    match layers_of_type(json, layers, "sliding_attention", period)?.is_empty() {
        true => Ok(vec![None; layers]),
        false => windows_by_type(json, layers, json.needed("sliding_window")?, period),
    }
}

/// For families whose layers are all alike: `layer_types` must not say otherwise.
pub(crate) fn same_window(json: &JsonFile, layers: usize, window: Option<usize>) -> Result<Vec<Option<usize>>> {
    let sliding = layers_of_type(json, layers, "sliding_attention", 1)?.len();
    match json.get("layer_types") {
        Some(types) if sliding != window.map_or(0, |_| layers) => {
            Err(CheckpointError::unsupported(&json.path, "layer_types", types))
        }
        _ => Ok(vec![window; layers]),
    }
}

/// The layers that `layer_types` calls `kind`; the others must have full attention. Without that field every `period`-th layer has it.
pub(crate) fn layers_of_type(json: &JsonFile, layers: usize, kind: &str, period: usize) -> Result<Vec<usize>> {
    let types = match json.get("layer_types") {
        None => return Ok((0..layers).filter(|layer| !(layer + 1).is_multiple_of(period)).collect()),
        Some(Value::Array(types)) if types.len() == layers => types,
        Some(_) => return json.wrong("layer_types", "is not a type for each layer"),
    };
    match types.iter().find(|&found| found != kind && found != "full_attention") {
        Some(other) => Err(CheckpointError::unsupported(&json.path, "layer_types", other)),
        None => Ok((0..layers).filter(|&layer| types[layer] == kind).collect()),
    }
}

/// For families whose attention always has an indexer: a copy in which `layer_types` has one name for it, `full_attention`.
pub(crate) fn indexed_as_full(json: &JsonFile) -> JsonFile {
    const INDEXED: [&str; 3] = ["indexed_attention", "deepseek_sparse_attention", "qwen_sparse_attention"];
    json.clone().edited(|fields| {
        let types = fields.get_mut("layer_types").and_then(Value::as_array_mut).into_iter().flatten();
        for kind in types.filter(|kind| kind.as_str().is_some_and(|name| INDEXED.contains(&name))) {
            *kind = "full_attention".into();
        }
    })
}

/// A count from 1 to `max` that must be there.
pub(crate) fn bounded(json: &JsonFile, field: &str, max: usize) -> Result<usize> {
    let found = json.needed(field)?;
    count(&json.path, field, found, max)?;
    Ok(found)
}

/// The groups that an indexer chooses, and the tokens of each, from the fields that have its budget of tokens and that size.
pub(crate) fn pooled_budget(json: &JsonFile, budget_field: &str, pool_field: &str) -> Result<(usize, usize)> {
    let budget = bounded(json, budget_field, POSITIONS_MAX)?;
    let pool = bounded(json, pool_field, COMPRESSED_BLOCK_MAX)?;
    if !budget.is_multiple_of(pool) {
        return json.wrong(budget_field, &format!("{budget} is not a multiple of {pool_field} {pool}"));
    }
    Ok((budget / pool, pool))
}

/// Experts in all layers, chosen by softmax, with weights that add up to one.
pub(crate) fn top_k(json: &JsonFile, default_count: usize, width_field: &str) -> Result<Experts> {
    let count = expert_count(json, ["num_experts", "num_local_experts"], default_count)?;
    Ok(Experts::top_k(count, json.needed("num_experts_per_tok")?, json.needed(width_field)?))
}

/// Versions of transformers write it under different names.
pub(crate) fn expert_count(json: &JsonFile, fields: [&str; 2], default: usize) -> Result<usize> {
    let Some(field) = fields.into_iter().find(|field| json.get(field).is_some()) else { return Ok(default) };
    let experts = json.needed(field)?;
    count(&json.path, field, experts, EXPERTS_MAX)?;
    Ok(experts)
}

/// The layers without RoPE. In spite of its name, `no_rope_layers` has a 1 for each layer with it.
pub(crate) fn no_rope_layers(json: &JsonFile, layers: usize) -> Result<Vec<usize>> {
    let Some(flags) = numbers(json, "no_rope_layers")?.filter(|flags| !flags.is_empty()) else {
        let period = positive_count(json, "no_rope_layer_interval", 4)?;
        return Ok((0..layers).filter(|layer| (layer + 1).is_multiple_of(period)).collect());
    };
    if flags.len() < layers {
        return json.wrong("no_rope_layers", "is not a flag for each layer");
    }
    Ok((0..layers).filter(|&layer| flags[layer] == 0).collect())
}

/// A list of integers of at least 0.
pub(crate) fn numbers(json: &JsonFile, field: &str) -> Result<Option<Vec<usize>>> {
    let Some(list) = json.get(field) else { return Ok(None) };
    let numbers = list.as_array().and_then(|list| list.iter().map(|x| Some(x.as_u64()? as usize)).collect());
    numbers.map_or_else(|| json.wrong(field, "is not a list of integers"), |numbers| Ok(Some(numbers)))
}

/// A count of at least 1.
pub(crate) fn positive_count(json: &JsonFile, field: &str, default: usize) -> Result<usize> {
    let found = json.count(field)?.unwrap_or(default);
    count(&json.path, field, found, usize::MAX)?;
    Ok(found)
}

/// Takes the experts out of the layers that Qwen's `mlp_only_layers` and `decoder_sparse_step` leave dense.
pub(crate) fn apply_dense_layers(json: &JsonFile, config: &mut ModelConfig) -> Result<()> {
    let step = positive_count(json, "decoder_sparse_step", 1)?;
    let listed = numbers(json, "mlp_only_layers")?.unwrap_or_default();
    for (index, layer) in config.layers.iter_mut().enumerate() {
        if listed.contains(&index) || !(index + 1).is_multiple_of(step) {
            layer.mlp = LayerMlp::Dense;
        }
    }
    Ok(())
}

/// Options that change a model's output, each with the value that turns it off. `null` does too.
fn options() -> Value {
    json!({
        "attention_bias": false, "lm_head_bias": false, "attn_logit_softcapping": null, "final_logit_softcapping": null,
        "use_bidirectional_attention": false, "is_causal": true, "clip_qkv": null, "attention_chunk_size": null,
        "dual_chunk_attention_config": null, "sliding_window": null, "use_sliding_window": false, "use_qk_norm": false,
        "attn_output_gate": false, "query_pre_attn_scalar": null, "num_kv_shared_layers": 0, "mlp_only_layers": [],
        "decoder_sparse_step": 1, "moe_layer_freq": 1, "first_k_dense_replace": 0, "n_shared_experts": 0,
        "shared_expert_intermediate_size": 0, "routed_scaling_factor": 1.0, "scoring_func": "softmax", "topk_method": "greedy",
        "norm_topk_prob": true, "swiglu_limit": null, "rope_interleave": false,
    })
}

/// Refuses the options of attention and of the logits. For families that many other models borrow the name of: those carry stray
/// options of experts and windows, which transformers ignores.
pub(crate) fn refuse_attention_options(json: &JsonFile) -> Result<()> {
    let refused = [
        "is_causal",
        "use_bidirectional_attention",
        "attn_logit_softcapping",
        "final_logit_softcapping",
        "clip_qkv",
        "attention_chunk_size",
        "lm_head_bias",
        "attn_output_gate",
        "num_kv_shared_layers",
    ];
    let options = options();
    let others =
        options.as_object().into_iter().flatten().map(|(field, _)| field.as_str()).filter(|field| !refused.contains(field));
    refuse_options(json, &others.collect::<Vec<_>>())
}

/// Refuses every option that is on, except those that the family has `implemented`.
pub(crate) fn refuse_options(json: &JsonFile, implemented: &[&str]) -> Result<()> {
    let options = options();
    for (field, off) in options.as_object().into_iter().flatten().filter(|(field, _)| !implemented.contains(&field.as_str())) {
        let is_off = |value: &Value| value == off || value.as_f64().is_some_and(|number| Some(number) == off.as_f64());
        if let Some(value) = json.get(field).filter(|value| !is_off(value)) {
            return Err(CheckpointError::unsupported(&json.path, format!("{}{field}", json.prefix), value));
        }
    }
    Ok(())
}
