//! Gemma 4 from GGUF files, the 12B model included. Unlike Gemma 3's, the norms are stored as they are applied.

use crate::directory_parts::Heads;
use crate::families::{GgufFamily, Result};
use crate::gguf_model::Keys;
use crate::gguf_parts::{self, layers_with};
use crate::{Activation, AttentionKind, CheckpointError, Extras, Grouped, LayerTable, ModelConfig, Rope, Scaling};

pub(super) const FAMILY: GgufFamily = GgufFamily {
    name: "gemma4",
    heads: Heads { norms: true, ..Heads::PLAIN },
    complete,
    renames: &[
        ("ffn_norm.weight", "pre_feedforward_layernorm.weight"),
        ("layer_output_scale.weight", "layer_scalar"),
        // The experts beside the dense MLP.
        ("ffn_gate_inp.weight", "router.proj.weight"),
        ("ffn_gate_inp.scale", "router.scale"),
        ("ffn_down_exps.scale", "router.per_expert_scale"),
        ("ffn_gate_up_exps.weight", "experts.gate_up_proj.weight"),
        ("ffn_gate_exps.weight", "experts.gate_proj.weight"),
        ("ffn_up_exps.weight", "experts.up_proj.weight"),
        ("ffn_down_exps.weight", "experts.down_proj.weight"),
        ("pre_ffw_norm_2.weight", "pre_feedforward_layernorm_2.weight"),
        ("post_ffw_norm_1.weight", "post_feedforward_layernorm_1.weight"),
        ("post_ffw_norm_2.weight", "post_feedforward_layernorm_2.weight"),
        // Per-layer embeddings.
        (LAYER_TABLE, "model.embed_tokens_per_layer.weight"),
        ("per_layer_model_proj.weight", "model.per_layer_model_projection.weight"),
        ("per_layer_proj_norm.weight", "model.per_layer_projection_norm.weight"),
        ("inp_gate.weight", "per_layer_input_gate.weight"),
        ("proj.weight", "per_layer_projection.weight"),
        ("post_norm.weight", "post_per_layer_input_norm.weight"),
    ],
    ends: &["<eos>", "<turn|>", "<|tool_response>"],
    experts: Some(gguf_parts::softmax_experts),
    may_be_dense: true,
    ..GgufFamily::BASE
};

const LAYER_TABLE: &str = "per_layer_token_embd.weight";

fn complete(keys: &Keys<'_>, config: &mut ModelConfig) -> Result<Extras> {
    gguf_parts::apply_window_pattern(keys, config, super::FULL_PERIOD)?;
    config.attention.scale = 1.0;
    if let Some(experts) = &mut config.experts {
        experts.shared_width = config.mlp.width;
    }

    let layers = config.layers;
    let with_values = layers_with(keys, "attn_v.weight", layers);
    let mut keys_as_values = layers_with(keys, "attn_k.weight", layers);
    keys_as_values.retain(|layer| !with_values.contains(layer));
    let widths = keys.by_layer("feed_forward_length", layers)?.unwrap_or_default();
    let has_windows = config.attention.windows.iter().any(Option::is_some);
    let window_rope = Rope { theta: keys.float("rope.freq_base_swa")?.unwrap_or(10_000.0), scaling: Scaling::Plain };

    Ok(Extras {
        embedding_scale: Some((config.hidden_size as f64).sqrt()),
        logit_softcap: keys.float("final_logit_softcapping")?.filter(|&cap| cap != 0.0),
        sandwich_norms: true,
        activation: Activation::Gelu,
        value_norm: true,
        layer_scales: true,
        keys_as_values,
        window_heads: window_heads(keys, config)?,
        window_rope: has_windows.then_some(window_rope),
        shared_kv_layers: shared_kv_layers(keys, config)?,
        double_mlp_layers: (0..widths.len()).filter(|layer| widths[*layer] != config.mlp.width).collect(),
        expert_branch: config.experts.is_some(),
        layer_table: layer_table(keys, config)?,
        ..Extras::default()
    })
}

/// The heads of the sliding layers, where they differ. The keys without `_swa` describe the layers with full attention.
fn window_heads(keys: &Keys<'_>, config: &ModelConfig) -> Result<Option<Grouped>> {
    let AttentionKind::Grouped(full) = &config.attention.kind else { unreachable!("`Heads` makes grouped attention") };
    let Some(first) = config.attention.windows.iter().position(Option::is_some) else { return Ok(None) };
    let head_dim = keys.count("attention.key_length_swa")?.unwrap_or(full.head_dim);
    keys.only("attention.value_length_swa", head_dim)?;
    keys.only("rope.dimension_count_swa", head_dim)?;
    let kv_heads = keys.by_layer("attention.head_count_kv", config.layers)?.map_or(full.kv_heads, |counts| counts[first]);
    Ok(Some(Grouped { kv_heads, head_dim, ..*full }).filter(|sliding| sliding != full))
}

fn shared_kv_layers(keys: &Keys<'_>, config: &ModelConfig) -> Result<usize> {
    let key = "attention.shared_kv_layers";
    let shared = keys.count(key)?.unwrap_or(0);
    let (own, sharing) = config.attention.windows.split_at(config.layers.saturating_sub(shared));
    if sharing.iter().any(|window| !own.contains(window)) {
        let reason = format!("{shared} leaves a layer type without a layer that has KV");
        return Err(CheckpointError::malformed(keys.gguf.file, keys.name(key), reason));
    }
    Ok(shared)
}

fn layer_table(keys: &Keys<'_>, config: &ModelConfig) -> Result<Option<LayerTable>> {
    let width = keys.count("embedding_length_per_layer_input")?.filter(|&width| width > 0);
    let rows = keys.gguf.tensor(LAYER_TABLE).and_then(|table| table.shape.first().copied());
    Ok(width.map(|width| LayerTable { vocab_size: rows.unwrap_or(config.vocab_size), width }))
}
