//! LFM2 and LFM2.5: attention with norms of its heads in some layers, and a short gated convolution in the others.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result};
use crate::directory_parts::{Heads, layers_of_type, numbers, positive_count, refuse_options};
use crate::directory_rope::RopeRules;
use crate::gguf_model::Keys;
use crate::gguf_parts::{has_tensor, layers_with};
use crate::json_file::JsonFile;
use crate::names::Renames;
use crate::weights::Slot;
use crate::{LayerMixer, ModelConfig, ShortConv};

pub(super) const FAMILY: Family = Family {
    name: "lfm2",
    aliases: &["Lfm2ForCausalLM", "LFM2ForCausalLM"],
    defaults,
    tied_by_default: true,
    tied_field: Some("tie_embedding"),
    read,
    canonical,
    gguf: InGguf::Read(GGUF),
    ..Family::BASE
};

pub(super) const GGUF: GgufFamily = GgufFamily {
    name: "lfm2",
    heads: Heads { norms: true, ..Heads::PLAIN },
    complete: complete_gguf,
    // In spite of its name, it is the final norm.
    renames: &[("token_embd_norm.weight", "model.norm.weight")],
    ..GgufFamily::BASE
};

/// Parts of the names of a layer's tensors, replaced in this order.
const PARTS: &Renames = &[
    (".operator_norm.", ".input_layernorm."),
    (".ffn_norm.", ".post_attention_layernorm."),
    (".self_attn.out_proj.", ".self_attn.o_proj."),
    (".q_layernorm.", ".q_norm."),
    (".k_layernorm.", ".k_norm."),
    (".feed_forward.w1.", ".mlp.gate_proj."),
    (".feed_forward.w2.", ".mlp.down_proj."),
    (".feed_forward.w3.", ".mlp.up_proj."),
    (".mlp.expert_bias", ".mlp.gate.e_score_correction_bias"),
];

fn defaults() -> Value {
    json!({
        "vocab_size": 65536, "hidden_size": 2560, "intermediate_size": 12288, "num_hidden_layers": 32, "num_attention_heads": 32,
        "num_key_value_heads": 8, "max_position_embeddings": 128_000, "bos_token_id": 1, "eos_token_id": 2,
        "block_ffn_dim_multiplier": 1.0,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_options(json, &[])?;
    let mut config = mixers(json)?;
    config.mlp.width = mlp_width(json)?;
    Ok(config)
}

/// A model whose MLPs have `intermediate_size` channels.
pub(super) fn mixers(json: &JsonFile) -> Result<ModelConfig> {
    ["block_use_swiglu", "use_pos_enc"].into_iter().try_for_each(|field| json.only_flag(field, true))?;
    let mut config = Heads { norms: true, ..Heads::PLAIN }.config(json, RopeRules { theta: 1e6, ..RopeRules::LLAMA })?;
    config.norm.eps = match json.number("norm_eps")?.unwrap_or(1e-5) {
        eps if eps > 0.0 && eps < 1.0 => eps,
        eps => return json.wrong("norm_eps", &format!("{eps} is not between 0 and 1")),
    };
    let layers = match (json.get("layer_types"), numbers(json, "full_attn_idxs")?) {
        (None, Some(attention)) => (0..config.layers.len()).filter(|layer| !attention.contains(layer)).collect(),
        _ => layers_of_type(json, config.layers.len(), "conv", 1)?,
    };
    let conv = ShortConv { taps: json.count("conv_L_cache")?.unwrap_or(3), bias: json.is_true("conv_bias")? };
    for index in layers {
        config.layers[index].mixer = LayerMixer::ShortConv(conv);
    }
    Ok(config)
}

/// The config may give it as Meta's first Llama did: before it is shrunk by a third, multiplied and rounded up.
fn mlp_width(json: &JsonFile) -> Result<usize> {
    let given = json.count("block_ff_dim")?.map_or_else(|| json.needed("intermediate_size"), Ok)?;
    if !json.flag("block_auto_adjust_ff_dim", true)? {
        return Ok(given);
    }
    let shrunk = given.saturating_mul(2) / 3;
    let Some(factor) = json.number("block_ffn_dim_multiplier")? else { return Ok(shrunk) };
    let multiple = positive_count(json, "block_multiple_of", 256)?;
    Ok(((factor * shrunk as f64) as usize).div_ceil(multiple).saturating_mul(multiple))
}

/// A vision tower has modules of the same names.
fn canonical(name: String, slot: Slot) -> (String, Slot) {
    let name = match name.trim_start_matches("model.") {
        "embedding_norm.weight" => "model.norm.weight".into(),
        own if own.starts_with("layers.") => PARTS.iter().fold(name, |name, (own, canonical)| name.replace(own, canonical)),
        _ => name,
    };
    (name, slot)
}

fn complete_gguf(keys: &Keys<'_>, config: &mut ModelConfig) -> Result<()> {
    let conv = ShortConv { taps: keys.needed("shortconv.l_cache")?, bias: has_tensor(keys, "shortconv.conv.bias") };
    for index in layers_with(keys, "shortconv.conv.weight", config.layers.len()) {
        config.layers[index].mixer = LayerMixer::ShortConv(conv);
    }
    Ok(())
}
