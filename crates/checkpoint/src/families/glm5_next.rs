//! GLM-5.3-Flash: Kimi Delta Attention in most layers, and in the others sparse MLA without RoPE, over groups of tokens. It has
//! DeepSeek-V4's hyper-connections and GLM-5's experts.

use serde_json::{Value, json};

use super::{Family, Result, glm_moe_dsa, glm4_moe_lite};
use crate::directory_parts::{bounded, indexed_as_full, layers_of_type, numbers, pooled_budget};
use crate::json_file::JsonFile;
use crate::names::Renames;
use crate::recurrent::CONV_TAPS_MAX;
use crate::weights::Slot;
use crate::{
    Activation, CheckpointError, DeltaNet, HEAD_DIM_MAX, HEADS_MAX, Indexing, LayerMixer, ModelConfig, StateShape, Streams,
};

pub(super) const FAMILY: Family = Family {
    name: "glm5_next_text",
    aliases: &["Glm5NextForConditionalGeneration", "Glm5NextForCausalLM", "glm5_next"],
    defaults,
    read,
    canonical,
    ..Family::BASE
};

/// Parts of tensor names, and the canonical ones.
const PARTS: &Renames = &[(".hc_attn_", ".attn_hc."), (".hc_ffn_", ".ffn_hc."), (".forget_gate.", ".")];
/// Fields of `linear_attn_config`, and the fields beside it that they replace.
const LINEAR_FIELDS: &Renames = &[
    ("num_heads", "linear_num_heads"),
    ("head_dim", "linear_head_dim"),
    ("short_conv_kernel_size", "linear_conv_kernel_dim"),
    ("gate_lower_bound", "linear_lower_bound"),
];
/// That of the logarithm of the decay, unless the file has another or none.
const LOWER_BOUND: f64 = -5.0;
/// Without `layer_types`, the last of so many layers has attention.
const ATTENTION_PERIOD: usize = 4;

fn defaults() -> Value {
    json!({
        "vocab_size": 154_880, "hidden_size": 4096, "intermediate_size": 12288, "moe_intermediate_size": 2048,
        "num_hidden_layers": 45, "num_attention_heads": 64, "kv_lora_rank": 512, "q_lora_rank": 1536, "qk_rope_head_dim": 0,
        "qk_nope_head_dim": 256, "v_head_dim": 256, "n_routed_experts": 288, "n_group": 1, "topk_group": 1,
        "num_experts_per_tok": 8, "first_k_dense_replace": 3, "swiglu_limit": 10.0, "max_position_embeddings": 1_048_576,
        "rms_norm_eps": 1e-5, "index_topk": 2048, "index_head_dim": 128, "index_n_heads": 32, "index_kpool": 16,
        "linear_num_heads": 64, "linear_head_dim": 128, "linear_conv_kernel_dim": 4, "linear_lower_bound": LOWER_BOUND,
        "hc_mult": 4, "hc_sinkhorn_iters": 20, "hc_eps": 1e-6, "tie_word_embeddings": false,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    let json = &with_current_names(json)?;
    refuse_variants(json)?;
    let mut config = glm4_moe_lite::with_own_latent_eps(glm4_moe_lite::listed_experts(&as_deepseek(json))?);
    config.attention.qkv_bias = json.is_true("attention_bias")?;
    config.attention.output_bias = config.attention.qkv_bias;
    let number = |field: &str| json.need(field, json.number(field)?);
    let recurrent = recurrent_layers(json, config.layers.len())?;
    let net = delta_net(json)?;
    config.mlp.activation = Activation::ClampedSilu { limit: number("swiglu_limit")? };
    config.attention.indexing = Some(indexing(json)?);
    config.streams =
        Some(Streams { count: json.needed("hc_mult")?, iterations: json.needed("hc_sinkhorn_iters")?, eps: number("hc_eps")? });
    config.mean_of_streams = true;
    config.decay_lower_bound = lower_bound(json)?;

    let shared = glm_moe_dsa::shared_layers(json, config.layers.len())?;
    for (index, layer) in config.layers.iter_mut().enumerate() {
        layer.rotary = false;
        if recurrent.contains(&index) {
            layer.mixer = LayerMixer::DeltaNet(net);
        } else {
            layer.shares_indexer = shared.contains(&index);
        }
    }
    let first_attention = config.layers.iter().position(|layer| layer.mixer == LayerMixer::Attention);
    if let Some(first) = first_attention.filter(|first| config.layers[*first].shares_indexer) {
        return json.wrong("indexer_types", &format!("layer {first} has no earlier indexer to share"));
    }
    Ok(config)
}

/// As in transformers, the older names win.
fn with_current_names(json: &JsonFile) -> Result<JsonFile> {
    let linear = json.object("linear_attn_config")?;
    let is_bounded = linear.as_ref().map_or(Ok(false), |linear| linear.flag("safe_gate", true))?;
    Ok(indexed_as_full(json).edited(|fields| {
        if let Some(count) = json.get("num_local_experts") {
            fields.insert("n_routed_experts".into(), count.clone());
        }
        let Some(linear) = &linear else { return };
        for (older, current) in LINEAR_FIELDS.iter().filter(|(older, _)| linear.has(older)) {
            fields.insert((*current).into(), json!(linear.get(older)));
        }
        if is_bounded && fields.get("linear_lower_bound").is_none_or(Value::is_null) {
            fields.insert("linear_lower_bound".into(), LOWER_BOUND.into());
        }
    }))
}

/// Settings that describe another model than transformers builds.
fn refuse_variants(json: &JsonFile) -> Result<()> {
    ["mhc", "mla_use_nope", "index_kpool_compress"].into_iter().try_for_each(|field| json.only_flag(field, true))?;
    json.only("moe_router_dtype", &["float32"])?;
    json.needed("q_lora_rank")?;
    json.needed("n_routed_experts")?;
    for (field, wanted) in [("qk_rope_head_dim", 0), ("num_key_value_heads", json.needed("num_attention_heads")?)] {
        if let Some(other) = json.count(field)?.filter(|found| *found != wanted) {
            return Err(CheckpointError::unsupported(&json.path, field, other));
        }
    }
    for field in ["rope_parameters", "rope_scaling"] {
        let Some(rope) = json.object(field)? else { continue };
        if let Some(kind) = rope.get("rope_type").or(rope.get("type")).filter(|kind| *kind != "default") {
            return Err(CheckpointError::unsupported(&json.path, field, format!("{kind} in a model without RoPE")));
        }
    }
    Ok(())
}

/// What DeepSeek-V3's reader needs of the file.
fn as_deepseek(json: &JsonFile) -> JsonFile {
    let others = ["attention_bias", "rope_parameters", "rope_scaling", "partial_rotary_factor", "rope_interleave"];
    others.iter().fold(json.clone(), |json, field| json.without(field)).with_defaults(json!({"rope_interleave": false}))
}

fn recurrent_layers(json: &JsonFile, layers: usize) -> Result<Vec<usize>> {
    let layers = layers_of_type(json, layers, "linear_attention", ATTENTION_PERIOD)?;
    if let (Some(linear), None) = (json.object("linear_attn_config")?, json.get("layer_types"))
        && numbers(&linear, "kda_layers")?.is_some_and(|listed| listed != layers)
    {
        return linear.wrong("kda_layers", "differs from the default layers; list them in layer_types");
    }
    Ok(layers)
}

fn delta_net(json: &JsonFile) -> Result<DeltaNet> {
    let heads = bounded(json, "linear_num_heads", HEADS_MAX)?;
    let dim = bounded(json, "linear_head_dim", HEAD_DIM_MAX)?;
    let conv_taps = bounded(json, "linear_conv_kernel_dim", CONV_TAPS_MAX)?;
    let shape = StateShape { key_heads: heads, value_heads: heads, key_dim: dim, value_dim: dim, conv_taps, tiled: false };
    Ok(DeltaNet { shape, sigmoid_gate: true, kimi: true })
}

fn lower_bound(json: &JsonFile) -> Result<Option<f64>> {
    match json.number("linear_lower_bound")? {
        Some(bound) if !(f32::MIN..=0.0).contains(&(bound as f32)) => {
            json.wrong("linear_lower_bound", &format!("{bound} is not a number of at most 0"))
        }
        bound => Ok(bound),
    }
}

fn indexing(json: &JsonFile) -> Result<Indexing> {
    let (top_k, pool) = pooled_budget(json, "index_topk", "index_kpool")?;
    // Without the unfinished group, a sequence's first tokens would attend to nothing.
    if pool > 1 {
        json.only_flag("index_kpool_always_select_tail", true)?;
    }
    let heads = json.needed("index_n_heads")?;
    Ok(Indexing { top_k, heads, head_dim: json.needed("index_head_dim")?, pairs: false, pool: Some(pool) })
}

fn canonical(name: String, slot: Slot) -> (String, Slot) {
    (PARTS.iter().fold(name, |name, (own, canonical)| name.replace(own, canonical)), slot)
}
