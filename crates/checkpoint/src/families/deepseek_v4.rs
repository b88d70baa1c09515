//! DeepSeek-V4: compressed KV beside a sliding window, hyper-connections, and experts that the first layers choose by token id.

use millrace_ggml::GgmlType;
use serde_json::{Value, json};

use super::{Family, Result, deepseek_v2, deepseek_v32};
use crate::directory_parts::{layers, numbers, refuse_attention_options, turned};
use crate::directory_rope::{RopeRules, rope_object};
use crate::json_file::JsonFile;
use crate::names::Renames;
use crate::weights::{Order, Slot};
use crate::{
    Activation, Attention, AttentionKind, CheckpointError, Compress, Compression, Experts, Latent, LayerMlp, ModelConfig, Router,
    Score, Streams,
};

pub(super) const FAMILY: Family =
    Family { name: "deepseek_v4", aliases: &["DeepseekV4ForCausalLM"], defaults, read, canonical, ..Family::BASE };

const SLIDING: &str = "sliding_attention";
const INDEXED: &str = "compressed_sparse_attention";
const HEAVY: &str = "heavily_compressed_attention";

/// DeepSeek's names of whole tensors, and transformers', which are canonical.
const WHOLE: &Renames = &[
    ("embed.weight", "model.embed_tokens.weight"),
    ("head.weight", "lm_head.weight"),
    ("hc_head_fn", "model.hc_head.hc_fn"),
    ("hc_head_base", "model.hc_head.hc_base"),
    ("hc_head_scale", "model.hc_head.hc_scale"),
];
/// The same for parts of names, replaced in this order.
const PARTS: &Renames = &[
    (".attn.", ".self_attn."),
    (".ffn.", ".mlp."),
    (".attn_norm.", ".input_layernorm."),
    (".ffn_norm.", ".post_attention_layernorm."),
    (".hc_attn_", ".attn_hc."),
    (".hc_ffn_", ".ffn_hc."),
    (".attn_sink", ".sinks"),
    (".compressor.norm.", ".compressor.kv_norm."),
    (".self_attn.norm.", ".self_attn.kv_norm."),
    (".self_attn.indexer.compressor.", ".self_attn.compressor.indexer."),
    (".self_attn.indexer.weights_proj.", ".self_attn.compressor.indexer.scorer.weights_proj."),
    (".self_attn.indexer.", ".self_attn.compressor.indexer."),
    (".ape", ".position_bias"),
    (".wq_a.", ".q_a_proj."),
    (".wq_b.", ".q_b_proj."),
    (".wkv.", ".kv_proj."),
    (".wgate.", ".gate_proj."),
    (".wo_a.", ".o_a_proj."),
    (".wo_b.", ".o_b_proj."),
    (".q_norm.", ".q_a_norm."),
    (".gate.bias", ".gate.e_score_correction_bias"),
];

fn defaults() -> Value {
    json!({
        "vocab_size": 129_280, "hidden_size": 4096, "moe_intermediate_size": 2048, "num_hidden_layers": 43, "num_attention_heads": 64,
        "head_dim": 512, "q_lora_rank": 1024, "num_experts_per_tok": 6, "n_routed_experts": 256, "routed_scaling_factor": 1.5,
        "max_position_embeddings": 1_048_576, "rope_theta": 10_000.0, "compress_rope_theta": 160_000.0, "hc_mult": 4,
        "hc_sinkhorn_iters": 20, "hc_eps": 1e-6, "swiglu_limit": 10.0, "sliding_window": 128, "o_groups": 8, "o_lora_rank": 1024,
        "index_n_heads": 64, "index_head_dim": 128, "index_topk": 512,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_attention_options(json)?;
    json.only_flag("attention_bias", false)?;
    for field in ["num_key_value_heads", "n_shared_experts", "n_group"] {
        if let Some(other) = json.count(field)?.filter(|count| *count != 1) {
            return Err(CheckpointError::unsupported(&json.path, field, other));
        }
    }
    let number = |field: &str| json.need(field, json.number(field)?);
    let compress_by_layer = compress_by_layer(json)?;
    let compression = Compression {
        window: json.needed("sliding_window")?,
        output_groups: json.needed("o_groups")?,
        output_rank: json.needed("o_lora_rank")?,
    };
    let [main, compress] = rope_settings(json)?;
    let attention = attention(json)?;
    let window_rope = RopeRules::LLAMA.read(&main, attention.turned_dim(), json.needed("max_position_embeddings")?)?.rope;

    let mut config = turned(&compress, json.needed("hidden_size")?, attention, RopeRules::LLAMA)?;
    config.window_rope = Some(window_rope);
    config.mlp.activation = Activation::ClampedSilu { limit: number("swiglu_limit")? };
    config.attention.indexing = Some(deepseek_v32::indexing(json, true)?);
    config.streams =
        Some(Streams { count: json.needed("hc_mult")?, iterations: json.needed("hc_sinkhorn_iters")?, eps: number("hc_eps")? });

    // Only the layers that do not compress are bound to the window.
    for (layer, compress) in config.layers.iter_mut().zip(compress_by_layer) {
        layer.compress = compress;
        layer.window = compress.is_none().then_some(compression.window);
    }
    config.attention.compression = Some(compression);

    config.add_experts(experts(json)?);
    for index in hashed_layers(json, config.layers.len())? {
        config.layers[index].mlp = LayerMlp::HashedExperts;
    }
    Ok(config)
}

/// Described as MLA whose cached vector is a whole head.
fn attention(json: &JsonFile) -> Result<Attention> {
    let head_dim = json.needed("head_dim")?;
    let turned_dim = match (json.number("partial_rotary_factor")?, json.count("qk_rope_head_dim")?) {
        (None, Some(dim)) => dim,
        (factor, _) => (head_dim as f64 * factor.unwrap_or(0.125)) as usize,
    };
    let Some(rank) = head_dim.checked_sub(turned_dim).filter(|rest| *rest > 0) else {
        return json.wrong("qk_rope_head_dim", &format!("{turned_dim} is not less than head_dim {head_dim}"));
    };
    let query_rank = Some(json.needed("q_lora_rank")?);
    let latent = Latent { query_rank, rank, plain_dim: rank, turned_dim, value_dim: head_dim, pairs: false };
    Ok(Attention::new(json.needed("num_attention_heads")?, AttentionKind::Latent(latent)))
}

fn compress_by_layer(json: &JsonFile) -> Result<Vec<Option<Compress>>> {
    let rates = json.object("compress_rates")?;
    let ratio = |older: &str, kind: &str, default: usize| -> Result<usize> {
        Ok(json.count(older)?.or(rates.as_ref().map_or(Ok(None), |rates| rates.count(kind))?).unwrap_or(default))
    };
    let indexed = Compress { ratio: ratio("compress_rate_csa", INDEXED, 4)?, indexed: true };
    let heavy = Compress { ratio: ratio("compress_rate_hca", HEAVY, 128)?, indexed: false };
    let compress = |kind: &str| (kind != SLIDING).then_some(if kind == INDEXED { indexed } else { heavy });
    Ok(layer_types(json, layers(json, "num_hidden_layers")?)?.into_iter().map(compress).collect())
}

fn layer_types(json: &JsonFile, layers: usize) -> Result<Vec<&'static str>> {
    if let Some(types) = listed(json, "layer_types", layers, &[SLIDING, INDEXED, HEAVY])? {
        return Ok(types);
    }
    let Some(ratios) = numbers(json, "compress_ratios")? else {
        return Ok((0..layers).map(|layer| if layer > 2 && layer % 2 == 1 { INDEXED } else { HEAVY }).collect());
    };
    let kind = |ratio: &usize| match ratio {
        0 => Ok(SLIDING),
        4 => Ok(INDEXED),
        128 => Ok(HEAVY),
        other => Err(CheckpointError::unsupported(&json.path, "compress_ratios", other)),
    };
    ratios
        .get(..layers)
        .map_or_else(|| json.wrong("compress_ratios", "is not a ratio for each layer"), |own| own.iter().map(kind).collect())
}

fn hashed_layers(json: &JsonFile, layers: usize) -> Result<Vec<usize>> {
    Ok(match listed(json, "mlp_layer_types", layers, &["hash_moe", "moe"])? {
        Some(types) => (0..layers).filter(|layer| types[*layer] == "hash_moe").collect(),
        None => (0..layers.min(json.count("num_hash_layers")?.unwrap_or(3))).collect(),
    })
}

/// One of `known` for each layer. The list may go on for the prediction layers.
fn listed(json: &JsonFile, field: &str, layers: usize, known: &[&'static str]) -> Result<Option<Vec<&'static str>>> {
    let Some(list) = json.get(field) else { return Ok(None) };
    let Some(types) = list.as_array().and_then(|types| types.get(..layers)) else {
        return json.wrong(field, "is not a type for each layer");
    };
    let one = |kind: &Value| {
        known.iter().copied().find(|name| kind == name).ok_or_else(|| CheckpointError::unsupported(&json.path, field, kind))
    };
    types.iter().map(one).collect::<Result<_>>().map(Some)
}

/// The configuration twice, as a family with one RoPE would spell it: for the layers that do not compress, and for those that do.
fn rope_settings(json: &JsonFile) -> Result<[JsonFile; 2]> {
    let given = rope_object(json)?;
    let own = |label: &str| given.as_ref().and_then(|given| given.get(label)).filter(|own| own.is_object()).cloned();
    let objects = own("main").zip(own("compress")).map_or_else(
        || {
            let older = json.get("rope_scaling").filter(|object| object.as_object().is_some_and(|fields| !fields.is_empty()));
            let mut compress = older.or(json.get("rope_parameters")).and_then(Value::as_object).cloned().unwrap_or_default();
            compress.insert("rope_theta".into(), json!(json.get("compress_rope_theta")));
            compress.entry("attention_factor").or_insert(json!(1.0));
            [json!({"rope_theta": json.get("rope_theta")}), compress.into()]
        },
        Into::into,
    );
    if let Some(kind) = objects[0].get("rope_type").filter(|kind| *kind != "default") {
        return Err(CheckpointError::unsupported(&json.path, "rope_parameters.main.rope_type", kind));
    }
    let replaced = ["rope_scaling", "rope_parameters", "partial_rotary_factor", "intermediate_size"];
    let bare = replaced.iter().fold(json.clone(), |json, field| json.without(field));
    Ok(objects.map(|mut object| {
        object.as_object_mut().and_then(|fields| fields.remove("partial_rotary_factor"));
        bare.clone().with_defaults(json!({"rope_parameters": object, "intermediate_size": json.get("moe_intermediate_size")}))
    }))
}

fn experts(json: &JsonFile) -> Result<Experts> {
    json.only("topk_method", &["noaux_tc"])?;
    json.only("scoring_func", &["sqrtsoftplus", "sigmoid"])?;
    json.only_flag("norm_topk_prob", true)?;
    let scale = json.need("routed_scaling_factor", json.number("routed_scaling_factor")?)?;
    let router = Router { score: Score::Sigmoid, bias: true, groups: None, normalised: true, scale };
    let experts = deepseek_v2::with_shared_experts(json, json.needed("n_routed_experts")?, 1, router)?;
    let sqrt_softplus = json.text("scoring_func")?.is_none_or(|name| name == "sqrtsoftplus");
    Ok(Experts { first_layer: 0, shared_width: experts.width, sqrt_softplus, ..experts })
}

fn canonical(name: String, mut slot: Slot) -> (String, Slot) {
    let whole = WHOLE.iter().find(|(own, _)| *own == name.trim_start_matches("model."));
    let name = match whole {
        Some((_, canonical)) => (*canonical).into(),
        None => PARTS.iter().fold(name, |name, (own, canonical)| name.replace(own, canonical)),
    };
    let bytes = [("I32", 4), ("I64", 8)].into_iter().find(|(kind, _)| slot.dtype.as_ref().is_err_and(|stored| stored == kind));
    if let (true, Some((_, bytes))) = (name.ends_with(".tid2eid"), bytes)
        && slot.shape.iter().try_fold(bytes, |product: usize, side| product.checked_mul(*side)) == Some(slot.range.len())
    {
        (slot.dtype, slot.order) = (Ok(GgmlType::F32), Order::Integers { bytes });
    }
    (name, slot)
}
