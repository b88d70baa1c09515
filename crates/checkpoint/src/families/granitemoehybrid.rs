//! Granite 4.0: Granite 3 with fused MLPs, and optionally Mamba-2 layers, routed experts beside the MLP, and no RoPE.

use serde_json::{Value, json};

use super::{Family, InGguf, Result, Stacked, granite, nemotron_h};
use crate::directory_parts::top_k;
use crate::json_file::JsonFile;
use crate::names::Renames;
use crate::parts::count;
use crate::recurrent::CONV_TAPS_MAX;
use crate::weights::Slot;
use crate::{CheckpointError, Experts, GateUp, HEAD_DIM_MAX, HEADS_MAX, INTERMEDIATE_MAX, LayerMixer, Mamba2, ModelConfig};

pub(super) const FAMILY: Family = Family {
    name: "granitemoehybrid",
    aliases: &["GraniteMoeHybridForCausalLM"],
    defaults,
    read,
    canonical,
    stacked: Stacked::Fused,
    gguf: InGguf::Refused("granitehybrid"),
    ..Family::BASE
};

/// Parts of names, replaced in this order. Beside routed experts, `names` has made `shared_mlp` the shared expert.
const PARTS: &Renames = &[
    (".mlp.input_linear.", ".mlp.experts.gate_up_proj."),
    (".mlp.output_linear.", ".mlp.experts.down_proj."),
    (".mlp.gate.layer.", ".mlp.gate."),
    (".shared_mlp.", ".mlp."),
    (".input_linear.", ".gate_up_proj."),
    (".output_linear.", ".down_proj."),
    (".mamba.", ".linear_attn."),
];

fn defaults() -> Value {
    json!({
        "vocab_size": 32000, "hidden_size": 4096, "intermediate_size": 11008, "num_hidden_layers": 32,
        "num_attention_heads": 32, "bos_token_id": 1, "eos_token_id": 2, "num_local_experts": 8, "num_experts_per_tok": 2,
        "shared_intermediate_size": 1024, "mamba_n_heads": 128, "mamba_n_groups": 1, "mamba_d_state": 256, "mamba_d_conv": 4,
        "mamba_expand": 2,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    json.only("normalization_function", &["rmsnorm"])?;
    json.only("position_embedding_type", &["rope", "nope"])?;
    let mut config = granite::read(json)?;
    let (has_rope, shared_width) =
        (json.text("position_embedding_type")? == Some("rope"), json.needed("shared_intermediate_size")?);
    if json.count("num_local_experts")?.unwrap_or(0) > 0 {
        config.add_experts(Experts { shared_width, ..top_k(json, 8, "intermediate_size")? });
    } else {
        count(&json.path, "shared_intermediate_size", shared_width, INTERMEDIATE_MAX)?;
        config.mlp.width = shared_width;
    }
    config.mlp.gate_up = GateUp::Concatenated;

    let mixers = mixers(json, config.layers.len())?;
    for (layer, mixer) in config.layers.iter_mut().zip(mixers) {
        layer.mixer = mixer;
        layer.rotary = has_rope && mixer == LayerMixer::Attention;
    }
    Ok(config)
}

/// Without a list, all are Mamba-2.
fn mixers(json: &JsonFile, layers: usize) -> Result<Vec<LayerMixer>> {
    let Some(field) = ["layers_block_type", "layer_types"].into_iter().find(|field| json.get(field).is_some()) else {
        return Ok(vec![LayerMixer::Mamba2(mamba(json)?); layers]);
    };
    let Some(types) = json.get(field).and_then(Value::as_array).filter(|types| types.len() == layers) else {
        return json.wrong(field, "is not a type for each layer");
    };
    let mixer = |kind: &Value| match kind.as_str() {
        Some("mamba" | "linear_attention") => mamba(json).map(LayerMixer::Mamba2),
        Some("attention" | "full_attention") => Ok(LayerMixer::Attention),
        _ => Err(CheckpointError::unsupported(&json.path, field, kind)),
    };
    types.iter().map(mixer).collect()
}

fn mamba(json: &JsonFile) -> Result<Mamba2> {
    nemotron_h::refuse_step_limit(json)?;
    let up_to = |field: &str, max: usize| json.needed(field).and_then(|found| count(&json.path, field, found, max).map(|()| found));
    let (heads, groups) = (up_to("mamba_n_heads", HEADS_MAX)?, up_to("mamba_n_groups", HEADS_MAX)?);
    let width = json.needed("mamba_expand")?.saturating_mul(json.needed("hidden_size")?);
    let head_dim =
        if json.get("mamba_d_head").is_none_or(|dim| dim == "auto") { width / heads } else { json.needed("mamba_d_head")? };
    count(&json.path, "mamba_d_head", head_dim, HEAD_DIM_MAX)?;
    if heads * head_dim != width {
        return json.wrong("mamba_n_heads", "times mamba_d_head is not mamba_expand times hidden_size");
    }
    if !heads.is_multiple_of(groups) {
        return json.wrong("mamba_n_groups", "does not divide mamba_n_heads");
    }
    Ok(Mamba2 {
        groups,
        heads,
        state_size: up_to("mamba_d_state", HEAD_DIM_MAX)?,
        head_dim,
        conv_taps: up_to("mamba_d_conv", CONV_TAPS_MAX)?,
        bias: json.is_true("mamba_proj_bias")?,
        conv_bias: json.flag("mamba_conv_bias", true)?,
    })
}

fn canonical(name: String, slot: Slot) -> (String, Slot) {
    (PARTS.iter().fold(name, |name, (own, canonical)| name.replace(own, canonical)), slot)
}
