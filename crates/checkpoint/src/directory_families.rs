//! What each family of Hugging Face models is made of. Defaults are those of transformers' `configuration_*.py`.

pub(crate) mod defaults;
mod dense;
mod hybrid;
mod moe;

use crate::directory_rope::{RopeRules, rope_object};
use crate::json_file::JsonFile;
use crate::rope::Yarn;
use crate::{
    Architecture, Attention, AttentionKind, CheckpointError, Experts, Extras, Grouped, Groups, LAYERS_MAX, Latent, Mlp, MlpKind,
    Norm, NormKind, Positions, Router, Score,
};
use serde_json::Value;

type Result<T> = std::result::Result<T, CheckpointError>;

/// The part of a description that depends on the family.
pub(crate) struct Parts {
    pub(crate) hidden_size: usize,
    pub(crate) layers: usize,
    pub(crate) max_positions: usize,
    pub(crate) norm: Norm,
    pub(crate) positions: Positions,
    pub(crate) attention: Attention,
    pub(crate) mlp: Mlp,
    pub(crate) experts: Option<Experts>,
    pub(crate) extras: Extras,
}

/// What the file says of it.
pub(crate) fn parts(json: &JsonFile, architecture: Architecture) -> Result<Parts> {
    match architecture {
        Architecture::Gpt2 => gpt2(json),
        Architecture::DeepseekV2 | Architecture::DeepseekV3 => deepseek(json, architecture),
        Architecture::Llama | Architecture::Mistral | Architecture::Qwen2 | Architecture::Qwen3 => grouped(json, architecture),
        Architecture::Mixtral => moe::mixtral(json),
        Architecture::Qwen3Moe => moe::qwen3(json),
        Architecture::Glm4Moe => moe::glm4(json),
        Architecture::GptOss => moe::gpt_oss(json),
        Architecture::Phi3 => dense::phi3(json),
        Architecture::Gemma3 => dense::gemma3(json),
        Architecture::Qwen35 => hybrid::qwen3_5(json),
        Architecture::Qwen35Moe => hybrid::qwen3_5_moe(json),
    }
}

/// What families with grouped-query attention differ in.
struct Heads {
    /// Where the file has no `head_dim`; `None`: the hidden state divided among the heads.
    default_dim: Option<usize>,
    joined: bool,
    norms: bool,
    qkv_bias: bool,
    output_bias: bool,
}

impl Heads {
    const PLAIN: Self = Self { default_dim: None, joined: false, norms: false, qkv_bias: false, output_bias: false };

    /// A dense model with such heads and no windows.
    fn parts(self, json: &JsonFile, rules: RopeRules) -> Result<Parts> {
        let Self { default_dim, joined, norms, qkv_bias, output_bias } = self;
        let (heads, hidden_size) = (json.needed("num_attention_heads")?, json.needed("hidden_size")?);
        let head_dim = match json.count("head_dim")?.or(default_dim) {
            Some(head_dim) => head_dim,
            None if heads > 0 && hidden_size % heads == 0 => hidden_size / heads,
            None => return json.wrong("num_attention_heads", "does not divide hidden_size, and there is no head_dim"),
        };
        let kv_heads = json.count("num_key_value_heads")?.unwrap_or(heads);
        let attention = Attention {
            heads,
            kind: AttentionKind::Grouped(Grouped { kv_heads, head_dim, joined, norms }),
            qkv_bias,
            output_bias,
            scale: (head_dim as f64).powf(-0.5),
            windows: vec![None; layers(json, "num_hidden_layers")?],
        };
        turned(json, hidden_size, attention, rules)
    }
}

/// Llama and those that differ from it by a bias, a norm, or a window.
fn grouped(json: &JsonFile, architecture: Architecture) -> Result<Parts> {
    let (bias, qwen3) = (json.is_true("attention_bias")?, architecture == Architecture::Qwen3);
    let qkv_bias = bias || architecture == Architecture::Qwen2;
    let heads = Heads { default_dim: qwen3.then_some(128), joined: false, norms: qwen3, qkv_bias, output_bias: bias };
    let mut parts = heads.parts(json, RopeRules::LLAMA)?;
    parts.attention.windows = windows(json, architecture, parts.layers)?;
    Ok(parts)
}

/// What the families with RMS norms, turned heads and SwiGLU share.
fn turned(json: &JsonFile, hidden_size: usize, attention: Attention, rules: RopeRules) -> Result<Parts> {
    if json.is_true("mlp_bias")? {
        return Err(CheckpointError::unsupported(&json.path, "mlp_bias", true));
    }
    json.only("hidden_act", &["silu"])?;
    let max_positions = json.count("max_position_embeddings")?.unwrap_or(2048); // LlamaConfig's default, the smallest
    let rotary = rules.read(json, attention.turned_dim(), max_positions)?;
    Ok(Parts {
        hidden_size,
        layers: attention.windows.len(),
        max_positions: max_positions.max(rotary.positions),
        norm: Norm { kind: NormKind::Rms, eps: json.number("rms_norm_eps")?.unwrap_or(1e-6) },
        positions: Positions::Rotary(rotary.rope),
        attention,
        mlp: Mlp { width: json.needed("intermediate_size")?, kind: MlpKind::SwiGlu },
        experts: None,
        extras: Extras { rotary_dim: rotary.dim, rope_scale: rotary.scale, long_rope: rotary.long, ..Extras::default() },
    })
}

/// A number of layers that a list may have as its length.
fn layers(json: &JsonFile, field: &str) -> Result<usize> {
    let layers = json.needed(field)?;
    crate::parts::count(&json.path, field, layers, LAYERS_MAX)?;
    Ok(layers)
}

/// How far the tokens of each layer see.
fn windows(json: &JsonFile, architecture: Architecture, layers: usize) -> Result<Vec<Option<usize>>> {
    let window = match json.count("sliding_window")? {
        None if architecture == Architecture::Mistral && !json.has("sliding_window") => Some(4096), // MistralConfig's default
        window => window,
    };
    match architecture {
        Architecture::Mistral => match (json.get("layer_types"), window) {
            (Some(Value::Array(_)), Some(window)) => windows_by_type(json, layers, window, 1), // Ministral
            _ => Ok(vec![window; layers]),
        },
        Architecture::Qwen2 | Architecture::Qwen3 if json.is_true("use_sliding_window")? => {
            let window = json.need("sliding_window", window)?;
            if let Some(Value::Array(_)) = json.get("layer_types") {
                return windows_by_type(json, layers, window, 1);
            }
            let first = json.needed("max_window_layers")?;
            Ok((0..layers).map(|layer| (layer >= first).then_some(window)).collect())
        }
        Architecture::Llama if window.is_some() => {
            Err(CheckpointError::unsupported(&json.path, "sliding_window", window.unwrap_or_default()))
        }
        _ => Ok(vec![None; layers]),
    }
}

/// `window` for the layers that [`layers_of_type`] finds sliding.
fn windows_by_type(json: &JsonFile, layers: usize, window: usize, period: usize) -> Result<Vec<Option<usize>>> {
    let sliding = layers_of_type(json, layers, "sliding_attention", period)?;
    Ok((0..layers).map(|layer| sliding.contains(&layer).then_some(window)).collect())
}

/// As [`windows_by_type`], with the file's `sliding_window`, which may be `null` where no layer slides.
fn layer_windows(json: &JsonFile, layers: usize, period: usize) -> Result<Vec<Option<usize>>> {
    match layers_of_type(json, layers, "sliding_attention", period)?.is_empty() {
        true => Ok(vec![None; layers]),
        false => windows_by_type(json, layers, json.needed("sliding_window")?, period),
    }
}

/// For families whose layers are all alike: `layer_types` must not say otherwise.
fn same_window(json: &JsonFile, layers: usize, window: Option<usize>) -> Result<Vec<Option<usize>>> {
    let sliding = layers_of_type(json, layers, "sliding_attention", 1)?.len();
    match json.get("layer_types") {
        Some(types) if sliding != window.map_or(0, |_| layers) => {
            Err(CheckpointError::unsupported(&json.path, "layer_types", types))
        }
        _ => Ok(vec![window; layers]),
    }
}

/// The layers that `layer_types` calls `kind`; the others must have full attention. Without that field every `period`-th layer has it.
fn layers_of_type(json: &JsonFile, layers: usize, kind: &str, period: usize) -> Result<Vec<usize>> {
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

/// Learned positions, LayerNorm, GELU, biases everywhere.
fn gpt2(json: &JsonFile) -> Result<Parts> {
    for (field, normal) in
        [("scale_attn_weights", true), ("scale_attn_by_inverse_layer_idx", false), ("add_cross_attention", false)]
    {
        json.only_flag(field, normal)?;
    }
    json.only("activation_function", &["gelu_new", "gelu_pytorch_tanh"])?;
    let (heads, hidden_size, layers) = (json.needed("n_head")?, json.needed("n_embd")?, layers(json, "n_layer")?);
    if heads == 0 || hidden_size % heads != 0 {
        return json.wrong("n_head", "does not divide n_embd");
    }
    let head_dim = hidden_size / heads;
    let attention = Attention {
        heads,
        kind: AttentionKind::Grouped(Grouped { kv_heads: heads, head_dim, joined: true, norms: false }),
        qkv_bias: true,
        output_bias: true,
        scale: (head_dim as f64).powf(-0.5),
        windows: vec![None; layers],
    };
    Ok(Parts {
        hidden_size,
        layers,
        max_positions: json.needed("n_positions")?,
        norm: Norm { kind: NormKind::Layer, eps: json.number("layer_norm_epsilon")?.unwrap_or(1e-5) },
        positions: Positions::Learned,
        attention,
        mlp: Mlp { width: json.count("n_inner")?.unwrap_or(hidden_size.saturating_mul(4)), kind: MlpKind::Gelu },
        experts: None,
        extras: Extras::default(),
    })
}

/// Multi-head latent attention and mixtures of experts.
fn deepseek(json: &JsonFile, architecture: Architecture) -> Result<Parts> {
    if json.is_true("attention_bias")? {
        return Err(CheckpointError::unsupported(&json.path, "attention_bias", true));
    }
    let latent = Latent {
        query_rank: json.count("q_lora_rank")?,
        rank: json.needed("kv_lora_rank")?,
        plain_dim: json.needed("qk_nope_head_dim")?,
        turned_dim: json.needed("qk_rope_head_dim")?,
        value_dim: json.needed("v_head_dim")?,
        pairs: architecture == Architecture::DeepseekV2 || json.flag("rope_interleave", true)?,
    };
    let (hidden_size, layers) = (json.needed("hidden_size")?, layers(json, "num_hidden_layers")?);
    let query_dim = latent.plain_dim.saturating_add(latent.turned_dim);
    let attention = Attention {
        heads: json.needed("num_attention_heads")?,
        kind: AttentionKind::Latent(latent),
        qkv_bias: false,
        output_bias: false,
        scale: (query_dim as f64).powf(-0.5) * sharpening(json)?.powi(2),
        windows: vec![None; layers],
    };
    let experts = match json.count("n_routed_experts")? {
        Some(count) => Some(experts(json, architecture, count)?),
        None => None,
    };
    Ok(Parts { experts, ..turned(json, hidden_size, attention, RopeRules::LLAMA)? })
}

/// transformers' `yarn_apply_mscale`: scores are sharpened twice where the configuration says for all dimensions.
fn sharpening(json: &JsonFile) -> Result<f64> {
    let Some(scaling) = rope_object(json)? else { return Ok(1.0) };
    match (scaling.number("mscale_all_dim")?, scaling.number("factor")?) {
        (Some(all), Some(factor)) if all != 0.0 => Ok(Yarn::sharpening(factor, all)),
        _ => Ok(1.0),
    }
}

fn experts(json: &JsonFile, architecture: Architecture, count: usize) -> Result<Experts> {
    if let Some(every) = json.count("moe_layer_freq")?.filter(|&every| every != 1) {
        return Err(CheckpointError::unsupported(&json.path, "moe_layer_freq", every));
    }
    let width = json.needed("moe_intermediate_size")?;
    let default = if architecture == Architecture::DeepseekV3 { 1 } else { 2 };
    let shared = json.count("n_shared_experts")?.unwrap_or(if json.has("n_shared_experts") { 0 } else { default });
    let groups = |best: usize| -> Result<Option<Groups>> {
        Ok(Some(Groups { count: json.needed("n_group")?, chosen: json.needed("topk_group")?, best }))
    };
    let scale = json.number("routed_scaling_factor")?;
    let router = match architecture {
        Architecture::DeepseekV3 => {
            json.only("topk_method", &["noaux_tc"])?;
            json.only("scoring_func", &["sigmoid"])?;
            let normalised = json.flag("norm_topk_prob", true)?;
            Router { score: Score::Sigmoid, bias: true, groups: groups(2)?, normalised, scale: scale.unwrap_or(2.5) }
        }
        _ => {
            json.only("topk_method", &["greedy", "group_limited_greedy"])?;
            json.only("scoring_func", &["softmax"])?;
            if json.is_true("norm_topk_prob")? {
                return Err(CheckpointError::unsupported(&json.path, "norm_topk_prob", true));
            }
            let grouped = json.text("topk_method")? == Some("group_limited_greedy");
            let groups = if grouped { groups(1)? } else { None };
            Router { score: Score::Softmax, bias: false, groups, normalised: false, scale: scale.unwrap_or(1.0) }
        }
    };
    let first_layer = json.count("first_k_dense_replace")?.unwrap_or(0);
    let chosen = json.needed("num_experts_per_tok")?;
    Ok(Experts { count, chosen, width, shared_width: width.saturating_mul(shared), first_layer, router })
}
