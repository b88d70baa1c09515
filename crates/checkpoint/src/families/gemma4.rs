//! Gemma 4: heads and RoPE by layer type, a norm on values, a learned scale after each layer and, depending on the size, experts
//! beside the dense MLP, per-layer embeddings, and last layers that read the KV of earlier ones.

mod gguf;

use serde_json::{Value, json};

use super::gemma3::gemma_config;
use super::{Family, InGguf, Result};
use crate::directory_parts::{Heads, layers, layers_of_type, refuse_options};
use crate::directory_rope::RopeRules;
use crate::json_file::JsonFile;
use crate::parts::count;
use crate::weights::Slot;
use crate::{
    AttentionKind, CheckpointError, EXPERTS_MAX, Experts, Grouped, HEAD_DIM_MAX, HEADS_MAX, LayerConfig, LayerTable, ModelConfig,
    Positions,
};

pub(super) const FAMILY: Family = Family {
    name: "gemma4_text",
    aliases: &["Gemma4ForCausalLM", "Gemma4ForConditionalGeneration", "Gemma4TextModel", "gemma4"],
    defaults,
    read,
    canonical,
    reads_per_layer_config: true,
    gguf: InGguf::Read(gguf::FAMILY),
    ..Family::BASE
};

/// Without `layer_types`, every so many layers have full attention.
const FULL_PERIOD: usize = 6;

pub(super) fn defaults() -> Value {
    json!({
        "vocab_size": 262_144, "hidden_size": 2304, "intermediate_size": 9216, "num_hidden_layers": 30,
        "num_attention_heads": 8, "num_key_value_heads": 4, "head_dim": 256, "global_head_dim": 512,
        "max_position_embeddings": 131_072, "tie_word_embeddings": true, "sliding_window": 512,
        "vocab_size_per_layer_input": 262_144, "hidden_size_per_layer_input": 256, "bos_token_id": 2, "eos_token_id": 1,
    })
}

/// Some quantisers write single experts under vLLM's name for them.
fn canonical(name: String, slot: Slot) -> (String, Slot) {
    (name.replace(".moe.experts.", ".experts."), slot)
}

pub(super) fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_unimplemented(json)?;
    let heads = Heads { norms: true, ..Heads::with_attention_bias(json)? };
    let unscaled = json.without("rope_parameters").with_defaults(json!({"query_pre_attn_scalar": 1}));
    let mut config = gemma_config(&unscaled, heads, RopeRules::LLAMA)?;
    config.set_windows(windows(json)?);
    read_heads(json, &mut config)?;
    read_ropes(json, &mut config)?;
    read_shared_kv(json, &mut config)?;
    if json.is_true("enable_moe_block")? {
        config.add_experts(experts(json, config.mlp.width)?);
    }
    if let Some(width) = json.count("hidden_size_per_layer_input")?.filter(|width| *width > 0) {
        config.layer_table = Some(LayerTable { vocab_size: json.needed("vocab_size_per_layer_input")?, width });
    }
    config.attention.value_norm = true;
    config.layer_scales = true;
    Ok(config)
}

fn refuse_unimplemented(json: &JsonFile) -> Result<()> {
    // "vision" concerns only the tokens of images.
    let is_causal = json.get("use_bidirectional_attention").is_some_and(|tokens| tokens == "vision");
    let json = if is_causal { &json.without("use_bidirectional_attention") } else { json };
    refuse_options(json, &["attention_bias", "final_logit_softcapping", "num_kv_shared_layers", "sliding_window"])?;
    match ["rope_scaling", "partial_rotary_factor"].into_iter().find_map(|field| Some((field, json.get(field)?))) {
        Some((field, value)) => Err(CheckpointError::unsupported(&json.path, format!("{}{field}", json.prefix), value)),
        None => Ok(()),
    }
}

/// transformers gives the last layer full attention, whatever `layer_types` says.
fn windows(json: &JsonFile) -> Result<Vec<Option<usize>>> {
    let layers = layers(json, "num_hidden_layers")?;
    let sliding = layers_of_type(json, layers, "sliding_attention", FULL_PERIOD)?;
    let window = |layer| (layer + 1 < layers && sliding.contains(&layer)).then(|| json.needed("sliding_window")).transpose();
    (0..layers).map(window).collect()
}

/// The model's heads are those of full attention.
fn read_heads(json: &JsonFile, config: &mut ModelConfig) -> Result<()> {
    let AttentionKind::Grouped(plain) = &config.attention.kind else { unreachable!("`Heads` makes grouped attention") };
    let (windows, keys_as_values) = (&config.windows(), json.is_true("attention_k_eq_v")?);
    let [full, sliding] = match json.has("per_layer_config") {
        true => heads_by_layer(json, plain, windows)?,
        false => [Some(global_heads(json, plain, keys_as_values)?), Some(plain.clone())],
    };
    let full = full.expect("the last layer has full attention");
    config.attention.window_heads = sliding.filter(|sliding| *sliding != full && windows.iter().any(Option::is_some));
    for layer in &mut config.layers {
        layer.keys_as_values = keys_as_values && layer.window.is_none();
    }
    config.attention.kind = AttentionKind::Grouped(full);
    Ok(())
}

/// As the published configurations spell them. `num_global_key_value_heads` counts only with `attention_k_eq_v`.
fn global_heads(json: &JsonFile, plain: &Grouped, keys_as_values: bool) -> Result<Grouped> {
    let head_dim = json.needed("global_head_dim")?;
    count(&json.path, "global_head_dim", head_dim, HEAD_DIM_MAX)?;
    if !head_dim.is_multiple_of(2) {
        return json.wrong("global_head_dim", &format!("{head_dim} is odd"));
    }
    let field = "num_global_key_value_heads";
    let Some(kv_heads) = json.count(field)?.filter(|_| keys_as_values) else { return Ok(Grouped { head_dim, ..*plain }) };
    count(&json.path, field, kv_heads, HEADS_MAX)?;
    match json.needed("num_attention_heads")? {
        heads if heads.is_multiple_of(kv_heads) => Ok(Grouped { kv_heads, head_dim, ..*plain }),
        heads => json.wrong(field, &format!("{kv_heads} does not divide num_attention_heads {heads}")),
    }
}

/// As transformers saves them: those of full and of sliding layers, from `per_layer_config`.
fn heads_by_layer(json: &JsonFile, plain: &Grouped, windows: &[Option<usize>]) -> Result<[Option<Grouped>; 2]> {
    let mut all = vec![plain.clone(); windows.len()];
    if let Some(settings) = json.object("per_layer_config")? {
        for key in settings.fields() {
            let Some(heads) = key.parse().ok().and_then(|layer: usize| all.get_mut(layer)) else {
                return settings.wrong(key, "is not the number of a layer");
            };
            settings.object(key)?.map_or(Ok(()), |own| override_heads(&own, heads))?;
        }
    }
    let mut by_type = [None, None];
    for (heads, window) in all.into_iter().zip(windows) {
        if *by_type[usize::from(window.is_some())].get_or_insert(heads.clone()) != heads {
            return Err(CheckpointError::unsupported(&json.path, "per_layer_config", "heads that differ within a layer type"));
        }
    }
    Ok(by_type)
}

fn override_heads(own: &JsonFile, heads: &mut Grouped) -> Result<()> {
    for field in own.fields() {
        match (field, own.get(field)) {
            ("head_dim", _) => heads.head_dim = own.needed(field)?,
            ("num_key_value_heads", _) => heads.kv_heads = own.needed(field)?,
            ("skip", value) if value.is_none_or(|parts| *parts == json!([])) => {}
            (_, value) => {
                let value = value.unwrap_or(&Value::Null);
                return Err(CheckpointError::unsupported(&own.path, format!("{}{field}", own.prefix), value));
            }
        }
    }
    Ok(())
}

fn read_ropes(json: &JsonFile, config: &mut ModelConfig) -> Result<()> {
    let published = json!({"rope_parameters": {
        "sliding_attention": {"rope_type": "default", "rope_theta": 1e4},
        "full_attention": {"rope_type": "proportional", "partial_rotary_factor": 0.25, "rope_theta": 1e6},
    }});
    let json = &if json.get("rope_parameters").is_some() {
        json.clone()
    } else {
        json.without("rope_parameters").with_defaults(published)
    };
    let (by_type, max_positions) = (json.need("rope_parameters", json.object("rope_parameters")?)?, config.max_positions);
    let read = |layer_type, head_dim| {
        let own = by_type.need(layer_type, by_type.object(layer_type)?)?;
        let theta = own.need("rope_theta", own.number("rope_theta")?)?;
        RopeRules { theta, layer_type: Some(layer_type), proportional: true, ..RopeRules::LLAMA }.read(
            json,
            head_dim,
            max_positions,
        )
    };
    let full_dim = config.attention.turned_dim();
    let full = read("full_attention", full_dim)?;
    if config.has_windows() {
        let sliding = read("sliding_attention", config.attention.window_heads.as_ref().map_or(full_dim, |heads| heads.head_dim))?;
        if sliding.scale.is_some() {
            return Err(CheckpointError::unsupported(&json.path, "rope_parameters.sliding_attention.truncate", false));
        }
        config.window_rope = Some(sliding.rope);
    }
    (config.positions, config.rope_scale) = (Positions::Rotary(full.rope), full.scale);
    config.max_positions = max_positions.max(full.positions);
    Ok(())
}

fn read_shared_kv(json: &JsonFile, config: &mut ModelConfig) -> Result<()> {
    let shared = json.count("num_kv_shared_layers")?.unwrap_or(0);
    if let Err(reason) = share_kv(&mut config.layers, shared) {
        return json.wrong("num_kv_shared_layers", &reason);
    }
    if json.is_true("use_double_wide_mlp")? {
        for layer in &mut config.layers {
            layer.double_mlp = layer.kv_from.is_some();
        }
    }
    Ok(())
}

/// Lets each of the last `shared` layers read the KV of the last other layer with the same window.
fn share_kv(layers: &mut [LayerConfig], shared: usize) -> std::result::Result<(), String> {
    let (own, sharing) = layers.split_at_mut(layers.len().saturating_sub(shared));
    for layer in sharing {
        let Some(source) = own.iter().rposition(|source| source.window == layer.window) else {
            return Err(format!("{shared} leaves a layer type without a layer that has KV"));
        };
        layer.kv_from = Some(source);
    }
    Ok(())
}

fn experts(json: &JsonFile, dense_width: usize) -> Result<Experts> {
    let (all, chosen) = (json.needed("num_experts")?, json.needed("top_k_experts")?);
    count(&json.path, "num_experts", all, EXPERTS_MAX)?;
    count(&json.path, "top_k_experts", chosen, all)?;
    Ok(Experts { shared_width: dense_width, is_branch: true, ..Experts::top_k(all, chosen, json.needed("moe_intermediate_size")?) })
}
