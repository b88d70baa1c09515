//! Qwen3.5: gated attention in some layers, Gated DeltaNet in the others.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result, RopeExtent};
use crate::directory_parts::{Heads, layers_of_type, refuse_options};
use crate::directory_rope::RopeRules;
use crate::gguf_model::Keys;
use crate::gguf_parts::layers_with;
use crate::json_file::JsonFile;
use crate::names::zero_centred_norms;
use crate::parts::count;
use crate::weights::Slot;
use crate::{DeltaNet, LayerMixer, ModelConfig, StateShape};

pub(super) const FAMILY: Family = Family {
    name: "qwen3_5_text",
    aliases: &["Qwen3_5ForCausalLM", "Qwen3_5ForConditionalGeneration", "qwen3_5"],
    defaults,
    read,
    canonical: zero_centred_norms,
    gguf: InGguf::Read(GGUF),
    ..Family::BASE
};

pub(super) const GGUF: GgufFamily = GgufFamily {
    name: "qwen35",
    heads: Heads { norms: true, ..Heads::PLAIN },
    rope: RopeExtent::Partial,
    complete: |keys, config| complete_gguf(keys, config, true),
    renames: &[
        ("attn_qkv.weight", "linear_attn.in_proj_qkv.weight"),
        ("attn_qkv_gate.weight", "linear_attn.in_proj_qkv+z.weight"),
        ("ssm_beta_alpha.weight", "linear_attn.in_proj_b+a.weight"),
    ],
    split: joined_projections,
    ..GgufFamily::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 248_320, "hidden_size": 4096, "intermediate_size": 12288, "num_hidden_layers": 32,
        "num_attention_heads": 16, "num_key_value_heads": 4, "head_dim": 256, "max_position_embeddings": 32768,
    })
}

pub(super) fn read(json: &JsonFile) -> Result<ModelConfig> {
    json.only("output_gate_type", &["silu", "swish"])?;
    hybrid_model(json, 0.25)
}

/// `rotary_share` is the `partial_rotary_factor` of a file that has none.
pub(super) fn hybrid_model(json: &JsonFile, rotary_share: f64) -> Result<ModelConfig> {
    refuse_options(json, &["attention_bias", "attn_output_gate", "shared_expert_intermediate_size"])?;
    json.only_flag("attn_output_gate", true)?;
    let heads = Heads { norms: true, ..Heads::with_attention_bias(json)? };
    let mut config = heads.config(json, RopeRules { partial: Some(rotary_share), ..RopeRules::LLAMA })?;
    let period = json.count("full_attention_interval")?.unwrap_or(4);
    count(&json.path, "full_attention_interval", period, usize::MAX)?;
    let or = |field: &str, default: usize| json.count(field).map(|found| found.unwrap_or(default));
    let recurrent = layers_of_type(json, config.layers.len(), "linear_attention", period)?;
    let shape = StateShape {
        key_heads: or("linear_num_key_heads", 16)?,
        value_heads: or("linear_num_value_heads", 32)?,
        key_dim: or("linear_key_head_dim", 128)?,
        value_dim: or("linear_value_head_dim", 128)?,
        conv_taps: or("linear_conv_kernel_dim", 4)?,
        tiled: false,
    };
    let sigmoid_gate = json.text("output_gate_type")? == Some("sigmoid");
    for index in recurrent {
        config.layers[index].mixer = LayerMixer::DeltaNet(DeltaNet { shape, sigmoid_gate, kimi: false });
    }
    config.attention.gated = true;
    Ok(config)
}

/// `tiled` is [`StateShape::tiled`], which depends on the family's converter.
pub(super) fn complete_gguf(keys: &Keys<'_>, config: &mut ModelConfig, tiled: bool) -> Result<()> {
    let value_heads = keys.needed("ssm.time_step_rank")?;
    let shape = StateShape {
        key_heads: keys.needed("ssm.group_count")?,
        value_heads,
        key_dim: keys.needed("ssm.state_size")?,
        value_dim: keys.needed("ssm.inner_size")? / value_heads.max(1),
        conv_taps: keys.needed("ssm.conv_kernel")?,
        tiled,
    };
    for index in layers_with(keys, "ssm_a", config.layers.len()) {
        config.layers[index].mixer = LayerMixer::DeltaNet(DeltaNet { shape, sigmoid_gate: false, kimi: false });
    }
    config.attention.gated = true;
    Ok(())
}

/// Newer converters put two projections of one input into one tensor, the second below the first.
fn joined_projections(config: &ModelConfig, name: &str, slot: &Slot) -> Option<Vec<(String, Slot)>> {
    let (module, projections) = name.strip_suffix(".weight")?.split_once(".in_proj_")?;
    let (first, second) = projections.split_once('+')?;
    let net = config.delta_net()?.shape;
    let &[rows, _] = &slot.shape[..] else { return None };
    let second_rows = if second == "z" { net.value_heads * net.value_dim } else { net.value_heads };
    let cut = rows.checked_sub(second_rows).filter(|cut| *cut > 0)?;
    let part = |projection: &str, rows| (format!("{module}.in_proj_{projection}.weight"), slot.rows(&rows));
    Some(vec![part(first, 0..cut), part(second, cut..rows)])
}
